//! Tests the `by_job` checker on logs of one worker, whose jobs all have the same id.

use super::*;
use crate::checker::model::sample::SampleLog;
use crate::history::observations::JobReturnResponse::{EpochNeeded, JobNotFound, LeaseEnded, Returned};

const WORKER: &str = "p/w";

/// Adds a lease that ends with `cause`. Returns a call for it without an epoch, and the event of its end.
fn run_job(log: &mut SampleLog, cause: &str) -> (JobReturn, Event) {
    let epoch = log.lease(WORKER, "nightly");
    log.end(WORKER, epoch, cause);

    let worker = "pools/p/workers/w".into();
    let call = JobReturn { worker, job: "nightly".into(), epoch, sends_epoch: false, work_stopped: false };
    (call, log.events.last().unwrap().clone())
}

fn returned(end: &Event, revision: u64, already_returned: bool) -> JobReturnResponse {
    Returned { revision, replica: 1, epoch: end.epoch, return_id: end.run, already_returned }
}

fn is_valid(log: &SampleLog, call: &JobReturn, response: JobReturnResponse) -> bool {
    run_checker(&log.events, &[Detail::ReturnedByJob { call: call.clone(), response }]).unwrap().violations.is_empty()
}

#[test]
fn a_success_must_match_the_end_of_the_lease() {
    let mut log = SampleLog::new(&[WORKER]);
    let (call, end) = run_job(&mut log, "Returned");
    assert!(is_valid(&log, &call, returned(&end, end.revision, false)));
    assert!(is_valid(&log, &call, returned(&end, end.revision + 1, true)));

    assert!(!is_valid(&log, &call, returned(&end, end.revision + 1, false)));
    assert!(!is_valid(&log, &call, returned(&end, end.revision - 1, true)));
    assert!(!is_valid(&log, &call, returned(&Event { run: 99, ..end.clone() }, end.revision, false)));

    log.events.pop();
    assert!(!is_valid(&log, &call, returned(&end, end.revision, false)));
}

#[test]
fn a_duplicate_that_ends_a_later_lease_is_invalid_even_without_a_response() {
    let mut log = SampleLog::new(&[WORKER]);
    let (first, _) = run_job(&mut log, "Returned");
    let (second, end) = run_job(&mut log, "Returned");
    assert!(!is_valid(&log, &first, returned(&end, end.revision, false)));

    for (call, violations) in [(second, 0), (first, 1)] {
        log.events.last_mut().unwrap().actor = call.actor();
        assert_eq!(run_checker(&log.events, &[]).unwrap().violations.len(), violations);
    }
}

#[test]
fn a_refusal_needs_its_reason_in_the_log() {
    let mut log = SampleLog::new(&[WORKER]);
    let (first, _) = run_job(&mut log, "Returned");
    for refusal in [EpochNeeded, LeaseEnded, JobNotFound] {
        assert!(!is_valid(&log, &first, refusal), "{refusal:?}");
    }

    let (second, _) = run_job(&mut log, "LeaseExpired");
    assert!(is_valid(&log, &second, LeaseEnded));
    assert!(is_valid(&log, &first, EpochNeeded));
    assert!(!is_valid(&log, &JobReturn { sends_epoch: true, ..first }, EpochNeeded));
}

#[test]
fn only_a_confirmation_succeeds_after_the_job_was_stopped() {
    let mut log = SampleLog::new(&[WORKER]);
    let (call, end) = run_job(&mut log, "Revoked");
    let confirmation = JobReturn { work_stopped: true, ..call.clone() };
    let response = returned(&end, end.revision + 1, false);
    assert!(!is_valid(&log, &confirmation, response));

    log.note(WORKER, "HolderStopped", "");
    assert!(is_valid(&log, &confirmation, response));
    assert!(!is_valid(&log, &call, response));
    assert!(!is_valid(&log, &call, returned(&end, end.revision + 1, true)));
}

#[test]
fn a_run_without_such_calls_has_no_finding() {
    let mut log = SampleLog::new(&[WORKER]);
    run_job(&mut log, "Returned");
    assert!(run_checker(&log.events, &[]).is_none());
}
