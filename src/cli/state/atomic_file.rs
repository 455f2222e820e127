//! Atomically writes the files that commands leave for later ones, such as tokens, leases and keys. A crash leaves
//! either the old contents or the new ones.
//!
//! # Invariants
//!
//! * A file gets the requested mode, regardless of the permissions of the file that it replaces.
//! * No other file is modified.

use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use remuda_daemon::atomic_file::{self, Durability};
use remuda_daemon::files;

use crate::error::Failure;

/// Resolves a path that is to be written to the file behind any symlinks.
///
/// # Errors
///
/// Fails if the path is something that a regular file must not replace, such as `/dev/null`, `/dev/stdout` or a pipe.
pub(crate) fn resolve_target(path: &Path) -> Result<PathBuf, Failure> {
    let name = path.display();
    let target = files::behind_links(path).map_err(|error| Failure::other(format!("cannot write {name}: {error}")))?;
    match (target, fs::metadata(path)) {
        (_, Ok(found)) if found.is_dir() => {
            Err(Failure::usage(format!("{name} is not a regular file but a directory: give the path of a file in it")))
        }
        (Some(target), Ok(found)) if found.is_file() => Ok(target),
        (Some(target), Err(_)) => Ok(target),
        _ => Err(Failure::usage(format!("{name} is not a regular file; use `-` for standard output"))),
    }
}

/// Atomically writes a file with the given mode, minus the umask.
pub(crate) fn write(path: &Path, text: &str, mode: u32, durability: Durability) -> Result<(), Failure> {
    let written = atomic_file::replace(path, text.as_bytes(), mode, durability);
    written.map_err(|error| Failure::other(format!("cannot write {}: {error}", path.display())))
}

/// Creates a directory that only its owner can enter, unless it exists.
pub(crate) fn create_private_directory(path: &Path) -> Result<(), Failure> {
    let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
    created.map_err(|error| Failure::other(format!("cannot create {}: {error}", path.display())))
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn replaces_world_readable_file_with_private_one() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("key");
        fs::write(&path, "a longer text that everybody may read").unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
        write(&path, "secret", 0o600, Durability::Nothing).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_to_string(&path).unwrap(), "secret");
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1, "nothing else is left");
        let failure = write(&directory.path().join("none/key"), "secret", 0o600, Durability::Nothing).unwrap_err();
        assert!(failure.message().contains("none/key"), "{}", failure.message());
    }
}
