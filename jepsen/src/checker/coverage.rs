//! Checks whether a run did enough to be called valid.
//!
//! A run in which nothing happens violates no guarantee. Each run therefore declares its minimums in advance: calls,
//! successes of each kind, effective faults, failovers and complete replica logs. If any is missed, the verdict is
//! unknown. The same applies if a success or refusal lacks a revision, because no checker can place such a call.
//!
//! This checker also reports three violations of its own: a process that exited unexpectedly, a cluster that did not
//! recover after the faults ended, and a retrying client's call that failed during planned maintenance. If the cluster
//! could not even deliver its logs, as on an overloaded machine, the run was not checked and its failure to recover is
//! unknown.

use std::collections::{BTreeMap, BTreeSet};

use remuda_tests::guarantees::history::Event;

use super::RunStats;
use super::verdict::Finding;
use crate::history::replica_log::{Dump, Logs};
use crate::history::store::{Endings, Test};
use crate::history::{FAILED_CALL, Kind, Line, Process};

/// Counts the changes, failovers and effective faults of a run.
pub(super) fn collect_stats(lines: &[Line], events: &[Event]) -> RunStats {
    let terms: BTreeSet<u64> = events.iter().map(|event| event.term).collect();
    let changes = count_ok(lines).iter().filter(|(f, _)| **f != "read").map(|(_, count)| count).sum();
    RunStats { changes, failovers: (terms.len() as u64).saturating_sub(1), faults: count_effects(lines) }
}

/// Reports the minimums that the run missed, along with crashes and failures to recover.
pub(super) fn run_checker(
    test: &Test,
    lines: &[Line],
    dumps: &[Dump],
    logs: &Logs,
    endings: Option<&Endings>,
    seen: &RunStats,
) -> Finding {
    let mut missing = missed_minimums(test, lines, seen);
    let without_revision = lines.iter().filter(|line| line.refused && line.rev.is_none()).count();
    if without_revision > 0 {
        missing.push(format!("the revisions of {without_revision} refusals: they cannot be judged"));
    }

    let wiped = endings.map_or(&[][..], |endings| &endings.wiped);
    let last = endings.and_then(|endings| endings.revision).unwrap_or(logs.last);
    for replica in (1..=test.replicas).filter(|replica| !wiped.contains(replica)) {
        match dumps.iter().find(|dump| dump.replica == replica) {
            None => missing.push(format!("the log of replica {replica}")),
            Some(dump) if dump.last < last => {
                missing.push(format!("the log of replica {replica} after {}, {last} is known", dump.last));
            }
            Some(_) => {}
        }
    }

    if endings.is_none() {
        missing.push("the workers at the end: the run did not get there".to_owned());
    }
    for dump in dumps {
        missing.extend(dump.errors.iter().map(|error| format!("replica {} ended its log with {error}", dump.replica)));
    }

    // No injected fault should make a process exit on its own.
    let crashed = lines.iter().filter(|line| line.f == "crashed");
    let crashed = crashed.map(|line| format!("{} ended by itself: {}", line.value["process"], line.value["status"]));
    let stuck = lines.iter().filter(|line| line.f == "stuck");
    let stuck = stuck.map(|line| format!("the cluster did not recover: {}", line.value["what"]));
    let mut violations: Vec<String> = crashed.chain(failed_calls(lines)).collect();
    if dumps.is_empty() { &mut missing } else { &mut violations }.extend(stuck);
    Finding::new("coverage", lines.len() as u64, violations, missing)
}

/// Describes the minimum numbers of calls, effective faults and failovers that the run has not reached.
pub(super) fn missed_minimums(test: &Test, lines: &[Line], seen: &RunStats) -> Vec<String> {
    let mut missing = Vec::new();
    let successes = count_ok(lines);
    for (f, minimum) in &test.required_ok {
        let count = successes.get(f.as_str()).copied().unwrap_or(0);
        if count < *minimum {
            missing.push(format!("{count} successes of {f}, {minimum} are required"));
        }
    }
    let calls = lines.iter().filter(|line| line.kind == Kind::Invoke).count() as u64;
    if calls < test.required_calls {
        missing.push(format!("{calls} calls, {} are required", test.required_calls));
    }
    let RunStats { changes, failovers, faults } = seen;
    if *changes < test.required_changes {
        missing.push(format!("{changes} acknowledged changes, {} are required", test.required_changes));
    }

    for (fault, minimum) in &test.required_faults {
        let count = faults.get(fault.as_str()).copied().unwrap_or(0);
        if count < *minimum {
            missing.push(format!("{fault} was shown to take effect {count} times, {minimum} are required"));
        }
    }
    if *failovers < test.required_failovers {
        missing.push(format!("{failovers} failovers, {} are required", test.required_failovers));
    }
    missing
}

fn count_ok(lines: &[Line]) -> BTreeMap<&str, u64> {
    let mut counts = BTreeMap::new();
    for line in lines.iter().filter(|line| line.kind == Kind::Ok) {
        *counts.entry(line.f.as_str()).or_default() += 1;
    }
    counts
}

/// Counts, for each fault, how often the nemesis measured an effect.
fn count_effects(lines: &[Line]) -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::new();
    let faults = lines.iter().filter(|line| matches!(line.process, Process::Nemesis(_)));
    for line in faults.filter(|line| line.value["effective"] == true) {
        *counts.entry(line.f.clone()).or_default() += 1;
    }
    counts
}

/// Describes the calls that failed during planned maintenance.
///
/// Two errors are regular responses, although they name no revision. A retried acquire learns from `WAITER_EXPIRED`
/// that no worker became free in time, and `RenewJob` refuses a lease that has ended with `LEASE_ENDED`.
fn failed_calls(lines: &[Line]) -> impl Iterator<Item = String> {
    let is_regular_response = |line: &Line| {
        line.value["reason"] == "WAITER_EXPIRED"
            || (line.value["call"] == "renew" && line.value["reason"] == "LEASE_ENDED")
    };
    let failed = lines.iter().filter(move |line| line.f == FAILED_CALL && !is_regular_response(line));
    failed.map(|line| format!("a {} failed in a planned step: {}", line.value["call"], line.value["reason"]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regular_responses_are_not_failed_calls() {
        let line = |call: &str, reason: &str| -> Line {
            let value = serde_json::json!({ "call": call, "reason": reason });
            let line = serde_json::json!({
                "index": 1, "time": 2, "type": "info", "process": "nemesis", "f": FAILED_CALL, "value": value
            });
            serde_json::from_value(line).unwrap()
        };

        assert_eq!(failed_calls(&[line("acquire", "WAITER_EXPIRED"), line("renew", "LEASE_ENDED")]).count(), 0);

        for (call, reason) in [("acquire", "NO_LEADER"), ("renew", "NO_LEADER"), ("acquire", "LEASE_ENDED")] {
            let failed: Vec<_> = failed_calls(&[line(call, reason)]).collect();
            assert_eq!(failed, [format!("a \"{call}\" failed in a planned step: \"{reason}\"")]);
        }
    }
}
