//! Decides which actions the host autoscaler takes in each round of its control loop. Times are passed in as durations
//! since an arbitrary fixed moment.
//!
//! A round asks [`Reconciler::begin_round`] whether to list the machines, then reads the hosts, and then performs the
//! actions from [`Reconciler::decide`] in order until the cluster refuses one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use remuda_wire::v1::host::State;
use remuda_wire::v1::{DrainHostRequest, Fleet, Host, ListHostsResponse};

use crate::diagnosis::log_and_summarize;
use crate::duration;
use crate::inventory::Inventory;
use crate::machine::Machine;
use crate::plan::{drain_request, has_failed_to_start, plan};
use crate::retry::{Attempts, MIN_BACKOFF};
use crate::sweep::Sweeper;

/// The number of control loop rounds between routine requests for the provider's machine list. These requests find
/// machines that no longer belong to a host.
const ROUNDS_PER_LISTING: u32 = 30;
/// The number of control loop rounds between requests for the provider's machine list while a decision depends on that
/// list. It is not lower because clouds rate-limit such calls.
const ROUNDS_PER_URGENT_LISTING: u32 = 5;

/// The machines that the provider listed, or its error.
pub type Listing = Result<Vec<Machine>, String>;

/// A step that the controller has to take.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Deletes a machine, and passes the result to [`Reconciler::record_deletion`]. Deletions precede all other actions
    /// in a round of the control loop.
    Delete(Machine),
    /// Removes the records of the named host.
    Remove(String),
    /// Tells the cluster, through `ReportProvider`, that the provider or one of its machines has failed, or that the
    /// provider has recovered.
    Report {
        /// The host whose machine has failed, or an empty string for a report on the provider.
        host: String,
        /// The error, or an empty string if the provider works again.
        error: String,
    },
    /// Drains a host.
    Drain(DrainHostRequest),
    /// Adds a host and creates its machine.
    Add,
}

/// The state that a controller keeps between rounds. Losing it only causes calls to be repeated.
#[derive(Debug, Default)]
pub struct Reconciler {
    workers_per_host: u32,
    labels: BTreeMap<String, String>,
    /// The ID of the pool's fleet (its set of managed machines) in the previous round of the control loop. `None` if
    /// there was no fleet, or if the cluster was restored from a backup and had not yet been confirmed as the fleet's
    /// owner.
    fleet_id: Option<String>,
    /// The names of the hosts that were in the `Deleting` state in the previous round.
    deleting: BTreeSet<String>,
    rounds_until_listing: u32,
    failed_listings: Attempts,
    inventory: Inventory,
    sweeper: Sweeper,
}

impl Reconciler {
    /// Creates a reconciler for `pool`, whose new hosts have this many workers with these labels.
    pub fn new(workers_per_host: u32, labels: BTreeMap<String, String>, pool: &ListHostsResponse) -> Self {
        let fleet_id = pool.fleet.as_ref().filter(|fleet| !fleet.awaits_adoption).map(|fleet| fleet.id.clone());
        Self { workers_per_host, labels, fleet_id, ..Self::default() }
    }

    /// Starts a round of the control loop. Returns the fleet ID with which to request the provider's machine list, or
    /// `None` if this round does not need the list.
    pub fn begin_round(&mut self, now: Duration) -> Option<String> {
        self.rounds_until_listing = self.rounds_until_listing.saturating_sub(1);
        self.fleet_id.clone().filter(|_| self.rounds_until_listing == 0 && self.failed_listings.is_due(now))
    }

