//! Tracks the workers that must be compared with their baselines again before they get another job.
//!
//! A guarded path belongs to the host, so a change that one worker finds also concerns the others. The agent's
//! heartbeats ask the registry to clean the listed workers if they are free.

use std::collections::BTreeSet;
use std::io;

use parking_lot::Mutex;

use super::baseline::stored_host_snapshot;
use super::snapshot::HostSnapshot;
use crate::host::WorkerPaths;

/// The full names of the workers whose last cleaning no longer shows that their guarded paths are intact.
#[derive(Debug, Default)]
pub(crate) struct DueRechecks(Mutex<BTreeSet<String>>);

impl DueRechecks {
    /// Adds the agent's other workers if their baselines differ from the guarded paths in this worker's snapshot `now`.
    pub(super) fn add_affected_siblings(&self, worker_paths: &WorkerPaths, now: &HostSnapshot) -> io::Result<()> {
        for sibling in worker_paths.host().other_workers(worker_paths.worker())? {
            if stored_host_snapshot(&sibling)?.is_some_and(|before| now.guarded_changes(&before).next().is_some()) {
                self.0.lock().insert(sibling.worker().to_owned());
            }
        }
        Ok(())
    }

    /// Adds the worker if an earlier release recorded a guarded directory for it, and therefore left out the contents.
    pub(crate) fn add_if_digests_are_missing(&self, worker_paths: &WorkerPaths) -> io::Result<()> {
        if stored_host_snapshot(worker_paths)?.is_some_and(|snapshot| snapshot.lacks_digests()) {
            self.0.lock().insert(worker_paths.worker().to_owned());
        }
        Ok(())
    }

    /// Removes a worker whose cleaning is about to begin.
    pub(crate) fn remove(&self, worker: &str) {
        self.0.lock().remove(worker);
    }

    pub(crate) fn workers(&self) -> Vec<String> {
        self.0.lock().iter().cloned().collect()
    }
}
