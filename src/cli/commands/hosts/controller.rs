//! The loop of `remuda hosts serve`. Each round lists the machines if that is due, reads the hosts, and acts on the plan.
//!
//! Nothing here outlives the process except through the cluster, and any step may be delayed for any time or never happen.
//!
//! # Invariants
//!
//! * A machine is created at most once for each name, by the controller whose `AddHost` call returned that name.
//! * Machines are deleted only by a comparison with hosts that were read after the machines were listed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use remuda_client::{AccessToken, Call, CallOptions, Client, Error};
use remuda_wire::reasons::{ETAG_MISMATCH, HOST_NOT_FOUND, TOO_MANY_HOSTS};
use remuda_wire::v1::{self, Role, host::State};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::bootstrap::MachineTemplate;
use super::plan::{self, backoff, has_failed_to_start};
use super::provider::{Machine, Provider};
use crate::args::{Context, HostsServeArgs};
use crate::commands::account::InviteTemplate;
use crate::commands::worker::user_at_host;
use crate::error::Failure;
use crate::{daemon, names};

/// The number of rounds after which the machines are listed even if no host is being deleted, to find strays.
const ROUNDS_PER_SWEEP: u32 = 30;
/// The maximum number of machines that are being created at once, and separately of those being deleted.
const MAX_CONCURRENT_CALLS: usize = 32;
/// How long calls to the provider may continue after a signal to stop.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(25);
/// The range of `--interval`.
const INTERVAL_RANGE: std::ops::RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(600);

/// The settings and connections that the controller shares with its calls to the provider.
struct Shared {
    client: Client,
    pool: String,
    provider: Provider,
    template: MachineTemplate,
    invites: InviteTemplate,
}

/// The failures in a row of one of the provider's operations.
#[derive(Default)]
struct Failures {
    count: u32,
    /// The latest error and its time.
    last: Option<(String, Instant)>,
}

struct Controller {
    shared: Arc<Shared>,
    /// The pool's hosts as the previous round read them.
    previous: v1::ListHostsResponse,
    rounds_until_sweep: u32,
    creations: JoinSet<()>,
    /// The running deletions, each of which returns its machine's ID and its result.
    deletions: JoinSet<(String, Result<(), String>)>,
    ids_being_deleted: BTreeSet<String>,
    list_failures: Failures,
    delete_failures: Failures,
}

/// Manages a pool's hosts until a signal arrives. Fails only if it cannot start.
pub(super) async fn serve(context: &Context, client: Client, args: &HostsServeArgs) -> Result<(), Failure> {
    let shared = Arc::new(Shared::new(context, client, args)?);
    let previous = shared.check_access().await?;
    let stop = CancellationToken::new();
    daemon::shut_down_on_signal(&stop)?;
    tracing::info!(
        pool = shared.pool,
        max = previous.settings.unwrap_or_default().max,
        "ready: managing the pool's hosts"
    );
    let mut controller = Controller {
        shared,
        previous,
        rounds_until_sweep: 0,
        creations: JoinSet::new(),
        deletions: JoinSet::new(),
        ids_being_deleted: BTreeSet::new(),
        list_failures: Failures::default(),
        delete_failures: Failures::default(),
    };
    stop.run_until_cancelled(controller.run(args.interval)).await;
    let calls = async { tokio::join!(controller.creations.join_all(), controller.deletions.join_all()) };
    if tokio::time::timeout(SHUTDOWN_TIMEOUT, calls).await.is_err() {
        tracing::warn!("stopping although the provider is still working: the next controller cleans up after it");
    }
    Ok(())
}

impl Shared {
    fn new(context: &Context, client: Client, args: &HostsServeArgs) -> Result<Self, Failure> {
        if !INTERVAL_RANGE.contains(&args.interval) || args.provider_timeout.is_zero() {
            return Err(Failure::usage("--interval must be from 100ms to 10m, and --provider-timeout above zero"));
        }
        let config = args.provider_config.clone();
        std::fs::metadata(&config).map_err(|error| Failure::File(format!("{}: {error}", config.display())))?;
        let provider = Provider { program: args.provider.clone(), config, timeout: args.provider_timeout };
        let template = MachineTemplate::new(args)?;
        let ca = context.ca_text()?.ok_or_else(|| {
            Failure::usage(
                "hosts join with an invite, which needs the CA certificate of a cluster that uses TLS: select a saved \
                 login with --cluster, or pass --ca",
            )
        })?;
        let endpoints = if args.advertise.is_empty() { client.endpoints().urls() } else { args.advertise.clone() };
        if endpoints.iter().any(|endpoint| endpoint.starts_with("unix:")) {
            return Err(Failure::usage(
                "hosts cannot use a local socket: name the cluster's endpoints with --advertise",
            ));
        }
        let invites = InviteTemplate::new(endpoints, &ca)?;
        Ok(Self { client, pool: names::full_pool_name(&args.pool), provider, template, invites })
    }

