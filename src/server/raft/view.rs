//! The types by which the rest of the server sees Raft: applied entries, leadership, status, errors.
//!
//! Never here: openraft's types; anything that acts.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use remuda_registry::{Digest, Event, Frame, LogTime, Outcome, Refusal, ReplicaId, Revision};
use remuda_wire::raft::v1 as peer;

use super::types::Member;
use crate::raft::propose::LeaderHint;

/// What one entry did, handed on in revision order after it is in both copies of the state.
#[derive(Debug, Clone)]
pub struct AppliedEntry {
    /// The entry.
    pub revision: Revision,
    /// Its term.
    pub term: u64,
    /// Log time after it.
    pub log_time: LogTime,
    /// The state's digest after it, where it was computed: at digest marks, or after each entry if the settings say so.
    pub digest: Option<Digest>,
    /// Its events; the ordinal is the position.
    pub events: Arc<[Event]>,
    /// Its commands; `None` for an entry of Raft's own. Decoded they take many times the space of their bytes: do not
    /// keep them.
    pub frame: Option<Frame>,
    /// The same as bytes, with the results.
    pub executed: Option<Arc<EntryCommands>>,
    /// An earlier process of this replica has applied it too.
    pub again: bool,
}

/// The commands of an entry with their results.
#[derive(Debug, Clone)]
pub struct EntryCommands {
    /// The entry's frame.
    pub frame: Bytes,
    /// One result per command.
    pub results: Vec<Result<Outcome, Refusal>>,
    /// Commands, by position, that were answered as before: the revision of the first answer.
    pub repeated: BTreeMap<u32, Revision>,
    /// One per command: how many of the entry's events there were after it.
    pub ends: Vec<u32>,
}

/// Gets applied entries. Called from the apply task: it must not block.
pub trait Sink: Send + Sync + 'static {
    /// An entry was applied. Every entry is published once per run of the process, blank ones with no events.
    fn published(&self, published: AppliedEntry);

    /// The state was replaced by a snapshot at `revision`. The entries before it are not published. Called at the start
    /// too, with the revision that was loaded.
    fn jumped(&self, revision: Revision);

    /// This replica leads in this term. Called before it accepts a command as the leader.
    fn leads(&self, _term: u64) {}
}

/// Gets what followers relay: heartbeats, and open acquires.
pub trait RelaySink: Send + Sync + 'static {
    /// `from` relayed `request` to this replica, which leads in `term`. The node fills in all fields of the answer but
    /// `ended` and `heartbeat_interval_ms`. `None`: it came too early after the start, or too late for the term.
    fn relayed(&self, from: ReplicaId, term: u64, request: peer::RelayRequest) -> Option<peer::RelayResponse>;
}

/// Who leads, as far as this replica knows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The highest term seen.
    pub term: u64,
    /// The leader of that term.
    pub leader: Option<LeaderHint>,
    /// True when it is this replica, the first entry of the term is applied, and its log time runs.
    pub leads: bool,
}

/// Why a read was not served.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// No leader confirmed the revision.
    #[error("no leader confirmed the read")]
    NoLeader {
        /// The replica that may lead.
        hint: Option<LeaderHint>,
    },
    /// The deadline passed first.
    #[error("the deadline passed before the replica had caught up")]
    Deadline,
    /// The replica is stopping.
    #[error("the replica is stopping")]
    Stopping,
}

/// Why leadership was not handed over.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    /// This replica does not lead.
    #[error("this replica does not lead")]
    NotLeader,
    /// The one asked for is no voter. Nothing was done.
    #[error("replica {0} is not a voting member")]
    NoVoter(u64),
    /// The one asked for does not answer. Nothing was done.
    #[error("replica {0} does not answer, so this one goes on leading")]
    Silent(u64),
    /// Another one than the one asked for has taken over.
    #[error("replica {leader} leads now, and not replica {wanted}")]
    Another {
        /// The one asked for.
        wanted: u64,
        /// The one that leads.
        leader: u64,
    },
    /// There is no other voter.
    #[error("no other replica can take over: there is no other voting member")]
    Alone,
    /// No other voter can take over.
    #[error("no other replica can take over: {0}")]
    NoSuccessor(String),
    /// It was tried, and this replica still leads.
    #[error("the successor did not take over in time")]
    Late,
}

/// Why the replica must end its process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StopReason {
    /// It was asked to.
    Asked,
    /// Raft, log or state failed.
    Fatal(String),
    /// Its state differs from the majority's.
    Diverged(String),
    /// The cluster went on without it.
    Removed(String),
}

/// The status of this replica.
#[derive(Debug, Clone)]
pub struct Status {
    /// This replica.
    pub replica: ReplicaId,
    /// The part that its peers see too.
    pub own: peer::StatusResponse,
    /// Who leads.
    pub leadership: Leadership,
    /// The members.
    pub members: Vec<(ReplicaId, Member)>,
    /// Below the disk reserve.
    pub disk_is_low: bool,
}
