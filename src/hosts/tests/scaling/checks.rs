//! The rules that every simulation must keep. They are derived from the scenario, the jobs and the cloud, and use none
//! of the figures on which the controller decides.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use remuda_registry::host::HostState;
use remuda_registry::worker::{Cause, Worker};

use crate::controller::MAX_STALL;
use crate::scenario::{Damage, Fault, Hold, MINUTE, Scenario};
use crate::world::World;

/// The time for the heartbeats, listings and calls between a cause and its effect.
const REACTION_TIME: u64 = 3 * MINUTE;
/// The first and the longest delay after failures, as the guide states them.
const MIN_BACKOFF: u64 = 5;
const MAX_BACKOFF: u64 = 5 * MINUTE;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Violation {
    /// No job has run for a long time, although the pool could serve one that waits.
    JobNotServed,
    /// There are more machines than the recent jobs, the reserve and the unread results need.
    TooManyMachines,
    /// The pool ends with fewer working machines than the reserve needs.
    ReserveMissing,
    /// An unread result was deleted early.
    ResultDeleted,
    /// Machines that cannot work are bought without growing delays.
    NoBackoff,
    /// Machines that cannot work are bought without an entry in `remuda needs`.
    FailureNotReported,
    /// `remuda needs` still has an entry long after the last fault.
    FalseAlarm,
    NameUsedTwice,
    DeletedUnderLease,
    /// A machine without a host, or a part of one, remains at the end.
    Leak,
    /// A host whose machine is gone still has its place at the end.
    HostWithoutMachine,
    /// A host was given up although an operator holds it and its machine exists.
    HoldIgnored,
    /// A drain waits for an operator without an entry in `remuda needs`.
    BlockedDrainNotReported,
}

/// The purchases during a fault that lets no host start.
struct FutilePurchases {
    first_at: u64,
    latest_at: u64,
    required_delay: u64,
    was_reported: bool,
}

#[derive(Default)]
pub(crate) struct Checker {
    boot_timeout: u64,
    keep_results: u64,
    /// How long a job can justify a machine: it boots, gets one of the longest jobs, and then idles.
    demand_window: u64,
    /// The decreasing peaks of the demand for workers within that window, each with its time.
    demand_peaks: VecDeque<(u64, u32)>,
    /// The latest time at which each machine had a result to keep.
    kept_result_at: BTreeMap<String, u64>,
    names: BTreeSet<String>,
    /// The held hosts that the controller has given up.
    given_up: BTreeSet<String>,
    futile: Option<FutilePurchases>,
    last_progress_at: u64,
    last_right_size_at: u64,
    last_full_reserve_at: u64,
    last_activity_at: u64,
}

impl Checker {
    pub(crate) fn new(scenario: &Scenario) -> Self {
        let rules = scenario.spec.hosts;
        let longest_job = scenario.jobs.iter().map(|job| job.length).max().unwrap_or(0);
        Self {
            boot_timeout: rules.boot_timeout.0 / 1_000,
            keep_results: rules.keep_results.0 / 1_000,
            demand_window: scenario.boot_time + longest_job + rules.idle_timeout.0 / 1_000,
            ..Self::default()
        }
    }

    pub(crate) fn check_step(&mut self, world: &World<'_>) -> Result<(), Violation> {
        let now = world.cluster.now;
        let mut faults = world.scenario.faults.iter();
        let is_recovering =
            faults.any(|(fault, period)| (period.start..period.end + self.recovery_time(*fault)).contains(&now));
        if is_recovering || !world.jobs.are_done(world.scenario) || !self.kept_result_at.is_empty() {
            self.last_activity_at = now;
        }

        self.check_safety(world)?;
        self.check_holds(world)?;
        self.check_results(world)?;
        self.check_backoff(world)?;
        self.check_progress(world, is_recovering)?;
        self.check_size(world, is_recovering)
    }

    /// Returns `true` once every idle machine and every report of a failure should be gone.
    pub(crate) fn has_settled(&self, world: &World<'_>) -> bool {
        let last_fault = world.scenario.faults.iter().map(|(_, period)| period.end).max().unwrap_or(0);
        let quiet_time = self.demand_window.max(self.boot_timeout + 10 * MINUTE) + 2 * REACTION_TIME;
        world.cluster.now > self.last_activity_at.max(last_fault) + quiet_time
    }

