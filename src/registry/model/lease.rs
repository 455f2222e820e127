//! Leases, which record who holds a worker, until when and under which fencing token.
//!
//! # Invariants
//!
//! * `deadline` is the deadline promised to the holder. It never exceeds `ends_by`, and is never extended past a
//!   drain's deadline.
//! * A drain ends a lease before `deadline` only if the operator asks to end it immediately. Even then `deadline` is
//!   unchanged, and `Worker::lease_ends_at` gives the actual end. A cancelled or extended drain therefore leaves no
//!   trace on the lease.
//! * Only the SHA-256 hash of the lease secret is stored.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::id::{JobId, RequestId, SecretHash, Token};
use crate::scheduling::selector::Labels;
use crate::time::{LogTime, Millis, Moment};

/// The job label with which an acquire says that its holder runs a command on its own machine, which the agent cannot
/// stop. The holder stops that command before the lease could expire, and confirms that with a return.
pub const LOCAL_COMMAND_LABEL: &str = "remuda/local-command";

/// The job label with which an acquire says that the lease is for one command on the worker, and that the holder
/// returns the worker with that command's exit code. Any other return ends the command, so the job has not succeeded.
pub const REMOTE_COMMAND_LABEL: &str = "remuda/remote-command";

/// The lease of a Busy worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// The lease's fencing token.
    pub epoch: Token,
    /// The job that uses the worker.
    pub job: JobId,
    /// The job's labels.
    pub job_labels: Arc<Labels>,
    /// The name of the client that holds the lease.
    pub holder: Arc<str>,
    /// The SHA-256 hash of the lease secret.
    pub secret: SecretHash,
    /// The ID of the acquire request that was granted this lease, if it had one.
    pub request: Option<RequestId>,
    /// The moment at which the lease was granted.
    pub granted: Moment,
    /// The time at which the lease expires unless it is renewed. An immediate drain may end it earlier.
    pub deadline: LogTime,
    /// The time to live that each renewal grants.
    pub ttl: Millis,
    /// The time past which the lease cannot be renewed, set by `lease.max`.
    pub ends_by: LogTime,
    /// Whether the lease is claimed. A lease granted to a queued request is unclaimed until a replica delivers it, or
    /// until its first renewal.
    pub claimed: bool,
    /// The time of the last renewal, if any.
    pub renewed_at: Option<LogTime>,
    /// Whether the lease's job was lost. An interrupted lease can be returned but not renewed.
    pub interrupted: bool,
    /// Whether the worker recently came back from Maintenance and is still on probation. A holder that has a choice
    /// should give it a job that can tolerate a failure.
    pub probation: bool,
}

/// The commands that have entered a lease from the worker's host, as far as its agent has reported them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EnteredJob {
    pub(crate) started: u32,
    pub(crate) ended: u32,
    pub(crate) failed: u32,
    pub(crate) deferred: Option<DeferredReturn>,
}

impl EnteredJob {
    pub(crate) fn is_running(&self) -> bool {
        self.started > self.ended
    }
}

/// A return that takes effect when the commands of an entered job have exited.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DeferredReturn {
    pub(crate) outcome: JobOutcome,
    pub(crate) exit_code: Option<u8>,
}

/// The outcome that a holder reports when it returns a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, strum::Display)]
pub enum JobOutcome {
    /// The job succeeded.
    Success,
    /// The job failed through no fault of the worker.
    Failure,
    /// The worker itself is broken.
    Broken,
    /// The worker must not be used again, regardless of the job's result.
    DoNotReuse,
    /// The holder started nothing, so the lease counts neither for nor against the worker. Requires
    /// [`AVAILABILITY_LEVEL`](crate::limits::AVAILABILITY_LEVEL).
    NotStarted,
    /// The worker must not be used again, and the job failed with an exit status that is too large to be stored.
    /// Requires feature level 7.
    FailedDoNotReuse,
    /// The holder started nothing, because the worker's agent did not respond. The pool counts a missed job, and the
    /// lease then ends as `NotStarted`. Requires feature level 8.
    AgentUnreachable,
}

/// A statement by a job or its holder that the worker is unfit for further use. Later variants take precedence over
/// earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, strum::Display)]
pub enum Declaration {
    /// The worker must not be used again. It is cleaned and then retired with the reason `DoNotReuse`.
    DoNotReuse,
    /// The worker is broken. It goes to Maintenance with the reason `DeclaredBroken` and waits for an operator.
    Broken,
}

impl JobOutcome {
    /// Returns the declaration that the worker is broken or not reusable, if this job outcome implies one.
    pub const fn declares(self) -> Option<Declaration> {
        match self {
            Self::Success | Self::Failure | Self::NotStarted | Self::AgentUnreachable => None,
            Self::Broken => Some(Declaration::Broken),
            Self::DoNotReuse | Self::FailedDoNotReuse => Some(Declaration::DoNotReuse),
        }
    }

    /// Combines this job outcome with a separate declaration that the worker is broken or not reusable, keeping the
    /// more severe of the two.
    #[must_use]
    pub fn and(self, declared: Option<Declaration>) -> Self {
        match self.declares().max(declared) {
            None => self,
            Some(Declaration::DoNotReuse) if self == Self::FailedDoNotReuse => self,
            Some(Declaration::DoNotReuse) => Self::DoNotReuse,
            Some(Declaration::Broken) => Self::Broken,
        }
    }
}

/// A request to renew one lease, as part of a batch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Renewal {
    /// The leased worker.
    pub worker: crate::id::WorkerId,
    /// The epoch (fencing token) of the lease.
    pub epoch: Token,
    /// The SHA-256 hash of the lease secret that the caller presented.
    pub secret: SecretHash,
    /// A new time to live for this and later renewals, limited by the pool's bounds.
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
