//! Jobs beyond their leases: what is remembered of one that has ended, and who was let into one without its lease.
//!
//! Never here: commands and output. They may have passwords in them, and stay on the worker's host.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::id::{AccountId, AgentId, JobId, Revision, SecretHash, Token, WaiterId, WorkerId};
use crate::lease::{JobOutcome, Lease};
use crate::limits;
use crate::selector::Labels;
use crate::state::State;
use crate::time::{LogTime, Millis, Moment};
use crate::worker::Cause;

/// The label of a worker that names its host.
pub const HOST_LABEL: &str = "host";

/// The label that keeps the id of a job's acquire, once its holder has given it another.
pub const ACQUIRED_AS_LABEL: &str = "acquired-as";

/// The label by which a holder tells how its job has ended, where the return tells only of the worker.
pub const RESULT_LABEL: &str = "job-result";

/// The status of a command whose reader has gone: 128 + SIGPIPE.
const UNREAD: u8 = 141;

/// A job that has ended. The row is written when its lease ends, and trimmed with the return that follows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndedJob {
    /// Its id.
    pub job: JobId,
    /// Its worker.
    pub worker: WorkerId,
    /// Its lease.
    pub epoch: Token,
    /// How it ended.
    pub end: JobEnd,
    /// Its status, where its holder told it.
    pub exit_code: Option<u8>,
    /// Who asked for the worker.
    pub holder: Arc<str>,
    /// Its labels.
    pub labels: Arc<Labels>,
    /// The agent that has its output.
    pub agent: AgentId,
    /// The name of that agent's host.
    pub host: Option<Arc<str>>,
    /// The entry whose events say why it got the worker.
    pub granted_in: Revision,
    /// The leader's wall clock when it got the worker.
    pub began_wall_ms: u64,
    /// And at its end.
    pub ended_wall_ms: u64,
    /// Log time between the two.
    pub took: Millis,
}

/// How a job ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobEnd {
    /// Its holder told of no failure.
    Succeeded,
    /// Its holder told of one.
    Failed,
    /// Somebody ended its lease.
    Stopped {
        /// Who.
        actor: Arc<str>,
        /// Why.
        reason: Arc<str>,
    },
    /// Its host was restarted, or did not answer.
    Lost,
    /// Its lease ran out.
    Expired,
}

impl JobEnd {
    /// Of a lease that nobody has stopped. `is_served`: the worker's agent has a session.
    pub(crate) fn of(lease: &Lease, cause: Cause, told: (Option<JobOutcome>, Option<u8>), is_served: bool) -> Self {
        match lease.job_labels.get(RESULT_LABEL).filter(|_| cause == Cause::Returned).map(|result| &**result) {
            Some("failed") => return Self::Failed,
            Some("cancelled") => return Self::Stopped { actor: lease.holder.clone(), reason: "cancelled".into() },
            _ => {}
        }
        match (cause, told) {
            (_, (Some(JobOutcome::NotStarted), _)) => {
                Self::Stopped { actor: lease.holder.clone(), reason: "nothing was started".into() }
            }
            (Cause::Returned, (Some(JobOutcome::Success), Some(0 | UNREAD))) => Self::Succeeded,
            (Cause::Returned, (Some(JobOutcome::DoNotReuse), Some(0))) => Self::Succeeded,
            (Cause::Returned, (_, Some(_))) => Self::Failed,
            _ if lease.interrupted => Self::Lost,
            (Cause::Returned, (Some(JobOutcome::Success | JobOutcome::DoNotReuse), None)) => Self::Succeeded,
            _ if !is_served => Self::Lost,
            (Cause::Returned, _) => Self::Failed,
            _ => Self::Expired,
        }
    }
}

/// A job that can be stopped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LiveJob {
    /// One that waits.
    Waiting(WaiterId),
    /// One that holds this worker under this epoch.
    Running(WorkerId, Token),
}

/// Somebody who is let into a job without its lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Visitor {
    /// The job's lease, which may have ended.
    pub epoch: Token,
    /// SHA-256 of what the visitor presents to the agent.
    pub secret: SecretHash,
    /// The visit ends with this account.
    pub account: AccountId,
    /// Who it is, for people.
    pub actor: Arc<str>,
    /// May run commands; else only read.
    pub enters: bool,
}

/// A visit. It stays on record after its end, until newer ones of the same worker need its place.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Visit {
    /// Who, and for what.
    pub visitor: Visitor,
    /// When it began.
    pub began: Moment,
}

impl Visit {
    pub(crate) fn is_over(&self, now: LogTime) -> bool {
        now >= self.began.at + limits::VISIT
    }
}

impl State {
    /// The id by which the holder of a lease and its agent know the job: that of the acquire.
    pub fn acquired_as(&self, lease: &Lease) -> JobId {
        let first = lease.job_labels.get(ACQUIRED_AS_LABEL).filter(|_| self.feature_level() >= limits::JOBS_LEVEL);
        first.map_or_else(|| lease.job.clone(), |first| JobId(first.clone()))
    }

    /// The visits that a worker remembers, the oldest first.
    pub fn visits(&self, worker: &WorkerId) -> &[Visit] {
        self.visits.get(worker).map_or(&[], Vec::as_slice)
    }

    /// The visit with this secret, if it lasts. An account that was made anew under the same name is another one.
    pub fn visit(&self, (worker, epoch): (&WorkerId, Token), secret: &SecretHash, now: LogTime) -> Option<&Visit> {
        let is_meant = |visit: &&Visit| visit.visitor.epoch == epoch && visit.visitor.secret == *secret;
        let visit = self.visits(worker).iter().find(is_meant)?;
        let account = self.account(&visit.visitor.account)?;
        let is_same = account.made.revision <= visit.began.revision;
        (is_same && !account.has_expired(now) && !visit.is_over(now)).then_some(visit)
    }
}
