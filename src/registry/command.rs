//! The commands, which are all the writes that can change the registry.
//!
//! `apply` validates each command against the state and either executes it completely or refuses it. A command that was
//! decided from an older view of the state carries the epoch, run, session or token that it assumed, and is refused if
//! that is stale.
//!
//! Commands contain no secrets (only their SHA-256 hashes) and no randomness. The current time comes from the frame.

mod operation;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::id::{
    AccountId, AgentId, ClusterId, JobId, PoolId, ReplicaId, RequestId, Revision, SecretHash, SessionId, Token,
    WaiterId, WorkerId,
};
use crate::model::account::{Role, Scope};
use crate::model::host::HostAction;
use crate::model::job::{LiveJob, Visitor};
use crate::model::lease::{JobOutcome, Renewal};
use crate::model::plan::EncodedReceipt;
use crate::model::pool::PoolSpec;
use crate::model::worker::{Obligation, RunStage};
use crate::scheduling::selector::{Labels, Selector};
use crate::store::digest::Digest;
use crate::time::Millis;

pub use operation::Operation;

/// A write to the registry, replicated through the Raft log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
pub enum Command {
    /// Initializes the cluster. This is the first command, and is refused once the cluster exists.
    Bootstrap(Bootstrap),
    /// Creates a pool.
    CreatePool {
        /// The name of the new pool.
        pool: PoolId,
        /// The settings of the new pool.
        spec: Box<PoolSpec>,
        /// The name of the caller.
        actor: Arc<str>,
    },
    /// Replaces a pool's settings.
    UpdatePool {
        /// The pool to update.
        pool: PoolId,
        /// The pool's complete new settings.
        spec: Box<PoolSpec>,
        /// The version number (etag) that the caller expects, or `None` to overwrite unconditionally.
        etag: Option<u64>,
        /// The name of the caller.
        actor: Arc<str>,
    },
    /// Deletes a pool whose workers are all Retired.
    DeletePool {
        /// The pool to delete.
        pool: PoolId,
        /// The version number (etag) that the caller expects, or `None` to delete unconditionally.
        etag: Option<u64>,
        /// The name of the caller.
        actor: Arc<str>,
    },
    /// Opens a session for an agent and registers its workers.
    OpenSession(Box<OpenSession>),
    /// Ends the session of an agent that has gone silent or is shutting down.
    EndSession {
        /// The session to end.
        session: SessionId,
    },
    /// Leases one worker to a job.
    AcquireWorker(Box<AcquireWorker>),
    /// Cancels an acquire request that is waiting, was granted or has not arrived yet.
    CancelAcquire {
        /// The request ID of the acquire request.
        request: RequestId,
        /// The log time until which a late acquire with this ID is refused.
        not_after: crate::time::LogTime,
    },
    /// Renews a batch of leases, each with its own result.
    RenewLeases {
        /// The leases to renew.
        renewals: Vec<Renewal>,
    },
    /// Ends a lease at its holder's request and starts cleaning the worker for reuse.
    BeginReturn {
        /// The worker to return.
        worker: WorkerId,
        /// The job that holds the lease.
        job: JobId,
        /// The epoch (fencing token) of the lease.
        epoch: Token,
        /// The SHA-256 hash of the lease secret that the caller presented.
        secret: SecretHash,
        /// The job's outcome as reported by the holder.
        outcome: JobOutcome,
        /// The job's exit code, which the pool's `faults.exit_codes` may interpret as declaring the worker broken or
        /// not reusable.
        exit_code: Option<u8>,
    },
    /// Ends a lease whose deadline has passed. `apply` determines whether the cause is `LeaseExpired` or `Drained`.
    EndLease {
        /// The leased worker.
        worker: WorkerId,
        /// The epoch (fencing token) of the lease to end.
        epoch: Token,
    },
    /// Records the progress of a batch of cleaning runs, each with its own result.
    ReportProgress {
        /// The progress reports, one for each run.
        runs: Vec<RunProgress>,
    },
    /// Submits the agent's report (receipt) of a finished cleaning run.
    CompleteCleaning {
        /// The worker that was cleaned.
        worker: WorkerId,
        /// The fencing token of the cleaning run that the receipt describes.
        run: Token,
        /// The session of the reporting agent.
        session: SessionId,
        /// The agent's report of what it observed during the cleaning run.
        receipt: EncodedReceipt,
    },
    /// Fails a cleaning run whose deadline has passed.
    EndRun {
        /// The worker being cleaned.
        worker: WorkerId,
        /// The fencing token of the cleaning run that timed out.
        run: Token,
    },
    /// Makes a Ready worker Available, or cleans it again if its last cleaning receipt is outdated.
    Admit {
        /// The worker to admit.
        worker: WorkerId,
        /// The fencing token that the worker is expected to have. The command is refused if a later cleaning run or
        /// lease has replaced it.
        token: Token,
    },
    /// Cleans and checks a worker again after it has been idle for the pool's `idle_check` time.
    BeginIdleCheck {
        /// The worker to check.
        worker: WorkerId,
        /// The fencing token that the worker is expected to have. The command is refused if a later cleaning run or
        /// lease has replaced it.
        token: Token,
    },
    /// Cleans and checks a worker in Maintenance again, once its retry time has come.
    RetryWorker {
        /// The worker to retry.
        worker: WorkerId,
        /// The fencing token that the worker is expected to have. The command is refused if a later cleaning run or
        /// lease has replaced it.
        token: Token,
    },
    /// Retires a worker whose agent did not reconnect within `retention.lost`.
    GiveUpWorker {
        /// The worker to retire.
        worker: WorkerId,
        /// The fencing token that the worker is expected to have. The command is refused if a later cleaning run or
        /// lease has replaced it.
        token: Token,
    },
    /// Deletes a Retired worker whose retention period has passed.
    RemoveWorker {
        /// The worker to delete.
        worker: WorkerId,
        /// The fencing token that the worker is expected to have. The command is refused if a later cleaning run or
        /// lease has replaced it.
        token: Token,
    },
    /// Records that an agent knows of its worker's retirement and will not register it again.
    AcknowledgeRetired {
        /// The retired worker.
        worker: WorkerId,
        /// The agent's session.
        session: SessionId,
    },
    /// Performs an operator action on one worker.
    Operate {
        /// The worker to act on.
        worker: WorkerId,
        /// The action to perform.
        operation: Operation,
        /// The name of the operator.
        actor: Arc<str>,
        /// The reason that the operator gave.
        reason: Arc<str>,
        /// The worker's version number (etag) that the caller expects, or `None` to accept any.
        etag: Option<u64>,
    },
    /// Unblocks a job key (the label that groups related jobs) and clears the failures counted against it.
    UnfenceJobKey {
        /// The pool in which the key is blocked.
        pool: PoolId,
        /// `TEAM/KEY` for one team's key, or `KEY` for that key in every team.
        key: Arc<str>,
        /// The name of the operator.
        actor: Arc<str>,
        /// The reason that the operator gave.
        reason: Arc<str>,
    },
    /// Resumes a suspended probe, so that its results count again.
    ResumeProbe {
        /// The pool that has the probe.
        pool: PoolId,
        /// The name of the probe.
        probe: Arc<str>,
        /// The name of the operator.
        actor: Arc<str>,
        /// The reason that the operator gave.
        reason: Arc<str>,
    },
    /// Removes an acquire request from the queue because no replica has confirmed that its client is still connected.
    DropWaiter {
        /// The queued request to end.
        waiter: WaiterId,
    },
    /// Ends a waiter that has reached its maximum wait time.
    ExpireWaiter {
        /// The queued request to end.
        waiter: WaiterId,
    },
    /// Leases free workers to the queued requests that an earlier log entry left unserved because it reached its limit
    /// on grants.
    GrantOwed {
        /// The pool whose queued requests are still to be served.
        pool: PoolId,
    },
    /// Removes the next batch of queued requests and rows from a deleted pool.
    EmptyPool {
        /// The deleted pool.
        pool: PoolId,
    },
    /// Deletes the rows of a table that exceed its retention age or count. `apply` chooses the rows.
    Trim {
        /// The table to trim.
        table: TrimTable,
    },
    /// Reports the checksum of a replica's state at a revision where replicas compare their states.
    ReportDigest {
        /// The revision at which the state digest was computed.
        mark: Revision,
        /// The reporting replica.
        replica: ReplicaId,
        /// The checksum of the replica's state at revision `mark`.
        digest: Digest,
    },
    /// Advances log time (the replicated clock) to the log entry's timestamp and does nothing else.
    Tick,
    /// Raises the cluster's feature level once every member supports the new level.
    RaiseFeatureLevel {
        /// The new feature level.
        level: u32,
    },
    /// Leases several workers to a job, all at once or not at all. Requires
    /// [`COUNT_LEVEL`](crate::limits::COUNT_LEVEL).
    AcquireWorkers {
        /// The request parameters, which apply to each of the workers. They must not name a specific worker.
        acquire: Box<AcquireWorker>,
        /// The number of workers to lease.
        count: u32,
    },
    /// Creates an account. Repeating it with the same name and secret has no further effect. Requires
    /// [`ACCOUNTS_LEVEL`](crate::limits::ACCOUNTS_LEVEL).
    CreateAccount(Box<NewAccount>),
    /// Removes an account, which revokes its token.
    RemoveAccount {
        /// The account to remove.
        account: AccountId,
    },
    /// Creates an account that belongs to a team. Requires `CACHES_LEVEL`.
    CreateTeamAccount {
        /// The account to create.
        account: Box<NewAccount>,
        /// The team that the account belongs to.
        team: Arc<str>,
    },
    /// Cleans and checks a free worker again, because its host's fresh root (the root file system built for each job)
    /// differs from the one in its last cleaning receipt. Requires [`ROOTS_LEVEL`](crate::limits::ROOTS_LEVEL).
    RecheckWorker {
        /// The worker to check.
        worker: WorkerId,
        /// The worker's fencing token at the time the root file system was found to have changed.
        token: Token,
    },
    /// Ends a job's lease or its wait, leaving the worker in service. Requires
    /// [`JOBS_LEVEL`](crate::limits::JOBS_LEVEL).
    StopJob {
        /// The job to stop.
        job: LiveJob,
        /// The name of the caller.
        actor: Arc<str>,
        /// The reason that the caller gave.
        reason: Arc<str>,
    },
    /// Gives an account access to a job whose lease it does not hold. Requires
    /// [`JOBS_LEVEL`](crate::limits::JOBS_LEVEL).
    VisitJob {
        /// The job's worker.
        worker: WorkerId,
        /// The job's ID, which is recorded in the event.
        job: JobId,
        /// The account that asks for access to the job, and the kind of access.
        visitor: Box<Visitor>,
    },
    /// Changes the ID or labels of a running job at its holder's request. Requires
    /// [`JOBS_LEVEL`](crate::limits::JOBS_LEVEL).
    DescribeJob {
        /// The leased worker.
        worker: WorkerId,
        /// The epoch (fencing token) of the lease.
        epoch: Token,
        /// The SHA-256 hash of the lease secret that the caller presented.
        secret: SecretHash,
        /// The job's new ID, or `None` to keep the current one.
        job: Option<JobId>,
        /// The labels to add or replace.
        labels: Box<Labels>,
    },
    /// Preempts jobs whose workers other jobs have been waiting for. Requires
    /// [`SHARING_LEVEL`](crate::limits::SHARING_LEVEL).
    AskToMakeWay {
        /// The pool in which to preempt jobs.
        pool: PoolId,
    },
    /// Changes a pool's managed hosts. Requires [`HOSTS_LEVEL`](crate::limits::HOSTS_LEVEL).
    ManageHosts {
        /// The pool of the hosts.
        pool: PoolId,
        /// The change to make.
        action: Box<HostAction>,
        /// The name of the caller.
        actor: Arc<str>,
    },
    /// Gives up on a managed host that has not joined in time, or continues to drain one.
    AdvanceHost {
        /// The host's pool.
        pool: PoolId,
        /// The host's name.
        host: Arc<str>,
    },
    /// Returns a worker without the secret of its lease. Requires
    /// [`SCHEDULERS_LEVEL`](crate::limits::SCHEDULERS_LEVEL).
    ReturnJob(Box<ReturnJob>),
    /// Opens a session like [`Self::OpenSession`], with further details about some of its workers. Requires
    /// [`OBLIGATIONS_LEVEL`](crate::limits::OBLIGATIONS_LEVEL).
    OpenSessionWithDetails(Box<OpenSession>, SessionDetails),
    /// Records an agent's report about the commands that have entered a lease on its host. Requires
    /// [`ENTERED_JOBS_LEVEL`](crate::limits::ENTERED_JOBS_LEVEL).
    ReportEnteredJob {
        /// The leased worker.
        worker: WorkerId,
        /// The epoch of the lease.
        epoch: Token,
        /// The state of the job's commands.
        progress: JobProgress,
    },
    /// Returns a worker like [`Self::BeginReturn`], but only once the commands that have entered its lease have exited.
    /// Requires [`ENTERED_JOBS_LEVEL`](crate::limits::ENTERED_JOBS_LEVEL).
    ReturnAfterExit {
        /// The worker to return.
        worker: WorkerId,
        /// The epoch of the lease.
        epoch: Token,
        /// The ID of the lease's job.
        job: JobId,
        /// The SHA-256 hash of the lease's secret.
        secret: SecretHash,
        /// The job's outcome.
        outcome: JobOutcome,
        /// The job's exit code, if it is known.
        exit_code: Option<u8>,
    },
    /// Claims the leases that were granted to a queued acquire, on behalf of a client that is still waiting for them.
    /// Requires [`HOLDERS_LEVEL`](crate::limits::HOLDERS_LEVEL).
    ClaimGrants {
        /// The worker and the epoch of each lease.
        leases: Vec<(WorkerId, Token)>,
    },
    /// Repeats the health check of an Available worker, without cleaning it, because its agent has found it unhealthy.
    /// Requires [`IDLE_HEALTH_LEVEL`](crate::limits::IDLE_HEALTH_LEVEL).
    CheckWorker {
        /// The worker to check.
        worker: WorkerId,
        /// The worker's fencing token when it was found unhealthy.
        token: Token,
    },
    /// Removes an account like [`Self::RemoveAccount`], but leaves none of its jobs behind. Requires
    /// [`REVOCATIONS_LEVEL`](crate::limits::REVOCATIONS_LEVEL).
    RevokeAccount {
        /// The account to remove.
        account: AccountId,
        /// Whether to stop the account's jobs. Otherwise the command is refused if it has any.
        stops_jobs: bool,
        /// The name of the caller.
        actor: Arc<str>,
    },
    /// Gives a worker back the obligations that its agent remembers from before a restore. Requires
    /// [`REVOCATIONS_LEVEL`](crate::limits::REVOCATIONS_LEVEL).
    RestoreObligations {
        /// The worker that the agent reports on.
        worker: WorkerId,
        /// The agent's live session.
        session: SessionId,
        /// The obligations. Only orders, declarations and a quarantine take effect.
        obligations: Vec<Obligation>,
    },
}

