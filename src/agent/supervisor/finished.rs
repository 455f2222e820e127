//! Records, with a marker file, that a supervisor exited normally and left no job processes behind.
//!
//! A supervisor exits once none of its job's processes is left, and writes the marker last. If it is gone without a
//! marker, it was killed, and the orphans that it had adopted now have another parent. `processes::boundary` decides
//! what that means for the worker.
//!
//! # Invariants
//!
//! * The marker's space is reserved before the job starts.
//! * Nothing is written if a job has replaced the directory, or one of its parents, with a symlink.

use std::path::Path;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::SupervisorRecord;
use crate::host::LeasePaths;
use crate::os::{open, process};

const FINISHED_MARKER: &str = "over";
/// The name under which the marker file for a normal supervisor exit is created in advance. It is renamed when the
/// supervisor finishes.
pub(super) const PREALLOCATED_FINISHED_MARKER: &str = "over.ready";

/// Writes the marker file that says that a supervisor left no job processes behind. The agent also calls this for a
/// childless supervisor that it is about to kill.
pub(crate) fn write_finished_marker(directory: &Path) {
    let opened = match open::open_directory(directory, true) {
        Err(error) if error.raw_os_error() == Some(Errno::NOSYS.raw_os_error()) => {
            open::open_directory(directory, false)
        }
        opened => opened,
    };
    // Without the marker, the supervisor counts as killed, which errs on the safe side.
    let Ok(Some(directory)) = opened else { return };
    if rustix::fs::renameat(&directory, PREALLOCATED_FINISHED_MARKER, &directory, FINISHED_MARKER).is_err() {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let _ = rustix::fs::openat(&directory, FINISHED_MARKER, flags, Mode::RUSR | Mode::WUSR);
    }
}

/// Returns `true` if this command's supervisor is gone without having recorded that it finished normally.
pub(crate) fn was_supervisor_killed(lease: &LeasePaths, record: &SupervisorRecord) -> bool {
    !process::is_alive(record.supervisor) && !has_supervisor_finished(lease)
}

/// Returns `true` if the execution's supervisor has recorded that no process was left.
pub(super) fn has_supervisor_finished(lease: &LeasePaths) -> bool {
    lease.records().join(FINISHED_MARKER).exists()
}
