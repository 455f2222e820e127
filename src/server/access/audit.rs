//! The audit log. It records denied calls, calls that change how the cluster runs, and calls that stop a job or open
//! temporary access to one (a visit).
//!
//! The log target is `remuda::access`. Repeated denials of the same caller for the same reason are logged once a
//! minute. Access tokens must never be logged.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use remuda_registry::Command;
use remuda_registry::command::NewAccount;
use remuda_registry::host::HostAction;
use tonic::Code;

/// The minimum time between two log lines for the same denial.
const DENIAL_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// The maximum number of callers whose denied calls are rate-limited separately in the audit log. All further callers
/// share one rate limit.
const MAX_TRACKED_DENIALS: usize = 1_000;

/// The audit record of one call.
pub(super) struct AuditRecord<'a> {
    /// The name of the caller.
    pub(super) actor: &'a str,
    /// The account that the caller's token named, if that token was refused.
    pub(super) refused_account: Option<&'a str>,
    /// The address or port that the call came from.
    pub(super) from: &'a str,
    /// The path of the gRPC method or admin page.
    pub(super) method: &'a str,
    /// The resource that the call concerned, if known.
    pub(super) about: &'a str,
    /// The job that the call concerned, if any.
    pub(super) job: Option<&'a str>,
    /// The arguments that matter to an auditor, such as the role of a new account.
    pub(super) detail: Option<&'a str>,
    /// The status code that the call returned.
    pub(super) code: Code,
}

/// Returns the arguments of a command that the access log shows besides its pool, worker or account.
pub(super) fn command_detail(command: &Command) -> Option<String> {
    let grant = |account: &NewAccount| format!("role {} for pools {}", account.role, account.pools.0.join(","));
    match command {
        Command::CreateAccount(account) => Some(grant(account)),
        Command::CreateTeamAccount { account, team } => Some(format!("{} in team {team}", grant(account))),
        Command::UnfenceJobKey { key, .. } => Some(format!("job key {key}")),
        Command::ResumeProbe { probe, .. } => Some(format!("probe {probe}")),
        Command::RaiseFeatureLevel { level } => Some(format!("feature level {level}")),
        Command::ManageHosts { action, .. } => match &**action {
            HostAction::Drain { host, .. }
            | HostAction::DrainKeepingResults { host, .. }
            | HostAction::DrainGone { host, .. }
            | HostAction::Remove { host }
            | HostAction::FailCreation { host, .. } => Some(format!("host {host}")),
            _ => None,
        },
        _ => None,
    }
}

/// Recent denials by caller and status code, with the time at which each was last logged and a count of its
/// occurrences.
#[derive(Default)]
pub(super) struct RecentDenials(Mutex<HashMap<(String, Code), (Instant, u64)>>);

impl RecentDenials {
    /// Logs a call, unless the same denial was logged less than `DENIAL_LOG_INTERVAL` ago.
    pub(super) fn record(&self, record: &AuditRecord<'_>) {
        let AuditRecord { actor, refused_account, from, method, about, job, detail, code } = *record;
        let answer = tracing::field::debug(code);
        if !matches!(code, Code::Unauthenticated | Code::PermissionDenied) {
            tracing::info!(target: "remuda::access", actor, from, method, about, answer, job, detail, "call");
            return;
        }

        if let Some(repeated) = self.count_denial(refused_account.unwrap_or(actor), code, Instant::now()) {
            tracing::warn!(
                target: "remuda::access",
                actor, from, method, about, answer, repeated, refused_account, job, detail,
                "refused"
            );
        }
    }

    /// Counts a denied call and decides whether to log it. Returns `None` if the same denial was logged recently.
    /// Otherwise returns the number of repeats that were suppressed since it was last logged.
    fn count_denial(&self, actor: &str, code: Code, now: Instant) -> Option<u64> {
        let mut known = self.0.lock();
        if known.len() >= MAX_TRACKED_DENIALS {
            known.retain(|_, (logged, _)| now.duration_since(*logged) < DENIAL_LOG_INTERVAL);
        }

        // A refused token can name any account, so the names alone would not bound the table or the log.
        let mut key = (actor.to_owned(), code);
        if known.len() >= MAX_TRACKED_DENIALS && !known.contains_key(&key) {
            key.0.clear();
        }

        let last = known.entry(key).or_insert((now, 0));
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
    fn many_refused_names_write_a_bounded_number_of_lines() {
        let refusals = RecentDenials::default();
        let now = Instant::now();
        let names = (0..MAX_TRACKED_DENIALS + 100).map(|number| number.to_string());
        let lines = names.filter_map(|name| refusals.count_denial(&name, Code::Unauthenticated, now));

        assert_eq!(lines.count(), MAX_TRACKED_DENIALS + 1);
    }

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
