//! The work that the registry assigns to a worker, converted from its protobuf message for use by the state machine.
//!
//! The conversion never fails. A message that this version does not understand, or that lacks a required part, becomes
//! [`AssignmentKind::Unknown`], which starts nothing and ends nothing.

use std::sync::Arc;

use remuda_wire::v1;

use super::Millis;

/// A cleaning run that the registry has assigned to a worker.
#[derive(Clone, Debug, PartialEq)]
pub struct CleaningRun {
    /// The cleaning run's fencing token, which is higher than that of any earlier lease or run on the worker.
    pub run: u64,
    /// The number of this cleaning attempt, starting at 1.
    pub attempt: u32,
    /// The reason why the worker is being cleaned.
    pub cause: String,
    /// The minimum delay between the arrival of the assignment and the start of the run.
    pub begin_after: Millis,
    /// The cleaning plan to run.
    pub plan: Arc<v1::CleaningPlan>,
    /// The epoch of the lease that this run cleans up after, or zero if there was none.
    pub epoch: u64,
    /// The job ID of the lease that this run cleans up after.
    pub job_id: String,
    /// The phase of this run that the registry knows from heartbeats.
    pub reported: RunPhase,
}

/// The progress of a cleaning run, as reported in heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RunPhase {
    /// No phase has been reported, or the phase is unknown to this agent.
    Unreported,
    /// The run is waiting because the agent is at its limit of concurrent cleaning runs.
    Queued,
    /// The run has started.
    Started,
}

/// A lease that the registry has granted on one of this agent's workers.
#[derive(Clone, Debug, PartialEq)]
pub struct AssignedLease {
    /// The lease's epoch.
    pub epoch: u64,
    /// The ID of the lease's job.
    pub job_id: String,
    /// The SHA-256 hash of the lease's secret.
    pub secret_sha256: Vec<u8>,
    /// The grace period between SIGTERM and SIGKILL when the job is stopped.
    pub stop_grace: Millis,
    /// The pool's extra directories, which the job may write to.
    pub folders: Vec<String>,
    /// The key of the caches that the job receives, or empty if it gets none.
    pub cache: String,
    /// The pool's settings for giving each job a throwaway root file system, or `None` if it does not do that.
    pub root: Option<Box<v1::RootSettings>>,
    /// The isolation that the job must get.
    pub isolation: v1::JobIsolation,
    /// Whether the job is known to have been lost.
    pub interrupted: bool,
}

/// The work that the registry assigns to a worker.
#[derive(Clone, Debug, PartialEq)]
pub enum AssignmentKind {
    /// Clean the worker.
    Clean(CleaningRun),
    /// Let the lease's holder run its job.
    Serve(AssignedLease),
    /// Do nothing. The worker is Ready, Available, in Maintenance or Lost.
    Idle,
    /// The worker has been retired for the given reason.
    Retired(String),
    /// An assignment that this version does not understand.
    Unknown,
}

/// The work that the registry has assigned to one worker, with the worker's fencing token.
#[derive(Clone, Debug, PartialEq)]
pub struct Assignment {
    /// The highest fencing token that any lease or cleaning run of the worker has had.
    pub token: u64,
    /// The work that is assigned.
    pub kind: AssignmentKind,
}

impl Assignment {
    /// Converts an assignment from its protobuf form. Anything that is not understood becomes
    /// [`AssignmentKind::Unknown`].
    pub fn from_wire(message: &v1::Assignment) -> Assignment {
        use v1::worker::State;
        let kind = match (State::try_from(message.state), &message.run, &message.lease) {
            (Ok(State::Cleaning), Some(run), _) => match &run.plan {
                Some(plan) => AssignmentKind::Clean(CleaningRun {
                    run: run.run,
                    attempt: run.attempt,
                    cause: run.cause.clone(),
                    begin_after: run.begin_after.as_ref().map_or(0, millis_from_proto),
                    plan: Arc::new(plan.clone()),
                    epoch: run.epoch,
                    job_id: run.job_id.clone(),
                    reported: RunPhase::from_wire(&run.phase),
                }),
                None => AssignmentKind::Unknown,
            },
            (Ok(State::Busy), _, Some(lease)) => AssignmentKind::Serve(AssignedLease {
                epoch: lease.epoch,
                job_id: lease.job_id.clone(),
                secret_sha256: lease.secret_sha256.clone(),
                stop_grace: lease.stop_grace.as_ref().map_or(0, millis_from_proto),
                folders: lease.folders.clone(),
                cache: lease.cache.clone(),
                root: lease.root.clone().map(Box::new),
                isolation: lease.isolation.clone().unwrap_or_default(),
                interrupted: lease.interrupted,
            }),
            (Ok(State::Ready | State::Available | State::Maintenance | State::Lost), ..) => AssignmentKind::Idle,
            (Ok(State::Retired), ..) => AssignmentKind::Retired(message.retired_reason.clone()),
            _ => AssignmentKind::Unknown,
        };
        Assignment { token: message.token, kind }
    }

    /// Returns the highest fencing token with which the worker was available or leased, according to `message`. A
    /// worker only reaches those states after the registry has accepted its preceding cleaning report.
    pub fn passed(message: &v1::Assignment) -> Option<u64> {
        use v1::worker::State;
        match message.state() {
            State::Ready | State::Available | State::Busy => Some(message.token),
            // A watch may skip the states between two runs, so use the lease that this run follows.
            _ => message.run.as_ref().map(|run| run.epoch),
        }
    }
}

impl RunPhase {
    fn from_wire(phase: &str) -> RunPhase {
        match phase {
            "QUEUED" => RunPhase::Queued,
            "STARTED" => RunPhase::Started,
            _ => RunPhase::Unreported,
        }
    }
}

/// Converts a protobuf duration to milliseconds, rounding up. A negative duration becomes zero.
fn millis_from_proto(duration: &prost_types::Duration) -> Millis {
    let nanos = std::time::Duration::try_from(*duration).unwrap_or_default().as_nanos();
    nanos.div_ceil(1_000_000).try_into().unwrap_or(Millis::MAX)
}
