//! Tests when workers are reserved for multi-worker acquires, and when they are released to single-worker acquires.

use super::{Group, acquire, worker};
use crate::command::{Command, Operation};
use crate::id::{PoolId, WaiterId};
use crate::lease::JobOutcome;
use crate::outcome::Outcome;
use crate::plan::Receipt;
use crate::refusal::RefusalCode;
use crate::selector::{Condition, Labels, Requirement, Selector};
use crate::time::Millis;
use crate::worker::StateKind;

const LONG: Millis = Millis::mins(30);

fn several(job: &str, count: u32) -> Command {
    let Command::AcquireWorker(acquire) = acquire(job, LONG) else { unreachable!("it is an acquire") };
    Command::AcquireWorkers { acquire, count }
}

/// Builds an acquire for `count` workers with the label `gpu`.
fn several_with_gpu(job: &str, count: u32) -> Command {
    let Command::AcquireWorkers { mut acquire, count } = several(job, count) else { unreachable!("it wants several") };
    acquire.selector = Selector::new(vec![Requirement { key: "gpu".into(), condition: Condition::Exists }]);
    Command::AcquireWorkers { acquire, count }
}

/// Applies an acquire that must be queued, and returns its waiter.
fn waits(group: &mut Group, command: Command) -> WaiterId {
    match group.ok(command) {
        Outcome::Queued { waiter, .. } => waiter,
        other => panic!("{other}"),
    }
}

/// Returns `true` if an acquire that does not wait is refused for lack of workers.
fn finds_none(group: &mut Group) -> bool {
    let refused = group.run(acquire("now", Millis(0))).map_err(|refusal| refusal.code());
    refused == Err(RefusalCode::NoAvailableWorker)
}

#[test]
fn the_entry_that_ends_a_wait_for_several_serves_the_next() {
    let mut group = Group::with_workers();
    group.acquire("first");
    let pair = waits(&mut group, several("pair", 2));
    waits(&mut group, acquire("next", LONG));
    assert!(finds_none(&mut group) && group.kind("w2") == StateKind::Available, "it is kept");
    group.ok(Command::DropWaiter { waiter: pair });
    assert_eq!(group.row("w2").lease().map(|lease| lease.job.clone()), Some("next".into()));
}

#[test]
fn the_end_of_a_wait_for_several_keeps_nobody_from_what_is_free() {
    let mut group = Group::with_workers();
    let Command::AcquireWorker(mut vain) = acquire("vain", LONG) else { unreachable!("it is an acquire") };
    vain.selector = Selector::new(vec![Requirement { key: "moon".into(), condition: Condition::Exists }]);
    waits(&mut group, Command::AcquireWorker(vain));
    group.acquire("first");
    let pair = waits(&mut group, several("pair", 2));
    group.ok(Command::DropWaiter { waiter: pair });
    assert_eq!(group.acquire("now").0, worker("w2"), "the remaining waiter does not match it");
}

#[test]
fn nothing_is_kept_for_more_workers_than_are_in_use() {
    let mut group = Group::with_workers();
    waits(&mut group, several("trio", 3));
    assert_eq!(group.acquire("first").0, worker("w1"), "there are two workers");
    assert_eq!(crate::due(&group.state), [], "and it is no less in use than before");
    // With a third worker the acquire can be satisfied, so it starts reserving workers.
    group.open(&[("w1", Labels::new()), ("w2", Labels::new()), ("w3", Labels::new())]);
    waits(&mut group, acquire("next", LONG));
    assert!(finds_none(&mut group) && group.kind("w2") == StateKind::Available, "it is kept");
    // Without the third worker it cannot be satisfied, so its reservations are released.
    group.operate("w3", Operation::Cordon);
    group.report("w3");
    group.settle();
    assert_eq!(group.row("w2").lease().map(|lease| lease.job.clone()), Some("next".into()));
}

#[test]
fn a_worker_that_stops_fitting_ends_the_turn_of_those_who_need_it() {
    let mut group = Group::with_workers();
    let gpu = || Labels::from([("gpu".into(), "yes".into())]);
    group.open(&[("w1", gpu()), ("w2", gpu())]);
    group.acquire("first");
    waits(&mut group, several_with_gpu("pair", 2));
    waits(&mut group, acquire("next", LONG));
    assert_eq!(group.kind("w2"), StateKind::Available, "it is kept");
    group.open(&[("w2", gpu()), ("w1", Labels::new())]);
    group.settle();
    assert_eq!(group.row("w2").lease().map(|lease| lease.job.clone()), Some("next".into()));
}

