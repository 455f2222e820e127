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

use crate::os::mounts;

/// The directories that hold named shared memory.
pub(super) const MEMORY: [&str; 1] = ["/dev/shm"];
/// The directories that hold temporary files.
pub(super) const TEMPORARY: [&str; 2] = ["/tmp", "/var/tmp"];
/// The directories in which the host lists the users that have something running.
const USERS: [&str; 2] = ["/run/user", "/run/systemd/users"];
/// The name prefixes of the private temporary directories that the host creates for running services.
const HOSTS_OWN: [&str; 2] = ["systemd-private-", "snap-private-tmp"];

mod limits {
    /// The maximum number of entries compared per directory. Beyond that, new entries cannot be identified.
    pub(super) const ENTRIES: usize = 20_000;
}

/// Lists the entries that this user owns in these directories.
pub(super) fn of(uid: u32, places: &[&str]) -> io::Result<Vec<String>> {
    let mut found = Vec::new();
    for place in places {
        let entries = match fs::read_dir(place) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(named(place, &error)),
        };
        for (number, entry) in entries.enumerate() {
            let entry = entry?;
            if number >= limits::ENTRIES {
                found.retain(|thing: &String| !thing.starts_with(&format!("{place}/")));
                found.push(format!("{place} has too much in it to be compared"));
                break;
            }
            let name = entry.file_name();
            if HOSTS_OWN.iter().any(|own| name.as_encoded_bytes().starts_with(own.as_bytes())) {
                continue;
            }
            match entry.metadata() {
                Ok(status) if status.uid() == uid => found.push(with_owner(&mounts::shown(&entry.path()), uid)),
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(named(place, &error)),
            }
        }
    }
    Ok(found)
}

/// Lists the runtime directory or file of every active user, or only of the user `only`.
pub(super) fn users(only: Option<u32>) -> io::Result<Vec<String>> {
    let mut found = Vec::new();
    for place in USERS {
        let entries = match fs::read_dir(place) {
            Ok(entries) => entries,
            // The host does not track active users here, or does not let us see them.
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied) => continue,
            Err(error) => return Err(named(place, &error)),
        };
        for entry in entries {
            let name = entry?.file_name();
            let uid = name.to_str().and_then(|name| name.parse::<u32>().ok());
            if uid.is_some_and(|uid| only.is_none_or(|only| only == uid)) {
                found.push(mounts::shown(&Path::new(place).join(name)));
            }
        }
    }
    Ok(found)
}

/// Appends the owner to an item's description.
pub(super) fn with_owner(thing: &str, uid: u32) -> String {
    format!("{thing} of {uid}")
}

/// Removes the owner from an item's description.
pub(super) fn without_owner(thing: &str) -> &str {
    thing.rsplit_once(" of ").map_or(thing, |(thing, _)| thing)
}

/// Returns an item's real path. On many hosts /tmp links to a larger disk, and open files are reported under that path.
pub(super) fn real(thing: &str) -> PathBuf {
    let path = Path::new(without_owner(thing));
    let place = path.parent().and_then(|place| fs::canonicalize(place).ok());
    match (place, path.file_name()) {
        (Some(place), Some(name)) => Path::new(&mounts::shown(&place)).join(name),
        _ => path.to_owned(),
    }
}

fn named(place: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{place}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_listed_by_their_owner() {
        let place = tempfile::tempdir().unwrap();
        let (me, path) = (rustix::process::geteuid().as_raw(), place.path().to_str().unwrap().to_owned());
        for name in ["mine", "systemd-private-1-x.service-2"] {
            fs::create_dir(place.path().join(name)).unwrap();
        }
        assert_eq!(of(me, &[&path, "/not/there"]).unwrap(), [format!("{path}/mine of {me}")]);
        assert_eq!(of(me + 1, &[&path]).unwrap(), [""; 0]);
        assert_eq!(without_owner(&with_owner("/tmp/a of b", 7)), "/tmp/a of b");
    }
}
