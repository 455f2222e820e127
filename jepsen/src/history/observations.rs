//! Records what clients observe that the call history has no fields for.
//!
//! The history is deliberately minimal, so that the guarantee checkers work the same way in every test setting.
//! Anything else that a client may rely on is written to `details.jsonl`, and `checker/response_fields.rs` compares it
//! with the log.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use anyhow::Result;
use clap::ValueEnum;
use remuda_tests::guarantees::history::Condition;
use serde::{Deserialize, Serialize};

use crate::plan::handover::Revocation;
use crate::plan::scripts::Script;

/// One line of `details.jsonl`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Detail {
    /// A job requested a worker with this priority, optionally in a specific zone.
    Wanted { job: String, zone: Option<usize>, priority: u32 },
    /// A lease was granted at `revision` and lasts until the log time `until`. `ttl` is the requested duration in
    /// milliseconds, or zero if it should not be checked.
    Granted { worker: String, epoch: u64, revision: u64, until: u64, ttl: u64 },
    /// A lease was renewed at `revision` for `lasts` milliseconds.
    Renewed { worker: String, epoch: u64, revision: u64, lasts: u64 },
    /// An operator drained a worker at `revision`, with a deadline at the log time `until`.
    Drained { worker: String, revision: u64, until: u64 },
    /// An operator drained a worker at `revision`, asking for its lease to end immediately.
    DrainedNow { worker: String, revision: u64, until: u64 },
    /// The cancellation of a job's acquire was acknowledged at `revision`.
    Cancelled { job: String, revision: u64 },
    /// The API reported that a return ended at `revision`, with its worker in `state`.
    ReturnEnded { return_id: u64, revision: u64, state: Condition },
    /// A read or list returned these workers.
    Shown(Shown),
    /// A client process uses a guest's account.
    Guest { process: u64, account: String },
    /// An operator requested the removal of a guest's account at the history time `asked`. `answered` holds the time
    /// and revision of the acknowledgment, if one arrived.
    Removed { account: String, asked: u64, answered: Option<(u64, u64)> },
    /// The client of a health scenario made this observation.
    Observed(Observation),
    /// A holder or a cleaning hook accessed a resource of the `handover` workload.
    Accessed(Access),
    /// An attempt at a lifecycle script has ended.
    Script { script: Script, outcome: Outcome },
    /// A return by worker and job got this response.
    ReturnedByJob { call: JobReturn, response: JobReturnResponse },
    /// A call with a lease's epoch and job id, but another secret, was accepted or refused.
    WrongSecret { call: LeaseCall, worker: String, epoch: u64, accepted: bool },
    /// The cluster acknowledged a declaration or an operator's order at `revision`.
    Imposed { worker: String, obligation: Obligation, revision: u64, source: Option<OrderSource> },
    /// A client is about to revoke the obligations that `source` may end. It has already seen the revision `after`.
    Revoking { worker: String, after: u64, source: Option<OrderSource> },
}

/// The way in which an operator chose a worker, if the call says so.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum OrderSource {
    Worker,
    Selection(String),
}

/// A declaration or an operator's order that keeps a worker out of service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Obligation {
    Broken,
    DoNotReuse,
    Maintenance,
    Retirement,
    Cordon,
    Drain,
}

/// A call that needs the secret of a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LeaseCall {
    Renew,
    Return,
}

/// A call of `ReturnWorkerToPool`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JobReturn {
    /// The worker's resource name.
    pub(crate) worker: String,
    pub(crate) job: String,
    /// The epoch of the lease that the caller means.
    pub(crate) epoch: u64,
    /// Whether the request names that epoch.
    pub(crate) sends_epoch: bool,
    pub(crate) work_stopped: bool,
}

impl JobReturn {
    const ACTOR_PREFIX: &str = "scheduler-of-";

    /// Returns the request's actor. It names the intended lease, so the log shows a mistake even if the response is
    /// lost.
    pub(crate) fn actor(&self) -> String {
        format!("{}{}", Self::ACTOR_PREFIX, self.epoch)
    }

    /// Returns the intended epoch in an event's actor, or `None` if the actor is not that of such a call.
    pub(crate) fn epoch_in_actor(actor: &str) -> Option<u64> {
        actor.strip_prefix(Self::ACTOR_PREFIX)?.parse().ok()
    }
}

/// A definite response to a [`JobReturn`]. The refusals are named after their error reasons.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum JobReturnResponse {
    Returned { revision: u64, replica: u64, epoch: u64, return_id: u64, already_returned: bool },
    EpochNeeded,
    LeaseEnded,
    JobNotFound,
}

