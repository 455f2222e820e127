//! Retires workers at the agent's own request. An agent with `on_stop = "finish"` retires all its workers when it
//! stops, and a starting agent retires those that were removed from its settings.
//!
//! The agent asks the registry to retire the workers. Idle workers are retired immediately, and leased ones after their
//! job and its cleanup. No new jobs arrive, and the last ones leave nothing behind. The retirement has the reason
//! `DEPARTED`, which lasts only until the agent registers the worker again.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use remuda_client::Error;
use remuda_wire::reasons::SESSION_ENDED;
use remuda_wire::v1;

use super::Agent;
use crate::config::AgentConfig;
use crate::host::{Host, WorkerPaths};
use crate::supervisor::has_prepared_execution;
use crate::worker::WorkerHandle;
use crate::worker::markers::UNREAD_RESULTS_TIMEOUT;
use crate::worker::session::SessionStatus;
use crate::worker::state_folder::{FolderError, StateFolder, WorkerRecord};

/// The retirement reason of a worker that was retired at its own agent's request. The agent may register such a worker
/// again.
pub(super) const DEPARTED_REASON: &str = "DEPARTED";

/// The explanation for the retirement of a worker that has left the settings.
const REMOVED_REASON: &str = "removed from its agent's settings";

mod limits {
    use std::time::Duration;

    /// How often a stopping agent checks whether any worker is still being cleaned.
    pub(super) const CLEANING_POLL_INTERVAL: Duration = Duration::from_millis(100);
    /// How often a stopping agent checks whether the results of its detached jobs have been read.
    pub(super) const RESULTS_POLL_INTERVAL: Duration = Duration::from_secs(1);
    /// How long a stopping agent waits for its remaining workers to be retired, once `finish_seconds` has passed and no
    /// worker is being cleaned.
    pub(super) const FORCED_RETIREMENT_TIMEOUT: Duration = Duration::from_secs(60);
    /// How long a stopping agent keeps trying to tell the cluster, by heartbeat, that it knows that its workers are
    /// retired. This allows a few attempts.
    pub(super) const RETIREMENT_ACK_TIMEOUT: Duration = Duration::from_secs(5);
    /// How long a stopping agent without jobs waits for a cluster that does not respond. It outlasts a failover, and is
    /// below the time after which systemd kills a service by default.
    pub(super) const UNREACHABLE_CLUSTER_TIMEOUT: Duration = Duration::from_secs(30);
}

/// Returns the workers that the agent has served before and that `configured` lacks, unless they are retired.
pub(super) fn removed_workers(
    state_dir: &StateFolder,
    configured: &[(String, WorkerRecord)],
) -> Result<Vec<(String, WorkerRecord)>, FolderError> {
    let mut removed = Vec::new();
    for name in state_dir.worker_names()? {
        if configured.iter().any(|(known, _)| *known == name) {
            continue;
        }
        match state_dir.worker(&name) {
            Ok(record) => {
                removed.extend(record.filter(|record| record.facts.retired.is_none()).map(|record| (name, record)));
            }
            Err(error) => tracing::warn!(%error, "cannot read the record of a worker that is no longer configured"),
        }
    }
    Ok(removed)
}

/// Returns `true` if a worker that has left the settings may have a job on this host, or the remains of one.
pub(super) fn needs_cleaning(name: &str, record: &WorkerRecord, config: &AgentConfig, host: &Arc<Host>) -> bool {
    let has_job = |paths: WorkerPaths| {
        let epochs = paths.epochs().unwrap_or_default();
        epochs.into_iter().any(|epoch| has_prepared_execution(&paths.lease(epoch)).unwrap_or(true))
    };
    (config.commands && record.facts.epoch != 0)
        || host.internal_worker_paths(&format!("pools/{}/workers/{name}", record.pool)).is_ok_and(has_job)
}

