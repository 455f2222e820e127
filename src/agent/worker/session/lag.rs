//! Tracks how far the stream of assignments from a replica lags behind the Raft leader.

use std::time::{Duration, Instant};

/// The state used to detect that the stream of assignments lags behind the leader, whose log revision is known from
/// heartbeat responses.
#[derive(Debug)]
pub(super) struct WatchLag {
    /// The latest log revision and Raft term that the stream of assignments has reached.
    pub(super) passed: (u64, u64),
    /// A log revision of the leader that the stream of assignments has not reached yet, and the time at which the agent
    /// learned of it.
    pub(super) missing: Option<(u64, Instant)>,
}

impl WatchLag {
    /// Creates the state for a stream of assignments that starts at this log revision.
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

    /// Restarts the lag timer, because the stream of assignments is still making progress.
    pub(super) fn restart_timer(&mut self, now: Instant) {
        if let Some((_, since)) = &mut self.missing {
            *since = now;
        }
    }

    /// Returns `true` if the stream has not reached a revision of the leader within `timeout`.
    pub(super) fn is_lagging(&self, now: Instant, timeout: Duration) -> bool {
        self.missing.is_some_and(|(_, since)| now.duration_since(since) > timeout)
    }
}
