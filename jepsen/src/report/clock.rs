//! Estimates when each revision was committed on the history's clock, using the clients' responses.
//!
//! Log time cannot be used because it stops during elections, and faults distort the wall clocks. But a response proves
//! that its revision was committed before it arrived, and a write is committed after it is sent. Under load, the two
//! bounds are a few milliseconds apart.
//!
//! ```text
//!   sent ────── committed ────── received       not before the last write at or below the revision was sent,
//!                                               not after the first response at or above it was received
//! ```

use remuda_tests::guarantees::history::{Answer, Op};

/// Lower and upper bounds on the commit time of each revision.
#[derive(Debug, Default)]
pub(super) struct Clock {
    /// The revision of each successful write, paired with the latest send time of any write up to that revision.
    sent: Vec<(u64, u64)>,
    /// The revision of each response, paired with the earliest arrival of any response at or above that revision.
    received: Vec<(u64, u64)>,
    until: u64,
}

impl Clock {
    /// Computes the bounds from all responses. `until` is the time at which the history ends.
    pub(super) fn of(ops: &[Op], until: u64) -> Self {
        let mut clock = Self { until, ..Self::default() };
        for op in ops {
            let (revision, done) = match op.answer {
                Answer::Ok { revision, .. } => (Some(revision), true),
                Answer::Refused { revision, .. } => (revision, false),
                Answer::Absent { .. } | Answer::Unknown { .. } => (None, false),
            };
            let (Some(revision), Some(returned)) = (revision, op.returned_at) else { continue };

            clock.received.push((revision, returned));
            // Skip retries, which report the revision of the first attempt and may have been sent after it was
            // committed.
            if done && op.writes() && op.attempt == 1 {
                clock.sent.push((revision, op.invoked_at));
            }
        }

        // Revisions are committed in order, so each bound also tightens those of later or earlier revisions.
        clock.sent.sort_unstable();
        clock.received.sort_unstable();
        let mut latest = 0;
        for (_, time) in &mut clock.sent {
            latest = latest.max(*time);
            *time = latest;
        }

        let mut earliest = until;
        for (_, time) in clock.received.iter_mut().rev() {
            earliest = earliest.min(*time);
            *time = earliest;
        }
        clock
    }

    /// Returns the latest time at which `revision` can have been committed.
    pub(super) fn by(&self, revision: u64) -> u64 {
        let place = self.received.partition_point(|(named, _)| *named < revision);
        self.received.get(place).map_or(self.until, |(_, time)| *time)
    }

    /// Returns the earliest time at which `revision` can have been committed.
    pub(super) fn after(&self, revision: u64) -> u64 {
        let place = self.sent.partition_point(|(named, _)| *named <= revision);
        let sent = place.checked_sub(1).map_or(0, |place| self.sent[place].1);
        sent.min(self.by(revision))
    }
}
