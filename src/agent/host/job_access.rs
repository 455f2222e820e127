//! Tracks how much of the host a worker's jobs could modify since the worker was last clean.
//!
//! A job with a dedicated user and its own namespaces leaves nothing in the places that the namespaces hide. Cleaning
//! can skip those places, which makes the return faster. The decision is based on a file in the worker's directory and
//! not on the current configuration, because the job may have been started by an agent with weaker containment.
//!
//! # Invariants
//!
//! * A job that can modify the host is recorded before it starts. The record stays until cleaning has found no
//!   leftovers.

use std::path::PathBuf;
use std::{fs, io};

use remuda_daemon::io_errors::ignore_not_found;
use remuda_wire::v1::CleaningPlan;
use remuda_wire::v1::step::Kind;
use serde::{Deserialize, Serialize};

use crate::host::WorkerPaths;
use crate::os::record;

/// The name of the file, in the worker's `kept` directory, that records how much of the host its jobs could modify.
const RECORD_FILE: &str = "reached";

/// Locations that every job shares with the host and in which any user can cause files to be created: locks, scheduled
/// commands, mail and crash reports.
///
/// The agent's `shared_paths` are not listed, because they hold what jobs keep on purpose, such as a cache.
pub(crate) const HOST_SHARED_DIRECTORIES: [&str; 5] =
    ["/run/lock", "/var/spool/cron", "/var/spool/at", "/var/mail", "/var/crash"];

/// The parts of the host that jobs could modify, apart from their own directories.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum HostWriteAccess {
    /// Jobs could not modify anything outside their own directories.
    Nothing,
    /// Jobs could modify the host's files, except those that namespaces hide.
    Files,
    /// Jobs could modify everything that their user has access to.
    Everything,
}

impl HostWriteAccess {
    /// Returns how much of the host the worker's next job will be able to modify.
    pub(crate) fn for_next_job(worker_paths: &WorkerPaths) -> Self {
        match (worker_paths.uid().is_some(), worker_paths.host().capabilities().namespaces) {
            (true, true) => Self::Nothing,
            (false, true) => Self::Files,
            (_, false) => Self::Everything,
        }
    }

    /// Returns how much of the host the least isolated job could modify, among those since the worker was last clean.
    ///
    /// With a dedicated user, the result is at least the reach of the current containment. Anything that such a user
    /// owns is a leftover, however old, so cleaning always searches for it where that is cheap.
    pub(crate) fn widest_since_last_clean(worker_paths: &WorkerPaths) -> io::Result<Self> {
        let always = if worker_paths.uid().is_some() { Self::for_next_job(worker_paths) } else { Self::Nothing };
        Ok(recorded_access(worker_paths)?.max(always))
    }
}

/// Reads from disk how much of the host the worker's jobs could modify since it was last clean.
pub(crate) fn recorded_access(worker_paths: &WorkerPaths) -> io::Result<HostWriteAccess> {
    Ok(record::read(&record_path(worker_paths))?.unwrap_or(HostWriteAccess::Nothing))
}

/// Returns `true` if, since the worker was last clean, it has started a job that could modify the host outside the
/// job's own directories.
pub(crate) fn has_access_record(worker_paths: &WorkerPaths) -> io::Result<bool> {
    Ok(recorded_access(worker_paths)? > HostWriteAccess::Nothing)
}

/// Records how much of the host a job that is about to start will be able to modify.
pub(crate) fn record_job_access(worker_paths: &WorkerPaths) -> io::Result<()> {
    let reach = HostWriteAccess::for_next_job(worker_paths);
    if reach > recorded_access(worker_paths)? { record::write(&record_path(worker_paths), &reach) } else { Ok(()) }
}

/// Deletes the record of how much of the host the worker's jobs could modify. Call this after cleaning found no
/// leftovers. The record is kept if `plan` did not search everywhere that a job could have written.
pub(crate) fn clear_access_record(worker_paths: &WorkerPaths, plan: &CleaningPlan) -> io::Result<()> {
    let required_step = if worker_paths.uid().is_some() { Kind::Temp } else { Kind::Baseline };
    if !plan.steps.iter().any(|step| step.kind() == required_step) {
        return Ok(());
    }
    ignore_not_found(fs::remove_file(record_path(worker_paths)))
}

fn record_path(worker_paths: &WorkerPaths) -> PathBuf {
    worker_paths.kept().join(RECORD_FILE)
}