    /// Checks that the caller may manage the pool, so that a mistake shows before the first host is needed. Returns its hosts.
    async fn check_access(&self) -> Result<v1::ListHostsResponse, Failure> {
        let hosts = self.read_hosts().await?;
        let account = self.client.request(v1::WhoAmIRequest {}).await?.account;
        if !account.is_some_and(|account| matches!(account.role(), Role::Hosts | Role::Admin)) {
            return Err(Failure::usage(
                "this needs an account from `remuda account create NAME --role hosts --pools POOL`, in a cluster that \
                 requires accounts",
            ));
        }
        Ok(hosts)
    }

    async fn read_hosts(&self) -> Result<v1::ListHostsResponse, Error> {
        self.client.request(v1::ListHostsRequest { pool: self.pool.clone(), read: None }).await
    }

    async fn write<R: Call>(&self, request: R) -> Result<R::Answer, Error> {
        Ok(self.client.request_with(CallOptions::default().with_effect(), request).await?.answer)
    }

    async fn report(&self, host: &str, error: &str) -> Result<(), Error> {
        let request = v1::ReportProviderRequest { pool: self.pool.clone(), host: host.into(), error: error.into() };
        self.write(request).await.map(drop)
    }

    /// Calls the provider once to create the machine of the host that `token` invites, and reports a failure.
    async fn create_machine(self: Arc<Self>, fleet_id: String, token: AccessToken) {
        let host = token.account().as_str();
        let parameters = self.template.bootstrap_parameters(&fleet_id, host, &self.invites.encode(&token));
        let Err(error) = self.provider.create(&fleet_id, &parameters).await else {
            return tracing::info!(host, "created a machine");
        };
        tracing::error!(host, "{error}");
        if let Err(error) = self.report(host, &error).await {
            tracing::warn!(host, %error, "cannot report the failure, so the host waits for its boot timeout");
        }
    }
}

impl Failures {
    fn is_backing_off(&self) -> bool {
        self.last.as_ref().is_some_and(|(_, at)| at.elapsed() < backoff(self.count))
    }

    fn record(&mut self, error: String) {
        // Calls that were made together count once.
        self.count += u32::from(!self.is_backing_off());
        tracing::error!(retry_in = ?backoff(self.count), "{error}");
        self.last = Some((error, Instant::now()));
    }
}

