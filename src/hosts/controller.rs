//! The main loop of `remuda hosts serve`. In each round it asks the reconciler what to do, and then calls the cluster
//! and the cloud provider to do it.
//!
//! Nothing here outlives the process except through the cluster, and any step may be delayed or never happen.
//!
//! # Invariants
//!
//! * A machine is created at most once for each name, by the controller whose `AddHost` call returned that name.
//! * Machines are deleted only by a comparison with hosts that were read after the machines were listed.

use std::sync::Arc;
use std::time::{Duration, Instant};

use remuda_client::{AccessToken, Call, CallOptions, Client, Error};
use remuda_wire::reasons::{ETAG_MISMATCH, HOST_NOT_FOUND, TOO_MANY_HOSTS};
use remuda_wire::v1;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::bootstrap::MachineTemplate;
use crate::machine::Machine;
use crate::provider::Provider;
use crate::reconciler::{Action, Listing, Reconciler};

/// The maximum number of provider processes that create machines at once.
const MAX_CONCURRENT_CREATIONS: usize = 32;
/// How long calls to the provider may continue after a signal to stop.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(25);
/// The longest interval between two requests for the pool's host list. These requests also tell the cluster that the
/// pool's controller is still running.
const MAX_PAUSE: Duration = Duration::from_secs(60);

/// The settings and connections of a controller.
pub struct Settings {
    /// The connection to the cluster.
    pub client: Client,
    /// The resource name of the pool.
    pub pool: String,
    /// The name that the cluster's events show as the requester when this controller drains a host.
    pub actor: String,
    /// The pause between two rounds of the control loop.
    pub interval: Duration,
    /// The program that creates, lists and deletes machines.
    pub provider: Provider,
    /// The properties of new machines.
    pub template: MachineTemplate,
    /// Converts a host's join token to the invite that `remuda join` takes.
    pub encode_invite: Box<dyn Fn(&AccessToken) -> String + Send + Sync>,
}

/// The autoscaler of one pool, which creates and deletes the pool's machines through a cloud provider.
pub struct Controller {
    settings: Arc<Settings>,
    reconciler: Reconciler,
    started_at: Instant,
    /// The tasks that are creating machines. A task returns the name of its host if the creation fails.
    creations: JoinSet<Option<String>>,
    deletions: JoinSet<(Machine, Result<(), String>)>,
}

impl Settings {
    async fn read_hosts(&self) -> Result<v1::ListHostsResponse, Error> {
        let request = v1::ListHostsRequest {
            pool: self.pool.clone(),
            read: None,
            workers_per_host: self.template.workers,
            labels: self.template.labels.clone().into_iter().collect(),
        };
        self.client.request(request).await
    }

    async fn write<R: Call>(&self, request: R) -> Result<R::Answer, Error> {
        Ok(self.client.request_with(CallOptions::default().with_effect(), request).await?.answer)
    }

    async fn report(&self, host: String, error: String) -> Result<(), Error> {
        self.write(v1::ReportProviderRequest { pool: self.pool.clone(), host, error }).await.map(drop)
    }

    /// Asks the provider, without retrying, to create a machine that joins the cluster with `token`. Returns `None` on
    /// success. On failure, reports the error to the cluster and returns the host's name.
    async fn create_machine(self: Arc<Self>, fleet_id: String, token: AccessToken) -> Option<String> {
        let host = token.account().as_str();
        let parameters = self.template.bootstrap_parameters(&fleet_id, host, &(self.encode_invite)(&token));
        let Err(error) = self.provider.create(&fleet_id, &parameters).await else {
            tracing::info!(host, "created a machine");
            return None;
        };

        tracing::warn!(host, "the creation of a machine failed");
        if let Err(error) = self.report(host.to_owned(), error).await {
            tracing::warn!(host, %error, "cannot report the failure, so the host waits for its boot timeout");
        }
        Some(host.to_owned())
    }
}

impl Controller {
    /// Creates a controller. `pool` is a recent response to `ListHosts` for the pool to manage.
    pub fn new(settings: Settings, pool: &v1::ListHostsResponse) -> Self {
        Self {
            reconciler: Reconciler::new(settings.template.workers, settings.template.labels.clone(), pool),
            settings: Arc::new(settings),
            started_at: Instant::now(),
            creations: JoinSet::new(),
            deletions: JoinSet::new(),
        }
    }