impl Agent {
    /// Retires the workers that have left the settings during a job, once that has ended and they are clean.
    pub(super) async fn retire_leaving_workers(&self) {
        let leaving = self.leaving_workers.iter().filter_map(|name| self.workers.handle(name));
        join_all(leaving.map(|worker| async move {
            while worker.status().borrow().facts.retired.is_none() {
                let mut sessions = self.sessions.status.subscribe();
                self.retire(worker, false, REMOVED_REASON).await;
                // The attempt also ends if the cluster refuses the agent, and is then repeated in the next session.
                drop(sessions.changed().await);
            }
        }))
        .await;
    }

    /// Retires all workers. Jobs have `timeout` to finish, after which their leases are ended.
    pub(super) async fn retire_all_workers(&self, timeout: Duration) {
        tokio::select! {
            () = self.retire_with_deadlines(timeout) => {}
            () = self.until_idle_without_cluster(limits::UNREACHABLE_CLUSTER_TIMEOUT) => {
                tracing::warn!("stopping without retiring the workers, because the cluster does not respond");
            }
        }
    }

    /// Completes when there is nothing to wait for, because no worker is leased and the cluster has not responded for
    /// `timeout`.
    pub(super) async fn until_idle_without_cluster(&self, timeout: Duration) {
        loop {
            tokio::time::sleep(timeout).await;
            let silence = self.workers.context().metrics.heartbeat_age();
            let is_idle = self.workers.handles().all(|worker| worker.status().borrow().facts.epoch == 0);
            if is_idle && silence.is_none_or(|silence| silence >= timeout) {
                return;
            }
        }
    }

    async fn retire_with_deadlines(&self, timeout: Duration) {
        let began = Instant::now();
        let retire_all = |now: bool| {
            join_all(self.workers.handles().map(move |worker| self.retire(worker, now, "its agent is stopping")))
        };

        if tokio::time::timeout(timeout, retire_all(false)).await.is_err() {
            tracing::warn!(after = ?timeout, "some workers are not retired yet");
            tokio::select! {
                _ = retire_all(true) => {}
                () = self.until_no_cleaning_for(limits::FORCED_RETIREMENT_TIMEOUT) => {
                    tracing::warn!("stopping although some workers are not retired");
                    return;
                }
            }
        }

        match self.workers.handles().filter(|worker| worker.status().borrow().postponed).count() {
            0 => tracing::info!("all workers are retired"),
            workers => {
                tracing::warn!(workers, "stopping without cleaning the workers whose cleaning cannot start soon")
            }
        }
        self.acknowledge_retirements().await;
        self.wait_for_readers(timeout.saturating_sub(began.elapsed())).await;
    }

    /// Waits up to `timeout` for clients to read the results of recent detached jobs, which may disappear with the
    /// host. Older results do not count, because they would delay every restart.
    async fn wait_for_readers(&self, timeout: Duration) {
        let deadline = Instant::now() + timeout;
        let mut has_logged = false;

        while Instant::now() < deadline {
            let host = Arc::clone(&self.host);
            let age = tokio::task::spawn_blocking(move || host.archive().latest_unread_age()).await;
            if age.ok().flatten().is_none_or(|age| age >= UNREAD_RESULTS_TIMEOUT) {
                return;
            }

            if !std::mem::replace(&mut has_logged, true) {
                tracing::info!("waiting for clients to read the results of detached jobs");
            }
            tokio::time::sleep(limits::RESULTS_POLL_INTERVAL).await;
        }
    }

    /// Waits until `timeout` has passed without any worker being cleaned. Cleaning is ignored while the cluster is
    /// unreachable, because nothing would then limit the duration and number of cleaning runs.
    pub(super) async fn until_no_cleaning_for(&self, timeout: Duration) {
        let mut last_cleaning = Instant::now();
        while last_cleaning.elapsed() < timeout {
            tokio::time::sleep(limits::CLEANING_POLL_INTERVAL).await;

            let silence = self.workers.context().metrics.heartbeat_age();
            if self.workers.cleaning_soon()
                && silence.is_some_and(|silence| silence < limits::UNREACHABLE_CLUSTER_TIMEOUT)
            {
                last_cleaning = Instant::now();
            }
        }
    }