    pub(crate) fn check_end(&self, world: &World<'_>) -> Result<(), Violation> {
        let World { cluster, cloud, .. } = world;
        cluster.state.check().unwrap();

        let has_host = |name: &String| cluster.state.hosts_of(&cluster.pool).any(|(host, _)| **host == **name);
        require(cloud.leftovers.is_empty() && cloud.machines.keys().all(has_host), Violation::Leak)?;
        let mut joined = cluster
            .state
            .hosts_of(&cluster.pool)
            .filter(|(_, host)| matches!(host.state, HostState::Running | HostState::Draining));
        require(joined.all(|(name, _)| cloud.machines.contains_key(&**name)), Violation::HostWithoutMachine)?;
        require(cluster.now <= self.last_full_reserve_at + REACTION_TIME, Violation::ReserveMissing)?;
        require(!cluster.reports_failing_hosts(), Violation::FalseAlarm)
    }

    /// Returns how long after its end a fault may still affect the pool.
    fn recovery_time(&self, fault: Fault) -> u64 {
        match fault {
            Fault::Damage(Damage::Hung, _) => 3 * self.boot_timeout + MAX_BACKOFF,
            _ => self.boot_timeout + MAX_BACKOFF + MAX_STALL,
        }
    }

    fn check_safety(&mut self, world: &World<'_>) -> Result<(), Violation> {
        for name in &world.cloud.requested {
            require(self.names.insert(name.clone()), Violation::NameUsedTwice)?;
        }
        for (name, _) in &world.cloud.deleted {
            let agent = name.as_str().into();
            let is_leased = world.cluster.state.workers_of(&agent).any(|worker| worker.lease().is_some());
            require(!is_leased, Violation::DeletedUnderLease)?;
        }
        Ok(())
    }

    fn check_holds(&mut self, world: &World<'_>) -> Result<(), Violation> {
        let World { scenario, cluster, cloud, operator, .. } = world;
        let omits_machines = |fault| matches!(fault, Fault::EmptyListings | Fault::PartialListings);
        let omissions = || scenario.faults.iter().filter(|(fault, _)| omits_machines(*fault)).map(|(_, period)| period);
        let has_long_omission = omissions().any(|period| period.start + self.boot_timeout <= cluster.now)
            && omissions().any(|period| (period.start..period.end + MAX_STALL).contains(&cluster.now));

        for (name, investigation) in &operator.investigations {
            let is_drained = matches!(investigation.hold, Hold::MaintenanceAndDrain | Hold::CordonDuringDrain);
            let expected = if is_drained { HostState::Draining } else { HostState::Running };

            if cluster.host_state(name) == Some(expected) {
                require(!is_drained || cluster.reports_failing_hosts(), Violation::BlockedDrainNotReported)?;
            } else if self.given_up.insert(name.clone()) {
                // Nobody can know that a machine exists if it is silent, and its provider keeps omitting it.
                let is_silent = cloud.machines.get(name).is_some_and(|machine| !machine.is_responsive());
                require(is_silent && has_long_omission, Violation::HoldIgnored)?;
            }
        }
        Ok(())
    }

    fn check_results(&mut self, world: &World<'_>) -> Result<(), Violation> {
        let World { cluster, cloud, .. } = world;
        let now = cluster.now;

        self.kept_result_at.retain(|_, at| now < *at + REACTION_TIME);
        for (name, machine) in &cloud.machines {
            let unexpired = || machine.results.values().filter(|result| now < result.ended_at + self.keep_results);
            if !machine.is_responsive() {
                // Nobody can read the results of a machine that hangs or is down, but it may come back.
                if machine.damage != Some(Damage::Reclaimed) && unexpired().next().is_some() {
                    self.kept_result_at.insert(name.clone(), now);
                }
                continue;
            }

            if unexpired().any(|result| now < result.dispensable_at()) {
                self.kept_result_at.insert(name.clone(), now);
            }
            if !unexpired().any(|result| now < result.stored_at()) {
                continue;
            }

            // A result is lost as soon as its host is given up, however long the deletion takes.
            let (_, host) = cluster.state.hosts_of(&cluster.pool).find(|(host, _)| ***host == **name).unzip();
            if host.is_some_and(|host| host.state == HostState::Deleting && host.since == cluster.state.log_time()) {
                return Err(Violation::ResultDeleted);
            }
        }
        Ok(())
    }

