//! Whether a supervisor ended by itself, with no process of its job left: a file in the lease's folder says so.
//!
//! A supervisor ends when nothing that its job started is left, and writes this last of all. One that is gone without it was
//! killed, and the orphans that it had adopted are another process's children. Where these cannot be found, each cleaning run
//! reports that processes may be left, until an operator has looked at the host and removed the lease's folder.
//!
//! Invariants
//! * The file's space is there before the job is.
//! * Nothing is written where a job has put a link in the place of the folder, or on the way there.
//!
//! Never here: looking for those who were left.

use std::path::Path;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::SupervisorRecord;
use crate::host::LeasePaths;
use crate::os::{open, process};

const OVER: &str = "over";
/// The same, before it is said.
pub(super) const READY: &str = "over.ready";

/// Writes it. The agent does so, too, for a supervisor without children that it is about to kill.
pub(crate) fn record_end(folder: &Path) {
    let opened = match open::open_folder(folder, true) {
        Err(error) if error.raw_os_error() == Some(Errno::NOSYS.raw_os_error()) => open::open_folder(folder, false),
        opened => opened,
    };
    // Without the file the supervisor counts as killed, which errs on the safe side.
    let Ok(Some(folder)) = opened else { return };
    if rustix::fs::renameat(&folder, READY, &folder, OVER).is_err() {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let _ = rustix::fs::openat(&folder, OVER, flags, Mode::RUSR | Mode::WUSR);
    }
}

/// Whether this lease's supervisor is gone and has not written that no process was left.
pub(crate) fn was_killed(lease: &LeasePaths, record: &SupervisorRecord) -> bool {
    !process::is_alive(record.supervisor) && !is_over(lease)
}

/// Whether the execution's supervisor has written that no process was left.
pub(super) fn is_over(lease: &LeasePaths) -> bool {
    lease.records().join(OVER).exists()
}
