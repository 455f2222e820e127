//! The types through which the rest of the server sees Raft: applied entries, leadership, status and errors. None of
//! them exposes openraft's types.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use remuda_registry::{Digest, Event, Frame, LogTime, Outcome, Refusal, ReplicaId, Revision};
use remuda_wire::raft::v1 as peer;

use super::types::Member;
use crate::raft::propose::LeaderHint;

/// The effects of one applied entry. Entries are published in revision order.
#[derive(Debug, Clone)]
pub struct AppliedEntry {
    /// The revision of the entry.
    pub revision: Revision,
    /// The term of the entry.
    pub term: u64,
    /// The value of the cluster's logical clock after the entry was applied.
    pub log_time: LogTime,
    /// The checksum of the state after the entry. It is computed only at the entries where replicas compare their
    /// states, unless `raft.entry_digests` requests it for every entry.
    pub digest: Option<Digest>,
    /// The events that the entry produced. An event's ordinal is its position in this list.
    pub events: Arc<[Event]>,
    /// The entry's decoded commands, or `None` for a blank or membership entry. Do not retain them, because they take
    /// many times the space of their encoding.
    pub frame: Option<Frame>,
    /// The entry's encoded commands and their results.
    pub executed: Option<Arc<EntryCommands>>,
    /// Whether this replica may already have applied the entry before its last restart, and is now replaying it.
    pub again: bool,
}

/// The commands of an entry with their results.
#[derive(Debug, Clone)]
pub struct EntryCommands {
    /// The entry's commands, encoded as they are in the Raft log.
    pub frame: Bytes,
    /// One result per command.
    pub results: Vec<Result<Outcome, Refusal>>,
    /// The commands in this entry that were retries of earlier requests. Maps each one's index in the entry to the
    /// revision at which the original request produced its result.
    pub repeated: BTreeMap<u32, Revision>,
    /// For each command, the number of events that the entry had produced once that command finished.
    pub ends: Vec<u32>,
}

/// A receiver of applied entries. Its methods are called from the apply task and must not block.
pub trait Sink: Send + Sync + 'static {
    /// Called after a log entry has been applied, even a blank entry, which has no events. It is called once per entry,
    /// but entries that are replayed after a restart are passed again.
    fn published(&self, published: AppliedEntry);

    /// Called when a snapshot at `revision` replaces the state, and at startup with the loaded revision. The entries up
    /// to that revision are not published.
    fn jumped(&self, revision: Revision);

    /// Called when this replica becomes the leader of a term, before it accepts any command.
    fn leads(&self, _term: u64) {}
}

/// A receiver of the agent heartbeats and waiting acquires that followers relay to the leader.
pub trait RelaySink: Send + Sync + 'static {
    /// Handles the agent heartbeats and waiting acquire calls that the follower `from` has relayed to this replica, the
    /// leader of `term`. An implementation sets only `ended` and `heartbeat_interval_ms` in the response, and the Raft
    /// node fills in the rest.
    ///
    /// Returns `None` if the receiver is not ready yet or the term is over.
    fn relayed(&self, from: ReplicaId, term: u64, request: peer::RelayRequest) -> Option<peer::RelayResponse>;
}

/// This replica's view of who the leader is.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The highest term seen.
    pub term: u64,
    /// The leader of `term`, if one is known.
    pub leader: Option<LeaderHint>,
    /// Whether this replica is the leader, has applied the first entry of its term, and is advancing the cluster's
    /// logical clock.
    pub leads: bool,
}

/// Why a read was not served.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// No leader confirmed the revision.
    #[error("no leader confirmed the read")]
    NoLeader {
        /// The replica that is believed to be the leader, if any.
        hint: Option<LeaderHint>,
    },
    /// The deadline passed before the read could be served.
    #[error("the deadline passed before the replica had caught up")]
    Deadline,
    /// The replica is stopping.
    #[error("the replica is stopping")]
    Stopping,
}

/// Why leadership was not handed over.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    /// This replica is not the leader.
    #[error("this replica is not the leader")]
    NotLeader,
    /// The replica that was requested as the new leader is not a voter. Nothing was changed.
    #[error("replica {0} is not a voting member")]
    NoVoter(u64),
    /// The replica that was requested as the new leader does not respond. Nothing was changed.
    #[error("replica {0} does not answer, so this replica remains the leader")]
    Silent(u64),
    /// The replica that was to become the leader responds, but does not keep up with the log. Nothing was changed.
    #[error("replica {0} does not keep up with the log, so this replica remains the leader")]
    Lagging(u64),
    /// A different replica than the requested one became the leader.
    #[error("replica {leader} became the leader instead of replica {wanted}")]
    Another {
        /// The replica that was requested as the new leader.
        wanted: u64,
        /// The replica that became the leader.
        leader: u64,
    },
    /// There is no other voter.
    #[error("no other replica can take over: there is no other voting member")]
    Alone,
    /// No other voter can take over.
    #[error("no other replica can take over: {0}")]
    NoSuccessor(String),
    /// The transfer was started, but no other replica became the leader before the deadline.
    #[error("the new leader did not take over in time")]
    Late,
}

/// The reason why the replica's process must exit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StopReason {
    /// A shutdown was requested.
    Asked,
    /// Raft, the log or the state machine failed.
    Fatal(String),
    /// This replica's state differs from that of the majority.
    Diverged(String),
    /// This replica has been removed from the cluster.
    Removed(String),
}

/// The status of this replica.
#[derive(Debug, Clone)]
pub struct Status {
    /// This replica's id.
    pub replica: ReplicaId,
    /// The part of the status that is also reported to peers.
    pub own: peer::StatusResponse,
    /// This replica's view of who the leader is.
    pub leadership: Leadership,
    /// The members of the cluster, with their current addresses.
    pub members: Vec<(ReplicaId, Member)>,
    /// Whether free disk space is below `storage.disk_reserve_bytes`.
    pub disk_is_low: bool,
}
