//! Past facts: what watchers see, in the order of (revision, ordinal).
//!
//! Invariants
//! * One [`Fact::Worker`] per transition, appended in the entry that made it.
//! * No secret, nor a secret's hash.

mod words;

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::digest::Digest;
use crate::id::{
    AgentId, ClusterId, JobId, PoolId, ReplicaId, RequestId, Revision, SessionId, Token, WaiterId, WorkerId,
};
use crate::lease::Declaration;
use crate::plan::Evidence;
use crate::selector::{Labels, Selector};
use crate::sharing::Grounds;
use crate::time::{LogTime, Millis};
use crate::worker::{Cause, MaintenanceReason, RetiredReason, RunStage, StateKind, Step, Then, Verdict};

/// One fact with its time. Its revision is the entry's, its ordinal its position there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Log time.
    pub at: LogTime,
    /// The leader's wall clock, for people.
    pub wall_ms: u64,
    /// The term of the entry.
    pub term: u64,
    /// Where it is about a worker: its labels after it happened. Watches with a selector decide by them, so that they
    /// show the same at any time, and workers that are gone.
    pub labels: Option<Arc<Labels>>,
    /// What happened.
    pub fact: Fact,
}

impl Event {
    /// Whether it is about a worker that a selector fits, or fitted until this very event.
    pub fn fits(&self, selector: &Selector) -> bool {
        let before = match &self.fact {
            Fact::WorkerNoted { note: Note::LabelsChanged { before }, .. } => Some(before),
            _ => None,
        };
        before.into_iter().chain(&self.labels).any(|labels| selector.matches(labels))
    }
}

/// What happened.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
pub enum Fact {
    /// A worker was registered, moved from state to state, or its row was removed.
    Worker(Box<WorkerMoved>),
    /// Something about a worker that is no transition.
    WorkerNoted {
        /// The worker.
        worker: WorkerId,
        /// Its state.
        state: StateKind,
        /// What.
        note: Note,
    },
    /// A return came to its end.
    ReturnEnded(Box<ReturnEnded>),
    /// A pool was created.
    PoolCreated {
        /// The pool.
        pool: PoolId,
        /// Its generation.
        generation: u64,
        /// By whom.
        actor: Arc<str>,
    },
    /// A pool was changed.
    PoolUpdated {
        /// The pool.
        pool: PoolId,
        /// Its generation.
        generation: u64,
        /// By whom.
        actor: Arc<str>,
    },
    /// A pool was deleted.
    PoolDeleted {
        /// The pool.
        pool: PoolId,
        /// By whom.
        actor: Arc<str>,
    },
    /// A job key left so many workers dirty that jobs with it get none any more.
    JobKeyFenced {
        /// Its pool.
        pool: PoolId,
        /// The key.
        key: Arc<str>,
        /// The workers, oldest first.
        workers: Vec<Arc<str>>,
    },
    /// An operator unblocked a job key.
    JobKeyUnfenced {
        /// Its pool.
        pool: PoolId,
        /// The key.
        key: Arc<str>,
        /// By whom.
        actor: Arc<str>,
        /// Why.
        because: Arc<str>,
    },
    /// So many workers went to Maintenance for a probe that it is suspect itself: receipts are judged without it.
    ProbeSuspended {
        /// Its pool.
        pool: PoolId,
        /// The probe.
        probe: Arc<str>,
        /// Workers that went to Maintenance for it, within the pool's window.
        workers: u64,
        /// Of so many.
        of: u64,
    },
    /// A probe is judged again: an operator said so, or changed it.
    ProbeResumed {
        /// Its pool.
        pool: PoolId,
        /// The probe.
        probe: Arc<str>,
        /// By whom.
        actor: Arc<str>,
        /// Why.
        because: Arc<str>,
    },
    /// The same of a step. It goes on to be judged: what it sees may be what jobs leave behind.
    StepSuspect {
        /// Its pool.
        pool: PoolId,
        /// The step.
        step: Arc<str>,
        /// Workers that went to Maintenance for it, within the pool's window.
        workers: u64,
        /// Of so many.
        of: u64,
    },
    /// A session began.
    SessionOpened {
        /// The agent.
        agent: AgentId,
        /// The session.
        session: SessionId,
        /// The session that it ended, if one was live.
        replaced: Option<SessionId>,
    },
    /// A session was ended.
    SessionEnded {
        /// The agent.
        agent: AgentId,
        /// The session.
        session: SessionId,
    },
    /// An acquire began to wait.
    WaiterQueued {
        /// Its pool.
        pool: PoolId,
        /// The waiter.
        waiter: WaiterId,
        /// Its job.
        job: JobId,
        /// Its request.
        request: Option<RequestId>,
    },
    /// A waiter is over.
    WaiterEnded {
        /// Its pool.
        pool: PoolId,
        /// The waiter.
        waiter: WaiterId,
        /// Its request.
        request: Option<RequestId>,
        /// How.
        end: WaiterEnd,
        /// How long it had waited.
        waited: Millis,
    },
    /// The group began.
    Bootstrapped {
        /// The cluster.
        cluster: ClusterId,
    },
    /// The feature level was raised.
    FeatureLevelRaised {
        /// To this.
        level: u32,
    },
    /// A majority of the voters has this digest at the mark.
    DigestAgreed {
        /// The mark.
        mark: Revision,
        /// The digest.
        digest: Digest,
        /// Replicas that reported another one: they must stop.
        differing: Vec<ReplicaId>,
    },
    /// Two digests at one mark and no majority yet: writes are refused until there is one.
    DigestDiverged {
        /// The mark.
        mark: Revision,
    },
    /// More than half of a pool's workers are failing their checks for the same reason.
    PoolOutageBegan {
        /// The pool.
        pool: PoolId,
        /// The reason for which the workers are in Maintenance.
        cause: MaintenanceReason,
        /// The number of failing workers.
        workers: u64,
        /// The number of workers in the pool that are not Retired.
        of: u64,
    },
    /// At most half of the pool's workers are still failing for the reason that caused an outage.
    PoolOutageEnded {
        /// The pool.
        pool: PoolId,
        /// The reason that caused the outage.
        cause: MaintenanceReason,
    },
}