    /// Manages the pool's hosts until `stop` is cancelled.
    pub async fn serve(mut self, stop: &CancellationToken) {
        stop.run_until_cancelled(self.run()).await;

        let calls = async { tokio::join!(self.creations.join_all(), self.deletions.join_all()) };
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, calls).await.is_err() {
            tracing::warn!("stopping although the provider is still working: the next controller cleans up after it");
        }
    }

    async fn run(&mut self) {
        let mut last_error = String::new();
        loop {
            match self.run_round().await {
                Ok(()) => last_error.clear(),
                // Another controller has acted first. The next round sees what it did.
                Err(error) if [ETAG_MISMATCH, TOO_MANY_HOSTS, HOST_NOT_FOUND].iter().any(|it| error.is(it.name)) => {}
                Err(error) if error.reason() == last_error => {}
                Err(error) => {
                    tracing::warn!(%error, "a call to the cluster failed: trying again");
                    error.reason().clone_into(&mut last_error);
                }
            }
            self.pause().await;
        }
    }

    async fn pause(&self) {
        let mut remaining = self.settings.interval;
        while remaining > MAX_PAUSE {
            tokio::time::sleep(MAX_PAUSE).await;
            remaining -= MAX_PAUSE;
            // The next round reports an error that lasts.
            drop(self.settings.read_hosts().await);
        }
        tokio::time::sleep(remaining).await;
    }

    async fn run_round(&mut self) -> Result<(), Error> {
        self.collect_finished_calls();
        let listing = self.list_machines_if_due().await;
        let pool = self.settings.read_hosts().await?;
        let actions = self.reconciler.decide(self.started_at.elapsed(), listing, &pool);

        let mut fleet = pool.fleet.unwrap_or_default();
        for action in actions {
            match action {
                Action::Delete(machine) => self.start_deletion(&fleet, machine),
                Action::Remove(host) => self.remove_host(host).await?,
                Action::Report { host, error } => self.settings.report(host, error).await?,
                Action::Drain(drain) => self.drain_host(&mut fleet, drain).await?,
                Action::Add if self.creations.len() < MAX_CONCURRENT_CREATIONS => self.add_host(&mut fleet).await?,
                Action::Add => {}
            }
        }
        Ok(())
    }

    fn collect_finished_calls(&mut self) {
        while let Some(finished) = self.creations.try_join_next() {
            if let Some(host) = finished.expect("creating a machine does not panic") {
                self.reconciler.record_failed_creation(host);
            }
        }
        while let Some(finished) = self.deletions.try_join_next() {
            let (machine, result) = finished.expect("deleting a machine does not panic");
            self.reconciler.record_deletion(self.started_at.elapsed(), &machine, result);
        }
    }

    async fn list_machines_if_due(&mut self) -> Option<Listing> {
        let fleet_id = self.reconciler.begin_round(self.started_at.elapsed())?;
        Some(self.settings.provider.list(&fleet_id).await)
    }

    fn start_deletion(&mut self, fleet: &v1::Fleet, machine: Machine) {
        tracing::info!(host = ?machine.name, id = ?machine.id(), "deleting a machine");
        let settings = Arc::clone(&self.settings);
        let fleet_id = fleet.id.clone();
        self.deletions.spawn(async move {
            let result = settings.provider.delete(&fleet_id, &machine).await;
            (machine, result)
        });
    }

    async fn remove_host(&self, host: String) -> Result<(), Error> {
        match self.settings.write(v1::RemoveHostRequest { pool: self.settings.pool.clone(), host }).await {
            Err(error) if !error.is(HOST_NOT_FOUND.name) => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Asks the cluster to drain a host, and stores the new etag in `fleet`. The cluster refuses if `fleet.etag` is
    /// outdated, because the decision was then based on stale data.
    async fn drain_host(&self, fleet: &mut v1::Fleet, drain: v1::DrainHostRequest) -> Result<(), Error> {
        let request = v1::DrainHostRequest {
            pool: self.settings.pool.clone(),
            etag: fleet.etag.clone(),
            actor: self.settings.actor.clone(),
            ..drain.clone()
        };
        fleet.etag = self.settings.write(request).await?.etag;
        tracing::info!(host = drain.host, reason = drain.reason, "draining a host");
        Ok(())
    }

    /// Registers a new host with the cluster, stores the new etag in `fleet`, and starts creating the host's machine in
    /// the background. The cluster refuses if `fleet.etag` is outdated.
    async fn add_host(&mut self, fleet: &mut v1::Fleet) -> Result<(), Error> {
        let secret = rand::random();
        let request = v1::AddHostRequest {
            pool: self.settings.pool.clone(),
            etag: fleet.etag.clone(),
            secret_sha256: AccessToken::new("".into(), secret).hash().0.to_vec(),
            workers: self.settings.template.workers,
            labels: self.settings.template.labels.clone().into_iter().collect(),
        };
        let added = self.settings.write(request).await?;
        fleet.etag = added.etag;

        tracing::info!(host = added.host, "adding a host");
        let token = AccessToken::new(added.host.into(), secret);
        self.creations.spawn(Arc::clone(&self.settings).create_machine(fleet.id.clone(), token));
        Ok(())
    }
}
