//! Decides how often and when a request to a registry is repeated.

use std::time::Duration;

use tokio::time::Instant;

use super::Failure;
use crate::images::PullError;

/// The variable with which tests shorten the first delay, in milliseconds. Release builds ignore it.
const FIRST_DELAY_VARIABLE: &str = "REMUDA_TEST_PULL_RETRY_MS";

/// The limits for a request and its retries.
#[derive(Debug, Clone, Copy)]
pub(in crate::images) struct RetryPolicy {
    /// How long a server may send nothing.
    pub(in crate::images) timeout: Duration,
    pub(in crate::images) retries: u32,
    /// The delay before the first retry. Each further delay is twice as long.
    pub(in crate::images) first_delay: Duration,
    /// The time after the first attempt within which a retry must start.
    pub(in crate::images) window: Duration,
}

impl RetryPolicy {
    /// Returns the retry policy for requests that an image pull cannot do without. It retries long enough to outlast
    /// brief throttling or a server restart. It then gives up, because the pull occupies a worker and may block other
    /// jobs that need the same layer.
    pub(in crate::images) fn standard() -> Self {
        let shortened = std::env::var(FIRST_DELAY_VARIABLE).ok().filter(|_| cfg!(debug_assertions));
        let first_delay = Duration::from_millis(shortened.and_then(|text| text.parse().ok()).unwrap_or(500));
        Self { timeout: Duration::from_secs(60), retries: 4, first_delay, window: Duration::from_secs(60) }
    }

    /// Returns the retry policy for looking up a tag when a cached image can be used instead. Its limits are short,
    /// because every job has to wait for them to run out during a registry outage.
    pub(in crate::images) fn with_fallback() -> Self {
        Self { timeout: Duration::from_secs(5), retries: 2, window: Duration::from_secs(3), ..Self::standard() }
    }
}

/// Counts the retries of one request. The `backon` crate limits only the sum of its own delays, whereas the window also
/// covers the attempts and the delays that the server asks for.
pub(in crate::images) struct Backoff {
    pub(in crate::images) policy: RetryPolicy,
    started_at: Instant,
    retries: u32,
}

impl Backoff {
    pub(in crate::images) fn new(policy: RetryPolicy) -> Self {
        Self { policy, started_at: Instant::now(), retries: 0 }
    }

    /// Waits until the next attempt is due. Returns the failure's error if the request should not be retried.
    pub(in crate::images) async fn wait(&mut self, failure: Failure) -> Result<(), PullError> {
        let delay = self.next_delay(&failure, self.started_at.elapsed()).ok_or(failure.error)?;
        tokio::time::sleep(delay).await;
        Ok(())
    }

    fn next_delay(&mut self, failure: &Failure, elapsed: Duration) -> Option<Duration> {
        // The random part keeps hosts that were throttled together from returning together.
        let own = (self.policy.first_delay * (1 << self.retries)).mul_f64(rand::random_range(0.75..1.25));
        let delay = own.max(failure.retry_after.unwrap_or_default());
        self.retries += 1;
        let is_in_time = elapsed.saturating_add(delay) <= self.policy.window;
        (failure.is_temporary && self.retries <= self.policy.retries && is_in_time).then_some(delay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_are_bounded_in_count_and_time_and_honor_retry_after() {
        let seconds = Duration::from_secs;
        let policy = RetryPolicy { first_delay: seconds(1), ..RetryPolicy::standard() };
        let failure = |retry_after| Failure { retry_after, ..Failure::temporary("busy") };
        let mut backoff = Backoff::new(policy);
        let delays: Vec<_> = std::iter::from_fn(|| backoff.next_delay(&failure(None), Duration::ZERO)).collect();
        assert!(delays.len() == 4 && delays.is_sorted() && delays[3] >= seconds(6), "{delays:?}");

        let first_delay = |failure: Failure, elapsed| Backoff::new(policy).next_delay(&failure, seconds(elapsed));
        assert_eq!(first_delay(failure(Some(seconds(30))), 0), Some(seconds(30)));
        assert_eq!(first_delay(failure(Some(seconds(30))), 31), None);
        assert_eq!(first_delay(failure(Some(Duration::MAX)), 1), None);
        assert_eq!(first_delay(failure(None), 60), None);
        assert_eq!(first_delay(Failure { is_temporary: false, ..failure(None) }, 0), None);
    }
}