impl Command {
    /// Returns the command's name, for logs and metrics.
    pub fn name(&self) -> &'static str {
        self.into()
    }

    /// Returns `true` if the command affects only a few workers regardless of the cluster's size. Commands on
    /// sessions and pools may affect thousands.
    pub(crate) fn is_small(&self) -> bool {
        const MAX_SMALL_COMMAND_ITEMS: usize = 64;
        match self {
            Self::AcquireWorker(_)
            | Self::AcquireWorkers { .. }
            | Self::CancelAcquire { .. }
            | Self::BeginReturn { .. }
            | Self::ReturnJob(_)
            | Self::ReportEnteredJob { .. }
            | Self::ReturnAfterExit { .. }
            | Self::ClaimGrants { .. }
            | Self::EndLease { .. }
            | Self::CompleteCleaning { .. }
            | Self::EndRun { .. }
            | Self::Admit { .. }
            | Self::DropWaiter { .. }
            | Self::ExpireWaiter { .. }
            | Self::Tick => true,
            Self::RenewLeases { renewals } => renewals.len() <= MAX_SMALL_COMMAND_ITEMS,
            Self::ReportProgress { runs } => runs.len() <= MAX_SMALL_COMMAND_ITEMS,
            _ => false,
        }
    }
}

/// The parameters that initialize a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bootstrap {
    /// The cluster's ID.
    pub cluster: ClusterId,
    /// The wall-clock time in Unix milliseconds, which seeds the counter for fencing tokens.
    pub unix_ms: u64,
    /// The initial Raft voters, a majority of which must agree whenever state digests are compared.
    pub voters: BTreeSet<ReplicaId>,
}

