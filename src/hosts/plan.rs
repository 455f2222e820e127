//! Decides which hosts to add and drain. This is a pure function of what the cluster and the provider report, so that
//! every controller reaches the same decisions.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use remuda_wire::selector;
use remuda_wire::v1::host::State;
use remuda_wire::v1::{DrainHostRequest, Fleet, Host, HostSettings, ListHostsResponse};

use crate::duration;
use crate::retry::backoff;

/// Sets the threshold for suspecting a network outage instead of failed hosts: at least two hosts, and more than
/// `1 / MASS_SILENCE_DIVISOR` of all running hosts, are unresponsive.
const MASS_SILENCE_DIVISOR: usize = 4;
/// How long an unresponsive host is kept during a suspected network outage, as a multiple of the pool's boot timeout.
const MASS_SILENCE_TIMEOUTS: u32 = 3;
/// How long a host must be unresponsive before it is drained because the provider reports its machine as gone. The
/// delay keeps an agent restart from being mistaken for a lost machine.
const MIN_SILENCE: Duration = Duration::from_secs(30);

/// The changes that bring a pool to the right size.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    /// The number of hosts to add.
    pub(crate) add: u32,
    pub(crate) drain: Vec<DrainHostRequest>,
}

/// Decides how many hosts to add to a pool and which to drain. Each new host has `workers_per_host` workers with
/// `labels`. `lost` names the hosts whose machines the cloud provider reports as gone.
pub(crate) fn plan(
    pool: &ListHostsResponse,
    workers_per_host: u32,
    labels: &BTreeMap<String, String>,
    lost: &BTreeSet<&str>,
) -> Plan {
    let Some(fleet) = pool.fleet.as_ref().filter(|fleet| !fleet.awaits_adoption) else { return Plan::default() };
    let settings = pool.settings.unwrap_or_default();
    let mut planner = Planner { pool, settings, drains: Vec::new(), drained: BTreeSet::new() };

    planner.drain_held_hosts_without_machines(lost);
    planner.drain_faulty_hosts(lost);
    let missing_for_jobs = missing_workers(pool, labels);
    let missing_for_reserve = settings.min_idle.saturating_sub(planner.spare_workers());
    planner.drain_unneeded_hosts();

    let starting: u32 = pool.hosts.iter().filter(|host| is_starting(host)).map(|host| host.planned_workers).sum();
    let allowed = planner.allowed_starts(fleet);
    let hosts_for = |workers: u32| workers.saturating_sub(starting).div_ceil(workers_per_host).min(allowed);
    planner.make_room(hosts_for(missing_for_jobs) as usize, workers_per_host);

    let room = settings.max.saturating_sub(u32::try_from(pool.hosts.len()).unwrap_or(u32::MAX));
    Plan { add: hosts_for(missing_for_jobs.saturating_add(missing_for_reserve)).min(room), drain: planner.drains }
}

/// The working state of one scaling decision: the pool's hosts and settings, and the hosts chosen for draining so far.
struct Planner<'a> {
    pool: &'a ListHostsResponse,
    settings: HostSettings,
    drains: Vec<DrainHostRequest>,
    drained: BTreeSet<&'a str>,
}

impl<'a> Planner<'a> {
    /// Drains the held hosts whose machines are gone, because nothing is left to investigate.
    fn drain_held_hosts_without_machines(&mut self, lost: &BTreeSet<&str>) {
        for host in self.pool.hosts.iter().filter(|host| host.held && lost.contains(host.name.as_str())) {
            let can_unblock = host.blocking_workers > 0;
            if host.silent_for.is_some() && (host.state() == State::Running || has_results(host) || can_unblock) {
                let drain = self.drain(host, "its machine no longer exists, which ends the operator's hold");
                drain.keep_results = false;
                drain.machine_gone = true;
            }
        }
    }

