//! `Display` implementations for worker states and reasons, used in logs and golden scripts.

use std::fmt;

use super::{MaintenanceReason, Verdict, WorkerState};

impl fmt::Display for MaintenanceReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ProbeFailed { name } | Self::ProbeUnknown { name } | Self::CleaningFailed { step: name } => {
                write!(f, "{}({name})", self.name())
            }
            _ => f.write_str(self.name()),
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unclean(reason) => write!(f, "Unclean({reason})"),
            Self::Unhealthy(reason) => write!(f, "Unhealthy({reason})"),
            Self::Clean | Self::Stopped | Self::TimedOut | Self::Replaced | Self::Lost | Self::Overtaken => {
                fmt::Debug::fmt(self, f)
            }
        }
    }
}

impl fmt::Display for WorkerState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cleaning(c) => {
                write!(f, "Cleaning run={} attempt={} cause={} {}", c.run, c.attempt, c.cause, c.stage)?;
                write!(f, " deadline={}", c.deadline)
            }
            Self::Ready { cleaned_at } => write!(f, "Ready cleaned_at={cleaned_at}"),
            Self::Available { cleaned_at, .. } => write!(f, "Available cleaned_at={cleaned_at}"),
            Self::Busy(lease) => lease.fmt(f),
            Self::Maintenance(m) => {
                write!(f, "Maintenance reason={}", m.reason)?;
                m.retry_at.map_or(Ok(()), |at| write!(f, " retry_at={at}"))?;
                m.given_up.map_or(Ok(()), |why| write!(f, " given_up={why}"))
            }
            Self::Lost { give_up_at } => write!(f, "Lost give_up_at={give_up_at}"),
            Self::Retired { reason, .. } => write!(f, "Retired reason={reason}"),
        }
    }
}
