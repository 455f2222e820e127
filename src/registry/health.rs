//! Health in numbers: what is measured of a host, and the bounds that a pool sets.
//!
//! Invariants
//! * What has a bound and was not measured is missed; whether it was missed before stays.
//! * A measure without a bound is never missed.
//! * With a margin of zero the past makes no difference.
//!
//! Never here: floating point; what a verdict does to a worker.

use serde::{Deserialize, Serialize};

use crate::failure_policy::MissedThresholds;

mod measure;

pub use measure::Measure;

/// Bounds of health; a measure whose bound is set must be in the receipt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Thresholds {
    /// Free bytes on the disk of the roots.
    pub disk_free_bytes_min: Option<u64>,
    /// Free share of that disk, in permille.
    pub disk_free_permille_min: Option<u64>,
    /// Free share of its inodes, in permille.
    pub inodes_free_permille_min: Option<u64>,
    /// Available memory in bytes.
    pub memory_available_bytes_min: Option<u64>,
    /// CPU pressure now (some), in hundredths of a percent.
    pub cpu_pressure_centipercent_max: Option<u64>,
    /// Runnable tasks now per CPU, in permille.
    pub runnable_per_cpu_permille_max: Option<u64>,
    /// Distance of the host's wall clock from the leader's, in milliseconds.
    pub clock_skew_ms_max: Option<u64>,
    /// Memory pressure now (some), in hundredths of a percent.
    pub memory_pressure_centipercent_max: Option<u64>,
    /// IO pressure now (some), in hundredths of a percent.
    pub io_pressure_centipercent_max: Option<u64>,
    /// Used share of the swap space, in permille.
    pub swap_used_permille_max: Option<u64>,
    /// 0: the roots' file system must be writable. 1: it may be read-only.
    pub read_only_max: Option<u64>,
    /// Processes that the host's kernel killed for lack of memory since the worker was last accepted.
    pub oom_kills_host_max: Option<u64>,
    /// Of them, those in the worker's own groups.
    pub oom_kills_worker_max: Option<u64>,
    /// Time to a replica and back, in milliseconds.
    pub round_trip_ms_max: Option<u64>,
    /// By how much of its bound a measure that missed it must pass it, in permille.
    pub recovery_margin_permille: u32,
}

/// What was measured, in whole numbers; `None` was not measured.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Measures {
    /// See [`Thresholds::disk_free_bytes_min`].
    pub disk_free_bytes: Option<u64>,
    /// See [`Thresholds::disk_free_permille_min`].
    pub disk_free_permille: Option<u64>,
    /// See [`Thresholds::inodes_free_permille_min`]; 1000 where the file system does not count inodes.
    pub inodes_free_permille: Option<u64>,
    /// See [`Thresholds::memory_available_bytes_min`].
    pub memory_available_bytes: Option<u64>,
    /// See [`Thresholds::cpu_pressure_centipercent_max`].
    pub cpu_pressure_centipercent: Option<u64>,
    /// See [`Thresholds::memory_pressure_centipercent_max`].
    pub memory_pressure_centipercent: Option<u64>,
    /// See [`Thresholds::io_pressure_centipercent_max`].
    pub io_pressure_centipercent: Option<u64>,
    /// See [`Thresholds::runnable_per_cpu_permille_max`].
    pub runnable_per_cpu_permille: Option<u64>,
    /// Load average of one minute, in permille; never judged: it still speaks of the job that has ended.
    pub load1_permille: Option<u64>,
    /// See [`Thresholds::clock_skew_ms_max`]: the least that it can be.
    pub clock_skew_ms: Option<u64>,
    /// How much larger it can be, for people.
    pub clock_skew_uncertainty_ms: Option<u64>,
    /// See [`Thresholds::swap_used_permille_max`]; 0 where there is no swap space.
    pub swap_used_permille: Option<u64>,
    /// See [`Thresholds::read_only_max`].
    pub read_only: Option<u64>,
    /// See [`Thresholds::oom_kills_host_max`].
    pub oom_kills_host: Option<u64>,
    /// See [`Thresholds::oom_kills_worker_max`].
    pub oom_kills_worker: Option<u64>,
    /// See [`Thresholds::round_trip_ms_max`].
    pub round_trip_ms: Option<u64>,
}

/// What comes of comparing measures with thresholds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Assessment {
    /// The first measure that is not as it must be.
    pub(crate) first: Option<Miss>,
    /// All that must pass their bounds by the margin from now on.
    pub(crate) missed: MissedThresholds,
}

/// A measure that is not as it must be.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Miss {
    /// Which.
    pub(crate) measure: Measure,
    /// It is not in the receipt.
    pub(crate) unmeasured: bool,
    /// In words, for people.
    pub(crate) words: String,
}

impl Measures {
    /// What was measured of this, if it was.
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
    /// The bound of this, if it has one.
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

    /// Compares measures with these thresholds, for a worker that missed some `before`.
    pub(crate) fn assess(&self, measures: &Measures, before: MissedThresholds) -> Assessment {
        let (mut first, mut missed) = (None, MissedThresholds::default());
        for measure in Measure::ALL {
            let Some(bound) = self.bound(measure, before) else { continue };
            let (name, side) = (measure.name(), measure.side());
            let miss = match measures.of(measure) {
                None => {
                    missed.set(measure, before.has(measure));
                    Some((true, format!("{name} was not measured")))
                }
                Some(measured) => {
                    let misses = !side.keeps(measured, bound);
                    missed.set(measure, misses);
                    let because = if self.of(measure) == Some(bound) { "" } else { " again" };
                    misses.then(|| (false, format!("{name} {measured}, wanted {} {bound}{because}", side.words())))
                }
            };
            if let (None, Some((unmeasured, words))) = (&first, miss) {
                first = Some(Miss { measure, unmeasured, words });
            }
        }
        Assessment { first, missed }
    }
}

impl Default for Thresholds {
    /// Disk 256 MiB and 2 %, inodes 2 %, memory 64 MiB, a writable file system; the rest is measured and not judged,
    /// because a default would do harm: pressure and swap still speak of the job that has ended, the leader's clock may
    /// itself be wrong and then all workers would be, and how many kills or how slow a link are too much, only the
    /// pool's owner knows. 10 % of margin is more than free space and memory move by themselves between two looks.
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
