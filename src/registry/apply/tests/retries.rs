//! Tests retried requests. Every retry gets the original response and its revision, and a request whose earlier copies
//! were rejected without a record executes at most once.

use super::{Group, acquire, named, numbered, worker};
use crate::command::{Command, Operation};
use crate::frame::{Request, RequestMark};
use crate::id::{Identity, ReplicaId, RequestId, Revision, SecretHash};
use crate::limits;
use crate::model::lease::{JobOutcome, Renewal};
use crate::model::pool::PoolSpec;
use crate::model::worker::StateKind;
use crate::outcome::{Grant, Outcome};
use crate::refusal::{Refusal, RefusalCode};
use crate::scheduling::selector::Labels;
use crate::store::digest::Digest;
use crate::time::{LogTime, Millis};

fn retry(mark: &RequestMark) -> RequestMark {
    RequestMark { retry: true, ..mark.clone() }
}

/// Returns the number of leases granted so far.
fn leases(group: &Group) -> u64 {
    group.state.statistics(&"ci".into()).map_or(0, |statistics| statistics.leases)
}

#[test]
fn retry_reports_revision_of_original_response() {
    let mut group = Group::new(PoolSpec::default());
    group.open(&[("w1", Labels::new()), ("w2", Labels::new())]);
    let receipt = group.receipt("w1");
    let run = group.row("w1").token;
    let session = group.row("w1").session.unwrap_or_default();
    let report = Command::CompleteCleaning { worker: worker("w1"), run, session, receipt: receipt.into() };
    group.report("w2");

    let spec = Box::new(PoolSpec::default());
    let mut other = PoolSpec::default();
    other.lease.ttl = Millis::secs(9);
    let actor: std::sync::Arc<str> = "op".into();
    let reason: std::sync::Arc<str> = "because".into();
    let cancelled = named(&group, "never", 0);
    let commands = [
        report,
        acquire("j1", Millis(0)),
        Command::CreatePool { pool: "p".into(), spec, actor: actor.clone() },
        Command::UpdatePool { pool: "p".into(), spec: Box::new(other), etag: Some(1), actor: actor.clone() },
        Command::DeletePool { pool: "p".into(), etag: None, actor: actor.clone() },
        Command::Operate { worker: worker("w1"), operation: Operation::Cordon, actor, reason, etag: None },
        Command::CancelAcquire { request: cancelled.id, not_after: cancelled.not_after },
        acquire("none is left", Millis(0)),
    ];

    let mut asked = Vec::new();
    for (seq, command) in (0..).zip(commands) {
        let mark = retry(&numbered(&group, seq, 0));
        let answer = group.marked(mark.clone(), command.clone());
        assert!(group.repeated.is_empty(), "a first attempt was marked as repeated: {command:?}");
        asked.push((mark, command, answer, group.state.revision()));
    }

    for _ in 0..3 {
        group.now += 1_000;
        group.ok(Command::Tick);
        group.reload();
        for (mark, command, answer, revision) in &asked {
            let again = group.marked(mark.clone(), command.clone());
            match (answer, again) {
                (Ok(first), Ok(again)) => assert_eq!(*first, again, "{command:?}"),
                (Err(first), Err(Refusal::RefusedBefore { code, revision: at })) => {
                    assert_eq!((first.code(), *revision), (code, at), "{command:?}");
                }
                (first, again) => panic!("{first:?}, then {again:?}: {command:?}"),
            }
            assert_eq!(group.repeated.get(&0), Some(revision), "{command:?}");
            assert!(group.events.is_empty(), "{command:?}");
        }
    }
}

#[test]
fn retries_after_lease_end_report_original_revision() {
    let mut group = Group::new(PoolSpec::default());
    group.open(&[("w1", Labels::new())]);
    group.report("w1");
    let request_mark = retry(&numbered(&group, 1, 0));
    let Ok(Outcome::Granted(grant)) = group.marked(request_mark.clone(), acquire("j1", Millis(0))) else {
        panic!("expected a grant, since the worker is free")
    };
    let granted = group.state.revision();

    let secret = SecretHash([1; 32]);
    let outcome = JobOutcome::Success;
    let back = Command::BeginReturn {
        worker: grant.worker,
        job: grant.job,
        epoch: grant.epoch,
        secret,
        outcome,
        exit_code: None,
    };
    let returned = retry(&numbered(&group, 2, 0));
    let first = group.marked(returned.clone(), back.clone());
    let returned_at = group.state.revision();

    group.reload();
    assert_eq!(group.marked(returned, back), first);
    assert_eq!(group.repeated.get(&0), Some(&returned_at));
    let over = group.marked(request_mark, acquire("j1", Millis(0)));
    assert_eq!(over.expect_err("it was returned").code(), RefusalCode::LeaseEnded);
    assert_eq!(group.repeated.get(&0), Some(&granted), "the retry must still refer to the original grant");
}

