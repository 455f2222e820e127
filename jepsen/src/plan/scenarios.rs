//! The health scenarios, and the acceptance criteria that a run exercises.
//!
//! Each scenario has a small pool of its own and one client, so it can break its workers without disturbing the main
//! workload or another scenario. A real agent serves these pools on a host whose health the harness controls
//! (`cluster/health_host.rs`). The clients (`workload/client/scenarios.rs`) record what they broke and when, and
//! `checker/acceptance.rs` compares that with the log.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use super::pools::pool_of;
use super::value_name;

/// The value of `lease.max` in the pool of [`Scenario::LeaseRules`].
pub(crate) const LEASE_MAX: Duration = Duration::from_secs(2);
/// The value of `faults.worker_jobs`: this many failed jobs in a row can quarantine a worker.
pub(crate) const QUARANTINE_STREAK: u32 = 2;

const POOL_PREFIX: &str = "health-";

/// A situation that one client produces repeatedly in a pool of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Scenario {
    /// The host has too many runnable tasks when a worker is returned.
    Cpu,
    /// The host has too little memory when a worker is returned.
    Memory,
    /// The host has too little disk space when a worker is returned.
    Disk,
    /// The probed service responds with an error when a worker is returned.
    Probe,
    /// The probed service does not respond when a worker is returned.
    Timeout,
    /// A cleaning hook fails in every attempt.
    Hook,
    /// The probed service is down until the probe has failed on the whole pool, and then comes back.
    Outage,
    /// A real job leaves files and a background process behind.
    Leftovers,
    /// A holder returns its worker under another job id, and renews its lease past `lease.max`.
    LeaseRules,
    /// Every job fails.
    FailingJobs,
    /// Most jobs fail on one worker while its neighbor succeeds.
    Outlier,
}

impl Scenario {
    /// Returns every scenario.
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        Self::value_variants().iter().copied()
    }

    /// Returns the scenario whose pool contains `worker`, or `None` for a worker of another pool.
    pub(crate) fn of_worker(worker: &str) -> Option<Self> {
        Self::from_str(pool_of(worker).strip_prefix(POOL_PREFIX)?, false).ok()
    }

    /// Returns the id of the scenario's pool.
    pub(crate) fn pool(self) -> String {
        format!("{POOL_PREFIX}{}", value_name(self))
    }

    /// Returns the ids of the workers in the scenario's pool. An agent requires them to be unique across its pools.
    pub(crate) fn workers(self) -> Vec<String> {
        let count = match self {
            Self::LeaseRules => 1,
            Self::Outage => 3,
            _ => 2,
        };
        (1..=count).map(|number| format!("{}-{number}", value_name(self))).collect()
    }

    /// Returns the resource names of those workers.
    pub(crate) fn worker_names(self) -> Vec<String> {
        self.workers().iter().map(|worker| format!("pools/{}/workers/{worker}", self.pool())).collect()
    }
}

/// An acceptance criterion of returning a worker to its pool. A run reports how often it exercised each one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Criterion {
    /// A holder returned its worker.
    Return,
    /// A return with the wrong job id was refused while the lease was live.
    WrongJobId,
    /// The files that a job left in its working and temporary directories were removed.
    ArtifactCleanup,
    /// The background process that a job left was killed.
    LeftoverProcesses,
    /// A worker was rejected because of its CPU load.
    CpuThreshold,
    /// A worker was rejected because it had too little memory.
    MemoryThreshold,
    /// A worker was rejected because it had too little disk space.
    DiskThreshold,
    /// A worker was rejected because a probed service responded with an error.
    ServiceProbe,
    /// A worker was rejected because its health check timed out.
    CheckTimeout,
    /// An unhealthy worker was sent to Maintenance.
    Maintenance,
    /// A worker went through Busy, Cleaning, Ready and Available.
    StateSequence,
    /// A return began under one leader and ended, once, under another.
    AtomicUpdate,
    /// A failed cleaning was repeated, and its worker was then taken out of service instead of being offered.
    Rollback,
    /// A watcher received the event of a state change.
    Event,
    /// A pool's return metrics were compared with the log.
    ReturnMetrics,
    /// A renewal was cut short by `lease.max`.
    LeaseMax,
    /// A worker that was returned with `do_not_reuse` was retired.
    DoNotReuse,
    /// A probe failed on a whole pool, and all of its workers came back without an operator.
    ProbeOutage,
    /// Every worker of a pool failed enough jobs in a row for a quarantine, and stayed in service.
    AllJobsFail,
    /// A quarantined worker came back without an operator.
    Quarantine,
}

impl Criterion {
    /// Returns every criterion.
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        Self::value_variants().iter().copied()
    }
}

/// How often each criterion was exercised.
pub(crate) type CriterionCounts = BTreeMap<Criterion, u64>;
