//! Tests the model's rules for situations that synthetic histories do not cover.

use remuda_tests::guarantees::history::Condition::{Cleaning, Retired};
use remuda_tests::guarantees::history::{Call, Event};

use super::Model;
use super::sample::{SampleLog, lost};
use crate::checker::interned_history::InternedHistory;
use crate::history::observations::Detail;
use crate::plan::pools::FAKE_AGENT_MAX_USES;

/// Two workers, of which `w-1` is in zone b and `w-2` is in zone a.
const WORKERS: [&str; 2] = ["default/w-1", "default/w-2"];

/// Returns the model's violations for a log in which `jobs` requested workers.
fn wrong(log: &SampleLog, jobs: &[&str], details: &[Detail]) -> Vec<String> {
    let acquire = |job: &&str| Call::Acquire { pool: "default".into(), job: (*job).into(), wait_ms: 9, any: true };
    let ops: Vec<_> = (0..).zip(jobs).map(|(id, job)| lost(id, acquire(job))).collect();
    let interned = InternedHistory::new(&log.events, &ops, details);
    let mut model = Model::new(&interned);
    for entry in interned.facts.chunk_by(|a, b| a.revision == b.revision) {
        entry.iter().for_each(|fact| model.apply(fact));
        model.end_revision();
    }
    model.wrong
}

fn wanted(job: &str, zone: Option<usize>, priority: u32) -> Detail {
    Detail::Wanted { job: job.into(), zone, priority }
}

fn assert_found(wrong: &[String], words: &str) {
    assert!(wrong.iter().any(|wrong| wrong.contains(words)), "{words:?} is not in {wrong:#?}");
}

#[test]
fn grant_must_match_requested_zone() {
    let leased = |worker, zone| {
        let mut log = SampleLog::new(&WORKERS);
        log.lease(worker, "j");
        wrong(&log, &["j"], &[wanted("j", zone, 0)])
    };
    assert_eq!(leased(WORKERS[1], Some(0)), [""; 0]);
    assert_eq!(leased(WORKERS[0], None), [""; 0]);
    assert_found(&leased(WORKERS[0], Some(0)), "wants another zone");
    assert_found(&leased(WORKERS[1], None), "is next");
}

#[test]
fn higher_priority_goes_first_without_starvation() {
    let granted = |job, entries: u64| {
        let mut log = SampleLog::new(&WORKERS[..1]);
        let epoch = log.lease(WORKERS[0], "first");
        log.wait("low", "WaiterQueued");
        for _ in 0..entries {
            log.note(WORKERS[0], "AgentBack", "");
        }
        log.wait("high", "WaiterQueued");
        let run = log.end(WORKERS[0], epoch, "Returned");
        log.pass(WORKERS[0], run);
        log.admit(WORKERS[0]);
        log.join();
        log.lease(WORKERS[0], job);
        log.join();
        log.wait(job, "WaiterEnded");
        log.join();
        wrong(&log, &["first", "low", "high"], &[wanted("high", None, 1)])
    };
    assert_eq!(granted("high", 0), [""; 0]);
    assert_found(&granted("low", 0), "goes first");
    assert_eq!(granted("low", 40), [""; 0], "the job had waited half a minute longer");
}

#[test]
fn worker_taken_out_of_service_is_not_offered() {
    let returned = |orders: &[(&str, &str)]| {
        let mut log = SampleLog::new(&WORKERS[..1]);
        let epoch = log.lease(WORKERS[0], "j");
        for (kind, cause) in orders {
            log.note(WORKERS[0], kind, cause);
        }
        let run = log.end(WORKERS[0], epoch, "Returned");
        log.pass(WORKERS[0], run);
        log.admit(WORKERS[0]);
        wrong(&log, &["j"], &[])
    };
    assert_found(&returned(&[("WorkerCordoned", "")]), "though it is cordoned");
    assert_found(&returned(&[("NextOrdered", "Held")]), "ordered out of use");
    assert_found(&returned(&[("WorkerDraining", "Maintenance")]), "ordered out of use");
    assert_found(&returned(&[("NextOrdered", "Held"), ("WorkerUncordoned", "")]), "ordered out of use");
    assert_eq!(returned(&[("NextOrdered", "Held"), ("NextOrdered", "Ready")]), [""; 0]);
    assert_eq!(returned(&[("WorkerDraining", "Maintenance"), ("WorkerUncordoned", "")]), [""; 0]);
}

#[test]
fn a_worker_is_not_used_again_after_its_last_lease() {
    let leased = |uses: u64, retired: bool| {
        let worker = "puppets/v-0";
        let mut log = SampleLog::new(&[worker]);
        for job in 1..=uses {
            let epoch = log.lease(worker, &format!("j{job}"));
            let run = log.end(worker, epoch, "Returned");
            if retired && job == uses {
                log.put(worker, "WorkerSpent", (Some(Cleaning), Some(Retired)), Event { run, ..Event::default() });
            } else {
                log.pass(worker, run);
                log.admit(worker);
            }
        }
        wrong(&log, &[], &[])
    };
    assert_eq!(leased(FAKE_AGENT_MAX_USES - 1, false), [""; 0]);
    assert_eq!(leased(FAKE_AGENT_MAX_USES, true), [""; 0]);
    assert_found(&leased(FAKE_AGENT_MAX_USES, false), "of which it may have no more");
}

#[test]
fn only_operator_or_new_session_replaces_a_run() {
    let replaced = |verdict: &str| {
        let mut log = SampleLog::new(&WORKERS[..1]);
        let epoch = log.lease(WORKERS[0], "j");
        let run = log.end(WORKERS[0], epoch, "Returned");
        let more = Event { run: run + 1, attempt: 1, agent: "a".into(), verdict: verdict.into(), ..Event::default() };
        log.put(WORKERS[0], "RunReplaced", (Some(Cleaning), Some(Cleaning)), more);
        wrong(&log, &["j"], &[])
    };
    assert_eq!(replaced("Overtaken"), [""; 0]);
    assert_found(&replaced("Replaced"), "attempt 1 after 1");
}
