//! Log time and durations, in whole milliseconds.
//!
//! Log time is a value in the state that only log entries advance; the registry never reads a clock. Unlike wall-clock
//! time, it pauses during elections, without a quorum and while replicas disagree. It never runs faster than real time.

use std::fmt;
use std::ops::{Add, Sub};

use serde::{Deserialize, Serialize};

use crate::id::Revision;

/// A point in log time, the replicated clock that only log entries advance, in milliseconds since the cluster was
/// bootstrapped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct LogTime(pub u64);

/// The log entry at which something happened, with its log time and wall-clock time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Moment {
    /// The log time of the entry.
    pub at: LogTime,
    /// The leader's wall-clock time in Unix milliseconds, for display only.
    pub wall_ms: u64,
    /// The revision of the entry.
    pub revision: Revision,
    /// The Raft term of the entry.
    pub term: u64,
}

/// A log time and the corresponding wall-clock time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Stamp {
    /// The time on the cluster's replicated clock.
    pub at: LogTime,
    /// The leader's wall-clock time in Unix milliseconds, for display only.
    pub wall_ms: u64,
}

/// A duration in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Millis(pub u64);

/// How far a duration measured by the wall clock may differ from the same duration on the cluster's logical clock,
/// which advances in ticks of 100 ms. Beyond this, the wall clock is not trusted.
const WALL_CLOCK_TOLERANCE: Millis = Millis(200);

impl Moment {
    /// Returns the moment's times without its revision and term.
    pub const fn stamp(self) -> Stamp {
        Stamp { at: self.at, wall_ms: self.wall_ms }
    }

    /// Returns the duration since `earlier`. Use it for display and statistics, but never for decisions.
    ///
    /// The cluster's logical clock advances in ticks, so the more precise wall clock is used if both moments are in the
    /// same Raft term and the two clocks agree.
    pub fn since(self, earlier: Self) -> Millis {
        let log = self.at.since(earlier.at);
        match self.wall_ms.checked_sub(earlier.wall_ms) {
            Some(wall) if self.term == earlier.term && wall.abs_diff(log.0) <= WALL_CLOCK_TOLERANCE.0 => Millis(wall),
            Some(_) | None => log,
        }
    }
}

impl LogTime {
    /// The latest possible time, which stands for "no deadline".
    pub const MAX: Self = Self(u64::MAX);

    /// Returns the duration since `earlier`, or zero if `earlier` is later.
    pub fn since(self, earlier: Self) -> Millis {
        Millis(self.0.saturating_sub(earlier.0))
    }
}

impl Millis {
    /// Returns the sum of two durations, saturating on overflow.
    pub const fn plus(self, other: Self) -> Self {
        Self(self.0.saturating_add(other.0))
    }

    /// Creates a duration from whole seconds.
    pub const fn secs(seconds: u64) -> Self {
        Self(seconds * 1_000)
    }

    /// Creates a duration from whole minutes.
    pub const fn mins(minutes: u64) -> Self {
        Self::secs(minutes * 60)
    }

    /// Creates a duration from whole hours.
    pub const fn hours(hours: u64) -> Self {
        Self::mins(hours * 60)
    }
}

impl Add<Millis> for LogTime {
    type Output = Self;

    fn add(self, duration: Millis) -> Self {
        Self(self.0.saturating_add(duration.0))
    }
}

impl Sub<Millis> for LogTime {
    type Output = Self;

    fn sub(self, duration: Millis) -> Self {
        Self(self.0.saturating_sub(duration.0))
    }
}

impl fmt::Display for LogTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}ms", self.0)
    }
}

impl fmt::Display for Millis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}ms", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_use_the_wall_clock_only_if_plausible() {
        let moment = |at, wall_ms, term| Moment { at: LogTime(at), wall_ms, revision: Revision(1), term };
        let since = |later: Moment| later.since(moment(1_000, 50_000, 3)).0;
        assert_eq!(since(moment(1_100, 50_042, 3)), 42, "the result must be more precise than a tick");
        assert_eq!(since(moment(1_000, 50_017, 3)), 17, "within a tick");
        assert_eq!(since(moment(1_100, 50_042, 4)), 100, "another leader's clock");
        assert_eq!(since(moment(1_100, 49_000, 3)), 100, "the wall clock was set back");
        assert_eq!(since(moment(1_100, 3_600_000, 3)), 100, "the wall clock was set forward");
    }
}
