//! Formats events: their names for logs and filters, and the one-line text that the golden tests compare.

use std::fmt;

use super::{Event, EventKind, Note, ReturnResult, WaiterEnd, WorkerMoved};
use crate::id::WorkerId;
use crate::model::worker::{RunStage, StateKind, Step};

impl EventKind {
    /// Returns the name of this kind of event, for logs and filters.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Worker(moved) => moved.name(),
            Self::WorkerNoted { note, .. } => note.name(),
            Self::Host { change, .. } => change.name(),
            other => other.into(),
        }
    }

    /// Returns the worker that the event is about, if any.
    pub fn worker(&self) -> Option<&WorkerId> {
        match self {
            Self::Worker(moved) => Some(&moved.worker),
            Self::WorkerNoted { worker, .. } => Some(worker),
            Self::ReturnEnded(ended) => Some(&ended.worker),
            _ => None,
        }
    }
}

impl WorkerMoved {
    /// Returns the event name for this change of a worker's state, such as `WorkerLeased`.
    pub fn name(&self) -> &'static str {
        match (self.step, self.to) {
            (Some(step), Some(_) | None) => match step {
                Step::Register => "WorkerRegistered",
                Step::Acquire => "WorkerLeased",
                Step::EndLease => "WorkerReturning",
                Step::Pass => "WorkerCleaned",
                Step::Rerun => "RunFailed",
                Step::Replace => "RunReplaced",
                Step::Fail => "WorkerFailed",
                Step::Spend => "WorkerSpent",
                Step::Admit => "WorkerAdmitted",
                Step::Withhold => "WorkerWithheld",
                Step::Recheck => "WorkerRechecked",
                Step::Silence => "WorkerLost",
                Step::Reconnect => "WorkerReconnected",
                Step::Retry => "WorkerRetried",
                Step::Resume => "WorkerResumed",
                Step::Maintain => "WorkerMaintained",
                Step::Retire => "WorkerRetired",
                Step::GiveUp => "WorkerGivenUp",
            },
            (None, Some(_)) => "WorkerRegistered",
            (None, None) => "WorkerRemoved",
        }
    }
}

impl Note {
    /// Returns the name of this event, such as `WorkerCordoned`. A note is an event that concerns a worker but does not
    /// change its state.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::RunProgressed { stage: RunStage::Assigned, .. } => "RunAssigned",
            Self::RunProgressed { stage: RunStage::Queued, .. } => "RunQueued",
            Self::RunProgressed { stage: RunStage::Started, .. } => "RunStarted",
            Self::LeaseClaimed { .. } => "LeaseClaimed",
            Self::AgentSilent { .. } => "AgentSilent",
            Self::AgentBack { .. } => "AgentBack",
            Self::JobInterrupted { .. } => "JobInterrupted",
            Self::Cordoned { .. } => "WorkerCordoned",
            Self::Uncordoned { .. } => "WorkerUncordoned",
            Self::Draining { .. } => "WorkerDraining",
            Self::NextOrdered { .. } => "NextOrdered",
            Self::Released { .. } => "WorkerReleased",
            Self::LabelsChanged { .. } => "LabelsChanged",
            Self::HolderStopped { .. } => "HolderStopped",
            Self::LabelsKept => "LabelsKept",
            Self::RetiredAcknowledged => "RetiredAcknowledged",
            Self::Declared { .. } => "WorkerDeclared",
            Self::Fenced { .. } => "WorkerFenced",
            Self::Flapping { .. } => "WorkerFlapping",
            Self::Suspected { .. } => "WorkerSuspected",
            Self::JobVisited { .. } => "JobVisited",
            Self::JobDescribed { .. } => "JobDescribed",
        }
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.fact.fmt(f)
    }
}

