//! The target of a cleaning run, and conversions for the durations in plans and receipts.

use std::time::Duration;

use crate::host::WorkerPaths;

/// The worker and job that a cleaning run cleans up.
#[derive(Debug, Clone)]
pub struct Target {
    /// The worker's paths.
    pub roots: WorkerPaths,
    /// The cleaning run's fencing token. Leases with a higher epoch are newer than the run, and are not touched.
    pub run: u64,
    /// The ID of the job to clean up after, or an empty string if there was none.
    pub job: String,
    /// The epoch of that job's lease, or zero if there was none.
    pub epoch: u64,
}

/// Converts a protobuf duration, returning `default` if it is missing or negative.
pub(crate) fn duration_or(duration: Option<&prost_types::Duration>, default: Duration) -> Duration {
    duration.and_then(|duration| Duration::try_from(*duration).ok()).unwrap_or(default)
}

/// Converts a duration to its protobuf form.
pub(crate) fn duration_to_proto(duration: Duration) -> prost_types::Duration {
    duration.try_into().unwrap_or(prost_types::Duration { seconds: i64::MAX, nanos: 0 })
}
