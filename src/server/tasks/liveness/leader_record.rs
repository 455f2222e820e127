//! Wraps the leader's failure detector, resetting it for each term and keeping it in sync with the replicated state.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use remuda_registry::RequestId;
use remuda_registry::{Millis, ReplicaId, SessionId};
use remuda_wire::convert::request::parse_request_id;

use super::failure_detector::{Expired, FailureDetector};
use crate::raft::Node;

/// The interval at which the replicated state is scanned for new agent sessions and queued acquires.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// The result of recording a heartbeat on the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HeartbeatResult {
    Recorded,
    SessionEnded,
    /// The heartbeat was ignored because a later term has begun.
    OtherTerm,
}

/// The leader's failure detector for the current term, behind a lock.
pub(super) struct LeaderFailureDetector(Mutex<TermDetectorState>);

struct TermDetectorState {
    number: u64,
    detector: FailureDetector,
    synced: Option<Instant>,
}

impl LeaderFailureDetector {
    pub(super) fn new(interval_min: Millis, interval_max: Millis) -> Self {
        let detector = FailureDetector::new(interval_min, interval_max);
        Self(Mutex::new(TermDetectorState { number: 0, detector, synced: None }))
    }

    /// Returns the interval at which agents should send heartbeats.
    pub(super) fn interval(&self) -> Millis {
        self.0.lock().detector.interval()
    }

    /// Returns the number of agent sessions whose heartbeats are overdue.
    pub(super) fn silent(&self) -> usize {
        self.0.lock().detector.silent()
    }

    /// Records a heartbeat that was received by the replica `through`.
    pub(super) fn heartbeat(
        &self,
        node: &Node,
        term: u64,
        session: SessionId,
        received_by: ReplicaId,
    ) -> HeartbeatResult {
        let now = node.clock().now();
        let mut record = self.0.lock();
        if !record.enter_term(node, term) {
            return HeartbeatResult::OtherTerm;
        }
        if record.detector.heartbeat(now, session, received_by) {
            return HeartbeatResult::Recorded;
        }
        drop(record);
        // A session that was opened after the last sync is already in the state. Add only that session: after an outage
        // all agents open sessions at once, and a full sync for each would be too slow.
        if !node.read(|state| state.session(session).is_some()) {
            return HeartbeatResult::SessionEnded;
        }
        self.0.lock().detector.add(now, session, received_by);
        HeartbeatResult::Recorded
    }

    /// Extends the deadlines of the queued acquires with these request IDs, whose calls are still open.
    pub(super) fn keep_waiters(&self, node: &Node, requests: &[String]) {
        let now = node.clock().now();
        let waiters: Vec<_> = node.read(|state| {
            // The ID of an acquire by job is not one that a client may send.
            let ids = requests
                .iter()
                .map(|text| parse_request_id(text).unwrap_or_else(|_| RequestId::Named(text.as_str().into())));
            ids.filter_map(|id| state.waiter_of(&id)).collect()
        });
        let mut record = self.0.lock();
        for waiter in waiters {
            record.detector.keep_waiter(now, waiter);
        }
    }

    /// Returns the expired agent sessions and queued acquires, or `None` if a later term has begun.
    pub(super) fn expire(&self, node: &Node, term: u64) -> Option<Expired> {
        let mut record = self.0.lock();
        if !record.enter_term(node, term) {
            return None;
        }
        if record.synced.is_none_or(|at| at.elapsed() >= SYNC_INTERVAL) {
            record.sync(node, false);
        }
        Some(record.detector.expire(node.clock().now()))
    }
}

impl TermDetectorState {
    /// Resets the detector if `term` is new. Returns `false` if a later term has already begun, so that a delayed
    /// message cannot reset the detector.
    fn enter_term(&mut self, node: &Node, term: u64) -> bool {
        if self.number < term {
            self.number = term;
            self.detector.reset();
            self.sync(node, true);
            // A leader that was replaced early because its peers were rejected still accepts heartbeats until its lease
            // ends.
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
