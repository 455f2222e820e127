//! The deterministic reasons for which a command is rejected. Every replica refuses a command in the same way and
//! leaves its tables unchanged.
//!
//! Failures of a single call or replica are server errors, not refusals.

mod code;

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::id::{AccountId, AgentId, JobId, PoolId, RequestId, Revision, SessionId, Token, WaiterId, WorkerId};
use crate::limits;
use crate::model::worker::{Cause, StateKind};
use crate::time::LogTime;
use crate::violation::Violation;

pub use code::RefusalCode;

/// The reason why a command was rejected. A refused command leaves all tables unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The cluster has not been bootstrapped.
    #[error("the cluster has not been created yet")]
    NotBootstrapped,
    /// The cluster has already been bootstrapped.
    #[error("the cluster has already been created")]
    AlreadyBootstrapped,
    /// The replicas' states differ, so only `ReportDigest` and `Tick` commands are accepted.
    #[error("the replicas' states differ at revision {mark}: writes are refused until that is resolved")]
    Diverged {
        /// The revision at which no state digest has a majority.
        mark: Revision,
    },
    /// One or more fields of the command are invalid.
    #[error("invalid: {}", format_violations(.violations))]
    Invalid {
        /// All invalid fields, with the reason for each.
        violations: Vec<Violation>,
    },
    /// The pool does not exist.
    #[error("pool {pool} not found")]
    PoolNotFound {
        /// The requested pool.
        pool: PoolId,
    },
    /// A pool with this name already exists.
    #[error("pool {pool} already exists")]
    PoolExists {
        /// The existing pool.
        pool: PoolId,
    },
    /// The pool cannot be deleted because it has workers that are not Retired, or that a former lease holder may still
    /// be using.
    #[error("pool {pool} has {workers} workers that are not retired")]
    PoolNotEmpty {
        /// The pool that was to be deleted.
        pool: PoolId,
        /// The number of workers that prevent the pool's deletion.
        workers: u64,
    },
    /// The pool has been deleted.
    #[error("pool {pool} was deleted")]
    PoolDeleted {
        /// The deleted pool.
        pool: PoolId,
    },
    /// The pool or worker has changed since the caller read it.
    #[error("the resource was modified concurrently: its generation is {current}, not {presented}")]
    EtagMismatch {
        /// The version number (etag) that the caller expected.
        presented: u64,
        /// The current version number (etag).
        current: u64,
    },
    /// The worker does not exist.
    #[error("worker {worker} not found")]
    WorkerNotFound {
        /// The requested worker.
        worker: WorkerId,
    },
    /// The worker's state does not allow the command.
    #[error("worker {worker} is {state}, and that state does not allow this operation")]
    WrongState {
        /// The worker that the command was for.
        worker: WorkerId,
        /// The worker's current state.
        state: StateKind,
    },
    /// The worker has had a newer cleaning run or lease since the command was created.
    #[error(
        "worker {worker} has changed since it was read: its newest token is {current}, not {presented}, and \
         it is {state}"
    )]
    StaleToken {
        /// The worker that the command was for.
        worker: WorkerId,
        /// The fencing token that the command expected.
        presented: Token,
        /// The worker's current fencing token.
        current: Token,
        /// The worker's current state.
        state: StateKind,
    },
    /// A deadline-triggered command arrived before its deadline, or during the grace period that follows an election.
    #[error("the deadline has not passed yet: it is at {due_at}")]
    NotDue {
        /// The time from which the command would be accepted.
        due_at: LogTime,
    },
    /// The worker is registered to another agent.
    #[error("worker {worker} belongs to agent {owner}")]
    AlreadyRegistered {
        /// The worker that the agent tried to register.
        worker: WorkerId,
        /// The agent that owns the worker.
        owner: AgentId,
    },
    /// The worker is permanently retired and may not be registered again.
    #[error("worker {worker} is retired")]
    WorkerRetired {
        /// The retired worker.
        worker: WorkerId,
    },
    /// The agent's key differs from the one that it presented in its first session.
    #[error("agent {agent} presented a different key than in its first session")]
    AgentKeyMismatch {
        /// The agent that presented the key.
        agent: AgentId,
    },
    /// An agent with the same ID has a live session on another machine.
    #[error("agent {agent} is already running on another machine: check whether its state directory was copied")]
    AgentDuplicated {
        /// The duplicated agent ID.
        agent: AgentId,
    },
    /// The agent's incarnation number, which it increments for each attempt to open a session, is not higher than the
    /// last accepted one.
    #[error("agent {agent} presented the outdated start counter (incarnation) {presented}: the latest is {last}")]
    StaleIncarnation {
        /// The agent that tried to open a session.
        agent: AgentId,
        /// The incarnation number (session attempt counter) that the agent presented.
        presented: u64,
        /// The highest incarnation number (session attempt counter) accepted from the agent.
        last: u64,
    },
    /// The session has ended or never existed.
    #[error("session {session} has ended")]
    SessionEnded {
        /// The session that the caller presented.
        session: SessionId,
        /// The agent's live session, if known.
        current: Option<SessionId>,
    },
    /// The pool has reached its limit on distinct label sets.
    #[error("pool {pool} would have more than {limit} distinct sets of labels")]
    TooManyClasses {
        /// The affected pool.
        pool: PoolId,
        /// The maximum number of distinct label sets.
        limit: u64,
    },
    /// No matching worker is free, and the caller did not ask to wait.
    #[error("no worker{} is available in pool {pool}", format_selector(.selector))]
    NoAvailableWorker {
        /// The requested pool.
        pool: PoolId,
        /// The acquire's selector, as text.
        selector: String,
        /// The number of acquires that are waiting in the pool.
        waiting: u64,
    },
    /// The job is refused because earlier jobs with the same job key (the label that groups related jobs) left too many
    /// workers dirty.
    #[error("job key {key} of pool {pool} is blocked: its jobs left {} dirty", .workers.join(", "))]
    JobKeyFenced {
        /// The pool in which the key is blocked.
        pool: PoolId,
        /// The blocked job key.
        key: Arc<str>,
        /// The workers that the key's jobs left dirty.
        workers: Vec<Arc<str>>,
    },
    /// The job key cannot be unblocked because it is not blocked.
    #[error("job key {key} of pool {pool} is not blocked")]
    JobKeyNotFenced {
        /// The requested pool.
        pool: PoolId,
        /// The requested job key.
        key: Arc<str>,
    },
    /// The probe cannot be resumed because it is not suspended.
    #[error("probe {probe} of pool {pool} is not suspended")]
    ProbeNotSuspended {
        /// The requested pool.
        pool: PoolId,
        /// The name of the probe.
        probe: Arc<str>,
    },
    /// The pool has reached its limit on waiting acquires or on their distinct selectors.
    #[error("the queue of pool {pool} is full: its limit is {limit} {}", queue_limit_unit(*limit))]
    QueueFull {
        /// The pool whose queue is full.
        pool: PoolId,
        /// The limit that was reached.
        limit: u64,
    },
    /// The lease has ended.
    #[error("lease {epoch} on {worker} has ended{}", format_lease_end(.end))]
    LeaseEnded {
        /// The worker that was leased.
        worker: WorkerId,
        /// The epoch (fencing token) of the ended lease.
        epoch: Token,
        /// The details of how the lease ended. The worker keeps them only until its next lease ends.
        end: Option<LeaseEnd>,
    },
    /// The presented epoch, job or secret does not match the worker's current lease.
    #[error(
        "lease {presented} on {worker} is {}: newest token {current}, {state}{}",
        describe_stale_lease(.presented, .current),
        format_holder(.job)
    )]
    StaleLease {
        /// The worker that the command was for.
        worker: WorkerId,
        /// The epoch that the caller presented.
        presented: Token,
        /// The worker's current fencing token, which identifies a lease or a cleaning run.
        current: Token,
        /// The worker's current state.
        state: StateKind,
        /// The job that currently holds the worker, if any.
        job: Option<JobId>,
    },
    /// The lease's job was lost, so the lease can be returned but not renewed.
    #[error("the job on {worker} under epoch {epoch} was interrupted; return the worker by {deadline}")]
    Interrupted {
        /// The leased worker.
        worker: WorkerId,
        /// The epoch (fencing token) of the interrupted lease.
        epoch: Token,
        /// The time at which the lease ends.
        deadline: LogTime,
    },
    /// The command refers to a cleaning run other than the one that is in progress on the worker.
    #[error("cleaning run {presented} on {worker} is stale: the worker is {state}, and its newest token is {current}")]
    StaleRun {
        /// The worker that the command was for.
        worker: WorkerId,
        /// The fencing token of the cleaning run that the caller presented.
        presented: Token,
        /// The worker's current fencing token.
        current: Token,
        /// The worker's current state.
        state: StateKind,
    },
    /// The cleaning run was already closed by a different receipt.
    #[error("cleaning run {run} on {worker} was already completed with a different receipt")]
    ReceiptConflict {
        /// The worker that was cleaned.
        worker: WorkerId,
        /// The fencing token of the closed cleaning run.
        run: Token,
    },
    /// The cleaning run may not start yet, because its retry backoff has not passed or a former lease holder may still
    /// be using the worker.
    #[error("cleaning run {run} on {worker} must not start before {not_before}")]
    RunBacksOff {
        /// The worker to be cleaned.
        worker: WorkerId,
        /// The fencing token of the cleaning run.
        run: Token,
        /// The earliest time at which the cleaning run may start.
        not_before: LogTime,
    },
    /// The queued request does not exist.
    #[error("waiter {waiter} not found")]
    WaiterNotFound {
        /// The ID of the queued request that was not found.
        waiter: WaiterId,
    },
    /// The acquire request was dropped from the queue because no client was waiting for it.
    #[error("request {request} was removed from the queue because its client stopped waiting for it")]
    WaiterDropped {
        /// The acquire's request ID.
        request: RequestId,
    },
    /// The acquire request reached its maximum wait time without getting a worker.
    #[error("request {request} timed out while waiting for a worker")]
    WaiterExpired {
        /// The acquire's request ID.
        request: RequestId,
    },
    /// The acquire request was cancelled.
    #[error("request {request} was cancelled")]
    RequestCancelled {
        /// The acquire's request ID.
        request: RequestId,
    },
    /// The request's retry window (`not_after`) has passed, or the client has already acknowledged its sequence number.
    #[error("request {request} is too old")]
    RequestTooOld {
        /// The ID of the expired request.
        request: RequestId,
    },
    /// The request ID was already used for a different request.
    #[error("request id {request} was used for another request")]
    RequestIdReused {
        /// The reused request ID.
        request: RequestId,
    },
    /// The end of the request's retry window (`not_after`) is too far in the future.
    #[error("the deadline (not_after) of request {request} is later than the allowed maximum, {latest}")]
    WindowTooLong {
        /// The ID of the request.
        request: RequestId,
        /// The latest `not_after` time that is currently allowed.
        latest: LogTime,
    },
    /// No more responses can be stored for retries: the client has too many unacknowledged ones, or the cluster's table
    /// is full.
    #[error("too many responses are stored for retries: the limit is {limit}")]
    TooManyOutcomes {
        /// The limit that was reached.
        limit: u64,
    },
    /// The request is a retry of one that was refused. Only the code of the original refusal was kept.
    #[error("this request was refused before, at revision {revision}: {code}")]
    RefusedBefore {
        /// The code of the original refusal.
        code: RefusalCode,
        /// The revision of the original refusal.
        revision: Revision,
    },
    /// A state digest report is not needed, because no comparison is stored for its revision, or the replica has
    /// already reported or is not a voter.
    #[error("no state digest is expected for revision {mark}")]
    DigestNotWanted {
        /// The revision at which the replicas compare their state digests.
        mark: Revision,
    },
    /// The requested feature level is not above the current one.
    #[error("the feature level is already {current}")]
    FeatureLevel {
        /// The cluster's current feature level.
        current: u32,
    },
    /// The command has no work left to do.
    #[error("no deadline has passed")]
    NothingOwed,
    /// The command requires a higher feature level than the cluster has.
    #[error("the cluster's feature level is {current}, but this operation needs level {needed}")]
    LevelTooLow {
        /// The cluster's current feature level.
        current: u32,
        /// The feature level that the command requires.
        needed: u32,
    },
    /// An account with this name already exists, with a different secret or different settings.
    #[error("account {account} already exists")]
    AccountExists {
        /// The existing account.
        account: AccountId,
    },
    /// The account does not exist.
    #[error("account {account} not found")]
    AccountNotFound {
        /// The requested account.
        account: AccountId,
    },
    /// The credential with which an agent tried to enroll (the join account) has no uses left. This also refuses a
    /// removed agent that presents a credential from before its removal.
    #[error("account {account} cannot enroll more agents, or was created before this agent was removed")]
    JoinSpent {
        /// The join account.
        account: AccountId,
    },
    /// The secret belongs to an account of this name that was removed or has expired.
    #[error("this access token of account {account} was revoked or has expired, and cannot be used again")]
    TokenRevoked {
        /// The requested account.
        account: AccountId,
    },
    /// The cluster has reached its limit on accounts.
    #[error("the cluster has reached its limit of {limit} accounts{}", account_limit_kind(*limit))]
    TooManyAccounts {
        /// The maximum number of accounts.
        limit: u64,
    },
    /// One of the pool's limits on workers held at once blocks the job, and the caller did not ask to wait.
    #[error("a limit of pool {pool} holds the job back: {limit}")]
    LimitReached {
        /// The requested pool.
        pool: PoolId,
        /// A description of the limit.
        limit: String,
        /// The number of acquires that are waiting in the pool.
        waiting: u64,
    },
    /// The pool has no managed host of this name.
    #[error("pool {pool} has no managed host {host}")]
    HostNotFound {
        /// The requested pool.
        pool: PoolId,
        /// The requested host.
        host: Arc<str>,
    },
    /// The managed host cannot be removed, because it is not Deleting.
    #[error("host {host} of pool {pool} has not been drained")]
    HostInUse {
        /// The host's pool.
        pool: PoolId,
        /// The requested host.
        host: Arc<str>,
    },
    /// The pool has as many managed hosts as `hosts.max` allows.
    #[error("pool {pool} has reached its hosts.max of {limit}")]
    TooManyHosts {
        /// The requested pool.
        pool: PoolId,
        /// The pool's `hosts.max`.
        limit: u32,
    },
    /// The cluster was restored from a backup, and no administrator has confirmed yet that it owns the pool's managed
    /// hosts.
    #[error("this cluster was restored from a backup, and has not adopted the hosts of pool {pool}")]
    HostsNotAdopted {
        /// The requested pool.
        pool: PoolId,
    },
    /// The pool cannot be deleted, because its machines would be left running.
    #[error("pool {pool} still has managed hosts: {hosts}")]
    PoolHasHosts {
        /// The requested pool.
        pool: PoolId,
        /// The number of its managed hosts.
        hosts: u32,
    },
    /// Another agent's worker stands for the resource that a worker names.
    #[error("worker {owner} of another agent stands for resource {resource}")]
    ResourceInUse {
        /// The name of the resource.
        resource: Arc<str>,
        /// The worker that has the resource.
        owner: WorkerId,
    },
    /// The pool sets `lease.unique_job_ids`, and the team has used this job ID.
    #[error("pool {pool} accepts each job id only once, and {job} {by}")]
    JobIdUsed {
        /// The requested pool.
        pool: PoolId,
        /// The requested ID.
        job: JobId,
        /// The job that has the ID.
        by: crate::model::job::JobIdUser,
    },
    /// An uncordon or resume would remove nothing, and other actors have orders on the worker.
    #[error("nothing was undone on {worker}, which has orders by {}", format_actors(actors))]
    OthersOrders {
        /// The worker that the command was for.
        worker: WorkerId,
        /// The actors whose orders remain.
        actors: Vec<Arc<str>>,
    },
    /// The account has running or waiting jobs, and the request does not say what becomes of them.
    #[error("account {account} was not removed, because it has running or waiting jobs ({jobs})")]
    AccountHasJobs {
        /// The account that was to be removed.
        account: AccountId,
        /// The number of its leases and waiting requests.
        jobs: u64,
    },
}

