//! Starts the agent's components and shuts them down in order.
//!
//! ```text
//!   StateFolder (lock) ─> Host ─> Workers (a task for each) ─> Executions on `listen` ─> SessionManager
//! ```
//!
//! By default, jobs keep running when the agent stops. Their supervisors and files outlive it, and the next agent
//! process finds them through the state directory. A cleaning run ends with the agent, and the next session assigns a
//! new one. Jobs are ended first if `drain` is set, or if `exit_with_parent` is set and the parent has died. With
//! `on_stop = "finish"`, the agent waits for them to finish. The caller handles signals.
//!
//! # Invariants
//!
//! * When [`run`] returns, nothing that it started is still running, except for jobs and their supervisors.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures_util::future::join_all;
use remuda_client::{AccessToken, transport_is_private};
use remuda_daemon::{notify, parent};
use remuda_transport::Protocol;
use remuda_wire::convert::agent::{COMMANDS_CAPABILITY, MEASURE_HOST_CAPABILITY};
use remuda_wire::execution_endpoint::CALLBACK_CAPABILITY;
use remuda_wire::v1;
use sha2::{Digest as _, Sha256};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::config::{AgentConfig, OnStop, WorkerConfig};
use crate::directories::lease_folders;
use crate::host::{Host, LeasePaths};
use crate::metrics;
use crate::metrics::Metrics;
use crate::os::orphans;
use crate::processes::stop_lease;
use crate::sandbox::Launcher;
use crate::worker::execution::{Executions, job_lost};
use crate::worker::idle;
use crate::worker::link::Link;
use crate::worker::session::{HostDescription, Joining, RetirementAcks, SessionManager, SessionStatus};
use crate::worker::state::{Facts, ObligationsFact};
use crate::worker::state_folder::{Identity, StateFolder, WorkerRecord};
use crate::worker::{AgentContext, CleaningSlots, HostCleaner, Workers};
use crate::worker::{markers, readiness_file};

pub(crate) mod check;
#[cfg(all(test, debug_assertions))]
mod crashes;
mod duplicates;
mod finish;
mod interrupted_runs;
mod names;
#[cfg(all(test, debug_assertions))]
mod oom_kills;
mod serving;
#[cfg(test)]
mod tests;

/// Timeouts for shutdown.
mod limits {
    use std::time::Duration;

    /// How long shutdown waits for open connections before it drops them.
    pub(super) const SERVER_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
    /// The grace period between SIGTERM and SIGKILL for jobs whose lease does not specify one.
    pub(super) const STOP_GRACE_PERIOD: Duration = Duration::from_secs(5);
    /// The time allowed, after the grace period, for ending a detached job when the agent shuts down. Collecting the
    /// job's result files may use half of it.
    pub(super) const DETACHED_JOB_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(40);
}

/// Runs an agent until `shutdown` is cancelled or, with `exit_with_parent`, until the parent process dies.
///
/// # Errors
///
/// Returns an error if the state directory is in use or damaged, the host cannot be used, or a listener cannot be
/// bound.
pub async fn run(mut config: AgentConfig, shutdown: CancellationToken) -> anyhow::Result<()> {
    config.add_default_worker_labels(&host_name());
    if config.is_unreachable_for_remote_clients() {
        tracing::warn!(
            listen = %config.listen,
            "the replicas are not on loopback but this agent is, so clients on other machines cannot run commands on \
             its workers: set `listen = \"0.0.0.0:7500\"`, or `commands = false` if the workers are only leased"
        );
    }

    let agent = Agent::start(&config, check::checked_launcher(&config)?).await?;
    notify::ready();

    let orphaned = CancellationToken::new();
    if config.exit_with_parent {
        let orphaned = orphaned.clone();
        parent::at_end(move || orphaned.cancel());
    }
    agent.run_until_shutdown(&shutdown, &orphaned, config.drain).await
}

