//! Every write there is.
//!
//! Commands are requests; `apply` judges each against the state and either does it whole or refuses it. What was decided
//! elsewhere, from an older view of the state, carries what was believed (epoch, run, session, token) and is refused
//! when that is stale.
//!
//! Never here: secrets (only their SHA-256), the time (the frame's stamp), anything random.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::account::{Role, Scope};
use crate::digest::Digest;
use crate::id::{
    AccountId, AgentId, ClusterId, JobId, PoolId, ReplicaId, RequestId, Revision, SecretHash, SessionId, Token,
    WaiterId, WorkerId,
};
use crate::job::{LiveJob, Visitor};
use crate::lease::{JobOutcome, Renewal};
use crate::limits;
use crate::plan::EncodedReceipt;
use crate::pool::PoolSpec;
use crate::selector::{Labels, Selector};
use crate::time::Millis;
use crate::worker::{RunStage, Then};

/// One write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
pub enum Command {
    /// The first command of a group; refused ever after.
    Bootstrap(Bootstrap),
    /// Make a pool.
    CreatePool {
        /// Its name.
        pool: PoolId,
        /// Its settings.
        spec: Box<PoolSpec>,
        /// Who asks.
        actor: Arc<str>,
    },
    /// Replace a pool's settings.
    UpdatePool {
        /// Its name.
        pool: PoolId,
        /// All its settings.
        spec: Box<PoolSpec>,
        /// The generation that the caller saw; `None` overwrites.
        etag: Option<u64>,
        /// Who asks.
        actor: Arc<str>,
    },
    /// Remove a pool that has no rows but Retired ones.
    DeletePool {
        /// Its name.
        pool: PoolId,
        /// The generation that the caller saw.
        etag: Option<u64>,
        /// Who asks.
        actor: Arc<str>,
    },
    /// An agent is present; registers its workers.
    OpenSession(Box<OpenSession>),
    /// An agent is silent, or leaves.
    EndSession {
        /// The session believed silent.
        session: SessionId,
    },
    /// A worker for a job.
    AcquireWorker(Box<AcquireWorker>),
    /// Cancels the acquire with this request id: one that waits, was granted, or has not arrived yet.
    CancelAcquire {
        /// The id of the acquire.
        request: RequestId,
        /// Refuse a later acquire under that id until this log time.
        not_after: crate::time::LogTime,
    },
    /// A batch of renewals; each has its own result.
    RenewLeases {
        /// The leases.
        renewals: Vec<Renewal>,
    },
    /// The holder returns its worker.
    BeginReturn {
        /// The worker held.
        worker: WorkerId,
        /// The job that held it.
        job: JobId,
        /// Its epoch.
        epoch: Token,
        /// SHA-256 of the secret presented.
        secret: SecretHash,
        /// How the holder judges the worker.
        outcome: JobOutcome,
        /// The job's status, for what the pool says of it.
        exit_code: Option<u8>,
    },
    /// Timed: the lease ran out (cause LeaseExpired or Drained, which apply finds).
    EndLease {
        /// The worker.
        worker: WorkerId,
        /// The epoch believed live.
        epoch: Token,
    },
    /// Agents say how far runs are; each has its own result.
    ReportProgress {
        /// The runs.
        runs: Vec<RunProgress>,
    },
    /// The report of a run.
    CompleteCleaning {
        /// The worker.
        worker: WorkerId,
        /// The run that the receipt is about.
        run: Token,
        /// The session that reports.
        session: SessionId,
        /// What was observed.
        receipt: EncodedReceipt,
    },
    /// Timed: a run is late.
    EndRun {
        /// The worker.
        worker: WorkerId,
        /// The run believed open.
        run: Token,
    },
    /// Offer a Ready worker; where its receipt is stale by now, clean it anew.
    Admit {
        /// The worker.
        worker: WorkerId,
        /// The newest token believed: a later run or epoch makes this stale.
        token: Token,
    },
    /// Timed: a worker stood free for long.
    BeginIdleCheck {
        /// The worker.
        worker: WorkerId,
        /// The newest token believed.
        token: Token,
    },
    /// Timed: the next retry out of Maintenance.
    RetryWorker {
        /// The worker.
        worker: WorkerId,
        /// The newest token believed.
        token: Token,
    },
    /// Timed: its agent did not come back within `lost.retention`.
    GiveUpWorker {
        /// The worker.
        worker: WorkerId,
        /// The newest token believed.
        token: Token,
    },
    /// Timed: remove the row of a Retired worker.
    RemoveWorker {
        /// The worker.
        worker: WorkerId,
        /// The newest token believed.
        token: Token,
    },
    /// The agent knows that its worker is retired and will not register it again.
    AcknowledgeRetired {
        /// The worker.
        worker: WorkerId,
        /// The agent's session.
        session: SessionId,
    },
    /// An operation on one worker.
    Operate {
        /// The worker.
        worker: WorkerId,
        /// What to do.
        operation: Operation,
        /// Who asks.
        actor: Arc<str>,
        /// Why.
        reason: Arc<str>,
        /// The generation that the caller saw; `None`: any.
        etag: Option<u64>,
    },
    /// An operator unblocks a job key, and what counted against it is forgotten.
    UnfenceJobKey {
        /// The pool.
        pool: PoolId,
        /// `TEAM/KEY` for one team's key, or `KEY` for that key in every team.
        key: Arc<str>,
        /// Who asks.
        actor: Arc<str>,
        /// Why.
        reason: Arc<str>,
    },
    /// An operator has a suspended probe judged again.
    ResumeProbe {
        /// The pool.
        pool: PoolId,
        /// The probe.
        probe: Arc<str>,
        /// Who asks.
        actor: Arc<str>,
        /// Why.
        reason: Arc<str>,
    },
    /// No replica has confirmed that a waiter's client is connected: it ends.
    DropWaiter {
        /// The waiter.
        waiter: WaiterId,
    },
    /// Timed: a waiter has waited as long as it wanted.
    ExpireWaiter {
        /// The waiter.
        waiter: WaiterId,
    },
    /// Make the pending grants that one entry could not.
    GrantOwed {
        /// The pool.
        pool: PoolId,
    },
    /// End waiters and remove rows of a deleted pool that its own entry left.
    EmptyPool {
        /// The pool.
        pool: PoolId,
    },
    /// Remove rows beyond their retention; apply decides which.
    Trim {
        /// Where.
        table: TrimTable,
    },
    /// A replica's digest at a mark.
    ReportDigest {
        /// The mark.
        mark: Revision,
        /// Who reports.
        replica: ReplicaId,
        /// What it has.
        digest: Digest,
    },
    /// Nothing but the frame's stamp: log time goes on.
    Tick,
    /// Every member supports this level.
    RaiseFeatureLevel {
        /// The new level.
        level: u32,
    },
    /// Several workers for a job, all at once or none. From [`COUNT_LEVEL`](crate::limits::COUNT_LEVEL) on.
    AcquireWorkers {
        /// What each of them must be; without a name.
        acquire: Box<AcquireWorker>,
        /// How many.
        count: u32,
    },
    /// Make an account. The same name and secret again is the same account. From
    /// [`ACCOUNTS_LEVEL`](crate::limits::ACCOUNTS_LEVEL) on.
    CreateAccount(Box<NewAccount>),
    /// Remove an account: its token is worth nothing from then on.
    RemoveAccount {
        /// Its name.
        account: AccountId,
    },
    /// Make an account in a team. From [`CACHES_LEVEL`](crate::limits::CACHES_LEVEL) on.
    CreateTeamAccount {
        /// The account.
        account: Box<NewAccount>,
        /// Its team.
        team: Arc<str>,
    },
    /// Clean and check a free worker again, since its host has another fresh root than its receipt says. From
    /// [`ROOTS_LEVEL`](crate::limits::ROOTS_LEVEL) on.
    RecheckWorker {
        /// The worker.
        worker: WorkerId,
        /// Its token when that was seen.
        token: Token,
    },
    /// End a job's lease or its waiting, and nothing else: the worker stays in use. From [`JOBS_LEVEL`](crate::limits::JOBS_LEVEL) on.
    StopJob {
        /// The job.
        job: LiveJob,
        /// Who asks.
        actor: Arc<str>,
        /// Why.
        reason: Arc<str>,
    },
    /// Let somebody into a job without its lease. From [`JOBS_LEVEL`](crate::limits::JOBS_LEVEL) on.
    VisitJob {
        /// The job's worker.
        worker: WorkerId,
        /// The job's id, for the event.
        job: JobId,
        /// Who, and for what.
        visitor: Box<Visitor>,
    },
    /// The holder gives its job another id and more labels. From [`JOBS_LEVEL`](crate::limits::JOBS_LEVEL) on.
    DescribeJob {
        /// The worker held.
        worker: WorkerId,
        /// Its epoch.
        epoch: Token,
        /// SHA-256 of the secret presented.
        secret: SecretHash,
        /// The job's id from now on; `None` keeps it.
        job: Option<JobId>,
        /// Labels to add or replace.
        labels: Box<Labels>,
    },
    /// Timed: jobs have waited for workers whose jobs make way. From [`SHARING_LEVEL`](crate::limits::SHARING_LEVEL) on.
    AskToMakeWay {
        /// The pool.
        pool: PoolId,
    },
}

