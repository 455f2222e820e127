//! The history of one test run: every call, response, committed event, watch message and action on the workers' hosts.
//!
//! Both the simulation and the chaos harness record a history, and the checkers in this directory verify it. The
//! history deliberately has its own types and imports nothing from the product, because a checker that reused the
//! registry's logic would repeat the registry's bugs.
//!
//! ```text
//!   ops      the calls of clients and agents, with times and responses         (their own clock)
//!   events   the events in the committed log, in revision order                (one replica's dump, or apply itself)
//!   requests the request ids in the committed log, and which had an effect
//!   watches  the messages that independent watchers received
//!   hosts    what really happened to each worker: jobs, runs, residue          (ground truth)
//! ```
//!
//! # Conventions
//! * Each job id is used by only one acquire and its retries, so the job id identifies a grant. The exceptions start
//!   with [`REUSED_JOB_PREFIX`], and their acquires are not recorded.
//! * `at` values come from one monotonic clock, and only their order matters.

mod calls;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

pub use calls::{Answer, Call, Effect, Op};

/// The prefix of the job ids that a test deliberately uses for one acquire after another.
pub const REUSED_JOB_PREFIX: &str = "reused-";

/// The state of a worker, as a watcher sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Condition {
    /// The worker is being cleaned and checked.
    Cleaning,
    /// The worker is clean and healthy, but cannot be leased yet.
    Ready,
    /// The worker can be leased.
    Available,
    /// The worker is leased to a job.
    Busy,
    /// The worker is out of service for a recorded reason.
    Maintenance,
    /// The worker's agent has stopped responding.
    Lost,
    /// The worker is permanently out of service.
    Retired,
}

/// One committed event. Fields that do not apply are zero or empty.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Event {
    /// The Raft log index of the entry that produced the event.
    pub revision: u64,
    /// The event's position among the events of its revision, starting at 0.
    pub ordinal: u32,
    /// The Raft term of the entry that produced the event.
    pub term: u64,
    /// The log time of the event, in milliseconds.
    pub log_time: u64,
    /// The product's name for the kind of event. Checkers only use it when `from` and `to` are not enough.
    pub kind: String,
    /// The worker that the event concerns, or empty if there is none.
    pub worker: String,
    /// The worker's previous state. If this is `None` and `to` is set, the worker was just registered.
    pub from: Option<Condition>,
    /// The worker's new state. If this is `None` and `from` is set, the worker's record was removed.
    pub to: Option<Condition>,
    /// The cause of the transition.
    pub cause: String,
    /// The epoch of the lease that the event concerns.
    pub epoch: u64,
    /// The token of the cleaning run that the event concerns.
    pub run: u64,
    /// The attempt number of the cleaning run.
    pub attempt: u32,
    /// The id of the job that the event concerns.
    pub job: String,
    /// The agent that the event concerns, or empty if there is none.
    pub agent: String,
    /// The actor who requested a drain or returned a worker by its job, or empty if there is none.
    #[serde(default)]
    pub actor: String,
    /// The product's name for the result of the cleaning run that this event closes, or empty if it is unknown.
    pub verdict: String,
    /// The deadline, in log time, of the cleaning run that this event closes, or zero if it is unknown.
    pub deadline: u64,
}

impl Event {
    /// Returns `true` if the event is a worker transition: a registration, a state change, a new cleaning run or a
    /// removal.
    pub fn moves(&self) -> bool {
        !self.worker.is_empty() && (self.from.is_some() || self.to.is_some())
    }

    /// Returns the event's position in the log, as its revision and ordinal.
    pub fn position(&self) -> (u64, u32) {
        (self.revision, self.ordinal)
    }
}

/// One occurrence of a request id in the committed log. A retried request can occur several times.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Committed {
    /// The revision at which the request was committed.
    pub revision: u64,
    /// The log time at which the request was applied.
    pub log_time: u64,
    /// The id of the request.
    pub request_id: String,
    /// Whether this occurrence took effect. Later occurrences of the same request only repeat the response.
    pub effect: bool,
}

/// One message that a watcher received.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WatchItem {
    /// The stream starts or restarts here, and must deliver every event after this revision.
    From(u64),
    /// All the events of one revision that match the watch's filter.
    Batch(Vec<Event>),
    /// All events up to this revision have been sent.
    Bookmark(u64),
    /// The requested position has been compacted. The value is the oldest revision that is still available.
    Compacted(u64),
}

/// The messages that one watcher received.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Watch {
    /// The name of the watcher.
    pub name: String,
    /// The worker name prefix that the watch filters by, such as `<pool>/`, or empty for all events.
    pub prefix: String,
    /// The messages, in the order in which they were received.
    pub items: Vec<WatchItem>,
}

/// A hash that a replica reported for its state or its log entry at one revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Statement {
    /// The id of the replica that reported the hash.
    pub replica: u64,
    /// The revision that the hash refers to.
    pub revision: u64,
    /// The state digest or the log entry's hash, in hexadecimal. Values are only compared if they have the same `of`.
    pub value: String,
    /// The kind of data that was hashed: `state` or `entry`.
    pub of: String,
}

