//! Health measurements of a host, and the thresholds that a pool sets for them. All values are integers, so that every
//! replica compares them identically.
//!
//! # Invariants
//!
//! * A measurement that has a threshold but is missing fails the check, and stays in the missed set only if it was
//!   there before.
//! * A measurement without a threshold never fails.
//! * With a recovery margin of zero, earlier misses have no effect.

use serde::{Deserialize, Serialize};

use crate::model::failure_policy::MissedThresholds;

mod measure;

pub use measure::Measure;

/// A pool's health thresholds. A cleaning receipt must include each measurement that has a threshold.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Thresholds {
    /// The minimum free space in bytes on the disk that holds the worker's directories.
    pub disk_free_bytes_min: Option<u64>,
    /// The minimum free share of the worker's disk, in permille.
    pub disk_free_permille_min: Option<u64>,
    /// The minimum share of free inodes on the worker's disk, in permille.
    pub inodes_free_permille_min: Option<u64>,
    /// The minimum available memory in bytes.
    pub memory_available_bytes_min: Option<u64>,
    /// The maximum current CPU pressure (PSI `some`), in hundredths of a percent.
    pub cpu_pressure_centipercent_max: Option<u64>,
    /// The maximum number of runnable tasks per CPU, in permille.
    pub runnable_per_cpu_permille_max: Option<u64>,
    /// The maximum difference between the host's wall clock and the leader's, in milliseconds.
    pub clock_skew_ms_max: Option<u64>,
    /// The maximum current memory pressure (PSI `some`), in hundredths of a percent.
    pub memory_pressure_centipercent_max: Option<u64>,
    /// The maximum current IO pressure (PSI `some`), in hundredths of a percent.
    pub io_pressure_centipercent_max: Option<u64>,
    /// The maximum used share of swap space, in permille.
    pub swap_used_permille_max: Option<u64>,
    /// Whether the worker's file system may be read-only: 0 requires it to be writable, and 1 allows either.
    pub read_only_max: Option<u64>,
    /// The maximum number of OOM kills on the host since the worker last passed its checks.
    pub oom_kills_host_max: Option<u64>,
    /// The maximum number of OOM kills in the worker's own cgroups since it last passed its checks.
    pub oom_kills_worker_max: Option<u64>,
    /// The maximum round-trip time to a replica, in milliseconds.
    pub round_trip_ms_max: Option<u64>,
    /// The margin by which a measurement must clear a threshold that it missed before, in permille of the threshold.
    pub recovery_margin_permille: u32,
}

/// The health measurements of a host. `None` means that a value was not measured.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Measures {
    /// The free disk space in bytes. See [`Thresholds::disk_free_bytes_min`].
    pub disk_free_bytes: Option<u64>,
    /// The free share of the disk. See [`Thresholds::disk_free_permille_min`].
    pub disk_free_permille: Option<u64>,
    /// The share of free inodes, or 1000 if the file system does not count inodes. See
    /// [`Thresholds::inodes_free_permille_min`].
    pub inodes_free_permille: Option<u64>,
    /// The available memory in bytes. See [`Thresholds::memory_available_bytes_min`].
    pub memory_available_bytes: Option<u64>,
    /// The CPU pressure. See [`Thresholds::cpu_pressure_centipercent_max`].
    pub cpu_pressure_centipercent: Option<u64>,
    /// The memory pressure. See [`Thresholds::memory_pressure_centipercent_max`].
    pub memory_pressure_centipercent: Option<u64>,
    /// The IO pressure. See [`Thresholds::io_pressure_centipercent_max`].
    pub io_pressure_centipercent: Option<u64>,
    /// The runnable tasks per CPU. See [`Thresholds::runnable_per_cpu_permille_max`].
    pub runnable_per_cpu_permille: Option<u64>,
    /// The one-minute load average, in permille. It has no threshold, because it still reflects the job that just
    /// ended.
    pub load1_permille: Option<u64>,
    /// A lower bound on the clock skew. See [`Thresholds::clock_skew_ms_max`].
    pub clock_skew_ms: Option<u64>,
    /// The amount by which the real skew may exceed `clock_skew_ms`, for display only.
    pub clock_skew_uncertainty_ms: Option<u64>,
    /// The used share of swap space, or 0 if there is none. See [`Thresholds::swap_used_permille_max`].
    pub swap_used_permille: Option<u64>,
    /// 1 if the worker's file system is read-only, otherwise 0. See [`Thresholds::read_only_max`].
    pub read_only: Option<u64>,
    /// The number of OOM kills on the host. See [`Thresholds::oom_kills_host_max`].
    pub oom_kills_host: Option<u64>,
    /// The number of OOM kills in the worker's cgroups. See [`Thresholds::oom_kills_worker_max`].
    pub oom_kills_worker: Option<u64>,
    /// The round-trip time to a replica. See [`Thresholds::round_trip_ms_max`].
    pub round_trip_ms: Option<u64>,
}

/// The result of comparing measurements with thresholds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HealthAssessment {
    /// The first measurement that failed, if any.
    pub(crate) first: Option<MissedMeasurement>,
    /// The health thresholds that the worker has missed. It must pass them by the pool's recovery margin to count as
    /// healthy again.
    pub(crate) missed: MissedThresholds,
}