impl Command {
    /// The command's name, for logs and metrics.
    pub fn name(&self) -> &'static str {
        self.into()
    }
}

impl Command {
    /// The feature level from which on it may be in the log: replicas of an earlier release cannot read it.
    pub fn feature_level(&self) -> u32 {
        match self {
            Self::CreatePool { spec, .. } | Self::UpdatePool { spec, .. } => spec.feature_level(),
            Self::CreateTeamAccount { .. } => limits::CACHES_LEVEL,
            Self::RecheckWorker { .. } => limits::ROOTS_LEVEL,
            Self::StopJob { .. } | Self::VisitJob { .. } | Self::DescribeJob { .. } => limits::JOBS_LEVEL,
            Self::AskToMakeWay { .. } => limits::SHARING_LEVEL,
            Self::BeginReturn { outcome: JobOutcome::NotStarted, .. } => limits::AVAILABILITY_LEVEL,
            Self::AcquireWorkers { .. } => limits::COUNT_LEVEL,
            Self::CreateAccount(_) | Self::RemoveAccount { .. } => limits::ACCOUNTS_LEVEL,
            Self::Operate { operation: Operation::OfLease { .. }, .. } => limits::LEASE_ORDERS_LEVEL,
            _ => 0,
        }
    }

    /// Whether it is about few workers, however many there are: then to apply it takes microseconds. One session may have a
    /// thousand workers, and a pool all of them.
    pub fn is_small(&self) -> bool {
        const FEW: usize = 64;
        match self {
            Self::AcquireWorker(_)
            | Self::AcquireWorkers { .. }
            | Self::CancelAcquire { .. }
            | Self::BeginReturn { .. }
            | Self::EndLease { .. }
            | Self::CompleteCleaning { .. }
            | Self::EndRun { .. }
            | Self::Admit { .. }
            | Self::DropWaiter { .. }
            | Self::ExpireWaiter { .. }
            | Self::Tick => true,
            Self::RenewLeases { renewals } => renewals.len() <= FEW,
            Self::ReportProgress { runs } => runs.len() <= FEW,
            _ => false,
        }
    }
}

