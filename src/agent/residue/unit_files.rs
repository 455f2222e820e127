//! Tells whether a job has installed a systemd service. A host only starts services that it already had, so one that
//! started during a job and whose unit file is no older than the job is the job's.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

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
}
