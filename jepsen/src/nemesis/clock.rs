//! Clock faults, which make the leader's wall clock jump, oscillate or run fast. The monotonic clock is not affected.
//!
//! One wrong clock must affect nothing. The faults' effect is measured through the cluster's check of the clocks.

use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::{Value, json};

use super::{Nemesis, skipped};

/// The size of a clock jump in seconds, which exceeds every lease, window and timeout in a run.
const JUMP_SECS: i64 = 3_600;
/// The skew in seconds that counts as evidence of a jump. It is less than the jump, because the clock can change
/// during a measurement.
const MIN_VISIBLE_SKEW_SECS: i64 = JUMP_SECS / 2;
/// The interval between clock changes, long enough for an entry or two to be timestamped.
const CLOCK_CHANGE_INTERVAL: Duration = Duration::from_millis(50);
/// The factor by which a drifting clock runs too fast.
const DRIFT_FACTOR: i64 = 20;

/// The reason why clock faults are skipped on a machine that does not support them.
const UNSUPPORTED_REASON: &str = "libfaketime is not installed";

/// The smallest and largest observed offset of the clock from the true time, in seconds.
#[derive(Default)]
struct Skew {
    min: i64,
    max: i64,
}

impl Nemesis<'_> {
    pub(super) async fn jump_clock(&mut self, leader: u64, duration: Duration) -> Result<Value> {
        let Some(clock) = self.replica(leader).clock.clone() else { return Ok(skipped(leader, UNSUPPORTED_REASON)) };
        let began = Instant::now();
        let mut seen = Skew::default();
        clock.jump(JUMP_SECS)?;
        while began.elapsed() < duration {
            self.sample_skew(&mut seen, JUMP_SECS).await;
            tokio::time::sleep(CLOCK_CHANGE_INTERVAL).await;
        }
        clock.jump(0)?;
        Ok(json!({ "target": leader, "effective": seen.max > MIN_VISIBLE_SKEW_SECS, "secondsAhead": seen.max }))
    }

    pub(super) async fn flicker_clock(&mut self, leader: u64, duration: Duration) -> Result<Value> {
        let Some(clock) = self.replica(leader).clock.clone() else { return Ok(skipped(leader, UNSUPPORTED_REASON)) };
        let began = Instant::now();
        let mut seen = Skew::default();
        let mut jumps = 0;
        while began.elapsed() < duration {
            let jump = if jumps % 2 == 0 { JUMP_SECS } else { -JUMP_SECS };
            clock.jump(jump)?;
            jumps += 1;
            tokio::time::sleep(CLOCK_CHANGE_INTERVAL).await;
            self.sample_skew(&mut seen, jump).await;
        }
        clock.jump(0)?;
        let effective = seen.max > MIN_VISIBLE_SKEW_SECS && seen.min < -MIN_VISIBLE_SKEW_SECS;
        let ahead = seen.max;
        let behind = -seen.min;
        let shown = json!({ "jumps": jumps, "secondsAhead": ahead, "secondsBehind": behind });
        Ok(json!({ "target": leader, "effective": effective, "shown": shown }))
    }

    pub(super) async fn drift_clock(&mut self, leader: u64, duration: Duration) -> Result<Value> {
        let Some(clock) = self.replica(leader).clock.clone() else { return Ok(skipped(leader, UNSUPPORTED_REASON)) };
        let began = Instant::now();
        let mut ahead = 0;
        let mut seen = Vec::new();
        while began.elapsed() < duration {
            ahead = i64::try_from(began.elapsed().as_millis())? * DRIFT_FACTOR / 1_000;
            clock.jump(ahead)?;
            tokio::time::sleep(CLOCK_CHANGE_INTERVAL).await;
            seen.push(self.cluster.clock_skew().await.unwrap_or_default());
        }
        clock.jump(0)?;
        let early = seen.get(seen.len() / 3).copied().unwrap_or(0);
        let late = seen.last().copied().unwrap_or(0);
        let shown = json!({ "secondsAhead": ahead, "seenEarly": early, "seenLate": late });
        Ok(json!({ "target": leader, "effective": late > early && late > ahead / 2, "shown": shown }))
    }

    /// Widens `seen` to the skew that the cluster reports in the direction of `jump`. A failed query is ignored.
    async fn sample_skew(&self, seen: &mut Skew, jump: i64) {
        let ahead = self.cluster.clock_skew().await.unwrap_or_default() * jump.signum();
        seen.min = seen.min.min(ahead);
        seen.max = seen.max.max(ahead);
    }
}