/// What a group starts from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bootstrap {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// Wall time, for the start of the token counter.
    pub unix_ms: u64,
    /// The voters, for majorities of digests.
    pub voters: BTreeSet<ReplicaId>,
}

/// An account to be made.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewAccount {
    /// Its name.
    pub account: AccountId,
    /// SHA-256 of its token.
    pub secret: SecretHash,
    /// What it is for.
    pub role: Role,
    /// For which pools.
    pub pools: Scope,
    /// How long it lives; `None`: until it is removed.
    pub lifetime: Option<Millis>,
    /// How many agents may join by it; `None`: any number.
    pub uses: Option<u32>,
    /// The account by which an agent joins: a new agent takes one of its uses.
    pub join: Option<AccountId>,
    /// Who asks.
    pub actor: Arc<str>,
}

/// An agent's presence.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenSession {
    /// The agent.
    pub agent: AgentId,
    /// SHA-256 of its key.
    pub key: SecretHash,
    /// Counted up and synced in the agent's state folder before each open.
    pub incarnation: u64,
    /// The machine it runs on.
    pub machine: Arc<str>,
    /// The boot of that machine.
    pub boot: Arc<str>,
    /// Where it serves executions.
    pub endpoint: Arc<str>,
    /// What its host can do, by name.
    pub capabilities: Vec<Arc<str>>,
    /// What its host cannot do, by name.
    pub missing_capabilities: Vec<Arc<str>>,
    /// The agent's version, for people.
    pub version: Arc<str>,
    /// Its workers.
    pub workers: Vec<WorkerPresence>,
}