/// The components of a running agent.
pub(crate) struct Agent {
    host: Arc<Host>,
    workers: Arc<Workers>,
    pub(crate) sessions: SessionManager,
    /// The workers that the agent served before and must now retire, because its settings no longer list them.
    removed: Vec<(String, WorkerRecord)>,
    /// The full names of the workers that have left the settings, and are served until their last job is cleaned up.
    leaving_workers: Vec<String>,
    /// A token that is cancelled when the agent is asked to stop. From then on, the agent's readiness check fails.
    leaving: CancellationToken,
    /// A token that is cancelled to make the agent reject new commands. Running commands continue.
    closing: CancellationToken,
    /// A token that is cancelled to stop all of the agent's tasks.
    stop: CancellationToken,
    serving: tokio::task::JoinHandle<()>,
    /// How long jobs have to finish at shutdown with `on_stop = "finish"`, or `None` with `leave`.
    finish_timeout: Option<Duration>,
}

impl Agent {
    pub(crate) async fn start(config: &AgentConfig, launcher: Launcher) -> anyhow::Result<Agent> {
        let state_dir = Arc::new(StateFolder::open(&config.state_dir)?);
        let identity = state_dir.identity()?;
        let workers = names::expand_workers(&config.workers, &state_dir, &host_name(), &identity.id)?;
        if !config.commands {
            duplicates::warn_about_identical_annotations(&workers);
        }
        let config = &AgentConfig { workers, ..config.clone() };

        let machine = state_dir.machine(&machine_id())?;
        let host = open_host(config, launcher)?;
        interrupted_runs::kill_surviving_hooks(config, &state_dir, &host).await?;
        let boot_id = crate::os::process::boot_id().context("cannot read this host's boot id")?;
        let stop = CancellationToken::new();
        let closing = CancellationToken::new();
        let tasks = TaskTracker::new();

        let records =
            config.workers.iter().map(|worker| Ok((worker.name.clone(), load_worker_record(&state_dir, worker)?)));
        let mut records = records.collect::<anyhow::Result<Vec<_>>>()?;
        let labels = worker_configs_by_full_name(config, &records, &host);
        let mut removed = finish::removed_workers(&state_dir, &records)?;
        let uncleaned: Vec<_> =
            removed.extract_if(.., |(name, record)| finish::needs_cleaning(name, record, config, &host)).collect();
        // The resource of any other leased worker may still be in use, so that worker must be reported as lost.
        removed.retain(|(_, record)| record.facts.epoch == 0);
        let leaving_workers = uncleaned.iter().map(|(name, it)| format!("pools/{}/workers/{name}", it.pool)).collect();
        records.extend(uncleaned);

        let active = records.iter().filter(|(_, record)| record.facts.retired.is_none());
        for (name, record) in active.clone() {
            // The worker's next cleaning reports any error.
            let paths = host.roots(&format!("pools/{}/workers/{name}", record.pool));
            let _ = paths.and_then(|paths| lease_folders::claim_recorded(&paths));
        }
        let slots = CleaningSlots::new(config.max_parallel_cleans as usize, active.map(|(_, it)| it.pool.as_str()));
        let context = Arc::new(AgentContext {
            link: create_cluster_link(config, &identity)?,
            agent: identity.id.clone(),
            cleaner: HostCleaner::start(&host, &tasks, &stop),
            distance: host.distance(),
            slots,
            metrics: Metrics::new(),
            ended_session: watch::Sender::new(0),
            watched_revision: watch::Sender::new(0),
            tasks,
            stop: stop.clone(),
            folder: state_dir,
        });

        let (connections, endpoint) = serving::accept_connections(config, &context).await?;

        if let Some(templates) = context.cleaner.templates() {
            let active = records.iter().filter(|(_, record)| record.facts.retired.is_none());
            templates.resume(active.map(|(name, record)| format!("pools/{}/workers/{name}", record.pool)));
        }
        let workers = Workers::start(records, context);
        workers.context().tasks.spawn(idle::keep_checking(Arc::clone(&workers), Arc::clone(&host)));

        let status = watch::Sender::default();
        let leaving = CancellationToken::new();
        let ready = readiness_check(&workers, status.subscribe(), leaving.clone());
        if config.join_file.is_some() {
            tokio::spawn(readiness_file::publish(config.state_dir.clone(), ready.clone(), stop.clone()));
        }
        serve_admin_pages(config, workers.context(), require_passed_worker(&workers, ready)).await?;

        let executions = Executions {
            workers: Arc::clone(&workers),
            host: Arc::clone(&host),
            boot_id: boot_id.clone(),
            closing: closing.clone(),
            stop: stop.clone(),
            visits: Arc::default(),
            commands: config.commands,
        };
        executions.resume().await;
        executions.serve_enter(Sha256::digest(identity.key).into());
        let serving = serving::serve_grpc_services(connections, executions, status.subscribe(), stop.clone())?;

        let capabilities = host.capabilities();
        let mut missing_capabilities = capabilities.missing();
        if host.lacks_cpuset() {
            missing_capabilities.push("cpuset".to_owned());
        }
        if !config.commands {
            missing_capabilities.push(COMMANDS_CAPABILITY.to_owned());
        }
        if config.measure_host == Some(false) {
            missing_capabilities.push(MEASURE_HOST_CAPABILITY.to_owned());
        }
        missing_capabilities.sort();

        let mut present_capabilities = capabilities.present();
        if !config.commands && config.measure_host == Some(true) {
            present_capabilities.push(MEASURE_HOST_CAPABILITY.to_owned());
        }
        if config.uses_callbacks() {
            present_capabilities.push(CALLBACK_CAPABILITY.to_owned());
        }
        present_capabilities.sort();

        let description = HostDescription {
            machine_id: machine,
            boot_id: boot_id.clone(),
            execution_endpoint: endpoint.to_string(),
            replicas: config.first_hops(),
            capabilities: present_capabilities,
            missing_capabilities,
        };
        let agent = &identity.id;
        let endpoint = &description.execution_endpoint;
        tracing::info!(agent, endpoint, missing = ?description.missing_capabilities, "agent started");

        let describe_workers = describe_workers(Arc::clone(&workers), Arc::clone(&host), labels, boot_id);
        let sessions = SessionManager {
            identity,
            host: description,
            workers: Arc::clone(&workers),
            describe_workers,
            joining: Joining::of(config),
            status,
            farewell: RetirementAcks::default(),
            removed: tokio::sync::Notify::new(),
        };
        let finish_timeout = (config.on_stop == OnStop::Finish).then(|| Duration::from_secs(config.finish_seconds));
        Ok(Agent { host, workers, sessions, removed, leaving_workers, leaving, closing, stop, serving, finish_timeout })
    }