#[test]
fn only_retries_in_an_entry_are_marked_as_repeated() {
    let mut group = Group::new(PoolSpec::default());
    group.open(&[("w1", Labels::new())]);
    group.report("w1");
    let mark = numbered(&group, 1, 0);
    group.marked(mark.clone(), acquire("j1", Millis(0))).expect("w1 is free");
    let first = group.state.revision();
    let request = |mark: Option<RequestMark>, command| Request { mark, command };
    group.apply(vec![
        request(None, Command::Tick),
        request(Some(retry(&mark)), acquire("j1", Millis(0))),
        request(Some(numbered(&group, 2, 0)), acquire("j2", Millis(0))),
    ]);
    assert_eq!(group.repeated, [(1, first)].into());
}

/// Sends a request and then further copies of it, and asserts that exactly one lease is granted.
fn assert_executes_once(group: &mut Group, mark: &RequestMark) {
    let before = leases(group);
    let first = group.marked(retry(mark), acquire("j1", Millis(0)));
    assert!(matches!(first, Ok(Outcome::Granted(_))), "{first:?}");
    for copy in [mark.clone(), retry(mark)] {
        assert_eq!(group.marked(copy, acquire("j1", Millis(0))), first);
    }
    assert_eq!(leases(group), before + 1);
}

fn ready() -> Group {
    let mut group = Group::new(PoolSpec::default());
    group.open(&[("w1", Labels::new()), ("w2", Labels::new())]);
    group.report("w1");
    group.report("w2");
    group
}

#[test]
fn request_refused_during_divergence_executes_once_on_retry() {
    let mut group = ready();
    group.now += limits::DIGEST_MARK_EVERY.0;
    group.ok(Command::Tick);
    let mark = Revision(group.state.revision().0);
    let report = |group: &mut Group, replica, value| {
        group.ok(Command::ReportDigest { mark, replica: ReplicaId(replica), digest: Digest([value; 16]) });
    };
    report(&mut group, 1, 1);
    report(&mut group, 2, 2);
    let asked = numbered(&group, 1, 0);
    for copy in [asked.clone(), retry(&asked)] {
        assert_eq!(group.marked(copy, acquire("j1", Millis(0))), Err(Refusal::Diverged { mark }));
        assert_eq!((leases(&group), group.state.outcomes_count()), (0, 0), "expected no lease and no stored outcome");
    }
    report(&mut group, 3, 1);
    assert_executes_once(&mut group, &asked);
}

#[test]
fn request_refused_before_bootstrap_is_not_recorded() {
    let mut group = Group::empty();
    let asked = retry(&numbered(&group, 1, 0));
    let digest = group.state.digest();
    assert_eq!(group.marked(asked, acquire("j1", Millis(0))), Err(Refusal::NotBootstrapped));
    group.reload();
    assert_eq!(group.state.outcomes_count(), 0);
    assert_ne!(group.state.digest(), digest, "log time and the term must still advance");
}

#[test]
fn request_refused_for_full_table_executes_once_on_retry() {
    let mut group = ready();
    group.checked = false;
    let seqs = limits::OUTCOMES_PER_CLIENT_MAX as u64;
    for seq in 0..seqs {
        let mark = numbered(&group, seq, 0);
        let actor: std::sync::Arc<str> = "op".into();
        let reason: std::sync::Arc<str> = "because".into();
        let cordon = Command::Operate { worker: worker("w2"), operation: Operation::Cordon, actor, reason, etag: None };
        group.marked(mark, cordon).unwrap();
    }
    group.checked = true;
    let asked = numbered(&group, seqs, 0);
    for copy in [asked.clone(), retry(&asked)] {
        let full = group.marked(copy, acquire("j1", Millis(0)));
        assert_eq!(full.expect_err("there is no room").code(), RefusalCode::TooManyOutcomes);
        assert_eq!(leases(&group), 0);
    }
    assert_executes_once(&mut group, &RequestMark { answered_below: 10, ..asked });
}

#[test]
fn request_refused_for_long_window_executes_once_on_retry() {
    let mut group = ready();
    let asked = RequestMark { not_after: LogTime(0) + Millis::mins(15), ..named(&group, "early", 0) };
    for copy in [asked.clone(), retry(&asked)] {
        let far = group.marked(copy, acquire("j1", Millis(0)));
        assert_eq!(far.expect_err("it is too far ahead").code(), RefusalCode::WindowTooLong);
    }
    assert_eq!(group.state.outcomes_count(), 0, "a request with too long a window must not store an outcome");
    group.now = Millis::mins(5).0;
    assert_executes_once(&mut group, &asked);
}

