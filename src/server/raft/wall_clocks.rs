//! Compares the replicas' wall clocks, to find the time that most agree on and the clocks that are skewed. The
//! cluster's logical clock, by which leases expire, is independent of all wall clocks.
//!
//! Agents compare their hosts' clocks with the cluster's. If that were the leader's own clock, one wrong clock would
//! take every worker out of service, so the leader reports the median instead. Each replica samples the other clocks
//! when it asks for their status:
//!
//! ```text
//!   request sent ──────── peer's clock: W ──────── response received
//!                         W was read at an unknown moment, giving an interval
//! ```
//!
//! Each interval is stored as the time that the clock would have shown when this process started, according to the
//! monotonic clock. A jump of this replica's own wall clock is therefore detected immediately.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::types::ReplicaId;

mod limits {
    use std::time::Duration;

    /// How long the last sample of an unreachable replica's clock stays valid. The clock may drift by about a fifth of
    /// a second in that time.
    pub(super) const SAMPLE_TTL: Duration = Duration::from_secs(3_600);
    /// How long a precise sample of another replica's clock is preferred over later, less precise ones, so that one
    /// slow response does not reduce the precision.
    pub(super) const PRECISE_SAMPLE_TTL: Duration = Duration::from_secs(60);
    /// The difference in milliseconds above which a clock counts as skewed. Clocks that are synchronized with a time
    /// server differ by far less.
    pub(super) const SKEW_THRESHOLD_MS: i64 = 1_000;
}

/// Lower and upper bounds for the time that a clock showed when this process started, in milliseconds since the Unix
/// epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ClockBounds {
    low: i64,
    high: i64,
}

impl ClockBounds {
    /// Returns the size of the gap between two intervals, or 0 if they overlap.
    fn distance(self, other: ClockBounds) -> i64 {
        (self.low - other.high).max(other.low - self.high).max(0)
    }
}

/// The replicas whose wall clocks disagree with the others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OddClocks {
    /// The replicas with skewed clocks. If it is unclear which clocks are right, this lists all of them.
    pub replicas: Vec<ReplicaId>,
    /// The largest skew, or the difference between the clocks if it is unclear which are right.
    pub by: Duration,
}

/// Tracks the wall clocks of the other replicas and their median.
#[derive(Debug)]
pub(crate) struct WallClocks {
    me: ReplicaId,
    process_started_at: Instant,
    others: Mutex<BTreeMap<ReplicaId, (ClockBounds, Instant)>>,
    /// Bounds for the median of the voters' clocks, or `None` if too few are known.
    median: Mutex<Option<ClockBounds>>,
    /// Whether enough replicas have been asked for their wall-clock time that the agreed time can be reported.
    settled: AtomicBool,
}

impl WallClocks {
    /// Creates the tracker for the replica `me`, with no samples yet.
    pub(super) fn new(me: ReplicaId) -> WallClocks {
        WallClocks {
            me,
            process_started_at: Instant::now(),
            others: Mutex::default(),
            median: Mutex::default(),
            settled: AtomicBool::new(false),
        }
    }

    /// Records that another replica's clock showed `wall_ms` at some time between `asked` and `answered`. Earlier
    /// releases report 0, which is ignored.
    pub(super) fn record_sample(&self, replica: ReplicaId, wall_ms: u64, asked: Instant, answered: Instant) {
        if wall_ms == 0 {
            return;
        }
        // Widen the interval by a millisecond on each side, because all values are truncated to milliseconds.
        let seen = ClockBounds {
            low: self.time_at_process_start(wall_ms, answered) - 1,
            high: self.time_at_process_start(wall_ms, asked) + 1,
        };
        let mut others = self.others.lock();
        let known = others.get(&replica).filter(|(known, at)| {
            let is_more_precise = known.high - known.low <= seen.high - seen.low;
            is_more_precise && known.distance(seen) == 0 && answered.duration_since(*at) < limits::PRECISE_SAMPLE_TTL
        });
        if known.is_none() {
            others.insert(replica, (seen, answered));
        }
    }

    /// Recomputes the median of the voters' clocks. `wall_ms` is this replica's current wall-clock time.
    pub(super) fn update_median(&self, voters: &BTreeSet<ReplicaId>, wall_ms: u64, now: Instant) {
        let known = self.current_clock_bounds(wall_ms, now);
        let median = median(&known, voters);
        *self.median.lock() = median;
        // Settle early only if the clocks agree. Otherwise the missing responses may show which one is right.
        if median.is_some_and(|median| median.high - median.low <= limits::SKEW_THRESHOLD_MS) {
            self.mark_all_polled();
        }
    }

    /// Records that all replicas have been asked for their wall-clock time. If most report none, as earlier releases
    /// do, this replica's own clock is used.
    pub(super) fn mark_all_polled(&self) {
        self.settled.store(true, Ordering::Relaxed);
    }

