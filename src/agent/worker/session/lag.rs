//! Tracks how far a session's assignment watch lags behind the leader.

use std::time::{Duration, Instant};

/// How long a watch may take to reach a revision that the leader is known to have applied, before it is dropped.
const MAX_LAG: Duration = Duration::from_secs(2);

/// The state that a session's watch and heartbeats share in order to detect lag.
#[derive(Debug)]
pub(super) struct WatchLag {
    /// The latest revision and term that the watch has passed.
    pub(super) passed: (u64, u64),
    /// A leader revision that the watch has not reached yet, and the time at which the agent learned of it.
    pub(super) missing: Option<(u64, Instant)>,
}

impl WatchLag {
    /// Creates the state for a watch that starts at this revision.
    pub(super) fn new(revision: u64) -> Self {
        Self { passed: (revision, 0), missing: None }
    }

    pub(super) fn record_watch_progress(&mut self, revision: u64, term: u64) {
        self.passed = self.passed.max((revision, term));
        self.missing = self.missing.filter(|(needed, _)| revision < *needed);
    }

    pub(super) fn record_leader_revision(&mut self, revision: u64, now: Instant) {
        if revision > self.passed.0 && self.missing.is_none() {
            self.missing = Some((revision, now));
        }
    }

    /// Restarts the lag timer, because the watch is still making progress.
    pub(super) fn restart_timer(&mut self, now: Instant) {
        if let Some((_, since)) = &mut self.missing {
            *since = now;
        }
    }

    pub(super) fn is_lagging(&self, now: Instant) -> bool {
        self.missing.is_some_and(|(_, since)| now.duration_since(since) > MAX_LAG)
    }
}
