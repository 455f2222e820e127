//! Runs all checkers over a stored run and combines their findings into a verdict.
//!
//! ```text
//!   history.jsonl ──> ops ─────┬──> witness     every call, at its revision
//!   log-N.jsonl ──> merged ────┼──> wgl         every worker, ignoring revisions and the log
//!   watch-N, endings ──────────┼──> guarantees  one checker per guarantee, shared with the simulation
//!                              ├──> receipts    the evidence that each worker was clean
//!   details.jsonl ─────────────┼──> details     lease durations and reported worker state
//!                              ├──> acceptance  health checks, cleanup and metrics against the true state of a host
//!                              ├──> scripts     the states and grants that the lifecycle scripts expect
//!                              ├──> by_job      returns by worker and job end only the lease that their caller means
//!                              ├──> obligations declarations and orders keep a worker out of service
//!                              ├──> secrets     no call with a wrong secret is accepted
//!                              ├──> handover    former holders have stopped before their resource is reset
//!                              ├──> recovers    healthy workers are back in service at the end
//!                              ├──> progress    writes are committed while a healthy majority exists
//!                              ├──> consensus   votes, reads and indexes that aimed faults observed at single replicas
//!   jobs.json ─────────────────┼──> jobs        the list of ended jobs
//!   work.jsonl ────────────────┼──> resource    tokens and leftovers as the workers' hosts saw them
//!   members.jsonl ─────────────┼──> members     ids, stores and promotions, in runs that change the membership
//!   successions, cluster-K/ ───┼──> lineage     what carries over into each restored cluster
//!   test.json ─────────────────┴──> coverage    whether enough happened to call the run valid
//! ```
//!
//! The run's [`verdict`] is that of its worst finding. Each checker is in the module of its name, except that `details`
//! is in [`response_fields`]. [`preview`] tells a run in progress what the checkers still lack.
//!
//! The checkers read only a run's files, and share no logic with the product: [`model`] implements the registry's rules
//! independently. They are tested on [`synthetic`] histories, which `mutations` makes invalid.

mod acceptance;
mod by_job;
mod consensus;
mod coverage;
mod guarantees;
mod handover;
pub(crate) mod interned_history;
pub(crate) mod interner;
mod jobs;
mod lineage;
mod members;
mod model;
#[cfg(test)]
mod mutations;
mod obligations;
pub(crate) mod preview;
mod progress;
mod receipts;
mod recovers;
mod resource;
mod response_fields;
mod restored_clusters;
mod scripts;
mod secrets;
mod session;
pub(crate) mod synthetic;
pub(crate) mod verdict;
pub(crate) mod wgl;
pub(crate) mod witness;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use anyhow::Result;
use clap::ValueEnum as _;
use remuda_tests::guarantees::history::{Answer, Call, Effect, Event, Op, WatchItem};
use serde::{Deserialize, Serialize};

use crate::history::store::{Store, Test};
use crate::history::{self, Line, edn, replica_log};
use crate::plan::faults::{Family, Fault};
use crate::plan::options::Workload;
use crate::plan::scenarios::CriterionCounts;
use crate::plan::value_name;
use handover::RevocationCounts;
use interned_history::InternedHistory;
use progress::LongestGaps;
use restored_clusters::Run;
use verdict::{Finding, Validity};

/// The results of checking a run, as stored in `results.json`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Results {
    /// The overall verdict.
    pub(crate) validity: Validity,
    /// The number of client calls.
    pub(crate) calls: u64,
    /// The number of calls that the witness checked at a specific revision.
    pub(crate) calls_placed: u64,
    /// The number of events in the committed log.
    pub(crate) events: u64,
    /// The time spent checking, in seconds.
    pub(crate) seconds: f64,
    /// Statistics about the run's activity.
    #[serde(default)]
    pub(crate) seen: RunStats,
    /// How often each acceptance criterion was exercised. It is empty if the run restored a cluster or has no log.
    #[serde(default)]
    pub(crate) criteria: CriterionCounts,
    /// How many leases were taken from healthy holders in each way. It is empty unless the workload is `handover`.
    #[serde(default)]
    pub(crate) revocations: RevocationCounts,
    /// The longest time without a committed write during each kind of fault that `progress` checked, in milliseconds.
    #[serde(default)]
    pub(crate) longest_gaps_ms: LongestGaps,
    /// The finding of each checker.
    pub(crate) findings: Vec<Finding>,
}

/// Statistics about a run, used in tables that summarize many runs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RunStats {
    /// The number of acknowledged changes.
    pub(crate) changes: u64,
    /// The number of times that the leader's term changed.
    pub(crate) failovers: u64,
    /// The number of times that each fault had a measured effect.
    pub(crate) faults: BTreeMap<String, u64>,
}

