//! The delays after repeated failures of the provider or of new hosts.

use std::time::Duration;

/// The delay after the first failure. It doubles with each further one.
pub(crate) const MIN_BACKOFF: Duration = Duration::from_secs(5);
/// The longest delay, which bounds how long a pool stays short of hosts after the cause is gone.
const MAX_BACKOFF: Duration = Duration::from_secs(5 * 60);

/// Returns the delay after this many failures in a row.
pub(crate) fn backoff(failures: u32) -> Duration {
    failures.checked_sub(1).map_or(Duration::ZERO, |doublings| MAX_BACKOFF.min(MIN_BACKOFF * (1 << doublings.min(16))))
}

/// The retry state of one provider operation, from which its backoff is computed.
#[derive(Debug, Default)]
pub(crate) struct Attempts {
    pub(crate) count: u32,
    /// The error of the latest attempt, if it failed.
    pub(crate) error: Option<String>,
    next_at: Duration,
}

impl Attempts {
    pub(crate) fn record(&mut self, now: Duration, error: Option<String>) {
        self.count = self.count.saturating_add(1);
        self.error = error;
        self.next_at = now + backoff(self.count);
    }

    /// Returns `true` if another attempt may begin.
    pub(crate) fn is_due(&self, now: Duration) -> bool {
        now >= self.next_at
    }
}
