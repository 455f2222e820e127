//! Decides how much data a paced connection may have in flight.
//!
//! The window grows until the round trip is [`TARGET_QUEUE_DELAY`] longer than on the idle link. A connection that
//! starts while others are busy would mistake their queue for distance, and add to it. So time is divided into rounds,
//! and a connection waits for all its frames before it begins the next round, which empties the queue.

use std::collections::VecDeque;
use std::time::Duration;

use super::MAX_UNCONSUMED_FRAMES;

/// The smallest window. Twenty connections at this size delay other traffic by 0.13 seconds at 10 Mbit/s.
const MIN_WINDOW_BYTES: usize = 8 << 10;
/// The largest window, which equals the HTTP/2 window of a replica's client port.
const MAX_WINDOW_BYTES: usize = 1 << 20;
/// The time by which a transfer may lengthen the round trip, or half of the round trip if that is more.
const TARGET_QUEUE_DELAY: Duration = Duration::from_millis(25);
const FRAMES_PER_WINDOW: usize = 8;
const ROUND_SECONDS: u64 = 5;
/// The number of small frames that begin a round, one at a time. The first may still wait behind other connections.
const PROBES_PER_ROUND: u64 = 2;
const PROBE_BYTES: usize = 512;
/// The number of rounds for which a round trip is remembered. The route, or its other traffic, may change.
const REMEMBERED_ROUNDS: usize = 4;

/// The frames that are in flight, and the limit on their total size.
pub(super) struct Window {
    limit: usize,
    frames: VecDeque<SentFrame>,
    bytes_in_flight: usize,
    /// The total number of frames that the other end has consumed.
    acknowledged: u64,
    round: u64,
    /// The number of the last frame that measures the idle link in this round.
    last_probe: u64,
    /// The shortest round trip of each recent round, starting with the current one.
    round_trips: [Duration; REMEMBERED_ROUNDS],
}

struct SentFrame {
    bytes: usize,
    /// The number of bytes that were in flight once this frame had been sent.
    bytes_in_flight: usize,
    sent_at: Duration,
}

impl Window {
    pub(super) fn new(now: Duration) -> Self {
        Self {
            limit: MIN_WINDOW_BYTES,
            frames: VecDeque::new(),
            bytes_in_flight: 0,
            acknowledged: 0,
            round: round_at(now),
            last_probe: 0,
            round_trips: [Duration::MAX; REMEMBERED_ROUNDS],
        }
    }

    /// Returns `true` if no frame is in flight.
    pub(super) fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    /// Returns the maximum size of the next frame, or zero if the sender must wait for an acknowledgment.
    pub(super) fn next_frame_bytes(&self, now: Duration) -> usize {
        if round_at(now) != self.round || self.acknowledged < self.last_probe {
            return if self.is_empty() { PROBE_BYTES } else { 0 };
        }

        let is_full = self.bytes_in_flight >= self.limit || self.frames.len() >= MAX_UNCONSUMED_FRAMES;
        if is_full { 0 } else { (self.limit / FRAMES_PER_WINDOW).max(MIN_WINDOW_BYTES / 2) }
    }

    pub(super) fn record_sent(&mut self, bytes: usize, now: Duration) {
        if bytes == 0 {
            return;
        }
        if self.is_empty() && round_at(now) != self.round {
            self.round = round_at(now);
            self.last_probe = self.acknowledged + PROBES_PER_ROUND;
            self.round_trips.rotate_right(1);
            self.round_trips[0] = Duration::MAX;
        }

        self.bytes_in_flight += bytes;
        self.frames.push_back(SentFrame { bytes, bytes_in_flight: self.bytes_in_flight, sent_at: now });
    }

    /// Records that the other end has consumed the first `consumed` frames.
    pub(super) fn acknowledge(&mut self, consumed: u64, now: Duration) {
        while self.acknowledged < consumed
            && let Some(frame) = self.frames.pop_front()
        {
            self.acknowledged += 1;
            self.bytes_in_flight -= frame.bytes;
            self.adjust(frame.bytes_in_flight, now - frame.sent_at);
        }
    }

    fn adjust(&mut self, bytes_in_flight: usize, round_trip: Duration) {
        self.round_trips[0] = self.round_trips[0].min(round_trip);
        let idle = self.round_trips.into_iter().fold(round_trip, Duration::min);

        // Until the first probes, a long round trip may be due to a queue rather than to distance.
        let distance = if self.last_probe > 0 { idle } else { Duration::ZERO };
        let target = idle + TARGET_QUEUE_DELAY.max(distance / 2);

        // A link without a queue has room to spare, so the window doubles however distant the other end is.
        let has_queue = round_trip > (idle + target) / 2;
        let factor = if has_queue { target.div_duration_f64(round_trip) } else { 2.0 };
        let estimate = (bytes_in_flight as f64 * factor) as usize;

        // A frame that had little data ahead of it is no reason to shrink the window, unless it was late.
        let limit = if round_trip > target { estimate.min(self.limit) } else { estimate.max(self.limit) };
        self.limit = limit.clamp(MIN_WINDOW_BYTES, MAX_WINDOW_BYTES);
    }
}

fn round_at(now: Duration) -> u64 {
    now.as_secs() / ROUND_SECONDS
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates ten minutes of senders that start `stagger` apart and share a link of `rate` bytes per second. Returns
    /// the share of the link that they use, and its longest queue.
    fn simulate(senders: u32, stagger: Duration, rate: f64, round_trip: Duration) -> (f64, Duration) {
        const LENGTH: Duration = Duration::from_secs(600);
        let mut windows: Vec<_> = (0..senders).map(|sender| Window::new(stagger * sender)).collect();
        let mut events: std::collections::BTreeSet<_> =
            (0..senders).map(|sender| (stagger * sender, sender, 0)).collect();
        let mut idle_at = Duration::ZERO;
        let mut longest_queue = Duration::ZERO;
        let mut total = 0;

        while let Some((now, sender, consumed)) = events.pop_first().filter(|event| event.0 < LENGTH) {
            let window = &mut windows[sender as usize];
            window.acknowledge(consumed, now);
            while let bytes @ 1.. = window.next_frame_bytes(now).min(128 << 10) {
                window.record_sent(bytes, now);
                total += bytes;
                idle_at = idle_at.max(now) + Duration::from_secs_f64(bytes as f64 / rate);
                longest_queue = longest_queue.max(idle_at - now);
                events.insert((idle_at + round_trip, sender, window.acknowledged + window.frames.len() as u64));
            }
        }
        (total as f64 / rate / LENGTH.as_secs_f64(), longest_queue)
    }

    #[test]
    fn senders_fill_the_link_but_not_its_queue() {
        for (senders, stagger_ms) in [(1, 0), (3, 700), (20, 0), (20, 100), (20, 500), (20, 5_000)] {
            for (rate, round_trip_ms) in [(1.25e6, 1), (1.25e6, 40), (12.5e6, 40), (2.5e6, 150)] {
                let round_trip = Duration::from_millis(round_trip_ms);
                let (used, queue) = simulate(senders, Duration::from_millis(stagger_ms), rate, round_trip);

                let case = format!("{senders} senders {stagger_ms} ms apart, {rate} B/s, {round_trip:?}");
                assert!(used > 0.85, "{case}: they use {used} of the link");
                assert!(queue < Duration::from_millis(300) + round_trip, "{case}: the queue reaches {queue:?}");
            }
        }
    }
}
