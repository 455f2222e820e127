//! A deterministic simulation of the registry, its reconciler (`due`) and the agents' state machines, with a faulty
//! network and failing processes.
//!
//! The simulation uses one thread, one event queue and no real clock, so a seed determines everything. Each run has
//! these phases:
//!
//! 1. Safety: messages are lost, delayed and duplicated, leaders are deposed or partitioned, replicas lag and restart,
//!    agents crash at any point, hosts reboot, and clients die or pause.
//! 2. Liveness: the faults stop and the clients continue.
//! 3. The clients stop, 25 hours pass so that all old records expire, and the clients briefly start again.
//!
//! At the end, every worker must be in a stable state. The checkers in `remuda_tests::guarantees` verify the whole
//! history of every seed.
//!
//! Set `REMUDA_SEED=n` to run one seed, or `REMUDA_SEEDS=n` to run that many seeds. `REMUDA_SHARED_SEEDS=n` overrides
//! that number for the test of a shared pool.
//!
//! # Invariants
//! * The same seed produces the same history.
//! * Every deliberately injected bug is detected.

mod agent;
mod client;
mod cluster;
mod faults;
mod given_settings;
mod guests;
mod operators;
mod pool_settings;
mod record;
mod recovery;
mod return_timeouts;
mod rules;
mod sharing;
mod watcher;
mod world;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use faults::Faults;
use remuda_registry::worker::{Cause, Worker, WorkerState};
use remuda_tests::guarantees::history::{Ending, History};
use remuda_tests::guarantees::{Verdict, honest_answer, in_turn, judge, recovers};
use rules::InjectedBug;
use world::{Phase, World};

/// The number of seeds to run by default.
const SEEDS: u64 = 200;
/// The length of the safety phase, in simulated milliseconds.
const SAFETY_MS: u64 = 90_000;
/// How long clients keep working after the faults have stopped.
const LIVENESS_MS: u64 = 60_000;
/// The time that the system gets to settle after clients stop. It covers the longest lease, its grace period and a
/// cleaning.
const QUIET_MS: u64 = 75_000;
/// The length of the idle period. It exceeds the retention of every record except workers and pools.
const IDLE_PERIOD_MS: u64 = 25 * 60 * 60 * 1_000;
/// How long clients work again after the idle period.
const AFTER_IDLE_MS: u64 = 12_000;
/// The longest time that an idle check takes when there are no faults.
const IDLE_CHECK_MS: u64 = 10_000;
/// The minimum number of messages that must be delivered in each seed.
const MIN_DELIVERED: u64 = 2_000;
/// The minimum number of leader changes in each seed, and also of agent crashes.
const MIN_FAILOVERS_AND_CRASHES: u64 = 5;

/// Counters by name.
type Counts = BTreeMap<&'static str, u64>;
/// The totals over all seeds: faults, checks made per guarantee, and accepted commands.
type Totals = (Faults, Counts, Counts);

/// The result of simulating one seed.
struct Run {
    history: History,
    verdicts: Vec<Verdict>,
    faults: Faults,
    /// The number of accepted commands, by command name.
    done: Counts,
    trace: Option<u64>,
    /// The number of leases that were granted after the faults had stopped.
    grants_after_faults: u64,
    /// A description of each lease that was wrongly granted to a job with a blocked key.
    granted_fenced: Vec<String>,
}

/// Simulates one seed through all phases, optionally with an injected bug, and checks its history.
fn run(seed: u64, injected_bug: Option<InjectedBug>) -> Run {
    run_world(World::new(seed, injected_bug))
}

/// Runs a world through all phases, and checks its history.
fn run_world(mut world: World) -> Run {
    world.run(SAFETY_MS);
    while world.faults.leader_changes < MIN_FAILOVERS_AND_CRASHES {
        world.depose();
        let later = world.now + 3_000;
        world.run(later);
    }
    while world.faults.agent_crashes < MIN_FAILOVERS_AND_CRASHES {
        for agent in 0..world::AGENTS {
            world.crash(agent, false);
        }
        let later = world.now + 10_000;
        world.run(later);
    }
    world.phase = Phase::Liveness;
    let safe = world.now;
    let grants = world.faults.grants;
    world.run(safe + LIVENESS_MS);
    let grants_after_faults = world.faults.grants - grants;
    world.phase = Phase::Quiet;
    world.run(safe + LIVENESS_MS + QUIET_MS);
    assert!(world.cluster.has_leader(), "there is no leader though nothing fails");
    let recovered = recovers::judge(&world.observe_recovery());
    world.skip_time(IDLE_PERIOD_MS);
    world.phase = Phase::Liveness;
    let after_idle = world.now;
    world.restart_watcher(0);
    world.run(after_idle + AFTER_IDLE_MS);
    world.phase = Phase::Quiet;
    world.run(after_idle + AFTER_IDLE_MS + QUIET_MS);
    world.finish_checks();
    assert!(world.cluster.has_leader(), "there is no leader though nothing fails");
    world.catch_up();
    for watcher in 0..world.watchers.len() {
        world.deliver_events(watcher);
    }
    record_endings(&mut world);
    let done = std::mem::take(&mut world.record.done);
    let granted_fenced = std::mem::take(&mut world.record.granted_fenced);
    let mut history = std::mem::take(&mut world.record.history);
    history.watches = world.watchers.drain(..).map(|watcher| watcher.watch).collect();
    let mut verdicts = judge(&history);
    verdicts.push(recovered);
    verdicts.extend(world.shared.then(|| in_turn::judge(&history.events)));
    world.faults.answers_while_cut = honest_answer::answers_while_cut(&history).len() as u64;
    Run { history, verdicts, done, faults: world.faults, trace: world.trace, grants_after_faults, granted_fenced }
}