    /// Runs the agent until `shutdown` is cancelled or `orphaned` signals that its parent process is gone, and then
    /// shuts it down.
    pub(crate) async fn run_until_shutdown(
        mut self,
        shutdown: &CancellationToken,
        orphaned: &CancellationToken,
        drain: bool,
    ) -> anyhow::Result<()> {
        let reap_orphans = async {
            if let Err(error) = orphans::reap_continuously().await {
                tracing::error!(%error, "cannot reap jobs' orphaned processes any more: restart the agent");
            }
            std::future::pending().await
        };
        let track_workers = async {
            tokio::join!(
                self.end_jobs_when_removed(),
                self.retire_removed_workers(),
                self.retire_leaving_workers(),
                markers::mark_when_passed(&self.workers),
                markers::mark_when_retired(&self.workers, |reason| reason != finish::DEPARTED_REASON),
            );
            std::future::pending().await
        };

        let ended = tokio::select! {
            never = reap_orphans => never,
            never = track_workers => never,
            kept = self.sessions.keep(&self.stop) => {
                kept.context("the agent cannot continue without its state directory")
            }
            () = self.wait_for_shutdown(shutdown, orphaned, drain) => Ok(()),
        };

        self.stop_tasks().await;
        for roots in self.host.other_workers("").unwrap_or_default() {
            if let Err(error) = crate::rootfs::lease::discard_unused_roots(&roots) {
                tracing::warn!(
                    worker = roots.worker(),
                    %error,
                    "cannot discard the fresh root file system that was prepared for the next lease"
                );
            }
        }

        self.host.close_networks();
        // This removes only empty cgroups, so those of running jobs remain.
        self.host.dissolve();
        tracing::info!("agent stopped");
        ended
    }

