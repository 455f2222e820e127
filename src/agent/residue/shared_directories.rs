//! Lists a user's files in the host's world-writable directories, and the users that have active sessions.
//!
//! Only top-level entries are listed. That takes one directory read, and every leftover is under some entry.
//!
//! # Invariants
//!
//! * An unreadable shared directory is an error, never an empty list.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use remuda_daemon::io_errors::with_context;

use crate::os::mounts;

/// The directories that hold named shared memory.
pub(super) const SHARED_MEMORY_DIRECTORIES: [&str; 1] = ["/dev/shm"];
/// The directories that hold temporary files.
pub(super) const TEMP_DIRECTORIES: [&str; 2] = ["/tmp", "/var/tmp"];
/// The directories in which the host lists the users that have something running.
const ACTIVE_USER_DIRECTORIES: [&str; 2] = ["/run/user", "/run/systemd/users"];
/// The name prefixes of the private temporary directories that the host creates for running services.
const SERVICE_PRIVATE_PREFIXES: [&str; 2] = ["systemd-private-", "snap-private-tmp"];

/// The maximum number of entries compared per directory. Beyond that, new entries cannot be identified.
const MAX_COMPARED_ENTRIES: usize = 20_000;

/// Lists the entries that this user owns in these directories.
pub(super) fn entries_owned_by(uid: u32, directories: &[&str]) -> io::Result<Vec<String>> {
    let mut found = Vec::new();
    for directory in directories {
        let entries = match fs::read_dir(directory) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(with_context(directory, error)),
        };

        for (number, entry) in entries.enumerate() {
            let entry = entry?;
            if number >= MAX_COMPARED_ENTRIES {
                found.retain(|item: &String| !item.starts_with(&format!("{directory}/")));
                found.push(format!("{directory} has too many entries to be checked for leftovers"));
                break;
            }

            let name = entry.file_name();
            if SERVICE_PRIVATE_PREFIXES.iter().any(|own| name.as_encoded_bytes().starts_with(own.as_bytes())) {
                continue;
            }
            match entry.metadata() {
                Ok(status) if status.uid() == uid => found.push(append_owner_uid(&mounts::shown(&entry.path()), uid)),
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(with_context(directory, error)),
            }
        }
    }
    Ok(found)
}

/// Lists the runtime directory or file of every active user, or only of the user `only_uid`.
pub(super) fn active_user_entries(only_uid: Option<u32>) -> io::Result<Vec<String>> {
    let mut found = Vec::new();
    for directory in ACTIVE_USER_DIRECTORIES {
        let entries = match fs::read_dir(directory) {
            Ok(entries) => entries,
            // The host does not track active users here, or does not let us see them.
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied) => continue,
            Err(error) => return Err(with_context(directory, error)),
        };
        for entry in entries {
            let name = entry?.file_name();
            let uid = name.to_str().and_then(|name| name.parse::<u32>().ok());
            if uid.is_some_and(|uid| only_uid.is_none_or(|only_uid| only_uid == uid)) {
                found.push(mounts::shown(&Path::new(directory).join(name)));
            }
        }
    }
    Ok(found)
}

/// Appends the owner's user ID to the description of an item in a host snapshot.
pub(super) fn append_owner_uid(item: &str, uid: u32) -> String {
    format!("{item} of {uid}")
}

/// Removes the owner's user ID from the description of an item in a host snapshot.
pub(super) fn strip_owner_uid(item: &str) -> &str {
    item.rsplit_once(" of ").map_or(item, |(item, _)| item)
}

/// Returns the path of a listed file with symlinks resolved. On many hosts /tmp links to a larger disk, and open files
/// are reported under that path.
pub(super) fn real_path(item: &str) -> PathBuf {
    let path = Path::new(strip_owner_uid(item));
    let directory = path.parent().and_then(|directory| fs::canonicalize(directory).ok());
    match (directory, path.file_name()) {
        (Some(directory), Some(name)) => Path::new(&mounts::shown(&directory)).join(name),
        _ => path.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_listed_by_their_owner() {
        let directory = tempfile::tempdir().unwrap();
        let me = rustix::process::geteuid().as_raw();
        let path = directory.path().to_str().unwrap().to_owned();
        for name in ["mine", "systemd-private-1-x.service-2"] {
            fs::create_dir(directory.path().join(name)).unwrap();
        }
        assert_eq!(entries_owned_by(me, &[&path, "/not/there"]).unwrap(), [format!("{path}/mine of {me}")]);
        assert_eq!(entries_owned_by(me + 1, &[&path]).unwrap(), [""; 0]);
        assert_eq!(strip_owner_uid(&append_owner_uid("/tmp/a of b", 7)), "/tmp/a of b");
    }
}
