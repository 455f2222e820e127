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
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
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
        match make(directory) {
            Err(error)
                if target_exists
                    && matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem) =>
            {
                make(&std::env::temp_dir()).map_err(|_| error)
            }
            made => made,
        }
    }
}

impl Drop for StagingDirectory {
    fn drop(&mut self) {
        if fs::remove_dir_all(&self.0).is_err() {
            make_removable(&self.0);
            let _ = fs::remove_dir_all(&self.0);
        }
    }
}

/// Makes every directory in a tree accessible to its owner, so that the tree can be removed.
pub(super) fn make_removable(directory: &Path) {
    let mut pending = vec![directory.to_owned()];
    while let Some(directory) = pending.pop() {
        let _ = fs::set_permissions(&directory, Permissions::from_mode(0o700));
        let entries = fs::read_dir(&directory).into_iter().flatten().flatten();
        pending.extend(
            entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path()),
        );
    }
}