#[test]
fn a_free_worker_that_is_retired_ends_the_turn_of_those_who_need_it() {
    let mut group = Group::with_workers();
    group.acquire("first");
    group.open(&[("w1", Labels::new()), ("w2", Labels::new()), ("w3", Labels::new())]);
    group.report("w3");
    waits(&mut group, several("trio", 3));
    waits(&mut group, acquire("next", LONG));
    group.operate("w3", Operation::Retire { now: false });
    group.settle();
    assert_eq!(group.row("w2").lease().map(|lease| lease.job.clone()), Some("next".into()));
}

#[test]
fn no_grant_is_pending_where_no_worker_is_free() {
    let mut group = Group::with_workers();
    let gpu = || Labels::from([("gpu".into(), "yes".into())]);
    group.open(&[("w1", gpu()), ("w2", gpu())]);
    group.acquire("first");
    group.acquire("second");
    waits(&mut group, several_with_gpu("pair", 2));
    group.open(&[("w1", Labels::new()), ("w2", gpu())]);
    assert_eq!(crate::due(&group.state), [], "one that was needed has other labels");
    group.open(&[("w1", Labels::new()), ("w2", gpu()), ("w3", gpu())]);
    group.operate("w3", Operation::Cordon);
    group.report("w3");
    assert_eq!(crate::due(&group.state), [], "one that was needed is out of use");
}

#[test]
fn grants_that_are_pending_are_made_by_their_own_command() {
    let mut group = Group::with_workers();
    group.acquire("first");
    group.open(&["w1", "w2", "w3", "w4"].map(|name| (name, Labels::new())));
    waits(&mut group, several("four", 4));
    let gone = waits(&mut group, acquire("gone", LONG));
    waits(&mut group, acquire("next", LONG));
    waits(&mut group, acquire("last", LONG));
    // Only three workers remain in service, so `w2` no longer needs to be reserved.
    group.operate("w3", Operation::Cordon);
    group.report("w3");
    group.ok(Command::DropWaiter { waiter: gone });
    assert_eq!(group.kind("w2"), StateKind::Available, "nothing was kept for one who wanted one");
    group.report("w4");
    let job = |group: &Group, name: &str| group.row(name).lease().map(|lease| lease.job.clone());
    assert_eq!((job(&group, "w2"), job(&group, "w4")), (None, Some("next".into())), "it is lent itself");
    let granted = group.ok(Command::GrantOwed { pool: PoolId::from("ci") });
    assert_eq!(granted, Outcome::GrantsMade { granted: 1, more: false });
    assert_eq!(job(&group, "w2"), Some("last".into()));
}

#[test]
fn who_wants_two_gets_two_though_more_of_each_kind_are_free() {
    let mut group = Group::with_workers();
    let odd = || Labels::from([("odd".into(), "yes".into())]);
    group.open(&[("w1", odd()), ("w2", Labels::new()), ("w3", odd()), ("w4", Labels::new())]);
    group.report("w3");
    group.report("w4");
    let Outcome::GrantedAll(grants) = group.ok(several("pair", 2)) else { panic!("four are free") };
    let workers: Vec<_> = grants.into_iter().map(|grant| grant.worker).collect();
    assert_eq!(workers, [worker("w1"), worker("w2")]);
}

#[test]
fn a_worker_that_a_neighbours_job_may_have_soiled_is_cleaned_before_both_are_leased() {
    let mut group = Group::with_workers();
    let (first, held) = group.acquire("first");
    let (second, epoch) = group.acquire("second");
    group.return_worker(&second, epoch, JobOutcome::Success).expect("its holder returns it");
    group.report(&second.name);
    waits(&mut group, several("pair", 2));
    group.return_worker(&first, held, JobOutcome::Success).expect("its holder returns it");
    let receipt = Receipt { shared_residue: true, ..group.receipt(&first.name) };
    group.report_with(&first.name, receipt).expect("it is clean itself");
    let kinds = |group: &Group| (group.kind(&first.name), group.kind(&second.name));
    assert_eq!(kinds(&group), (StateKind::Available, StateKind::Cleaning));
    group.report(&second.name);
    assert_eq!(kinds(&group), (StateKind::Busy, StateKind::Busy));
}
