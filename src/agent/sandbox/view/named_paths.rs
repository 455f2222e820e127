//! Finds the host's paths in /tmp, /var/tmp and /dev/shm that an entered command needs, although its lease has private
//! versions of those directories. A scheduler often leaves a script or the socket of an SSH agent there.
//!
//! A regular file is copied, so that no job can pass anything to another through it. A socket or pipe is mounted. The
//! only directories that are mounted are the worker's own and those in [`DIRECTORY_VARIABLES`].
//!
//! # Invariants
//!
//! * What the job has created wins, unless the host's file has changed since.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Component, Path, PathBuf};

use rustix::fs::{FileType, Mode, OFlags};
use tempfile::NamedTempFile;

use super::FilesystemView;
use crate::os::open;

/// The characters that end a path inside an argument such as `--file=/tmp/a` or a shell's command line.
const SEPARATORS: &[u8] = b" \t\n=:;,&|<>()'\"`";
/// The variables whose directories a command needs.
const DIRECTORY_VARIABLES: [&str; 2] = ["HOME", "PATH"];

/// The opened paths that a command needs. None is below another.
#[derive(Default)]
pub(super) struct NamedPaths {
    /// The regular files, which are open for reading.
    pub(super) files: Vec<(PathBuf, File)>,
    /// The directories, sockets and pipes.
    pub(super) shared: Vec<(PathBuf, File)>,
}

impl NamedPaths {
    /// Opens the paths below the `private` directories that a command names. Skips those that this thread cannot open.
    pub(super) fn open(
        words: &[OsString],
        env: &[(OsString, OsString)],
        view: &FilesystemView,
        private: &[PathBuf],
    ) -> Self {
        let is_hidden = |path: &PathBuf| {
            private.iter().any(|point| path.starts_with(point) && path != point)
                && path.components().all(|part| part != Component::ParentDir)
                && !path.starts_with(&view.hidden)
        };
        let directories = env.iter().filter(|(name, _)| DIRECTORY_VARIABLES.iter().any(|known| name == known));
        let directories: Vec<_> = directories.flat_map(|(_, it)| paths_in(it)).chain(view.folders.clone()).collect();
        let named = words.iter().chain(env.iter().map(|(_, value)| value)).flat_map(|text| paths_in(text));

        let mut opened = Self::default();
        for path in named.chain(view.folders.clone()).filter(is_hidden).collect::<BTreeSet<_>>() {
            if opened.shared.last().is_some_and(|(outer, _)| path.starts_with(outer)) {
                continue;
            }
            let handle = rustix::fs::open(&path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).map(File::from);
            let Ok((Ok(metadata), handle)) = handle.map(|it| (it.metadata(), it)) else { continue };

            if metadata.is_file() {
                opened.files.extend(open::reopen(handle.as_fd(), OFlags::RDONLY).map(|file| (path, file.into())));
            } else if !metadata.is_dir() || directories.contains(&path) {
                opened.shared.push((path, handle));
            }
        }
        opened
    }
}

/// Returns `text` and each of its parts as a path. A path with spaces is found if it is all of `text`, or is quoted.
fn paths_in(text: &OsStr) -> impl Iterator<Item = PathBuf> {
    let text = text.as_bytes();
    let parts = text.split(|byte| SEPARATORS.contains(byte)).chain(text.split(|byte| b"='\"".contains(byte)));
    parts.chain([text]).map(|part| Path::new(OsStr::from_bytes(part)).components().collect())
}

/// Copies a file of the host to `path` in the lease's private directories, unless something newer is there.
pub(super) fn copy_if_newer(mut source: &File, path: &Path) -> io::Result<()> {
    let original = source.metadata()?;
    let changed_at = |file: &Metadata| (file.ctime(), file.ctime_nsec());
    let is_outdated = match fs::symlink_metadata(path) {
        Ok(own) => own.is_file() && changed_at(&own) < changed_at(&original),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    };
    let Some(parent) = path.parent().filter(|_| is_outdated) else { return Ok(()) };

    // Another command of the lease may be reading the path.
    fs::create_dir_all(parent)?;
    let mut copy = NamedTempFile::new_in(parent)?;
    io::copy(&mut source, copy.as_file_mut())?;
    copy.as_file().set_permissions(Permissions::from_mode(original.mode() & 0o777))?;
    copy.as_file().set_modified(original.modified()?)?;
    copy.persist(path)?;
    Ok(())
}

/// Creates the mount point of a socket or pipe. The lease's other commands see it, but can neither open nor connect to
/// it.
pub(super) fn create_placeholder(parent: BorrowedFd<'_>, name: &OsStr) -> rustix::io::Result<()> {
    rustix::fs::mknodat(parent, name, FileType::Socket, Mode::empty(), 0)
}

/// Returns `true` if something other than a placeholder is at `path`.
pub(super) fn belongs_to_job(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|it| !it.file_type().is_socket() || it.mode() & 0o777 != 0)
}