    /// Returns the wall-clock time that the replicas agree on, like [`Self::correct`]. Returns 0 until the other
    /// replicas have been asked, because agents would remember a wrong time for a while.
    pub(super) fn now(&self, wall_ms: u64, now: Instant) -> u64 {
        if self.settled.load(Ordering::Relaxed) { self.correct(wall_ms, now) } else { 0 }
    }

    /// Returns whether the time `at_ms` has passed according to most voters' clocks. `wall_ms` is this replica's own
    /// reading at the instant `now`. Returns `None` if only that is known, and it says that the time has passed.
    pub(super) fn has_passed(&self, at_ms: u64, wall_ms: u64, now: Instant) -> Option<bool> {
        let Some(median) = *self.median.lock() else { return (wall_ms < at_ms).then_some(false) };
        Some(self.time_at_process_start(at_ms, now) <= median.low)
    }

    /// Clamps `wall_ms`, which is this replica's clock reading at the instant `now`, to the range in which the median
    /// of the voters' clocks is known to lie. Both are in milliseconds since the Unix epoch.
    pub(super) fn correct(&self, wall_ms: u64, now: Instant) -> u64 {
        let Some(ClockBounds { low, high }) = *self.median.lock() else { return wall_ms };
        let own = self.time_at_process_start(wall_ms, now);
        wall_ms.saturating_add_signed(own.clamp(low, high) - own)
    }

    /// Returns the clocks that are currently skewed, if any.
    pub(super) fn skewed_clocks(&self, wall_ms: u64, now: Instant) -> Option<OddClocks> {
        let median = (*self.median.lock())?;
        let known = self.current_clock_bounds(wall_ms, now);
        let skewed = known
            .iter()
            .map(|(id, clock)| (*id, clock.distance(median)))
            .filter(|(_, by)| *by > limits::SKEW_THRESHOLD_MS);
        let skewed: Vec<_> = skewed.collect();
        let millis = |by: i64| Duration::from_millis(by.unsigned_abs());
        if let Some(by) = skewed.iter().map(|(_, by)| *by).max() {
            return Some(OddClocks { replicas: skewed.into_iter().map(|(id, _)| id).collect(), by: millis(by) });
        }
        // No clock is an outlier, but the clocks may be split evenly into two groups that disagree.
        let apart = median.high - median.low;
        (apart > limits::SKEW_THRESHOLD_MS)
            .then(|| OddClocks { replicas: known.into_keys().collect(), by: millis(apart) })
    }

    fn current_clock_bounds(&self, wall_ms: u64, now: Instant) -> BTreeMap<ReplicaId, ClockBounds> {
        let mut others = self.others.lock();
        others.retain(|_, (_, at)| now.saturating_duration_since(*at) < limits::SAMPLE_TTL);
        let own = self.time_at_process_start(wall_ms, now);
        let own = (self.me, ClockBounds { low: own, high: own });
        others.iter().map(|(id, (clock, _))| (*id, *clock)).chain([own]).collect()
    }

    /// Returns the time that a clock showed when this process started, given that it shows `wall_ms` at the instant
    /// `at`.
    fn time_at_process_start(&self, wall_ms: u64, at: Instant) -> i64 {
        let since =
            i64::try_from(at.saturating_duration_since(self.process_started_at).as_millis()).unwrap_or(i64::MAX);
        i64::try_from(wall_ms).unwrap_or(i64::MAX).saturating_sub(since)
    }
}

