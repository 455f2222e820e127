//! Defines the Prometheus metrics. Each replica has one registry.
//!
//! Counters are incremented when a call completes or an event is applied. Gauges are refreshed when they are scraped.
//! Label values are fixed strings, the IDs of existing pools and replicas, or a bounded number of names of teams, steps
//! and probes. They never identify a worker, job or agent.
//!
//! | Prefix | Subject |
//! |---|---|
//! | `grpc_server_` | gRPC calls |
//! | `remuda_` | calls and pools |
//! | `remuda_raft_` | replication, including the metrics that `raft/` and its log record themselves |
//!
//! Every replica counts applied events, but only the replica that handles a call counts that call. The help text of
//! each counter says how to aggregate it across replicas.
//!
//! # Invariants
//! * Names follow Prometheus conventions: they end with the unit, if any, followed by `_total` for counters. The
//!   encoder adds both.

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
use crate::transport::connection_limit::ClientConnections;

mod calls;
mod limits;
mod methods;
mod pools;
mod replication;
#[cfg(test)]
mod tests;

use calls::CallMetrics;
pub use calls::OpenWatch;
use limits::LimitMetrics;
use pools::PoolMetrics;
use replication::ReplicationMetrics;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CheckName {
    check: &'static str,
}

/// All metrics of a replica.
pub struct Metrics {
    registry: Mutex<Registry>,
    calls: CallMetrics,
    pools: PoolMetrics,
    replication: ReplicationMetrics,
    health: Family<CheckName, Gauge>,
    backs_up_to_another_disk: Gauge,
    log_lines_lost: Counter,
    connections: ClientConnections,
    limits: LimitMetrics,
}

impl Default for Metrics {
    fn default() -> Self {
        Self::new()
    }
}

impl Metrics {
    /// Creates and registers the metrics, with all values at zero.
    pub fn new() -> Self {
        let calls = CallMetrics::default();
        let pools = PoolMetrics::default();
        let replication = ReplicationMetrics::default();
        let mut registry = Registry::default();
        let log_lines_lost = Counter::default();
        calls.register(&mut registry);
        let ours = registry.sub_registry_with_prefix("remuda");
        let build_info = Family::<_, Gauge>::default();
        build_info.get_or_create(&[("version", env!("CARGO_PKG_VERSION"))]).set(1);
        ours.register("build_info", per_replica_help("Always 1. The label gives the running version"), build_info);
        pools.register(ours);
        let connections = ClientConnections::default();
        connections.register(ours, per_replica_help);
        let limits = LimitMetrics::default();
        limits.register(ours);
        let lost = per_replica_help("Log lines that were lost because writing to standard error was too slow");
        ours.register("log_lines_lost", lost, log_lines_lost.clone());
        let health: Family<CheckName, Gauge> = Family::default();
        let checks = "Checks of the cluster's health: 0 passed, 1 warning, 2 failed. Only the leader reports them: \
            aggregate by max";
        ours.register("health", checks, health.clone());
        let backs_up_to_another_disk = Gauge::default();
        let help = "1 if this replica writes its backups to another file system than its data, otherwise 0: aggregate \
            by max";
        ours.register("backups_on_another_disk", help, backs_up_to_another_disk.clone());
        replication.register(registry.sub_registry_with_prefix("remuda_raft"));
        Self {
            registry: Mutex::new(registry),
            calls,
            pools,
            replication,
            health,
            backs_up_to_another_disk,
            log_lines_lost,
            connections,
            limits,
        }
    }

    /// Returns the count of the client port's connections.
    pub(crate) fn connections(&self) -> ClientConnections {
        self.connections.clone()
    }

    /// Registers the metrics of replication and of the log, and records which pools exist.
    pub fn attach(&self, node: &Node) {
        node.read(|state| self.pools.track_pools(state));

        let mut registry = self.registry.lock();
        let raft = registry.sub_registry_with_prefix("remuda_raft");
        node.metrics().register(raft);
        node.log().metrics().register(raft);
    }