impl World {
    /// Runs until no worker is in an idle check. Idle checks recur forever, but each one is short.
    fn finish_checks(&mut self) {
        let latest = self.now + IDLE_CHECK_MS;
        let checked = |world: &Self| {
            let cleaning = world.cluster.newest().workers().filter_map(Worker::cleaning);
            cleaning.into_iter().any(|cleaning| cleaning.cause == Cause::IdleCheck)
        };
        while checked(self) && self.now < latest {
            let later = self.now + 100;
            self.run(later);
        }
    }
}

/// Records the final state of each worker in the history.
fn record_endings(world: &mut World) {
    let state = world.cluster.newest();
    state.check().expect("the state keeps its invariants");
    for worker in state.workers() {
        let holder_alive = match &worker.state {
            WorkerState::Busy(lease) => world.clients.iter().any(|client| client.holds(&worker.id, lease.epoch)),
            _ => false,
        };
        world.record.history.endings.push(Ending {
            worker: worker.id.to_string(),
            state: Some(record::condition(worker.state.kind())),
            cordoned: worker.cordon.is_some(),
            agent_alive: world.agents[World::host_of(&worker.id)].up,
            holder_alive,
        });
    }
}

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap())
}

fn seeds() -> Vec<u64> {
    match env_number("REMUDA_SEED") {
        Some(seed) => vec![seed],
        None => (1..=env_number("REMUDA_SEEDS").unwrap_or(SEEDS)).collect(),
    }
}

/// Simulates one seed, adds its counts to `totals` and returns a message for each failure.
fn failures(seed: u64, totals: &Mutex<Totals>) -> Vec<String> {
    let run = match catch_unwind(AssertUnwindSafe(|| run(seed, None))) {
        Ok(run) => run,
        Err(_) => return vec![format!("seed {seed}: panicked, see above")],
    };
    let mut found: Vec<String> = run.granted_fenced.iter().map(|text| format!("seed {seed}: {text}")).collect();
    for verdict in &run.verdicts {
        found.extend(verdict.violations.iter().map(|text| format!("seed {seed}: {}: {text}", verdict.promise)));
        if verdict.judged == 0 {
            found.push(format!("seed {seed}: {} judged nothing", verdict.promise));
        }
    }
    let enough = [
        ("messages", run.faults.delivered, MIN_DELIVERED),
        ("leader changes", run.faults.leader_changes, MIN_FAILOVERS_AND_CRASHES),
        ("agent crashes", run.faults.agent_crashes, MIN_FAILOVERS_AND_CRASHES),
        ("grants after the faults", run.grants_after_faults, 10),
    ];
    for (what, count, least) in enough {
        if count < least {
            found.push(format!("seed {seed}: only {count} {what}, expected at least {least}"));
        }
    }
    let mut totals = totals.lock().expect("no thread panics while it holds the lock");
    totals.0.add(&run.faults);
    for verdict in &run.verdicts {
        *totals.1.entry(verdict.promise).or_default() += verdict.judged;
    }
    for (name, count) in run.done {
        *totals.2.entry(name).or_default() += count;
    }
    found
}

#[test]
fn every_promise_holds_under_every_seed() {
    let seeds = seeds();
    let next = AtomicU64::new(0);
    let totals = Mutex::default();
    let found = Mutex::new(Vec::new());
    let threads = std::thread::available_parallelism().map_or(1, std::num::NonZero::get).min(8);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(seed) = seeds.get(usize::try_from(next.fetch_add(1, Ordering::Relaxed)).unwrap()) {
                    let failures = failures(*seed, &totals);
                    found.lock().expect("no thread panics while it holds the lock").extend(failures);
                }
            });
        }
    });
    let (faults, judged, done) = totals.into_inner().expect("no thread panicked");
    println!("{} seeds: {faults:?}\njudged: {judged:?}\ndone: {done:?}", seeds.len());
    let mut found = found.into_inner().expect("no thread panicked");
    found.extend(faults.ineffective(seeds.len() as u64));
    found.extend(faults::commands_below_minimum(&done, seeds.len() as u64));
    let shown = found.iter().take(20).cloned().collect::<Vec<_>>().join("\n");
    assert!(found.is_empty(), "{} violations; REMUDA_SEED=n runs one seed alone:\n{shown}", found.len());
}

#[test]
fn every_promise_holds_in_a_shared_pool() {
    let totals = Mutex::default();
    let count = env_number("REMUDA_SHARED_SEEDS").or_else(|| env_number("REMUDA_SEEDS"));
    let seeds = count.map_or(sharing::SEEDS, |count| sharing::SEEDS.start..sharing::SEEDS.start + count);
    let found: Vec<_> = seeds.clone().flat_map(|seed| failures(seed, &totals)).collect();
    let (_, judged, done) = totals.into_inner().expect("no thread panicked");
    let asked = done.get("AskToMakeWay").copied().unwrap_or(0);
    println!("{} facts judged by in_turn, {asked} times asked to make way", judged["in_turn"]);
    assert!(found.is_empty(), "REMUDA_SEED=n runs one seed alone:\n{}", found.join("\n"));
    assert!(asked >= seeds.count() as u64 / 4, "jobs were preempted only {asked} times");
}

#[test]
fn same_seed_produces_the_same_history() {
    for seed in [1, 2, 3] {
        let first = run_world(World::new(seed, None).traced());
        let second = run_world(World::new(seed, None).traced());
        assert_ne!(first.trace, World::new(seed, None).traced().trace, "seed {seed}: nothing was traced");
        assert_eq!((first.trace, first.faults), (second.trace, second.faults), "seed {seed}");
        assert!(first.history == second.history, "seed {seed}: the two runs have different histories");
    }
}
