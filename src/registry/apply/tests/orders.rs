//! Tests the rules for obligations that the model in `order_sequences` leaves out: deadlines, failures, retries, limits
//! and inheritance.

use super::*;
use crate::limits::OBLIGATIONS_PER_WORKER_MAX;
use crate::model::failure_policy::NoRetryReason;
use crate::model::worker::{Cause, MaintenanceReason, ObligationKind, Source, TargetState, WorkerState};
use crate::refusal::RefusalCode;

const MAINTAIN: Operation = Operation::Maintain { now: false };

pub(super) fn host() -> Source {
    Source::Selection("host=h".into())
}

pub(super) fn order(actor: &str, source: Source, operation: Operation) -> Command {
    let operation = Operation::WithSource { source, operation: Box::new(operation) };
    Command::Operate { worker: worker("w0"), operation, actor: actor.into(), reason: "".into(), etag: None }
}

pub(super) fn kinds(group: &Group) -> Vec<ObligationKind> {
    group.row("w0").list_obligations().into_iter().map(|record| record.kind).collect()
}

/// Runs a job on `w0`, after which its host has no free disk space.
pub(super) fn fail_with_low_disk(group: &mut Group) {
    let epoch = group.lease("w0", &[]).unwrap();
    group.return_worker(&worker("w0"), epoch, JobOutcome::Success).unwrap();
    let mut receipt = group.healthy_receipt("w0");
    receipt.measures.disk_free_bytes = Some(0);
    receipt.measures.disk_free_permille = Some(0);
    group.report_with("w0", receipt).unwrap();
    assert_eq!(kinds(group)[0], ObligationKind::FailedCheck(MaintenanceReason::DiskLow));
}

#[test]
fn the_earliest_deadline_ends_the_lease_and_only_its_own_actor_can_extend_it() {
    let drain = |minutes| Operation::Drain { within: Millis::mins(minutes), then: TargetState::Ready };
    let minutes_left =
        |group: &Group| group.row("w0").drain.as_ref().unwrap().deadline.since(LogTime(group.now)).0 / 60_000;
    let mut group = Group::with_pool(PoolSpec::default(), 1);
    group.lease("w0", &[]).unwrap();

    group.ok(order("ann", Source::Worker, drain(30)));
    group.ok(order("bob", host(), drain(60)));
    assert_eq!(minutes_left(&group), 30);

    group.ok(order("ann", Source::Worker, drain(90)));
    assert_eq!(minutes_left(&group), 60);

    group.ok(order("bob", host(), Operation::Uncordon));
    assert_eq!(minutes_left(&group), 90);
}

#[test]
fn a_later_drain_corrects_the_deadline_and_the_order_of_an_earlier_one() {
    for (first, second, is_corrected) in [
        (("ann", Source::Unknown), ("ann", host()), true),
        (("ann", Source::Unknown), ("ann", Source::Worker), true),
        (("ann", Source::Unknown), ("bob", Source::Unknown), false),
        (("ann", host()), ("ann", Source::Worker), true),
        (("ann", host()), ("ann", Source::Unknown), true),
        (("ann", Source::Worker), ("ann", host()), false),
        (("ann", Source::Unknown), ("bob", host()), false),
        (("ann", host()), ("bob", host()), false),
    ] {
        let case = format!("{first:?}, then {second:?}");
        let mut group = Group::with_pool(PoolSpec::default(), 1);
        group.lease("w0", &[]).unwrap();
        group.ok(order(first.0, first.1, Operation::Drain { within: Millis::mins(5), then: TargetState::Retired }));
        group.ok(order(second.0, second.1, Operation::Drain { within: Millis::mins(60), then: TargetState::Ready }));

        let left = group.row("w0").drain.as_ref().unwrap().deadline.since(LogTime(group.now));
        assert_eq!(left, Millis::mins(if is_corrected { 60 } else { 5 }), "{case}");
        assert_eq!(kinds(&group).contains(&ObligationKind::Retirement), !is_corrected, "{case}");
    }
}

