//! Tests what keeps a former holder away from the next one: handovers, claims and the memory of job IDs.

use super::*;
use crate::command::JobProgress;
use crate::limits;
use crate::model::job::LiveJob;
use crate::model::lease::{LOCAL_COMMAND_LABEL, Renewal};
use crate::outcome::PriorState;

fn stop(group: &mut Group, epoch: Token) {
    group.ok(Command::StopJob { job: LiveJob::Running(worker("w0"), epoch), actor: "op".into(), reason: "".into() });
}

#[test]
fn only_a_local_command_delays_the_cleaning_until_its_holder_confirms() {
    let local = [(LOCAL_COMMAND_LABEL, "true")];
    for (labels, is_entered) in [(&local[..], false), (&local[..], true), (&[][..], false), (&[][..], true)] {
        let mut group = Group::with_pool(PoolSpec::default(), 1);
        let epoch = group.lease("w0", labels).unwrap();
        if is_entered {
            let progress = JobProgress::Commands { started: 1, ended: 0, failed: (0, 0) };
            group.ok(Command::ReportEnteredJob { worker: worker("w0"), epoch, progress });
        }
        stop(&mut group, epoch);
        assert_eq!(group.state.handover(&worker("w0")).is_some(), !labels.is_empty(), "{labels:?} {is_entered}");

        let _ = group.return_worker(&worker("w0"), epoch, JobOutcome::Failure);
        assert_eq!(group.state.handover(&worker("w0")), None);
    }
}

#[test]
fn an_entered_command_neither_extends_nor_ends_the_time_of_a_local_one() {
    let mut group = Group::with_pool(PoolSpec::default(), 1);
    let epoch = group.lease("w0", &[(LOCAL_COMMAND_LABEL, "true")]).unwrap();
    let report = |progress| Command::ReportEnteredJob { worker: worker("w0"), epoch, progress };
    group.ok(report(JobProgress::Commands { started: 1, ended: 0, failed: (0, 0) }));

    let ttl = PoolSpec::default().lease.ttl;
    let renewal = Renewal { worker: worker("w0"), epoch, secret: SecretHash([1; 32]), ttl: None };
    let Outcome::Renewed { results } = group.ok(Command::RenewLeases { renewals: vec![renewal] }) else { panic!() };
    assert_eq!(results[0].as_ref().unwrap().granted, ttl);

    group.ok(report(JobProgress::Exited(0)));
    assert_eq!(group.state.handover(&worker("w0")).unwrap().deadline, LogTime(group.now) + ttl);
}

#[test]
fn a_claim_gives_the_full_time_to_live_and_can_still_be_cancelled() {
    for is_claimed in [false, true] {
        let mut group = Group::with_pool(PoolSpec::default(), 1);
        let (id, first) = group.acquire("first");
        let mark = named(&group, "second", 0);
        group.marked(mark.clone(), acquire("second", Millis::hours(1))).unwrap();
        group.return_worker(&id, first, JobOutcome::Success).unwrap();
        group.report("w0");

        let epoch = group.row("w0").token;
        group.ok(Command::ClaimGrants { leases: vec![(id.clone(), if is_claimed { epoch } else { first })] });
        let left = group.row("w0").lease().unwrap().deadline.since(LogTime(group.now));
        assert_eq!(left, if is_claimed { PoolSpec::default().lease.ttl } else { Millis::secs(10) });

        let cancelled = group.ok(Command::CancelAcquire { request: mark.id, not_after: mark.not_after });
        assert_eq!(cancelled, Outcome::AcquireCancelled { was: PriorState::Unclaimed { worker: id } });
    }
}

fn run_job(group: &mut Group, name: &str, job: &str) {
    let Command::AcquireWorker(mut request) = acquire(job, Millis(0)) else { unreachable!() };
    request.name = Some(name.into());
    group.ok(Command::AcquireWorker(request));
    group.return_worker(&worker(name), group.row(name).token, JobOutcome::Success).unwrap();
    group.report(name);
}

#[test]
fn other_traffic_does_not_make_a_worker_forget_a_job_id() {
    let mut group = Group::with_pool(PoolSpec::default(), 2);
    let may_be_reused =
        |group: &Group, name, job| group.state.may_have_reused_job_id(group.row(name), job, LogTime(group.now));
    run_job(&mut group, "w0", "nightly");
    (0..2 * limits::RECENT_JOBS_MAX).for_each(|number| run_job(&mut group, "w1", &format!("early-{number}")));
    assert!(!may_be_reused(&group, "w1", "new"), "the history still has every job");

    (0..2 * limits::RETURNS_MAX).for_each(|number| run_job(&mut group, "w1", &format!("flood-{number}")));
    group.settle();
    group.reload();
    assert!(may_be_reused(&group, "w0", "nightly"));
    assert!(!may_be_reused(&group, "w0", "new"));
    assert!(may_be_reused(&group, "w1", "early-0"), "nothing can rule it out");

    group.wait(limits::REUSED_ID_WINDOW.plus(Millis(1)));
    assert!(!may_be_reused(&group, "w0", "nightly") && !may_be_reused(&group, "w1", "early-0"));
}
