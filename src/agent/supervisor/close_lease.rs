//! Closes a lease permanently, so that no further job can start under it.
//!
//! Claiming a job and closing the lease both happen under the lease's lock, so one of them clearly comes first. The
//! files for both are created in advance, since the job may fill the disk.
//!
//! # Invariants
//!
//! * Once the `stop` file exists, each job either has a record or will never start.

use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;

use remuda_daemon::locked_file::LockedFile;
use rustix::fs::{FlockOperation, Mode, OFlags};
use rustix::io::Errno;

use crate::host::LeasePaths;
use crate::os::mounts;

/// The file that [`mark_lease_ended`] creates in the lease's directory.
pub(super) const ENDED_MARKER: &str = "ended";

/// Prevents new commands from starting under this lease. Afterwards, each of its commands either has a supervisor
/// process recorded on disk or will never start.
///
/// Returns `false` if another process holds the directory's lock. That may be a supervisor claiming a job, and it may
/// hold the lock indefinitely.
pub(crate) fn close_lease(lease: &LeasePaths) -> io::Result<bool> {
    // If the job mounted something over the lease's directory, leave the mounted files alone. That job has a record,
    // and no new one can start behind the mount.
    if !mounts::is_accessible_plain_directory(&lease.folder())
        && mounts::read()?.iter().any(|mount| mount.point == lease.folder())
    {
        return Ok(true);
    }

    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let directory = match rustix::fs::open(lease.folder(), flags, Mode::empty()) {
        Ok(directory) => File::from(directory),
        // The directory is gone or was replaced, so no supervisor can start there.
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::ACCESS) => return Ok(true),
        Err(error) => return Err(error.into()),
    };

    match directory.try_lock() {
        Err(TryLockError::WouldBlock) => return Ok(false),
        locked => locked?,
    }
    let directory = LockedFile(directory);

    // Rename a file created in advance, since the job may have filled the disk.
    if rustix::fs::renameat(&*directory, "stop.ready", &*directory, "stop").is_ok() {
        return Ok(true);
    }
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    match rustix::fs::openat(&*directory, "stop", flags, Mode::RUSR | Mode::WUSR) {
        // The job made the directory read-only or immutable, which also prevents any job from being claimed there.
        Ok(_) | Err(Errno::ACCESS | Errno::PERM | Errno::ROFS) => Ok(true),
        Err(error) => Err(error.into()),
    }
}

/// Records that a lease has ended, although it stays open for the command that collects its results.
pub(crate) fn mark_lease_ended(lease: &LeasePaths) -> io::Result<()> {
    super::reserve_marker_file(&lease.folder().join(ENDED_MARKER), &lease.folder().join("stop.ready"))
}

/// Returns `true` once [`close_lease`] has closed the lease.
pub(crate) fn is_lease_closed(lease: &LeasePaths) -> bool {
    lease.folder().join("stop").exists()
}

/// Locks a lease's directory until the returned file is dropped. This blocks without a timeout, so it is only for
/// supervisors, which the agent kills if they wait too long.
pub(super) fn lock_lease_directory(directory: &Path) -> io::Result<File> {
    let directory = File::open(directory)?;
    rustix::fs::flock(&directory, FlockOperation::LockExclusive)?;
    Ok(directory)
}
