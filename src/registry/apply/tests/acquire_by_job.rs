//! Tests the acquires that are identified by their job instead of a request ID.

use super::*;
use crate::model::lease::Renewal;

fn acquire_by_job(group: &mut Group, job: &str) -> Result<Outcome, Refusal> {
    let mark = RequestMark { id: RequestId::of_job(job), not_after: LogTime(0), ..named(group, job, 0) };
    group.marked(mark, acquire(job, Millis::hours(1)))
}

fn granted_epoch(group: &mut Group, job: &str) -> Token {
    match acquire_by_job(group, job) {
        Ok(Outcome::Granted(grant)) => grant.epoch,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_repeated_acquire_returns_the_lease_for_as_long_as_it_lasts() {
    let mut group = Group::with_pool(PoolSpec::default(), 2);
    let epoch = granted_epoch(&mut group, "build");
    let id = group.state.workers().find(|worker| worker.token == epoch).unwrap().id.clone();

    let renewal = Renewal { worker: id.clone(), epoch, secret: SecretHash([1; 32]), ttl: Some(Millis::hours(2)) };
    group.ok(Command::RenewLeases { renewals: vec![renewal] });
    group.wait(Millis::hours(1));
    group.reload();
    assert_eq!(granted_epoch(&mut group, "build"), epoch);
    assert_eq!(group.count(StateKind::Busy), 1);

    group.return_worker(&id, epoch, JobOutcome::Success).unwrap();
    let second = granted_epoch(&mut group, "build");
    assert!(second > epoch);

    // The first lease's end must not take the second one's outcome with it, and the second one's end leaves nothing.
    group.wait(Millis::secs(20));
    assert_eq!(granted_epoch(&mut group, "build"), second);
    group.wait(Millis::hours(1));
    group.wait(Millis::hours(1));
    assert_eq!(group.state.outcome(&RequestId::of_job("build")), None);
}

#[test]
fn a_repeated_acquire_keeps_its_place_in_the_queue() {
    let mut group = Group::with_pool(PoolSpec::default(), 1);
    let (id, epoch) = group.acquire("running");
    let first = acquire_by_job(&mut group, "first");
    assert!(matches!(acquire_by_job(&mut group, "second"), Ok(Outcome::Queued { .. })));
    assert_eq!(acquire_by_job(&mut group, "first"), first);

    group.return_worker(&id, epoch, JobOutcome::Success).unwrap();
    group.report("w0");
    assert_eq!(granted_epoch(&mut group, "first"), group.row("w0").token);
    assert!(matches!(acquire_by_job(&mut group, "second"), Ok(Outcome::Queued { .. })));
}