    fn check_backoff(&mut self, world: &World<'_>) -> Result<(), Violation> {
        use Fault::{ImageDoesNotBoot, ImageIsUnhealthy, MachinesFail, Quota};

        let now = world.cluster.now;
        let stops_all_starts = |fault| matches!(fault, Quota(0) | ImageDoesNotBoot | ImageIsUnhealthy | MachinesFail);
        if !world.scenario.faults_at(now).any(stops_all_starts) {
            self.futile = None;
            return Ok(());
        }
        if let Some(futile) = &mut self.futile {
            futile.was_reported = futile.was_reported || world.cluster.reports_failing_hosts();
        }

        for _ in &world.cloud.requested {
            let first =
                FutilePurchases { first_at: now, latest_at: now, required_delay: MIN_BACKOFF, was_reported: false };
            let futile = self.futile.get_or_insert(first);
            // Until the first host's time is up, nobody may know that it has failed.
            if now > futile.first_at + world.scenario.boot_time + self.boot_timeout + REACTION_TIME {
                require(futile.was_reported, Violation::FailureNotReported)?;
                require(now >= futile.latest_at + futile.required_delay, Violation::NoBackoff)?;
                futile.required_delay = MAX_BACKOFF.min(2 * futile.required_delay);
            }
            futile.latest_at = now;
        }
        Ok(())
    }

    fn check_progress(&mut self, world: &World<'_>, is_recovering: bool) -> Result<(), Violation> {
        let now = world.cluster.now;
        let is_full =
            world.cluster.state.hosts_of(&world.cluster.pool).count() >= world.scenario.spec.hosts.max as usize;
        let awaits_reader = is_full && !self.kept_result_at.is_empty();
        if is_recovering || awaits_reader || world.jobs.waiting.is_empty() || !world.jobs.running.is_empty() {
            self.last_progress_at = now;
        }
        // After a failure, one host has to start before the others.
        require(now <= self.last_progress_at + 2 * world.scenario.boot_time + REACTION_TIME, Violation::JobNotServed)
    }

    fn check_size(&mut self, world: &World<'_>, is_recovering: bool) -> Result<(), Violation> {
        let World { scenario, cluster, cloud, .. } = world;
        let rules = scenario.spec.hosts;
        let now = cluster.now;

        // A host may be down to one worker if its workers wear out.
        let usable = if scenario.spec.reuse.max_uses.is_some() { 1 } else { scenario.workers_per_host };
        let needed = (self.peak_demand(world) + rules.min_idle).div_ceil(usable) as usize;
        let without_results = cloud.machines.keys().filter(|name| !self.kept_result_at.contains_key(*name)).count();
        if is_recovering || (without_results <= needed && cloud.machines.len() <= rules.max as usize) {
            self.last_right_size_at = now;
        }

        let working = cloud.machines.values().filter(|machine| machine.is_responsive()).count();
        if working >= rules.min_idle.div_ceil(scenario.workers_per_host).min(rules.max) as usize {
            self.last_full_reserve_at = now;
        }
        require(now <= self.last_right_size_at + REACTION_TIME, Violation::TooManyMachines)
    }

    /// Records how many workers the jobs could use now, and returns the highest such number in the window.
    fn peak_demand(&mut self, world: &World<'_>) -> u32 {
        let World { scenario, cluster, jobs, .. } = world;
        let workers = |is_limited| {
            let live = jobs.waiting.iter().chain(&jobs.running).map(|job| &scenario.jobs[*job]);
            live.filter(|job| job.is_limited == is_limited).map(|job| job.workers).sum::<u32>()
        };
        // A limit admits the next job while the previous one's worker is still being cleaned.
        let is_occupied = |worker: &&Worker| {
            worker.lease().is_some() || worker.cleaning().is_some_and(|run| run.cause == Cause::Returned)
        };
        let occupied = cluster.state.workers().filter(is_occupied).count() as u32;
        let demand = occupied.max(workers(false) + workers(true).min(scenario.limit()));

        self.demand_peaks.retain(|(at, peak)| *peak > demand && cluster.now <= at + self.demand_window);
        self.demand_peaks.push_back((cluster.now, demand));
        self.demand_peaks[0].1
    }
}

fn require(holds: bool, violation: Violation) -> Result<(), Violation> {
    if holds { Ok(()) } else { Err(violation) }
}