    /// Waits for a shutdown request, then finishes or ends jobs as configured while the agent's session with the
    /// cluster is still open.
    async fn wait_for_shutdown(&self, shutdown: &CancellationToken, orphaned: &CancellationToken, drain: bool) {
        tokio::select! {
            () = shutdown.cancelled() => tracing::info!(drain, "stopping: a signal asked for it"),
            () = orphaned.cancelled() => tracing::info!("stopping and ending all jobs: standard input was closed"),
        }
        self.leaving.cancel();
        if let Some(timeout) = self.finish_timeout {
            tokio::select! {
                () = self.retire_all_workers(timeout) => {}
                () = orphaned.cancelled() => {}
            }
        }
        self.closing.cancel();
        if drain || orphaned.is_cancelled() {
            self.end_jobs().await;
        }
    }

    /// Ends all jobs whenever the cluster says that it has removed this agent.
    async fn end_jobs_when_removed(&self) {
        loop {
            self.sessions.removed.notified().await;
            for worker in self.workers.handles() {
                drop(worker.status().wait_for(|status| status.lease.is_none()).await);
            }
            self.end_jobs().await;
        }
    }

    /// Ends every job on this host, including those started by earlier agent processes.
    async fn end_jobs(&self) {
        // Wait for starts that are in progress. No new ones can begin (see `Executions::start`).
        drop(join_all(self.workers.handles().map(|worker| worker.gate())).await);

        let mut ending = tokio::task::JoinSet::new();
        for handle in self.workers.handles() {
            let grace = handle.status().borrow().last.as_ref().map(|lease| Duration::from_millis(lease.stop_grace));
            let roots = self.host.roots(&handle.name);
            let epochs = roots.and_then(|roots| Ok((roots.epochs()?, roots)));
            let (epochs, roots) = match epochs {
                Ok(found) => found,
                Err(error) => {
                    tracing::error!(
                        worker = handle.name,
                        %error,
                        "cannot list the worker's lease directories, so its job cannot be ended"
                    );
                    continue;
                }
            };

            // Skip roots that were prepared in advance and have no lease yet. They are discarded when the agent exits.
            let is_lease = |lease: &LeasePaths| crate::supervisor::has_prepared_execution(lease).unwrap_or(true);
            for lease in epochs.into_iter().map(|epoch| roots.lease(epoch)).filter(is_lease) {
                let worker = handle.name.clone();
                let grace = grace.unwrap_or(limits::STOP_GRACE_PERIOD);
                if let Err(error) = crate::supervisor::mark_running_commands_interrupted(&lease) {
                    tracing::warn!(worker, %error, "cannot record that the shutdown interrupts a job");
                }

                let last = handle.status().borrow().last.clone();
                let job = last.filter(|last| last.epoch == lease.epoch()).map(|last| last.job_id);
                ending.spawn(async move {
                    let cancel = CancellationToken::new();
                    let deadline = std::time::Instant::now() + grace + limits::DETACHED_JOB_SHUTDOWN_TIMEOUT;
                    crate::cleanup::results::end_job_and_collect_results(&lease, grace, deadline, &cancel).await;
                    let observed = stop_lease(&lease, grace, &cancel).await;
                    tracing::info!(worker, epoch = lease.epoch(), job, ?observed, "job ended");
                });
            }
        }

        ending.join_all().await;
    }