    /// Drains the hosts that cannot run jobs. Job results are given up only with a machine that is gone, because a
    /// silent agent may come back.
    fn drain_faulty_hosts(&mut self, lost: &BTreeSet<&str>) {
        let hosts = &self.pool.hosts;
        let running = || hosts.iter().filter(|host| host.state() == State::Running);
        let silent = running().filter(|host| host.silent_for.is_some()).count();
        let is_mass_silence = silent > 1 && silent * MASS_SILENCE_DIVISOR > running().count();
        let silence_timeout = self.boot_timeout() * if is_mass_silence { MASS_SILENCE_TIMEOUTS } else { 1 };

        for host in hosts.iter().filter(|host| !host.held && (host.state() == State::Running || has_results(host))) {
            let silent_for = duration(host.silent_for);
            let has_failed_for_long = host.failing && duration(host.idle_for) >= Some(self.boot_timeout());
            if lost.contains(host.name.as_str()) && silent_for >= Some(MIN_SILENCE.min(self.boot_timeout())) {
                self.drain(host, "its machine has stopped or no longer exists").keep_results = false;
            } else if silent_for >= Some(silence_timeout) && !has_results(host) {
                self.drain(host, "its agent is silent");
            } else if host.worn_out && !awaits_inspection(host) {
                self.drain(host, "none of its workers can return to service");
            } else if has_failed_for_long && !awaits_inspection(host) {
                self.drain(host, "its workers fail their checks");
            }
        }
    }

    /// Drains the hosts that exceed `hosts.max`. Also drains idle hosts, unless they are needed for `hosts.min_idle` or
    /// still store job results or the files of a broken worker.
    fn drain_unneeded_hosts(&mut self) {
        let mut staying: Vec<&Host> = self.pool.hosts.iter().filter(|host| !self.is_leaving(host)).collect();
        let surplus = staying.len().saturating_sub(self.settings.max as usize);
        let mut spare = self.spare_workers();

        // The hosts that have been idle for longest go first, and busy ones last.
        staying.sort_by_key(|host| (host.state() == State::Running, Reverse(duration(host.idle_for))));
        for (position, host) in staying.into_iter().filter(|host| !host.held).enumerate() {
            let own_spare = if host.failing { 0 } else { spare_workers(host) };
            let is_reserve = own_spare > 0 && spare.saturating_sub(own_spare) < self.settings.min_idle;
            let is_idle = duration(host.idle_for) >= duration(self.settings.idle_timeout) && !host.awaits_checks;

            if position < surplus {
                self.drain(host, "the pool has more hosts than hosts.max");
            } else if is_idle && !is_reserve && !has_results(host) && !awaits_inspection(host) {
                self.drain(host, "idle");
            } else {
                continue;
            }
            spare = spare.saturating_sub(own_spare);
        }
    }

    /// Drains hosts so that `wanted` new ones, which waiting jobs need, fit within the pool's `hosts.max`.
    fn make_room(&mut self, wanted: usize, workers_per_host: u32) {
        let occupants = self.pool.hosts.iter().filter(|host| !self.is_about_to_go(host));
        let (mut replaceable, fixed): (Vec<&Host>, Vec<&Host>) =
            occupants.partition(|host| self.is_replaceable(host, workers_per_host));
        let places = (self.settings.max as usize).saturating_sub(fixed.len());
        if wanted == 0 || places == 0 {
            return;
        }

        // A busy host frees its place only later. Otherwise the files of a broken worker go last.
        replaceable.sort_by_key(|host| (host.workers.unwrap_or_default().busy, duration(host.inspection_kept_for)));
        replaceable.truncate((replaceable.len() + wanted).saturating_sub(places));
        for host in replaceable {
            self.drain(host, "waiting jobs need its place");
        }
    }

    /// Returns `true` if a host only waits for its machine to be deleted, and that deletion is not overdue.
    fn is_about_to_go(&self, host: &Host) -> bool {
        if host.state() == State::Deleting {
            return duration(host.state_age) < Some(self.boot_timeout());
        }
        let is_held = host.held && !self.drained.contains(host.name.as_str());
        let is_kept = is_held || has_results(host) || host.workers.unwrap_or_default().busy > 0;
        has_failed_to_start(host) || (self.is_leaving(host) && !is_kept)
    }

