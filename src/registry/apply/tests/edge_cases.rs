//! Tests edge cases that arise when two rules interact.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Group, acquire, named, worker};
use crate::command::{Command, Operation};
use crate::event::{EventKind, ReturnResult};
use crate::id::{ReplicaId, Revision, SecretHash};
use crate::limits;
use crate::model::lease::{Declaration, JobOutcome, Renewal};
use crate::model::plan::Receipt;
use crate::model::pool::PoolSpec;
use crate::model::worker::{Cause, MaintenanceReason, StateKind, StopOnly, TargetState, WorkerState};
use crate::outcome::{Outcome, PriorState};
use crate::refusal::{Refusal, RefusalCode};
use crate::scheduling::selector::{Condition, Labels, Requirement, Selector};
use crate::store::digest::Digest;
use crate::store::row;
use crate::store::state::{LoadError, State};
use crate::time::{LogTime, Millis};

fn reason(group: &Group) -> Option<&MaintenanceReason> {
    if let WorkerState::Maintenance(maintenance) = &group.row("w1").state { Some(&maintenance.reason) } else { None }
}

/// Creates a cluster whose worker `w1` is Available.
fn with_worker() -> Group {
    let mut group = Group::new(PoolSpec::default());
    group.open(&[("w1", Labels::new())]);
    group.report("w1");
    group
}

#[test]
fn broken_worker_gets_stop_only_run_after_reconnecting() {
    let mut group = with_worker();
    let (id, epoch) = group.acquire("j1");
    group.return_worker(&id, epoch, JobOutcome::Broken).expect("the holder's return is accepted");
    assert_eq!(group.row("w1").declared(), Some(Declaration::Broken));
    let session = group.row("w1").session.expect("the worker has an agent session");
    group.ok(Command::EndSession { session });
    assert_eq!(group.kind("w1"), StateKind::Lost);
    group.open(&[("w1", Labels::new())]);
    let cleaning = group.row("w1").cleaning().expect("a reconnected worker is cleaned first");
    assert_eq!((cleaning.cause, cleaning.stop_only), (Cause::Reconnected, Some(StopOnly::Broken)));
    group.report("w1");
    assert_eq!(reason(&group), Some(&MaintenanceReason::DeclaredBroken));
}

#[test]
fn a_held_worker_that_was_lost_keeps_its_evidence() {
    let mut group = with_worker();
    group.acquire("j1");
    group.operate("w1", Operation::Hold { now: true });
    let session = group.row("w1").session.expect("the worker has an agent session");
    group.ok(Command::EndSession { session });
    group.open(&[("w1", Labels::new())]);
    assert_eq!(group.row("w1").cleaning().and_then(|cleaning| cleaning.stop_only), Some(StopOnly::Held));
    group.report("w1");
    assert_eq!(reason(&group), Some(&MaintenanceReason::Held));
    group.wait(Millis::hours(5));
    assert_eq!(group.row("w1").cleaning().map(|cleaning| cleaning.cause), Some(Cause::Retry), "hold.max_age is over");
    assert_eq!(group.row("w1").retries, 0, "a hold must not count as a retry");
}

#[test]
fn no_renewal_moves_a_deadline_back() {
    let mut group = with_worker();
    let (id, epoch) = group.acquire("j1");
    let mut renew = |ttl| {
        let renewal = Renewal { worker: id.clone(), epoch, secret: SecretHash([1; 32]), ttl };
        match group.ok(Command::RenewLeases { renewals: vec![renewal] }) {
            Outcome::Renewed { results } => {
                results.into_iter().next().unwrap().expect("the lease is still held").granted
            }
            other => panic!("{other}"),
        }
    };
    assert_eq!(renew(Some(Millis::secs(50))), Millis::secs(50));
    assert_eq!(renew(Some(Millis::secs(2))), Millis::secs(50), "the holder was granted 50 s");
    group.now += 49_000;
    let renewal = Renewal { worker: worker("w1"), epoch, secret: SecretHash([1; 32]), ttl: None };
    group.ok(Command::RenewLeases { renewals: vec![renewal] });
    assert_eq!(group.row("w1").lease().map(|lease| lease.deadline), Some(LogTime(51_000)), "2 s from now on");
}

