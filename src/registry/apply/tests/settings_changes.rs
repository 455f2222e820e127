//! Tests that changed settings reach the workers that are already waiting, and that an upgrade reaches stored pools.

use super::{Group, worker};
use crate::command::Command;
use crate::limits;
use crate::model::lease::JobOutcome;
use crate::model::pool::PoolSpec;
use crate::model::worker::StateKind;
use crate::scheduling::selector::Labels;
use crate::time::Millis;

fn spec_with(change: impl FnOnce(&mut PoolSpec)) -> PoolSpec {
    let mut spec = PoolSpec::default();
    change(&mut spec);
    spec
}

#[test]
fn idle_check_applies_to_workers_that_are_already_idle() {
    let mut group = Group::upgraded(PoolSpec::default(), 1);
    group.wait(Millis::hours(1));

    group.update(spec_with(|spec| spec.idle_check = Some(Millis::mins(1))));
    group.wait(Millis::secs(1));
    assert_eq!(group.kind("w0"), StateKind::Cleaning);

    group.report("w0");
    group.update(PoolSpec::default());
    group.wait(Millis::hours(1));
    assert_eq!(group.kind("w0"), StateKind::Available);
}

#[test]
fn idle_worker_is_retired_at_max_age() {
    let mut group = Group::upgraded(spec_with(|spec| spec.reuse.max_age = Some(Millis::hours(1))), 1);
    group.wait(Millis::mins(59));
    assert_eq!(group.kind("w0"), StateKind::Available);

    group.wait(Millis::mins(1));
    group.report("w0");
    assert_eq!(group.kind("w0"), StateKind::Retired);
}

#[test]
fn lowered_max_uses_retires_a_free_worker_without_another_job() {
    let mut group = Group::upgraded(PoolSpec::default(), 2);
    let epoch = group.lease("w0", &[]).unwrap();
    group.return_worker(&worker("w0"), epoch, JobOutcome::Success).unwrap();
    group.report("w0");

    group.update(spec_with(|spec| spec.reuse.max_uses = Some(1)));
    group.report("w0");
    assert_eq!([group.kind("w0"), group.kind("w1")], [StateKind::Retired, StateKind::Available]);
}

#[test]
fn retention_applies_to_workers_that_are_already_lost_or_retired() {
    let mut group = Group::upgraded(PoolSpec::default(), 1);
    group.open(&[]);

    group.update(spec_with(|spec| spec.retention.lost = Millis::hours(72)));
    group.wait(Millis::hours(71));
    assert_eq!(group.kind("w0"), StateKind::Lost);
    group.wait(Millis::hours(1));
    assert_eq!(group.kind("w0"), StateKind::Retired);

    group.update(spec_with(|spec| spec.retention.retired = Millis::secs(1)));
    group.wait(Millis::secs(1));
    assert!(group.state.worker(&worker("w0")).is_none());
}

#[test]
fn lowered_retry_delay_applies_to_workers_in_maintenance() {
    let mut group = Group::upgraded(spec_with(|spec| spec.maintenance.retry_after = Millis::hours(1)), 1);
    let epoch = group.lease("w0", &[]).unwrap();
    group.return_worker(&worker("w0"), epoch, JobOutcome::Success).unwrap();
    let mut receipt = group.receipt("w0");
    receipt.measures.disk_free_bytes = Some(1);
    group.report_with("w0", receipt).unwrap();
    group.wait(Millis::mins(10));
    assert_eq!(group.kind("w0"), StateKind::Maintenance);

    group.update(PoolSpec::default());
    group.wait(Millis::secs(1));
    assert_eq!(group.kind("w0"), StateKind::Cleaning);
}

#[test]
fn upgrade_derives_the_timeouts_of_stored_pools_without_disturbing_open_runs() {
    let mut group = Group::new(spec_with(|spec| spec.cleaning.stop_grace = Millis::secs(30)));
    let stop_timeout = |group: &Group| group.state.pool(&"ci".into()).unwrap().spec.plan.steps[0].timeout;
    group.ok(Command::RaiseFeatureLevel { level: limits::SETTINGS_LEVEL - 1 });
    group.open(&[("w0", Labels::new())]);
    assert_eq!(stop_timeout(&group), Millis::secs(12));

    group.ok(Command::RaiseFeatureLevel { level: limits::SETTINGS_LEVEL });
    group.reload();
    assert_eq!(stop_timeout(&group), Millis::secs(37));

    group.report("w0");
    assert_eq!(group.kind("w0"), StateKind::Available);
}