#[test]
fn a_hold_outlasts_the_maintenance_of_its_host_and_then_ends_by_itself() {
    let spec = PoolSpec::default();
    let hold_max_age = spec.retention.hold_max_age;
    let mut group = Group::with_pool(spec, 1);
    group.lease("w0", &[]).unwrap();
    group.ok(order("ann", Source::Worker, Operation::Hold { now: true }));
    group.report("w0");

    group.ok(order("bob", host(), MAINTAIN));
    group.wait(Millis(2 * hold_max_age.0));
    group.ok(order("bob", host(), Operation::Resume));
    assert_eq!(kinds(&group), [ObligationKind::Hold, ObligationKind::UncleanedJob]);
    assert_eq!(group.row("w0").list_obligations()[0].deadline, Some(LogTime(group.now) + hold_max_age));

    group.wait(hold_max_age);
    group.report("w0");
    assert_eq!(group.kind("w0"), StateKind::Available);
}

#[test]
fn the_end_of_a_hosts_maintenance_repeats_a_failed_check() {
    let mut group = Group::with_pool(PoolSpec::default(), 1);
    fail_with_low_disk(&mut group);

    group.ok(order("bob", host(), MAINTAIN));
    group.ok(order("bob", host(), Operation::Resume));
    assert_eq!(group.row("w0").cleaning().unwrap().cause, Cause::Retry);
    group.report("w0");
    assert_eq!(group.kind("w0"), StateKind::Available);
}

#[test]
fn the_end_of_a_hosts_maintenance_retries_a_flapping_worker_without_forgiving_it() {
    let mut spec = PoolSpec::default();
    spec.maintenance.flaps = 2;
    spec.maintenance.probation = 0;
    let mut group = Group::with_pool(spec, 1);
    for _ in 0..2 {
        group.wait(Millis::mins(10));
        if group.kind("w0") == StateKind::Cleaning {
            group.report("w0");
        }
        let epoch = group.lease("w0", &[]).unwrap();
        group.return_worker(&worker("w0"), epoch, JobOutcome::Success).unwrap();
        while group.kind("w0") == StateKind::Cleaning {
            let mut receipt = group.receipt("w0");
            receipt.steps[0].outcome = StepOutcome::Failed;
            receipt.steps[0].observed = false;
            group.report_with("w0", receipt).unwrap();
        }
    }
    let before = group.row("w0").state.clone();
    assert!(
        matches!(&before, WorkerState::Maintenance(it) if it.given_up == Some(NoRetryReason::Flapping)),
        "{before}"
    );

    group.ok(order("bob", host(), MAINTAIN));
    group.ok(order("bob", host(), Operation::Resume));
    assert_eq!(group.row("w0").cleaning().unwrap().cause, Cause::Retry);
    group.report("w0");

    let epoch = group.lease("w0", &[]).unwrap();
    group.return_worker(&worker("w0"), epoch, JobOutcome::Success).unwrap();
    while group.kind("w0") == StateKind::Cleaning {
        group.report_with("w0", group.dirty_receipt("w0")).unwrap();
    }
    assert!(matches!(&group.row("w0").state, WorkerState::Maintenance(it) if it.given_up.is_some()));
}

#[test]
fn an_undo_acts_for_its_own_actor_and_for_the_one_that_it_names() {
    for (owner, actor, is_removed) in [
        ("ann@laptop", "ann@laptop", true),
        ("ann@laptop", "bob@laptop", false),
        ("ann@laptop", "", false),
        ("", "ann@laptop", false),
        ("", "", true),
        ("accounts/ann (root@bastion)", "accounts/ann (root@bastion)", true),
        ("accounts/ann (root@bastion)", "accounts/bob (root@bastion)", false),
        ("accounts/ops (ann@laptop)", "accounts/ops (bob@laptop)", false),
        ("accounts/ops (ann@laptop)", "accounts/ops", false),
        ("accounts/ann (console)", "accounts/bob (accounts/ann (console))", true),
        ("accounts/ann (console)", "accounts/bob (accounts/ann)", true),
        ("accounts/ann (console)", "accounts/bob (ann)", true),
        ("accounts/ann", "accounts/bob (ann)", true),
        // These orders were given before the cluster had accounts.
        ("ann@laptop", "accounts/ann (ann@laptop)", true),
        ("", "accounts/ann", true),
        ("", "accounts/ann (ann@laptop)", false),
    ] {
        let mut group = Group::with_pool(PoolSpec::default(), 1);
        group.ok(order(owner, host(), Operation::Cordon));
        let result = group.run(order(actor, Source::Worker, Operation::Uncordon));

        let refusal = Refusal::OthersOrders { worker: worker("w0"), actors: vec![owner.into()] };
        assert_eq!(result.err(), (!is_removed).then_some(refusal), "{actor:?} for {owner:?}");
        assert_eq!(kinds(&group).is_empty(), is_removed);
    }
}

