//! A history: everything that was asked, answered, committed, watched and done on the workers' hosts in one run.
//!
//! The simulation and the chaos harness both write one, and the files beside this one judge it. It has types of its
//! own on purpose: a judge that used the registry's decisions would repeat the registry's errors.
//!
//! ```text
//!   ops      what clients and agents asked, when, and the answers              (their own clock)
//!   events   what the committed log says happened, in revision order           (one replica's dump, or apply itself)
//!   requests which request ids the committed log holds, and which had an effect
//!   watches  what independent watchers were sent
//!   hosts    what really happened to each worker: jobs, runs, residue          (ground truth)
//! ```
//!
//! Conventions
//! * A job id is used by one acquire only (with all its retries); that is how grants differ.
//! * `at` values come from one monotonic clock; only their order counts.
//!
//! Never here: an import from the product.

mod calls;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

pub use calls::{Answer, Call, Effect, Op};

/// The seven states of a worker as a watcher reads them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Condition {
    /// Being cleaned and checked.
    Cleaning,
    /// Clean and healthy, not on offer.
    Ready,
    /// On offer.
    Available,
    /// Leased.
    Busy,
    /// Out of use with a reason.
    Maintenance,
    /// Its agent is silent.
    Lost,
    /// Out of use for ever.
    Retired,
}

/// One committed event. Fields that do not apply are zero or empty.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Event {
    /// The log index.
    pub revision: u64,
    /// Its place among the events of its revision, from 0.
    pub ordinal: u32,
    /// The term of its entry.
    pub term: u64,
    /// Log time in milliseconds.
    pub log_time: u64,
    /// What happened, in the product's words; judges read it only where `from` and `to` do not say enough.
    pub kind: String,
    /// The worker, or empty.
    pub worker: String,
    /// The state before; `None` with a worker and `to` set: the worker was born.
    pub from: Option<Condition>,
    /// The state after; `None` with `from` set: the row is gone.
    pub to: Option<Condition>,
    /// Why.
    pub cause: String,
    /// The lease's token.
    pub epoch: u64,
    /// The run's token.
    pub run: u64,
    /// The run's attempt.
    pub attempt: u32,
    /// The job.
    pub job: String,
    /// The agent, or empty.
    pub agent: String,
    /// Who ordered a drain, or empty.
    #[serde(default)]
    pub actor: String,
    /// How the run that the event closes was judged, in the product's words; empty where unknown.
    pub verdict: String,
    /// When the run that the event closes was late, in log time; zero where unknown.
    pub deadline: u64,
}

impl Event {
    /// Whether it changes a worker's state, its birth, its removal or its open run.
    pub fn moves(&self) -> bool {
        !self.worker.is_empty() && (self.from.is_some() || self.to.is_some())
    }

    /// Where it stands in the log.
    pub fn position(&self) -> (u64, u32) {
        (self.revision, self.ordinal)
    }
}

/// A request id as the committed log holds it, once per time it was committed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Committed {
    /// The revision.
    pub revision: u64,
    /// Log time when it was applied.
    pub log_time: u64,
    /// The request id.
    pub request_id: String,
    /// This copy had an effect; later copies of the same request only repeat the answer.
    pub effect: bool,
}

/// One message of a watch, in the order it was received.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WatchItem {
    /// The stream begins (or begins again) and must have every event above this revision.
    From(u64),
    /// All events of one revision that pass the filter.
    Batch(Vec<Event>),
    /// Everything up to this revision has been sent.
    Bookmark(u64),
    /// The point asked for is gone; the oldest revision that is kept.
    Compacted(u64),
}

/// What one watcher was sent.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Watch {
    /// Its name.
    pub name: String,
    /// Only events of workers of this pool (`<pool>/`); empty for all.
    pub prefix: String,
    /// In order of receipt.
    pub items: Vec<WatchItem>,
}

/// A replica's statement of what it has at a revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Statement {
    /// The replica.
    pub replica: u64,
    /// The revision.
    pub revision: u64,
    /// State digest or hash of the log entry, hexadecimal; compared only within the same `of`.
    pub value: String,
    /// What was hashed: `state`, `entry`.
    pub of: String,
}

