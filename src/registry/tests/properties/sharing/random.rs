//! Tests a small, overloaded pool with random jobs, settings, operator actions and host failures.
//!
//! After each entry, `State::check` compares the index with the order computed from the rows. This test checks the
//! properties that only the event history shows, and that every job eventually gets its workers.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use remuda_harness::rng::Rng;
use remuda_registry::event::{Note, WaiterEnd};
use remuda_registry::worker::{Step, TargetState};
use remuda_registry::{Event, EventKind, State};

use super::*;

const KINDS: [(&str, u64); 3] = [("std", 4), ("gpu", 2), ("arm", 2)];
const SECONDS: u64 = 900;

/// The number of times that each rare situation has occurred.
type Seen = Rc<RefCell<BTreeMap<&'static str, u64>>>;

fn settings(rng: &mut Rng) -> remuda_registry::pool::PoolSpec {
    let limits = [
        Limit { jobs: among("db", &["yes"]), each: None, workers: 3 },
        Limit { jobs: Selector::default(), each: Some("group".into()), workers: 3 },
    ];
    let mut spec = spec(Sharing {
        share_by: rng.chance(800).then(|| "team".into()),
        make_way: rng.chance(800).then(|| among("nightly", &["yes"])),
        limits: limits.into_iter().filter(|_| rng.chance(600)).collect(),
    });
    spec.lease.max = Millis::secs(if rng.chance(300) { 60 } else { 600 });
    spec
}

fn job(rng: &mut Rng, at: u64) -> Job {
    let mut job = Job::of(["a", "b", "c", ""][rng.index(4)], at, 5 + rng.below(40));
    job = job.with("group", ["x", "y", "z"][rng.index(3)]).with("db", if rng.chance(300) { "yes" } else { "no" });
    if rng.chance(300) {
        job = Job { takes: 100 + rng.below(100), ..job.with("nightly", "yes") };
    }
    job.priority = if rng.chance(200) { 3 } else { 0 };
    match rng.below(10) {
        0 => Job { name: Some(["std-0", "gpu-1"][rng.index(2)].into()), ..job },
        1 => Job { count: 2, ..job.on(&["std", "arm"]) },
        2 => Job { count: 3, ..job },
        3 | 4 => job.on(&["gpu"]),
        5 | 6 => job.on(&["std", "gpu"]),
        _ => job,
    }
}

/// Asserts that no grant exceeds a limit and that only preemptible jobs are preempted.
fn check_events(state: &State, events: &[Event], seen: &Seen) {
    let sharing = &state.pool(&pool()).unwrap().spec.placement.sharing;
    let note = |what| *seen.borrow_mut().entry(what).or_default() += 1;
    let labels = |id: &WorkerId| Some(&state.worker(id)?.lease()?.job_labels);

    for event in events {
        match &event.fact {
            EventKind::Worker(moved) if moved.step == Some(Step::Acquire) => {
                let Some(own) = labels(&moved.worker) else { continue };
                for limit in sharing.limits.iter().filter(|limit| limit.jobs.matches(own)) {
                    let all = state.workers().filter_map(|worker| labels(&worker.id));
                    let is_same = |other: &&_| limit.each.iter().all(|key| own.get(key) == BTreeMap::get(other, key));
                    let used = all.map(|other| &**other).filter(|other| limit.jobs.matches(other)).filter(is_same);
                    assert!(used.count() <= limit.workers as usize, "{event} exceeds {limit:?}");
                }
            }
            EventKind::WorkerNoted { worker, note: Note::Draining { actor, .. }, .. } if &**actor == "make_way" => {
                assert!(labels(worker).is_none_or(|labels| sharing.makes_way(labels)), "{event}");
                note("asked");
            }
            EventKind::WaiterEnded { end: WaiterEnd::Served { grounds, .. }, .. } => {
                let rare = [("late", grounds.late), ("filled", grounds.filled.is_some()), ("had", grounds.has > 0)];
                rare.into_iter().filter(|(_, is)| *is).for_each(|(what, _)| note(what));
            }
            _ => {}
        }
    }
}

fn inject_fault(farm: &mut Farm, rng: &mut Rng) {
    let (kind, count) = KINDS[rng.index(KINDS.len())];
    let worker = format!("{kind}-{}", rng.below(count));
    match rng.below(100) {
        0 => farm.set(settings(rng)),
        1 if farm.state.agent(&kind.into()).is_some_and(|agent| agent.session.is_some()) => lose_host(farm, kind),
        2..=9 => farm.connect(kind, if rng.chance(100) { "std" } else { kind }),
        10 => operate(farm, &worker, Operation::Cordon),
        11 => {
            operate(farm, &worker, Operation::Drain { within: Millis::secs(rng.below(60)), then: TargetState::Ready })
        }
        12..=25 => operate(farm, &worker, Operation::Uncordon),
        26..=30 => {
            let waiters: Vec<_> = farm.state.waiters().map(|waiter| waiter.id).collect();
            if let Some(waiter) = rng.pick(&waiters) {
                farm.ok(Command::DropWaiter { waiter: *waiter });
            }
        }
        _ => {}
    }
}

fn run(seed: u64, seen: &Seen) {
    let mut rng = Rng::new(seed);
    let seen = seen.clone();
    let mut farm = Farm::new(settings(&mut rng), &KINDS);
    farm.watch = Box::new(move |state, events| {
        if !events.is_empty() {
            assert_eq!(state.check(), Ok(()), "seed {seed} at {}", state.log_time());
            check_events(state, events, &seen);
        }
    });

    while farm.now < SECONDS {
        if rng.chance(if farm.state.waiters().count() < 12 { 200 } else { 20 }) {
            farm.add(job(&mut rng, 0));
        }
        inject_fault(&mut farm, &mut rng);
        farm.run_until(farm.now + 1);
    }

    // Once the faults are undone, every waiting job must get a worker.
    for (kind, count) in KINDS {
        farm.connect(kind, kind);
        (0..count).for_each(|number| operate(&mut farm, &format!("{kind}-{number}"), Operation::Uncordon));
    }
    while farm.state.waiters().count() > 0 {
        assert!(farm.now < SECONDS + HOUR, "seed {seed}: {:?} still wait", farm.queue());
        farm.run_until(farm.now + 10);
    }
}

/// Runs eight seeds by default. Set `REMUDA_SHARING_SEEDS=n` to run more.
#[test]
fn a_busy_pool_keeps_its_rules_under_faults_and_nobody_starves() {
    let seeds = std::env::var("REMUDA_SHARING_SEEDS").map_or(8, |seeds| seeds.parse().unwrap());
    let seen = Seen::default();
    (1..=seeds).for_each(|seed| run(seed, &seen));
    for what in ["asked", "late", "filled", "had"] {
        assert!(seen.borrow().get(what).is_some_and(|count| *count >= 10), "too rare: {what} in {:?}", seen.borrow());
    }
}
