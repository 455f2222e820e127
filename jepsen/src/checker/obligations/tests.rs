//! Tests the `obligations` checker on logs of one worker.

use remuda_tests::guarantees::history::Condition::{self, Cleaning, Maintenance, Ready, Retired};

use super::*;
use crate::checker::model::sample::SampleLog;

const WORKER: &str = "p/w";

/// Builds a log in which the worker enters one state per revision, starting at 1. `None` removes the worker.
fn log_of<const N: usize>(states: [Option<Condition>; N]) -> Vec<Event> {
    let mut log = SampleLog::default();
    let mut from = None;
    for to in states {
        log.put(WORKER, "WorkerMoved", (from, to), Event::default());
        from = to;
    }
    log.events
}

fn imposed(revision: u64) -> Detail {
    Detail::Imposed { worker: WORKER.into(), obligation: Obligation::Broken, revision, source: None }
}

fn revoking(worker: &str, after: u64) -> Detail {
    Detail::Revoking { worker: worker.into(), after, source: None }
}

fn is_valid(events: &[Event], details: &[Detail]) -> bool {
    run_checker(events, details).unwrap().violations.is_empty()
}

#[test]
fn a_declaration_during_the_cleaning_must_prevent_the_offer() {
    assert!(is_valid(&log_of([Busy, Cleaning, Maintenance].map(Some)), &[imposed(2)]));
    assert!(!is_valid(&log_of([Busy, Cleaning, Ready, Available].map(Some)), &[imposed(2)]));
}

#[test]
fn a_free_worker_must_leave_the_pool_at_once() {
    let events = log_of([Available, Cleaning, Maintenance].map(Some));
    assert!(is_valid(&events, &[imposed(2)]));
    assert!(!is_valid(&events, &[imposed(1)]));
}

#[test]
fn the_current_lease_may_continue_but_no_other_may_begin() {
    assert!(is_valid(&log_of([Available, Busy, Cleaning, Retired].map(Some)), &[imposed(2)]));
    assert!(!is_valid(&log_of([Available, Busy, Cleaning, Busy].map(Some)), &[imposed(2)]));
}

#[test]
fn an_obligation_outlasts_the_removal_of_its_worker() {
    let back_as = |state| log_of([Some(Maintenance), Some(Retired), None, Some(Cleaning), Some(state)]);
    assert!(is_valid(&back_as(Maintenance), &[imposed(1)]));
    assert!(!is_valid(&back_as(Available), &[imposed(1)]));
}

#[test]
fn only_a_revocation_between_the_obligation_and_the_offer_allows_it() {
    let events = log_of([Maintenance, Cleaning, Ready, Available].map(Some));
    assert!(is_valid(&events, &[imposed(1), revoking(WORKER, 1)]));

    assert!(!is_valid(&events, &[imposed(1), revoking(WORKER, 4)]));
    assert!(!is_valid(&events, &[imposed(1), revoking("p/other", 1)]));
    assert!(!is_valid(&events, &[imposed(1), revoking(WORKER, 1), imposed(2)]));
}

#[test]
fn a_selection_revokes_only_its_own_orders_and_those_without_a_source() {
    let events = log_of([Maintenance, Cleaning, Ready, Available].map(Some));
    let selection = |text: &str| Some(OrderSource::Selection(text.into()));
    let allows_offer = |obligation, source, revoker| {
        let imposed = Detail::Imposed { worker: WORKER.into(), obligation, revision: 1, source };
        is_valid(&events, &[imposed, Detail::Revoking { worker: WORKER.into(), after: 1, source: revoker }])
    };

    assert!(allows_offer(Obligation::Maintenance, selection("host=a"), selection("host=a")));
    assert!(allows_offer(Obligation::Maintenance, None, selection("host=a")));
    assert!(allows_offer(Obligation::Maintenance, selection("host=a"), Some(OrderSource::Worker)));

    assert!(!allows_offer(Obligation::Maintenance, Some(OrderSource::Worker), selection("host=a")));
    assert!(!allows_offer(Obligation::Maintenance, selection("gpu"), selection("host=a")));
    assert!(!allows_offer(Obligation::Broken, None, selection("host=a")));
}

#[test]
fn a_run_without_obligations_has_no_finding() {
    assert!(run_checker(&log_of([Some(Available)]), &[]).is_none());
}