#[test]
fn cancelled_grant_does_not_shorten_probation() {
    let mut group = with_worker();
    // Put the worker through one retry out of Maintenance.
    group.operate("w1", Operation::Maintain { now: false });
    group.operate("w1", Operation::Resume);
    let mut receipt = group.receipt("w1");
    receipt.measures.disk_free_bytes = Some(1);
    group.report_with("w1", receipt).expect("a failing receipt is accepted");
    group.wait(Millis::mins(2));
    group.report("w1");
    assert_eq!((group.kind("w1"), group.row("w1").retries), (StateKind::Available, 1));

    let mark = named(&group, "r", 0);
    group.marked(mark.clone(), acquire("j1", Millis(0))).expect("w1 is free");
    let was = group.ok(Command::CancelAcquire { request: mark.id, not_after: mark.not_after });
    assert_eq!(was, Outcome::AcquireCancelled { was: PriorState::Unclaimed { worker: worker("w1") } });
    group.report("w1");
    assert_eq!(
        (group.row("w1").retries, group.row("w1").failures().probation),
        (1, 3),
        "a cancelled lease must not count toward probation"
    );
    for left in [2, 1, 0] {
        let (id, epoch) = group.acquire("j2");
        group.return_worker(&id, epoch, JobOutcome::Success).expect("the holder's return is accepted");
        assert_eq!(
            (group.row("w1").retries, group.row("w1").failures().probation),
            (1, left + 1),
            "a lease must not count until its health check passes"
        );
        group.report("w1");
        assert_eq!(group.row("w1").failures().probation, left);
    }
    assert_eq!(group.row("w1").retries, 0, "completing probation must reset the retries");
}

#[test]
fn writes_stay_refused_while_a_later_mark_is_disputed() {
    let mut group = with_worker();
    let mut marks = Vec::new();
    for _ in 0..2 {
        group.now += limits::DIGEST_MARK_EVERY.0;
        group.ok(Command::Tick);
        marks.push(Revision(group.state.revision().0));
    }

    let report = |group: &mut Group, mark: usize, replica, value| {
        let digest = Digest([value; 16]);
        group.ok(Command::ReportDigest { mark: marks[mark], replica: ReplicaId(replica), digest });
    };
    for mark in 0..2 {
        report(&mut group, mark, 1, 1);
        report(&mut group, mark, 2, 2);
    }
    assert_eq!(group.run(acquire("j", Millis(0))), Err(Refusal::Diverged { mark: marks[0] }));
    assert_eq!(crate::due(&group.state), []);

    report(&mut group, 0, 3, 1);
    assert_eq!(group.run(acquire("j", Millis(0))), Err(Refusal::Diverged { mark: marks[1] }));

    report(&mut group, 1, 3, 2);
    assert!(group.events.iter().any(|event| {
        matches!(&event.fact, EventKind::DigestAgreed { differing, .. } if *differing == [ReplicaId(1)])
    }));
    group.acquire("j");
    assert_eq!(group.state.reported(marks[1]), Some(Digest([2; 16])));
}

#[test]
fn later_mark_resolves_dispute_after_lost_report() {
    let mut group = with_worker();
    group.now += limits::DIGEST_MARK_EVERY.0;
    group.ok(Command::Tick);
    let report = |group: &mut Group, replica, value| {
        let mark = group.state.newest_mark().unwrap();
        group.ok(Command::ReportDigest { mark, replica: ReplicaId(replica), digest: Digest([value; 16]) });
    };
    // Replica 2 agrees with replica 1, but its report is lost.
    report(&mut group, 1, 1);
    report(&mut group, 3, 3);
    let mark = group.state.newest_mark().unwrap();
    assert_eq!(group.run(acquire("j", Millis(0))), Err(Refusal::Diverged { mark }));
    assert_eq!(group.state.newest_mark(), Some(mark), "a refused report makes no mark");
    // Log time is frozen, but ticks still create marks.
    group.ok(Command::Tick);
    assert!(group.state.newest_mark() > Some(mark), "a tick must create a new mark");
    report(&mut group, 1, 7);
    report(&mut group, 2, 7);
    group.acquire("j");
}

