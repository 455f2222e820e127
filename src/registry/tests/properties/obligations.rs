//! Checks that no worker is offered while it owes a cleaning, or while a declaration or an order is in force, and that
//! it becomes Available once none is.
//!
//! The test keeps its own ledger for each resource, from the commands that were accepted and the events that they
//! caused. The ledger follows the resource through restarts, renames, new agents and the removal of its worker.

mod actions;
mod ledger;

use std::collections::BTreeSet;

use remuda_harness::rng::Rng;
use remuda_harness::{Bench, moved};
use remuda_registry::command::{Bootstrap, Operation};
use remuda_registry::pool::PoolSpec;
use remuda_registry::worker::{StateKind, Worker};
use remuda_registry::{Command, Millis, Outcome, ReplicaId, Request, Token, WorkerId, limits};

use ledger::Ledger;

/// The number of seeds, unless `REMUDA_OBLIGATION_SEEDS` sets another.
const SEEDS: u64 = 100;
const STEPS: usize = 300;
const RESOURCES: usize = 3;
/// The feature level at which the registry decides exactly as release 0.4.0 does.
const LEVEL_OF_RELEASE_0_4: u32 = 6;
const POOL: &str = "db";
/// A time that exceeds each of the pool's deadlines and retention times.
const LONG_TIME: Millis = Millis::hours(50);

/// The result of a step. The error describes a violation.
type Checked<T = ()> = Result<T, String>;

#[derive(Clone, Copy, PartialEq, Eq)]
enum WorkerKind {
    Host,
    LeaseOnly,
    /// A lease-only worker that names its resource, and can therefore be renamed.
    Named,
}

/// A machine or database, which the agent lists as one worker.
struct Resource {
    number: u64,
    worker: WorkerId,
    ledger: Ledger,
    /// The former names that an operator has ordered to retire, which are not used again.
    retired_names: BTreeSet<WorkerId>,
    /// The leases that were granted for this resource, with the worker's name at the time.
    leases: Vec<(WorkerId, Token)>,
}

struct World {
    bench: Bench,
    rng: Rng,
    kind: WorkerKind,
    spec: PoolSpec,
    agent: u64,
    /// A counter for incarnations, resources and orders.
    sequence: u64,
    resources: Vec<Resource>,
    /// The kinds of commands that were accepted.
    accepted: BTreeSet<&'static str>,
}

impl World {
    fn new(seed: u64, level: u32) -> Checked<Self> {
        let mut rng = Rng::new(seed);
        let mut spec = PoolSpec { idle_check: rng.chance(300).then_some(Millis::mins(1)), ..PoolSpec::default() };
        spec.cleaning.attempts = 1 + u32::from(rng.chance(500));
        // The failure policy must not give up on a worker, which the ledger could not explain.
        spec.faults.worker_jobs = 0;
        spec.maintenance.flaps = 0;
        spec.maintenance.probation = 0;
        spec.maintenance.retries = 100;

        let kinds = [WorkerKind::Host, WorkerKind::LeaseOnly, WorkerKind::Named, WorkerKind::Named];
        let mut world = Self {
            bench: Bench { record_denied: false, ..Bench::new() },
            kind: kinds[rng.index(if level >= limits::OBLIGATIONS_LEVEL { 4 } else { 2 })],
            rng,
            spec,
            agent: 0,
            sequence: 0,
            resources: Vec::new(),
            accepted: BTreeSet::new(),
        };

        let bootstrap = Bootstrap { cluster: "test".into(), unix_ms: 1, voters: [ReplicaId(1)].into() };
        let create = Command::CreatePool { pool: POOL.into(), spec: Box::new(world.spec.clone()), actor: "".into() };
        for command in [Command::Bootstrap(bootstrap), Command::RaiseFeatureLevel { level }, create] {
            world.bench.one(command).0.expect("the setup is valid");
        }

        world.resources = (0..RESOURCES).map(|_| world.new_resource()).collect();
        world.open_session()?;
        Ok(world)
    }

    fn new_resource(&mut self) -> Resource {
        self.sequence += 1;
        let worker = WorkerId::new(POOL, format!("r{}-0", self.sequence));
        Resource {
            number: self.sequence,
            worker,
            ledger: Ledger::default(),
            retired_names: BTreeSet::new(),
            leases: Vec::new(),
        }
    }

    fn worker(&self, resource: usize) -> Option<&Worker> {
        self.bench.state.worker(&self.resources[resource].worker)
    }

    fn apply(&mut self, command: Command) -> Checked {
        self.apply_and_record(Request::unmarked(command), |_, _| {})
    }

