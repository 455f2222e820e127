//! What the watch shows of one worker, as its state machine gets it.
//!
//! Reading the wire is total: what this version does not understand, or what lacks a part that it must have, becomes
//! [`AssignmentKind::Unknown`], which starts nothing and ends nothing.
//!
//! Never here: deciding what follows from it.

use std::sync::Arc;

use remuda_wire::v1;

use super::Millis;

/// A cleaning run to carry out, as assigned.
#[derive(Clone, Debug, PartialEq)]
pub struct CleaningRun {
    /// The run's token.
    pub run: u64,
    /// The attempt.
    pub attempt: u32,
    /// Why the worker is being cleaned.
    pub cause: String,
    /// Not before this long after the assignment arrived.
    pub begin_after: Millis,
    /// The plan.
    pub plan: Arc<v1::CleaningPlan>,
    /// Epoch of the lease that it follows; zero when there was none.
    pub epoch: u64,
    /// Id of that lease's job.
    pub job_id: String,
    /// How much of its progress the registry knows.
    pub reported: RunPhase,
}

/// How far a run is, as far as heartbeats have reported it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RunPhase {
    /// It knows nothing, or the phase is one that this agent does not know.
    Unreported,
    /// It is queued.
    Queued,
    /// It has started.
    Started,
}

/// A lease whose job may run here.
#[derive(Clone, Debug, PartialEq)]
pub struct AssignedLease {
    /// The lease's epoch.
    pub epoch: u64,
    /// The job's id.
    pub job_id: String,
    /// SHA-256 of the lease's secret.
    pub secret_sha256: Vec<u8>,
    /// Grace between TERM and KILL.
    pub stop_grace: Millis,
    /// Further folders that the job may write to.
    pub folders: Vec<String>,
    /// Whose caches the job gets; empty for none.
    pub cache: String,
    /// The pool's fresh root, if it has one.
    pub root: Option<Box<v1::RootSettings>>,
    /// The job is known to be gone.
    pub interrupted: bool,
}

/// What is asked of a worker.
#[derive(Clone, Debug, PartialEq)]
pub enum AssignmentKind {
    /// To be cleaned.
    Clean(CleaningRun),
    /// To let a job run.
    Serve(AssignedLease),
    /// Nothing: Ready, Available, Maintenance or Lost.
    Idle,
    /// Nothing any more.
    Retired(String),
    /// Something this version does not understand.
    Unknown,
}

/// One worker's assignment.
#[derive(Clone, Debug, PartialEq)]
pub struct Assignment {
    /// The highest token ever used for the worker.
    pub token: u64,
    /// What is asked of it.
    pub kind: AssignmentKind,
}

impl Assignment {
    /// Reads an assignment from the wire. Total: what is not understood becomes [`AssignmentKind::Unknown`].
    pub fn from_wire(message: &v1::Assignment) -> Assignment {
        use v1::worker::State;
        let kind = match (State::try_from(message.state), &message.run, &message.lease) {
            (Ok(State::Cleaning), Some(run), _) => match &run.plan {
                Some(plan) => AssignmentKind::Clean(CleaningRun {
                    run: run.run,
                    attempt: run.attempt,
                    cause: run.cause.clone(),
                    begin_after: run.begin_after.as_ref().map_or(0, millis),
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
                stop_grace: lease.stop_grace.as_ref().map_or(0, millis),
                folders: lease.folders.clone(),
                cache: lease.cache.clone(),
                root: lease.root.clone().map(Box::new),
                interrupted: lease.interrupted,
            }),
            (Ok(State::Ready | State::Available | State::Maintenance | State::Lost), ..) => AssignmentKind::Idle,
            (Ok(State::Retired), ..) => AssignmentKind::Retired(message.retired_reason.clone()),
            _ => AssignmentKind::Unknown,
        };
        Assignment { token: message.token, kind }
    }

    /// The highest token at which this shows the worker to have been on offer or leased: only an accepted receipt leads there.
    pub fn passed(message: &v1::Assignment) -> Option<u64> {
        use v1::worker::State;
        match message.state() {
            State::Ready | State::Available | State::Busy => Some(message.token),
            // A watch may leave out the states between two runs.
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

/// Milliseconds of a protobuf duration, rounded up; a negative one is zero.
fn millis(duration: &prost_types::Duration) -> Millis {
    let seconds = u64::try_from(duration.seconds).unwrap_or(0);
    let rest = u64::try_from(duration.nanos).unwrap_or(0).div_ceil(1_000_000);
    seconds.saturating_mul(1_000).saturating_add(rest)
}
