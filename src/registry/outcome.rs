//! The results of successful commands. A rejected command returns a [`crate::refusal::Refusal`] instead.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::id::{AccountId, AgentId, JobId, PoolId, Revision, SessionId, Token, WaiterId, WorkerId};
use crate::model::worker::{Cause, RunStage, StateKind, Verdict, Worker};
use crate::refusal::Refusal;
use crate::time::{LogTime, Millis};

/// The result of a successful command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The cluster was initialized.
    Bootstrapped,
    /// A pool was created or updated.
    PoolSaved {
        /// The saved pool.
        pool: PoolId,
        /// The pool's version number, which serves as its etag.
        generation: u64,
    },
    /// A pool was deleted.
    PoolDeleted {
        /// The deleted pool.
        pool: PoolId,
    },
    /// An agent's session was opened.
    SessionOpened(SessionOpened),
    /// An agent's session was ended.
    SessionEnded {
        /// The ended session.
        session: SessionId,
    },
    /// A worker was granted, either immediately or after waiting.
    Granted(Grant),
    /// No worker was free, so the acquire request was queued.
    Queued {
        /// The new queued request.
        waiter: WaiterId,
        /// The time at which the queued request expires unless it is granted a worker.
        expires_at: LogTime,
    },
    /// An acquire request was cancelled.
    AcquireCancelled {
        /// The state that the acquire request was in when it was cancelled.
        was: PriorState,
    },
    /// A batch of renewals was processed.
    Renewed {
        /// The result of each renewal, in request order.
        results: Vec<Result<GrantedRenewal, Refusal>>,
    },
    /// The lease ended, and the worker began cleaning for reuse.
    ReturnBegun {
        /// The returned worker.
        worker: WorkerId,
        /// The ID of the return (the cleaning of the worker for reuse), which equals the fencing token of its first
        /// cleaning run.
        return_id: Token,
    },
    /// A lease was ended by a deadline or an operator.
    LeaseEnded {
        /// The worker that was leased.
        worker: WorkerId,
        /// The epoch (fencing token) of the ended lease.
        epoch: Token,
        /// The reason why the lease ended.
        cause: Cause,
    },
    /// A batch of progress reports was processed.
    ProgressNoted {
        /// The result of each report, in request order.
        results: Vec<Result<RunStatus, Refusal>>,
    },
    /// The agent's receipt completed a cleaning run. The verdict says whether the worker passed.
    CleaningCompleted {
        /// The worker that was cleaned.
        worker: WorkerId,
        /// The fencing token of the closed cleaning run.
        run: Token,
        /// The verdict on the cleaning receipt.
        verdict: Verdict,
        /// The worker's state directly after the receipt, before it was made Available.
        to: StateKind,
    },
    /// A command that the leader proposed on its own changed a worker's state.
    Moved {
        /// The affected worker.
        worker: WorkerId,
        /// The worker's state after the command.
        to: StateKind,
    },
    /// An operator action was performed, or is pending until the worker is free.
    Operated {
        /// The affected worker.
        worker: WorkerId,
        /// The worker's new version number, which serves as its etag.
        generation: u64,
        /// The worker's state after the command.
        state: StateKind,
    },
    /// An uncordon or a resume removed obligations. Below feature level 8, the outcome is [`Self::Operated`].
    Revoked {
        /// The affected worker.
        worker: WorkerId,
        /// The worker's new version number, which serves as its etag.
        generation: u64,
        /// The worker's state after the command.
        state: StateKind,
        /// The obligations that the command removed.
        removed: Vec<crate::model::worker::Obligation>,
    },
    /// A job key (the label that groups related jobs) was unblocked, so its jobs can acquire workers again.
    JobKeyUnfenced {
        /// The pool in which the key was blocked.
        pool: PoolId,
        /// The unblocked job key.
        key: Arc<str>,
    },
    /// A suspended probe was resumed.
    ProbeResumed {
        /// The pool that has the probe.
        pool: PoolId,
        /// The name of the probe.
        probe: Arc<str>,
    },
    /// A Retired worker was deleted.
    WorkerRemoved {
        /// The deleted worker.
        worker: WorkerId,
    },
    /// An agent's acknowledgment of a retirement was recorded.
    RetiredAcknowledged {
        /// The retired worker.
        worker: WorkerId,
    },
    /// A queued request was ended without a grant.
    WaiterEnded {
        /// The ended queued request.
        waiter: WaiterId,
    },
    /// Queued requests that an earlier log entry left unserved were granted workers.
    GrantsMade {
        /// The number of queued requests that were served.
        granted: u32,
        /// Whether more queued requests remain to be served in a later log entry.
        more: bool,
    },
    /// Expired rows were deleted.
    Trimmed {
        /// The number of deleted rows.
        rows: u32,
    },
    /// A replica's state digest was recorded for comparison with the other replicas.
    DigestNoted,
    /// A `Tick` command was applied, which only advances log time.
    Ticked,
    /// The cluster's feature level was raised.
    FeatureLevelRaised {
        /// The new feature level.
        level: u32,
    },
    /// All workers of a multi-worker acquire were granted, either immediately or after waiting.
    GrantedAll(Vec<Grant>),
    /// An account was created, or already existed with the same secret.
    AccountMade {
        /// The account's name.
        account: AccountId,
    },
    /// An account was removed.
    AccountRemoved {
        /// The account's name.
        account: AccountId,
    },
    /// An account was given temporary access to a job whose lease it does not hold.
    JobVisited {
        /// The job's worker.
        worker: WorkerId,
        /// The epoch (fencing token) of the job's lease.
        epoch: Token,
    },
    /// A job's ID and labels were updated.
    JobDescribed {
        /// The job's worker.
        worker: WorkerId,
        /// The epoch (fencing token) of the job's lease.
        epoch: Token,
    },
    /// Jobs were told that they are being preempted.
    AskedToMakeWay {
        /// The number of queued requests for which jobs were preempted.
        waiters: u32,
    },
    /// A pool's managed hosts were changed, or were already as requested.
    HostsChanged {
        /// The name of the host that was added or whose deadline was handled, or an empty string for other changes.
        host: Arc<str>,
        /// The version number (etag) of the pool's set of hosts after the change.
        etag: u64,
    },
    /// The unclaimed leases among those of a `ClaimGrants` command are now claimed.
    GrantsClaimed,
    /// A worker has the obligations again that it had before a restore.
    ObligationsRestored {
        /// The worker's ID.
        worker: WorkerId,
    },
}