#[test]
fn resume_clears_the_recovery_margin() {
    let mut group = with_worker();
    let bound = PoolSpec::default().thresholds.disk_free_bytes_min.unwrap();
    let (id, epoch) = group.acquire("j");
    group.return_worker(&id, epoch, JobOutcome::Success).expect("the holder's return is accepted");
    let with_free = |group: &mut Group, free| {
        let mut receipt = group.receipt("w1");
        receipt.measures.disk_free_bytes = Some(free);
        group.report_with("w1", receipt).unwrap();
    };
    with_free(&mut group, bound - 1);
    assert_eq!(group.kind("w1"), StateKind::Maintenance);
    group.operate("w1", Operation::Resume);
    with_free(&mut group, bound);
    assert_eq!(group.kind("w1"), StateKind::Available, "a resumed worker must not need the recovery margin");
}

#[test]
fn agent_is_removed_once_it_has_no_workers_or_session() {
    let mut group = with_worker();
    group.operate("w1", Operation::Retire { now: false });
    let session = group.row("w1").session.expect("the worker has an agent session");
    group.ok(Command::AcknowledgeRetired { worker: worker("w1"), session });
    group.wait(Millis::hours(2));
    assert_eq!(group.state.worker(&worker("w1")), None);
    assert!(group.state.agent(&"a".into()).is_some(), "a connected agent must be kept");
    group.ok(Command::EndSession { session });
    assert!(group.state.agent(&"a".into()).is_none());
    group.open(&[("w2", Labels::new())]);
}

#[test]
fn receipt_with_wrong_generation_or_leftovers_is_unclean() {
    let mut group = Group::new(PoolSpec::default());
    group.open(&[("w1", Labels::new())]);
    let mut receipt = group.receipt("w1");
    receipt.steps[1].left = 1;
    group.report_with("w1", receipt).expect("a failing receipt is accepted");
    assert_eq!(group.row("w1").cleaning().map(|cleaning| cleaning.attempt), Some(2));
    let mut receipt = group.receipt("w1");
    let mut twice = receipt.steps[0].clone();
    twice.observed = false;
    receipt.steps.push(twice);
    group.report_with("w1", receipt).expect("a failing receipt is accepted");
    assert_eq!(group.row("w1").cleaning().map(|cleaning| cleaning.attempt), Some(3));
    let mut receipt = group.receipt("w1");
    receipt.generation += 1;
    group.report_with("w1", receipt).expect("a failing receipt is accepted");
    assert_eq!(reason(&group), Some(&MaintenanceReason::CleaningFailed { step: "plan".into() }));
}

#[test]
fn a_run_keeps_the_settings_with_which_it_began() {
    let mut group = Group::new(PoolSpec::default());
    group.open(&[("w1", Labels::new())]);
    let mut spec = PoolSpec::default();
    spec.thresholds.clock_skew_ms_max = Some(1);
    let update = Command::UpdatePool { pool: "ci".into(), spec: Box::new(spec), etag: Some(1), actor: "test".into() };
    group.ok(update);
    group.report("w1");
    assert_eq!(
        group.kind("w1"),
        StateKind::Available,
        "a new threshold must not apply to a run that did not measure it"
    );
    let (id, epoch) = group.acquire("j");
    group.return_worker(&id, epoch, JobOutcome::Success).expect("the holder's return is accepted");
    group.report("w1");
    assert_eq!(group.kind("w1"), StateKind::Cleaning, "the clock was not measured");
    let failed = |event: &crate::event::Event| {
        matches!(
            &event.fact,
            EventKind::ReturnEnded(ended) if matches!(ended.result, ReturnResult::Failed(_))
        )
    };
    assert!(!group.events.iter().any(failed), "attempts are left");
}