/// Checks a stored run and writes `results.json` and `history.edn`.
pub(crate) fn check(store: &Store) -> Result<Results> {
    let began = std::time::Instant::now();
    let test = store.test()?;
    let lines: Vec<Line> = history::read(&store.file("history.jsonl"))?;
    let ops = history::ops(&lines)?;
    let dumps = store.dumps()?;
    let endings = store.endings()?;
    let mut logs = replica_log::merge(&dumps);
    let mut watches = store.watches()?;

    if let Some(endings) = &endings {
        replica_log::name_agents(logs.events.iter_mut(), &endings.agents);
    }
    let mut waiting = replica_log::JobsByWaiter::new();
    replica_log::name_waiters(&mut waiting, logs.events.iter_mut());
    for watch in &mut watches {
        let agents = endings.as_ref().map(|endings| &endings.agents);
        replica_log::name_waiters(&mut waiting, watch.items.iter_mut().filter_map(batch_events).flatten());
        if let Some(agents) = agents {
            replica_log::name_agents(watch.items.iter_mut().filter_map(batch_events).flatten(), agents);
        }
    }

    let mut ops = use_first_attempt_revisions(ops, &logs.events);
    let places = endings.as_ref().map(|endings| &endings.places);
    for op in &mut ops {
        // Faults identify a replica by its slot, so map the new id of a wiped replica back to that slot.
        op.served_by = places.and_then(|places| places.get(&op.served_by)).copied().unwrap_or(op.served_by);
    }

    let seen = coverage::collect_stats(&lines, &logs.events);
    let mut findings = vec![coverage::run_checker(&test, &lines, &dumps, &logs, endings.as_ref(), &seen)];
    let (progress, longest_gaps_ms) = progress::run_checker(&lines).unzip();
    findings.extend(progress);
    findings.extend(consensus::run_checker(&lines));
    if let Some(samples) = store.members()? {
        let lost = endings.as_ref().map_or(0, |endings| endings.wiped.len());
        let voters = usize::try_from(test.replicas)?.saturating_sub(lost);
        findings.push(members::run_checker(&samples, &ids_kept_after_wipe(&lines), last_fault(&lines), voters));
    }

    let events = logs.events.len() as u64;
    let calls = ops.len() as u64;
    let mut placed = 0;
    let successions = store.successions()?;
    let recorded_details = store.details()?;
    findings.extend(scripts::run_checker(recorded_details.as_deref().unwrap_or_default(), &test.required_scripts));
    findings.extend(secrets::run_checker(recorded_details.as_deref().unwrap_or_default()));
    let mut criteria = CriterionCounts::new();
    let mut revocations = RevocationCounts::new();

    if !successions.is_empty() {
        let work = store.work()?;
        let details = recorded_details.unwrap_or_default();
        let run = Run { logs, ops, watches, endings, work, details };
        findings.extend(restored_clusters::run_checker(store, &successions, run)?);
    } else if !dumps.is_empty() {
        let interned = InternedHistory::new(&logs.events, &ops, recorded_details.as_deref().unwrap_or_default());
        let removals =
            plans(&test, Family::Access).then(|| guarantees::removals(recorded_details.as_deref().unwrap_or_default()));
        findings.extend([witness::run_checker(&interned), wgl::lease::run_checker(&interned)]);

        let input = acceptance::Input {
            events: &logs.events,
            ops: &ops,
            details: recorded_details.as_deref().unwrap_or_default(),
            watches: &watches,
        };
        let (acceptance, counts) = acceptance::run_checker(&input, &test.required_criteria);
        criteria = counts;
        findings.push(acceptance);

        findings.extend(obligations::run_checker(input.events, input.details));
        findings.extend(by_job::run_checker(input.events, input.details));
        if test.stored_options().is_ok_and(|options| options.workload == Workload::Handover) {
            let (finding, counts) = handover::run_checker(input.events, input.ops, input.details);
            revocations = counts;
            findings.push(finding);
        }

        findings.extend(endings.as_ref().map(|endings| recovers::run_checker(&logs.events, &ops, &endings.workers)));
        findings.extend(
            recorded_details.map(|recorded_details| response_fields::run_checker(&interned, &recorded_details)),
        );
        placed = witness::placed(&interned) as u64;
        findings.extend(store.work()?.map(|work| resource::run_checker(&work, &logs.events)));
        findings.push(receipts::run_checker(&logs.accepted, &logs.events));
        findings.extend(store.jobs()?.map(|listed| jobs::run_checker(&listed, &logs.events, &ops)));
        findings.extend(session::run_checker(&ops));
        let isolated = test.required_faults.contains_key(Fault::IsolateLeader.name().as_str());
        findings.extend(guarantees::run_checker(logs, ops, watches, endings, BTreeSet::new(), isolated, removals));
    } else if !plans(&test, Family::Restore) {
        // Only `wgl` needs no log, and `coverage` has reported that the logs are missing. A restore that was
        // interrupted before it was recorded may have undone acknowledged calls.
        findings.push(wgl::lease::run_checker(&InternedHistory::new(&[], &ops, &[])));
    }

    let results = Results {
        validity: findings.iter().map(|finding| finding.validity).max().unwrap_or(Validity::Unknown),
        calls,
        calls_placed: placed,
        events,
        seconds: began.elapsed().as_secs_f64(),
        seen,
        criteria,
        revocations,
        longest_gaps_ms: longest_gaps_ms.unwrap_or_default(),
        findings,
    };

    store.write("results.json", &results)?;
    edn::write(&lines, &mut std::io::BufWriter::new(std::fs::File::create(store.file("history.edn"))?))?;
    Ok(results)
}

