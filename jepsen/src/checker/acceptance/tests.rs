//! Tests of the acceptance checker on small logs.

use remuda_tests::guarantees::history::{Answer, Condition, Effect};

use super::*;
use crate::checker::model::sample::{SampleLog, lost};
use crate::checker::verdict::Validity;
use crate::history::observations::ReturnMetrics;

const MEMORY: &str = "health-memory/memory-1";
const RULES: &str = "health-lease-rules/lease-rules-1";

fn check(log: &SampleLog, ops: &[Op], details: &[Detail]) -> (Finding, CriterionCounts) {
    run_checker(&Input { events: &log.events, ops, details, watches: &[] }, &CriterionCounts::new())
}

/// Returns the number of violations, and how often `criterion` was exercised.
fn outcome(log: &SampleLog, observation: Observation, criterion: Criterion) -> (usize, u64) {
    let (finding, counts) = check(log, &[], &[Detail::Observed(observation)]);
    (finding.violations.len(), counts[&criterion])
}

/// Adds a transition to the log and returns its revision.
fn transition(log: &mut SampleLog, worker: &str, from: Condition, to: Condition, cause: &str) -> u64 {
    log.put(worker, "Transition", (Some(from), Some(to)), Event { cause: cause.into(), ..Event::default() })
}

/// Leases and returns a worker, which then goes to Maintenance with `cause`. Returns the epoch.
fn reject(log: &mut SampleLog, worker: &str, cause: &str) -> u64 {
    let epoch = log.lease(worker, "job");
    log.end(worker, epoch, "Returned");
    transition(log, worker, Cleaning, Maintenance, cause);
    epoch
}

/// Retries a worker successfully, and returns the revision of the retry.
fn recover(log: &mut SampleLog, worker: &str) -> u64 {
    let retried = transition(log, worker, Maintenance, Cleaning, "Retry");
    log.pass(worker, 0);
    log.admit(worker);
    retried
}

#[test]
fn a_defective_worker_must_stay_out_until_its_host_is_repaired() {
    let mut log = SampleLog::new(&[MEMORY]);
    let epoch = reject(&mut log, MEMORY, "MemoryLow");
    let retried = recover(&mut log, MEMORY);
    let defective = |until| Observation::Health { worker: MEMORY.into(), epoch, healthy: false, until };
    assert_eq!(outcome(&log, defective(retried), Criterion::MemoryThreshold), (0, 1));
    assert_eq!(outcome(&log, defective(retried + 1), Criterion::MemoryThreshold), (1, 1));
}

#[test]
fn a_defective_worker_may_pass_only_if_its_lease_had_expired() {
    for (cause, violations) in [("Returned", 1), ("LeaseExpired", 0)] {
        let mut log = SampleLog::new(&[MEMORY]);
        let epoch = log.lease(MEMORY, "job");
        let run = log.end(MEMORY, epoch, cause);
        log.pass(MEMORY, run);
        let observation = Observation::Health { worker: MEMORY.into(), epoch, healthy: false, until: u64::MAX };
        assert_eq!(outcome(&log, observation, Criterion::MemoryThreshold), (violations, 0), "{cause}");
    }
}

#[test]
fn a_threshold_that_the_host_met_must_not_reject_its_worker() {
    for (healthy, cause, violations) in [(true, "MemoryLow", 1), (false, "DiskLow", 1), (true, "CleaningTimedOut", 0)] {
        let mut log = SampleLog::new(&[MEMORY]);
        let epoch = reject(&mut log, MEMORY, cause);
        let observation = Observation::Health { worker: MEMORY.into(), epoch, healthy, until: u64::MAX };
        assert_eq!(outcome(&log, observation, Criterion::Maintenance), (violations, 0), "{cause}");
    }
}

#[test]
fn leftovers_must_not_survive_the_cleaning() {
    let file = Leftovers { files: vec!["artifact".into()], processes: vec![] };
    let process = Leftovers { files: vec![], processes: vec![7] };
    for (before, criterion) in [(file, Criterion::ArtifactCleanup), (process, Criterion::LeftoverProcesses)] {
        let cleanup = |after| Observation::Cleanup { worker: "p/w".into(), epoch: 1, before: before.clone(), after };
        assert_eq!(outcome(&SampleLog::default(), cleanup(Leftovers::default()), criterion), (0, 1));
        assert_eq!(outcome(&SampleLog::default(), cleanup(before.clone()), criterion), (1, 1));
    }
}

#[test]
fn a_return_with_the_wrong_job_id_must_be_refused_and_have_no_effect() {
    let mut log = SampleLog::new(&[RULES]);
    let epoch = log.lease(RULES, "job");
    let live = log.note(RULES, "AgentBack", "");
    log.end(RULES, epoch, "Returned");
    let response = |accepted, revision| Observation::WrongJobId { worker: RULES.into(), epoch, accepted, revision };
    assert_eq!(outcome(&log, response(false, live), Criterion::WrongJobId), (0, 1));
    assert_eq!(outcome(&log, response(true, live), Criterion::WrongJobId), (1, 0));
    assert_eq!(outcome(&log, response(false, live + 1), Criterion::WrongJobId), (1, 0));
}