#[test]
fn recorded_refusal_is_repeated_even_if_request_would_succeed() {
    let mut group = Group::new(PoolSpec::default());
    group.open(&[("w1", Labels::new())]);
    let mark = crate::frame::RequestMark { retry: true, ..named(&group, "r", 0) };
    let first = group.marked(mark.clone(), acquire("j", Millis(0)));
    assert_eq!(first.expect_err("none is free").code(), RefusalCode::NoAvailableWorker);
    group.report("w1");
    let again = group.marked(mark, acquire("j", Millis(0)));
    assert!(matches!(again, Err(Refusal::RefusedBefore { code: RefusalCode::NoAvailableWorker, .. })), "{again:?}");
    assert_eq!(group.kind("w1"), StateKind::Available);
}

#[test]
fn late_cancellation_ends_lease_that_was_never_renewed() {
    let mut spec = PoolSpec::default();
    spec.lease.ttl = Millis::hours(1);
    let mut group = Group::new(spec);
    group.open(&[("w1", Labels::new())]);
    group.report("w1");
    let mark = named(&group, "lost answer", 0);
    let request = mark.id.clone();
    let not_after = mark.not_after;
    group.marked(mark, acquire("j1", Millis(0))).expect("w1 is free");
    group.wait(Millis::mins(5));
    let cancel = || Command::CancelAcquire { request: request.clone(), not_after };
    let cancelled = group.ok(cancel());
    assert_eq!(cancelled, Outcome::AcquireCancelled { was: PriorState::Unclaimed { worker: worker("w1") } });
    assert_eq!(group.kind("w1"), StateKind::Cleaning);
    assert_eq!(group.ok(cancel()), Outcome::AcquireCancelled { was: PriorState::Over });
}

#[test]
fn cancellation_result_does_not_depend_on_trimming() {
    for trimmed in [false, true] {
        let mut group = with_worker();
        let mark = named(&group, "claimed", 0);
        let request = mark.id.clone();
        let not_after = mark.not_after;
        let Ok(Outcome::Granted(grant)) = group.marked(mark, acquire("j1", Millis(0))) else {
            panic!("expected a grant, since w1 is free")
        };
        for _ in 0..9 {
            let worker = grant.worker.clone();
            let epoch = grant.epoch;
            let secret = SecretHash([1; 32]);
            group.ok(Command::RenewLeases { renewals: vec![Renewal { worker, epoch, secret, ttl: None }] });
            group.now += Millis::secs(15).0;
            group.ok(Command::Tick);
        }
        if trimmed {
            group.settle();
        }
        assert_eq!(group.state.outcome(&request).is_some(), !trimmed);
        let cancelled = group.ok(Command::CancelAcquire { request, not_after });
        assert_eq!(cancelled, Outcome::AcquireCancelled { was: PriorState::Over }, "trimmed: {trimmed}");
    }
}

#[test]
fn retired_worker_is_removed_if_its_agent_never_returns() {
    let lost = PoolSpec::default().retention.lost;
    for while_lost in [true, false] {
        let mut group = with_worker();
        let session = group.row("w1").session.expect("the worker has an agent session");
        if while_lost {
            group.ok(Command::EndSession { session });
            group.operate("w1", Operation::Retire { now: false });
        } else {
            group.operate("w1", Operation::Retire { now: false });
            group.wait(Millis::hours(48));
            assert_eq!(group.kind("w1"), StateKind::Retired, "the row must stay until the connected agent is informed");
            group.ok(Command::EndSession { session });
        }
        group.wait(Millis(lost.0 - 1_000));
        assert_eq!(group.kind("w1"), StateKind::Retired, "the row must stay, since the agent may reconnect");
        group.wait(Millis::secs(10));
        assert_eq!(group.state.worker(&worker("w1")), None);
        // An agent that reconnects after the removal registers the worker as a new one, through Cleaning.
        group.open(&[("w1", Labels::new())]);
        assert_eq!(group.row("w1").cleaning().map(|cleaning| cleaning.cause), Some(Cause::Joined));
    }
}

