//! Finds the host's paths in /tmp, /var/tmp and /dev/shm that an entered command needs, although its lease has private
//! versions of those directories. A scheduler often leaves a script or the socket of an SSH agent there.
//!
//! A file is mounted read-only. A write to it could be an output that the scheduler expects, or a job's scratch data that
//! the next job must not see. Nothing tells these apart, so it fails. The only directories that are mounted are the
//! worker's own and those in [`DIRECTORY_VARIABLES`].
//!
//! # Invariants
//!
//! * A file of the host never hides one that the job has created.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::os::fd::BorrowedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Component, Path, PathBuf};

use rustix::fs::{FileType, Mode, OFlags};

use super::FilesystemView;

/// The characters that end a path inside an argument such as `--file=/tmp/a` or a shell's command line.
const SEPARATORS: &[u8] = b" \t\n=:;,&|<>()'\"`";
/// The variables whose directories a command needs.
const DIRECTORY_VARIABLES: [&str; 2] = ["HOME", "PATH"];

/// Opens the paths below the `private` directories that a command names. Skips those that this thread cannot open. No
/// result is below another.
pub(super) fn open(
    words: &[OsString],
    env: &[(OsString, OsString)],
    view: &FilesystemView,
    private: &[PathBuf],
) -> Vec<(PathBuf, File)> {
    let is_hidden = |path: &PathBuf| {
        private.iter().any(|point| path.starts_with(point) && path != point)
            && path.components().all(|part| part != Component::ParentDir)
            && !path.starts_with(&view.hidden)
    };
    let directories = env.iter().filter(|(name, _)| DIRECTORY_VARIABLES.iter().any(|known| name == known));
    let directories: Vec<_> = directories.flat_map(|(_, it)| paths_in(it)).chain(view.folders.clone()).collect();
    let named = words.iter().chain(env.iter().map(|(_, value)| value)).flat_map(|text| paths_in(text));

    let mut opened: Vec<(PathBuf, File)> = Vec::new();
    for path in named.chain(view.folders.clone()).filter(is_hidden).collect::<BTreeSet<_>>() {
        if opened.last().is_none_or(|(outer, _)| !path.starts_with(outer))
            && let Ok(file) = rustix::fs::open(&path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).map(File::from)
            && (directories.contains(&path) || file.metadata().is_ok_and(|it| !it.is_dir()))
        {
            opened.push((path, file));
        }
    }
    opened
}

/// Returns `text` and each of its parts as a path. A path with spaces is found if it is all of `text`, or is quoted.
fn paths_in(text: &OsStr) -> impl Iterator<Item = PathBuf> {
    let text = text.as_bytes();
    let parts = text.split(|byte| SEPARATORS.contains(byte)).chain(text.split(|byte| b"='\"".contains(byte)));
    parts.chain([text]).map(|part| Path::new(OsStr::from_bytes(part)).components().collect())
}

/// Creates the mount point of a file. The lease's other commands see it, but can neither open nor connect to it.
pub(super) fn create_placeholder(parent: BorrowedFd<'_>, name: &OsStr) -> rustix::io::Result<()> {
    rustix::fs::mknodat(parent, name, FileType::Socket, Mode::empty(), 0)
}

/// Returns `true` if something other than a placeholder is at `path`.
pub(super) fn belongs_to_job(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|it| !it.file_type().is_socket() || it.mode() & 0o777 != 0)
}
