//! Who did what, in the log: a line for each call that changes how the cluster is run, or stops or visits a job, and for what was refused.
//!
//! The target is `remuda::access`. Whoever is refused again and again, for the same reason, gets one line a minute.
//!
//! Never here: tokens.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tonic::Code;

/// Between two lines about the same refusal.
const EVERY: Duration = Duration::from_secs(60);
/// Refusals that are remembered, unless there are more within that time.
const KEPT: usize = 1_000;

/// One call as the log has it.
pub(super) struct Record<'a> {
    /// Whose it was.
    pub(super) actor: &'a str,
    /// Where it came from.
    pub(super) from: &'a str,
    /// The method's path.
    pub(super) method: &'a str,
    /// What it was about, as far as that was found out.
    pub(super) about: &'a str,
    /// How it ended.
    pub(super) code: Code,
}

/// Refusals of late: when each was logged, and how often it was repeated since.
#[derive(Default)]
pub(super) struct Refusals(Mutex<HashMap<(String, Code), (Instant, u64)>>);

impl Refusals {
    /// Writes the line of a call, unless it is a refusal like one of a moment ago.
    pub(super) fn record(&self, record: &Record<'_>) {
        let Record { actor, from, method, about, code } = *record;
        if !matches!(code, Code::Unauthenticated | Code::PermissionDenied) {
            tracing::info!(target: "remuda::access", actor, from, method, about, answer = ?code, "call");
            return;
        }
        if let Some(repeated) = self.news(actor, code, Instant::now()) {
            tracing::warn!(target: "remuda::access", actor, from, method, about, answer = ?code, repeated, "refused");
        }
    }

    /// How often the refusal was not logged since the last time; `None` where it is not to be logged now.
    fn news(&self, actor: &str, code: Code, now: Instant) -> Option<u64> {
        let mut known = self.0.lock();
        if known.len() >= KEPT {
            known.retain(|_, (logged, _)| now.duration_since(*logged) < EVERY);
        }
        let last = known.entry((actor.to_owned(), code)).or_insert((now, 0));
        if last.1 > 0 && now.duration_since(last.0) < EVERY {
            last.1 += 1;
            return None;
        }
        // The first is counted too, so that a count of zero is only ever a new entry's.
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
        let (refusals, start) = (Refusals::default(), Instant::now());
        let news = |actor, after| refusals.news(actor, Code::Unauthenticated, start + Duration::from_secs(after));
        assert_eq!([news("a", 0), news("a", 1), news("b", 1), news("a", 59)], [Some(0), None, Some(0), None]);
        assert_eq!([news("a", 60), news("a", 61)], [Some(2), None]);
    }
}
