//! Starts a runner: acquires its worker, uploads the software, registers it with the CI server and launches it.

use std::time::Duration;

use remuda_client::execution::RegistryLogin;
use remuda_client::{Acquire, Lease};
use remuda_daemon::escape::line;
use remuda_daemon::labels::to_label_value;
use remuda_wire::reasons;
use tokio::time::timeout;

use super::describe::{cluster_job_id, job_title};
use super::lifecycle::{LEASE_CHECK_INTERVAL, LEASE_TTL, RunnerEnd};
use super::{Runner, RunnerStage};
use crate::engine::AutoscalingEngine;
use crate::frontend::Frontend;
use crate::source::CiSystem;

/// How long a runner waits for a free worker. This is the longest that the cluster allows, because a new request would
/// start at the back of the queue.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);

impl<S: CiSystem, F: Frontend> AutoscalingEngine<S, F> {
    pub(super) async fn acquire_worker(&self, runner: &Runner) -> Option<Lease> {
        let wanted = runner.snapshot().wanted;
        let mut acquire = Acquire { ttl: Some(LEASE_TTL), wait: ACQUIRE_TIMEOUT, ..self.settings.acquire.clone() };
        acquire.job = cluster_job_id(&wanted).unwrap_or(acquire.job);
        let key = self.source.job_key(&wanted).await.inspect_err(|error| self.log_server_error(error));
        let mut labelled = wanted.clone().with_label("job-key", &key.ok().flatten().unwrap_or_default());
        // The pool may choose caches by any label, and they must suit whichever job the runner gets.
        let cache_label = self.pool.borrow().spec.as_ref().and_then(|spec| Some(spec.faults.as_ref()?.job_key.clone()));
        if let Some(label) = cache_label.filter(|label| !self.source.is_label_certain(&wanted, label)) {
            labelled.labels.remove(&label);
        }
        acquire.job_labels = self.cluster_labels(&labelled);
        acquire.priority = acquire.priority.saturating_add(wanted.priority);

        let error = tokio::select! {
            biased;
            () = runner.wait_until_dismissed() => return None,
            lease = self.client.acquire(&acquire) => match lease {
                Ok(lease) => {
                    let worker = to_label_value(lease.worker().bare());
                    let name = format!("{}-{:08x}", &worker[..worker.len().min(50)], rand::random::<u32>());
                    let mut registration = runner.registration.borrow_mut();
                    registration.name = name;
                    registration.pool_generation = self.pool.borrow().generation;
                    registration.source = self.has_ci_server().then(|| self.source.identity());
                    runner.lease.get_or_init(|| lease.clone());
                    runner.stage.set(RunnerStage::Starting);
                    return Some(lease);
                }
                Err(error) => error,
            },
        };

        self.back_off(&wanted.group, None);
        tracing::warn!("cannot lease a worker for {}: {}", job_title(&wanted), line(error.message()));
        if !error.is(reasons::JOB_KEY_FENCED.name) {
            self.record_failing_runner();
        } else if let Err(error) = self.source.refuse(&wanted, error.message()).await {
            self.log_server_error(&error);
        }
        None
    }

    pub(super) async fn start(&self, runner: &Runner, lease: &Lease) -> Result<(), RunnerEnd> {
        self.store.save::<F>(lease.key(), &runner.snapshot()).map_err(|error| RunnerEnd::Lost(error.to_string()))?;
        let mut watched = lease.clone();
        tokio::select! {
            biased;
            () = runner.wait_until_dismissed() => return Err(RunnerEnd::Dismissed),
            why = F::wait_until_lost(&mut watched) => return Err(RunnerEnd::Lost(why)),
            sent = self.prepare_worker(runner, lease) => sent.map_err(RunnerEnd::NotStarted)?,
        }
        let launch = self.source.register(&runner.snapshot()).await.map_err(RunnerEnd::NotRegistered)?;
        let Some(launch) = launch else {
            self.remove_waiting_job(&runner.snapshot().wanted);
            return Err(RunnerEnd::Dismissed);
        };
        runner.registration.borrow_mut().id = launch.id;
        self.save_runner(runner);
        runner.output.borrow_mut().secret = launch.secret;
        let mut env = self.settings.env.clone().into_iter().chain(launch.env).collect();
        let software = &self.settings.software;
        let command =
            if launch.command.is_empty() { software.script_command(launch.script, &mut env) } else { launch.command };
        let started = async { self.client.execution(lease.key())?.merging_output().start(command, env, false).await };
        started.await.map_err(|error| RunnerEnd::NotStarted(error.message().to_owned()))?;
        launch.job.into_iter().for_each(|job| self.record_job(runner, job));
        runner.stage.set(RunnerStage::Started);
        Ok(())
    }

    /// Checks that the worker's agent responds, then prepares the job's root file system and uploads the runner
    /// software. Without the check, calls to an unreachable agent would take minutes to time out.
    async fn prepare_worker(&self, runner: &Runner, lease: &Lease) -> Result<(), String> {
        let execution = self.client.execution(lease.key()).map_err(|error| error.message().to_owned())?;
        if timeout(LEASE_CHECK_INTERVAL, execution.status()).await.is_err() {
            runner.is_agent_unreachable.set(true);
            return Err("its agent is not reachable from this machine".to_owned());
        }
        let mut root = self.settings.root.clone();
        // The logins of cloud registries expire within hours, so an operator keeps renewing the stored one.
        if let Some(image) = root.image.clone().filter(|_| root.login.is_some()) {
            let login = tokio::task::spawn_blocking(move || RegistryLogin::stored_for(&image)).await;
            root.login = Some(login.map_err(|error| error.to_string())?.map_err(|error| error.message().to_owned())?);
        }
        let prepared = self.client.prepare_root(lease.key(), &root, |_| ()).await;
        let warning = prepared.map_err(|error| error.message().to_owned())?.warning;
        if !warning.is_empty() {
            tracing::warn!("{}", line(&warning));
        }
        match self.settings.software.files().map_err(|error| error.to_string())? {
            Some(files) => F::upload(&self.client, lease, files).await,
            None => Ok(()),
        }
    }
}