    /// Returns `true` if `host` may be removed to make room for a new host: it has no unread results, and is
    /// unused or has fewer usable workers than a new host.
    fn is_replaceable(&self, host: &Host, workers_per_host: u32) -> bool {
        if host.held || host.awaits_checks || has_results(host) || self.is_leaving(host) {
            return false;
        }

        let workers = host.workers.unwrap_or_default();
        let is_depleted =
            host.planned_workers.saturating_sub(host.spent_workers.max(workers.retired)) < workers_per_host;
        let is_unused = duration(host.idle_for) >= duration(self.settings.idle_timeout).min(Some(self.boot_timeout()));
        // With several jobs on the host, a drain would leave workers unused until the longest one has finished.
        host.state() == State::Running && (is_unused || (is_depleted && workers.busy + workers.cleaning <= 1))
    }

    /// Returns how many new hosts may be started now. Normally there is no limit. After a host has failed to start, new
    /// ones start one at a time, with backoff.
    fn allowed_starts(&self, fleet: &Fleet) -> u32 {
        let hosts = &self.pool.hosts;
        // The cluster counts this failure only at the drain.
        let has_uncounted_failure = hosts.iter().any(|host| host.awaits_checks && self.is_leaving(host));

        match fleet.start_failures {
            _ if has_uncounted_failure => 0,
            0 => u32::MAX,
            failures => {
                // An operator may hold a host before it has passed its checks. Back off as if that start had failed
                // too.
                let mut held = hosts.iter().filter(|host| host.held && host.awaits_checks);
                let has_waited = duration(fleet.start_error_age) >= Some(backoff(failures))
                    && held.all(|host| duration(host.state_age) >= Some(backoff(failures.saturating_add(1))));
                (has_waited && !hosts.iter().any(is_starting)).into()
            }
        }
    }

    /// Returns the number of the pool's workers that are free or about to be, and will stay in service.
    fn spare_workers(&self) -> u32 {
        let workers = self.pool.workers.unwrap_or_default();
        let unusable =
            self.pool.hosts.iter().filter(|host| self.is_leaving(host) || host.failing || host.awaits_checks);
        (workers.available + workers.cleaning).saturating_sub(unusable.map(spare_workers).sum())
    }

    fn boot_timeout(&self) -> Duration {
        duration(self.settings.boot_timeout).unwrap_or_default()
    }

    fn is_leaving(&self, host: &Host) -> bool {
        host.state() > State::Running || self.drained.contains(host.name.as_str())
    }

    fn drain(&mut self, host: &'a Host, reason: &str) -> &mut DrainHostRequest {
        self.drained.insert(&host.name);
        self.drains.push_mut(drain_request(host, reason))
    }
}

/// Returns a request that drains `host` but keeps its unread results. The controller adds the pool and the etag.
pub(crate) fn drain_request(host: &Host, reason: &str) -> DrainHostRequest {
    DrainHostRequest { host: host.name.clone(), reason: reason.to_owned(), keep_results: true, ..Default::default() }
}

/// Returns `true` if the provider has reported an error for a host that may still join.
pub(crate) fn has_failed_to_start(host: &Host) -> bool {
    host.state() == State::Starting && !host.reason.is_empty()
}

/// Returns `true` if a host's start has neither succeeded nor failed yet.
fn is_starting(host: &Host) -> bool {
    (host.state() == State::Starting && host.reason.is_empty()) || (host.awaits_checks && !host.held)
}

fn has_results(host: &Host) -> bool {
    host.results_kept_for.is_some()
}

/// Returns `true` if a host is kept so that an operator can inspect a worker that was reported broken.
fn awaits_inspection(host: &Host) -> bool {
    host.inspection_kept_for.is_some()
}

/// Returns how many more workers the waiting jobs need, counting only jobs whose selectors match `labels`.
fn missing_workers(pool: &ListHostsResponse, labels: &BTreeMap<String, String>) -> u32 {
    let labels = labels.iter().map(|(key, value)| (Arc::from(key.as_str()), Arc::from(value.as_str()))).collect();
    let matching = pool.shortages.iter().filter(|it| selector::parse(&it.selector).is_ok_and(|it| it.matches(&labels)));
    matching.map(|shortage| shortage.workers).fold(0, u32::saturating_add)
}

/// Returns the number of a host's workers that are free or about to be.
fn spare_workers(host: &Host) -> u32 {
    host.workers.map_or(0, |workers| workers.available + workers.cleaning)
}

#[cfg(test)]
pub(crate) mod tests;