/// The parameters of a new account.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewAccount {
    /// The account's name.
    pub account: AccountId,
    /// The SHA-256 hash of the account's access token.
    pub secret: SecretHash,
    /// The role that determines the account's permissions.
    pub role: Role,
    /// The pools that the account may access.
    pub pools: Scope,
    /// How long the account is valid, or `None` if it lasts until it is removed.
    pub lifetime: Option<Millis>,
    /// The number of agents that may join with this account, or `None` if unlimited.
    pub uses: Option<u32>,
    /// The join account (the credential with which agents enroll) that an agent presented. A new agent consumes one of
    /// its uses.
    pub join: Option<AccountId>,
    /// The name of the caller.
    pub actor: Arc<str>,
}

/// An agent's request to open a session, which describes its host and workers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenSession {
    /// The agent's ID.
    pub agent: AgentId,
    /// The SHA-256 hash of the agent's key.
    pub key: SecretHash,
    /// A counter that the agent increments and syncs to its state directory before each attempt to open a session, so
    /// that outdated attempts can be refused.
    pub incarnation: u64,
    /// The ID of the machine that the agent runs on.
    pub machine: Arc<str>,
    /// The boot ID of the agent's machine.
    pub boot: Arc<str>,
    /// The address at which clients connect to the agent to run commands.
    pub endpoint: Arc<str>,
    /// The names of the capabilities that the host supports.
    pub capabilities: Vec<Arc<str>>,
    /// The names of the capabilities that the host lacks.
    pub missing_capabilities: Vec<Arc<str>>,
    /// The agent's version, for display only.
    pub version: Arc<str>,
    /// The workers that the agent serves.
    pub workers: Vec<WorkerPresence>,
}

