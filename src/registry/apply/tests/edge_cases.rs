//! Tests edge cases that arise when two rules interact.

use std::sync::Arc;

use super::{Group, acquire, named, worker};
use crate::command::{Command, Operation};
use crate::event::{EventKind, ReturnResult};
use crate::id::{Revision, SecretHash};
use crate::model::lease::{Declaration, JobOutcome, Renewal};
use crate::model::plan::Receipt;
use crate::model::pool::PoolSpec;
use crate::model::worker::{Cause, MaintenanceReason, StateKind, StopOnly, TargetState, WorkerState};
use crate::outcome::Outcome;
use crate::refusal::{Refusal, RefusalCode};
use crate::scheduling::selector::{Condition, Labels, Requirement, Selector};
use crate::time::{LogTime, Millis};

fn reason(group: &Group) -> Option<&MaintenanceReason> {
    if let WorkerState::Maintenance(maintenance) = &group.row("w1").state { Some(&maintenance.reason) } else { None }
}

#[test]
fn broken_worker_gets_stop_only_run_after_reconnecting() {
    let mut group = Group::with_worker();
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
    let mut group = Group::with_worker();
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
    let mut group = Group::with_worker();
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
fn resume_clears_the_recovery_margin() {
    let mut group = Group::with_worker();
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
    let mut group = Group::with_worker();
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
fn retired_worker_is_removed_if_its_agent_never_returns() {
    let lost = PoolSpec::default().retention.lost;
    for while_lost in [true, false] {
        let mut group = Group::with_worker();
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
    let mut group = Group::with_worker();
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
    let mut group = Group::with_worker();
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
    let mut group = Group::with_worker();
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
fn events_share_the_workers_name_allocation() {
    let mut group = Group::with_worker();
    let own = group.row("w1").id.name.clone();
    let share = |group: &Group| {
        let named: Vec<_> = group.events.iter().filter_map(|event| event.fact.worker()).collect();
        assert!(!named.is_empty() && named.iter().all(|worker| Arc::ptr_eq(&worker.name, &own)), "{:?}", group.events);
    };
    group.operate("w1", Operation::Cordon);
    share(&group);
    group.operate("w1", Operation::Uncordon);
    group.report("w1");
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
fn has_deadline_while_there_is_a_waiter_or_lease() {
    let mut group = Group::with_worker();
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
fn below_level_9_a_receipt_is_fresh_up_to_exactly_its_max_age() {
    for (later, kind) in [(0, StateKind::Available), (1, StateKind::Cleaning)] {
        let mut group = Group::at_level(8, PoolSpec::default());
        group.open(&[("w1", Labels::new())]);
        group.report("w1");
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
    let mut group = Group::with_worker();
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
