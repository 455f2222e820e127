//! The leader's record of sessions and waiters: a failure detector for each term, kept in line with the state.
//!
//! Never here: relaying, proposing.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use remuda_registry::{Millis, ReplicaId, SessionId};
use remuda_wire::convert::request::id_in;

use super::failure_detector::{Expired, FailureDetector};
use crate::raft::Node;

/// The state is looked through for new sessions and waiters this often.
const SYNC_EVERY: Duration = Duration::from_secs(1);

/// What the leader did with a heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HeartbeatResult {
    Recorded,
    SessionEnded,
    /// A later term has begun.
    OtherTerm,
}

/// See the file.
pub(super) struct LeaderRecord(Mutex<Term>);

struct Term {
    number: u64,
    detector: FailureDetector,
    synced: Option<Instant>,
}

impl LeaderRecord {
    pub(super) fn new(interval_min: Millis, interval_max: Millis) -> Self {
        let detector = FailureDetector::new(interval_min, interval_max);
        Self(Mutex::new(Term { number: 0, detector, synced: None }))
    }

    /// How often agents should send a heartbeat.
    pub(super) fn interval(&self) -> Millis {
        self.0.lock().detector.interval()
    }

    /// How many sessions are silent.
    pub(super) fn silent(&self) -> usize {
        self.0.lock().detector.silent()
    }

    /// Records a heartbeat that came through the replica `through`.
    pub(super) fn heartbeat(&self, node: &Node, term: u64, session: SessionId, through: ReplicaId) -> HeartbeatResult {
        let now = node.clock().now();
        let mut record = self.0.lock();
        if !record.enter(node, term) {
            return HeartbeatResult::OtherTerm;
        }
        if record.detector.heartbeat(now, session, through) {
            return HeartbeatResult::Recorded;
        }
        drop(record);
        // A session younger than the last sync is in the state already. It is added alone: after an outage all agents
        // open sessions at once, and a sync for each of them would take too long.
        if !node.read(|state| state.session(session).is_some()) {
            return HeartbeatResult::SessionEnded;
        }
        self.0.lock().detector.add(now, session, through);
        HeartbeatResult::Recorded
    }

    /// Records that the calls of these requests are open.
    pub(super) fn keep_waiters(&self, node: &Node, requests: &[String]) {
        let now = node.clock().now();
        let waiters: Vec<_> = node.read(|state| {
            let ids = requests.iter().filter_map(|text| id_in(text).ok());
            ids.filter_map(|id| state.waiter_of(&id)).collect()
        });
        let mut record = self.0.lock();
        for waiter in waiters {
            record.detector.keep_waiter(now, waiter);
        }
    }

    /// What has expired by now; `None` where a later term has begun.
    pub(super) fn expire(&self, node: &Node, term: u64) -> Option<Expired> {
        let mut record = self.0.lock();
        if !record.enter(node, term) {
            return None;
        }
        if record.synced.is_none_or(|at| at.elapsed() >= SYNC_EVERY) {
            record.sync(node, false);
        }
        Some(record.detector.expire(node.clock().now()))
    }
}

impl Term {
    /// Begins the record of a term. False where a later one has begun, which a late message must not end.
    fn enter(&mut self, node: &Node, term: u64) -> bool {
        if self.number < term {
            self.number = term;
            self.detector.reset();
            self.sync(node, true);
            // A leader that was replaced early because its peers were rejected still accepts heartbeats until its lease ends.
            let lease = Millis(super::millis(node.clock().lease()));
            self.detector.assume_heard_at(node.clock().now() + lease);
        }
        self.number == term
    }

    fn sync(&mut self, node: &Node, first: bool) {
        let (sessions, waiters) = node.read(|state| {
            let sessions: BTreeSet<_> = state.sessions().map(|(session, _)| session).collect();
            let waiters: BTreeSet<_> = state.waiters().map(|waiter| waiter.id).collect();
            (sessions, waiters)
        });
        self.detector.sync(node.clock().now(), node.replica_id(), first, sessions, waiters);
        self.synced = Some(Instant::now());
    }
}
