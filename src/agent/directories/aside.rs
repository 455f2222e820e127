//! Job directories that were moved out of reach of all jobs, to be deleted later.
//!
//! Cleaning moves them to `aside` in the worker's directory. There each one is *closed*: the agent takes ownership and
//! removes everyone else's access, so that no path can reach its contents, whoever owns them. This only works if jobs
//! run as a different user than the agent.
//!
//! ```text
//!   aside/<run>-<n>        closed: deleted in the background while later jobs run
//!   aside/stays-<run>-<n>  deletion failed: the next cleaning run retries and reports what is left
//! ```
//!
//! # Invariants
//!
//! * A closed directory contains no mounts.
//! * Only directories are closed. Other files may have hard links elsewhere, which would be affected too.

use std::collections::BTreeSet;
use std::ffi::{CStr, CString};
use std::fs;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};

use remuda_daemon::io_errors::ignore_not_found;
use rustix::fs::{AtFlags, FileType, Mode, OFlags, RenameFlags, Stat};
use rustix::io::Errno;
use rustix::process::{getegid, geteuid};

use crate::host::{Host, WorkerPaths};
use crate::os::open::proc_path;
use crate::os::{mounts, record};

/// The name prefix of directories that could not be deleted.
const FAILED_DELETION_PREFIX: &str = "stays-";

/// The file in a worker's directory that lists the directories from [`record_sibling`].
const SIBLINGS_FILE: &str = "kept/asides";

/// Makes ended jobs' directories accessible only to the agent's user, so that their deletion can wait. `names` are
/// entries of `aside`, the worker's directory for files awaiting deletion, whose path is `aside_path`. Does nothing if
/// jobs run as the agent's user or something is mounted below `aside`.
pub(crate) fn make_inaccessible(
    host: &Host,
    aside_path: &Path,
    aside: BorrowedFd<'_>,
    names: &[CString],
) -> io::Result<()> {
    if !host.capabilities().own_uid || !mounts::below(&[aside_path.to_owned()])?.is_empty() {
        return Ok(());
    }
    for name in names {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        // An entry that cannot be closed is deleted before the worker becomes available.
        if let Ok(directory) = rustix::fs::openat(aside, name, flags, Mode::empty()) {
            let _ = rustix::fs::chownat(&directory, c"", Some(geteuid()), Some(getegid()), AtFlags::EMPTY_PATH)
                .and_then(|()| rustix::fs::chmod(proc_path(directory.as_fd()), Mode::RWXU));
        }
    }
    Ok(())
}

/// Returns `true` if an entry of a worker's `aside` directory is inaccessible to jobs and awaiting deletion.
pub(crate) fn is_inaccessible(host: &Host, aside: BorrowedFd<'_>, name: &CStr) -> bool {
    host.capabilities().own_uid
        && !name.to_bytes().starts_with(FAILED_DELETION_PREFIX.as_bytes())
        && rustix::fs::statat(aside, name, AtFlags::SYMLINK_NOFOLLOW).is_ok_and(|status| is_private_directory(&status))
}

/// Returns `true` if `status` describes a directory that only the agent's user may enter.
pub(crate) fn is_private_directory(status: &Stat) -> bool {
    FileType::from_raw_mode(status.st_mode) == FileType::Directory
        && status.st_uid == geteuid().as_raw()
        && Mode::from_raw_mode(status.st_mode) & (Mode::RWXU | Mode::RWXG | Mode::RWXO) == Mode::RWXU
}

/// Returns the path of the `aside` directory of every worker on this host. Cleaning moves the files of ended jobs there
/// to be deleted. The result also has the directories that serve this purpose next to a pool's extra directories.
pub(crate) fn all_pending_deletion_directories(host: &Host) -> io::Result<Vec<PathBuf>> {
    let mut all = Vec::new();
    for worker in fs::read_dir(host.state().join("workers"))? {
        let worker = worker?.path();
        let is_agents = |path: &PathBuf| rustix::fs::lstat(path).is_ok_and(|status| is_private_directory(&status));
        all.extend(read_siblings(&worker).into_iter().filter(is_agents));
        all.push(worker.join("aside"));
    }
    Ok(all)
}

/// Records a directory next to one of the worker's extra directories, so that its contents are deleted too.
pub(crate) fn record_sibling(worker: &WorkerPaths, sibling: &Path) -> io::Result<()> {
    let mut siblings = read_siblings(&worker.folder());
    if siblings.insert(sibling.to_path_buf()) {
        record::write(&worker.folder().join(SIBLINGS_FILE), &siblings)
    } else {
        Ok(())
    }
}

fn read_siblings(worker_directory: &Path) -> BTreeSet<PathBuf> {
    record::read(&worker_directory.join(SIBLINGS_FILE)).ok().flatten().unwrap_or_default()
}

/// Moves a directory into the worker's `aside` directory, whose contents are deleted in the background.
pub(crate) fn set_aside_for_deletion(directory: &Path, worker: &WorkerPaths) -> io::Result<()> {
    let aside = worker.aside().join(uuid::Uuid::new_v4().simple().to_string());
    let closed = fs::set_permissions(directory, std::os::unix::fs::PermissionsExt::from_mode(0o700));
    ignore_not_found(closed.and_then(|()| fs::rename(directory, aside)))
}

/// Returns `true` if any worker has files awaiting deletion. They use disk space that no job is responsible for.
pub(crate) fn has_pending_deletions(host: &Host) -> io::Result<bool> {
    let has_entries = |aside: &Path| fs::read_dir(aside).is_ok_and(|mut entries| entries.next().is_some());
    Ok(all_pending_deletion_directories(host)?.iter().any(|aside| has_entries(aside)))
}

/// Renames a directory whose background deletion failed, adding a prefix that makes the next cleaning run handle it.
/// `aside` is its parent, the worker's directory for files awaiting deletion.
pub(crate) fn mark_deletion_failed(aside: BorrowedFd<'_>, name: &CStr) -> Result<(), Errno> {
    let new_name = [FAILED_DELETION_PREFIX.as_bytes(), name.to_bytes()].concat();
    rustix::fs::renameat_with(aside, name, aside, new_name, RenameFlags::NOREPLACE)
}
