//! A metric family whose series are grouped by pool, so that they can be removed with their pool.
//!
//! Series are identified by typed keys, which become label text only during a scrape. Updating an existing series
//! therefore allocates nothing.

use std::fmt;
use std::sync::Arc;

use hashbrown::HashMap;
use parking_lot::Mutex;
use prometheus_client::encoding::{EncodeMetric, MetricEncoder};
use prometheus_client::metrics::{MetricType, TypedMetric};
use remuda_registry::PoolId;

/// The names and values of a series' labels, other than `pool`.
pub(super) type Labels = Vec<(&'static str, String)>;

/// The series of each pool. A pool has only a few in each family, so they are searched linearly.
type SeriesByPool<K, M> = HashMap<PoolId, Vec<(K, M)>>;

/// A family with one metric `M` for each pool and key `K`. Clones share their series.
#[derive(Debug, Clone)]
pub(super) struct PoolFamily<K, M> {
    series: Arc<Mutex<SeriesByPool<K, M>>>,
    new_metric: fn() -> M,
    labels: fn(&K) -> Labels,
}

impl<K: PartialEq, M> PoolFamily<K, M> {
    /// Creates an empty family. `labels` must give different keys different labels.
    pub(super) fn new(new_metric: fn() -> M, labels: fn(&K) -> Labels) -> Self {
        Self { series: Arc::default(), new_metric, labels }
    }

    /// Calls `update` with the metric of this pool and key, which is created if necessary.
    pub(super) fn update<T>(&self, pool: &PoolId, key: K, update: impl FnOnce(&M) -> T) {
        let mut by_pool = self.series.lock();
        if let Some((_, metric)) = by_pool.get(pool).and_then(|series| series.iter().find(|(known, _)| *known == key)) {
            update(metric);
            return;
        }

        let metric = (self.new_metric)();
        update(&metric);
        by_pool.entry(pool.clone()).or_default().push((key, metric));
    }

    /// Removes all series of a pool.
    pub(super) fn remove(&self, pool: &PoolId) {
        self.series.lock().remove(pool);
    }

    /// Removes the series of every pool for which `keep` returns `false`.
    pub(super) fn retain(&self, keep: impl Fn(&PoolId) -> bool) {
        self.series.lock().retain(|pool, _| keep(pool));
    }
}

impl<K: Clone, M: Clone + EncodeMetric + TypedMetric> EncodeMetric for PoolFamily<K, M> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        // Copy the handles, so that the task that applies entries does not wait while the text is written.
        let by_pool = self.series.lock().clone();
        for (pool, series) in by_pool {
            for (key, metric) in series {
                let mut labels = vec![("pool", pool.to_string())];
                labels.extend((self.labels)(&key));
                metric.encode(encoder.encode_family(&labels)?)?;
            }
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        M::TYPE
    }

    fn is_empty(&self) -> bool {
        self.series.lock().is_empty()
    }
}
