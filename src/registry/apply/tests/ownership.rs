//! Tests that nothing cleans a worker that belongs to an operator, and that a wait for an operator survives a restart.

use super::orders::{fail_with_low_disk, host, kinds, order};
use super::*;
use crate::model::failure_policy::NoRetryReason;
use crate::model::worker::{MaintenanceReason, ObligationKind, Source, WorkerState};

fn restart_with_finish(group: &mut Group) {
    group.operate("w0", Operation::Depart { session: group.row("w0").session.unwrap(), now: false });
    group.open(&[("w0", Labels::new())]);
}

/// Reports the worker's runs until it has none, and returns how many of them had steps other than the job's stop.
fn count_cleanings(group: &mut Group) -> usize {
    let mut count = 0;
    while let Some(cleaning) = group.row("w0").cleaning() {
        count += usize::from(cleaning.stop_only.is_none() && !group.row("w0").only_checks());
        group.report_with("w0", group.healthy_receipt("w0")).unwrap();
    }
    count
}

#[test]
fn a_worker_with_an_order_is_cleaned_only_when_the_last_one_ends() {
    type Event = fn(&mut Group);
    let events: [(&str, Event); 7] = [
        ("nothing", |_| {}),
        ("a restart with on_stop = finish", restart_with_finish),
        ("a lost agent", |group| {
            group.ok(Command::EndSession { session: group.row("w0").session.unwrap() });
            group.open(&[("w0", Labels::new())]);
        }),
        ("a reboot", |group| {
            let open = OpenSession { boot: "later".into(), ..group.opening(&[("w0", Labels::new())]) };
            group.ok(Command::OpenSession(Box::new(open)));
        }),
        ("a new label", |group| {
            group.open(&[("w0", [("os".into(), "linux".into())].into())]);
        }),
        ("a new directory", |group| {
            let mut spec = PoolSpec::default();
            spec.plan.folders.push("/srv/{worker}".into());
            group.update(spec);
        }),
        ("a colleague's resume", |group| drop(group.run(order("cleo", Source::Worker, Operation::Resume)))),
    ];

    let orders = [(Operation::Cordon, Operation::Uncordon), (Operation::Maintain { now: false }, Operation::Resume)];
    for ((event, happen), (give, undo)) in events.iter().flat_map(|it| orders.clone().map(|order| (it, order))) {
        let case = format!("{give:?} and {event}");
        let mut group = Group::with_pool(PoolSpec::default(), 1);
        let epoch = group.lease("w0", &[]).unwrap();
        group.ok(order("ann", host(), give.clone()));
        group.ok(order("bob", host(), give));
        group.return_worker(&worker("w0"), epoch, JobOutcome::Success).unwrap();
        assert_eq!(count_cleanings(&mut group), 1, "{case}: the job must be dealt with");

        let state = group.kind("w0");
        happen(&mut group);
        assert_eq!((count_cleanings(&mut group), group.kind("w0")), (0, state), "{case}");
        group.ok(order("ann", host(), undo.clone()));
        assert_eq!((count_cleanings(&mut group), group.kind("w0")), (0, state), "{case}");

        group.reload();
        group.ok(order("bob", host(), undo));
        assert_eq!((count_cleanings(&mut group), group.kind("w0")), (1, StateKind::Available), "{case}");
    }
}

#[test]
fn a_failed_check_is_retried_during_a_drain_without_cleaning() {
    let mut group = Group::with_pool(PoolSpec::default(), 1);
    group.ok(order("ann", host(), Operation::Cordon));
    group.ok(order("ann", host(), Operation::Uncordon));
    group.report("w0");
    fail_with_low_disk(&mut group);
    group.ok(order("ann", host(), Operation::Cordon));

    group.wait(Millis::mins(1));
    assert_eq!(group.kind("w0"), StateKind::Cleaning);
    assert_eq!((count_cleanings(&mut group), group.kind("w0")), (0, StateKind::Ready));
    group.ok(order("ann", host(), Operation::Uncordon));
    assert_eq!((count_cleanings(&mut group), group.kind("w0")), (1, StateKind::Available));
}

#[test]
fn a_failed_cleaning_of_the_last_job_is_retried_during_a_drain() {
    let mut group = Group::with_pool(PoolSpec::default(), 1);
    let epoch = group.lease("w0", &[]).unwrap();
    group.ok(order("ann", host(), Operation::Cordon));
    group.return_worker(&worker("w0"), epoch, JobOutcome::Success).unwrap();
    while group.kind("w0") == StateKind::Cleaning {
        group.report_with("w0", group.dirty_receipt("w0")).unwrap();
    }

    group.wait(Millis::mins(1));
    assert_eq!((count_cleanings(&mut group), kinds(&group)), (1, vec![ObligationKind::Cordon]));
}

#[test]
fn a_wait_for_an_operator_survives_the_absence_of_the_agent() {
    let absences: [fn(&mut Group); 2] = [restart_with_finish, |group| {
        group.ok(Command::EndSession { session: group.row("w0").session.unwrap() });
        group.wait(PoolSpec::default().retention.lost);
        assert_eq!(group.kind("w0"), StateKind::Retired);
        group.open(&[("w0", Labels::new())]);
    }];

    for leave_and_return in absences {
        let mut spec = PoolSpec::default();
        spec.maintenance.retries = 0;
        let mut group = Group::with_pool(spec, 1);
        fail_with_low_disk(&mut group);

        leave_and_return(&mut group);
        assert_eq!(count_cleanings(&mut group), 0);
        let WorkerState::Maintenance(maintenance) = &group.row("w0").state else { panic!("the wait has ended") };
        assert_eq!(
            (&maintenance.reason, maintenance.given_up),
            (&MaintenanceReason::DiskLow, Some(NoRetryReason::RetriesSpent))
        );

        group.ok(order("ann", host(), Operation::Resume));
        assert_eq!((count_cleanings(&mut group), group.kind("w0")), (1, StateKind::Available));
    }
}
