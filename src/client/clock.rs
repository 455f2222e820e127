//! The client's two clocks: an estimate of log time, which is the clock that the leader records in the Raft log, and
//! the local `CLOCK_BOOTTIME`, which times leases.
//!
//! Log time never runs faster than real time. The estimate is the log time in the last response plus the time elapsed
//! since, so it lags by at most the latency of that response. After an election it can be ahead by as long as log time
//! was stalled. A `not_after` deadline derived from it is therefore late at worst, and never in the past. The exception
//! is a paused virtual machine, which does not notice that time has passed. If the cluster then rejects a request as
//! too old, the client fetches the log time again.
//!
//! Neither clock depends on the wall clock.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};

/// The clock that keeps running while the machine is suspended.
#[cfg(target_os = "linux")]
const BOOT_CLOCK: ClockId = ClockId::Boottime;
/// The clock that keeps running while the machine is suspended. On macOS, `CLOCK_MONOTONIC` does.
#[cfg(not(target_os = "linux"))]
const BOOT_CLOCK: ClockId = ClockId::Monotonic;

/// Limits for the clocks.
mod limits {
    use std::time::Duration;

    /// The maximum age of a response whose timestamp is used to estimate the cluster's clock. This keeps the drift
    /// between the two machines' clocks negligible.
    pub(super) const MAX_CLOCK_SAMPLE_AGE: Duration = Duration::from_secs(30);
    /// The longest timeout, 30 years. Longer timeouts are clamped to it so that deadlines do not overflow.
    pub(super) const MAX_TIMEOUT: Duration = Duration::from_secs(30 * 365 * 86_400);
}

/// Estimates log time, the clock that the leader records in the Raft log, from the timestamps in the cluster's
/// responses.
#[derive(Debug, Default)]
pub(crate) struct LogClock {
    /// The cluster's timestamp in the most recent response, in milliseconds, and the local instant at which that
    /// response arrived.
    last: Mutex<Option<(u64, BootInstant)>>,
}

impl LogClock {
    /// Records the cluster's timestamp from a response that arrived at `at`. Ignores zero, which means that the replica
    /// does not know the cluster's time.
    pub(crate) fn record_log_time(&self, log_time_ms: u64, at: BootInstant) {
        if log_time_ms > 0 {
            *self.last.lock() = Some((log_time_ms, at));
        }
    }

    /// Discards the estimate of the cluster's clock, after it has turned out to be wrong.
    pub(crate) fn discard_estimate(&self) {
        *self.last.lock() = None;
    }

    /// Returns the estimated time on the cluster's clock at the local instant `at`, in milliseconds, or `None` if there
    /// has been no recent response.
    pub(crate) fn now(&self, at: BootInstant) -> Option<u64> {
        let (last, when) = (*self.last.lock())?;
        let since = at.left(when);
        (since <= limits::MAX_CLOCK_SAMPLE_AGE).then(|| last.saturating_add(saturating_millis(since)))
    }
}

/// Returns the deadline of a timeout that starts now. A timeout that would overflow the clock is clamped to 30 years.
pub(crate) fn deadline_after(timeout: Duration) -> Instant {
    Instant::now() + timeout.min(limits::MAX_TIMEOUT)
}

pub(crate) fn saturating_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// A point in time on the `CLOCK_BOOTTIME` clock. Unlike [`Instant`], this clock keeps running while the machine is
/// suspended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct BootInstant(Duration);

impl BootInstant {
    /// Returns the current instant.
    pub fn now() -> Self {
        let now = clock_gettime(BOOT_CLOCK);
        let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
        let nanos = u32::try_from(now.tv_nsec).unwrap_or(0);
        Self(Duration::new(seconds, nanos))
    }

    /// Returns the instant that is `duration` after this one, saturating on overflow.
    #[must_use]
    pub fn after(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(duration))
    }

    /// Returns the time from `now` until this instant, or zero if this instant has already passed.
    pub fn left(self, now: Self) -> Duration {
        self.0.saturating_sub(now.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_time_is_extrapolated_for_30_seconds() {
        let clock = LogClock::default();
        let start = BootInstant::now();
        assert_eq!(clock.now(start), None);
        clock.record_log_time(1_000, start);
        assert_eq!(clock.now(start.after(Duration::from_secs(2))), Some(3_000));
        assert_eq!(clock.now(start.after(Duration::from_secs(30))), Some(31_000));
        assert_eq!(clock.now(start.after(Duration::from_millis(30_001))), None);
    }

    #[test]
    fn ignores_a_response_without_log_time() {
        let clock = LogClock::default();
        clock.record_log_time(0, BootInstant::now());
        assert_eq!(clock.now(BootInstant::now()), None);
    }

    #[test]
    fn boot_clock_is_monotonic() {
        let first = BootInstant::now();
        assert!(BootInstant::now() >= first);
        assert_eq!(first.after(Duration::from_secs(1)).left(first), Duration::from_secs(1));
        assert_eq!(first.left(first.after(Duration::from_secs(1))), Duration::ZERO);
    }
}
