//! Exponential backoff with jitter. Each delay is a random fraction of a growing bound, so that callers that failed at
//! the same time do not retry at the same time.
//!
//! The `backon` crate is not used, because its jitter can only lengthen a delay, up to twice the maximum.

use std::time::Duration;

use remuda_wire::reasons;

use crate::error::Error;

/// Generates the delays between retries, using exponential backoff with full jitter.
#[derive(Debug, Clone)]
pub struct Backoff {
    bound: Duration,
    min: Duration,
    max: Duration,
}

impl Backoff {
    /// Creates a backoff whose first delay is at most `min`. The upper bound doubles after each delay, up to `max`.
    pub const fn new(min: Duration, max: Duration) -> Self {
        Self { bound: min, min, max }
    }

    /// Returns the next delay, which is a random duration below the current bound, and then doubles the bound.
    pub fn pause(&mut self) -> Duration {
        let pause = self.bound.mul_f64(rand::random());
        self.bound = (self.bound * 2).min(self.max);
        pause
    }

    /// Resets the upper bound to `min`. Call this after a success.
    pub fn reset(&mut self) {
        self.bound = self.min;
    }
}

/// Generates the delays between retry rounds. In each round, a call is tried at every replica.
///
/// A crashed leader is replaced within tens of milliseconds, so the first delays are very short. They grow by half each
/// round, which limits a call to about a dozen rounds in the first second of an outage and a few per second after that.
#[derive(Debug, Clone)]
pub(crate) struct RetryRoundBackoff {
    bound: Duration,
}

impl Default for RetryRoundBackoff {
    fn default() -> Self {
        Self { bound: Self::INITIAL_DELAY }
    }
}

impl RetryRoundBackoff {
    const INITIAL_DELAY: Duration = Duration::from_millis(5);
    /// The longest delay between rounds. A leader whose host has vanished is replaced within about a second, so longer
    /// delays would only prolong the outage.
    const MAX_DELAY: Duration = Duration::from_millis(500);
    /// The error reasons that replicas return while the cluster is electing a new leader.
    const ELECTION_REASONS: [&str; 7] = [
        reasons::LOG_BEHIND.name,
        reasons::NOT_ACCEPTED.name,
        reasons::NO_LEADER.name,
        reasons::NO_QUORUM.name,
        reasons::OUTCOME_UNKNOWN.name,
        reasons::SHUTTING_DOWN.name,
        reasons::UNATTENDED.name,
    ];

    /// Returns how long to wait after a call has failed at every replica, before trying them all again. `error` is the
    /// most informative of those failures.
    ///
    /// During an election, the delay that a replica suggests is only an upper limit. Any other suggestion means that
    /// the replica is overloaded, so it applies from the first round.
    pub(crate) fn next_delay(&mut self, error: Option<&Error>) -> Duration {
        let is_election = error.is_some_and(|error| Self::ELECTION_REASONS.contains(&error.reason()));
        let limit = match error.and_then(Error::retry_after) {
            Some(suggested) if is_election => suggested.min(self.bound),
            Some(suggested) => suggested.min(Self::MAX_DELAY),
            None => self.bound,
        };
        self.bound = self.bound.mul_f64(1.5).min(Self::MAX_DELAY);
        limit.mul_f64(rand::random_range(0.5..1.0))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use tonic::{Code, Status};
    use tonic_types::{ErrorDetails, StatusExt as _};

    use super::*;

    fn unavailable(reason: &str) -> Error {
        let mut details = ErrorDetails::new();
        details.set_error_info(reason, crate::DOMAIN, HashMap::new()).set_retry_info(Some(Duration::from_millis(200)));
        Error::from_status(&Status::with_error_details(Code::Unavailable, "", details))
    }

    #[test]
    fn rounds_start_quickly_and_slow_down_in_a_long_outage() {
        for error in [None, Some(unavailable("NO_LEADER"))] {
            let mut backoff = RetryRoundBackoff::default();
            let pauses: Vec<_> = (0..30).map(|_| backoff.next_delay(error.as_ref())).collect();
            assert!(pauses[..4].iter().sum::<Duration>() < Duration::from_millis(41), "{pauses:?}");
            assert!(pauses[10..].iter().all(|pause| (100..=500).contains(&pause.as_millis())), "{pauses:?}");
        }
    }

    #[test]
    fn an_overloaded_replica_gets_the_delay_that_it_suggests() {
        assert!(
            RetryRoundBackoff::default().next_delay(Some(&unavailable("TOO_MANY_CALLS"))) >= Duration::from_millis(100)
        );
    }

    #[test]
    fn delays_are_jittered_and_double_up_to_the_maximum() {
        let min = Duration::from_millis(50);
        let max = Duration::from_secs(1);
        let mut backoff = Backoff::new(min, max);
        let mut bound = min;
        for _ in 0..20 {
            assert!(backoff.pause() <= bound);
            bound = (bound * 2).min(max);
        }
        let distinct: std::collections::BTreeSet<_> = (0..20).map(|_| backoff.pause()).collect();
        assert!(distinct.len() > 10, "{distinct:?}");
        backoff.reset();
        assert!(backoff.pause() <= min);
    }
}
