//! Lists the workers that must be compared with their baselines again before they get another job.
//!
//! The agent's heartbeats ask the registry to clean the listed workers if they are available.

use std::collections::BTreeSet;

use parking_lot::Mutex;

/// The full names of the workers whose last cleaning no longer shows that their guarded paths are intact.
#[derive(Debug, Default)]
pub(crate) struct DueRechecks(Mutex<BTreeSet<String>>);

impl DueRechecks {
    pub(crate) fn add(&self, worker: &str) {
        self.0.lock().insert(worker.to_owned());
    }

    /// Removes a worker whose cleaning is about to begin.
    pub(crate) fn remove(&self, worker: &str) {
        self.0.lock().remove(worker);
    }

    pub(crate) fn workers(&self) -> Vec<String> {
        self.0.lock().iter().cloned().collect()
    }
}
