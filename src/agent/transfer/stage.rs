//! The folder in which a copy arrives, beside the place that it is for: from there it needs only another name.
//!
//! Invariants
//! * It is removed with all that is still in it, however the copy ends, unless the process is killed.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

/// How its name begins; 32 hexadecimal digits follow.
const PREFIX: &str = ".remuda-";

/// The folder. Only its owner may enter.
#[derive(Debug)]
pub(super) struct Stage(pub(super) PathBuf);

/// Whether this is the name of such a folder.
pub(super) fn is_one(name: &OsStr) -> bool {
    let drawn = name.as_bytes().strip_prefix(PREFIX.as_bytes());
    drawn.is_some_and(|drawn| drawn.len() == 32 && drawn.iter().all(u8::is_ascii_hexdigit))
}

impl Stage {
    /// Makes one in this folder. `is_there`: what the copy is for exists, and may be one that can be written to where nothing can be
    /// made beside it. Then it is made where temporary files are.
    pub(super) fn make(folder: &Path, is_there: bool) -> io::Result<Self> {
        let name = format!("{PREFIX}{}", uuid::Uuid::new_v4().simple());
        let make = |folder: &Path| {
            let path = folder.join(&name);
            DirBuilder::new().mode(0o700).create(&path).map(|()| Self(path))
        };
        match make(folder) {
            Err(error)
                if is_there && matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem) =>
            {
                make(&std::env::temp_dir()).map_err(|_| error)
            }
            made => made,
        }
    }
}

impl Drop for Stage {
    fn drop(&mut self) {
        if fs::remove_dir_all(&self.0).is_err() {
            open_all(&self.0);
            let _ = fs::remove_dir_all(&self.0);
        }
    }
}

/// Lets the owner remove what is in folders that are closed.
pub(super) fn open_all(folder: &Path) {
    let mut folders = vec![folder.to_owned()];
    while let Some(folder) = folders.pop() {
        let _ = fs::set_permissions(&folder, Permissions::from_mode(0o700));
        let entries = fs::read_dir(&folder).into_iter().flatten().flatten();
        folders.extend(
            entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path()),
        );
    }
}
