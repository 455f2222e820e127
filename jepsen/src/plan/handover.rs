//! The `handover` workload, which takes leases of lease-only workers away from live holders.
//!
//! It tests this rule: unless a holder is paused or cut off, it has stopped before its resource is cleaned.
//!
//! ```text
//!   remuda acquire -- WRITER ──"write EPOCH"──┐
//!                                             ├──> one FIFO ──> details.jsonl ──> checker/handover.rs
//!   the pool's clean hook ─────"reset RUN"────┘
//! ```
//!
//! Each way of ending a lease has a pool with one worker, which stands for one resource (`cluster/resources.rs`). One
//! client per pool starts the holders and ends their leases (`workload/client/revoker.rs`).

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use super::pools::pool_of;
use super::value_name;

const POOL_PREFIX: &str = "handover-";

/// A way in which the cluster takes a lease from its holder.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Revocation {
    /// An operator stops the job.
    Stop,
    /// An operator puts the worker into maintenance immediately.
    MaintenanceNow,
    /// An operator drains the worker immediately.
    DrainNow,
    /// A drain reaches its deadline.
    DrainDeadline,
    /// The lease reaches `lease.max`.
    LeaseMax,
    /// A scheduler returns the worker by its job, without saying that the work has stopped.
    ReturnByJob,
}

impl Revocation {
    /// Returns every way of taking a lease.
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        Self::value_variants().iter().copied()
    }

    /// Returns the way in which the leases of `worker` are taken, or `None` for a worker of another workload.
    pub(crate) fn of_worker(worker: &str) -> Option<Self> {
        Self::from_str(pool_of(worker).strip_prefix(POOL_PREFIX)?, false).ok()
    }

    /// Returns the id of the pool whose leases are taken this way. It is also the id of the pool's only worker.
    pub(crate) fn pool(self) -> String {
        format!("{POOL_PREFIX}{}", value_name(self))
    }

    /// Returns the resource name of that worker.
    pub(crate) fn worker(self) -> String {
        format!("pools/{0}/workers/{0}", self.pool())
    }
}
