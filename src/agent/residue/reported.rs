//! Remembers which of a job's leftovers on the host were reported, until an operator acts on them.
//!
//! If jobs run as the agent's user, nothing removes host changes beyond the baseline, and they may be legitimate. An
//! operator who resumes the worker has seen the report, so any reported items that still exist join the baseline. Items
//! that were never reported do not, however often the worker is resumed.

use std::path::PathBuf;
use std::{fs, io};

use remuda_daemon::io_errors::ignore_not_found;

use super::snapshot::SnapshotDifference;
use crate::host::WorkerPaths;
use crate::os::record;

/// Records the leftovers on the host that a cleaning run reported.
pub(crate) fn record_reported_leftovers(worker_paths: &WorkerPaths, found: &[SnapshotDifference]) -> io::Result<()> {
    let things: Vec<&SnapshotDifference> =
        found.iter().filter(|difference| difference.may_be_caused_by_others()).collect();
    if things.is_empty() { Ok(()) } else { record::write(&record_path(worker_paths), &things) }
}

/// Returns the leftovers on the host that were most recently reported.
pub(crate) fn read_reported_leftovers(worker_paths: &WorkerPaths) -> io::Result<Vec<SnapshotDifference>> {
    Ok(record::read(&record_path(worker_paths))?.unwrap_or_default())
}

/// Deletes the record of reported leftovers, once an operator has accepted them or they have disappeared.
pub(crate) fn clear_reported_leftovers(worker_paths: &WorkerPaths) -> io::Result<()> {
    ignore_not_found(fs::remove_file(record_path(worker_paths)))
}

fn record_path(worker_paths: &WorkerPaths) -> PathBuf {
    worker_paths.kept().join("named")
}