/// A measurement that is missing or outside its threshold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MissedMeasurement {
    /// The measurement that failed.
    pub(crate) measure: Measure,
    /// Whether the measurement is missing from the cleaning receipt.
    pub(crate) unmeasured: bool,
    /// A description of the failure, which is stored as evidence.
    pub(crate) description: String,
}

impl Measures {
    /// Returns the value of `measure`, or `None` if it was not measured.
    pub const fn of(&self, measure: Measure) -> Option<u64> {
        match measure {
            Measure::DiskFreeBytes => self.disk_free_bytes,
            Measure::DiskFreePermille => self.disk_free_permille,
            Measure::InodesFreePermille => self.inodes_free_permille,
            Measure::MemoryAvailableBytes => self.memory_available_bytes,
            Measure::CpuPressure => self.cpu_pressure_centipercent,
            Measure::RunnablePerCpu => self.runnable_per_cpu_permille,
            Measure::ClockSkew => self.clock_skew_ms,
            Measure::MemoryPressure => self.memory_pressure_centipercent,
            Measure::IoPressure => self.io_pressure_centipercent,
            Measure::SwapUsed => self.swap_used_permille,
            Measure::ReadOnly => self.read_only,
            Measure::OomKillsHost => self.oom_kills_host,
            Measure::OomKillsWorker => self.oom_kills_worker,
            Measure::RoundTrip => self.round_trip_ms,
        }
    }
}

impl Thresholds {
    /// Returns the threshold for `measure`, if it has one.
    pub const fn of(&self, measure: Measure) -> Option<u64> {
        match measure {
            Measure::DiskFreeBytes => self.disk_free_bytes_min,
            Measure::DiskFreePermille => self.disk_free_permille_min,
            Measure::InodesFreePermille => self.inodes_free_permille_min,
            Measure::MemoryAvailableBytes => self.memory_available_bytes_min,
            Measure::CpuPressure => self.cpu_pressure_centipercent_max,
            Measure::RunnablePerCpu => self.runnable_per_cpu_permille_max,
            Measure::ClockSkew => self.clock_skew_ms_max,
            Measure::MemoryPressure => self.memory_pressure_centipercent_max,
            Measure::IoPressure => self.io_pressure_centipercent_max,
            Measure::SwapUsed => self.swap_used_permille_max,
            Measure::ReadOnly => self.read_only_max,
            Measure::OomKillsHost => self.oom_kills_host_max,
            Measure::OomKillsWorker => self.oom_kills_worker_max,
            Measure::RoundTrip => self.round_trip_ms_max,
        }
    }

    /// Returns `true` if every measurement that has a threshold is present and within it.
    pub fn are_met_by(&self, measures: &Measures) -> bool {
        self.assess_health(measures, MissedThresholds::default()).first.is_none()
    }

    /// Compares health measurements with these thresholds. The thresholds in `missed_before`, which the worker missed
    /// earlier, must be passed by the recovery margin.
    pub(crate) fn assess_health(&self, measures: &Measures, missed_before: MissedThresholds) -> HealthAssessment {
        let mut first = None;
        let mut missed = MissedThresholds::default();
        for measure in Measure::ALL {
            let Some(bound) = self.effective_threshold(measure, missed_before) else { continue };
            let name = measure.name();
            let side = measure.threshold_kind();
            let miss = match measures.of(measure) {
                None => {
                    missed.set(measure, missed_before.has(measure));
                    Some((true, format!("{name} was not measured")))
                }
                Some(measured) => {
                    let misses = !side.is_within(measured, bound);
                    missed.set(measure, misses);
                    let because = if self.of(measure) == Some(bound) { "" } else { " again" };
                    misses
                        .then(|| (false, format!("{name} {measured}, wanted {} {bound}{because}", side.description())))
                }
            };

            if let (None, Some((unmeasured, description))) = (&first, miss) {
                first = Some(MissedMeasurement { measure, unmeasured, description });
            }
        }
        HealthAssessment { first, missed }
    }
}

impl Default for Thresholds {
    /// Returns the defaults: 256 MiB and 2% of free disk space, 2% of free inodes, 64 MiB of memory and a writable file
    /// system.
    ///
    /// The other measurements have no default threshold, because any default would do harm. Pressure and swap still
    /// reflect the job that just ended. The leader's own clock may be wrong, which would fail every worker. Only the
    /// pool's owner knows how many OOM kills or how slow a link are acceptable. The 10% recovery margin exceeds the
    /// normal drift of free space and memory between two checks.
    fn default() -> Self {
        Self {
            disk_free_bytes_min: Some(256 << 20),
            disk_free_permille_min: Some(20),
            inodes_free_permille_min: Some(20),
            memory_available_bytes_min: Some(64 << 20),
            cpu_pressure_centipercent_max: None,
            runnable_per_cpu_permille_max: None,
            clock_skew_ms_max: None,
            memory_pressure_centipercent_max: None,
            io_pressure_centipercent_max: None,
            swap_used_permille_max: None,
            read_only_max: Some(0),
            oom_kills_host_max: None,
            oom_kills_worker_max: None,
            round_trip_ms_max: None,
            recovery_margin_permille: 100,
        }
    }
}

#[cfg(test)]
mod tests;
