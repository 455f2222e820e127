//! The staging directory in which a copy is received. It is created next to the destination, so that the files only
//! need to be renamed.
//!
//! # Invariants
//!
//! * The directory and its remaining contents are removed however the copy ends, unless the process is killed.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

/// The name prefix of a staging directory, which is followed by 32 hexadecimal digits.
const STAGING_PREFIX: &str = ".remuda-";

/// A staging directory that only its owner may enter, and that is removed when dropped.
#[derive(Debug)]
pub(super) struct StagingDirectory(pub(super) PathBuf);

/// Returns `true` if this is the name of a staging directory.
pub(super) fn is_staging_name(name: &OsStr) -> bool {
    let suffix = name.as_bytes().strip_prefix(STAGING_PREFIX.as_bytes());
    suffix.is_some_and(|suffix| suffix.len() == 32 && suffix.iter().all(u8::is_ascii_hexdigit))
}

impl StagingDirectory {
    /// Creates a staging directory inside `directory`.
    ///
    /// If the target exists, it may be writable even though its directory is not. In that case this falls back to the
    /// system's temporary directory.
    pub(super) fn create(directory: &Path, target_exists: bool) -> io::Result<Self> {
        let name = format!("{STAGING_PREFIX}{}", uuid::Uuid::new_v4().simple());
        let make = |directory: &Path| {
            let path = directory.join(&name);
            DirBuilder::new().mode(0o700).create(&path).map(|()| Self(path))
        };
        make(directory).or_else(|error| {
            let is_denied = matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem);
            if target_exists && is_denied { make(&std::env::temp_dir()).map_err(|_| error) } else { Err(error) }
        })
    }
}

impl Drop for StagingDirectory {
    fn drop(&mut self) {
        let _ = remove_recursively(&self.0);
    }
}

/// Gives the regular file `from` the new name `to`, or copies it there if the file system has no hard links.
pub(super) fn link_or_copy(from: &Path, to: &Path) -> io::Result<()> {
    // The name must be new, because a copy would overwrite an existing file, and follow a symlink.
    fs::hard_link(from, to).or_else(|_| fs::File::create_new(to).and_then(|_| fs::copy(from, to)).map(drop))
}

/// Gives a directory's owner full access to it, and does nothing for other files. Returns `true` if the permissions
/// changed. If that fails, the operation that needed the access reports the error.
pub(super) fn grant_owner_access(directory: &Path) -> bool {
    let closed = fs::symlink_metadata(directory).ok().filter(|found| found.is_dir() && found.mode() & 0o700 != 0o700);
    let opened = closed.map(|found| Permissions::from_mode(found.mode() & 0o7777 | 0o700));
    opened.is_some_and(|opened| fs::set_permissions(directory, opened).is_ok())
}

/// Removes the file or directory tree at a path, if there is one, even if it has read-only directories.
pub(super) fn remove_recursively(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => fs::remove_dir_all(path).or_else(|_| {
            let mut pending = vec![path.to_owned()];
            while let Some(directory) = pending.pop() {
                grant_owner_access(&directory);
                let entries = fs::read_dir(&directory).into_iter().flatten().flatten();
                let subdirectories = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
                pending.extend(subdirectories.map(|entry| entry.path()));
            }
            fs::remove_dir_all(path)
        }),
        Ok(_) => fs::remove_file(path),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}
