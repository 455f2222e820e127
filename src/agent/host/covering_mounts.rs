//! Detects mounts that a job placed over a worker's directories. Mounts made before the first job are allowed.
//!
//! Such a mount, called a cover, hides the directory. A scan would then find no leases, and cleaning would delete
//! someone else's files. The operator's own mounts are counted when the agent first serves a worker, before it has had
//! a job. The counts are saved in the state directory, whose identity is verified through a descriptor that the agent
//! keeps open.
//!
//! # Invariants
//!
//! * No directory is created inside a cover.

use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::{fs, io};

use rustix::fs::{Mode, OFlags};

use super::{Host, WORKER_SUBDIRECTORIES, WorkerPaths};
use crate::os::mounts::Mount;
use crate::os::{mounts, open, record};

impl Host {
    /// Returns an error if the state directory's path no longer leads to the directory that was opened, because it was
    /// moved or covered by a mount.
    pub(crate) fn check_state_directory_not_moved(&self) -> io::Result<()> {
        // Fast path, because every step of a cleaning run calls this.
        if open::path_refers_to(&self.state, self.state_fd.as_fd()) {
            return Ok(());
        }
        let now = open_directory(&self.state)?;
        let place = |directory: &OwnedFd| {
            Ok::<_, io::Error>((open::device_and_inode(directory.as_fd())?, open::mount_id(directory.as_fd())?))
        };
        if place(&now)? == place(&self.state_fd)? {
            return Ok(());
        }
        let message =
            format!("{} is hidden by a mount, or was replaced while the agent was running", self.state.display());
        Err(io::Error::other(message))
    }

    /// Records the current mounts on a directory as made by the operator, so that cleaning keeps them, unless its
    /// mounts have already been recorded.
    pub(super) fn record_operator_mounts(&self, directory: &Path) -> io::Result<()> {
        let point = mounts::shown(directory);
        let mut operator_mounts = lock_ignoring_poison(&self.operator_mounts);
        if operator_mounts.contains_key(&point) {
            return Ok(());
        }
        let count = mounts::read()?.iter().filter(|mount| mount.point == directory).count();
        operator_mounts.insert(point, u32::try_from(count).unwrap_or(u32::MAX));
        record::write(&self.state.join("mounted.json"), &*operator_mounts)
    }
}

impl WorkerPaths {
    /// Returns the mounts over the worker's directories that the operator did not make, newest first.
    pub(crate) fn covering_mounts(&self) -> io::Result<Vec<Mount>> {
        let directory = self.folder();
        let workers = self.host.state.join("workers");
        let hides = |point: &Path| {
            point == workers
                || point == directory
                || WORKER_SUBDIRECTORIES.iter().any(|part| point == directory.join(part))
        };
        let mut found = mounts::read()?;
        found.retain(|mount| hides(&mount.point));
        found.reverse();
        Ok(mounts::beyond(found, &lock_ignoring_poison(&self.host.operator_mounts)))
    }

    /// Returns `true` if the worker's directories exist, are accessible and are not covered by a mount.
    pub(crate) fn directories_are_accessible(&self) -> bool {
        let directory = self.folder();
        mounts::is_accessible_plain_directory(&directory)
            && WORKER_SUBDIRECTORIES.iter().all(|part| mounts::is_accessible_plain_directory(&directory.join(part)))
    }

    /// Restores the owner's permissions on the worker's directories where possible. Otherwise an unprivileged agent
    /// could not even list the leases.
    fn restore_permissions(&self) {
        let parts = WORKER_SUBDIRECTORIES.iter().map(|part| self.folder().join(part));
        for directory in std::iter::once(self.folder()).chain(parts) {
            if let Ok(handle) = open_directory(&directory)
                && let Ok(status) = rustix::fs::fstat(&handle)
                && status.st_mode & 0o700 != 0o700
            {
                let place = format!("/proc/self/fd/{}", handle.as_raw_fd());
                let _ = rustix::fs::chmod(place, Mode::from_raw_mode(status.st_mode & 0o7777) | Mode::RWXU);
            }
        }
    }

    /// Creates any of the worker's directories that are missing, unless a mount covers them.
    pub(crate) fn create_directories(&self) -> io::Result<()> {
        // Fast path: this is called for every operation on the worker, and the directories usually exist.
        if self.directories_are_accessible() {
            return Ok(());
        }
        // A job that runs as the agent's user may have removed their permissions.
        self.restore_permissions();
        let missing = |part: &&&str| !self.folder().join(part).is_dir();
        if WORKER_SUBDIRECTORIES.iter().any(|part| missing(&part)) && self.covering_mounts()?.is_empty() {
            for part in WORKER_SUBDIRECTORIES {
                fs::create_dir_all(self.folder().join(part))?;
            }
        }
        Ok(())
    }
}

pub(super) fn open_directory(directory: &Path) -> io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(rustix::fs::open(directory, flags, Mode::empty())?)
}

/// Locks a mutex and ignores poisoning. No code that holds these locks can leave the data in an inconsistent state.
pub(super) fn lock_ignoring_poison<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
