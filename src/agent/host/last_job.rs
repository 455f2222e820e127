//! Records how a worker's last job was started, so that a receipt claims no more than the agent has seen.
//!
//! The lease's directory cannot tell, because an earlier attempt to clean the worker may already have removed it.

use std::io;
use std::path::PathBuf;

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

/// Records that a lease's first command is about to start.
pub(crate) fn record(lease: &LeasePaths, start: JobStart) -> io::Result<()> {
    record::write_unsynced(&record_path(lease.roots()), &(lease.epoch(), start))
}

/// Returns how the job of a lease was started.
pub(crate) fn read(lease: &LeasePaths) -> JobStart {
    match record::read::<(u64, JobStart)>(&record_path(lease.roots())) {
        Ok(Some((epoch, start))) if epoch == lease.epoch() => start,
        // An agent of release 0.6.0 wrote no record, and a power cut may have lost it.
        _ if lease.work().exists() => JobStart::Inside,
        _ => JobStart::Outside,
    }
}

fn record_path(worker_paths: &WorkerPaths) -> PathBuf {
    worker_paths.kept().join("last-job")
}