/// A worker as its agent reports it when opening a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerPresence {
    /// The worker's ID.
    pub worker: WorkerId,
    /// The labels that selectors match against.
    pub labels: Labels,
    /// Metadata specific to this worker, which selectors ignore.
    pub annotations: BTreeMap<Arc<str>, Arc<str>>,
    /// The epoch of the lease that `job` refers to. `job` is ignored unless this is the worker's current lease.
    pub epoch: Option<Token>,
    /// Whether the job of that lease still exists on the host.
    pub job: JobPresence,
}

/// The details of those workers of a session that have any.
pub type SessionDetails = BTreeMap<WorkerId, WorkerDetails>;

/// The details that an agent reports about a worker in addition to its [`WorkerPresence`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerDetails {
    /// The name of the resource that a lease-only worker stands for, which is unique in the cluster.
    pub resource: Option<Arc<str>>,
    /// The pool that the agent's settings name, if the worker cannot move there yet.
    pub configured_pool: Option<PoolId>,
}

/// Whether a lease's job still exists on the agent's host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum JobPresence {
    /// The job is running, has ended with a recorded status, or was never started.
    Alive,
    /// The job was started, but the host has rebooted or the lease's directory is gone.
    Lost,
}

/// A request to lease a worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcquireWorker {
    /// The pool to lease from.
    pub pool: PoolId,
    /// The selector that the worker's labels must match.
    pub selector: Selector,
    /// The name of a specific worker to lease, if no other will do.
    pub name: Option<Arc<str>>,
    /// The ID of the job that will use the worker.
    pub job: JobId,
    /// The labels of the job.
    pub job_labels: Labels,
    /// The name of the client that will hold the lease.
    #[serde(deserialize_with = "crate::id::deserialize_arc_str")]
    pub holder: Arc<str>,
    /// The SHA-256 hash of the lease secret that the client generated.
    pub secret: SecretHash,
    /// The lease's time to live, limited by the pool's bounds, or `None` for the pool's default.
    pub ttl: Option<Millis>,
    /// How long to wait if no worker is free.
    pub wait: Millis,
    /// The priority in the queue, capped by the pool. Higher values are served first.
    pub priority: u32,
}

