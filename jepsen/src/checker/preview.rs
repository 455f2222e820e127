//! Tells a run in progress what its checkers still lack, so that it can wait for that on a slow machine.
//!
//! The preview runs the checkers whose coverage depends on timing. The others have something to check once a worker
//! has been leased, returned and cleaned. A watcher's events stand in for the replicas' logs, which take long to
//! download. The preview only decides when the run ends, and has no part in its verdict.

use std::collections::BTreeSet;

use anyhow::Result;
use remuda_tests::guarantees::history::{Cut, Event, History};
use remuda_tests::guarantees::honest_answer;

use super::interned_history::InternedHistory;
use super::{acceptance, batch_events, coverage, progress, resource, response_fields, scripts};
use crate::history::observations::{Detail, Observation};
use crate::history::store::Store;
use crate::history::{self, Line, replica_log};
use crate::plan::faults::Fault;
use crate::plan::scenarios::Criterion;

/// The requirements for a valid verdict that a run has not met yet.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Shortfall {
    /// Descriptions of everything that is missing.
    pub(crate) missing: Vec<String>,
    /// The names of the faults that must be injected again.
    pub(crate) faults: BTreeSet<String>,
    /// Whether the leader must change again.
    pub(crate) needs_failover: bool,
    /// Whether all that is missing is a fault that begins on a healthy cluster, for `progress` to check.
    pub(crate) needs_healthy_start: bool,
}

/// Returns what the run lacks so far. `cuts` are the intervals in which a replica was isolated.
///
/// A run in which a scenario or script has found a violation lacks nothing, because waiting cannot change its verdict.
pub(crate) fn shortfall(store: &Store, cuts: &[Cut]) -> Result<Shortfall> {
    let test = store.test()?;
    let mut details = store.details()?;
    let lines: Vec<Line> = store.lines("history.jsonl")?.unwrap_or_default();
    let ops = history::ops(&lines)?;
    let mut watch = store.watch(1)?;
    let mut events: Vec<Event> =
        watch.items.iter_mut().filter_map(batch_events).flat_map(|batch| batch.clone()).collect();
    replica_log::name_waiters(&mut replica_log::JobsByWaiter::new(), events.iter_mut());
    if let Some(details) = &mut details {
        let last_revision = events.last().map_or(0, |event| event.revision);
        details.retain(|detail| !needs_events_after(detail, last_revision));
    }

    let input = acceptance::Input {
        events: &events,
        ops: &ops,
        details: details.as_deref().unwrap_or_default(),
        watches: &[watch],
    };
    let (finding, criteria) = acceptance::run_checker(&input, &test.required_criteria);
    let mut findings = vec![finding];
    findings.extend(scripts::run_checker(input.details, &test.required_scripts));
    if findings.iter().any(|finding| !finding.violations.is_empty()) {
        return Ok(Shortfall::default());
    }

    // These two report false violations while the watcher lags behind the clients, so only their coverage counts.
    findings.extend(store.work()?.map(|work| resource::run_checker(&work, &events)));
    if let Some(details) = &details {
        findings.push(response_fields::run_checker(&InternedHistory::new(&events, &ops, details), details));
    }
    let seen = coverage::collect_stats(&lines, &events);
    let mut missing = coverage::missed_minimums(&test, &lines, &seen);
    missing.extend(findings.into_iter().flat_map(|finding| finding.missing));

    let ineffective =
        test.required_faults.iter().filter(|(fault, minimum)| seen.faults.get(*fault).unwrap_or(&0) < *minimum);
    let mut faults: BTreeSet<String> = ineffective.map(|(fault, _)| fault.clone()).collect();
    let isolation = Fault::IsolateLeader.name();
    let history = History { ops, cuts: cuts.to_vec(), ..History::default() };
    if test.required_faults.contains_key(&isolation) && honest_answer::judge(&history).judged == 0 {
        missing.push("a response for honest_answer to check".to_owned());
        faults.insert(isolation);
    }

    let lacks = |criterion| criteria.get(&criterion) < test.required_criteria.get(&criterion);
    let needs_failover = seen.failovers < test.required_failovers || lacks(Criterion::AtomicUpdate);
    let needs_healthy_start =
        missing.is_empty() && progress::run_checker(&lines).is_some_and(|(finding, _)| finding.judged == 0);
    if needs_healthy_start {
        missing.push("a fault for progress to check".to_owned());
    }
    Ok(Shortfall { missing, faults, needs_failover, needs_healthy_start })
}

/// Returns `true` if `acceptance` would misjudge the detail without the events that follow `last_revision`.
fn needs_events_after(detail: &Detail, last_revision: u64) -> bool {
    match detail {
        Detail::Observed(Observation::Metrics { revision, .. } | Observation::WrongJobId { revision, .. }) => {
            *revision > last_revision
        }
        _ => false,
    }
}