/// One worker as its agent presents it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerPresence {
    /// Its name.
    pub worker: WorkerId,
    /// What selectors ask about.
    pub labels: Labels,
    /// What is unique to it.
    pub annotations: BTreeMap<Arc<str>, Arc<str>>,
    /// The epoch that `job` speaks of; another epoch than the live one is ignored.
    pub epoch: Option<Token>,
    /// Whether that epoch's job lives.
    pub job: JobPresence,
}

/// Whether the job of an epoch lives on the agent's host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum JobPresence {
    /// It runs, ended with a recorded status, or none was started.
    Alive,
    /// There was one, and its boot id or lease folder is gone.
    Lost,
}

/// A request for a worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcquireWorker {
    /// From which pool.
    pub pool: PoolId,
    /// Which workers fit.
    pub selector: Selector,
    /// Only this worker fits.
    pub name: Option<Arc<str>>,
    /// The holder's work.
    pub job: JobId,
    /// Labels of the job.
    pub job_labels: Labels,
    /// Who asks.
    #[serde(deserialize_with = "crate::id::shared")]
    pub holder: Arc<str>,
    /// SHA-256 of the lease secret that the client made.
    pub secret: SecretHash,
    /// TTL, within the pool's bounds; `None`: the pool's.
    pub ttl: Option<Millis>,
    /// How long to wait when no worker is free.
    pub wait: Millis,
    /// Higher goes first; capped by the pool.
    pub priority: u32,
}

/// How far one run is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunProgress {
    /// The worker.
    pub worker: WorkerId,
    /// The run.
    pub run: Token,
    /// The session that says so.
    pub session: SessionId,
    /// Queued or Started.
    pub stage: RunStage,
}

/// What an operator asks of a worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// Out of the offer, where it is.
    Cordon,
    /// Back into the offer; also ends a drain and takes back what was to come after it.
    Uncordon,
    /// Cordon, and end the lease at the deadline.
    Drain {
        /// Log time from now until the lease is ended; zero is `--now`.
        within: Millis,
        /// Where to go afterwards.
        then: Then,
    },
    /// To Maintenance: at once, or after the lease or the cleaning.
    Maintain {
        /// End a lease first.
        now: bool,
    },
    /// From Maintenance back through cleaning; on a Busy or Cleaning worker it takes back what was ordered to follow.
    Resume,
    /// To Retired: at once, or after the lease or the cleaning.
    Retire {
        /// End a lease first.
        now: bool,
    },
    /// Let another agent register this name.
    Release,
    /// Keep it as it is, for inspection: stop only, then Maintenance(Held).
    Hold {
        /// End a lease first.
        now: bool,
    },
    /// One of the others, meant for the job that the operator saw: refused once another lease or none holds the worker. From
    /// [`LEASE_ORDERS_LEVEL`](crate::limits::LEASE_ORDERS_LEVEL) on.
    OfLease {
        /// The epoch of that lease.
        epoch: Token,
        /// What to do.
        operation: Box<Operation>,
    },
}

/// What is trimmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TrimTable {
    /// Events beyond their age or number.
    Events,
    /// Ended returns, with their runs and receipts.
    Returns,
    /// Outcome rows and client rows beyond their `not_after`.
    Outcomes,
    /// Job keys that nothing has counted against for as long as their pool counts.
    JobKeys,
}
