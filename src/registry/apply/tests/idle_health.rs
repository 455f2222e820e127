//! Tests the runs that only repeat the health check of a worker that its agent has found unhealthy while it was idle.

use super::*;
use crate::model::plan::{FOLDERS_CHECK, ISOLATION_CHECK};
use crate::refusal::RefusalCode;

fn suspect(group: &mut Group, name: &str) {
    group.ok(Command::CheckWorker { worker: worker(name), token: group.row(name).token });
}

/// Reports a run without steps, in which a check has failed unless `passes` is `true`.
fn report_check(group: &mut Group, name: &str, passes: bool) {
    assert!(group.row(name).only_checks(), "{name} would be cleaned");
    let mut receipt = Receipt { steps: Vec::new(), ..group.receipt(name) };
    let evidence = Evidence::default();
    let failed = CheckReceipt { name: FOLDERS_CHECK.into(), outcome: CheckOutcome::Failed, took: Millis(1), evidence };
    receipt.checks.extend((!passes).then_some(failed));
    group.report_with(name, receipt).unwrap();
}

#[test]
fn an_idle_worker_returns_without_a_cleaning_however_often_and_long_it_fails() {
    let mut group = Group::with_pool(PoolSpec::default(), 3);
    for _ in 0..10 {
        suspect(&mut group, "w0");
        report_check(&mut group, "w0", false);
        report_check(&mut group, "w1", true);
        report_check(&mut group, "w2", true);

        for passes in [false; 10].into_iter().chain([true]) {
            assert_eq!(group.kind("w0"), StateKind::Maintenance);
            group.wait(Millis::mins(1));
            report_check(&mut group, "w0", passes);
        }
        assert_eq!(group.count(StateKind::Available), 3);
    }
}

#[test]
fn a_corrected_threshold_is_checked_without_waiting_for_the_retry() {
    for is_during_check in [false, true] {
        let mut group = Group::with_pool(PoolSpec::default(), 1);
        // No deadline is enforced during the grace period that follows the election.
        group.wait(Millis::mins(1));
        let mut spec = PoolSpec::default();
        spec.thresholds.recovery_margin_permille += 1;

        suspect(&mut group, "w0");
        if is_during_check {
            group.update(spec.clone());
        }
        report_check(&mut group, "w0", false);
        group.update(spec);

        group.wait(Millis(1));
        assert_eq!(group.kind("w0"), StateKind::Cleaning, "during the check: {is_during_check}");
        report_check(&mut group, "w0", true);
        assert_eq!(group.kind("w0"), StateKind::Available);
    }
}

#[test]
fn a_result_from_before_a_grant_is_discarded() {
    let mut group = Group::with_pool(PoolSpec::default(), 1);
    let late = Command::CheckWorker { worker: worker("w0"), token: group.row("w0").token };
    let epoch = group.lease("w0", &[]).unwrap();
    assert_eq!(group.run(late.clone()).unwrap_err().code(), RefusalCode::StaleToken);

    group.return_worker(&worker("w0"), epoch, JobOutcome::Success).unwrap();
    assert!(!group.row("w0").only_checks());
    group.report("w0");
    assert_eq!(group.run(late).unwrap_err().code(), RefusalCode::StaleToken);
}

#[test]
fn a_check_does_not_replace_a_cleaning_that_became_due_meanwhile() {
    let changes: [fn(&mut Group); 3] = [
        |group| {
            let mut spec = PoolSpec::default();
            spec.plan.folders.push("/srv/{worker}".into());
            group.update(spec);
        },
        |group| {
            let open = OpenSession { boot: "later".into(), ..group.opening(&[("w0", Labels::new())]) };
            group.ok(Command::OpenSession(Box::new(open)));
        },
        |group| {
            group.operate("w0", Operation::Cordon);
            group.operate("w0", Operation::Uncordon);
        },
    ];

    for (number, (change, has_failed)) in changes.into_iter().flat_map(|it| [(it, false), (it, true)]).enumerate() {
        let mut group = Group::with_pool(PoolSpec::default(), 1);
        suspect(&mut group, "w0");
        if has_failed {
            report_check(&mut group, "w0", false);
        }
        change(&mut group);
        group.wait(Millis::mins(u64::from(has_failed)));

        report_check(&mut group, "w0", true);
        assert!(group.row("w0").cleaning().is_some() && !group.row("w0").only_checks(), "case {number}");
        group.report("w0");
        assert_eq!(group.kind("w0"), StateKind::Available);
    }
}

#[test]
fn a_worker_that_cannot_isolate_jobs_returns_by_itself_however_long_its_host_lacks_that() {
    let mut group = Group::with_pool(PoolSpec::default(), 3);
    group.ok(Command::RecheckWorker { worker: worker("w0"), token: group.row("w0").token });
    for _ in 0..10 {
        let mut receipt = group.receipt("w0");
        let (name, evidence) = (ISOLATION_CHECK.into(), Evidence::default());
        receipt.checks.push(CheckReceipt { name, outcome: CheckOutcome::Failed, took: Millis(1), evidence });
        group.report_with("w0", receipt).unwrap();
        assert_eq!(group.kind("w0"), StateKind::Maintenance);

        // The other workers pass, so this is no outage of the pool.
        for name in ["w1", "w2"] {
            if group.kind(name) == StateKind::Available {
                group.ok(Command::RecheckWorker { worker: worker(name), token: group.row(name).token });
            }
            group.report(name);
        }
        group.wait(Millis::mins(1));
    }
    group.report("w0");
    assert_eq!(group.kind("w0"), StateKind::Available);
}
