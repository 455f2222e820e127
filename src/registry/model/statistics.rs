//! The counters behind a pool's four headline metrics: how often a worker return (the cleaning of a worker for reuse)
//! succeeds, how long it takes, how often health checks pass, and how often workers are reused.
//!
//! Only returns that follow a lease are counted. Idle checks and the cleaning of a worker that joined or reconnected
//! are not. Below feature level 6, the counters of receipts include those cleanings too.
//!
//! # Invariants
//!
//! * Counters only grow.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::event::ReturnResult;
use crate::model::worker::Verdict;
use crate::time::Millis;

/// The upper bounds of the duration histogram's buckets, in milliseconds. One additional bucket is unbounded.
pub const BUCKETS_MS: [u64; 26] = [
    1, 2, 5, 10, 20, 35, 50, 75, 100, 150, 200, 300, 500, 750, 1_000, 1_500, 2_000, 3_000, 5_000, 10_000, 20_000,
    30_000, 60_000, 120_000, 300_000, 600_000,
];

/// The cumulative counters of one pool.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Statistics {
    /// The number of leases granted.
    pub leases: u64,
    /// The number of leases granted on a worker that had been leased before.
    pub leases_reused: u64,
    /// The number of returns (cleanings of a worker for reuse) that have begun.
    pub returns_begun: u64,
    /// The number of worker returns whose cleaning succeeded.
    pub returns_succeeded: u64,
    /// The number of worker returns that ended in Maintenance or Lost.
    pub returns_failed: u64,
    /// The number of failed returns by reason, which is a maintenance reason without its details, or `Lost`.
    pub returns_failed_by_reason: BTreeMap<String, u64>,
    /// The number of cleaning reports (receipts) that showed a clean and healthy worker. Below feature level 6, it
    /// includes the reports of cleanings that only had to stop the job.
    pub receipts_accepted: u64,
    /// The number of receipts with a failed step or a missing observation.
    pub receipts_unclean: u64,
    /// The number of receipts with a failed measurement or probe.
    pub receipts_unhealthy: u64,
    /// The histogram of how long finished worker returns took.
    pub took: Durations,
}

/// A histogram of durations.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Durations {
    /// The number of durations recorded.
    pub count: u64,
    /// The sum of all durations.
    pub sum: Millis,
    /// The longest duration.
    pub max: Millis,
    /// The count in each bucket of [`BUCKETS_MS`] and in the final unbounded bucket. Empty until a duration is
    /// recorded.
    pub buckets: Vec<u64>,
}

impl Durations {
    /// Records one duration.
    pub fn count(&mut self, took: Millis) {
        self.buckets.resize(BUCKETS_MS.len() + 1, 0);
        let bucket = BUCKETS_MS.partition_point(|bound| *bound < took.0);
        self.buckets[bucket] += 1;
        self.count += 1;
        self.sum = Millis(self.sum.0.saturating_add(took.0));
        self.max = self.max.max(took);
    }

    /// Estimates the quantile `quantile_permille`, given in permille, as the upper bound of its bucket, capped at the
    /// longest duration. Returns `None` if the histogram is empty.
    pub fn permille(&self, quantile_permille: u64) -> Option<Millis> {
        let wanted = (self.count * quantile_permille).div_ceil(1_000).max(1);
        let mut seen = 0;
        let bucket = self.buckets.iter().position(|in_bucket| {
            seen += in_bucket;
            seen >= wanted
        })?;
        let bound = BUCKETS_MS.get(bucket).map_or(self.max, |bound| Millis(*bound));
        Some(bound.min(self.max))
    }
}

impl Statistics {
    /// Counts the worker returns (cleanings of workers for reuse) that are still in progress.
    pub fn returns_open(&self) -> u64 {
        self.returns_begun - self.returns_succeeded - self.returns_failed
    }

    /// Counts a cleaning receipt as accepted, unclean or unhealthy, according to its verdict.
    pub(crate) fn record_receipt(&mut self, verdict: &Verdict) {
        match verdict {
            Verdict::Clean | Verdict::Stopped => self.receipts_accepted += 1,
            Verdict::Unclean(_) => self.receipts_unclean += 1,
            Verdict::Unhealthy(_) => self.receipts_unhealthy += 1,
            Verdict::TimedOut | Verdict::Replaced | Verdict::Lost | Verdict::Overtaken => {}
        }
    }

    /// Adds the result and duration of a finished worker return (the cleaning of a worker for reuse) to the pool's
    /// statistics.
    pub(crate) fn record_return_end(&mut self, result: &ReturnResult, took: Millis) {
        self.took.count(took);
        let failure = match result {
            ReturnResult::Clean | ReturnResult::Spent | ReturnResult::NotReused | ReturnResult::Diverted(_) => None,
            // Leave out the details, so that the number of counters stays bounded.
            ReturnResult::Failed(reason) => Some(reason.name()),
            ReturnResult::Lost => Some("Lost"),
        };
        match failure {
            None => self.returns_succeeded += 1,
            Some(reason) => {
                self.returns_failed += 1;
                *self.returns_failed_by_reason.entry(reason.to_owned()).or_default() += 1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_capped_by_bucket_and_maximum() {
        let mut durations = Durations::default();
        assert_eq!(durations.permille(500), None);
        for took in 1..=100 {
            durations.count(Millis(took));
        }
        assert_eq!(durations.permille(500), Some(Millis(50)));
        assert_eq!(durations.permille(990), Some(Millis(100)));
        durations.count(Millis(10_000_000));
        assert_eq!(durations.permille(1_000), Some(Millis(10_000_000)));
    }
}