/// The details of a granted lease, as returned to its holder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The leased worker.
    pub worker: WorkerId,
    /// The lease's fencing token.
    pub epoch: Token,
    /// The job that uses the worker.
    pub job: JobId,
    /// The agent that serves the worker.
    pub agent: AgentId,
    /// The address at which clients connect to the agent to run commands, or empty if it has no live session.
    pub endpoint: Arc<str>,
    /// The revision of the grant.
    pub revision: Revision,
    /// The time at which the lease expires unless it is renewed.
    pub deadline: LogTime,
    /// The time to live that each renewal grants.
    pub ttl: Millis,
    /// Whether the lease was granted to a queued request and the client must still claim it by renewing it.
    pub unclaimed: bool,
    /// Whether the worker recently came back from Maintenance and is still on probation.
    pub probation: bool,
}

impl Grant {
    /// Builds the grant for a worker's current lease, or returns `None` if it has none.
    pub fn of(worker: &Worker, endpoint: Arc<str>) -> Option<Self> {
        let lease = worker.lease()?;
        Some(Self {
            worker: worker.id.clone(),
            epoch: lease.epoch,
            job: lease.job.clone(),
            agent: worker.agent.clone(),
            endpoint,
            revision: lease.granted.revision,
            deadline: worker.lease_ends_at()?,
            ttl: lease.ttl,
            unclaimed: !lease.claimed,
            probation: lease.probation,
        })
    }
}

/// The result of a successful renewal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrantedRenewal {
    /// The leased worker.
    pub worker: WorkerId,
    /// The epoch (fencing token) of the lease.
    pub epoch: Token,
    /// The time remaining until the new deadline, already limited by `lease.max` and any drain.
    pub granted: Millis,
    /// The time at which the lease expires unless it is renewed again.
    pub deadline: LogTime,
    /// Whether the worker's agent has no live session. The lease remains valid.
    pub agent_silent: bool,
    /// The time at which a drain ends the lease, if the worker is being drained.
    pub drain_at: Option<LogTime>,
}

/// The status of a cleaning run after a progress report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunStatus {
    /// The worker being cleaned.
    pub worker: WorkerId,
    /// The fencing token of the cleaning run.
    pub run: Token,
    /// The cleaning run's current stage.
    pub stage: RunStage,
    /// The time at which the cleaning run times out.
    pub deadline: LogTime,
}

/// The state that an acquire request was in when it was cancelled.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PriorState {
    /// The acquire request had not arrived yet, and will be refused if it does.
    Unseen,
    /// The acquire request was waiting.
    Waiting,
    /// The acquire request had been granted a lease that its client never claimed. The worker is now being cleaned.
    Unclaimed {
        /// The worker that had been granted.
        worker: WorkerId,
    },
    /// The acquire request holds a worker, and the cancellation does not end its lease.
    Held {
        /// The leased worker.
        worker: WorkerId,
        /// The epoch (fencing token) of the lease.
        epoch: Token,
    },
    /// The acquire request had already ended.
    Over,
}

/// The result of opening a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionOpened {
    /// The ID of the new session.
    pub session: SessionId,
    /// The position of the log entry that opened the session. The agent must ignore work that was assigned to it at
    /// earlier positions.
    pub revision: Revision,
    /// The result for each reported worker, in request order.
    pub workers: Vec<Registration>,
}

