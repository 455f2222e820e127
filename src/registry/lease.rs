//! A lease: who holds a worker, until when, under which fencing token.
//!
//! Invariants
//! * `deadline` is what was granted: never above `ends_by`, and raised no further than a drain's deadline. The holder acts on
//!   it, so a drain never ends the lease before it, unless the operator ends it at once. That does not change
//!   `deadline` either: [`Worker::lease_ends_at`](crate::worker::Worker::lease_ends_at) is the end. So a drain that is taken
//!   back, or given more time, leaves no mark on the lease.
//! * The secret itself is never here: only its SHA-256.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::id::{JobId, RequestId, SecretHash, Token};
use crate::selector::Labels;
use crate::time::{LogTime, Millis, Moment};

/// The data of Busy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// The fencing token.
    pub epoch: Token,
    /// The holder's work.
    pub job: JobId,
    /// Labels of the job, for people and lists.
    pub job_labels: Arc<Labels>,
    /// Who asked for it.
    pub holder: Arc<str>,
    /// SHA-256 of the lease secret.
    pub secret: SecretHash,
    /// The request that it answers, if it had an id.
    pub request: Option<RequestId>,
    /// When it began.
    pub granted: Moment,
    /// Until when it was granted: it ends here unless renewed, or ended earlier by a drain at once.
    pub deadline: LogTime,
    /// What a renewal grants.
    pub ttl: Millis,
    /// `lease.max`: no renewal passes it.
    pub ends_by: LogTime,
    /// False while a waiter's grant has not been renewed once.
    pub claimed: bool,
    /// When it was last renewed.
    pub renewed_at: Option<LogTime>,
    /// Its job is lost; it can only be returned.
    pub interrupted: bool,
    /// Its worker is on probation after a retry: holders that can choose give it a job that may fail.
    pub probation: bool,
}

/// How the holder judges the worker it returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum JobOutcome {
    /// The job succeeded.
    Success,
    /// The job failed; the worker is not to blame.
    Failure,
    /// The worker itself is broken.
    Broken,
    /// The worker must not be used again, whatever became of the job.
    DoNotReuse,
    /// The holder started nothing, so the lease counts neither for nor against the worker. Requires
    /// [`AVAILABILITY_LEVEL`](crate::limits::AVAILABILITY_LEVEL).
    NotStarted,
}

/// What a job, or its holder, says of its worker beyond how the job ended. The later outweighs the earlier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Declaration {
    /// It must not be used again: cleaned, then Retired(DoNotReuse).
    DoNotReuse,
    /// It is broken: to Maintenance(DeclaredBroken), where it waits for an operator.
    Broken,
}

impl JobOutcome {
    /// What the outcome declares of the worker.
    pub const fn declares(self) -> Option<Declaration> {
        match self {
            Self::Success | Self::Failure | Self::NotStarted => None,
            Self::Broken => Some(Declaration::Broken),
            Self::DoNotReuse => Some(Declaration::DoNotReuse),
        }
    }

    /// The outcome when this is declared too.
    #[must_use]
    pub fn and(self, declared: Option<Declaration>) -> Self {
        match self.declares().max(declared) {
            None => self,
            Some(Declaration::DoNotReuse) => Self::DoNotReuse,
            Some(Declaration::Broken) => Self::Broken,
        }
    }
}

impl fmt::Display for Declaration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// One lease in a batch of renewals.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Renewal {
    /// The worker held.
    pub worker: crate::id::WorkerId,
    /// The epoch held.
    pub epoch: Token,
    /// SHA-256 of the secret presented.
    pub secret: SecretHash,
    /// Asks for another TTL from now on, within the pool's bounds.
    pub ttl: Option<Millis>,
}

impl fmt::Display for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Busy epoch={} job={} deadline={}", self.epoch, self.job, self.deadline)?;
        if !self.claimed {
            f.write_str(" unclaimed")?;
        }
        if self.interrupted {
            f.write_str(" interrupted")?;
        }
        if self.probation {
            f.write_str(" probation")?;
        }
        Ok(())
    }
}

impl fmt::Display for JobOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}
