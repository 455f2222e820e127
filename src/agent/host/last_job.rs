//! Records how a worker's last job was started, so that a receipt claims no more than the agent has seen.
//!
//! The lease's directory cannot tell, because an earlier attempt to clean the worker may already have removed it. Once
//! the worker is clean, the record is kept only in memory, in case the registry asks for that cleaning again.

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{LeasePaths, WorkerPaths};
use crate::os::record;

/// How much of a lease's job the agent could see.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum JobStart {
    /// No command ran inside the lease's boundary.
    Outside,
    /// The job was entered on a host without namespaces. Its files in /tmp look like any others of its user.
    EnteredWithoutNamespaces,
    /// The job ran inside the lease's boundary.
    Inside,
}

/// The records of the workers that are clean, by their names.
pub(super) type CleanedJobs = Mutex<HashMap<String, (u64, JobStart)>>;

/// Records that a lease's first command is about to start.
pub(crate) fn record(lease: &LeasePaths, start: JobStart) -> io::Result<()> {
    record::write_unsynced(&record_path(lease.roots()), &(lease.epoch(), start))
}

/// Returns how the job of a lease was started.
pub(crate) fn read(lease: &LeasePaths) -> JobStart {
    let in_memory = || lease.roots().host().cleaned_jobs.lock().get(lease.roots().worker()).copied();
    match record::read(&record_path(lease.roots())).ok().flatten().or_else(in_memory) {
        Some((epoch, start)) if epoch == lease.epoch() => start,
        // An agent of release 0.6.0 wrote no record, and a power cut may have lost it.
        _ if lease.work().exists() => JobStart::Inside,
        _ => JobStart::Outside,
    }
}

/// Removes the record from the disk, where a clean worker keeps nothing of its last job.
pub(crate) fn forget(worker_paths: &WorkerPaths) {
    let path = record_path(worker_paths);
    if let Ok(Some(last)) = record::read(&path) {
        worker_paths.host().cleaned_jobs.lock().insert(worker_paths.worker().to_owned(), last);
    }
    // A record that stays is harmless, because it names its lease.
    let _ = std::fs::remove_file(path);
}

fn record_path(worker_paths: &WorkerPaths) -> PathBuf {
    worker_paths.kept().join("last-job")
}
