//! Records the results of benchmark operations by name: how many succeeded, how long they took and why others failed.
//!
//! Latencies are stored in an HDR histogram with three significant digits, from one microsecond to one hour, so memory
//! use does not depend on the number of operations. The histogram only includes successes; failures are counted by
//! reason. In an open loop, an operation that delays others shows up in their latencies, because these count from when
//! each call was due.

use std::collections::BTreeMap;
use std::time::Duration;

use hdrhistogram::Histogram;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The longest latency that the histogram can record. It is far above the timeout of any call.
const MAX_LATENCY: Duration = Duration::from_secs(3_600);
/// The precision of the histogram. With three significant digits, a percentile is off by at most 0.1%.
const SIGNIFICANT_DIGITS: u8 = 3;

/// A thread-safe recorder of latencies and failures, grouped by operation name.
#[derive(Debug, Default)]
pub struct Tally {
    series: Mutex<BTreeMap<String, OperationStats>>,
}

#[derive(Debug)]
struct OperationStats {
    took: Histogram<u64>,
    failed: BTreeMap<String, u64>,
}

impl OperationStats {
    fn new() -> Self {
        let longest = duration_to_micros(MAX_LATENCY);
        let took = Histogram::new_with_bounds(1, longest, SIGNIFICANT_DIGITS)
            .expect("the histogram's constant bounds are valid");
        Self { took, failed: BTreeMap::new() }
    }
}

fn duration_to_micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

impl Tally {
    /// Records a successful operation and its latency.
    pub fn succeeded(&self, name: &str, latency: Duration) {
        // A latency outside the histogram's range is clamped to that range.
        self.update_operation_stats(name, |series| series.took.saturating_record(duration_to_micros(latency).max(1)));
    }

    /// Records a failed operation and the reason for the failure.
    pub fn failed(&self, name: &str, reason: &str) {
        self.update_operation_stats(name, |series| match series.failed.get_mut(reason) {
            Some(count) => *count += 1,
            None => {
                series.failed.insert(reason.to_owned(), 1);
            }
        });
    }

    /// Returns the number of successful operations recorded under `name` so far.
    pub fn count(&self, name: &str) -> u64 {
        self.series.lock().get(name).map_or(0, |series| series.took.len())
    }

    /// Returns a summary for each operation name. `time` is the duration of the run, from which throughput is computed.
    pub fn summaries(&self, time: Duration) -> Vec<Summary> {
        self.series.lock().iter().map(|(name, series)| Summary::new(name, series, time)).collect()
    }

    fn update_operation_stats(&self, name: &str, change: impl FnOnce(&mut OperationStats)) {
        let mut all = self.series.lock();
        match all.get_mut(name) {
            Some(series) => change(series),
            None => change(all.entry(name.to_owned()).or_insert_with(OperationStats::new)),
        }
    }
}

/// The statistics of all operations with the same name.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Summary {
    /// The name of the operation.
    pub operation: String,
    /// The number of operations that succeeded.
    pub succeeded: u64,
    /// The number of operations that failed, by reason.
    pub failed: BTreeMap<String, u64>,
    /// The duration of the run in seconds.
    pub seconds: f64,
    /// The number of successful operations per second.
    pub per_second: f64,
    /// The latency of the successful operations, or `None` if none succeeded.
    pub latency: Option<Latency>,
}

/// The latency distribution of an operation, in microseconds.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Latency {
    /// The minimum latency.
    pub min_us: u64,
    /// The mean latency.
    pub mean_us: f64,
    /// The median latency.
    pub p50_us: u64,
    /// The 90th percentile latency.
    pub p90_us: u64,
    /// The 99th percentile latency.
    pub p99_us: u64,
    /// The 99.9th percentile latency.
    pub p999_us: u64,
    /// The maximum latency.
    pub max_us: u64,
}