    /// Decides which actions to take in this round. `listing` is the provider's machine list, if one was requested, and
    /// `pool` must have been read from the cluster after it.
    pub fn decide(&mut self, now: Duration, listing: Option<Listing>, pool: &ListHostsResponse) -> Vec<Action> {
        let managed = pool.fleet.as_ref().filter(|fleet| !fleet.awaits_adoption);
        let Some(fleet) = managed.filter(|fleet| self.fleet_id.as_ref() == Some(&fleet.id)) else {
            // Whatever has been seen so far may belong to another cluster.
            *self = Self::new(self.workers_per_host, std::mem::take(&mut self.labels), pool);
            return Vec::new();
        };

        let mut actions = Vec::new();
        let has_listed = matches!(listing, Some(Ok(_)));
        match listing {
            Some(Ok(machines)) => actions = self.compare(now, &machines, pool, fleet),
            Some(Err(error)) => self.failed_listings.record(now, Some(error)),
            None => {}
        }
        self.schedule_listing(pool, has_listed);

        // Only a listing can show that the provider works again.
        let error = self.failed_listings.error.clone().or_else(|| self.sweeper.error());
        let error = error.or_else(|| self.inventory.problem()).unwrap_or_default();
        if error != fleet.provider_error && (has_listed || fleet.provider_error.is_empty()) {
            actions.push(Action::Report { host: String::new(), error });
        }

        // Without listings, a drain would only lose workers, because their host could not be deleted or replaced.
        if self.failed_listings.error.is_none() {
            let plan = plan(pool, self.workers_per_host, &self.labels, &self.inventory.lost_hosts(pool));
            actions.extend(plan.drain.into_iter().map(Action::Drain));
            actions.extend((0..plan.add).map(|_| Action::Add));
        }
        actions
    }

    /// Records the result of an [`Action::Delete`].
    pub fn record_deletion(&mut self, now: Duration, machine: &Machine, result: Result<(), String>) {
        if result.is_ok() {
            self.rounds_until_listing = 0;
        }
        self.sweeper.record_deletion(now, machine, result);
    }

    /// Records that the provider could not create a host's machine, and may have left parts of it behind.
    pub fn record_failed_creation(&mut self, host: String) {
        self.sweeper.record_failed_creation(host);
    }

    /// Compares the provider's machines with the cluster's hosts. Returns the actions that delete unwanted machines,
    /// remove deleted hosts and give up on failed starts.
    fn compare(&mut self, now: Duration, machines: &[Machine], pool: &ListHostsResponse, fleet: &Fleet) -> Vec<Action> {
        self.failed_listings = Attempts::default();
        self.rounds_until_listing = ROUNDS_PER_LISTING;
        self.inventory.observe(now, machines, pool);

        let sweep = self.sweeper.sweep(now, machines, pool);
        let mut actions: Vec<Action> = sweep.delete.into_iter().map(Action::Delete).collect();
        actions.extend(sweep.remove.into_iter().map(Action::Remove));

        let starting = pool.hosts.iter().filter(|host| host.state() == State::Starting);
        actions.extend(starting.filter_map(|host| end_failed_start(host, machines, fleet)));
        actions
    }

    /// Schedules the next request for the provider's machine list sooner if a decision depends on it, for example
    /// because a host is unresponsive or is being deleted.
    fn schedule_listing(&mut self, pool: &ListHostsResponse, has_listed: bool) {
        let is_in_doubt = |host: &Host| has_failed_to_start(host) || (host.silent_for.is_some() && !host.held);
        if pool.hosts.iter().any(is_in_doubt) || self.sweeper.has_work() || self.inventory.has_omissions() {
            self.rounds_until_listing = self.rounds_until_listing.min(ROUNDS_PER_URGENT_LISTING);
        }

        let deleting = pool.hosts.iter().filter(|host| host.state() == State::Deleting);
        let deleting: BTreeSet<String> = deleting.map(|host| host.name.clone()).collect();
        if !has_listed && !deleting.is_subset(&self.deleting) {
            self.rounds_until_listing = 0;
        }
        self.deleting = deleting;
    }
}

/// Returns the next action for a starting host whose machine has failed: first report the failure, and later drain the
/// host. Returns `None` if the host may still join.
fn end_failed_start(host: &Host, machines: &[Machine], fleet: &Fleet) -> Option<Action> {
    let own = machines.iter().filter(|machine| machine.name == host.name);
    let faults: Vec<String> = own.map(Machine::fault).collect::<Option<_>>()?;
    if !has_failed_to_start(host) {
        let error = log_and_summarize("its machine has failed", faults.first()?);
        return Some(Action::Report { host: host.name.clone(), error });
    }

    // A machine may take a moment to appear in a listing.
    let has_settled = duration(fleet.start_error_age) >= Some(MIN_BACKOFF) || fleet.start_failures == 0;
    has_settled.then(|| Action::Drain(drain_request(host, &host.reason)))
}

#[cfg(test)]
mod tests;
