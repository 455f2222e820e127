//! The reasons why a worker is Cleaning, in Maintenance or Retired.
//!
//! They are enums rather than strings so that metrics, alerts and retry decisions can depend on them.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// The reason why a worker is being cleaned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, strum::Display)]
pub enum Cause {
    /// The worker was registered.
    Joined,
    /// The holder returned the worker.
    Returned,
    /// The worker's lease expired.
    LeaseExpired,
    /// A drain's deadline ended the worker's lease.
    Drained,
    /// An operator ended the worker's lease immediately.
    Revoked,
    /// The worker's host rebooted.
    Rebooted,
    /// The worker's last cleaning receipt was too old when it was to become Available, or is outdated because the
    /// worker or its pool has changed or because an operator asked for a new one.
    StaleReceipt,
    /// The worker was idle for the pool's `idle_check` time.
    IdleCheck,
    /// Another worker on the same host found leftovers that this one may share.
    SharedResidue,
    /// The worker is being retried out of Maintenance.
    Retry,
    /// An operator resumed the worker.
    Resumed,
    /// The worker's agent reconnected.
    Reconnected,
    /// Another worker on the same host failed a health check that this one may fail too.
    HostUnhealthy,
    /// The worker's agent found it unhealthy while it was idle.
    HealthCheck,
}

/// The reason why a worker is in Maintenance.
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
    /// Processes were still running after the job was stopped.
    LeftoverProcesses,
    /// Files were still present after cleaning.
    LeftoverFiles,
    /// Mounts were still present after cleaning.
    LeftoverMounts,
    /// The last cleaning attempt was not reported in time.
    CleaningTimedOut,
    /// In the last cleaning attempt, a step failed or its post-condition was not observed.
    CleaningFailed {
        /// The first step that failed.
        step: Arc<str>,
    },
    /// The holder or its job declared the worker broken.
    DeclaredBroken,
    /// Several different jobs failed on the worker in a row.
    JobsFailed,
    /// An operator is holding the worker for inspection.
    Held,
    /// An operator moved the worker to Maintenance.
    Operator,
    /// Swap usage is above the pool's threshold.
    SwapHigh,
    /// The file system of the worker's directory is read-only.
    FilesystemReadOnly,
    /// The number of OOM kills is above the pool's threshold.
    OomKills,
    /// The round-trip time to the replicas is above the pool's threshold.
    LinkSlow,
    /// The result of a probe is unknown.
    ProbeUnknown {
        /// The probe's name in the plan.
        name: Arc<str>,
    },
    /// The worker's agent cannot call a replica back, so no job can reach it. Requires feature level 8.
    CallbackFailed,
}

/// The category of a maintenance reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReasonClass {
    /// The host misses a threshold.
    Host,
    /// A probe did not pass.
    Probe,
    /// The cleaning left something behind or did not finish.
    Cleaning,
    /// Jobs failed on the worker, or declared it broken.
    Job,
    /// An operator is keeping the worker out of service.
    Operator,
}

impl MaintenanceReason {
    /// Returns the reason's name without its details. The names are keys in a pool's stored statistics, so they must
    /// not change.
    pub(crate) const fn name(&self) -> &'static str {
        match self {
            Self::DiskLow => "DiskLow",
            Self::InodesLow => "InodesLow",
            Self::MemoryLow => "MemoryLow",
            Self::LoadHigh => "LoadHigh",
            Self::ClockSkew => "ClockSkew",
            Self::ProbeFailed { .. } => "ProbeFailed",
            Self::LeftoverProcesses => "LeftoverProcesses",
            Self::LeftoverFiles => "LeftoverFiles",
            Self::LeftoverMounts => "LeftoverMounts",
            Self::CleaningTimedOut => "CleaningTimedOut",
            Self::CleaningFailed { .. } => "CleaningFailed",
            Self::DeclaredBroken => "DeclaredBroken",
            Self::JobsFailed => "JobsFailed",
            Self::Held => "Held",
            Self::Operator => "Operator",
            Self::SwapHigh => "SwapHigh",
            Self::FilesystemReadOnly => "FilesystemReadOnly",
            Self::OomKills => "OomKills",
            Self::LinkSlow => "LinkSlow",
            Self::ProbeUnknown { .. } => "ProbeUnknown",
            Self::CallbackFailed => "CallbackFailed",
        }
    }

    /// Returns the category of this reason.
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
            | Self::LinkSlow
            | Self::CallbackFailed => ReasonClass::Host,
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

/// The reason why a worker is retired.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, strum::Display)]
pub enum RetiredReason {
    /// An operator retired the worker.
    Operator,
    /// The worker reached a reuse limit.
    Spent,
    /// The worker's agent did not reconnect in time.
    Lost,
    /// The holder or its job declared that the worker must not be reused.
    DoNotReuse,
    /// The worker's agent gave it up, and may register it again.
    Departed,
}

impl RetiredReason {
    /// Returns `true` if the worker's own agent may register it again.
    pub const fn allows_return(self) -> bool {
        matches!(self, Self::Lost | Self::Departed)
    }
}
