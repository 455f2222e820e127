//! Logs why a replica is not ready, because the callers of `/readyz`, such as Kubernetes, discard the response's body.

use std::time::Duration;

use remuda_daemon::notify;

use super::CheckResult;
use crate::util::ticks;

/// The interval between readiness checks. A problem is logged only if two consecutive checks find it, so an ordinary
/// election logs nothing.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Reports each lasting change in the results of `checks` to the log and the service manager. Never returns.
pub(crate) async fn report_changes(checks: impl Fn() -> Vec<(&'static str, CheckResult)>) {
    let mut ticks = ticks::aligned_interval(CHECK_INTERVAL);
    let mut previous = String::new();
    let mut reported = String::new();
    loop {
        ticks.tick().await;
        let reason = describe_failures(checks());

        if reason != reported && (reason.is_empty() || reason == previous) {
            if reason.is_empty() {
                tracing::info!("this replica is ready");
                notify::status("");
            } else {
                tracing::warn!(reason, "this replica is not ready");
                notify::status(&format!("not ready: {reason}"));
            }
            reported.clone_from(&reason);
        }
        previous = reason;
    }
}

/// Joins the messages of the failed checks. The result is empty if the replica is ready.
fn describe_failures(checks: Vec<(&str, CheckResult)>) -> String {
    let failures = checks.into_iter().filter_map(|(_, result)| match result {
        CheckResult::Failed(problem) => Some(problem),
        CheckResult::Passed | CheckResult::Warning(_) => None,
    });
    failures.collect::<Vec<_>>().join("; ")
}