/// A request to return a worker on behalf of its holder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReturnJob {
    /// The worker to return.
    pub worker: WorkerId,
    /// The epoch of the job's lease, which keeps a repeated command from ending a later lease.
    pub epoch: Token,
    /// The job's outcome.
    pub outcome: JobOutcome,
    /// The job's exit code, which the pool's `faults.exit_codes` may interpret.
    pub exit_code: Option<u8>,
    /// Whether the caller confirms that nothing uses the worker any more.
    pub work_stopped: bool,
    /// The name of the caller.
    pub actor: Arc<str>,
}

/// The state of the commands that have entered a lease, as the worker's agent reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobProgress {
    /// The job continues. The counts only grow, so a delayed report can be recognized.
    Commands {
        /// The number of commands that have entered the lease.
        started: u32,
        /// The number of those that have ended.
        ended: u32,
        /// The number of those that have exited with a nonzero status, and the status of the last of them.
        failed: (u32, u8),
    },
    /// The job's last command has exited with this status.
    Exited(u8),
    /// The job has ended without an exit status, for example in a reboot.
    Lost,
}

/// An agent's report of how far a cleaning run has progressed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunProgress {
    /// The worker being cleaned.
    pub worker: WorkerId,
    /// The fencing token of the cleaning run.
    pub run: Token,
    /// The session of the reporting agent.
    pub session: SessionId,
    /// The stage that the cleaning run has reached, either `Queued` or `Started`.
    pub stage: RunStage,
}

/// The table that a `Trim` command deletes rows from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TrimTable {
    /// Events that exceed the maximum age or count.
    Events,
    /// The history of finished worker returns, with their cleaning runs and receipts.
    Returns,
    /// The stored responses and client records whose retry window has passed.
    Outcomes,
    /// The records of job keys that have had no failure within their pool's counting window.
    JobKeys,
}
