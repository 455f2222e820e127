//! Tracks recent delays that were not the leader's fault, such as this follower's slow disk. They extend the timeouts
//! after which the leader is considered faulty.
//!
//! A delay extends a timeout by three times its length, but only by a short grace period beyond the moment at which it
//! ended. A delay that continues therefore keeps extending the timeout, and one that is over cannot slow down the
//! response to a later fault by more than that period.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The factor by which an observed delay is multiplied to get the extension of a timeout. It is three because a commit
/// takes a round trip and up to two disk syncs.
const DELAY_FACTOR: u32 = 3;
/// How long a delay is remembered.
const RETENTION: Duration = Duration::from_secs(10);
/// The shortest delay that is recorded. Under load, there are thousands of shorter ones per second.
const MIN_DELAY: Duration = Duration::from_millis(5);

#[derive(Debug)]
struct Delay {
    ended_at: Instant,
    length: Duration,
}

#[derive(Debug)]
pub(super) struct RecentDelays {
    grace_period: Duration,
    /// The recent delays, oldest first. Their lengths decrease, because a delay is dropped once a later one is at least
    /// as long.
    delays: VecDeque<Delay>,
    /// The last time at which the leader reported a large transfer.
    link_busy_at: Option<Instant>,
}

impl RecentDelays {
    pub(super) fn new(grace_period: Duration) -> RecentDelays {
        RecentDelays { grace_period, delays: VecDeque::new(), link_busy_at: None }
    }

    /// Records that the leader's link is busy, which counts as a delay of one grace period. The leader announces every
    /// large transfer, so one that is over says nothing about later delays.
    pub(super) fn record_busy_link(&mut self, now: Instant) {
        self.link_busy_at = Some(now);
    }

    /// Records a delay that has lasted until `now`.
    pub(super) fn record(&mut self, length: Duration, now: Instant) {
        while self.delays.pop_front_if(|delay| delay.ended_at + RETENTION <= now).is_some() {}

        if length >= MIN_DELAY {
            while self.delays.pop_back_if(|delay| delay.length <= length).is_some() {}
            // Delays of almost the same length are kept as one, which bounds their number.
            match self.delays.back_mut().filter(|delay| delay.length <= length + length / 8) {
                Some(delay) => delay.ended_at = now,
                None => self.delays.push_back(Delay { ended_at: now, length }),
            }
        }
    }

    /// Returns how much extra time the leader gets before it is considered faulty, to allow for recent delays that it
    /// did not cause. `since` is the start of the timeout that is being extended.
    pub(super) fn margin(&self, since: Instant) -> Duration {
        let margin = |delay: &Delay| {
            (delay.length * DELAY_FACTOR).min(delay.ended_at.saturating_duration_since(since) + self.grace_period)
        };
        let busy_at = self.link_busy_at.filter(|at| since < *at + self.grace_period);
        let transfer = busy_at.map(|ended_at| Delay { ended_at, length: self.grace_period });
        self.delays.iter().chain(&transfer).map(margin).max().unwrap_or_default()
    }

    /// Returns the length of the longest recorded delay that ended less than `grace_period` before `now`, or zero if
    /// there is none.
    pub(super) fn current(&self, now: Instant) -> Duration {
        let current = self.delays.iter().find(|delay| now < delay.ended_at + self.grace_period);
        current.map_or(Duration::ZERO, |delay| delay.length)
    }
}