/// A transition of a worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerMoved {
    /// The worker.
    pub worker: WorkerId,
    /// What was done; `None` where the row was made or removed.
    pub step: Option<Step>,
    /// The state before; `None` for a new row.
    pub from: Option<StateKind>,
    /// The state after; `None` for a removed row.
    pub to: Option<StateKind>,
    /// Why it is cleaned, where `to` or `from` is Cleaning.
    pub cause: Option<Cause>,
    /// Why it is in maintenance, where `to` is Maintenance.
    pub reason: Option<MaintenanceReason>,
    /// Why it is retired, where `to` is Retired.
    pub retired: Option<RetiredReason>,
    /// How the closed run was judged, where a run was closed.
    pub verdict: Option<Verdict>,
    /// The lease that begins or ends here.
    pub epoch: Option<Token>,
    /// That lease's job.
    pub job: Option<JobId>,
    /// The open run after a step into Cleaning, else the run closed by it.
    pub run: Option<Token>,
    /// Its attempt.
    pub attempt: Option<u32>,
    /// The return that the run belongs to.
    pub return_id: Option<Token>,
    /// The agent that the row belongs to.
    pub agent: AgentId,
    /// The session that served it before the step.
    pub session: Option<SessionId>,
    /// How long it had been in the state before; for a rerun, how long that run was open.
    pub elapsed: Millis,
    /// The operator, where one acted.
    pub actor: Option<Arc<str>>,
    /// The operator's reason; of a grant, [`WARM`](crate::warm::WARM) where the worker is.
    pub because: Option<Arc<str>>,
    /// What was seen, where the step is a judgment.
    pub evidence: Option<Evidence>,
}

