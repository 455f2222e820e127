//! The cleaning run that is in progress on a worker, and the verdicts with which cleaning runs end.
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
use crate::model::plan::Evidence;
use crate::time::{LogTime, Moment};

/// The progress of a cleaning run, as reported by the agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, strum::Display)]
pub enum RunStage {
    /// The agent has not accepted the run yet.
    Assigned,
    /// The cleaning run is waiting in the agent's queue.
    Queued,
    /// The agent is executing the run.
    Started,
}

/// The state of a worker that is being cleaned. It describes the current run (one execution of the cleaning plan) and
/// the whole cleaning, which is called a return and may take several runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cleaning {
    /// The ID of the return (the cleaning of the worker for reuse), which equals the fencing token of its first
    /// cleaning run.
    pub return_id: Token,
    /// The fencing token of the current cleaning run.
    pub run: Token,
    /// The number of the current attempt to clean the worker, starting at 1. It is not used to detect stale reports.
    pub attempt: u32,
    /// The number of times that the cleaning run was restarted in this attempt because the agent reconnected.
    pub replaced: u32,
    /// The reason why the worker is being cleaned.
    pub cause: Cause,
    /// The epoch (fencing token) of the lease that preceded this cleaning of the worker, if any.
    pub epoch: Option<Token>,
    /// The version of the pool settings whose cleaning plan and health thresholds apply to this run.
    pub generation: u64,
    /// The reason why the cleaning run only stops the job, or `None` for a full run. This always equals
    /// [`Worker::stop_only`](super::Worker::stop_only).
    pub stop_only: Option<StopOnly>,
    /// The stage that the agent last reported.
    pub stage: RunStage,
    /// The time at which the cleaning run times out.
    pub deadline: LogTime,
    /// The earliest time at which the agent may start the cleaning run. It is in the future during a retry backoff, or
    /// while a former lease holder has time to stop using the worker.
    pub not_before: LogTime,
    /// The moment at which the cleaning run was assigned.
    pub assigned: Moment,
    /// The moment at which the agent reported the run as queued.
    pub queued: Option<Moment>,
    /// The moment at which the agent reported the run as started.
    pub started: Option<Moment>,
    /// The moment at which this cleaning of the worker began with its first attempt.
    pub began: Moment,
    /// The job of the preceding lease, if any.
    pub job: Option<JobId>,
    /// The outcome that the holder of the preceding lease reported, if any.
    pub outcome: Option<JobOutcome>,
    /// The job key (the label that groups related jobs) of the preceding job, if it has one. Leftovers on the worker
    /// count against this key.
    pub job_key: Option<Arc<str>>,
}

/// The processes of an ended lease that still use the worker's directories, and that its agent may not kill.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AwaitedProcesses {
    /// The agent's description of the processes.
    pub evidence: Evidence,
    /// The time at which the worker stops waiting in Cleaning, and enters Maintenance.
    pub until: LogTime,
}

/// The reason why a cleaning run only stops the job and skips the other steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, strum::Display)]
pub enum StopOnly {
    /// The holder declared the worker broken.
    Broken,
    /// An operator is holding the worker for inspection.
    Held,
    /// The worker belongs to an operator, or waits for one.
    LeftAlone,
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
    /// A cleaning run that only had to stop the job did so successfully.
    Stopped,
    /// The agent did not report in time.
    TimedOut,
    /// The cleaning run was restarted because the agent reconnected with a new session.
    Replaced,
    /// The worker was lost while the cleaning run was open.
    Lost,
    /// The cleaning run was replaced by another. Either an operator changed the required steps by holding the worker
    /// for inspection or resuming it, or a former lease holder gave the worker back, so that cleaning can start
    /// earlier.
    Overtaken,
}

/// The last cleaning run that the agent completed with a receipt, which is kept so that a repeated report gets the same
/// response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClosedRun {
    /// The fencing token of the cleaning run.
    pub run: Token,
    /// The first half of the cleaning receipt's digest, which distinguishes a repeated report from a conflicting one.
    pub receipt: u64,
    /// The verdict that was returned to the agent.
    pub verdict: Verdict,
    /// The revision at which the cleaning run was closed.
    pub revision: Revision,
    /// The worker's state directly after the report, before it was made Available.
    pub to: StateKind,
    /// The health thresholds missed in this or an earlier cleaning run. The worker must pass them by the pool's
    /// recovery margin to be healthy again.
    pub missed: MissedThresholds,
}
