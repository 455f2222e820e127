//! Tests the limits and edge cases of blocked job keys that the golden scripts cannot reach.

use super::*;
use crate::command::TrimTable;
use crate::event::EventKind;
use crate::limits;
use crate::model::failure_policy::{FaultRules, bounds};
use crate::refusal::RefusalCode;

fn acquire_with_key(job: &str, key: &str, wait: Millis) -> Command {
    let Command::AcquireWorker(mut acquire) = acquire(job, wait) else { unreachable!("it is an acquire") };
    acquire.job_labels = [("job-key".into(), key.into())].into();
    Command::AcquireWorker(acquire)
}

/// Creates a pool with one worker, in which `job_key_workers` dirty workers block a key.
fn group(job_key_workers: u32) -> Group {
    let faults = FaultRules { job_key_workers, window: Millis::hours(1), ..FaultRules::default() };
    let mut group = Group::new(PoolSpec { faults, ..PoolSpec::default() });
    group.open(&[("w1", Labels::new())]);
    group.report("w1");
    group
}

/// Has a job with this key declare the worker broken, and then resumes the worker.
fn dirty_worker(group: &mut Group, key: &str) {
    let Outcome::Granted(grant) = group.ok(acquire_with_key(&format!("job-{key}"), key, Millis(0))) else {
        panic!("not granted")
    };
    group.return_worker(&grant.worker, grant.epoch, JobOutcome::Broken).expect("the lease is still held");
    group.report("w1");
    group.operate("w1", Operation::Resume);
    group.report("w1");
}

#[test]
fn job_keys_per_pool_are_limited_and_expire() {
    let mut group = group(2);
    let pool = PoolId::from("ci");
    for number in 0..limits::JOB_KEYS_PER_POOL_MAX + 3 {
        dirty_worker(&mut group, &format!("k{number}"));
    }
    assert_eq!(group.state.job_keys_of(&pool), limits::JOB_KEYS_PER_POOL_MAX);
    assert!(group.state.job_key(&(pool.clone(), "k0".into())).is_some(), "known job keys must still be tracked");
    group.wait(Millis::hours(1));
    group.wait(limits::TRIM_SLACK.plus(Millis::secs(1)));
    assert_eq!(group.state.job_keys_of(&pool), 0, "expired job keys must be trimmed");
    assert_eq!(group.run(Command::Trim { table: TrimTable::JobKeys }), Err(Refusal::NothingOwed));
    dirty_worker(&mut group, "late");
    assert_eq!(group.state.job_keys_of(&pool), 1);
}

#[test]
fn waiters_with_a_blocked_key_end_in_bounded_entries() {
    let mut group = group(1);
    group.acquire("holder");
    group.checked = false;
    let many = 2 * limits::GRANTS_PER_ENTRY_MAX + 20;
    for number in 0..many {
        group.ok(acquire_with_key(&format!("w{number}"), "nightly", Millis::mins(30)));
    }
    group.ok(acquire("last", Millis::mins(30)));

    // Block the key while its jobs are waiting.
    group.checked = true;
    group.open(&[("w1", Labels::new()), ("w2", Labels::new())]);
    group.operate("w1", Operation::Cordon);
    group.report("w2");
    let granted = group
        .row("w2")
        .lease()
        .map(|lease| (lease.job.clone(), lease.epoch))
        .expect("the first request holds the lease");
    assert_eq!(granted.0, "w0".into());

    let id = worker("w2");
    group.return_worker(&id, granted.1, JobOutcome::Broken).expect("the lease is still held");
    assert!(group.state.job_key(&(PoolId::from("ci"), "nightly".into())).is_some_and(|row| row.blocked.is_some()));

    group.report("w2");
    group.operate("w2", Operation::Resume);
    let waits = |group: &Group| group.state.waiters().count();
    let before = waits(&group);
    group.report("w2");
    assert_eq!(before - waits(&group), limits::GRANTS_PER_ENTRY_MAX, "one entry must end waits only up to its limit");
    group.ok(Command::GrantOwed { pool: PoolId::from("ci") });
    assert_eq!(before - waits(&group), 2 * limits::GRANTS_PER_ENTRY_MAX, "the next entry must end as many waits");
    assert_eq!(group.kind("w2"), StateKind::Available);

    group.settle();
    assert_eq!(waits(&group), 0);
    assert_eq!(group.row("w2").lease().map(|lease| lease.job.clone()), Some("last".into()));
}

#[test]
fn no_strikes_are_recorded_if_blocking_is_disabled() {
    let mut group = group(0);
    dirty_worker(&mut group, "k");
    assert_eq!(group.state.job_keys_of(&PoolId::from("ci")), 0);
}

#[test]
fn deleted_pools_share_one_removal_budget_per_entry() {
    let mut group = group(2);
    dirty_worker(&mut group, "k");
    group.operate("w1", Operation::Retire { now: false });
    group.ok(Command::CreatePool { pool: "other".into(), spec: Box::default(), actor: "test".into() });
    group.checked = false;
    let Command::AcquireWorker(mut waits) = acquire("j", Millis::mins(30)) else { unreachable!("it is an acquire") };
    waits.pool = "other".into();
    let waits = Request::unmarked(Command::AcquireWorker(waits));
    for _ in 0..=limits::POOL_ENDINGS_PER_ENTRY_MAX / limits::FRAME_COMMANDS_MAX {
        group.apply(vec![waits.clone(); limits::FRAME_COMMANDS_MAX]);
    }
    group.checked = true;
    let delete = |pool: &str| Command::DeletePool { pool: pool.into(), etag: None, actor: "test".into() };
    let results = group.apply(["ci", "other"].map(|pool| Request::unmarked(delete(pool))).into());
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    let ended = group.events.iter().filter(|event| matches!(event.fact, EventKind::WaiterEnded { .. })).count();
    assert_eq!(ended, limits::POOL_ENDINGS_PER_ENTRY_MAX - 2, "one row and one job key also count toward the limit");
}

#[test]
fn invalid_job_key_is_refused() {
    let mut group = group(1);
    for key in ["a\0b".to_owned(), "k".repeat(limits::ID_BYTES_MAX + 1)] {
        let refused = group.run(acquire_with_key("j", &key, Millis(0))).expect_err("it is refused");
        assert_eq!(refused.code(), RefusalCode::Invalid);
    }
    group.ok(acquire_with_key("j", "", Millis(0)));
}

#[test]
fn all_invalid_fault_rules_are_reported() {
    let rules = FaultRules {
        job_key: "".into(),
        job_key_workers: bounds::STRIKES_MAX + 1,
        worker_jobs: bounds::STRIKES_MAX + 1,
        window: Millis(1),
        exit_codes: [(0, crate::model::lease::Declaration::Broken)].into(),
    };
    let spec = PoolSpec { faults: rules, ..PoolSpec::default() };
    let named: Vec<_> = spec.violations().into_iter().map(|violation| violation.field).collect();
    let fields = ["job_key", "job_key_workers", "worker_jobs", "window", "exit_codes"];
    assert_eq!(named, fields.map(|field| format!("faults.{field}")));
}

#[test]
fn restore_keeps_the_time_at_which_a_key_was_blocked() {
    let mut group = group(1);
    dirty_worker(&mut group, "bad");

    group.restore();

    let blocked_at = group.state.job_key(&("ci".into(), "bad".into())).unwrap().blocked.unwrap();
    assert_eq!(group.state.log_time().since(blocked_at), super::new_cluster::BACKUP_AGE);
}
