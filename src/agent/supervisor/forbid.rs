//! The end of starting: what says, for good, that a lease gets no job any more.
//!
//! A job is taken on and forbidden under the lease's lock, so that one of the two is first. The files for
//! both are there from the start, since the job may use up the space for new ones.
//!
//! Invariants
//! * After `stop` is there, a job is either on record or will never start.
//!
//! Never here: ending what was started.

use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;

use remuda_daemon::locked_file::LockedFile;
use rustix::fs::{FlockOperation, Mode, OFlags};
use rustix::io::Errno;

use crate::host::LeasePaths;
use crate::os::mounts;

/// Says that nothing is to be started for this lease any more. Afterwards a job of it is on record, or never starts. False:
/// another process has locked the folder. It may be a supervisor that takes a job on, and it may keep the lock for ever.
pub(crate) fn forbid(lease: &LeasePaths) -> io::Result<bool> {
    // The job put a mount over its folder: what is there is not the lease's, and must stay as it is. That job is on
    // record, and none begins behind a mount.
    if !mounts::is_open_folder(&lease.folder()) && mounts::read()?.iter().any(|mount| mount.point == lease.folder()) {
        return Ok(true);
    }
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let folder = match rustix::fs::open(lease.folder(), flags, Mode::empty()) {
        Ok(folder) => File::from(folder),
        // Gone, or something else under its name: no supervisor ever begins there.
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::ACCESS) => return Ok(true),
        Err(error) => return Err(error.into()),
    };
    match folder.try_lock() {
        Err(TryLockError::WouldBlock) => return Ok(false),
        locked => locked?,
    }
    let folder = LockedFile(folder);
    // Made beforehand, since the job may have used up the space for a new one.
    if rustix::fs::renameat(&*folder, "stop.ready", &*folder, "stop").is_ok() {
        return Ok(true);
    }
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    match rustix::fs::openat(&*folder, "stop", flags, Mode::RUSR | Mode::WUSR) {
        // The job closed its folder or made it immutable. Without a right to write there, no job is taken on there either.
        Ok(_) | Err(Errno::ACCESS | Errno::PERM | Errno::ROFS) => Ok(true),
        Err(error) => Err(error.into()),
    }
}

/// Returns `true` once [`forbid`] has closed the lease.
pub(crate) fn is_forbidden(lease: &LeasePaths) -> bool {
    lease.folder().join("stop").exists()
}

/// The folder, locked until this is dropped. For supervisors, which the agent ends if they wait for too long.
pub(super) fn lock(folder: &Path) -> io::Result<File> {
    let folder = File::open(folder)?;
    rustix::fs::flock(&folder, FlockOperation::LockExclusive)?;
    Ok(folder)
}
