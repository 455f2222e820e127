//! Tests how the registry treats the processes that an agent finds in `cleaning.folders`.

use super::*;
use crate::command::RunProgress;
use crate::limits;
use crate::model::plan::OUTSIDE_PROCESSES_STEP;
use crate::model::worker::{MaintenanceReason, RunStage, TargetState, Verdict, WorkerState};
use crate::needs::Detail;

/// Returns a cluster at this feature level, whose worker `w0` has just been returned by a job with a key.
fn after_a_job(level: u32, setting: Option<bool>) -> Group {
    let mut spec = PoolSpec::default();
    spec.plan.folders = vec!["/srv/{worker}".to_owned()];
    spec.set_wait_for_processes(setting);
    spec.faults.job_key_workers = 1;
    let mut group = Group::at_level(level, PoolSpec::default());
    group.update(spec);
    group.open(&[("w0", Labels::new())]);
    report(&mut group, Some(0));
    run_job(&mut group);
    group
}

fn run_job(group: &mut Group) {
    let epoch = group.lease("w0", &[("job-key", "nightly")]).unwrap();
    let granted = group.row("w0").lease().unwrap().granted.wall_ms;
    group.return_worker(&worker("w0"), epoch, JobOutcome::Success).unwrap();
    assert_eq!(group.row("w0").uncleaned_lease_start(), Some(granted));
}

/// Reports a receipt with this number of processes, or one from an agent that does not look for them.
fn report(group: &mut Group, processes: Option<u64>) -> Verdict {
    let mut receipt = group.receipt("w0");
    receipt.steps.retain(|step| &*step.name != OUTSIDE_PROCESSES_STEP);
    let evidence = Evidence::new("sleep(7)");
    let step = |left| StepReceipt { name: OUTSIDE_PROCESSES_STEP.into(), left, evidence, ..receipt.steps[0].clone() };
    let step = processes.map(step);
    receipt.steps.splice(2..2, step);

    match group.report_with("w0", receipt) {
        Ok(Outcome::CleaningCompleted { verdict, .. }) => verdict,
        other => panic!("{other:?}"),
    }
}

/// Lets the agent hold its run in the queue until the wait is over.
fn wait_in_queue(group: &mut Group) {
    let row = group.row("w0");
    let run =
        RunProgress { worker: worker("w0"), run: row.token, session: row.session.unwrap(), stage: RunStage::Queued };
    group.ok(Command::ReportProgress { runs: vec![run] });
    group.wait(Millis(PoolSpec::default().cleaning.queue_max.0 - 1_000));
    assert_eq!(group.kind("w0"), StateKind::Cleaning);
    group.wait(Millis::secs(1));
}

#[test]
fn only_a_pool_that_waits_rejects_processes_and_agents_that_do_not_look() {
    let unsupported = Verdict::Unclean(MaintenanceReason::CleaningFailed { step: OUTSIDE_PROCESSES_STEP.into() });
    let leftover = Verdict::Unclean(MaintenanceReason::LeftoverProcesses);
    for (level, setting, waits) in [(8, None, false), (8, Some(true), true), (9, None, true), (9, Some(false), false)] {
        for (processes, if_waiting) in [(None, &unsupported), (Some(0), &Verdict::Clean), (Some(1), &leftover)] {
            let mut group = after_a_job(level, setting);
            let verdict = report(&mut group, processes);
            assert_eq!(&verdict, if waits { if_waiting } else { &Verdict::Clean }, "{level} {setting:?} {processes:?}");
            assert_eq!(group.row("w0").uncleaned_lease_start().is_none(), verdict == Verdict::Clean);
        }
    }
}

#[test]
fn a_stored_pool_waits_once_the_upgrade_is_finished() {
    let mut group = after_a_job(8, None);
    group.ok(Command::RaiseFeatureLevel { level: 9 });
    assert_eq!(report(&mut group, Some(1)), Verdict::Unclean(MaintenanceReason::LeftoverProcesses));
}

#[test]
fn the_wait_uses_no_attempt_and_names_the_process() {
    let mut group = after_a_job(9, None);
    for _ in 0..20 {
        report(&mut group, Some(1));
        assert_eq!(group.row("w0").cleaning().unwrap().attempt, 1);
    }
    group.reload();
    let need = group.needs().into_iter().find(|need| need.kind == NeedKind::OutsideProcesses).unwrap();
    assert_eq!((need.worker, need.detail), (Some(worker("w0")), Detail::Text("sleep(7)".into())));

    report(&mut group, Some(0));
    assert_eq!(group.kind("w0"), StateKind::Available);
    assert_eq!(group.need_kinds(), []);
}

#[test]
fn a_long_wait_continues_in_maintenance_and_counts_against_nobody() {
    let mut group = after_a_job(9, None);
    // More rounds than the worker's probation and limit of flaps would allow for failures.
    for _ in 0..8 {
        report(&mut group, Some(1));
        wait_in_queue(&mut group);

        for _ in 0..=PoolSpec::default().maintenance.retries {
            let WorkerState::Maintenance(maintenance) = &group.row("w0").state else { panic!("not in Maintenance") };
            assert_eq!(maintenance.reason, MaintenanceReason::LeftoverProcesses);
            assert!(group.need_kinds().contains(&NeedKind::OutsideProcesses));
            group.wait(maintenance.retry_at.unwrap().since(LogTime(group.now)));
            report(&mut group, Some(1));
        }

        group.wait(limits::OUTAGE_RETRY_INTERVAL);
        report(&mut group, Some(0));
        assert_eq!(group.row("w0").failures().probation, 0);
        // The job's key would be blocked after one dirty worker.
        run_job(&mut group);
    }
}

#[test]
fn a_drain_finishes_although_the_process_stays() {
    let mut group = after_a_job(9, None);
    group.operate("w0", Operation::Drain { within: Millis::secs(1), then: TargetState::Maintenance });
    report(&mut group, Some(1));
    wait_in_queue(&mut group);
    assert_eq!(group.kind("w0"), StateKind::Maintenance);
}
