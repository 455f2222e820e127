//! Clock faults, which make the leader's wall clock jump, oscillate or run fast. The monotonic clock is not affected.
//!
//! Only informational timestamps may depend on the wall clock. The faults' effect is measured through the timestamps
//! that the leader puts on workers' state changes, which happen constantly.

use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::{Value, json};

use super::{Nemesis, skipped};

/// The size of a clock jump in seconds, which exceeds every lease, window and timeout in a run.
const JUMP: i64 = 3_600;
/// The skew in seconds that counts as evidence of a jump. It is less than the jump, because timestamps age before they
/// are read.
const SEEN: i64 = JUMP / 2;
/// The interval between clock changes, long enough for an entry or two to be timestamped.
const FLICKER: Duration = Duration::from_millis(50);
/// The factor by which a drifting clock runs too fast.
const DRIFT: i64 = 20;

/// The reason why clock faults are skipped on a machine that does not support them.
const LACKING: &str = "libfaketime is not installed";

/// The smallest and largest observed offset of workers' timestamps from the true time, in seconds.
#[derive(Default)]
struct Skew {
    least: i64,
    most: i64,
}

impl Nemesis<'_> {
    pub(super) async fn jump_clock(&mut self, leader: u64, lasts: Duration) -> Result<Value> {
        let Some(clock) = self.replica(leader).clock.clone() else { return Ok(skipped(leader, LACKING)) };
        let (began, mut seen) = (Instant::now(), Skew::default());
        clock.jump(JUMP)?;
        while began.elapsed() < lasts {
            self.look(&mut seen).await;
            tokio::time::sleep(FLICKER).await;
        }
        clock.jump(0)?;
        Ok(json!({ "target": leader, "effective": seen.most > SEEN, "secondsAhead": seen.most }))
    }

    pub(super) async fn flicker_clock(&mut self, leader: u64, lasts: Duration) -> Result<Value> {
        let Some(clock) = self.replica(leader).clock.clone() else { return Ok(skipped(leader, LACKING)) };
        let (began, mut seen, mut jumps) = (Instant::now(), Skew::default(), 0);
        while began.elapsed() < lasts {
            clock.jump(if jumps % 2 == 0 { JUMP } else { -JUMP })?;
            jumps += 1;
            tokio::time::sleep(FLICKER).await;
            self.look(&mut seen).await;
        }
        clock.jump(0)?;
        let effective = seen.most > SEEN && seen.least < -SEEN;
        let (ahead, behind) = (seen.most, -seen.least);
        let shown = json!({ "jumps": jumps, "secondsAhead": ahead, "secondsBehind": behind });
        Ok(json!({ "target": leader, "effective": effective, "shown": shown }))
    }

    pub(super) async fn drift_clock(&mut self, leader: u64, lasts: Duration) -> Result<Value> {
        let Some(clock) = self.replica(leader).clock.clone() else { return Ok(skipped(leader, LACKING)) };
        let (began, mut ahead, mut seen) = (Instant::now(), 0, Vec::new());
        while began.elapsed() < lasts {
            ahead = i64::try_from(began.elapsed().as_millis())? * DRIFT / 1_000;
            clock.jump(ahead)?;
            tokio::time::sleep(FLICKER).await;
            // Ignore workers that still have a timestamp from an earlier clock jump.
            let shown = self.cluster.clocks_ahead().await.unwrap_or_default();
            seen.push(shown.into_iter().filter(|ahead| *ahead < SEEN).max().unwrap_or(0));
        }
        clock.jump(0)?;
        let (early, late) = (seen.get(seen.len() / 3).copied().unwrap_or(0), seen.last().copied().unwrap_or(0));
        let shown = json!({ "secondsAhead": ahead, "seenEarly": early, "seenLate": late });
        Ok(json!({ "target": leader, "effective": late > early && late > ahead / 2, "shown": shown }))
    }

    /// Widens `seen` to include the workers' current timestamps. A failed query is ignored.
    async fn look(&self, seen: &mut Skew) {
        for ahead in self.cluster.clocks_ahead().await.unwrap_or_default() {
            seen.least = seen.least.min(ahead);
            seen.most = seen.most.max(ahead);
        }
    }
}
