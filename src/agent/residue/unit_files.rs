//! Lists systemd unit files, and the links that enable units at boot.
//!
//! ```text
//!   /etc/systemd/system/x.service                            installed by hand, or by a job
//!   /etc/systemd/system/multi-user.target.wants/x.service    a link that starts x at boot
//!   /usr/lib/systemd/system/x.service                        installed by a package
//! ```
//!
//! Packages install hundreds of unit files and change them with every update, so theirs are not listed. However, a
//! service that started during a job and whose file is no older than the job is attributed to the job, since a host
//! only starts services that it already had.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::file_list;
use super::file_list::{FileLocation, ListedFile, accept_any_name};
use crate::os::mounts;

/// The locations where operators and package scripts put unit files and links, plus those of SysV init scripts.
const UNIT_FILE_LOCATIONS: [FileLocation; 7] = [
    FileLocation { path: "/etc/systemd/system", depth: 2, name_filter: is_not_snap },
    FileLocation { path: "/etc/systemd/user", depth: 2, name_filter: is_not_snap },
    FileLocation { path: "/usr/local/lib/systemd/system", depth: 2, name_filter: accept_any_name },
    FileLocation { path: "/etc/init.d", depth: 1, name_filter: accept_any_name },
    FileLocation { path: "/etc/rc.local", depth: 0, name_filter: accept_any_name },
    // Red Hat hosts keep the files here. The two paths above are symlinks on such hosts, and are not followed.
    FileLocation { path: "/etc/rc.d/init.d", depth: 1, name_filter: accept_any_name },
    FileLocation { path: "/etc/rc.d/rc.local", depth: 0, name_filter: accept_any_name },
];
/// The directory of a user's own units, relative to the home directory.
const USER_UNIT_DIRECTORY: &str = ".config/systemd/user";

/// The directories that may hold a service's persistent unit file, in order of precedence.
const PERSISTENT_UNIT_DIRECTORIES: [&str; 7] = [
    "etc/systemd/system",
    "etc/systemd/system.attached",
    "run/systemd/system",
    "run/systemd/system.attached",
    "usr/local/lib/systemd/system",
    "usr/lib/systemd/system",
    "lib/systemd/system",
];
/// The directories of unit files that systemd generates, either from other configuration or for services that D-Bus
/// starts. Transient units that users start have their files here too (see `units`).
const GENERATED_UNIT_DIRECTORIES: [&str; 4] =
    ["run/systemd/generator.early", "run/systemd/generator", "run/systemd/generator.late", "run/systemd/transient"];

/// Lists the unit files and links that do not come from packages. A new one can enable or disable something at boot.
pub(super) fn list_unit_files() -> io::Result<Vec<ListedFile>> {
    let mut found = file_list::list_files(&UNIT_FILE_LOCATIONS)?;
    if let Some(home) = home_directory() {
        file_list::collect_files(&home.join(USER_UNIT_DIRECTORY), 2, accept_any_name, &mut found)?;
    }
    for file in &mut found {
        if let Some(link) = describe_symlink(&file.path) {
            file.shown = link;
        }
    }
    Ok(found)
}

/// Returns the line that a host snapshot has for a symlink, which shows its target, or `None` if `path` is not a
/// symlink.
fn describe_symlink(path: &Path) -> Option<String> {
    let target = std::fs::read_link(path).ok()?;
    Some(format!("{} leads to {}", mounts::shown(path), mounts::shown(&target)))
}

/// Returns `true` unless the file belongs to a snap. The host rewrites those files whenever it updates a snap
/// automatically.
fn is_not_snap(name: &[u8]) -> bool {
    !name.starts_with(b"snap.") && !name.starts_with(b"snap-")
}

/// Returns the home directory of the agent's user. A service running as root may have no `HOME` set.
fn home_directory() -> Option<PathBuf> {
    let from_env = std::env::var_os("HOME").map(PathBuf::from).filter(|home| home.is_absolute());
    from_env.or_else(|| rustix::process::geteuid().is_root().then(|| PathBuf::from("/root")))
}

