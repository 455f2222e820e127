//! The measurements that can have a threshold, with their names, maintenance reasons and threshold directions.
//!
//! # Invariants
//!
//! * A measurement's bit number never changes, because it is stored in the state.

use crate::model::worker::MaintenanceReason;

/// A measurement that can have a threshold. The discriminant is its bit in the stored
/// [`MissedThresholds`](crate::model::failure_policy::MissedThresholds), so it must never change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Measure {
    /// Free disk space, from [`Measures::disk_free_bytes`](super::Measures::disk_free_bytes).
    DiskFreeBytes = 0,
    /// The free share of the disk, from [`Measures::disk_free_permille`](super::Measures::disk_free_permille).
    DiskFreePermille = 1,
    /// The share of free inodes, from [`Measures::inodes_free_permille`](super::Measures::inodes_free_permille).
    InodesFreePermille = 2,
    /// Available memory, from [`Measures::memory_available_bytes`](super::Measures::memory_available_bytes).
    MemoryAvailableBytes = 3,
    /// CPU pressure, from [`Measures::cpu_pressure_centipercent`](super::Measures::cpu_pressure_centipercent).
    CpuPressure = 4,
    /// Runnable tasks per CPU, from
    /// [`Measures::runnable_per_cpu_permille`](super::Measures::runnable_per_cpu_permille).
    RunnablePerCpu = 5,
    /// Clock skew, from [`Measures::clock_skew_ms`](super::Measures::clock_skew_ms).
    ClockSkew = 6,
    /// Memory pressure, from [`Measures::memory_pressure_centipercent`](super::Measures::memory_pressure_centipercent).
    MemoryPressure = 7,
    /// IO pressure, from [`Measures::io_pressure_centipercent`](super::Measures::io_pressure_centipercent).
    IoPressure = 8,
    /// Swap usage, from [`Measures::swap_used_permille`](super::Measures::swap_used_permille).
    SwapUsed = 9,
    /// Whether the file system is read-only, from [`Measures::read_only`](super::Measures::read_only).
    ReadOnly = 10,
    /// OOM kills on the host, from [`Measures::oom_kills_host`](super::Measures::oom_kills_host).
    OomKillsHost = 11,
    /// OOM kills in the worker, from [`Measures::oom_kills_worker`](super::Measures::oom_kills_worker).
    OomKillsWorker = 12,
    /// The round-trip time to a replica, from [`Measures::round_trip_ms`](super::Measures::round_trip_ms).
    RoundTrip = 13,
}

/// Whether a threshold is a minimum or a maximum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ThresholdKind {
    /// The measurement must be at or above the threshold.
    AtLeast {
        /// The highest value that the measurement can have, which caps the threshold when it is raised by the recovery
        /// margin.
        max: u64,
    },
    /// The measurement must be at or below the threshold.
    AtMost,
}

impl Measure {
    /// All measurements in evaluation order. The first one that fails determines the maintenance reason.
    pub const ALL: [Self; 14] = [
        Self::ReadOnly,
        Self::DiskFreeBytes,
        Self::DiskFreePermille,
        Self::InodesFreePermille,
        Self::MemoryAvailableBytes,
        Self::OomKillsWorker,
        Self::OomKillsHost,
        Self::SwapUsed,
        Self::CpuPressure,
        Self::MemoryPressure,
        Self::IoPressure,
        Self::RunnablePerCpu,
        Self::ClockSkew,
        Self::RoundTrip,
    ];

    /// Returns the measurement's name, including its unit.
    pub const fn name(self) -> &'static str {
        match self {
            Self::DiskFreeBytes => "disk free bytes",
            Self::DiskFreePermille => "disk free permille",
            Self::InodesFreePermille => "inodes free permille",
            Self::MemoryAvailableBytes => "memory available bytes",
            Self::CpuPressure => "cpu pressure centipercent",
            Self::RunnablePerCpu => "runnable per cpu permille",
            Self::ClockSkew => "clock skew ms",
            Self::MemoryPressure => "memory pressure centipercent",
            Self::IoPressure => "io pressure centipercent",
            Self::SwapUsed => "swap used permille",
            Self::ReadOnly => "read only",
            Self::OomKillsHost => "oom kills host",
            Self::OomKillsWorker => "oom kills worker",
            Self::RoundTrip => "round trip ms",
        }
    }

    /// Returns the maintenance reason for a worker that misses this measurement's threshold.
    pub(crate) const fn reason(self) -> MaintenanceReason {
        match self {
            Self::DiskFreeBytes | Self::DiskFreePermille => MaintenanceReason::DiskLow,
            Self::InodesFreePermille => MaintenanceReason::InodesLow,
            Self::MemoryAvailableBytes => MaintenanceReason::MemoryLow,
            Self::CpuPressure | Self::RunnablePerCpu | Self::MemoryPressure | Self::IoPressure => {
                MaintenanceReason::LoadHigh
            }
            Self::ClockSkew => MaintenanceReason::ClockSkew,
            Self::SwapUsed => MaintenanceReason::SwapHigh,
            Self::ReadOnly => MaintenanceReason::FilesystemReadOnly,
            Self::OomKillsHost | Self::OomKillsWorker => MaintenanceReason::OomKills,
            Self::RoundTrip => MaintenanceReason::LinkSlow,
        }
    }

    pub(crate) const fn threshold_kind(self) -> ThresholdKind {
        match self {
            Self::DiskFreeBytes | Self::MemoryAvailableBytes => ThresholdKind::AtLeast { max: u64::MAX },
            Self::DiskFreePermille | Self::InodesFreePermille => ThresholdKind::AtLeast { max: 1_000 },
            Self::CpuPressure
            | Self::RunnablePerCpu
            | Self::ClockSkew
            | Self::MemoryPressure
            | Self::IoPressure
            | Self::SwapUsed
            | Self::ReadOnly
            | Self::OomKillsHost
            | Self::OomKillsWorker
            | Self::RoundTrip => ThresholdKind::AtMost,
        }
    }

    pub(crate) const fn bit(self) -> u32 {
        1 << self as u8
    }
}

impl ThresholdKind {
    pub(crate) fn is_within(self, measured: u64, bound: u64) -> bool {
        match self {
            Self::AtLeast { .. } => measured >= bound,
            Self::AtMost => measured <= bound,
        }
    }

    /// Makes the threshold `bound` stricter by the recovery margin, for a worker that missed it before. It rounds in
    /// the strict direction, so that the margin affects small thresholds too.
    pub(crate) fn apply_recovery_margin(self, bound: u64, margin_permille: u32) -> u64 {
        let bound = u128::from(bound);
        let margin = u128::from(margin_permille);
        let strict = match self {
            Self::AtLeast { .. } => (bound * (1_000 + margin)).div_ceil(1_000),
            Self::AtMost => bound * 1_000_u128.saturating_sub(margin) / 1_000,
        };
        let strict = u64::try_from(strict).unwrap_or(u64::MAX);
        match self {
            Self::AtLeast { max } => strict.min(max).max(u64::try_from(bound).unwrap_or(max)),
            Self::AtMost => strict,
        }
    }

    pub(crate) const fn description(self) -> &'static str {
        match self {
            Self::AtLeast { .. } => "at least",
            Self::AtMost => "at most",
        }
    }
}