    /// Returns the text of all metrics, for generating the reference manual. Each metric has one series with empty
    /// labels.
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
        // The encoder omits families that have no series, so create one for each.
        metrics.calls.create_empty_series();
        metrics.pools.create_empty_series();
        metrics.replication.create_empty_series();
        metrics.health.get_or_create_owned(&CheckName::default());
        metrics
    }

    /// Encodes all metrics in the OpenMetrics text format.
    pub fn text(&self) -> String {
        let mut text = String::new();
        let registry = self.registry.lock();
        self.log_lines_lost.inc_by(remuda_daemon::log::lines_lost().saturating_sub(self.log_lines_lost.get()));
        self.limits.refresh();
        // Writing to a string does not fail.
        let _ = prometheus_client::encoding::text::encode(&mut text, &registry);
        text
    }

    /// Counts the start of a gRPC call.
    pub(crate) fn count_call(&self, path: &str) {
        self.calls.count_call(path);
    }

    /// Counts a call without an access token.
    pub(crate) fn count_anonymous_call(&self, path: &str) {
        self.calls.count_anonymous_call(path);
    }

    /// Records the status code and duration of a completed gRPC call.
    pub(crate) fn count_answer(&self, path: &str, code: tonic::Code, duration: Duration) {
        self.calls.count_answer(path, code, duration);
    }

    /// Records the result and duration of a completed call to acquire a worker.
    pub(crate) fn count_acquire(&self, pool: &PoolId, result: &'static str, duration: Duration) {
        self.pools.count_acquire(pool, result, duration);
    }

    /// Counts a committed command that the state machine refused, by command and reason.
    pub(crate) fn count_refusal(&self, command: &str, refusal: &Refusal) {
        self.calls.count_refusal(command, refusal);
    }

    /// Counts a call that the named quota or limit refused.
    pub(crate) fn count_limit_refusal(&self, limit: String) {
        self.limits.count(limit);
    }

    /// Returns the gauge of the connections that this replica has open to agents.
    pub(crate) fn relayed_connections(&self) -> prometheus_client::metrics::gauge::Gauge {
        self.limits.relayed_connections.clone()
    }

    /// Counts a proposal that failed in replication.
    pub(crate) fn count_failed_proposal(&self, error: &ProposeError) {
        self.replication.count_failed_proposal(error);
    }

    /// Records the duration of each step in an agent's report on cleaning a worker (a receipt).
    ///
    /// The cleaning's result is counted by [`Self::count_event`] instead, because only the event says whether the
    /// cleaning followed a lease.
    pub(crate) fn count_receipt(&self, receipt: &ReceiptView<'_>, _verdict: &Verdict) {
        self.pools.count_receipt(receipt);
    }

    /// Counts lease renewals that this replica has proposed to the Raft log.
    pub(crate) fn count_renewals(&self, count: usize) {
        self.calls.count_renewals(count);
    }

    /// Sets the gauge of agent sessions that have stopped sending heartbeats.
    pub(crate) fn set_silent_agents(&self, count: usize) {
        self.calls.set_silent_agents(count);
    }

    /// Counts a mass silence, in which too many agent sessions stopped sending heartbeats at once.
    pub(crate) fn count_mass_silence(&self) {
        self.calls.count_mass_silence();
    }

    /// Counts a watch stream of the given kind as open until the returned guard is dropped.
    pub(crate) fn open_watch(&self, kind: &str) -> OpenWatch {
        self.calls.open_watch(kind)
    }

    /// Updates the pool metrics with an event that the state machine has produced.
    pub(crate) fn count_event(&self, event: &Event) {
        self.pools.count_event(event);
    }

    /// Replaces the reported severities of the cluster health checks. `checks` is empty if this replica is not the
    /// leader.
    pub(crate) fn set_health(&self, checks: impl Iterator<Item = (&'static str, i64)>) {
        // Hold the lock so that a scrape cannot see a partial update.
        let _registry = self.registry.lock();
        self.health.clear();
        for (check, severity) in checks {
            self.health.get_or_create_owned(&CheckName { check }).set(severity);
        }
    }

    /// Reports whether this replica's backups are on another file system than its data.
    pub(crate) fn set_backup_location(&self, is_on_another_disk: bool) {
        self.backs_up_to_another_disk.set(i64::from(is_on_another_disk));
    }

    /// Updates the gauges from the Raft node and the replicated state.
    pub fn refresh(&self, node: &Node) {
        self.refresh_for_scrape(node, true, true);
    }

    /// Updates the gauges, and leaves out those of pools unless this replica's state `is_current`. Queries take the
    /// maximum over all replicas, so one outdated value would override the correct ones.
    pub(crate) fn refresh_for_scrape(&self, node: &Node, is_current: bool, accepts_leases: bool) {
        // Hold the lock so that a concurrent scrape cannot see a partial update.
        let _registry = self.registry.lock();
        self.replication.refresh(node);
        self.pools.refresh(node, is_current, accepts_leases);
    }
}

/// Creates a histogram for call latencies, with buckets from half a millisecond to a minute.
fn call_latency_histogram() -> Histogram {
    Histogram::new(exponential_buckets(0.000_5, 2.0, 18))
}

/// Creates a histogram for work that agents do, with buckets from a millisecond to nine minutes.
fn agent_work_histogram() -> Histogram {
    Histogram::new(exponential_buckets(0.001, 2.0, 20))
}

/// Creates a histogram for waits, with buckets from a millisecond to more than the longest permitted wait of a day.
/// They are narrower above nine minutes, where an estimate that is off by a factor of two would mislead.
fn wait_histogram() -> Histogram {
    let long_waits = [10, 12, 15, 20, 30, 45, 60, 90, 120, 180, 240, 360, 480, 720, 1_080, 1_500];
    Histogram::new(exponential_buckets(0.001, 2.0, 20).chain(long_waits.map(|minutes| f64::from(minutes * 60))))
}

/// Creates a histogram for the durations of jobs, with buckets from a second to a day and a half.
fn job_histogram() -> Histogram {
    Histogram::new(exponential_buckets(1.0, 2.0, 18))
}

/// Builds the help text of a metric that has the same value on every replica, because each one applies every event.
fn cluster_wide_help(description: &str) -> String {
    format!("{description}. Every replica reports the whole cluster: aggregate by max, not by sum")
}

/// Builds the help text of a metric for which each replica reports only its own share.
fn per_replica_help(description: &str) -> String {
    format!("{description}. Each replica reports only its own part: aggregate by sum")
}

fn saturating_i64(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}