#[test]
fn cancellation_with_long_window_is_not_recorded() {
    let mut group = ready();
    let asked = named(&group, "cancel", 0);
    // The cancellation would have to be stored until this time, which exceeds the longest window.
    let until = group.state.log_time() + Millis::mins(15);
    let cancel = || Command::CancelAcquire { request: RequestId::Named("early".into()), not_after: until };
    for copy in [asked.clone(), retry(&asked)] {
        let far = group.marked(copy, cancel());
        assert_eq!(far.expect_err("it is too far ahead").code(), RefusalCode::WindowTooLong);
    }
    assert_eq!(group.state.outcomes_count(), 0);
    group.now += Millis::mins(8).0;
    let later =
        RequestMark { not_after: asked.not_after.max(group.state.log_time() + Millis::mins(9)), ..retry(&asked) };
    group.marked(later, cancel()).expect("the request can now be cancelled");
}

#[test]
fn a_retry_under_an_id_in_use_stays_refused_for_its_whole_window() {
    let mut group = ready();
    let first = named(&group, "r", 0);
    let granted = group.marked(first.clone(), acquire("j1", Millis(0)));
    // Renew the lease, so that only the retry keeps the row alive.
    let Ok(Outcome::Granted(Grant { worker, epoch, .. })) = granted else {
        panic!("expected a grant, since a worker is free")
    };
    group
        .ok(Command::RenewLeases { renewals: vec![Renewal { worker, epoch, secret: SecretHash([1; 32]), ttl: None }] });

    group.now += 30_000;
    let other = RequestMark { identity: Identity([9; 16]), ..retry(&named(&group, "r", 0)) };
    assert!(other.not_after > first.not_after);
    let reused =
        |result: Result<Outcome, Refusal>| assert_eq!(result.expect_err("in use").code(), RefusalCode::RequestIdReused);
    reused(group.marked(other.clone(), acquire("j2", Millis(0))));

    group.now = first.not_after.0 + 1;
    group.wait(limits::TRIM_SLACK);
    reused(group.marked(other.clone(), acquire("j2", Millis(0))));
    let earlier_copy = RequestMark { retry: false, ..other.clone() };
    reused(group.marked(earlier_copy, acquire("j2", Millis(0))));

    group.now = other.not_after.0 + 1;
    let late = group.marked(other, acquire("j2", Millis(0)));
    assert_eq!(late.expect_err("its window is over").code(), RefusalCode::RequestTooOld);
    assert_eq!((leases(&group), group.kind("w2")), (1, StateKind::Available));
}

#[test]
fn retried_refusal_of_return_keeps_its_details() {
    let mut group = ready();
    let (id, epoch) = group.acquire("j1");
    group.return_worker(&id, epoch, JobOutcome::Success).expect("the holder's return is accepted");

    let secret = SecretHash([1; 32]);
    let outcome = JobOutcome::Success;
    let back = Command::BeginReturn { worker: id.clone(), job: "j1".into(), epoch, secret, outcome, exit_code: None };
    let stale = Command::BeginReturn {
        worker: id,
        job: "j0".into(),
        epoch: crate::id::Token(1),
        secret,
        outcome,
        exit_code: None,
    };

    let asked = [(retry(&numbered(&group, 1, 0)), back), (retry(&numbered(&group, 2, 0)), stale)];
    let answers: Vec<_> = asked.iter().map(|(mark, command)| group.marked(mark.clone(), command.clone())).collect();
    let at = group.state.revision();
    assert!(matches!(&answers[0], Err(Refusal::LeaseEnded { end: Some(_), .. })), "{answers:?}");
    assert!(matches!(&answers[1], Err(Refusal::StaleLease { .. })), "{answers:?}");

    // Run further leases, so that the worker no longer has the record of the first.
    let cleaned = if group.kind("w1") == StateKind::Cleaning { "w1" } else { "w2" };
    group.report(cleaned);
    for job in ["j2", "j3"] {
        let (id, epoch) = group.acquire(job);
        group.return_worker(&id, epoch, JobOutcome::Success).expect("the holder's return is accepted");
    }

    group.reload();
    for ((mark, command), answer) in asked.iter().zip(&answers) {
        assert_eq!(group.marked(mark.clone(), command.clone()), *answer);
        assert!(group.repeated.get(&0).is_some_and(|first| *first <= at));
    }
}
