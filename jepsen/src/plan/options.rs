//! The options of one run, and the form in which they are stored for a replay.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use super::faults::Family;
use super::schedule::PlannedFault;

/// The mix of clients in a run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Workload {
    /// A mix of the other workloads.
    #[default]
    Mixed,
    /// Clients acquire, renew, return and read.
    Lease,
    /// More clients than workers, so that the pool is empty and acquires queue.
    Pool,
    /// Clients that crash mid-call and resend the same request to another replica.
    Retry,
    /// Clients that follow each return until the worker is clean.
    Cycle,
    /// Watchers that disconnect and resume at other replicas, sometimes from far back.
    Watch,
    /// Operators that cordon, drain and maintain workers while other clients use them.
    Drain,
    /// Stale reads at every replica.
    FollowerRead,
    /// Adds teams that compete in a pool with `share_by`, a limit and `make_way`.
    Share,
    /// Adds holders of lease-only workers, whose leases are taken away while they write to a resource.
    Handover,
}

impl Workload {
    /// Returns `true` if the workload can run with faults of this family. The holders of `handover` have no account,
    /// and need the current feature level and a single log.
    pub(crate) fn supports(self, family: Family) -> bool {
        self != Self::Handover || !matches!(family, Family::Access | Family::Upgrade | Family::Restore)
    }
}

/// The options of one run.
#[derive(Debug, Clone)]
pub(crate) struct Options {
    /// The run's name, such as `quick`, `full` or a fault family.
    pub(crate) name: String,
    /// Whether this is a full run rather than a quick one.
    pub(crate) full: bool,
    /// Whether the run continues after its schedule until it has met its requirements.
    pub(crate) extends: bool,
    /// Whether those requirements include minimum numbers of calls.
    pub(crate) minimum_calls: bool,
    /// The seed for all random choices.
    pub(crate) seed: u64,
    /// The `remuda` executable under test.
    pub(crate) remuda: Option<PathBuf>,
    /// The executable of the earlier release that an upgrade run starts with.
    pub(crate) earlier: Option<PathBuf>,
    /// The directory in which runs are stored.
    pub(crate) store: PathBuf,
    /// The faults to inject, in order.
    pub(crate) schedule: Vec<PlannedFault>,
    /// The number of concurrent clients.
    pub(crate) clients: u64,
    /// The number of replicas.
    pub(crate) replicas: u64,
    /// The client workload.
    pub(crate) workload: Workload,
}

impl Options {
    /// Returns `true` if the schedule contains a fault of this family.
    pub(crate) fn has(&self, family: Family) -> bool {
        self.schedule.iter().any(|planned| planned.fault.family() == family)
    }

    /// Returns `true` if the run includes the health scenarios and the lifecycle scripts. They need the current failure
    /// policy, which an upgrade starts without, and a single log, which a restore replaces. The `handover` workload
    /// leaves their CPU time to its holders.
    pub(crate) fn has_scenarios(&self) -> bool {
        !self.has(Family::Upgrade) && !self.has(Family::Restore) && self.workload != Workload::Handover
    }
}

/// The options that are stored with a run so that it can be replayed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct StoredOptions {
    /// The seed for all random choices.
    pub(crate) seed: u64,
    /// The `remuda` executable under test.
    pub(crate) remuda: PathBuf,
    /// The executable of the earlier release, if the run was an upgrade.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) earlier: Option<PathBuf>,
    /// Whether this was a full run rather than a quick one.
    pub(crate) full: bool,
    /// The number of concurrent clients.
    pub(crate) clients: u64,
    /// The number of replicas.
    pub(crate) replicas: u64,
    /// The client workload.
    #[serde(default)]
    pub(crate) workload: Workload,
    /// The faults that were scheduled.
    pub(crate) schedule: Vec<PlannedFault>,
    /// The name of the enabled planted bug, or an empty string.
    pub(crate) mutant: String,
}

impl StoredOptions {
    /// Returns the options to store for a run of the executable `remuda`.
    pub(crate) fn new(options: &Options, remuda: &Path) -> Self {
        let Options { seed, full, clients, replicas, workload, .. } = *options;
        let remuda = remuda.to_owned();
        let earlier = options.earlier.clone();
        let schedule = options.schedule.clone();
        Self { seed, remuda, earlier, full, clients, replicas, workload, schedule, mutant: planted() }
    }

    /// Returns the options for replaying the run into the directory `store`.
    pub(crate) fn again(self, store: PathBuf, minimum_calls: bool) -> Result<Options> {
        ensure!(self.mutant == planted(), "this run had a bug planted: set REMUDA_MUTANT={}", self.mutant);
        let Self { seed, remuda, earlier, full, clients, replicas, workload, schedule, .. } = self;
        let name = "replay".to_owned();
        let remuda = Some(remuda);
        Ok(Options {
            name,
            full,
            extends: !full,
            minimum_calls,
            seed,
            remuda,
            earlier,
            store,
            schedule,
            clients,
            replicas,
            workload,
        })
    }
}

/// Returns the name of the planted bug that the environment enables, or an empty string.
fn planted() -> String {
    std::env::var("REMUDA_MUTANT").unwrap_or_default()
}
