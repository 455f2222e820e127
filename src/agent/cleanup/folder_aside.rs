//! Moves many or large files out of a pool's extra directory, so that they can be deleted in the background.
//!
//! They go to the worker's `aside` directory if that is on the same mount, and otherwise to a private directory next to
//! the extra one. Moving an entry takes as long as deleting a file, so a directory with very many entries is exchanged
//! for a new one instead.
//!
//! # Invariants
//!
//! * A directory is not replaced while a process or a bind mount refers to it.

use std::ffi::CString;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, IFlags, Mode, RenameFlags};
use rustix::io::Errno;

use super::entries::{entry_names, first_entry_names, needs_deletion_now};
use super::walk::TreeDeleter;
use crate::directories::{aside, attributes};
use crate::host::WorkerPaths;
use crate::os::{mounts, open, process};
use crate::processes::{StepControl, StepError, StepEvidence, StepTally};
use crate::sandbox::view::sibling_aside_directory;

/// The number of entries that are moved one by one, which takes a few dozen milliseconds.
const MAX_MOVED_ENTRIES: usize = 2_000;

/// Moves the contents of `directory` out of every job's reach.
pub(super) fn set_contents_aside(
    worker_paths: &WorkerPaths,
    directory: &Path,
    control: &StepControl,
) -> Result<(), StepError> {
    let openat2 = worker_paths.host().capabilities().openat2;
    let top = open_existing(directory, openat2)?;
    let (aside_path, aside) = open_aside(worker_paths, directory, &top)?;

    // The background task leaves the batch alone until it has the mode of a closed directory.
    let name = uuid::Uuid::new_v4().simple().to_string();
    rustix::fs::mkdirat(&aside, &name, Mode::WUSR | Mode::XUSR).map_err(io::Error::from)?;
    let batch_path = aside_path.join(&name);
    let moved = open_existing(&batch_path, openat2).map_err(StepError::from).and_then(|batch| {
        let has_many = first_entry_names(top.as_fd(), MAX_MOVED_ENTRIES + 1)?.len() > MAX_MOVED_ENTRIES;
        if has_many && exchange(directory, &top, &batch_path, openat2).unwrap_or(false) {
            return Ok(());
        }
        entry_names(top.as_fd())?.iter().try_for_each(|name| {
            control.check()?;
            Ok(rustix::fs::renameat(&top, name, &batch, name).map_err(io::Error::from)?)
        })
    });
    rustix::fs::chmodat(&aside, &name, Mode::RWXU, AtFlags::empty()).map_err(io::Error::from)?;
    moved
}

/// Deletes the directory next to `directory` that holds the files of earlier jobs. With `may_defer`, it does nothing
/// while the background task can still delete them.
pub(super) fn delete_sibling(
    worker_paths: &WorkerPaths,
    directory: &Path,
    may_defer: bool,
    control: &StepControl,
    tally: &mut StepTally,
) -> Result<(), StepError> {
    let host = worker_paths.host();
    let Ok((parent, name, sibling)) = open_sibling(directory, host.capabilities().openat2) else { return Ok(()) };
    let entries = entry_names(sibling.as_fd())?;
    if may_defer && !entries.is_empty() && !entries.iter().any(|it| needs_deletion_now(host, sibling.as_fd(), it)) {
        return Ok(());
    }

    let mut walker = TreeDeleter::new(control, host.capabilities().openat2);
    let removed = walker.remove_entry(parent.as_fd(), &name);
    tally.left += walker.left;
    tally.evidence.merge(walker.evidence);
    removed
}

/// Opens a directory for files awaiting deletion that is on the same mount as `top`, the opened `directory`.
fn open_aside(worker_paths: &WorkerPaths, directory: &Path, top: &OwnedFd) -> io::Result<(PathBuf, OwnedFd)> {
    let openat2 = worker_paths.host().capabilities().openat2;
    let is_on_same_mount = |other: &OwnedFd| {
        let device = |file: &OwnedFd| open::device_and_inode(file.as_fd()).map(|(device, _)| device);
        io::Result::Ok(open::mount_id(other.as_fd())? == open::mount_id(top.as_fd())? && device(other)? == device(top)?)
    };

    let own = open_existing(&worker_paths.aside(), openat2)?;
    if is_on_same_mount(&own)? {
        return Ok((worker_paths.aside(), own));
    }

    let path = sibling_aside_directory(directory);
    let parent = open_existing(directory.parent().unwrap_or(directory), openat2)?;
    if !is_on_same_mount(&parent)? {
        return Err(Errno::XDEV.into());
    }
    aside::record_sibling(worker_paths, &path)?;
    let _ = rustix::fs::mkdirat(&parent, path.file_name().unwrap_or_default(), Mode::RWXU);
    Ok((path, open_sibling(directory, openat2)?.2))
}

/// Returns the parent, the name and the handle of the agent's private directory next to `directory`.
fn open_sibling(directory: &Path, openat2: bool) -> io::Result<(OwnedFd, CString, OwnedFd)> {
    let path = sibling_aside_directory(directory);
    let sibling = open_existing(&path, openat2)?;
    // A job that can write to the parent may have created it.
    if !aside::is_private_directory(&rustix::fs::fstat(&sibling)?) {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    let name = CString::new(path.file_name().unwrap_or_default().as_encoded_bytes())?;
    Ok((open_existing(path.parent().unwrap_or(&path), openat2)?, name, sibling))
}

/// Exchanges `directory` for an empty one with the same attributes, which leaves the old one in `batch`. Returns
/// `false` if something depends on the directory's identity.
fn exchange(directory: &Path, top: &OwnedFd, batch: &Path, openat2: bool) -> io::Result<bool> {
    let pids: Vec<_> = process::all()?.processes.iter().map(|process| process.id.pid).collect();
    let has_quota = rustix::fs::ioctl_getflags(top).is_ok_and(|flags| flags.contains(IFlags::PROJECT_INHERIT));
    let is_in_use = pids.iter().any(|pid| process::has_cwd_below(*pid, &[directory.to_path_buf()]));
    if has_quota || is_in_use || mounts::is_bind_source(directory, pids.into_iter())? {
        return Ok(false);
    }

    let Some((attributes, name)) = attributes::read_attributes(directory)?.zip(directory.file_name()) else {
        return Ok(false);
    };
    attributes::restore_attributes(&batch.join(name), &attributes, openat2, &mut StepEvidence::default())?;
    let parent = open_existing(directory.parent().unwrap_or(directory), openat2)?;
    rustix::fs::renameat_with(&parent, name, open_existing(batch, openat2)?, name, RenameFlags::EXCHANGE)?;
    Ok(true)
}

fn open_existing(directory: &Path, openat2: bool) -> io::Result<OwnedFd> {
    open::open_directory(directory, openat2)?.ok_or_else(|| io::ErrorKind::NotFound.into())
}
