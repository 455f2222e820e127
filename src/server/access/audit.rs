//! The audit log. It records denied calls, calls that change how the cluster runs, and calls that stop a job or open
//! temporary access to one (a visit).
//!
//! The log target is `remuda::access`. Repeated denials of the same caller for the same reason are logged once a
//! minute. Access tokens must never be logged.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tonic::Code;

/// The minimum time between two log lines for the same denial.
const DENIAL_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// The number of recent denials that the audit log tracks before it forgets those older than `DENIAL_LOG_INTERVAL`.
const DENIAL_PRUNE_THRESHOLD: usize = 1_000;

/// The audit record of one call.
pub(super) struct AuditRecord<'a> {
    /// The name of the caller.
    pub(super) actor: &'a str,
    /// The address or port that the call came from.
    pub(super) from: &'a str,
    /// The path of the gRPC method or admin page.
    pub(super) method: &'a str,
    /// The resource that the call concerned, if known.
    pub(super) about: &'a str,
    /// The status code that the call returned.
    pub(super) code: Code,
}

/// Recent denials by caller and status code, with the time at which each was last logged and a count of its
/// occurrences.
#[derive(Default)]
pub(super) struct RecentDenials(Mutex<HashMap<(String, Code), (Instant, u64)>>);

impl RecentDenials {
    /// Logs a call, unless the same denial was logged less than `DENIAL_LOG_INTERVAL` ago.
    pub(super) fn record(&self, record: &AuditRecord<'_>) {
        let AuditRecord { actor, from, method, about, code } = *record;
        if !matches!(code, Code::Unauthenticated | Code::PermissionDenied) {
            tracing::info!(target: "remuda::access", actor, from, method, about, answer = ?code, "call");
            return;
        }
        if let Some(repeated) = self.count_denial(actor, code, Instant::now()) {
            tracing::warn!(target: "remuda::access", actor, from, method, about, answer = ?code, repeated, "refused");
        }
    }

    /// Counts a denial. Returns how many were suppressed since the last log line, or `None` if this one should be
    /// suppressed too.
    fn count_denial(&self, actor: &str, code: Code, now: Instant) -> Option<u64> {
        let mut known = self.0.lock();
        if known.len() >= DENIAL_PRUNE_THRESHOLD {
            known.retain(|_, (logged, _)| now.duration_since(*logged) < DENIAL_LOG_INTERVAL);
        }
        let last = known.entry((actor.to_owned(), code)).or_insert((now, 0));
        if last.1 > 0 && now.duration_since(last.0) < DENIAL_LOG_INTERVAL {
            last.1 += 1;
            return None;
        }
        // The count includes the logged denial itself, so zero always means a new entry.
        let repeated = last.1.saturating_sub(1);
        *last = (now, 1);
        Some(repeated)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_refusal_is_counted_and_logged_once_a_minute() {
        let refusals = RecentDenials::default();
        let start = Instant::now();
        let count_denial =
            |actor, after| refusals.count_denial(actor, Code::Unauthenticated, start + Duration::from_secs(after));
        assert_eq!(
            [count_denial("a", 0), count_denial("a", 1), count_denial("b", 1), count_denial("a", 59)],
            [Some(0), None, Some(0), None]
        );
        assert_eq!([count_denial("a", 60), count_denial("a", 61)], [Some(2), None]);
    }
}
