//! Why a worker is where it is: causes of Cleaning, reasons of Maintenance and of Retired.
//!
//! They are types and not words, so that a figure, an alarm and a retry decide by them.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// Why a worker is being cleaned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Cause {
    /// It was registered.
    Joined,
    /// Its holder returned it.
    Returned,
    /// Its lease ran out.
    LeaseExpired,
    /// A drain's deadline ended its lease.
    Drained,
    /// An operator ended its lease at once.
    Revoked,
    /// Its host started again.
    Rebooted,
    /// Its receipt was too old when it would have been admitted, or is of another fresh root.
    StaleReceipt,
    /// It stood free for long.
    IdleCheck,
    /// Another worker of its host left something behind that both share.
    SharedResidue,
    /// It is retried out of Maintenance.
    Retry,
    /// An operator sent it back.
    Resumed,
    /// Its agent came back.
    Reconnected,
}

/// Why a worker is in maintenance.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum MaintenanceReason {
    /// Free disk space is below a threshold.
    DiskLow,
    /// Free inodes are below the threshold.
    InodesLow,
    /// Available memory is below the threshold.
    MemoryLow,
    /// Pressure or runnable tasks are above a threshold of the pool.
    LoadHigh,
    /// The host's clock is off by more than the threshold.
    ClockSkew,
    /// A probe did not pass.
    ProbeFailed {
        /// The probe's name in the plan.
        name: Arc<str>,
    },
    /// Processes were observed after the stop.
    LeftoverProcesses,
    /// Files were observed after removal.
    LeftoverFiles,
    /// Mounts were observed after removal.
    LeftoverMounts,
    /// No report in time, attempts spent.
    CleaningTimedOut,
    /// A step failed or lacked its post-condition, attempts spent.
    CleaningFailed {
        /// The first step that failed.
        step: Arc<str>,
    },
    /// The holder returned it as broken, or its job said so.
    DeclaredBroken,
    /// Different jobs failed on it in a row.
    JobsFailed,
    /// Held for inspection.
    Held,
    /// An operator asked for it.
    Operator,
    /// More of the swap space is used than the pool's threshold.
    SwapHigh,
    /// The file system of the worker's folder is read-only.
    FilesystemReadOnly,
    /// The kernel killed processes for lack of memory, more than the pool's threshold.
    OomKills,
    /// The way to the replicas takes longer than the pool's threshold.
    LinkSlow,
    /// The result of a probe is unknown.
    ProbeUnknown {
        /// The probe's name in the plan.
        name: Arc<str>,
    },
}

/// What a reason of Maintenance speaks of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReasonClass {
    /// The host misses a threshold.
    Host,
    /// A probe did not pass.
    Probe,
    /// The cleaning left something behind, or did not come to its end.
    Cleaning,
    /// Jobs failed on the worker, or declared it broken.
    Job,
    /// An operator keeps it from use.
    Operator,
}

impl MaintenanceReason {
    /// What it speaks of.
    pub const fn class(&self) -> ReasonClass {
        match self {
            Self::DiskLow
            | Self::InodesLow
            | Self::MemoryLow
            | Self::LoadHigh
            | Self::ClockSkew
            | Self::SwapHigh
            | Self::FilesystemReadOnly
            | Self::OomKills
            | Self::LinkSlow => ReasonClass::Host,
            Self::ProbeFailed { .. } | Self::ProbeUnknown { .. } => ReasonClass::Probe,
            Self::LeftoverProcesses
            | Self::LeftoverFiles
            | Self::LeftoverMounts
            | Self::CleaningTimedOut
            | Self::CleaningFailed { .. } => ReasonClass::Cleaning,
            Self::DeclaredBroken | Self::JobsFailed => ReasonClass::Job,
            Self::Held | Self::Operator => ReasonClass::Operator,
        }
    }
}

/// Why a worker is retired.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum RetiredReason {
    /// An operator asked for it.
    Operator,
    /// A limit of reuse was reached.
    Spent,
    /// Its agent stayed away.
    Lost,
    /// The holder returned it as not to be reused, or its job said so.
    DoNotReuse,
}