#[test]
fn a_renewal_must_not_exceed_lease_max() {
    let mut log = SampleLog::new(&[RULES]);
    let epoch = log.lease(RULES, "job");
    let one_second_later = log.note(RULES, "AgentBack", "");
    for (lasts, expected) in [(1_000, (0, 1)), (1_001, (1, 0))] {
        let renewal = Detail::Renewed { worker: RULES.into(), epoch, revision: one_second_later, lasts };
        let (finding, counts) = check(&log, &[], &[renewal]);
        assert_eq!((finding.violations.len(), counts[&Criterion::LeaseMax]), expected);
    }
}

#[test]
fn a_worker_returned_with_do_not_reuse_must_be_retired() {
    for (state, expected) in [(Retired, (0, 1)), (Ready, (1, 0))] {
        let mut log = SampleLog::new(&["p/w"]);
        let epoch = log.lease("p/w", "job");
        let return_id = log.end("p/w", epoch, "Returned");
        let revision = transition(&mut log, "p/w", Cleaning, state, "") - 1;
        let call = Call::Return { worker: "p/w".into(), job: "job".into(), epoch, declared: true };
        let op = Op { answer: Answer::Ok { revision, effect: Effect::Returned { return_id } }, ..lost(1, call) };
        let (finding, counts) = check(&log, &[op], &[]);
        assert_eq!((finding.violations.len(), counts[&Criterion::DoNotReuse]), expected);
    }
}

#[test]
fn metrics_must_match_the_log_at_their_revision() {
    let mut log = SampleLog::new(&[MEMORY]);
    reject(&mut log, MEMORY, "MemoryLow");
    recover(&mut log, MEMORY);
    let epoch = log.lease(MEMORY, "job");
    let run = log.end(MEMORY, epoch, "Returned");
    let returned = log.events.last().unwrap().revision;
    log.pass(MEMORY, run);
    let metrics = ReturnMetrics {
        leases: 2,
        leases_reused: 1,
        returns_succeeded: 0,
        returns_failed: 1,
        returns_open: 1,
        health_passed: 0,
        health_failed: 1,
    };
    let reported = |revision| Observation::Metrics { pool: "health-memory".into(), revision, metrics };
    assert_eq!(outcome(&log, reported(returned), Criterion::ReturnMetrics), (0, 1));
    assert_eq!(outcome(&log, reported(returned + 1), Criterion::ReturnMetrics), (1, 1));
}

#[test]
fn only_an_outlier_may_be_quarantined() {
    for (worker, violations) in [("health-outlier/outlier-1", 0), ("health-failing-jobs/failing-jobs-1", 1)] {
        let mut log = SampleLog::new(&[worker]);
        reject(&mut log, worker, JOBS_FAILED);
        recover(&mut log, worker);
        let (finding, counts) = check(&log, &[], &[]);
        assert_eq!((finding.violations.len(), counts[&Criterion::Quarantine]), (violations, 1), "{worker}");
    }
}

#[test]
fn an_outage_counts_once_the_whole_pool_has_failed_and_recovered() {
    let workers = ["health-outage/outage-1", "health-outage/outage-2", "health-outage/outage-3"];
    for (rejected, recovered, outages) in [(3, 3, 1), (2, 2, 0), (3, 2, 0)] {
        let mut log = SampleLog::new(&workers);
        for worker in &workers[..rejected] {
            reject(&mut log, worker, PROBE_FAILED);
        }
        for worker in &workers[..recovered] {
            recover(&mut log, worker);
        }
        assert_eq!(check(&log, &[], &[]).1[&Criterion::ProbeOutage], outages);
    }
}

#[test]
fn a_required_criterion_that_was_never_exercised_makes_the_run_unknown() {
    let mut log = SampleLog::new(&["p/w"]);
    let epoch = log.lease("p/w", "job");
    let run = log.end("p/w", epoch, "Returned");
    log.pass("p/w", run);
    log.events.last_mut().unwrap().term += 1;
    log.admit("p/w");
    let watches = [Watch { items: vec![WatchItem::Batch(log.events.clone())], ..Watch::default() }];
    let input = Input { events: &log.events, ops: &[], details: &[], watches: &watches };
    let exercised = [Criterion::Return, Criterion::StateSequence, Criterion::AtomicUpdate, Criterion::Event];
    for criterion in Criterion::all() {
        let expected = if exercised.contains(&criterion) { Validity::Valid } else { Validity::Unknown };
        assert_eq!(run_checker(&input, &[(criterion, 1)].into()).0.validity, expected, "{criterion:?}");
    }
}