/// The result of registering one worker that an agent reported.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    /// The reported worker.
    pub worker: WorkerId,
    /// The worker's state, or the reason why this session does not serve it.
    pub result: Result<StateKind, Refusal>,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bootstrapped => f.write_str("bootstrapped"),
            Self::PoolSaved { pool, generation } => write!(f, "pool saved {pool} generation={generation}"),
            Self::PoolDeleted { pool } => write!(f, "pool deleted {pool}"),
            Self::SessionOpened(opened) => {
                write!(f, "session opened {}", opened.session)?;
                opened.workers.iter().try_for_each(|registration| match &registration.result {
                    Ok(state) => write!(f, " {}={state}", registration.worker),
                    Err(refusal) => write!(f, " {}=[{refusal}]", registration.worker),
                })
            }
            Self::SessionEnded { session } => write!(f, "session ended {session}"),
            Self::Granted(grant) => grant.fmt(f),
            Self::Queued { waiter, expires_at } => write!(f, "queued waiter={waiter} expires_at={expires_at}"),
            Self::AcquireCancelled { was } => write!(f, "acquire cancelled was={was}"),
            Self::Renewed { results } => {
                f.write_str("renewed")?;
                results.iter().try_for_each(|result| match result {
                    Ok(renewed) => write!(f, " [{renewed}]"),
                    Err(refusal) => write!(f, " [refused: {refusal}]"),
                })
            }
            Self::ReturnBegun { worker, return_id } => write!(f, "return begun {worker} return={return_id}"),
            Self::LeaseEnded { worker, epoch, cause } => write!(f, "lease ended {worker} epoch={epoch} cause={cause}"),
            Self::ProgressNoted { results } => {
                f.write_str("progress noted")?;
                results.iter().try_for_each(|result| match result {
                    Ok(run) => write!(f, " [{} run={} {} deadline={}]", run.worker, run.run, run.stage, run.deadline),
                    Err(refusal) => write!(f, " [refused: {refusal}]"),
                })
            }
            Self::CleaningCompleted { worker, run, verdict, to } => {
                write!(f, "cleaning completed {worker} run={run} verdict={verdict} to={to}")
            }
            Self::Moved { worker, to } => write!(f, "moved {worker} to={to}"),
            Self::Operated { worker, generation, state } => {
                write!(f, "operated {worker} generation={generation} state={state}")
            }
            Self::Revoked { worker, generation, state, removed } => {
                write!(f, "operated {worker} generation={generation} state={state} removed={}", removed.len())
            }
            Self::JobKeyUnfenced { pool, key } => write!(f, "job key unfenced {pool} key={key}"),
            Self::ProbeResumed { pool, probe } => write!(f, "probe resumed {pool} probe={probe}"),
            Self::WorkerRemoved { worker } => write!(f, "worker removed {worker}"),
            Self::RetiredAcknowledged { worker } => write!(f, "retired acknowledged {worker}"),
            Self::WaiterEnded { waiter } => write!(f, "waiter ended {waiter}"),
            Self::GrantsMade { granted, more } => write!(f, "grants made {granted} more={more}"),
            Self::Trimmed { rows } => write!(f, "trimmed {rows}"),
            Self::AskedToMakeWay { waiters } => write!(f, "asked to make way for {waiters}"),
            Self::HostsChanged { host, etag } => write!(f, "hosts changed {host} etag={etag}"),
            Self::DigestNoted => f.write_str("digest noted"),
            Self::Ticked => f.write_str("ticked"),
            Self::GrantsClaimed => f.write_str("claimed"),
            Self::FeatureLevelRaised { level } => write!(f, "feature level {level}"),
            Self::GrantedAll(grants) => {
                f.write_str("granted together")?;
                grants.iter().try_for_each(|grant| write!(f, " [{grant}]"))
            }
            Self::AccountMade { account } => write!(f, "account made {account}"),
            Self::ObligationsRestored { worker } => write!(f, "obligations restored {worker}"),
            Self::AccountRemoved { account } => write!(f, "account removed {account}"),
            Self::JobVisited { worker, epoch } => write!(f, "job visited {worker} epoch={epoch}"),
            Self::JobDescribed { worker, epoch } => write!(f, "job described {worker} epoch={epoch}"),
        }
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "granted {} epoch={} job={} deadline={}", self.worker, self.epoch, self.job, self.deadline)?;
        if self.unclaimed {
            f.write_str(" unclaimed")?;
        }
        if self.probation { f.write_str(" probation") } else { Ok(()) }
    }
}

impl fmt::Display for GrantedRenewal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} epoch={} granted={}", self.worker, self.epoch, self.granted)?;
        if self.agent_silent {
            f.write_str(" agent_silent")?;
        }
        self.drain_at.map_or(Ok(()), |at| write!(f, " drain_at={at}"))
    }
}

impl fmt::Display for PriorState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unseen => f.write_str("unseen"),
            Self::Waiting => f.write_str("waiting"),
            Self::Unclaimed { worker } => write!(f, "unclaimed({worker})"),
            Self::Held { worker, epoch } => write!(f, "held({worker} epoch={epoch})"),
            Self::Over => f.write_str("over"),
        }
    }
}
