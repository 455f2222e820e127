//! Compares the cloud provider's machine lists with the cluster's hosts over time, to detect machines that have been
//! lost and lists that are incomplete.
//!
//! Neither silence nor a listing is proof on its own: networks fail, and some providers print an empty list when their
//! cloud returns an error. A machine is lost when both agree.
//!
//! An operator's hold or an unread result protects a machine for as long as it exists, even if it is stopped. It is
//! lost only once every listing has lacked it for the pool's boot timeout, unless they also did while its agent ran.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use remuda_wire::v1::host::State;
use remuda_wire::v1::{Host, ListHostsResponse};

use crate::diagnosis::summarize;
use crate::duration;
use crate::machine::{Machine, Status};

/// The number of consecutive machine lists from the provider that must show a problem before it is believed. A single
/// list may be out of date.
const LISTINGS_TO_CONFIRM: u32 = 2;

/// The time within which the cluster notices that a deleted machine's agent is gone.
const MAX_DISCONNECT_DELAY: Duration = Duration::from_secs(60);

/// Maps a host's name to the number of consecutive machine lists in which a condition held, such as its machine being
/// absent.
type Streaks = BTreeMap<String, u32>;

/// The discrepancies between a pool's hosts and the cloud provider's recent lists of machines.
#[derive(Debug, Default)]
pub(crate) struct Inventory {
    /// The hosts whose agents are unresponsive, and whose machines the provider does not list as running.
    down: Streaks,
    /// The hosts in `down` whose machines do not exist, each with the time of the first listing that said so.
    absent_since: BTreeMap<String, Duration>,
    /// The time of the latest listing.
    listed_at: Duration,
    /// The hosts whose agents are connected although the provider does not list their machines.
    omitted: Streaks,
    /// The first and last time at which each host was in `omitted`, unless the provider has listed it since.
    omitted_during: BTreeMap<String, (Duration, Duration)>,
    /// A machine in the provider's list whose name does not have the format that Remuda gives to the hosts that it
    /// creates.
    unknown: Option<Machine>,
}

impl Inventory {
    pub(crate) fn observe(&mut self, now: Duration, machines: &[Machine], pool: &ListHostsResponse) {
        let listed: BTreeSet<&str> = machines.iter().map(|machine| machine.name.as_str()).collect();
        let alive = machines.iter().filter(|machine| machine.status == Status::Alive);
        let alive: BTreeSet<&str> = alive.map(|machine| machine.name.as_str()).collect();
        let is_listed = |host: &Host| listed.contains(host.name.as_str());

        self.omitted = extend_streaks(&self.omitted, pool, |host| host.silent_for.is_none() && !is_listed(host));
        self.omitted_during.retain(|name, _| pool.hosts.iter().any(|host| host.name == *name && !is_listed(host)));
        for host in self.omitted.keys() {
            self.omitted_during.entry(host.clone()).or_insert((now, now)).1 = now;
        }

        let is_complete = self.omitted.is_empty();
        self.down = extend_streaks(&self.down, pool, |host| {
            host.silent_for.is_some() && !alive.contains(host.name.as_str()) && (is_complete || is_listed(host))
        });

        let existing = machines.iter().filter(|machine| !matches!(machine.status, Status::Deleting | Status::Deleted));
        let existing: BTreeSet<&str> = existing.map(|machine| machine.name.as_str()).collect();
        let is_overlooked =
            |host: &str| self.omitted_during.get(host).is_some_and(|(from, to)| *from + MAX_DISCONNECT_DELAY < *to);
        let absent = self.down.keys().filter(|host| !existing.contains(host.as_str()) && !is_overlooked(host));
        self.absent_since = absent.map(|host| (host.clone(), *self.absent_since.get(host).unwrap_or(&now))).collect();
        self.listed_at = now;

        let prefix = pool.fleet.as_ref().map_or("", |fleet| &fleet.name_prefix);
        self.unknown = machines.iter().find(|machine| !is_host_name(&machine.name, prefix)).cloned();
    }

    /// Returns the names of the hosts whose agents are unresponsive and whose machines have stopped or no longer exist.
    /// A host that is held or has unread results is included only if its machine no longer exists.
    pub(crate) fn lost_hosts(&self, pool: &ListHostsResponse) -> BTreeSet<&str> {
        let boot_timeout = duration(pool.settings.unwrap_or_default().boot_timeout).unwrap_or_default();
        let is_gone = |host: &str| self.absent_since.get(host).is_some_and(|at| *at + boot_timeout <= self.listed_at);
        let kept = pool.hosts.iter().filter(|host| host.held || host.results_kept_for.is_some());
        let kept: BTreeSet<&str> = kept.map(|host| host.name.as_str()).collect();
        confirmed(&self.down).filter(|host| !kept.contains(host) || is_gone(host)).collect()
    }

    /// Returns `true` if the cloud provider's latest list of machines left out a host that has joined.
    pub(crate) fn has_omissions(&self) -> bool {
        !self.omitted.is_empty() || !self.absent_since.is_empty()
    }

    /// Returns a warning if the provider lists a machine with an unknown name, or keeps omitting a connected host. In
    /// both cases a machine might never be deleted.
    pub(crate) fn problem(&self) -> Option<String> {
        let unknown = self.unknown.as_ref().map(|machine| {
            let machine = format!("{} ({})", machine.name, machine.id());
            summarize("the provider lists a machine with an unknown name, which will not be deleted", &machine)
        });
        let omitted = confirmed(&self.omitted).next();
        unknown.or(omitted.map(|host| format!("the provider does not list {host}, although that host is connected")))
    }
}

/// Updates the per-host counts of consecutive observations. The count of each running or draining host for which
/// `holds` returns `true` grows by one, and all other hosts are dropped.
fn extend_streaks(streaks: &Streaks, pool: &ListHostsResponse, holds: impl Fn(&Host) -> bool) -> Streaks {
    let joined = pool.hosts.iter().filter(|host| matches!(host.state(), State::Running | State::Draining));
    let extend = |host: &Host| (host.name.clone(), streaks.get(&host.name).unwrap_or(&0).saturating_add(1));
    joined.filter(|host| holds(host)).map(extend).collect()
}

fn confirmed(streaks: &Streaks) -> impl Iterator<Item = &str> {
    streaks.iter().filter(|(_, count)| **count >= LISTINGS_TO_CONFIRM).map(|(host, _)| host.as_str())
}

/// Returns `true` if `name` looks like the name of a host that Remuda created, either for this pool (it starts with
/// `own_prefix`) or for another pool whose machines the provider also lists.
fn is_host_name(name: &str, own_prefix: &str) -> bool {
    let is_hex = |part: &str, length| part.len() == length && part.bytes().all(|byte| byte.is_ascii_hexdigit());
    let is_of_other_fleet = match name.rsplitn(3, '-').collect::<Vec<_>>()[..] {
        [number, fleet, _] => is_hex(number, 16) && is_hex(fleet, 8) && !name.contains(own_prefix),
        _ => false,
    };
    name.starts_with(own_prefix) || is_of_other_fleet
}