impl Controller {
    async fn run(&mut self, interval: Duration) {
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
            tokio::time::sleep(interval).await;
        }
    }

    async fn run_round(&mut self) -> Result<(), Error> {
        self.collect_finished_calls();
        let listed_fleet = self.previous.fleet.clone().unwrap_or_default();
        let machines = self.list_machines_if_due(&listed_fleet).await;
        let pool = self.shared.read_hosts().await?;
        self.previous = pool.clone();
        let fleet = pool.fleet.clone().unwrap_or_default();
        if fleet.awaits_adoption || listed_fleet.awaits_adoption || fleet.id != listed_fleet.id {
            self.rounds_until_sweep = 0;
            return Ok(());
        }
        let mut etag = fleet.etag.clone();
        if let Some(machines) = &machines {
            self.sweep(machines, &pool, &mut etag).await?;
        }
        // Only a listing can show that the provider works again.
        let error = self.list_failures.last.as_ref().or(self.delete_failures.last.as_ref());
        let error = error.map_or("", |(error, _)| error);
        if error != fleet.provider_error && (machines.is_some() || fleet.provider_error.is_empty() && !error.is_empty())
        {
            self.shared.report("", error).await?;
        }
        // Draining a host now would only lose its workers, because it could not be deleted or replaced.
        if self.list_failures.last.is_some() {
            return Ok(());
        }
        let plan = plan::plan(&pool, self.shared.template.workers, &self.shared.template.labels);
        for (host, reason) in plan.drain {
            self.drain_host(host, reason, &mut etag).await?;
        }
        for _ in 0..(plan.add as usize).min(MAX_CONCURRENT_CALLS.saturating_sub(self.creations.len())) {
            self.add_host(&fleet.id, &mut etag).await?;
        }
        Ok(())
    }

    fn collect_finished_calls(&mut self) {
        while let Some(finished) = self.creations.try_join_next() {
            finished.expect("creating a machine does not panic");
        }
        while let Some(finished) = self.deletions.try_join_next() {
            let (id, result) = finished.expect("deleting a machine does not panic");
            self.ids_being_deleted.remove(&id);
            match result {
                Ok(()) => self.rounds_until_sweep = 0,
                Err(error) => self.delete_failures.record(error),
            }
        }
    }

    /// Returns the fleet's machines, or `None` if no listing is due or it fails.
    async fn list_machines_if_due(&mut self, fleet: &v1::Fleet) -> Option<Vec<Machine>> {
        self.rounds_until_sweep = self.rounds_until_sweep.saturating_sub(1);
        let awaits_listing = |host: &v1::Host| host.state() == State::Deleting || has_failed_to_start(host);
        let is_due = self.rounds_until_sweep == 0
            || self.list_failures.last.is_some()
            || (self.previous.hosts.iter().any(awaits_listing) && !self.delete_failures.is_backing_off());
        if !is_due || fleet.awaits_adoption || self.list_failures.is_backing_off() {
            return None;
        }
        let machines =
            self.shared.provider.list(&fleet.id).await.map_err(|error| self.list_failures.record(error)).ok()?;
        self.list_failures = Failures::default();
        self.rounds_until_sweep = ROUNDS_PER_SWEEP;
        Some(machines)
    }

    async fn sweep(
        &mut self,
        machines: &[Machine],
        pool: &v1::ListHostsResponse,
        etag: &mut String,
    ) -> Result<(), Error> {
        let sweep = plan::sweep(machines, pool);
        if sweep.delete.is_empty() {
            self.delete_failures = Failures::default();
        }
        let fleet_id = pool.fleet.as_ref().map(|fleet| fleet.id.clone()).unwrap_or_default();
        let may_delete = !self.delete_failures.is_backing_off();
        for machine in sweep.delete.into_iter().filter(|_| may_delete).cloned() {
            if self.deletions.len() < MAX_CONCURRENT_CALLS && self.ids_being_deleted.insert(machine.id().to_owned()) {
                tracing::info!(host = ?machine.name, id = ?machine.id(), "deleting a machine");
                let shared = Arc::clone(&self.shared);
                let fleet_id = fleet_id.clone();
                self.deletions
                    .spawn(async move { (machine.id().to_owned(), shared.provider.delete(&fleet_id, &machine).await) });
            }
        }
        for host in sweep.remove {
            match self.shared.write(v1::RemoveHostRequest { pool: self.shared.pool.clone(), host: host.into() }).await {
                Err(error) if !error.is(HOST_NOT_FOUND.name) => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }
        for host in sweep.abandon {
            self.drain_host(&host.name, &host.reason, etag).await?;
        }
        Ok(())
    }

    /// Drains a host unless the fleet's etag differs from `etag`, which it then updates.
    async fn drain_host(&self, host: &str, reason: &str, etag: &mut String) -> Result<(), Error> {
        let pool = self.shared.pool.clone();
        let request = v1::DrainHostRequest {
            pool,
            host: host.into(),
            etag: etag.clone(),
            reason: reason.into(),
            actor: user_at_host(),
        };
        *etag = self.shared.write(request).await?.etag;
        tracing::info!(host, reason, "draining a host");
        Ok(())
    }

    /// Adds a host unless the fleet's etag differs from `etag`, which it then updates, and starts to create its machine.
    async fn add_host(&mut self, fleet_id: &str, etag: &mut String) -> Result<(), Error> {
        let secret = rand::random();
        let request = v1::AddHostRequest {
            pool: self.shared.pool.clone(),
            etag: etag.clone(),
            secret_sha256: AccessToken::new("".into(), secret).hash().0.to_vec(),
            workers: self.shared.template.workers,
            labels: self.shared.template.labels.clone().into_iter().collect(),
        };
        let added = self.shared.write(request).await?;
        *etag = added.etag;
        tracing::info!(host = added.host, "adding a host");
        let token = AccessToken::new(added.host.into(), secret);
        self.creations.spawn(Arc::clone(&self.shared).create_machine(fleet_id.to_owned(), token));
        Ok(())
    }
}
