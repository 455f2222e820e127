//! The open cleaning run of a return, and the verdicts with which runs are closed.
//!
//! A return is identified by the token of its first run rather than by an epoch, because a worker that joins or has an
//! idle check is cleaned without a lease.
//!
//! # Invariants
//!
//! * Reports are fenced by the run's token. The attempt number is only a counter.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Cause, MaintenanceReason, StateKind};
use crate::id::{JobId, Revision, Token};
use crate::model::failure_policy::MissedThresholds;
use crate::model::lease::JobOutcome;
use crate::time::{LogTime, Moment};

/// The progress of a cleaning run, as reported by the agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum RunStage {
    /// The agent has not accepted the run yet.
    Assigned,
    /// The run is waiting in the agent's queue.
    Queued,
    /// The agent is executing the run.
    Started,
}

/// The open run of a worker that is Cleaning, with the details of its return.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cleaning {
    /// The ID of the return, which is the token of its first run.
    pub return_id: Token,
    /// The fencing token of the open run.
    pub run: Token,
    /// The attempt number within this return, starting at 1. It is not used for fencing.
    pub attempt: u32,
    /// The number of times that a new session has replaced the open run in this attempt.
    pub replaced: u32,
    /// The reason why the worker is being cleaned.
    pub cause: Cause,
    /// The epoch of the lease that preceded the return, if any.
    pub epoch: Option<Token>,
    /// The pool generation whose plan and thresholds are frozen for this run.
    pub generation: u64,
    /// The reason why the run is limited to its stop step, if it is. This always equals
    /// [`Worker::stop_only`](super::Worker::stop_only).
    pub stop_only: Option<StopOnly>,
    /// The stage that the agent last reported.
    pub stage: RunStage,
    /// The time at which the run times out.
    pub deadline: LogTime,
    /// The earliest time at which the agent may start the run, which implements the backoff.
    pub not_before: LogTime,
    /// The moment at which the run was assigned.
    pub assigned: Moment,
    /// The moment at which the agent reported the run as queued.
    pub queued: Option<Moment>,
    /// The moment at which the agent reported the run as started.
    pub started: Option<Moment>,
    /// The moment at which the return began.
    pub began: Moment,
    /// The job of the preceding lease, if any.
    pub job: Option<JobId>,
    /// The outcome that the holder of the preceding lease reported, if any.
    pub outcome: Option<JobOutcome>,
    /// The key of the preceding job, if it has one. Leftovers on the worker count against this key.
    pub job_key: Option<Arc<str>>,
}

/// The reason why a cleaning run is limited to its stop step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum StopOnly {
    /// The holder declared the worker broken.
    Broken,
    /// An operator is holding the worker for inspection.
    Held,
}

/// The result with which a cleaning run was closed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// The worker is clean and healthy.
    Clean,
    /// A step failed, or its post-condition was not observed.
    Unclean(MaintenanceReason),
    /// The worker is clean, but a measurement or probe failed.
    Unhealthy(MaintenanceReason),
    /// A stop-only run stopped the job successfully.
    Stopped,
    /// The agent did not report in time.
    TimedOut,
    /// A new session replaced the run.
    Replaced,
    /// The worker was lost while the run was open.
    Lost,
    /// An operator action replaced the run: a hold with a stop-only run, or a resume with a full one.
    Overtaken,
}

/// The last run that was closed by a report, which is kept so that a repeated report gets the same response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClosedRun {
    /// The token of the run.
    pub run: Token,
    /// The first half of the receipt's digest, which distinguishes a repeated report from a conflicting one.
    pub receipt: u64,
    /// The verdict that was returned to the agent.
    pub verdict: Verdict,
    /// The revision at which the run was closed.
    pub revision: Revision,
    /// The state that the report led to, before any admission.
    pub to: StateKind,
    /// The thresholds missed in this or an earlier receipt. The worker must clear them by the pool's recovery margin to
    /// be healthy again.
    pub missed: MissedThresholds,
}
