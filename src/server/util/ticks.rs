//! Aligns the timers of all periodic loops in the process.
//!
//! Waking an idle CPU costs far more than the work that these loops do, so they all wake at the same instants.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

/// Returns an interval that ticks at multiples of `period`, counted from the first call in this process. Missed ticks
/// are skipped.
pub(crate) fn aligned_interval(period: Duration) -> Interval {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    let mut ticks = interval_at(next_tick(*START, Instant::now(), period), period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

/// Returns the first instant after `now` that is a whole number of periods after `start`.
fn next_tick(start: Instant, now: Instant, period: Duration) -> Instant {
    let since = now.duration_since(start).as_nanos() % period.as_nanos();
    now + period - Duration::from_nanos(u64::try_from(since).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loops_that_begin_at_different_times_tick_together() {
        let start = Instant::now();
        let period = Duration::from_millis(100);
        let at = |millis| next_tick(start, start + Duration::from_millis(millis), period);
        assert_eq!([at(0), at(1), at(99)], [start + period; 3]);
        assert_eq!([at(100), at(130)], [start + period * 2; 2]);
    }
}