/// Returns bounds for the median of the voters' clocks. An unknown clock could show any time, so this returns `None`
/// unless a majority is known.
fn median(known: &BTreeMap<ReplicaId, ClockBounds>, voters: &BTreeSet<ReplicaId>) -> Option<ClockBounds> {
    let clocks: Vec<_> = voters.iter().filter_map(|id| known.get(id)).collect();
    let (mut lows, mut highs): (Vec<_>, Vec<_>) = clocks.iter().map(|clock| (clock.low, clock.high)).unzip();
    lows.sort_unstable();
    highs.sort_unstable();
    let missing = voters.len() - clocks.len();
    let low = (voters.len().checked_sub(1)? / 2).checked_sub(missing)?;
    Some(ClockBounds { low: *lows.get(low)?, high: *highs.get(voters.len() / 2)? })
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: u64 = 86_400_000;

    /// Creates the tracker of replica 1 after sampling peers whose clocks are ahead by the given milliseconds. Each
    /// response takes 4 ms, and `None` is a peer that does not respond.
    fn clocks(others: &[Option<i64>]) -> (WallClocks, Instant) {
        let clocks = WallClocks::new(1);
        let asked = clocks.process_started_at + Duration::from_millis(100);
        for (id, ahead) in (2..).zip(others) {
            let Some(ahead) = ahead else { continue };
            let wall = (DAY_MS + 102).saturating_add_signed(*ahead);
            clocks.record_sample(id, wall, asked, asked + Duration::from_millis(4));
        }
        let voters = (1..).take(others.len() + 1).collect();
        let answered = asked + Duration::from_millis(4);
        assert_eq!(clocks.now(DAY_MS + 104, answered), 0, "no peer has been queried yet");
        clocks.update_median(&voters, DAY_MS + 104, answered);
        clocks.mark_all_polled();
        (clocks, asked + Duration::from_millis(4))
    }

    fn skewed_clocks(by: u64, replicas: &[ReplicaId]) -> Option<OddClocks> {
        Some(OddClocks { replicas: replicas.to_vec(), by: Duration::from_millis(by) })
    }

    /// Returns how far the cluster's time is ahead of replica 1's clock, and which clocks are skewed.
    fn offset_and_skew(others: &[Option<i64>]) -> (i64, Option<OddClocks>) {
        let (clocks, now) = clocks(others);
        let own = DAY_MS + 104;
        let ahead = i64::try_from(clocks.now(own, now)).unwrap() - i64::try_from(own).unwrap();
        let odd = clocks.skewed_clocks(own, now).map(|odd| {
            // Round to whole seconds, allowing for the response time.
            let by = odd.by + Duration::from_millis(10);
            OddClocks { by: Duration::from_secs(by.as_secs()), ..odd }
        });
        (ahead, odd)
    }

    #[test]
    fn a_time_has_passed_only_if_most_clocks_say_so() {
        let now = Instant::now();
        let voters = BTreeSet::from([1, 2, 3]);
        let has_passed = |own_ms, others: &[u64]| {
            let clocks = WallClocks::new(1);
            let now = now.max(clocks.process_started_at);
            (2..).zip(others).for_each(|(replica, wall_ms)| clocks.record_sample(replica, *wall_ms, now, now));
            clocks.update_median(&voters, own_ms, now);
            clocks.has_passed(2 * DAY_MS, own_ms, now)
        };

        let [before, after] = [DAY_MS, 3 * DAY_MS];
        assert_eq!(has_passed(after, &[before, before]), Some(false));
        assert_eq!(has_passed(after, &[before]), Some(false), "one of two clocks is wrong");
        assert_eq!(has_passed(before, &[after, after]), Some(true));
        assert_eq!(has_passed(after, &[after]), Some(true));
        assert_eq!((has_passed(before, &[]), has_passed(after, &[])), (Some(false), None));
    }

    #[test]
    fn one_skewed_clock_does_not_affect_cluster_time() {
        assert_eq!(offset_and_skew(&[]), (0, None));
        assert_eq!(offset_and_skew(&[Some(0), Some(1)]), (0, None));
        assert_eq!(offset_and_skew(&[Some(0), Some(300_000)]), (0, skewed_clocks(300_000, &[3])));
        assert_eq!(offset_and_skew(&[Some(700), Some(-700)]), (0, None), "small clock differences must be tolerated");
        let (ahead, found) = offset_and_skew(&[Some(-300_000), Some(-300_010)]);
        assert!((-300_003..=-299_997).contains(&ahead), "{ahead}");
        assert_eq!(found, skewed_clocks(300_000, &[1]), "this replica's own clock is skewed");
        assert_eq!(offset_and_skew(&[Some(0), Some(0), Some(9_000), Some(-9_000)]), (0, skewed_clocks(9_000, &[4, 5])));
    }

    #[test]
    fn reports_both_clocks_if_only_two_disagree() {
        assert_eq!(offset_and_skew(&[Some(5_000)]), (0, skewed_clocks(5_000, &[1, 2])));
        assert_eq!(
            offset_and_skew(&[Some(5_000), None]),
            (0, skewed_clocks(5_000, &[1, 2])),
            "the third replica is unreachable"
        );
        assert_eq!(offset_and_skew(&[None, None]), (0, None), "no majority has responded");
    }

    #[test]
    fn detects_local_clock_jump_without_changing_cluster_time() {
        let (clocks, now) = clocks(&[Some(0), Some(0)]);
        let jumped = DAY_MS + 104 + 60_000;
        assert!(clocks.now(jumped, now).abs_diff(DAY_MS + 104) <= 5);
        assert_eq!(clocks.skewed_clocks(jumped, now).unwrap().replicas, [1]);
    }

    #[test]
    fn clock_samples_expire_after_an_hour() {
        let (clocks, now) = clocks(&[Some(-300_000), Some(-300_000)]);
        let corrected = |after: u64| {
            let own = DAY_MS + 104 + after * 1_000;
            let now = now + Duration::from_secs(after);
            clocks.update_median(&[1, 2, 3].into(), own, now);
            clocks.now(own, now) < own
        };
        assert!(corrected(1_800) && !corrected(3_601));
    }
}
