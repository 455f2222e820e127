//! The inputs of a simulation: a pool, its jobs and its faults.

use std::ops::Range;

use remuda_harness::rng::Rng;
use remuda_registry::Millis;
use remuda_registry::pool::PoolSpec;
use remuda_registry::sharing::Limit;
use remuda_wire::selector;

use crate::results::{Fetch, UNCONFIRMED_GRACE};

pub(crate) const MINUTE: u64 = 60;
pub(crate) const HOUR: u64 = 60 * MINUTE;
/// A selector that the simulated hosts do not match.
pub(crate) const UNMATCHED: &str = "gpu=yes";

#[derive(Debug, Clone)]
pub(crate) struct Job {
    pub(crate) arrives_at: u64,
    pub(crate) length: u64,
    pub(crate) workers: u32,
    pub(crate) selector: &'static str,
    /// Whether the pool's limit applies to the job.
    pub(crate) is_limited: bool,
    /// For a detached job, how long after its end someone reads its result.
    pub(crate) read_after: Option<u64>,
    pub(crate) fetch: Fetch,
}

impl Job {
    pub(crate) fn new(arrives_at: u64, length: u64) -> Self {
        Self {
            arrives_at,
            length,
            workers: 1,
            selector: "",
            is_limited: false,
            read_after: None,
            fetch: Fetch::default(),
        }
    }
}

/// Something that is wrong for a period of time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// A creation beyond this many machines fails, and leaves resources that are not listed.
    Quota(usize),
    /// New machines never join.
    ImageDoesNotBoot,
    /// New machines join, and never pass their checks.
    ImageIsUnhealthy,
    /// New machines get the status `error`.
    MachinesFail,
    /// Creations succeed, but return an error.
    LostResponses,
    /// This share of the machines, in thousandths, is damaged when the period begins.
    Damage(Damage, u64),
    /// All checks fail.
    FailingChecks,
    EmptyListings,
    PartialListings,
    FailingListings,
    FailingDeletions,
    /// Controllers are restarted and paused, and their calls are delayed.
    UnstableControllers,
    /// An operator holds this share of the hosts, in thousandths, that run when the period begins.
    Hold(Hold, u64),
}

/// An action that an operator takes on one worker in order to investigate its host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Hold {
    Cordon,
    Maintenance,
    /// The operator also drains the host, which has to wait for the worker.
    MaintenanceAndDrain,
    /// A cordon on a host whose drain is waiting for a job.
    CordonDuringDrain,
}

/// A permanent fault of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Damage {
    Reclaimed,
    Stopped,
    Failed,
    /// The machine is silent, but is listed as running.
    Hung,
    DiskFull,
    /// The agent gives up its workers, as it does before it stops.
    Departed,
}

#[derive(Clone)]
pub(crate) struct Scenario {
    pub(crate) seed: u64,
    pub(crate) spec: PoolSpec,
    pub(crate) workers_per_host: u32,
    pub(crate) boot_time: u64,
    /// The step of the clock, which is also the controllers' interval and the duration of a cleaning.
    pub(crate) step: u64,
    pub(crate) controllers: usize,
    /// The jobs in the order of their arrival.
    pub(crate) jobs: Vec<Job>,
    pub(crate) faults: Vec<(Fault, Range<u64>)>,
}

impl Scenario {
    /// Creates a scenario with the default settings for hosts, and without faults.
    pub(crate) fn new(max_hosts: u32, jobs: impl IntoIterator<Item = Job>) -> Self {
        let mut spec = PoolSpec::default();
        spec.hosts.max = max_hosts;
        // Simulated holders renew only once.
        spec.lease.ttl = spec.lease.max;

        let mut jobs: Vec<Job> = jobs.into_iter().collect();
        jobs.sort_by_key(|job| job.arrives_at);
        Self { seed: 0, spec, workers_per_host: 1, boot_time: 90, step: 5, controllers: 1, jobs, faults: Vec::new() }
    }

    pub(crate) fn random(seed: u64) -> Self {
        let rng = &mut Rng::new(seed);
        let mut scenario = Self::new(one_of(rng, &[1, 2, 3, 5, 8, 12]), random_jobs(rng));
        scenario.seed = seed;
        scenario.workers_per_host = one_of(rng, &[1, 1, 2, 4]);
        scenario.boot_time = 10 + rng.below(100);
        scenario.controllers = 1 + rng.index(2);
        scenario.faults = random_faults(rng);
        scenario.set_limit(one_of(rng, &[1, 1, 2, 4]));

        let spec = &mut scenario.spec;
        spec.hosts.min_idle = one_of(rng, &[0, 0, 0, 1, 3]);
        spec.hosts.idle_timeout = Millis::secs(one_of(rng, &[1, 40, 180, 600]));
        spec.hosts.boot_timeout = Millis::mins(one_of(rng, &[3, 5, 10]));
        spec.hosts.max_wait = Millis::secs(one_of(rng, &[0, 30, 300]));
        spec.hosts.keep_results = Millis::mins(one_of(rng, &[0, 20, 90]));
        spec.maintenance.retries = one_of(rng, &[0, spec.maintenance.retries]);
        spec.reuse.max_uses = one_of(rng, &[None, None, None, Some(1), Some(7)]);
        spec.reuse.max_age = rng.chance(150).then_some(Millis::mins(40));
        spec.idle_check = rng.chance(200).then_some(Millis::mins(2));

        scenario.faults.extend(random_holds(rng));
        for job in &mut scenario.jobs {
            job.fetch = random_fetch(rng);
        }
        if rng.chance(500) {
            scenario.spec.retention.lost = Millis::mins(5);
        }
        scenario
    }