    /// Applies a request, lets `record` update the ledgers if it was accepted, and then checks them.
    fn apply_and_record(&mut self, request: Request, record: impl FnOnce(&mut [Resource], &Outcome)) -> Checked {
        let command = request.command.clone();
        let applied = self.bench.entry(vec![request]);
        if let Ok(outcome) = &applied.results[0] {
            self.accepted.extend(crate::kinds::of(&command));
            record(&mut self.resources, outcome);
        }

        let now = self.bench.state.log_time();
        for resource in &mut self.resources {
            let id = &resource.worker;
            let describe = |violation| format!("{id} {violation} after {command:?}");

            for moved in applied.events.iter().filter_map(moved).filter(|moved| moved.worker == *id) {
                resource.ledger.observe(moved, now, &self.spec).map_err(describe)?;
                if moved.to == Some(StateKind::Busy) {
                    resource.leases.extend(moved.epoch.map(|epoch| (id.clone(), epoch)));
                }
            }
            if self.bench.state.worker(id).is_some_and(|worker| worker.state.kind() == StateKind::Available) {
                resource.ledger.check_offer().map_err(describe)?;
            }
        }
        Ok(())
    }

    /// Lets every lease end and every cleaning succeed, and checks that each worker without an entry is Available.
    fn check_recovery(&mut self) -> Checked {
        for _ in 0..6 {
            self.pass_time(LONG_TIME)?;
            self.open_session()?;
            self.pass_time(self.spec.cleaning.backoff_max)?;
            (0..RESOURCES).try_for_each(|resource| self.report_cleaning(resource, false))?;
        }

        for (index, Resource { worker, ledger, .. }) in self.resources.iter().enumerate() {
            let state = self.worker(index).map(|worker| &worker.state);
            if !ledger.needs_operator() && state.is_none_or(|state| state.kind() != StateKind::Available) {
                return Err(format!("{worker} stays {state:?} with {ledger:?}"));
            }
        }
        Ok(())
    }
}

/// Runs one seed, and returns the world at its end.
fn run(seed: u64, level: u32) -> Checked<World> {
    let mut world = World::new(seed, level)?;
    for _ in 0..STEPS {
        world.step()?;
    }
    world.check_recovery()?;

    for resource in 0..RESOURCES {
        world.operate(resource, Operation::Uncordon)?;
        world.operate(resource, Operation::Resume)?;
        let ledger = &world.resources[resource].ledger;
        if ledger.needs_operator() && !ledger.is_retired {
            return Err(format!("an operator cannot revoke {ledger:?}"));
        }
    }
    world.check_recovery()?;
    Ok(world)
}

#[test]
fn worker_is_offered_exactly_when_its_ledger_is_empty() {
    let number = |name| std::env::var(name).ok().map(|value| value.parse::<u64>().expect("the variable is a number"));
    let only_seed = number("REMUDA_SEED");
    let seeds = only_seed.map_or(1..=number("REMUDA_OBLIGATION_SEEDS").unwrap_or(SEEDS), |seed| seed..=seed);

    let mut accepted = BTreeSet::new();
    for seed in seeds.clone() {
        let mut world = run(seed, limits::FEATURE_LEVEL).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
        accepted.append(&mut world.accepted);
    }

    if seeds.count() as u64 >= SEEDS {
        let expected = "AcquireWorker AcquireWorkers CancelAcquire RenewLeases DescribeJob BeginReturn ReturnJob \
            EndLease StopJob Cordon Uncordon Drain Maintain Hold Retire Resume Release Depart OfLease ConfirmStopped \
            UpdatePool OpenSession OpenSessionWithDetails EndSession ReportProgress CompleteCleaning EndRun \
            RecheckWorker AcknowledgeRetired BeginIdleCheck RetryWorker GiveUpWorker RemoveWorker";
        let missing: Vec<_> = expected.split(' ').filter(|kind| !accepted.contains(kind)).collect();
        assert!(missing.is_empty(), "these were never accepted: {missing:?}");
    }
}

#[test]
fn rules_of_release_0_4_lose_every_kind_of_entry() {
    let mut kept = vec!["an uncleaned job", "a declaration", "an order", "a cordon"];
    for violation in (1..=SEEDS).filter_map(|seed| run(seed, LEVEL_OF_RELEASE_0_4).err()) {
        kept.retain(|entry| !violation.contains(&format!("is offered despite {entry}")));
    }
    assert!(kept.is_empty(), "these were never lost: {kept:?}");
}