impl Refusal {
    /// Returns `true` if the refusal applies only to this attempt and is not stored for retries, so that a retry may
    /// still succeed.
    pub const fn is_unrecorded(&self) -> bool {
        matches!(
            self,
            Self::NotBootstrapped | Self::Diverged { .. } | Self::TooManyOutcomes { .. } | Self::WindowTooLong { .. }
        )
    }

    /// Returns `true` if all details of this refusal are stored to answer retries, rather than only its code. Such
    /// refusals are small, and tell the caller the current state of the lease, worker or etag.
    pub(crate) const fn is_recorded_whole(&self) -> bool {
        matches!(
            self,
            Self::EtagMismatch { .. }
                | Self::WrongState { .. }
                | Self::LeaseEnded { .. }
                | Self::StaleLease { .. }
                | Self::Interrupted { .. }
                | Self::JobIdUsed { .. }
                | Self::OthersOrders { .. }
        )
    }
}

/// The details of how a lease ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseEnd {
    /// The job of the lease.
    pub job: JobId,
    /// The reason why the lease ended.
    pub cause: Cause,
    /// The ID of the return (the cleaning of the worker) that followed the lease.
    pub return_id: Token,
}

/// Formats all violations on one line.
fn format_violations(violations: &[Violation]) -> String {
    let lines: Vec<_> = violations.iter().map(|violation| format!("{} {}", violation.field, violation.why)).collect();
    lines.join("; ")
}

