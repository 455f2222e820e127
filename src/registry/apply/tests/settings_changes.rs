//! Tests that changed settings reach the workers that are already waiting, and that an upgrade reaches stored pools.

use super::{Group, worker};
use crate::command::{Command, Operation};
use crate::limits;
use crate::model::lease::JobOutcome;
use crate::model::plan::StepKind;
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
    let mut group = Group::with_pool(PoolSpec::default(), 1);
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
    let mut group = Group::with_pool(spec_with(|spec| spec.reuse.max_age = Some(Millis::hours(1))), 1);
    group.wait(Millis::mins(59));
    assert_eq!(group.kind("w0"), StateKind::Available);

    group.wait(Millis::mins(1));
    group.report("w0");
    assert_eq!(group.kind("w0"), StateKind::Retired);
}

#[test]
fn lowered_max_uses_retires_a_free_worker_without_another_job() {
    let mut group = Group::with_pool(PoolSpec::default(), 2);
    let epoch = group.lease("w0", &[]).unwrap();
    group.return_worker(&worker("w0"), epoch, JobOutcome::Success).unwrap();
    group.report("w0");

    group.update(spec_with(|spec| spec.reuse.max_uses = Some(1)));
    group.report("w0");
    assert_eq!([group.kind("w0"), group.kind("w1")], [StateKind::Retired, StateKind::Available]);
}

#[test]
fn retention_applies_to_workers_that_are_already_lost_or_retired() {
    let mut group = Group::with_pool(PoolSpec::default(), 1);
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
    let mut group = Group::with_pool(spec_with(|spec| spec.maintenance.retry_after = Millis::hours(1)), 1);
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
    let mut group =
        Group::at_level(limits::SETTINGS_LEVEL - 1, spec_with(|spec| spec.cleaning.stop_grace = Millis::secs(30)));
    let stop_timeout = |group: &Group| group.state.pool(&"ci".into()).unwrap().spec.plan.steps[0].timeout;
    group.open(&[("w0", Labels::new())]);
    assert_eq!(stop_timeout(&group), Millis::secs(12));

    group.ok(Command::RaiseFeatureLevel { level: limits::SETTINGS_LEVEL });
    group.reload();
    assert_eq!(stop_timeout(&group), Millis::secs(37));

    group.report("w0");
    assert_eq!(group.kind("w0"), StateKind::Available);
}

fn spec_with_folder(path: &str) -> PoolSpec {
    spec_with(|spec| spec.plan.folders = vec![path.to_owned()])
}

fn spec_with_baseline_rules(guarded: &str, allowed: &str) -> PoolSpec {
    spec_with(|spec| {
        let step = spec.plan.steps.iter_mut().find(|step| step.kind == StepKind::Baseline).unwrap();
        step.parameters = [("guarded", guarded), ("allowed", allowed)].map(|(k, v)| (k.into(), v.into())).into();
    })
}

#[test]
fn no_worker_is_offered_before_it_is_cleaned_with_a_new_directory_or_guard() {
    for spec in [spec_with_folder("/srv/{worker}"), spec_with_baseline_rules(r#"["/opt"]"#, "[]")] {
        let mut group = Group::with_pool(PoolSpec::default(), 4);
        group.operate("w1", Operation::Cordon);
        let epoch = group.lease("w2", &[]).unwrap();
        group.return_worker(&worker("w2"), epoch, JobOutcome::Success).unwrap();
        group.lease("w3", &[]).unwrap();

        group.update(spec);
        // This receipt is for the old settings.
        group.report("w2");
        assert_eq!((group.count(StateKind::Cleaning), group.kind("w3")), (3, StateKind::Busy));

        let kinds = ["w0", "w1", "w2"].map(|name| {
            group.report(name);
            group.kind(name)
        });
        assert_eq!(kinds, [StateKind::Available, StateKind::Ready, StateKind::Available]);
    }
}

#[test]
fn other_changes_to_the_plan_leave_free_workers_in_service() {
    let mut group = Group::with_pool(PoolSpec::default(), 1);

    group.update(spec_with_baseline_rules("[]", r#"["temporary"]"#));
    group.update(spec_with(|spec| spec.plan.steps[1].retries = 0));

    assert_eq!(group.kind("w0"), StateKind::Available);
}

#[test]
fn new_directory_causes_no_cleaning_in_a_log_of_level_7() {
    let mut group = Group::at_level(limits::CLEANED_PATHS_LEVEL - 1, PoolSpec::default());
    group.open(&[("w1", Labels::new())]);
    group.report("w1");

    group.update(spec_with_folder("/srv/{worker}"));

    assert_eq!(group.count(StateKind::Available), 1);
}

#[test]
fn corrected_directory_retries_failed_workers_but_leaves_operator_actions_in_force() {
    let mut group = Group::with_pool(PoolSpec::default(), 3);
    group.update(spec_with_folder("/srv/mistake"));
    group.operate("w1", Operation::Maintain { now: false });
    for name in ["w0", "w1", "w2"] {
        while group.kind(name) == StateKind::Cleaning {
            let mut receipt = group.receipt(name);
            match name {
                "w2" => receipt.measures.disk_free_bytes = Some(1),
                _ => receipt.steps[4].observed = false,
            }
            group.report_with(name, receipt).unwrap();
        }
    }
    assert_eq!(group.count(StateKind::Maintenance), 3);

    group.update(spec_with_folder("/srv/{worker}"));

    let kinds = ["w0", "w1", "w2"].map(|name| group.kind(name));
    assert_eq!(kinds, [StateKind::Cleaning, StateKind::Maintenance, StateKind::Maintenance]);
}

#[test]
fn changed_guarded_path_counts_only_against_a_worker_that_ran_a_job() {
    // From the next level on, guarded paths are read-only and are not compared.
    let mut group = Group::at_level(limits::ISOLATION_LEVEL - 1, spec_with_baseline_rules(r#"["/opt"]"#, "[]"));
    let names = ["w0", "w1", "w2", "w3", "w4"];
    group.open(&names.map(|name| (name, Labels::new())));
    for name in names {
        group.report(name);
    }

    for _ in 0..2 {
        let epoch = group.lease("w0", &[]).unwrap();
        group.return_worker(&worker("w0"), epoch, JobOutcome::Success).unwrap();
        group.ok(Command::RecheckWorker { worker: worker("w1"), token: group.row("w1").token });
        for name in ["w0", "w1"] {
            while group.kind(name) == StateKind::Cleaning {
                let mut receipt = group.receipt(name);
                receipt.steps.last_mut().unwrap().observed = false;
                group.report_with(name, receipt).unwrap();
            }
        }

        // The path is repaired, so every retry passes.
        group.wait(Millis::mins(1));
        for name in ["w0", "w1"] {
            if group.kind(name) == StateKind::Cleaning {
                group.report(name);
            }
        }
    }

    assert_eq!([group.kind("w0"), group.kind("w1")], [StateKind::Maintenance, StateKind::Available]);
}