/// An action that actually took place on a worker's host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Deed {
    /// A job's process started.
    JobStarted {
        /// The epoch of the job's lease.
        epoch: u64,
    },
    /// The last of a job's processes exited.
    JobGone {
        /// The epoch of the job's lease.
        epoch: u64,
    },
    /// A cleaning run stopped a process or removed something.
    RunActed {
        /// The token of the cleaning run.
        run: u64,
    },
    /// A cleaning run inspected the host for leftovers.
    RunObserved {
        /// The token of the cleaning run.
        run: u64,
        /// The number of leftovers that the run found, such as processes, files and mounts.
        residue: u64,
    },
    /// The host rejected a request because its token was stale.
    TurnedAway {
        /// The stale token.
        token: u64,
    },
}

/// An action on a host, with its time and worker. A history lists these in the order in which they happened.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostRecord {
    /// The time of the action.
    pub at: u64,
    /// The worker on which the action took place.
    pub worker: String,
    /// The action that took place.
    pub deed: Deed,
}

/// A period during which a replica could not reach a quorum.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cut {
    /// The id of the isolated replica.
    pub replica: u64,
    /// The time from which the replica was certainly isolated, after allowing for the leader lease to expire.
    pub from: u64,
    /// The time until which the replica was certainly isolated.
    pub until: u64,
}

/// An operator's attempt to remove an account, which may or may not have succeeded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    /// The name of the account. Its calls use this name as their `process`.
    pub account: String,
    /// The time at which an operator first requested the removal.
    pub asked_at: u64,
    /// The time at which the removal was acknowledged, or `u64::MAX` if it never was.
    pub answered_at: u64,
    /// The revision in the acknowledgement.
    pub revision: u64,
}

/// The final status of a worker, after the faults have stopped and the system has had time to recover.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ending {
    /// The name of the worker.
    pub worker: String,
    /// The worker's state, or `None` if the registry has no record of it.
    pub state: Option<Condition>,
    /// Whether the worker is cordoned or draining.
    pub cordoned: bool,
    /// Whether the worker's agent is running.
    pub agent_alive: bool,
    /// Whether the holder of the worker's lease is running.
    pub holder_alive: bool,
}

/// Everything that was recorded during one test run.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct History {
    /// The first revision whose events are included. This is 0 if the history has the whole log.
    pub from_revision: u64,
    /// The last revision known to be committed.
    pub to_revision: u64,
    /// The committed events, in log order.
    pub events: Vec<Event>,
    /// The request ids in the committed log.
    pub requests: Vec<Committed>,
    /// The first revision whose request ids are included. Replicas retain request ids for a shorter time than events.
    pub requests_from: u64,
    /// The calls that clients, agents and operators made.
    pub ops: Vec<Op>,
    /// The messages that each watcher received.
    pub watches: Vec<Watch>,
    /// The state digests and log entry hashes that replicas reported.
    pub statements: Vec<Statement>,
    /// The actions that actually took place on the workers' hosts.
    pub hosts: Vec<HostRecord>,
    /// The periods during which replicas could not reach a quorum.
    pub cuts: Vec<Cut>,
    /// The account removals, with one entry per account.
    pub removals: Vec<Removal>,
    /// The epochs of leases that were lost in a restore, because the previous cluster granted them after the backup was
    /// taken.
    pub forgotten: BTreeSet<u64>,
    /// The final status of each worker. This is empty unless the run had a liveness phase.
    pub endings: Vec<Ending>,
}

/// An index of each worker's transitions, in log order.
pub struct Lives<'a> {
    by_worker: BTreeMap<&'a str, Vec<&'a Event>>,
}

impl History {
    /// Groups the history's transitions by worker, in log order.
    pub fn lives(&self) -> Lives<'_> {
        let mut by_worker: BTreeMap<&str, Vec<&Event>> = BTreeMap::new();
        for event in self.events.iter().filter(|event| event.moves()) {
            by_worker.entry(&event.worker).or_default().push(event);
        }
        Lives { by_worker }
    }
}

impl<'a> Lives<'a> {
    /// Iterates over all workers and their transitions.
    pub fn iter(&self) -> impl Iterator<Item = (&'a str, &[&'a Event])> {
        self.by_worker.iter().map(|(worker, transitions)| (*worker, transitions.as_slice()))
    }

    /// Returns the transitions of one worker.
    pub fn of(&self, worker: &str) -> &[&'a Event] {
        self.by_worker.get(worker).map_or(&[], Vec::as_slice)
    }

    /// Returns the worker's last transition at or before `revision`.
    pub fn at(&self, worker: &str, revision: u64) -> Option<&'a Event> {
        let transitions = self.of(worker);
        let after = transitions.partition_point(|event| event.revision <= revision);
        after.checked_sub(1).map(|index| transitions[index])
    }

    /// Returns the worker's transitions in exactly this revision.
    pub fn within(&self, worker: &str, revision: u64) -> &[&'a Event] {
        let transitions = self.of(worker);
        let from = transitions.partition_point(|event| event.revision < revision);
        let to = transitions.partition_point(|event| event.revision <= revision);
        &transitions[from..to]
    }
}
