//! Exports each pool's replicated [`Statistics`] as metrics: how often cleaning a worker after a lease succeeds and how
//! long it takes, how many health checks succeed, and how often workers are reused.
//!
//! `remuda pool stats`, the console and the demo read the same counters. They cover the pool's whole life and are equal
//! on all replicas that have applied the same entries, even after a restart or a snapshot.

use std::fmt;

use parking_lot::Mutex;
use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::{MetricType, TypedMetric};
use prometheus_client::registry::Registry;
use remuda_registry::statistics::{BUCKETS_MS, Durations, Statistics};
use remuda_registry::{JobTotals, Millis};

use super::{PoolLabel, millis_to_seconds};
use crate::metrics::cluster_wide_help;
use crate::util::metrics::register;

/// The `pool` label and one other.
pub(super) type TwoLabels = [(&'static str, String); 2];
pub(super) type FloatGauge = Gauge<f64, std::sync::atomic::AtomicU64>;

/// The metric families that are copied from each pool's statistics during a scrape.
#[derive(Default)]
pub(super) struct StatisticsMetrics {
    returns: Family<TwoLabels, Counter>,
    health_checks: Family<TwoLabels, Counter>,
    return_seconds: Family<PoolLabel, StoredHistogram>,
    return_latency: Family<TwoLabels, FloatGauge>,
    jobs: Family<TwoLabels, Counter>,
    leases: Family<PoolLabel, Counter>,
    leases_reused: Family<PoolLabel, Counter>,
}

impl StatisticsMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        register!(registry, cluster_wide_help, {
            "pool_returns" = self.returns, "Returns since the pool was created, by result: SUCCEEDED or FAILED";
            "pool_health_checks" = self.health_checks,
                "Health checks of returns since the pool was created, by result: PASSED or FAILED";
            "pool_return" in Seconds = self.return_seconds, "Duration of the returns since the pool was created";
            "pool_return_latency" in Seconds = self.return_latency,
                "Return latency as `remuda pool stats` shows it, by statistic: p50, p99 or max";
            "leases" = self.leases, "Leases granted since the pool was created";
            "leases_reused" = self.leases_reused, "Leases granted on a worker that had been leased before";
            "jobs" = self.jobs, "Ended jobs, by result: SUCCEEDED, FAILED, STOPPED, LOST or EXPIRED";
        });
    }

    /// Creates series in each family, so that the family appears in the generated reference manual.
    pub(super) fn create_empty_series(&self) {
        let mut statistics = Statistics::default();
        statistics.took.count(Millis(0));
        self.add_pool(&PoolLabel::default(), &statistics, true);
        self.add_latency(&PoolLabel::default(), &statistics);
        self.add_jobs(&PoolLabel::default(), JobTotals::default());
    }

    pub(super) fn clear(&self) {
        self.returns.clear();
        self.health_checks.clear();
        self.return_seconds.clear();
        self.return_latency.clear();
        self.jobs.clear();
        self.leases.clear();
        self.leases_reused.clear();
    }

    /// Exports a pool's `statistics`. The pool must have no series yet. Counters are created even if they are zero, so
    /// that Prometheus sees the first failure as an increase. The large histogram is left out until the pool has had
    /// a lease or `has_workers`.
    pub(super) fn add_pool(&self, pool: &PoolLabel, statistics: &Statistics, has_workers: bool) {
        for (family, result, count) in [
            (&self.returns, "SUCCEEDED", statistics.returns_succeeded),
            (&self.returns, "FAILED", statistics.returns_failed),
            (&self.health_checks, "PASSED", statistics.receipts_accepted),
            (&self.health_checks, "FAILED", statistics.receipts_unhealthy),
        ] {
            family.get_or_create(&pool.and("result", result)).inc_by(count);
        }
        self.leases.get_or_create(pool).inc_by(statistics.leases);
        self.leases_reused.get_or_create(pool).inc_by(statistics.leases_reused);

        if has_workers || statistics.leases > 0 {
            self.return_seconds.get_or_create(pool).0.lock().clone_from(&statistics.took);
        }
    }

    /// Exports the counters of a pool's ended jobs, which must have no series yet.
    pub(super) fn add_jobs(&self, pool: &PoolLabel, totals: JobTotals) {
        let JobTotals { succeeded, failed, stopped, lost, expired } = totals;
        let results =
            [("SUCCEEDED", succeeded), ("FAILED", failed), ("STOPPED", stopped), ("LOST", lost), ("EXPIRED", expired)];
        for (result, count) in results {
            self.jobs.get_or_create(&pool.and("result", result)).inc_by(count);
        }
    }

    /// Exports the gauges of a pool's return latency.
    pub(super) fn add_latency(&self, pool: &PoolLabel, statistics: &Statistics) {
        for (statistic, permille) in [("p50", 500), ("p99", 990), ("max", 1_000)] {
            if let Some(latency) = statistics.took.permille(permille) {
                self.return_latency.get_or_create(&pool.and("statistic", statistic)).set(millis_to_seconds(latency));
            }
        }
    }
}

/// A histogram whose buckets were counted by the state machine.
#[derive(Debug, Default)]
struct StoredHistogram(Mutex<Durations>);

impl TypedMetric for StoredHistogram {
    const TYPE: MetricType = MetricType::Histogram;
}

impl EncodeMetric for StoredHistogram {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let durations = self.0.lock();
        let bounds = BUCKETS_MS.iter().map(|bound| millis_to_seconds(Millis(*bound))).chain([f64::INFINITY]);
        // There are no stored buckets until the first return has ended.
        let counts = durations.buckets.iter().copied().chain(std::iter::repeat(0));
        let buckets: Vec<_> = bounds.zip(counts).collect();

        encoder.encode_histogram::<NoLabelSet>(millis_to_seconds(durations.sum), durations.count, &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        Self::TYPE
    }
}