#[test]
fn a_retried_resume_reports_the_same_removals_and_removes_nothing_more() {
    let mut group = Group::with_pool(PoolSpec::default(), 1);
    group.ok(order("ann", Source::Worker, MAINTAIN));
    group.ok(order("bob", host(), MAINTAIN));

    let mark = named(&group, "resume", 0);
    let first = group.marked(mark.clone(), order("bob", host(), Operation::Resume)).unwrap();
    assert!(matches!(&first, Outcome::Revoked { removed, .. } if removed.len() == 1 && removed[0].source == host()));

    group.reload();
    assert_eq!(group.marked(RequestMark { retry: true, ..mark }, order("bob", host(), Operation::Resume)), Ok(first));
    assert_eq!(kinds(&group), [ObligationKind::Maintenance]);
}

#[test]
fn sources_survive_the_removal_of_the_worker() {
    let mut group = Group::with_pool(PoolSpec::default(), 1);
    group.ok(order("ann", Source::Worker, Operation::Cordon));
    group.ok(order("bob", host(), MAINTAIN));
    let session = group.row("w0").session.unwrap();
    group.operate("w0", Operation::Depart { session, now: false });
    group.ok(Command::AcknowledgeRetired { worker: worker("w0"), session });
    group.wait(Millis::hours(50));
    assert!(group.state.worker(&worker("w0")).is_none());

    group.reload();
    group.open(&[("w0", Labels::new())]);
    group.report("w0");
    group.ok(order("bob", host(), Operation::Resume));
    group.report("w0");
    assert_eq!((group.kind("w0"), kinds(&group)), (StateKind::Ready, vec![ObligationKind::Cordon]));
}

#[test]
fn a_full_list_refuses_new_orders_and_displaces_none() {
    let mut group = Group::with_pool(PoolSpec::default(), 1);
    let mut cordon = |number| group.run(order(&format!("cron-{number}"), host(), Operation::Cordon));
    let accepted = (0..2 * OBLIGATIONS_PER_WORKER_MAX).filter(|number| cordon(*number).is_ok()).count();
    assert_eq!(accepted, OBLIGATIONS_PER_WORKER_MAX - 1);
    assert_eq!(cordon(accepted).unwrap_err().code(), RefusalCode::Invalid);
    cordon(0).unwrap();

    for number in 0..accepted {
        assert_eq!(group.kind("w0"), StateKind::Ready);
        group.ok(order(&format!("cron-{number}"), host(), Operation::Uncordon));
    }
    assert_eq!(kinds(&group), []);
}

#[test]
fn a_managed_host_is_not_deleted_while_a_former_holder_may_be_working() {
    let mut group = hosts::managed_pool_at_level(1, crate::limits::FEATURE_LEVEL);
    let name = group.add_host();
    group.enroll(&name, "a").unwrap();
    let open = OpenSession { missing_capabilities: vec!["commands".into()], ..group.opening(&[("w0", Labels::new())]) };
    group.ok(Command::OpenSession(Box::new(open)));
    group.report("w0");
    group.lease("w0", &[]).unwrap();

    group.ok(Command::EndSession { session: group.row("w0").session.unwrap() });
    group.ok(order("ann", Source::Worker, Operation::Retire { now: true }));
    group.drain_host(&name).unwrap();
    group.settle();
    let deadline = group.state.handover_deadline(&worker("w0")).unwrap();
    assert_eq!(group.host(&name).state, crate::model::host::HostState::Draining);

    group.wait(deadline.since(LogTime(group.now)));
    assert_eq!(group.host(&name).state, crate::model::host::HostState::Deleting);
}
