//! Metrics for Prometheus, one registry per replica.
//!
//! Counters are moved where things happen: by calls as they are answered, and by events as they are applied. Gauges are
//! set when they are asked for. No worker, job or agent is a label: only words of this program and ids of pools.
//!
//! ```text
//!   grpc_server_…      calls            \
//!   remuda_…           calls, pools      } registered here        remuda_raft_…  replication, and what raft/ and its log
//!                                       /                                        measure themselves
//! ```
//!
//! Applied events are counted by every replica, answered calls only by the one that answers. The help of each counter
//! says how to add up the replicas' values.
//!
//! Invariants
//! * Names are those of Prometheus: a unit at the end where there is one, `_total` after it for counters (the encoder
//!   writes both).
//!
//! Never here: decisions; the state's own statistics, which are replicated.

use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use remuda_registry::plan::ReceiptView;
use remuda_registry::refusal::Refusal;
use remuda_registry::worker::Verdict;
use remuda_registry::{Event, PoolId};

use crate::raft::Node;
use crate::raft::log::LogMetrics;
use crate::raft::metrics::RaftMetrics;
use crate::raft::propose::ProposeError;

mod calls;
mod methods;
mod pools;
mod replication;
#[cfg(test)]
mod tests;

use calls::Calls;
pub use calls::OpenWatch;
use pools::Pools;
use replication::Replication;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CheckName {
    check: &'static str,
}

/// All metrics of a replica.
pub struct Metrics {
    registry: Mutex<Registry>,
    calls: Calls,
    pools: Pools,
    replication: Replication,
    health: Family<CheckName, Gauge>,
    log_lines_lost: Counter,
}

impl Default for Metrics {
    fn default() -> Self {
        Self::new()
    }
}

impl Metrics {
    /// Metrics at zero.
    pub fn new() -> Self {
        let (calls, pools, replication) = (Calls::default(), Pools::default(), Replication::default());
        let (mut registry, log_lines_lost) = (Registry::default(), Counter::default());
        calls.register(&mut registry);
        let ours = registry.sub_registry_with_prefix("remuda");
        pools.register(ours);
        let lost = of_own("Log lines that were lost because standard error did not take them in time");
        ours.register("log_lines_lost", lost, log_lines_lost.clone());
        let health: Family<CheckName, Gauge> = Family::default();
        let checks = "Checks of the cluster's health: 0 passed, 1 warning, 2 failed. Only the leader reports them: aggregate by max";
        ours.register("health", checks, health.clone());
        replication.register(registry.sub_registry_with_prefix("remuda_raft"));
        Self { registry: Mutex::new(registry), calls, pools, replication, health, log_lines_lost }
    }

    /// Registers the metrics of replication and of the log.
    pub fn attach(&self, node: &Node) {
        let mut registry = self.registry.lock();
        let raft = registry.sub_registry_with_prefix("remuda_raft");
        node.metrics().register(raft);
        node.log().metrics().register(raft);
    }

    /// All metrics of a running replica, for the reference: each with one series, whose labels are empty.
    pub fn catalogue() -> String {
        Self::complete().text()
    }

    fn complete() -> Self {
        let metrics = Self::new();
        {
            let mut registry = metrics.registry.lock();
            let raft = registry.sub_registry_with_prefix("remuda_raft");
            RaftMetrics::default().register(raft);
            LogMetrics::default().register(raft);
        }
        // Families without a series are left out of the text.
        metrics.calls.begin_series();
        metrics.pools.begin_series();
        metrics.replication.begin_series();
        metrics.health.get_or_create_owned(&CheckName::default());
        metrics
    }

    /// All metrics in the OpenMetrics text format.
    pub fn text(&self) -> String {
        let (mut text, registry) = (String::new(), self.registry.lock());
        self.log_lines_lost.inc_by(remuda_daemon::log::lines_lost().saturating_sub(self.log_lines_lost.get()));
        // Writing to a string does not fail.
        let _ = prometheus_client::encoding::text::encode(&mut text, &registry);
        text
    }

    /// Counts the begin of a call.
    pub fn count_call(&self, path: &str) {
        self.calls.count_call(path);
    }

    /// Counts a call without an access token.
    pub fn count_anonymous_call(&self, path: &str) {
        self.calls.count_anonymous_call(path);
    }

    /// Counts the end of a call.
    pub fn count_answer(&self, path: &str, code: tonic::Code, took: Duration) {
        self.calls.count_answer(path, code, took);
    }

    /// Counts an answered acquire.
    pub fn count_acquire(&self, pool: &PoolId, result: &'static str, took: Duration) {
        self.pools.count_acquire(pool, result, took);
    }

    /// Counts a command that the registry refused.
    pub fn count_refusal(&self, command: &str, refusal: &Refusal) {
        self.calls.count_refusal(command, refusal);
    }

    /// Counts a proposal that failed in replication.
    pub fn count_failed_proposal(&self, error: &ProposeError) {
        self.replication.count_failed_proposal(error);
    }

    /// Counts the verdict on a cleaning receipt.
    pub fn count_receipt(&self, receipt: &ReceiptView<'_>, verdict: &Verdict) {
        self.pools.count_receipt(receipt, verdict);
    }

    /// Counts proposed renewals.
    pub fn count_renewals(&self, count: usize) {
        self.calls.count_renewals(count);
    }

    /// Sets the number of silent sessions.
    pub fn set_silent_agents(&self, count: usize) {
        self.calls.set_silent_agents(count);
    }

    /// Counts that too many sessions fell silent at once.
    pub fn count_mass_silence(&self) {
        self.calls.count_mass_silence();
    }

    /// Counts an open stream until the guard is dropped.
    pub fn open_watch(&self, kind: &str) -> OpenWatch {
        self.calls.open_watch(kind)
    }

    /// Counts an applied event.
    pub fn count_event(&self, event: &Event) {
        self.pools.count_event(event);
    }

    /// Sets the severity of each check of the cluster's health; none where this replica does not lead.
    pub fn set_health(&self, checks: impl Iterator<Item = (&'static str, i64)>) {
        // No scrape falls between the old values and the new.
        let _registry = self.registry.lock();
        self.health.clear();
        for (check, severity) in checks {
            self.health.get_or_create_owned(&CheckName { check }).set(severity);
        }
    }

    /// Reads the gauges from the node and the state.
    pub fn refresh(&self, node: &Node) {
        self.replication.refresh(node);
        self.pools.refresh(node);
    }
}

/// Buckets from half a millisecond to a minute: what callers wait for.
fn calls_histogram() -> Histogram {
    Histogram::new(exponential_buckets(0.000_5, 2.0, 18))
}

/// Buckets from a millisecond to nine minutes: what agents do.
fn long_histogram() -> Histogram {
    Histogram::new(exponential_buckets(0.001, 2.0, 20))
}

/// The help of a metric that is the same on every replica, since each applies everything.
fn of_all(what: &str) -> String {
    format!("{what}. Every replica reports the whole cluster: aggregate by max, not by sum")
}

/// The help of a metric of which each replica has its own part.
fn of_own(what: &str) -> String {
    format!("{what}. Each replica reports only its own part: aggregate by sum")
}

fn signed(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}