/// What happened to a worker on its host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Deed {
    /// A job's process began.
    JobStarted {
        /// Under this epoch.
        epoch: u64,
    },
    /// Nothing of the job is left.
    JobGone {
        /// Under this epoch.
        epoch: u64,
    },
    /// A run stopped or removed something.
    RunActed {
        /// The run.
        run: u64,
    },
    /// A run looked whether anything is left.
    RunObserved {
        /// The run.
        run: u64,
        /// What was left: processes, files, mounts.
        residue: u64,
    },
    /// Work under a stale token was turned away.
    TurnedAway {
        /// The token.
        token: u64,
    },
}

/// A deed with its place; the order of the list is the order in which things happened.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostRecord {
    /// When.
    pub at: u64,
    /// The worker.
    pub worker: String,
    /// What.
    pub deed: Deed,
}

/// A time in which a replica could not reach a quorum.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cut {
    /// The replica.
    pub replica: u64,
    /// From when it was certain (its leader's lease included).
    pub from: u64,
    /// Until when it was certain.
    pub until: u64,
}

/// An account was removed, or an operator has tried to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    /// The account; its calls have its name as their process.
    pub account: String,
    /// When an operator first asked for it.
    pub asked_at: u64,
    /// When an operator heard that it was done; `u64::MAX` where none has.
    pub answered_at: u64,
    /// The revision that the answer names.
    pub revision: u64,
}

/// A worker after the faults ended and the system was given its time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ending {
    /// The worker.
    pub worker: String,
    /// Its state; `None` when no row was found.
    pub state: Option<Condition>,
    /// It is cordoned or draining.
    pub cordoned: bool,
    /// Its agent lives.
    pub agent_alive: bool,
    /// The holder of its lease lives.
    pub holder_alive: bool,
}

/// Everything of one run.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct History {
    /// The first revision whose events are here; a whole log starts at 0.
    pub from_revision: u64,
    /// The last revision known to be committed.
    pub to_revision: u64,
    /// Committed events.
    pub events: Vec<Event>,
    /// Committed request ids.
    pub requests: Vec<Committed>,
    /// The first revision whose request ids are here: replicas remember them less long than events.
    pub requests_from: u64,
    /// Calls.
    pub ops: Vec<Op>,
    /// Watches.
    pub watches: Vec<Watch>,
    /// Digests and entry hashes.
    pub statements: Vec<Statement>,
    /// Ground truth.
    pub hosts: Vec<HostRecord>,
    /// Replicas without a quorum.
    pub cuts: Vec<Cut>,
    /// Accounts that were removed, each once.
    pub removals: Vec<Removal>,
    /// Leases that this cluster never knew, where it was restored: the cluster before granted them after the backup.
    pub forgotten: BTreeSet<u64>,
    /// The end, when the run had a liveness phase.
    pub endings: Vec<Ending>,
}

/// Each worker's events in log order.
pub struct Lives<'a> {
    by_worker: BTreeMap<&'a str, Vec<&'a Event>>,
}

impl History {
    /// Each worker's moves in log order.
    pub fn lives(&self) -> Lives<'_> {
        let mut by_worker: BTreeMap<&str, Vec<&Event>> = BTreeMap::new();
        for event in self.events.iter().filter(|event| event.moves()) {
            by_worker.entry(&event.worker).or_default().push(event);
        }
        Lives { by_worker }
    }
}

impl<'a> Lives<'a> {
    /// All workers with their moves.
    pub fn iter(&self) -> impl Iterator<Item = (&'a str, &[&'a Event])> {
        self.by_worker.iter().map(|(worker, moves)| (*worker, moves.as_slice()))
    }

    /// One worker's moves.
    pub fn of(&self, worker: &str) -> &[&'a Event] {
        self.by_worker.get(worker).map_or(&[], Vec::as_slice)
    }

    /// The last move of a worker at or before a revision.
    pub fn at(&self, worker: &str, revision: u64) -> Option<&'a Event> {
        let moves = self.of(worker);
        let after = moves.partition_point(|event| event.revision <= revision);
        after.checked_sub(1).map(|index| moves[index])
    }

    /// Moves of a worker in exactly this revision.
    pub fn within(&self, worker: &str, revision: u64) -> &[&'a Event] {
        let moves = self.of(worker);
        let from = moves.partition_point(|event| event.revision < revision);
        let to = moves.partition_point(|event| event.revision <= revision);
        &moves[from..to]
    }
}