impl Summary {
    fn new(name: &str, stats: &OperationStats, time: Duration) -> Self {
        let succeeded = stats.took.len();
        let seconds = time.as_secs_f64();
        Self {
            operation: name.to_owned(),
            succeeded,
            failed: stats.failed.clone(),
            seconds,
            // The conversion is exact, because benchmark counts are far below 2^53.
            per_second: if seconds > 0.0 { succeeded as f64 / seconds } else { 0.0 },
            latency: (succeeded > 0).then(|| Latency::new(&stats.took)),
        }
    }

    /// Returns the total number of failed operations across all reasons.
    pub fn failures(&self) -> u64 {
        self.failed.values().sum()
    }
}

impl Latency {
    fn new(latencies: &Histogram<u64>) -> Self {
        Self {
            min_us: latencies.min(),
            mean_us: latencies.mean(),
            p50_us: latencies.value_at_quantile(0.5),
            p90_us: latencies.value_at_quantile(0.9),
            p99_us: latencies.value_at_quantile(0.99),
            p999_us: latencies.value_at_quantile(0.999),
            max_us: latencies.max(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn near(value: u64, wanted: u64) -> bool {
        value.abs_diff(wanted) * 1_000 <= wanted
    }

    #[test]
    fn percentiles_match_the_recorded_latencies() {
        let tally = Tally::default();
        for micros in (1..=10_000).rev() {
            tally.succeeded("x", Duration::from_micros(micros));
        }
        let summaries = tally.summaries(Duration::from_secs(4));
        let [summary] = summaries.as_slice() else { panic!("{summaries:?}") };
        assert_eq!((summary.succeeded, summary.seconds, summary.per_second), (10_000, 4.0, 2_500.0));
        let latency = summary.latency.unwrap();
        assert!(near(latency.p50_us, 5_000) && near(latency.p90_us, 9_000), "{latency:?}");
        assert!(near(latency.p99_us, 9_900) && near(latency.p999_us, 9_990), "{latency:?}");
        assert!(latency.min_us == 1 && near(latency.max_us, 10_000), "{latency:?}");
        assert!((latency.mean_us - 5_000.5).abs() < 5.0, "{latency:?}");
    }

    #[test]
    fn rare_slow_calls_affect_p999_but_not_p50() {
        let tally = Tally::default();
        for number in 0..1_000 {
            tally.succeeded("x", Duration::from_millis(if number % 100 == 0 { 500 } else { 2 }));
        }
        let latency = tally.summaries(Duration::from_secs(1))[0].latency.unwrap();
        assert!(near(latency.p50_us, 2_000) && near(latency.p999_us, 500_000), "{latency:?}");
    }

    #[test]
    fn failures_are_counted_by_reason_and_excluded_from_percentiles() {
        let tally = Tally::default();
        tally.failed("x", "A");
        assert_eq!(tally.summaries(Duration::from_secs(1))[0].latency, None);
        tally.failed("x", "A");
        tally.failed("x", "B");
        tally.succeeded("x", Duration::from_micros(7));
        tally.succeeded("y", Duration::ZERO);
        let summaries = tally.summaries(Duration::from_secs(1));
        assert_eq!(summaries[0].failed, BTreeMap::from([("A".into(), 2), ("B".into(), 1)]));
        assert_eq!((summaries[0].failures(), summaries[0].succeeded, tally.count("x")), (3, 1, 1));
        assert_eq!(summaries[0].latency.map(|latency| latency.max_us), Some(7));
        assert_eq!((summaries[1].operation.as_str(), summaries[1].failures()), ("y", 0));
    }

    #[test]
    fn clamps_latencies_to_the_histogram_range() {
        let tally = Tally::default();
        tally.succeeded("x", Duration::ZERO);
        tally.succeeded("x", MAX_LATENCY * 5);
        let summaries = tally.summaries(Duration::ZERO);
        let latency = summaries[0].latency.unwrap();
        assert!(latency.min_us == 1 && near(latency.max_us, duration_to_micros(MAX_LATENCY)), "{latency:?}");
        assert_eq!(summaries[0].per_second, 0.0);
    }
}