/// Something about a worker that is no transition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Note {
    /// The agent has taken its run on, or started it.
    RunProgressed {
        /// The run.
        run: Token,
        /// How far it is.
        stage: RunStage,
        /// When it is late now.
        deadline: LogTime,
    },
    /// A waiter's grant was claimed.
    LeaseClaimed {
        /// The epoch.
        epoch: Token,
    },
    /// The worker is Busy and its agent fell silent.
    AgentSilent {
        /// The epoch.
        epoch: Token,
    },
    /// The worker is Busy and its agent is back.
    AgentBack {
        /// The epoch.
        epoch: Token,
        /// The new session.
        session: SessionId,
    },
    /// The job of the live lease is lost; the lease can only be returned.
    JobInterrupted {
        /// The epoch.
        epoch: Token,
        /// When it ends.
        deadline: LogTime,
    },
    /// An operator cordoned it.
    Cordoned {
        /// By whom.
        actor: Arc<str>,
        /// Why.
        because: Arc<str>,
    },
    /// An operator took the cordon back.
    Uncordoned {
        /// By whom.
        actor: Arc<str>,
        /// Why.
        because: Arc<str>,
    },
    /// An operator drains it.
    Draining {
        /// The lease ends here.
        deadline: LogTime,
        /// Where it goes afterwards.
        then: Then,
        /// By whom.
        actor: Arc<str>,
        /// Why.
        because: Arc<str>,
    },
    /// An operator ordered what comes after the lease or the cleaning.
    NextOrdered {
        /// What.
        then: Then,
        /// By whom.
        actor: Arc<str>,
        /// Why.
        because: Arc<str>,
    },
    /// An operator lets another agent have the name.
    Released {
        /// By whom.
        actor: Arc<str>,
        /// Why.
        because: Arc<str>,
    },
    /// Its labels or annotations changed.
    LabelsChanged {
        /// The labels until now.
        before: Arc<Labels>,
    },
    /// Its labels would have made one class too many: it keeps the old ones.
    LabelsKept,
    /// Its agent knows that it is retired.
    RetiredAcknowledged,
    /// Its holder, the job's status or a file in the job's folder said more than how the job ended.
    Declared {
        /// What.
        declared: Declaration,
        /// The lease's job, where it is known.
        job: Option<JobId>,
    },
    /// Different jobs failed on it in a row: it goes to Maintenance instead of Ready.
    Fenced {
        /// The jobs' keys or ids, oldest first.
        jobs: Vec<Arc<str>>,
    },
    /// It went to Maintenance, recovered and went there again, too often: it waits for an operator.
    Flapping {
        /// Each time by reason and return, oldest first.
        outages: Vec<Arc<str>>,
    },
    /// Another worker of its agent reported something that its job may have left as well; it is Busy, and that is seen to at
    /// its own return.
    Suspected {
        /// The epoch.
        epoch: Token,
        /// Which worker reported it.
        by: WorkerId,
    },
    /// Somebody was let into a job that it has or had, without the job's lease.
    JobVisited {
        /// The job's lease.
        epoch: Token,
        /// The job.
        job: JobId,
        /// Who.
        actor: Arc<str>,
        /// To run commands; else only to read.
        enters: bool,
    },
    /// The holder gave its job another id or other labels.
    JobDescribed {
        /// The job's lease.
        epoch: Token,
        /// The job's id from now on.
        job: JobId,
        /// All its labels.
        labels: Arc<crate::selector::Labels>,
    },
}

/// The end of a return.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReturnEnded {
    /// The worker.
    pub worker: WorkerId,
    /// The return.
    pub return_id: Token,
    /// Why it was cleaned.
    pub cause: Cause,
    /// The lease that it followed.
    pub epoch: Option<Token>,
    /// How it ended.
    pub result: ReturnResult,
    /// Runs used.
    pub attempts: u32,
    /// From its begin.
    pub took: Millis,
}

/// How a return ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReturnResult {
    /// The receipt was accepted: the worker became Ready.
    Clean,
    /// The receipt was accepted, and a limit of reuse reached.
    Spent,
    /// The receipt was accepted, and a holder or its job had declared that the worker must not be used again.
    NotReused,
    /// The receipt was accepted, and an operator wanted the worker elsewhere.
    Diverted(Then),
    /// The worker went to Maintenance for its own sake.
    Failed(MaintenanceReason),
    /// Its agent fell silent.
    Lost,
}

/// How a waiter ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WaiterEnd {
    /// It was granted a worker.
    Granted {
        /// The worker.
        worker: WorkerId,
        /// The epoch.
        epoch: Token,
    },
    /// It was cancelled.
    Cancelled,
    /// No replica confirmed that its client was connected.
    Dropped,
    /// It had waited long enough.
    Expired,
    /// Its pool was deleted.
    PoolDeleted,
    /// Its job's key was blocked when its turn came.
    JobKeyFenced,
    /// As `Granted`, in a shared pool.
    Served {
        /// The worker.
        worker: WorkerId,
        /// The epoch.
        epoch: Token,
        /// Why it was its turn.
        grounds: Box<Grounds>,
    },
}

impl WaiterEnd {
    /// The lease that it got; of several the first.
    pub const fn granted(&self) -> Option<(&WorkerId, Token)> {
        match self {
            Self::Granted { worker, epoch } | Self::Served { worker, epoch, .. } => Some((worker, *epoch)),
            Self::Cancelled | Self::Dropped | Self::Expired | Self::PoolDeleted | Self::JobKeyFenced => None,
        }
    }
}