/// Returns `true` if the run's schedule has a fault of this family.
fn plans(test: &Test, family: Family) -> bool {
    let is_planned = |fault: &Fault| test.required_faults.contains_key(&fault.name());
    Fault::value_variants().iter().any(|fault| fault.family() == family && is_planned(fault))
}

/// Returns the time at which the last fault ended, on the history's clock.
fn last_fault(lines: &[Line]) -> u64 {
    let faults = lines.iter().filter(|line| line.value["outcome"].is_string());
    faults.map(|line| line.time).next_back().unwrap_or(0)
}

/// Returns the ids of replicas that kept their id although their disk was wiped.
fn ids_kept_after_wipe(lines: &[Line]) -> Vec<u64> {
    let wiped = lines.iter().filter(|line| line.f == Fault::Wipe.name());
    let kept = wiped.filter(|line| line.value["idAfter"] == line.value["idBefore"]);
    kept.filter_map(|line| line.value["idAfter"].as_u64()).collect()
}

/// Returns the events in a watch item, or `None` if it is not a batch.
fn batch_events(item: &mut WatchItem) -> Option<&mut Vec<Event>> {
    match item {
        WatchItem::Batch(events) => Some(events),
        WatchItem::From(_) | WatchItem::Bookmark(_) | WatchItem::Compacted(_) => None,
    }
}

/// Moves each retried return to the revision at which it took effect.
///
/// The response to a retry carries the revision of the last attempt, but the return happened at the first. That
/// revision is found in the log by the return's id.
fn use_first_attempt_revisions(mut ops: Vec<Op>, events: &[Event]) -> Vec<Op> {
    let begun = events.iter().filter(|event| event.kind == "WorkerReturning");
    let begun: HashMap<u64, u64> = begun.map(|event| (event.run, event.revision)).collect();
    for op in ops.iter_mut().filter(|op| op.attempt > 1) {
        // A retried operator action reports the revision of its last attempt, by which time the action may have been
        // undone.
        if let Call::Operate { verb, .. } = &mut op.call {
            verb.insert_str(0, "repeated ");
        }
        if let Answer::Ok { revision, effect: Effect::Returned { return_id } } = &mut op.answer
            && let Some(first) = begun.get(return_id)
        {
            *revision = (*revision).min(*first);
        }
    }
    ops
}

/// Formats the results for the terminal.
pub(crate) fn show(results: &Results) -> String {
    let mut text = String::new();
    for (criterion, count) in &results.criteria {
        text.push_str(&format!("covered  {:<18} {count:>9} times\n", value_name(*criterion)));
    }
    for (revocation, count) in &results.revocations {
        text.push_str(&format!("revoked  {:<18} {count:>9} times\n", value_name(*revocation)));
    }
    for (fault, millis) in &results.longest_gaps_ms {
        text.push_str(&format!("gap      {:<18} {millis:>9} ms at most\n", fault.name()));
    }

    for finding in &results.findings {
        let label = match finding.validity {
            Validity::Valid => "valid  ",
            Validity::Unknown => "UNKNOWN",
            Validity::Invalid => "INVALID",
        };
        text.push_str(&format!("{label}  {:<18} {:>9} judged\n", finding.checker, finding.judged));
        let reasons = finding.violations.iter().chain(&finding.missing);
        text.extend(reasons.take(10).map(|what| format!("         {what}\n")));
        if finding.more > 0 || finding.violations.len() > 10 {
            let more = finding.more + (finding.violations.len() as u64).saturating_sub(10);
            text.push_str(&format!("         and {more} more in results.json\n"));
        }
    }

    let Results { calls, calls_placed, events, seconds, validity, .. } = results;
    text.push_str(&format!(
        "{calls} calls ({calls_placed} at a revision), {events} events, judged in {seconds:.2} s\n"
    ));
    text.push_str(match validity {
        Validity::Valid => "All responses were correct.\n",
        Validity::Unknown => "No violation was found, but too little happened to call the run valid.\n",
        Validity::Invalid => "A guarantee was violated.\n",
    });
    text
}

#[cfg(test)]
mod tests;