#[test]
fn events_match_selectors_by_labels_at_event_time() {
    let label = |value: &str| Labels::from([("os".into(), value.into())]);
    let wants = |value: &str| {
        let condition = Condition::In([value.into()].into());
        Selector::new(vec![Requirement { key: "os".into(), condition }])
    };
    let named = |group: &Group, value: &str| {
        let fits = group.events.iter().filter(|event| event.fits(&wants(value)));
        fits.map(|event| event.fact.name()).collect::<Vec<_>>()
    };

    let mut spec = PoolSpec::default();
    spec.retention.retired = Millis::secs(1);
    let mut group = Group::new(spec);
    group.open(&[("w1", label("linux"))]);
    assert_eq!(named(&group, "linux"), ["WorkerRegistered"], "a worker's first event must match its labels");

    group.open(&[("w1", label("plan9"))]);
    assert_eq!(named(&group, "linux"), ["LabelsChanged"], "the old label must match the change");
    assert_eq!(named(&group, "plan9"), ["LabelsChanged", "RunReplaced"], "the new label must match the change");
    group.report("w1");
    assert_eq!(named(&group, "plan9"), ["WorkerCleaned", "ReturnEnded", "WorkerAdmitted"]);

    group.operate("w1", Operation::Retire { now: false });
    let session = group.row("w1").session.expect("the worker has an agent session");
    group.ok(Command::AcknowledgeRetired { worker: worker("w1"), session });
    group.now += Millis::secs(9).0;
    group.ok(Command::Tick);
    let removal = crate::due(&group.state).remove(0);
    group.ok(removal);
    assert_eq!(
        (named(&group, "plan9"), named(&group, "linux")),
        (vec!["WorkerRemoved"], vec![]),
        "the removal must match only the last labels"
    );
}

#[test]
fn reconnected_agent_can_acknowledge_retirement() {
    let mut group = with_worker();
    let session = group.row("w1").session.expect("the worker has an agent session");
    group.ok(Command::EndSession { session });
    group.operate("w1", Operation::Retire { now: false });
    group.wait(Millis::hours(20));
    let session = group.open(&[("w1", Labels::new())]);
    group.wait(Millis::hours(20));
    assert_eq!(group.kind("w1"), StateKind::Retired, "the connected agent has not acknowledged the retirement");
    group.ok(Command::AcknowledgeRetired { worker: worker("w1"), session });
    group.wait(PoolSpec::default().retention.retired);
    group.wait(Millis::secs(10));
    assert_eq!(group.state.worker(&worker("w1")), None);
}

#[test]
fn stamp_from_another_term_does_not_advance_log_time() {
    let mut group = with_worker();
    group.now = 5_000;
    group.ok(Command::Tick);
    let mut apply = |term, stamp_term, stamp| {
        let requests = vec![crate::frame::Request::unmarked(Command::Tick)];
        let frame = crate::frame::Frame { term: stamp_term, stamp: LogTime(stamp), wall_ms: 1, gap: false, requests };
        let revision = Revision(group.state.revision().0 + 1);
        crate::apply::apply(&mut group.state, revision, term, &frame);
        group.state.log_time()
    };
    assert_eq!(apply(2, 1, 9_000_000), LogTime(5_000), "an earlier leader's stamp must be ignored");
    assert_eq!(apply(2, 3, 9_000_000), LogTime(5_000), "a later leader's stamp must be ignored");
    assert_eq!(apply(2, 2, 6_000), LogTime(6_000), "a stamp of the entry's own term must apply");
}

#[test]
fn refusal_for_detached_worker_names_agents_live_session() {
    let mut group = with_worker();
    let (id, epoch) = group.acquire("j1");
    group.return_worker(&id, epoch, JobOutcome::Success).expect("the holder's return is accepted");
    let row = group.row("w1");
    let session = row.session.expect("the worker has an agent session");
    let run = row.token;
    let receipt = group.receipt("w1").into();
    let command = Command::Operate {
        worker: id.clone(),
        operation: Operation::Retire { now: true },
        actor: "test".into(),
        reason: "worn".into(),
        etag: None,
    };
    group.ok(Command::EndSession { session });
    group.ok(command);
    assert_eq!(group.kind("w1"), StateKind::Retired);
    group.open(&[("w2", Labels::new())]);
    let live = group.row("w2").session;
    let refused = group.run(Command::CompleteCleaning { worker: id, run, session, receipt });
    assert_eq!(refused, Err(Refusal::SessionEnded { session, current: live }));
}