/// Returns `true` if this system service's unit file was created or changed after `since`, or has been deleted again.
/// `root` is the host's root directory.
pub(super) fn is_installed_since(root: &Path, service: &str, since: SystemTime) -> bool {
    // An agent in a container may see the host's services but none of their files.
    if !root.join("run/systemd/system").is_dir() {
        return false;
    }
    // The unit file for `x@1.service` is the template `x@.service`.
    let template = service.split_once('@').map(|(name, _)| format!("{name}@.service"));
    let names = [Some(service.to_owned()), template];
    let files =
        |directory: &str| names.iter().flatten().map(|name| root.join(directory).join(name)).collect::<Vec<_>>();
    let changed = PERSISTENT_UNIT_DIRECTORIES
        .iter()
        .flat_map(|directory| files(directory))
        .find_map(|file| inode_change_time(&file));
    match changed {
        Some(changed) => changed >= since,
        None => !GENERATED_UNIT_DIRECTORIES.iter().flat_map(|directory| files(directory)).any(|file| file.is_file()),
    }
}

/// Returns the ctime of a file or link, which, unlike the mtime, cannot be set by whoever changes it.
fn inode_change_time(file: &Path) -> Option<SystemTime> {
    let status = std::fs::symlink_metadata(file).ok()?;
    let seconds = u64::try_from(status.ctime()).ok()?;
    let nanos = u32::try_from(status.ctime_nsec()).ok()?;
    Some(UNIX_EPOCH + Duration::new(seconds, nanos))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    fn file(root: &Path, path: &str) {
        let path = root.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "[Service]\nExecStart=true\n").unwrap();
    }

    #[test]
    fn detects_new_services_by_their_unit_files() {
        let temp_dir = tempfile::tempdir().unwrap();
        let root = temp_dir.path();
        for path in ["usr/lib/systemd/system/ssh.service", "usr/lib/systemd/system/getty@.service"] {
            file(root, path);
        }
        file(root, "run/systemd/generator.late/old.service");
        file(root, "run/systemd/transient/dbus-:1.3-org.x@0.service");

        let before = UNIX_EPOCH;
        let after = SystemTime::now() + Duration::from_secs(60);
        let installed = |since| {
            let is_installed = |service: &&str| is_installed_since(root, service, since);
            ["ssh.service", "getty@tty1.service", "old.service", "dbus-:1.3-org.x@0.service", "gone.service"]
                .into_iter()
                .filter(is_installed)
                .collect()
        };

        let none: Vec<&str> = installed(before);
        assert_eq!(none, [""; 0], "this host has no systemd");

        fs::create_dir_all(root.join("run/systemd/system")).unwrap();
        let all: Vec<&str> = installed(before);
        let some: Vec<&str> = installed(after);
        assert_eq!(all, ["ssh.service", "getty@tty1.service", "gone.service"]);
        assert_eq!(some, ["gone.service"]);
    }

    #[test]
    fn finds_init_scripts_when_the_usual_paths_are_symlinks() {
        let temp_dir = tempfile::tempdir().unwrap();
        let root = temp_dir.path();
        let scripts = ["etc/rc.d/init.d/x", "etc/rc.d/rc.local"];
        scripts.iter().for_each(|script| file(root, script));
        for name in ["init.d", "rc.local"] {
            symlink(Path::new("rc.d").join(name), root.join("etc").join(name)).unwrap();
        }
        let mut found = Vec::new();
        for listed in UNIT_FILE_LOCATIONS {
            let path = root.join(listed.path.trim_start_matches('/'));
            file_list::collect_files(&path, listed.depth, listed.name_filter, &mut found).unwrap();
        }
        assert!(scripts.iter().all(|script| found.iter().any(|file| file.path == root.join(script))), "{found:?}");
    }

    #[test]
    fn lists_links_with_their_targets_and_skips_snaps() {
        let temp_dir = tempfile::tempdir().unwrap();
        let wants = temp_dir.path().join("multi-user.target.wants");
        fs::create_dir(&wants).unwrap();
        for name in ["x.service", "snap.x.service", "snap-x-1.mount"] {
            symlink("/usr/lib/systemd/system/x.service", wants.join(name)).unwrap();
        }
        let mut found = Vec::new();
        file_list::collect_files(temp_dir.path(), 2, is_not_snap, &mut found).unwrap();
        assert!(found.len() == 1 && found[0].path.ends_with("x.service"), "{found:?}");
        let line = format!("{}/x.service leads to /usr/lib/systemd/system/x.service", wants.display());
        assert_eq!(describe_symlink(&found[0].path), Some(line));
    }
}