    /// Stops all of the agent's tasks and waits for them. Jobs keep running.
    async fn stop_tasks(&mut self) {
        self.closing.cancel();
        self.stop.cancel();
        self.workers.stop().await;
        if tokio::time::timeout(limits::SERVER_SHUTDOWN_TIMEOUT, &mut self.serving).await.is_err() {
            tracing::info!("closing connections that are still open");
            self.serving.abort();
        }
    }
}

fn open_host(config: &AgentConfig, launcher: Launcher) -> anyhow::Result<Arc<Host>> {
    Host::open(&config.state_dir, &check::switches(config)?, launcher.keeping(config.job_output_bytes))
        .with_context(|| format!("cannot prepare the workers' directories in {}", config.state_dir.display()))
}

/// Loads the agent's saved state for a configured worker, or creates it.
///
/// If the settings now name a different pool, the worker stays in its original pool until it has been retired there. A
/// worker that this agent retired itself, for example at shutdown, is put back into service.
fn load_worker_record(state_dir: &StateFolder, worker: &WorkerConfig) -> anyhow::Result<WorkerRecord> {
    let fresh = WorkerRecord::new(&worker.pool, Facts::default());
    let record = match state_dir.worker(&worker.name)? {
        Some(known) if known.pool == worker.pool && known.facts.retired.as_deref() == Some(finish::DEPARTED_REASON) => {
            WorkerRecord::new(&known.pool, Facts { retired: None, ..known.facts })
        }
        Some(known) if known.pool == worker.pool => return Ok(known),
        Some(known) if known.facts.retired.is_none() => {
            let name = &worker.name;
            let pool = &known.pool;
            let wanted = &worker.pool;
            tracing::error!(
                name,
                pool,
                wanted,
                "the worker stays in its old pool: retire it there, then restart the agent to move it"
            );
            return Ok(known);
        }
        Some(_) | None => fresh,
    };

    // Save the record before registering the worker, so that its pool is still known after a crash.
    state_dir.save_worker(&worker.name, &record)?;
    Ok(record)
}

/// Returns each worker's configuration, keyed by its full resource name. Annotations are added to describe the host
/// resources that are assigned to the worker.
fn worker_configs_by_full_name(
    config: &AgentConfig,
    records: &[(String, WorkerRecord)],
    host: &Host,
) -> BTreeMap<String, WorkerConfig> {
    let full_name =
        |record: &WorkerRecord, worker: &WorkerConfig| format!("pools/{}/workers/{}", record.pool, worker.name);
    let both = records.iter().zip(&config.workers);
    both.map(|((_, record), worker)| (full_name(record, worker), host.job_defaults().shares.annotate(worker))).collect()
}

/// Returns a callback that describes the current state of each worker, for the request that opens a session with the
/// cluster.
fn describe_workers(
    workers: Arc<Workers>,
    host: Arc<Host>,
    settings: BTreeMap<String, WorkerConfig>,
    boot_id: String,
) -> Arc<dyn Fn() -> Vec<v1::SessionWorker> + Send + Sync> {
    Arc::new(move || {
        let active = workers.handles().filter(|handle| handle.status().borrow().facts.retired.is_none());
        let described = active.map(|handle| {
            let facts = handle.status().borrow().facts.clone();
            let lost = host.roots(&handle.name).and_then(|roots| job_lost(&facts, &roots.lease(facts.epoch), &boot_id));
            let job = match lost {
                _ if facts.epoch == 0 => v1::session_worker::Job::Unspecified,
                Ok(false) => v1::session_worker::Job::Alive,
                Ok(true) => v1::session_worker::Job::Lost,
                Err(error) => {
                    // Report the job as alive, because reporting it as lost would end a job that may still be running.
                    tracing::error!(
                        worker = handle.name,
                        %error,
                        "cannot read the records of the worker's job: it is reported as running"
                    );
                    v1::session_worker::Job::Alive
                }
            };

            let known = settings.get(&handle.name);
            let labels = known.map(|known| known.labels.clone().into_iter().collect()).unwrap_or_default();
            let annotations = known.map(|known| known.annotations.clone().into_iter().collect()).unwrap_or_default();
            let pool = known.map(|known| format!("pools/{}", known.pool));
            v1::SessionWorker {
                name: handle.name.clone(),
                labels,
                annotations,
                epoch: facts.epoch,
                job: job.into(),
                obligations: facts.obligations.as_ref().map(ObligationsFact::decode).unwrap_or_default(),
                obligations_session: facts.obligations.as_ref().map_or(0, |stored| stored.session),
                leaving: known.is_none(),
                resource: known.map(|known| known.resource.clone()).unwrap_or_default(),
                configured_pool: pool.filter(|pool| !handle.name.starts_with(&format!("{pool}/"))).unwrap_or_default(),
            }
        });
        described.collect()
    })
}