    /// Asks the cluster to retire a worker, and waits until it has. The wait also ends if the worker's cleaning is
    /// delayed for too long to wait for. If `end_lease_now` is set, the worker's current lease is ended immediately.
    async fn retire(&self, worker: &WorkerHandle, end_lease_now: bool, reason: &str) {
        let mut status = worker.status();
        let mut sessions = self.sessions.status.subscribe();

        // A new session registers the worker again, so the request is repeated in each one.
        while status.borrow().facts.retired.is_none() {
            let current = sessions.borrow_and_update().clone();
            match current {
                // The name may belong to another agent, whose worker must not be retired.
                SessionStatus::Open { refused, .. } if refused.contains_key(&worker.name) => return,
                SessionStatus::Open { session, .. } => {
                    let asked = self.give_up(&worker.name, session, end_lease_now, reason).await;
                    if let Some(error) = asked.err().filter(|error| !error.is(SESSION_ENDED.name)) {
                        // The worker is already retired.
                        tracing::info!(worker = worker.name, %error, "cannot retire the worker");
                        return;
                    }
                }
                SessionStatus::Failed(_) if status.borrow().facts.epoch == 0 => return,
                SessionStatus::Failed(_) | SessionStatus::Connecting => {}
            }

            tokio::select! {
                _ = status.wait_for(|status| status.facts.retired.is_some() || status.postponed) => return,
                _ = sessions.changed() => {}
            }
        }
    }

    /// Retires the workers that were removed from the settings, so that they are not reported as lost. First waits for
    /// a session.
    pub(super) async fn retire_removed_workers(&self) {
        let mut sessions = self.sessions.status.subscribe();
        for (name, record) in &self.removed {
            let worker = format!("pools/{}/workers/{name}", record.pool);
            let result = loop {
                let current = sessions.borrow_and_update().clone();
                if let SessionStatus::Open { session, .. } = current {
                    match self.give_up(&worker, session, false, REMOVED_REASON).await {
                        Err(error) if error.is(SESSION_ENDED.name) => {}
                        result => break result,
                    }
                }
                drop(sessions.changed().await);
            };

            // Any other refusal means that the worker is retired, gone or owned by another agent.
            tracing::info!(worker, retired = result.is_ok(), "gave up a worker that is no longer configured");
            let state_dir = Arc::clone(&self.workers.context().folder);
            let name = name.clone();
            let mut record = record.clone();
            record.facts.retired = Some(DEPARTED_REASON.to_owned());
            if let Ok(Err(error)) = tokio::task::spawn_blocking(move || state_dir.save_worker(&name, &record)).await {
                tracing::warn!(worker, %error, "cannot write the worker's record");
            }
        }
    }

    async fn give_up(&self, worker: &str, session: u64, end_lease_now: bool, reason: &str) -> Result<(), Error> {
        let context = self.workers.context();
        let request = v1::RetireWorkerRequest {
            name: worker.to_owned(),
            actor: context.agent.clone(),
            reason: reason.to_owned(),
            now: end_lease_now,
            session,
            ..Default::default()
        };
        context.link.ask(&request).await.map(drop)
    }

    async fn acknowledge_retirements(&self) {
        if !self.sessions.status.borrow().is_open() {
            return;
        }
        let retired = self.workers.retired();
        if tokio::time::timeout(
            limits::RETIREMENT_ACK_TIMEOUT,
            self.sessions.farewell.wait_until_acknowledged(&retired),
        )
        .await
        .is_err()
        {
            tracing::warn!(
                "the cluster did not respond, so it will keep the records of the retired workers for longer"
            );
        }
    }
}
