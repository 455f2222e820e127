//! Tests a request's retry window: until when it may execute, and how long its response is kept.

use super::{Group, acquire, named, numbered};
use crate::command::Command;
use crate::frame::RequestMark;
use crate::id::{ClientId, RequestId, SecretHash};
use crate::limits;
use crate::model::lease::{JobOutcome, Renewal};
use crate::outcome::{Outcome, PriorState};
use crate::refusal::{Refusal, RefusalCode};
use crate::time::{LogTime, Millis};

/// Creates a cluster with the free workers `w1` and `w2`, at one second of log time.
fn after_a_second() -> Group {
    Group { now: 1_000, ..Group::with_workers() }
}

fn pair(wait: Millis) -> Command {
    let Command::AcquireWorker(acquire) = acquire("pair", wait) else { unreachable!("it is an acquire") };
    Command::AcquireWorkers { acquire, count: 2 }
}

fn cancel(mark: &RequestMark) -> Command {
    Command::CancelAcquire { request: mark.id.clone(), not_after: mark.not_after }
}

#[test]
fn request_executes_at_both_ends_of_its_window() {
    let mut group = after_a_second();
    let now = LogTime(group.now);
    let latest = now + limits::REQUEST_WINDOW_MAX.plus(limits::REQUEST_TIME_AGE_MAX);
    for (name, not_after) in [("last moment", now), ("longest window", latest)] {
        let mark = RequestMark { not_after, ..named(&group, name, 0) };
        let answer = group.marked(mark, acquire(name, Millis(0)));
        assert!(matches!(answer, Ok(Outcome::Granted(_))), "{name}: {answer:?}");
    }
}

#[test]
fn cancellation_at_end_of_window_blocks_later_copies() {
    let mut group = after_a_second();
    let mark = RequestMark { not_after: LogTime(group.now), ..named(&group, "r", 0) };
    assert_eq!(group.ok(cancel(&mark)), Outcome::AcquireCancelled { was: PriorState::Unseen });
    let cancelled = Err(Refusal::RequestCancelled { request: mark.id.clone() });
    assert_eq!(group.marked(mark, acquire("j", Millis(0))), cancelled);
    group.now += 30_000;
    let copy = named(&group, "r", 0);
    assert_eq!(group.marked(copy, acquire("j", Millis(0))), cancelled);
}

#[test]
fn a_grant_that_was_cancelled_is_not_made_again_by_a_later_copy() {
    for command in [acquire("j", Millis(0)), pair(Millis(0))] {
        let mut group = after_a_second();
        let mark = named(&group, "r", 0);
        group.marked(mark.clone(), command.clone()).expect("both workers are free");
        group.now += 50_000;
        let Outcome::AcquireCancelled { was: PriorState::Unclaimed { .. } } = group.ok(cancel(&mark)) else {
            panic!("nobody has renewed it: {command:?}")
        };
        group.now += 30_000;
        let copy = named(&group, "r", 0);
        let again = group.marked(copy, command);
        assert_eq!(again, Err(Refusal::RequestCancelled { request: mark.id }));
    }
}

#[test]
fn cancelling_a_renewed_grant_keeps_its_recorded_outcome() {
    let mut group = after_a_second();
    let mark = named(&group, "r", 0);
    let Ok(Outcome::GrantedAll(grants)) = group.marked(mark.clone(), pair(Millis(0))) else {
        panic!("expected a grant, since both workers are free")
    };
    let worker = grants[0].worker.clone();
    let epoch = grants[0].epoch;
    let renewal = Renewal { worker: worker.clone(), epoch, secret: SecretHash([1; 32]), ttl: None };
    group.ok(Command::RenewLeases { renewals: vec![renewal] });
    let was = PriorState::Held { worker, epoch };
    assert_eq!(group.ok(cancel(&mark)), Outcome::AcquireCancelled { was });
    let again = group.marked(mark, pair(Millis(0))).map_err(|refusal| refusal.code());
    assert_eq!(again, Err(RefusalCode::LeaseEnded), "the other was never renewed");
}

#[test]
fn multi_acquire_outcome_survives_a_long_wait() {
    let mut group = after_a_second();
    let (first, epoch) = group.acquire("first");
    let mark = named(&group, "r", 0);
    group.marked(mark.clone(), pair(Millis::mins(30))).expect("the request is queued");
    group.now += Millis::mins(10).0;
    group.return_worker(&first, epoch, JobOutcome::Success).expect("the holder's return is accepted");
    group.report(&first.name);
    let answer = group.marked(mark, pair(Millis::mins(30)));
    assert!(matches!(&answer, Ok(Outcome::GrantedAll(grants)) if grants.len() == 2), "{answer:?}");
}

#[test]
fn answered_below_is_an_exclusive_bound() {
    let mut group = after_a_second();
    let mark = numbered(&group, 5, 5);
    let first = group.marked(mark.clone(), acquire("j", Millis(0)));
    assert!(matches!(first, Ok(Outcome::Granted(_))), "{first:?}");
    assert_eq!(group.marked(mark, acquire("j", Millis(0))), first);
}

#[test]
fn unrecorded_command_ignores_reused_request_id() {
    let mut group = after_a_second();
    let mark = named(&group, "r", 0);
    group.marked(mark.clone(), acquire("j", Millis(0))).expect("a worker is free");
    assert_eq!(group.marked(mark, Command::Tick), Ok(Outcome::Ticked));
}

#[test]
fn invalid_request_id_is_refused() {
    let mut group = after_a_second();
    let invalid_ids = [RequestId::Named("a\0b".into()), RequestId::Numbered { client: ClientId::from(""), seq: 1 }];
    for id in invalid_ids {
        let mark = RequestMark { id, ..named(&group, "", 0) };
        let refused = group.marked(mark, acquire("j", Millis(0))).map_err(|refusal| refusal.code());
        assert_eq!(refused, Err(RefusalCode::Invalid));
    }
}
