//! Tests the leases of jobs that were started with `remuda enter`, on a lease-only worker.

use super::*;
use crate::command::{JobProgress, ReturnJob};
use crate::model::agent::COMMANDS_CAPABILITY;
use crate::model::job::LiveJob;
use crate::model::worker::{StopOnly, TargetState};

const RUNNING: JobProgress = JobProgress::Commands { started: 1, ended: 0, failed: (0, 0) };
const KEPT: JobProgress = JobProgress::Commands { started: 1, ended: 1, failed: (0, 0) };

/// Returns a cluster whose worker `w0` runs an entered command, and the epoch of that lease.
fn with_entered_job() -> (Group, Token) {
    let mut group = Group::new(PoolSpec::default());
    let mut open = group.opening(&[("w0", Labels::new())]);
    open.missing_capabilities = vec![COMMANDS_CAPABILITY.into()];
    group.ok(Command::OpenSession(Box::new(open)));
    group.report("w0");

    let (_, epoch) = group.acquire("build");
    report(&mut group, epoch, RUNNING).unwrap();
    (group, epoch)
}

fn report(group: &mut Group, epoch: Token, progress: JobProgress) -> Result<Outcome, Refusal> {
    group.run(Command::ReportEnteredJob { worker: worker("w0"), epoch, progress })
}

fn return_by_job(group: &mut Group, epoch: Token, outcome: JobOutcome) {
    let request =
        ReturnJob { worker: worker("w0"), epoch, outcome, exit_code: None, work_stopped: true, actor: "".into() };
    group.ok(Command::ReturnJob(Box::new(request)));
}

fn stop(group: &mut Group, epoch: Token) {
    group.ok(Command::StopJob { job: LiveJob::Running(worker("w0"), epoch), actor: "op".into(), reason: "".into() });
}

/// Returns the outcome with which the lease has ended, after checking that the cleaning can start at once.
fn outcome(group: &Group) -> Option<JobOutcome> {
    let row = group.row("w0");
    let cleaning = row.cleaning().unwrap_or_else(|| panic!("the lease has not ended: {row:?}"));
    assert!(cleaning.not_before.0 <= group.now, "the cleaning waits for a handover");
    cleaning.outcome
}

#[test]
fn the_agent_keeps_the_lease_alive_and_its_silence_ends_it() {
    let (mut group, epoch) = with_entered_job();
    group.wait(Millis::mins(9));
    report(&mut group, epoch, RUNNING).unwrap();
    group.wait(Millis::mins(9));
    assert_eq!(group.row("w0").lease().unwrap().ttl, PoolSpec::default().lease.ttl);

    group.wait(Millis::mins(2));
    assert_eq!(outcome(&group), None);
    assert!(matches!(report(&mut group, epoch, JobProgress::Exited(0)), Err(Refusal::LeaseEnded { .. })));
}

#[test]
fn the_exit_status_decides_the_outcome() {
    use JobOutcome::{Failure, Success};
    for (end, expected) in
        [(JobProgress::Exited(0), Success), (JobProgress::Exited(3), Failure), (JobProgress::Lost, Failure)]
    {
        let (mut group, epoch) = with_entered_job();
        report(&mut group, epoch, end).unwrap();
        assert_eq!(outcome(&group), Some(expected));
    }
}

#[test]
fn a_return_waits_for_the_running_command() {
    for end in [KEPT, JobProgress::Exited(0)] {
        let (mut group, epoch) = with_entered_job();
        return_by_job(&mut group, epoch, JobOutcome::Failure);
        group.reload();
        assert!(group.row("w0").has_deferred_return(epoch));

        report(&mut group, epoch, end).unwrap();
        assert_eq!(outcome(&group), Some(JobOutcome::Failure));
    }
}

#[test]
fn only_the_failure_of_a_command_that_a_return_has_waited_for_counts() {
    let second = |ended, failed| JobProgress::Commands { started: 2, ended, failed: (failed, 9) };
    for (end, expected) in [
        (second(2, 1), JobOutcome::Success),
        (second(2, 2), JobOutcome::Failure),
        (JobProgress::Exited(6), JobOutcome::Failure),
    ] {
        let (mut group, epoch) = with_entered_job();
        report(&mut group, epoch, second(1, 1)).unwrap();
        let (outcome_of_return, exit_code) = (JobOutcome::Success, Some(0));
        group.ok(Command::ReturnJob(Box::new(ReturnJob {
            worker: worker("w0"),
            epoch,
            outcome: outcome_of_return,
            exit_code,
            work_stopped: true,
            actor: "".into(),
        })));

        report(&mut group, epoch, end).unwrap();
        assert_eq!(outcome(&group), Some(expected), "{end:?}");
    }
}

#[test]
fn a_drain_waits_no_longer_than_for_any_other_job() {
    let (mut group, epoch) = with_entered_job();
    group.operate("w0", Operation::Drain { within: Millis(1), then: TargetState::Ready });
    report(&mut group, epoch, RUNNING).unwrap();
    assert_eq!(group.row("w0").lease_ends_at(), Some(LogTime(group.now) + PoolSpec::default().lease.ttl));
}

#[test]
fn a_delayed_report_does_not_revive_a_command() {
    let (mut group, epoch) = with_entered_job();
    report(&mut group, epoch, KEPT).unwrap();
    report(&mut group, epoch, RUNNING).unwrap();
    return_by_job(&mut group, epoch, JobOutcome::Success);
    assert_eq!(outcome(&group), Some(JobOutcome::Success));
}

#[test]
fn a_stop_a_drain_and_the_holder_end_the_job_at_once_and_keep_its_declaration() {
    let drain = |group: &mut Group, _| {
        group.operate("w0", Operation::Drain { within: Millis(0), then: TargetState::Ready });
        group.wait(Millis::mins(1));
    };
    let give_back = |group: &mut Group, epoch| {
        group.return_worker(&worker("w0"), epoch, JobOutcome::Success).unwrap();
    };

    for end in [stop as fn(&mut Group, Token), drain, give_back] {
        let (mut group, epoch) = with_entered_job();
        return_by_job(&mut group, epoch, JobOutcome::Broken);
        end(&mut group, epoch);
        assert_eq!(outcome(&group), Some(JobOutcome::Broken));
        assert_eq!(group.row("w0").stop_only(), Some(StopOnly::Broken));
    }
}

#[test]
fn the_next_lease_does_not_count_as_entered() {
    let (mut group, epoch) = with_entered_job();
    report(&mut group, epoch, JobProgress::Exited(0)).unwrap();
    group.report("w0");

    let (_, next) = group.acquire("outside");
    assert!(matches!(report(&mut group, epoch, RUNNING), Err(Refusal::LeaseEnded { .. })));
    stop(&mut group, next);
    assert!(group.row("w0").cleaning().unwrap().not_before.0 > group.now);
}