/// Creates the agent's connection to the replicas. The agent's key serves as its access token, and is sent only if no
/// endpoint could expose it to eavesdroppers.
fn create_cluster_link(config: &AgentConfig, identity: &Identity) -> Result<Arc<Link>, remuda_client::Error> {
    let builder = config.client_builder().sticky().replicas_file(config.state_dir.join("replicas.json"));
    let client = builder.clone().build()?;
    if !client.endpoints().urls().iter().all(|url| transport_is_private(url)) {
        return Ok(Link::over(client));
    }
    Ok(Link::over(builder.token(AccessToken::of_agent(&identity.id, identity.key)).build()?))
}

/// Returns a function that checks that the agent serves at least one worker, and otherwise gives the reason.
fn readiness_check(
    workers: &Arc<Workers>,
    status: watch::Receiver<SessionStatus>,
    leaving: CancellationToken,
) -> impl Fn() -> Result<(), String> + Clone + Send + Sync + use<> {
    // Open connections must not keep the state directory locked after the agent has stopped.
    let served = Arc::downgrade(workers);
    move || match served.upgrade().filter(|_| !leaving.is_cancelled()) {
        Some(workers) => status.borrow().check_ready(&workers),
        None => Err("workers none: the agent is stopping".to_owned()),
    }
}

/// Extends a readiness check, so that a new agent fails it until a worker has passed its checks. Later failures do not
/// count, because an outage of the pool would otherwise make an autoscaling group replace every host.
fn require_passed_worker<F: Fn() -> Result<(), String> + Clone + Send + Sync>(
    workers: &Arc<Workers>,
    check: F,
) -> impl Fn() -> Result<(), String> + Clone + Send + Sync + use<F> {
    let workers = Arc::downgrade(workers);
    move || {
        check()?;
        if workers.upgrade().is_some_and(|workers| workers.has_passed()) {
            return Ok(());
        }
        Err("workers none: no worker has passed its checks yet; `remuda worker list` shows why".to_owned())
    }
}

/// Serves the metrics and the health checks at the `admin` address, if it is set.
async fn serve_admin_pages(
    config: &AgentConfig,
    context: &AgentContext,
    ready: impl Fn() -> Result<(), String> + Clone + Send + Sync + 'static,
) -> anyhow::Result<()> {
    let Some(address) = config.admin else { return Ok(()) };
    let (acceptor, _) =
        serving::build_connection_acceptor(&context.folder, config.requires_tls(address), Protocol::Http)?;
    let bound = metrics::serve(address, acceptor, Arc::clone(&context.metrics), ready, context.stop.clone()).await;
    let bound = bound.with_context(|| format!("cannot listen on {address} (setting `admin`)"))?;
    tracing::info!(%bound, "metrics served");
    Ok(())
}

/// Returns this machine's ID. Falls back to the host name, because containers often have no machine ID.
fn machine_id() -> String {
    let written = ["/etc/machine-id", "/var/lib/dbus/machine-id"].iter();
    let written = written.filter_map(|path| std::fs::read_to_string(path).ok());
    let mut written = written.map(|text| text.trim().to_owned()).filter(|text| !text.is_empty());
    written.next().unwrap_or_else(|| format!("host-{}", host_name()))
}

fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}
