//! Stands in for the controller's loop. It performs the reconciler's actions on the simulated cluster and cloud.

use std::time::Duration;

use remuda_harness::rng::Rng;
use remuda_hosts::{Action, Listing, Machine, Reconciler};
use remuda_registry::host::HostAction;
use remuda_registry::{HostShape, Refusal, SecretHash};
use remuda_wire::convert::host::HostListing;
use remuda_wire::v1::{DrainHostRequest, ListHostsResponse};

use crate::agents::worker_labels;
use crate::cloud::Cloud;
use crate::cluster::Cluster;
use crate::scenario::{Fault, Scenario};

/// How long a call to create or delete a machine takes to have its effect.
const CALL_TIME: u64 = 10;
/// The longest pause of an unstable controller, and the longest delay of its calls.
pub(crate) const MAX_STALL: u64 = 120;

enum Request {
    Create(String),
    Delete(Machine),
}

/// A call to the provider that has not taken effect yet.
struct Call {
    request: Request,
    due_at: u64,
    /// Whether the controller that made the call has died.
    is_orphaned: bool,
}

pub(crate) struct Controller<'a> {
    scenario: &'a Scenario,
    /// Changes or drops each action, to show that the checks notice a wrong decision.
    pub(crate) tamper: fn(Action) -> Option<Action>,
    shape: HostShape,
    reconciler: Option<Reconciler>,
    calls: Vec<Call>,
    /// The listing of a round that has been paused since.
    listing: Option<Listing>,
    paused_until: u64,
    rng: Rng,
}

impl<'a> Controller<'a> {
    pub(crate) fn new(scenario: &'a Scenario, seed: u64) -> Self {
        let shape = HostShape { workers: scenario.workers_per_host, labels: worker_labels("a-new-host") };
        let rng = Rng::new(seed);
        Self { scenario, tamper: Some, shape, reconciler: None, calls: Vec::new(), listing: None, paused_until: 0, rng }
    }

    pub(crate) fn step(&mut self, cluster: &mut Cluster, cloud: &mut Cloud) {
        self.finish_calls(cluster, cloud);
        if cluster.now < self.paused_until {
            return;
        }
        if self.is_disturbed(cluster.now, 50) {
            self.reconciler = None;
            self.listing = None;
            self.calls.iter_mut().for_each(|call| call.is_orphaned = true);
        }

        let actions = self.decide(cluster, cloud).into_iter().filter_map(self.tamper);
        if let Some(check_in) = cluster.state.check_in_command(&cluster.pool) {
            cluster.run(check_in).unwrap();
        }
        for action in actions {
            self.perform(action, cluster, cloud).expect("no other controller has acted since the reading");
        }
    }

    fn decide(&mut self, cluster: &Cluster, cloud: &Cloud) -> Vec<Action> {
        let now = Duration::from_secs(cluster.now);
        let pauses = self.is_disturbed(cluster.now, 300);
        let pool = self.read_hosts(cluster);
        let reconciler = self.reconciler.get_or_insert_with(|| {
            let labels = self.shape.labels.iter().map(|(key, value)| (key.to_string(), value.to_string()));
            Reconciler::new(self.shape.workers, labels.collect(), &pool)
        });

        if self.listing.is_none() && reconciler.begin_round(now).is_some() {
            self.listing = Some(cloud.list(self.scenario, cluster.now, &mut self.rng));
            if pauses {
                self.paused_until = cluster.now + self.rng.below(MAX_STALL);
                return Vec::new();
            }
        }
        reconciler.decide(now, self.listing.take(), &pool)
    }

    fn read_hosts(&self, cluster: &Cluster) -> ListHostsResponse {
        HostListing::read(&cluster.state, &cluster.pool, Some(&self.shape), cluster.state.log_time()).unwrap().finish()
    }

    fn perform(&mut self, action: Action, cluster: &mut Cluster, cloud: &mut Cloud) -> Result<(), Refusal> {
        let action = match action {
            Action::Delete(machine) => {
                self.start_call(cluster.now, Request::Delete(machine));
                return Ok(());
            }
            Action::Add => return self.add_host(cluster, cloud),
            Action::Remove(host) => HostAction::Remove { host: host.into() },
            Action::Report { host, error } if host.is_empty() => {
                HostAction::ReportProvider { error: (!error.is_empty()).then(|| error.into()) }
            }
            Action::Report { host, error } => HostAction::FailCreation { host: host.into(), error: error.into() },
            Action::Drain(DrainHostRequest { host, reason, machine_gone: true, .. }) => {
                HostAction::DrainGone { host: host.into(), etag: None, reason: reason.into() }
            }
            Action::Drain(DrainHostRequest { host, reason, keep_results: true, .. }) => {
                HostAction::DrainKeepingResults { host: host.into(), etag: None, reason: reason.into() }
            }
            Action::Drain(DrainHostRequest { host, reason, .. }) => {
                HostAction::Drain { host: host.into(), etag: None, reason: reason.into() }
            }
        };
        cluster.manage(action).map(drop)
    }

    fn add_host(&mut self, cluster: &mut Cluster, cloud: &mut Cloud) -> Result<(), Refusal> {
        let invite = SecretHash(std::array::from_fn(|_| self.rng.next().to_le_bytes()[0]));
        let etag = cluster.state.fleet(&cluster.pool).etag;
        let HostShape { workers, labels } = self.shape.clone();

        let name = cluster.manage(HostAction::Add { etag, invite, workers, labels })?;
        cloud.requested.push(name.clone());
        self.start_call(cluster.now, Request::Create(name));
        Ok(())
    }

    fn start_call(&mut self, now: u64, request: Request) {
        let delay = if self.is_disturbed(now, 500) { self.rng.below(MAX_STALL) } else { CALL_TIME };
        self.calls.push(Call { request, due_at: now + delay, is_orphaned: false });
    }

    fn finish_calls(&mut self, cluster: &mut Cluster, cloud: &mut Cloud) {
        let now = cluster.now;
        for call in self.calls.extract_if(.., |call| call.due_at <= now) {
            let reconciler = self.reconciler.as_mut().filter(|_| !call.is_orphaned);
            match call.request {
                Request::Create(name) => {
                    if let Err(error) = cloud.create(self.scenario, now, &name)
                        && !call.is_orphaned
                    {
                        drop(
                            cluster
                                .manage(HostAction::FailCreation { host: name.as_str().into(), error: error.into() }),
                        );
                        if let Some(reconciler) = reconciler {
                            reconciler.record_failed_creation(name);
                        }
                    }
                }
                Request::Delete(machine) => {
                    let result = cloud.delete(self.scenario, now, &machine.name);
                    if let Some(reconciler) = reconciler {
                        reconciler.record_deletion(Duration::from_secs(now), &machine, result);
                    }
                }
            }
        }
    }

    fn is_disturbed(&mut self, now: u64, permille: u64) -> bool {
        self.scenario.has(Fault::UnstableControllers, now) && self.rng.chance(permille)
    }
}
