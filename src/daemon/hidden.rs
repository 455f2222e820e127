//! Explains file errors that are caused by systemd's sandboxing.
//!
//! systemd can give a service a private `/tmp`, hide `/home` from it, and make directories read-only for it. The
//! operating system then reports only a missing directory or a denied permission, which is confusing because the
//! directory looks fine from a shell.

use std::fs;
use std::io;
use std::path::Path;

/// Adds `path` to `error`, along with a hint if a sandboxing option in the systemd unit caused the error.
pub fn explain(path: &Path, error: &io::Error) -> io::Error {
    // A path in the settings may be relative to the working directory.
    let path = &std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let why = reason(&mounts, path, error.kind()).map(|why| format!(". {why}")).unwrap_or_default();
    io::Error::new(error.kind(), format!("{}: {error}{why}", path.display()))
}

fn reason(mounts: &str, path: &Path, kind: io::ErrorKind) -> Option<String> {
    let places = mounts.lines().filter_map(Mount::read).filter(|mount| path.starts_with(mount.place));
    // If several mounts share a mount point, the last one hides the others.
    let mount = places.max_by_key(|mount| mount.place.len())?;
    let place = mount.place;
    if mount.root.contains("/systemd-private-") {
        return Some(format!(
            "This service has a private {place} that is deleted when it stops, and cannot see the host's directory \
             (PrivateTmp=yes in its unit): choose another directory"
        ));
    }
    if mount.root.contains("/systemd/inaccessible/") {
        return Some(format!("This service is not allowed to access {place} (ProtectHome=yes in its unit): choose another directory"));
    }
    let read_only = kind == io::ErrorKind::ReadOnlyFilesystem && mount.only_here;
    read_only
        .then(|| format!("{place} is read-only for this service (ProtectSystem= in its unit): choose another directory"))
}

/// A parsed line of `/proc/self/mountinfo`.
struct Mount<'a> {
    /// The directory within the source file system that forms the root of this mount.
    root: &'a str,
    /// The path at which the file system is mounted.
    place: &'a str,
    /// Whether the mount is read-only even though the underlying file system is writable.
    only_here: bool,
}

impl Mount<'_> {
    fn read(line: &str) -> Option<Mount<'_>> {
        let words: Vec<&str> = line.split(' ').collect();
        let (root, place, options, of_all) = (words.get(3)?, words.get(4)?, words.get(5)?, words.last()?);
        let has = |options: &str, wanted| options.split(',').any(|option| option == wanted);
        Some(Mount { root, place, only_here: has(options, "ro") && has(of_all, "rw") })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOUNTS: &str = "\
30 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw
31 30 8:1 /usr /usr ro,relatime shared:2 master:1 - ext4 /dev/sda1 rw
32 30 0:25 /systemd/inaccessible/dir /home ro,nosuid master:9 - tmpfs tmpfs rw,size=1g
33 30 8:1 /tmp/systemd-private-5c3a-remuda-server.service-Ab1/tmp /tmp rw master:1 - ext4 /dev/sda1 rw
34 30 0:40 / /mnt/old ro - nfs nas:/old ro
";

    #[test]
    fn the_unit_is_named_only_where_it_is_the_cause() {
        let reason = |path: &str, kind| reason(MOUNTS, Path::new(path), kind).unwrap_or_default();
        assert!(reason("/tmp/backups", io::ErrorKind::NotFound).contains("PrivateTmp"));
        assert!(reason("/home/ops/backups", io::ErrorKind::PermissionDenied).contains("ProtectHome"));
        assert!(reason("/usr/backups", io::ErrorKind::ReadOnlyFilesystem).contains("ProtectSystem"));
        assert_eq!(reason("/usr/backups", io::ErrorKind::NotFound), "");
        assert_eq!(reason("/mnt/old/backups", io::ErrorKind::ReadOnlyFilesystem), "", "the file system is read-only for everyone");
        assert_eq!(reason("/tmpfiles", io::ErrorKind::NotFound), "");
        let error = explain(Path::new("/none/x"), &io::ErrorKind::NotFound.into()).to_string();
        assert!(error.starts_with("/none/x: "), "{error}");
    }
}