#[test]
fn corruption_of_any_row_is_detected_on_load() {
    let mut group = with_worker();
    let (id, epoch) = group.acquire("j1");
    group.return_worker(&id, epoch, JobOutcome::Success).expect("the holder's return is accepted");
    group.report("w1");

    let load = |rows: &BTreeMap<Vec<u8>, Vec<u8>>| {
        State::load(rows.iter().map(|(key, value)| (key.clone().into(), value.clone().into())))
    };
    let whole = load(&group.rows).expect("the complete set of rows loads");
    assert_eq!(whole.digest(), group.state.digest());
    whole.check().expect("the digest matches the rows as they would be written");

    let mut events = 0;
    for (key, value) in &group.rows {
        if row::events_revision(key).is_some() {
            let decoded = row::decode_events(value).expect("a row of events decodes");
            events += decoded.len();
            assert_eq!(row::count_events(value), Ok((decoded.len() as u32, decoded[0].at)));
        }
        // The applied revision is not part of the digest. The server stores and compares it separately.
        for at in (0..value.len()).filter(|_| key[0] != row::Table::Applied as u8) {
            let mut rows = group.rows.clone();
            rows.get_mut(key).expect("the row exists")[at] ^= 1;
            let loaded = load(&rows);
            assert!(
                loaded.is_err() || loaded.is_ok_and(|state| state.digest() != group.state.digest()),
                "{key:?} {at}"
            );
        }
    }
    assert!(events > 5, "{events} events");
}

#[test]
fn events_share_the_workers_name_allocation() {
    let mut group = with_worker();
    let own = group.row("w1").id.name.clone();
    let share = |group: &Group| {
        let named: Vec<_> = group.events.iter().filter_map(|event| event.fact.worker()).collect();
        assert!(!named.is_empty() && named.iter().all(|worker| Arc::ptr_eq(&worker.name, &own)), "{:?}", group.events);
    };
    group.operate("w1", Operation::Cordon);
    share(&group);
    group.operate("w1", Operation::Uncordon);
    let token = group.row("w1").token;
    group.ok(Command::Admit { worker: worker("w1"), token });
    share(&group);
    let (_, epoch) = group.acquire("j1");
    group.now += Millis::hours(1).0;
    group.ok(Command::EndLease { worker: worker("w1"), epoch });
    share(&group);
    group.now += Millis::hours(1).0;
    let run = group.row("w1").token;
    group.ok(Command::EndRun { worker: worker("w1"), run });
    share(&group);
}

#[test]
fn loading_runs_out_of_key_order_fails() {
    type Row = (Box<[u8]>, Box<[u8]>);
    let group = Group::with_workers();
    let mut rows: Vec<Row> = group.rows.iter().map(|(key, value)| (key.clone().into(), value.clone().into())).collect();
    let load = |rows: &[Row]| State::load(rows.iter().cloned());
    let runs = row::Table::Run as u8;
    let first = rows.partition_point(|(key, _)| key[0] < runs);
    assert!(rows[first..first + 2].iter().all(|(key, _)| key[0] == runs), "each worker was cleaned once");
    assert_eq!(load(&rows).expect("the complete set of rows loads").digest(), group.state.digest());
    rows.swap(first, first + 1);
    assert!(
        matches!(load(&rows), Err(LoadError::Malformed { table, .. }) if table == runs),
        "runs that are out of order must be rejected"
    );
    rows.reverse();
    assert!(
        matches!(load(&rows), Err(LoadError::Malformed { table, .. }) if table == runs),
        "a run that precedes its return must be rejected"
    );
}

#[test]
fn has_deadline_while_there_is_a_waiter_or_lease() {
    let mut group = with_worker();
    assert!(!crate::has_deadline(&group.state), "expected no deadline");
    let (id, epoch) = group.acquire("j1");
    assert!(
        group.state.deadlines.sorted_deadlines().is_empty() && crate::has_deadline(&group.state),
        "a distant lease deadline must count before it is indexed"
    );
    group.return_worker(&id, epoch, JobOutcome::Success).expect("the holder's return is accepted");
    group.report("w1");
    assert!(!crate::has_deadline(&group.state));
    group.operate("w1", Operation::Cordon);
    group.ok(acquire("j2", Millis::secs(9)));
    assert!(crate::has_deadline(&group.state), "a waiter's deadline must count");
}