/// Formats actors for an error message. They are quoted, because one may be empty or contain spaces.
fn format_actors(actors: &[Arc<str>]) -> String {
    actors.iter().map(|actor| format!("'{actor}'")).collect::<Vec<_>>().join(", ")
}

/// Formats the selector for an error message, or returns an empty string if there is none.
fn format_selector(selector: &str) -> String {
    if selector.is_empty() { String::new() } else { format!(" with {selector}") }
}

/// Formats the end of a lease for an error message, or returns an empty string if it is unknown.
fn format_lease_end(end: &Option<LeaseEnd>) -> String {
    let format_end = |end: &LeaseEnd| format!(": job {}, cause {}, return {}", end.job, end.cause, end.return_id);
    end.as_ref().map_or(String::new(), format_end)
}

/// Describes a rejected lease as stale or unknown, for an error message. Fencing tokens only grow, so a `presented`
/// token above the worker's `current` one was not issued by this cluster.
fn describe_stale_lease(presented: &Token, current: &Token) -> &'static str {
    if presented > current { "unknown here, as after a restore from an older backup" } else { "stale" }
}

/// Formats the current holder for an error message, or returns an empty string if there is none.
fn format_holder(job: &Option<JobId>) -> String {
    job.as_ref().map_or(String::new(), |job| format!(", held by job {job}"))
}

/// Says what a limit of a pool's queue counts. A stored refusal has only the number.
fn queue_limit_unit(limit: u64) -> &'static str {
    match limit {
        limits::WAITERS_PER_POOL_MAX => "waiting requests",
        _ if limit == limits::WAITING_MATCHES_PER_POOL_MAX as u64 => "matches between its selectors and label sets",
        _ => "distinct selectors",
    }
}

/// Says which accounts a limit counts.
fn account_limit_kind(limit: u64) -> &'static str {
    match usize::try_from(limit) {
        Ok(limits::ACCOUNTS_MAX) => " for agents and invites",
        Ok(limits::ACCOUNTS_RESERVED) => " for people and programs",
        _ => "",
    }
}
