//! Finds the host's paths in /tmp, /var/tmp and /dev/shm that an entered command needs, although its lease has private
//! versions of those directories. A scheduler often leaves a script or the socket of an SSH agent there.
//!
//! The top-level entry that contains such a path is mounted read-only. A write to it could be an output that the
//! scheduler expects, or a job's scratch data that the next job must not see. Nothing tells these apart, so it fails.
//! Only the worker's own directories and those in [`DIRECTORY_VARIABLES`] are writable.
//!
//! # Invariants
//!
//! * A file of the host never hides one that the job has created.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::os::fd::BorrowedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{FileType, Mode, OFlags};

use super::FilesystemView;

/// The characters that end a path inside an argument such as `--file=/tmp/a` or a shell's command line.
const SEPARATORS: &[u8] = b" \t\n=:;,&|<>()'\"`";
/// The mode that marks a mount point, which belongs to no job.
const PLACEHOLDER_MODE: u32 = 0o1555;
/// The variables whose directories a command needs.
const DIRECTORY_VARIABLES: [&str; 2] = ["HOME", "PATH"];

/// A path of the host that a command needs.
pub(super) struct NamedPath {
    pub(super) path: PathBuf,
    pub(super) file: File,
    pub(super) is_writable: bool,
}

/// Opens the paths below the `private` directories that a command needs, parents first. Skips those that this thread
/// cannot reach.
pub(super) fn open(
    words: &[OsString],
    env: &[(OsString, OsString)],
    view: &FilesystemView,
    private: &[PathBuf],
) -> Vec<NamedPath> {
    let top_level_entry = |path: &Path| {
        let is_allowed = path.components().all(|part| part != Component::ParentDir) && !path.starts_with(&view.hidden);
        let is_top = |entry: &&Path| private.iter().any(|point| entry.parent() == Some(point));
        path.ancestors().find(is_top).filter(|_| is_allowed).map(Path::to_owned)
    };
    let values = env.iter().filter(|(name, _)| name != "OLDPWD").map(|(_, value)| value);
    let named = words.iter().chain(values).flat_map(|text| paths_in(text)).filter_map(|path| top_level_entry(&path));

    let variables = env.iter().filter(|(name, _)| DIRECTORY_VARIABLES.iter().any(|known| name == known));
    let writable = variables.flat_map(|(_, value)| paths_in(value)).chain(view.folders.clone());
    let writable = writable.filter(|path| top_level_entry(path).is_some());

    let mut opened: Vec<NamedPath> = Vec::new();
    let all: BTreeMap<_, _> = named.map(|path| (path, false)).chain(writable.map(|path| (path, true))).collect();
    for (path, is_writable) in all {
        if !opened.iter().any(|outer| outer.is_writable && path.starts_with(&outer.path))
            && (!path.is_dir() || path.join(".").exists())
            && let Ok(file) = rustix::fs::open(&path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())
        {
            opened.push(NamedPath { path, file: file.into(), is_writable });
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

/// Creates a mount point. The lease's other commands see it as a read-only directory, or as a socket that nobody
/// serves.
pub(super) fn create_placeholder(parent: BorrowedFd<'_>, name: &OsStr, is_directory: bool) -> rustix::io::Result<()> {
    let mode = Mode::from_raw_mode(PLACEHOLDER_MODE);
    if is_directory {
        rustix::fs::mkdirat(parent, name, mode)
    } else {
        rustix::fs::mknodat(parent, name, FileType::Socket, mode, 0)
    }
}

/// Returns `true` if something other than a placeholder is at `path`.
pub(super) fn belongs_to_job(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|it| it.mode() & 0o1777 != PLACEHOLDER_MODE)
}