impl fmt::Display for EventKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())?;
        match self {
            Self::Worker(moved) => moved.fmt(f),
            Self::WorkerNoted { worker, state, note } => write!(f, " {worker} {state}{note}"),
            Self::ReturnEnded(ended) => {
                write!(f, " {} return={} cause={}", ended.worker, ended.return_id, ended.cause)?;
                write_optional(f, "epoch", ended.epoch.as_ref())?;
                write!(f, " result={} attempts={} took={}", ended.result, ended.attempts, ended.took)
            }
            Self::PoolCreated { pool, generation, actor } | Self::PoolUpdated { pool, generation, actor } => {
                write!(f, " {pool} generation={generation} actor={actor}")
            }
            Self::PoolDeleted { pool, actor } => write!(f, " {pool} actor={actor}"),
            Self::JobKeyFenced { pool, key, workers } => write!(f, " {pool} key={key} workers={}", workers.join(",")),
            Self::JobKeyUnfenced { pool, key, actor, .. } => write!(f, " {pool} key={key} actor={actor}"),
            Self::ProbeSuspended { pool, probe, workers, of } => {
                write!(f, " {pool} probe={probe} workers={workers} of={of}")
            }
            Self::ProbeResumed { pool, probe, actor, .. } => write!(f, " {pool} probe={probe} actor={actor}"),
            Self::StepSuspect { pool, step, workers, of } => {
                write!(f, " {pool} step={step} workers={workers} of={of}")
            }
            Self::PoolOutageBegan { pool, cause, workers, of } => {
                write!(f, " {pool} cause={cause} workers={workers} of={of}")
            }
            Self::PoolOutageEnded { pool, cause } => write!(f, " {pool} cause={cause}"),
            Self::Host { pool, host, .. } => write!(f, " {pool} {host}"),
            Self::SessionOpened { agent, session, replaced } => {
                write!(f, " {agent} session={session}")?;
                write_optional(f, "replaced", replaced.as_ref())
            }
            Self::SessionEnded { agent, session } => write!(f, " {agent} session={session}"),
            Self::WaiterQueued { pool, waiter, job, request } => {
                write!(f, " {pool} waiter={waiter} job={job}")?;
                write_optional(f, "request", request.as_ref())
            }
            Self::WaiterEnded { pool, waiter, request: _, end, waited } => {
                write!(f, " {pool} waiter={waiter} {end} waited={waited}")
            }
            Self::Bootstrapped { cluster } => write!(f, " {cluster}"),
            Self::FeatureLevelRaised { level } => write!(f, " level={level}"),
            Self::DigestAgreed { mark, digest, differing } => {
                write!(f, " mark={mark} digest={digest}")?;
                differing.iter().try_for_each(|replica| write!(f, " differing={replica}"))
            }
            Self::DigestDiverged { mark } => write!(f, " mark={mark}"),
        }
    }
}

/// Writes ` key=value` if `value` is present.
fn write_optional<T: fmt::Display>(f: &mut fmt::Formatter<'_>, key: &str, value: Option<&T>) -> fmt::Result {
    value.map_or(Ok(()), |value| write!(f, " {key}={value}"))
}

impl fmt::Display for WorkerMoved {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = |state: Option<StateKind>| state.map_or("-".to_owned(), |state| state.to_string());
        write!(f, " {} {} -> {}", self.worker, name(self.from), name(self.to))?;
        write_optional(f, "cause", self.cause.as_ref())?;
        write_optional(f, "reason", self.reason.as_ref())?;
        write_optional(f, "retired", self.retired.as_ref())?;
        write_optional(f, "verdict", self.verdict.as_ref())?;
        write_optional(f, "epoch", self.epoch.as_ref())?;
        write_optional(f, "job", self.job.as_ref())?;
        write_optional(f, "run", self.run.as_ref())?;
        write_optional(f, "attempt", self.attempt.as_ref())?;
        write!(f, " elapsed={}", self.elapsed)?;
        write_optional(f, "actor", self.actor.as_ref())
    }
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::RunProgressed { run, stage: _, deadline } => write!(f, " run={run} deadline={deadline}"),
            Self::LeaseClaimed { epoch } | Self::AgentSilent { epoch } => write!(f, " epoch={epoch}"),
            Self::AgentBack { epoch, session } => write!(f, " epoch={epoch} session={session}"),
            Self::JobInterrupted { epoch, deadline } => write!(f, " epoch={epoch} deadline={deadline}"),
            Self::Cordoned { actor, .. }
            | Self::Uncordoned { actor, .. }
            | Self::Released { actor, .. }
            | Self::HolderStopped { actor, .. } => {
                write!(f, " actor={actor}")
            }
            Self::Draining { deadline, then, actor, .. } => {
                write!(f, " deadline={deadline} then={then} actor={actor}")
            }
            Self::NextOrdered { then, actor, .. } => write!(f, " then={then} actor={actor}"),
            Self::Declared { declared, job } => {
                write!(f, " {declared}")?;
                write_optional(f, "job", job.as_ref())
            }
            Self::Fenced { jobs } => write!(f, " jobs={}", jobs.join(",")),
            Self::Flapping { outages } => write!(f, " outages={}", outages.join(",")),
            Self::Suspected { epoch, by } => write!(f, " epoch={epoch} by={by}"),
            Self::JobDescribed { epoch, job, .. } => write!(f, " epoch={epoch} job={job}"),
            Self::JobVisited { epoch, job, actor, enters } => {
                write!(f, " epoch={epoch} job={job} by={actor} to={}", if *enters { "enter" } else { "read" })
            }
            Self::LabelsChanged { .. } | Self::LabelsKept | Self::RetiredAcknowledged => Ok(()),
        }
    }
}

impl fmt::Display for ReturnResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Diverted(then) => write!(f, "Diverted({then})"),
            Self::Failed(reason) => write!(f, "Failed({reason})"),
            Self::Clean | Self::Spent | Self::NotReused | Self::Lost => fmt::Debug::fmt(self, f),
        }
    }
}

impl fmt::Display for WaiterEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Granted { worker, epoch } => write!(f, "Granted({worker} epoch={epoch})"),
            Self::Served { worker, epoch, grounds } => write!(f, "Served({worker} epoch={epoch} has={})", grounds.has),
            Self::Cancelled | Self::Dropped | Self::Expired | Self::PoolDeleted | Self::JobKeyFenced => {
                fmt::Debug::fmt(self, f)
            }
        }
    }
}