#[test]
fn receipt_is_fresh_up_to_exactly_its_max_age() {
    for (later, kind) in [(0, StateKind::Available), (1, StateKind::Cleaning)] {
        let mut group = with_worker();
        group.operate("w1", Operation::Cordon);
        group.now += PoolSpec::default().ready_max_age.0 + later;
        group.operate("w1", Operation::Uncordon);
        group.settle();
        assert_eq!(group.kind("w1"), kind);
    }
}

#[test]
fn operator_action_in_maintenance_keeps_evidence() {
    let mut group = Group::new(PoolSpec::default());
    group.open(&[("w1", Labels::new())]);
    let mut receipt = group.receipt("w1");
    receipt.measures.disk_free_bytes = Some(1);
    group.report_with("w1", receipt).expect("a failing receipt is accepted");
    let seen = |group: &Group| group.state.cold.has_evidence(&worker("w1"));
    assert!(seen(&group));
    group.operate("w1", Operation::Hold { now: false });
    assert!(seen(&group));
    group.operate("w1", Operation::Resume);
    assert!(!seen(&group), "resuming must clear the old evidence");
}

#[test]
fn drain_cancels_only_moves_from_earlier_drains() {
    let mut group = with_worker();
    group.acquire("j1");
    let drain = |then| Operation::Drain { within: Millis::hours(1), then };
    group.operate("w1", drain(TargetState::Maintenance));
    group.operate("w1", drain(TargetState::Ready));
    assert_eq!(group.row("w1").pending_move, None);
    group.operate("w1", Operation::Maintain { now: false });
    group.operate("w1", drain(TargetState::Ready));
    assert!(group.row("w1").pending_move.is_some());
}

#[test]
fn job_started_after_a_return_is_not_suspected_of_its_residue() {
    let mut group = Group::new(PoolSpec::default());
    group.open(&[("w1", Labels::new()), ("w2", Labels::new())]);
    group.report("w1");
    group.report("w2");
    let (first, epoch) = group.acquire("j1");
    group.return_worker(&first, epoch, JobOutcome::Success).expect("the holder's return is accepted");
    let (second, _) = group.acquire("j2");
    let receipt = Receipt { shared_residue: true, ..group.receipt(&first.name) };
    group.report_with(&first.name, receipt).expect("the worker's own receipt is accepted");
    assert!(!group.row(&second.name).suspected());
}

#[test]
fn half_of_the_voters_are_no_majority() {
    let mut group = with_worker();
    group.ok(Command::RaiseFeatureLevel { level: limits::MEMBER_DIGESTS_LEVEL });
    crate::apply::apply_membership(&mut group.state, [1, 2].map(ReplicaId).into());
    group.now += limits::DIGEST_MARK_EVERY.0;
    group.ok(Command::Tick);
    let mark = group.state.newest_mark().unwrap();
    for (replica, agreed) in [(1, None), (2, Some(Digest([7; 16])))] {
        group.ok(Command::ReportDigest { mark, replica: ReplicaId(replica), digest: Digest([7; 16]) });
        assert_eq!(group.state.reported(mark), agreed);
    }
}

#[test]
fn mark_limit_never_evicts_the_disputed_mark() {
    let mut group = with_worker();
    let add_marks = |group: &mut Group| {
        for _ in 0..limits::DIGEST_MARKS_MAX + 3 {
            group.now += limits::DIGEST_MARK_EVERY.0;
            group.ok(Command::Tick);
        }
        assert_eq!(group.state.marks.len(), limits::DIGEST_MARKS_MAX);
    };
    add_marks(&mut group);
    let mark = group.state.newest_mark().unwrap();
    for replica in [1, 2] {
        let digest = Digest([replica as u8; 16]);
        group.ok(Command::ReportDigest { mark, replica: ReplicaId(replica), digest });
    }
    add_marks(&mut group);
    assert!(group.state.marks.get(&mark).is_some());
}
