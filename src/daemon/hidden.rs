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
    let hint = sandbox_hint(&mounts, path, error.kind()).map(|hint| format!(". {hint}")).unwrap_or_default();
    io::Error::new(error.kind(), format!("{}: {error}{hint}", path.display()))
}

fn sandbox_hint(mounts: &str, path: &Path, kind: io::ErrorKind) -> Option<String> {
    let candidates =
        mounts.lines().filter_map(MountInfoEntry::parse).filter(|mount| path.starts_with(mount.mount_point));
    // If several mounts share a mount point, the last one hides the others.
    let mount = candidates.max_by_key(|mount| mount.mount_point.len())?;
    let mount_point = mount.mount_point;
    if mount.root.contains("/systemd-private-") {
        return Some(format!(
            "This service has a private {mount_point} that is deleted when it stops, and cannot see the host's \
             directory (PrivateTmp=yes in its unit): choose another directory"
        ));
    }
    if mount.root.contains("/systemd/inaccessible/") {
        return Some(format!(
            "This service is not allowed to access {mount_point} (ProtectHome=yes in its unit): choose another \
             directory"
        ));
    }
    let read_only = kind == io::ErrorKind::ReadOnlyFilesystem && mount.is_read_only_bind;
    read_only.then(|| {
        format!("{mount_point} is read-only for this service (ProtectSystem= in its unit): choose another directory")
    })
}

/// A parsed line of `/proc/self/mountinfo`.
struct MountInfoEntry<'a> {
    /// The directory within the source file system that forms the root of this mount.
    root: &'a str,
    /// The path at which the file system is mounted.
    mount_point: &'a str,
    /// Whether the mount is read-only even though the underlying file system is writable.
    is_read_only_bind: bool,
}

impl MountInfoEntry<'_> {
    fn parse(line: &str) -> Option<MountInfoEntry<'_>> {
        let fields: Vec<&str> = line.split(' ').collect();
        let root = fields.get(3)?;
        let mount_point = fields.get(4)?;
        let options = fields.get(5)?;
        let superblock_options = fields.last()?;
        let has = |options: &str, wanted| options.split(',').any(|option| option == wanted);
        Some(MountInfoEntry {
            root,
            mount_point,
            is_read_only_bind: has(options, "ro") && has(superblock_options, "rw"),
        })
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
    fn mentions_systemd_only_if_it_caused_the_error() {
        let sandbox_hint = |path: &str, kind| sandbox_hint(MOUNTS, Path::new(path), kind).unwrap_or_default();
        assert!(sandbox_hint("/tmp/backups", io::ErrorKind::NotFound).contains("PrivateTmp"));
        assert!(sandbox_hint("/home/ops/backups", io::ErrorKind::PermissionDenied).contains("ProtectHome"));
        assert!(sandbox_hint("/usr/backups", io::ErrorKind::ReadOnlyFilesystem).contains("ProtectSystem"));
        assert_eq!(sandbox_hint("/usr/backups", io::ErrorKind::NotFound), "");
        assert_eq!(
            sandbox_hint("/mnt/old/backups", io::ErrorKind::ReadOnlyFilesystem),
            "",
            "the file system is read-only for everyone"
        );
        assert_eq!(sandbox_hint("/tmpfiles", io::ErrorKind::NotFound), "");
        let error = explain(Path::new("/none/x"), &io::ErrorKind::NotFound.into()).to_string();
        assert!(error.starts_with("/none/x: "), "{error}");
    }
}