    pub(crate) fn set_limit(&mut self, workers: u32) {
        let jobs = selector::parse("limited=true").unwrap();
        self.spec.placement.sharing.limits = vec![Limit { jobs, each: None, workers }];
    }

    /// Returns the number of workers that the limited jobs may hold at once.
    pub(crate) fn limit(&self) -> u32 {
        self.spec.placement.sharing.limits.first().map_or(u32::MAX, |limit| limit.workers)
    }

    /// Returns `true` if the pool could serve the job at its maximum size.
    pub(crate) fn can_serve(&self, job: &Job) -> bool {
        job.selector != UNMATCHED
            && job.workers <= self.spec.hosts.max * self.workers_per_host
            && (!job.is_limited || job.workers <= self.limit())
    }

    pub(crate) fn faults_at(&self, now: u64) -> impl Iterator<Item = Fault> {
        self.faults.iter().filter(move |(_, period)| period.contains(&now)).map(|(fault, _)| *fault)
    }

    pub(crate) fn has(&self, fault: Fault, now: u64) -> bool {
        self.faults_at(now).any(|active| active == fault)
    }

    pub(crate) fn describe(&self) -> String {
        let Self { spec, workers_per_host, faults, .. } = self;
        format!("{:?}\n{:?}\n{workers_per_host} workers, limit {}\n{faults:?}", spec.hosts, spec.reuse, self.limit())
    }
}

fn one_of<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    *rng.pick(choices).unwrap()
}

/// Draws a few bursts in the first hour, and a trickle that outlasts them and the faults.
fn random_jobs(rng: &mut Rng) -> Vec<Job> {
    let mut arrivals = Vec::new();
    for _ in 0..=rng.below(3) {
        arrivals.extend(std::iter::repeat_n(rng.below(HOUR), 2 + rng.index(14)));
    }
    arrivals.extend((0..one_of(rng, &[5, 30, 100])).map(|_| rng.below(2 * HOUR)));

    let longest = one_of(rng, &[10, MINUTE, 5 * MINUTE]);
    let limited_share = one_of(rng, &[0, 300, 1_000]);
    let large_share = one_of(rng, &[0, 100]);
    let detached_share = one_of(rng, &[0, 50, 300]);
    let draw = |arrives_at| Job {
        arrives_at,
        length: 1 + rng.below(longest),
        workers: if rng.chance(large_share) { one_of(rng, &[2, 3, 4, 9]) } else { 1 },
        selector: if rng.chance(30) { UNMATCHED } else { one_of(rng, &["", "", "os=linux"]) },
        is_limited: rng.chance(limited_share),
        read_after: rng.chance(detached_share).then(|| rng.below(2 * HOUR)),
        fetch: Fetch::default(),
    };
    arrivals.into_iter().map(draw).collect()
}

/// Draws at most one long fault of new machines, and short ones that may overlap with it.
fn random_faults(rng: &mut Rng) -> Vec<(Fault, Range<u64>)> {
    use Fault::*;

    let mut faults = Vec::new();
    if rng.chance(500) {
        let fault = one_of(rng, &[Quota(0), Quota(2), ImageDoesNotBoot, ImageIsUnhealthy, MachinesFail]);
        faults.push((fault, rng.below(20 * MINUTE)..30 * MINUTE + rng.below(50 * MINUTE)));
    }
    for _ in 0..rng.below(5) {
        let start = rng.below(HOUR);
        if rng.chance(450) {
            faults.push((random_damage(rng), start..start));
        } else {
            let others = [LostResponses, EmptyListings, PartialListings, FailingListings, FailingDeletions];
            let fault = if rng.chance(250) { UnstableControllers } else { one_of(rng, &others) };
            faults.push((fault, start..start + rng.below(8 * MINUTE)));
        }
    }
    faults
}

fn random_damage(rng: &mut Rng) -> Fault {
    let damage = one_of(rng, &[Damage::Reclaimed, Damage::Stopped, Damage::Hung, Damage::DiskFull]);
    Fault::Damage(damage, one_of(rng, &[400, 1_000]))
}

/// Draws up to two holds. Machines are often damaged during one.
fn random_holds(rng: &mut Rng) -> Vec<(Fault, Range<u64>)> {
    let mut faults = Vec::new();
    for _ in 0..rng.below(3) {
        let hold = one_of(rng, &[Hold::Cordon, Hold::Maintenance, Hold::MaintenanceAndDrain]);
        let start = rng.below(HOUR);
        let length = MINUTE + rng.below(30 * MINUTE);
        faults.push((Fault::Hold(hold, one_of(rng, &[400, 1_000])), start..start + length));

        if rng.chance(700) {
            let damaged_at = start + rng.below(length);
            faults.push((random_damage(rng), damaged_at..damaged_at));
        }
    }
    faults
}

fn random_fetch(rng: &mut Rng) -> Fetch {
    let is_unconfirmed = rng.chance(250);
    let longest_delay = if is_unconfirmed { UNCONFIRMED_GRACE } else { 2 * HOUR };
    Fetch { retry_after: rng.chance(300).then(|| rng.below(longest_delay)), is_unconfirmed }
}