/// The result of reading one worker or listing several.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Shown {
    /// The time at which the request was sent, on the history's clock.
    pub(crate) asked: u64,
    /// The revision of each page of the response.
    pub(crate) revisions: Vec<u64>,
    /// Whether this was a list of the pool, rather than a read of a single worker.
    pub(crate) list: bool,
    /// The zone to which the list was restricted, if any.
    pub(crate) zone: Option<usize>,
    /// The workers in the response.
    pub(crate) workers: Vec<ShownWorker>,
}

/// The fields of a worker that can be predicted from its events.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ShownWorker {
    /// The worker's short name.
    pub(crate) name: String,
    /// The worker's state.
    pub(crate) state: Condition,
    /// The revision and log time at which the worker entered its state.
    pub(crate) entered: (u64, u64),
    /// The worker's newest fencing token.
    pub(crate) token: u64,
    /// The number of leases that the worker has had.
    pub(crate) uses: u64,
    /// Whether an operator has cordoned the worker or requested a state change for it.
    pub(crate) ordered: bool,
    /// The id of the worker's latest return.
    pub(crate) last_return: u64,
    /// The current lease's epoch, job and grant revision, and whether its job was interrupted.
    pub(crate) lease: Option<(u64, String, u64, bool)>,
    /// The token and attempt number of the open cleaning run.
    pub(crate) run: Option<(u64, u32)>,
}

/// A fact that a scenario's client knows independently of the cluster, or a response that the history has no room for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Observation {
    /// The host was healthy, or had the scenario's defect, from before the holder returned this lease until after
    /// revision `until` was committed.
    Health { worker: String, epoch: u64, healthy: bool, until: u64 },
    /// The job of this lease had left `before` when it was returned, and `after` remained once its worker was Available
    /// again.
    Cleanup { worker: String, epoch: u64, before: Leftovers, after: Leftovers },
    /// A return with this lease's epoch and secret, but another job id, was accepted or refused at `revision`.
    WrongJobId { worker: String, epoch: u64, accepted: bool, revision: u64 },
    /// The pool reported these metrics at `revision`.
    Metrics { pool: String, revision: u64, metrics: ReturnMetrics },
}

/// The things that one job left on its host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Leftovers {
    /// The paths of its files.
    pub(crate) files: Vec<std::path::PathBuf>,
    /// The ids of its processes.
    pub(crate) processes: Vec<u32>,
}

/// The counters of a pool's returns, as `GetPoolStats` reports them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReturnMetrics {
    pub(crate) leases: u64,
    pub(crate) leases_reused: u64,
    pub(crate) returns_succeeded: u64,
    pub(crate) returns_failed: u64,
    pub(crate) returns_open: u64,
    pub(crate) health_passed: u64,
    pub(crate) health_failed: u64,
}

/// The kind of an access to a resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum AccessKind {
    /// A holder's command wrote to the resource.
    Write,
    /// The pool's `clean` hook reset the resource.
    Reset,
}

/// One access to a resource. Accesses are recorded in the order in which they happened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Access {
    /// The resource, identified by the way in which its leases are taken.
    pub(crate) resource: Revocation,
    pub(crate) kind: AccessKind,
    /// The epoch of the writer's lease, or the token of the cleaning run. Both come from one counter.
    pub(crate) token: u64,
    /// The time at which the harness saw the access, on the history's clock.
    pub(crate) time: u64,
}

/// How one attempt at a script ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Outcome {
    /// Every step led to the expected state.
    Passed,
    /// A step led to another state.
    Violated(String),
    /// A call failed, or the script's agent lost its session.
    Abandoned(String),
}

/// The writer for `details.jsonl`.
pub(crate) struct Details {
    out: Mutex<File>,
}

impl Details {
    /// Creates an empty details file at `path`.
    pub(crate) fn create(path: &Path) -> Result<Self> {
        Ok(Self { out: Mutex::new(File::create(path)?) })
    }

    /// Appends a detail with a single unbuffered write. If the harness dies, the file has no partial line and lacks
    /// nothing that the history depends on.
    pub(crate) fn put(&self, detail: &Detail) -> Result<()> {
        let mut line = serde_json::to_vec(detail)?;
        line.push(b'\n');
        Ok(self.out.lock().unwrap_or_else(PoisonError::into_inner).write_all(&line)?)
    }
}
