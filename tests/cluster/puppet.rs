//! A fake agent that opens sessions, sends heartbeats, reports cleaning runs and goes silent under the control of a
//! test.
//!
//! Its workers belong to a separate pool whose only cleaning step is `stop`. They never run any real processes.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use remuda_client::Client;
use remuda_wire::v1;
use tokio::task::JoinHandle;

use crate::cluster::{limits, until};

/// The interval between heartbeats.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the spec of a pool for fake agents, with `stop` as its only cleaning step and an hour to start each run.
pub(crate) fn pool_spec() -> v1::PoolSpec {
    let stop = v1::Step { name: "stop".into(), kind: v1::step::Kind::Stop.into(), ..Default::default() };
    let hour = prost_types::Duration { seconds: 3_600, nanos: 0 };
    let cleaning = v1::CleaningSettings { steps: vec![stop], start_within: Some(hour), ..Default::default() };
    v1::PoolSpec { cleaning: Some(cleaning), ..Default::default() }
}

/// A fake agent controlled by a test.
pub(crate) struct FakeAgent {
    /// The ID of the agent's current session.
    pub(crate) session: u64,
    session_request: v1::OpenSessionRequest,
    client: Client,
    heartbeat_task: Option<JoinHandle<()>>,
}

impl FakeAgent {
    /// Registers a fake agent with the named workers and starts its heartbeats. The agent key is derived from `id`.
    pub(crate) async fn join(client: &Client, id: &str, workers: &[String]) -> Result<Self> {
        let worker = |name: &String| v1::SessionWorker { name: name.clone(), ..Default::default() };
        Self::join_with(client, id, workers.iter().map(worker).collect()).await
    }

    /// Registers a fake agent like [`Self::join`], but takes full worker descriptions, such as labels.
    pub(crate) async fn join_with(client: &Client, id: &str, workers: Vec<v1::SessionWorker>) -> Result<Self> {
        let mut key = id.as_bytes().to_vec();
        key.resize(32, 0);
        let session_request = v1::OpenSessionRequest {
            agent_id: id.into(),
            agent_key: key,
            machine_id: format!("machine-{id}"),
            boot_id: format!("boot-{id}"),
            execution_endpoint: "http://127.0.0.1:9".into(),
            workers,
            ..Default::default()
        };
        let mut made = Self { session: 0, session_request, client: client.clone(), heartbeat_task: None };
        let refused = made.open().await?;
        ensure!(refused.is_empty(), "{id}: {refused:?}");
        Ok(made)
    }

    /// Opens a new session, and returns the results for the workers that the cluster refused.
    pub(crate) async fn open(&mut self) -> Result<Vec<v1::SessionWorkerResult>> {
        self.stop_heartbeats();
        self.session_request.incarnation += 1;
        let answer = self.client.ask(self.session_request.clone()).await?;
        self.session = answer.session;
        self.start_heartbeats();
        Ok(answer.workers.into_iter().filter(|worker| !worker.refused.is_empty()).collect())
    }

    /// Adds a worker that will be registered with the next session.
    pub(crate) fn add_worker(&mut self, worker: &str) {
        self.session_request.workers.push(v1::SessionWorker { name: worker.into(), ..Default::default() });
    }

    /// Returns the client that the agent uses to call the cluster.
    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the request that opened the current session.
    pub(crate) fn session_request(&self) -> &v1::OpenSessionRequest {
        &self.session_request
    }

    /// Starts sending heartbeats in the background.
    pub(crate) fn start_heartbeats(&mut self) {
        let (client, session) = (self.client.clone(), self.session);
        let agent_id = self.session_request.agent_id.clone();
        self.stop_heartbeats();
        self.heartbeat_task = Some(tokio::spawn(async move {
            // The session stays alive only as long as heartbeats keep arriving.
            let mut beats = tokio::time::interval(HEARTBEAT_INTERVAL);
            loop {
                beats.tick().await;
                let beat = v1::HeartbeatRequest { agent_id: agent_id.clone(), session, ..Default::default() };
                let _ = client.ask(beat).await;
            }
        }));
    }

    /// Sends a single heartbeat.
    pub(crate) async fn beat(&self) -> Result<()> {
        let (agent_id, session) = (self.session_request.agent_id.clone(), self.session);
        self.client.ask(v1::HeartbeatRequest { agent_id, session, ..Default::default() }).await?;
        Ok(())
    }

    /// Stops the background heartbeats.
    pub(crate) fn stop_heartbeats(&mut self) {
        if let Some(heartbeat_task) = self.heartbeat_task.take() {
            heartbeat_task.abort();
        }
    }

    /// Reports the worker's current cleaning run as successful.
    pub(crate) async fn clean(&self, worker: &str) -> Result<()> {
        let answer = self.client.ask(self.report(worker).await?).await?;
        ensure!(answer.accepted, "{answer:?}");
        Ok(())
    }

    /// Builds a successful report for the worker's current cleaning run, without sending it.
    pub(crate) async fn report(&self, worker: &str) -> Result<v1::ReportCleaningRequest> {
        Ok(self.clean_report(worker, open_run(&self.client, worker).await?))
    }

    /// Builds a successful report for the given cleaning run, without sending it.
    pub(crate) fn clean_report(&self, worker: &str, run: u64) -> v1::ReportCleaningRequest {
        let step = v1::StepResult {
            name: "stop".into(),
            outcome: v1::step_result::Outcome::Done.into(),
            observed: true,
            tries: 1,
            ..Default::default()
        };
        let measures = v1::Measures {
            disk_free_bytes: 1 << 40,
            disk_free_permille: 900,
            inodes_free_permille: 900,
            memory_available_bytes: 1 << 36,
            read_only: Some(false),
            ..Default::default()
        };
        let (steps, measures) = (vec![step], Some(measures));
        let receipt = v1::CleaningReceipt { version: 1, generation: 1, steps, measures, ..Default::default() };
        let (agent_id, session) = (self.session_request.agent_id.clone(), self.session);
        v1::ReportCleaningRequest { agent_id, session, worker: worker.into(), run, receipt: Some(receipt) }
    }
}

impl Drop for FakeAgent {
    fn drop(&mut self) {
        self.stop_heartbeats();
    }
}

/// Fetches a worker by its full name.
pub(crate) async fn worker(client: &Client, name: &str) -> Result<v1::Worker> {
    let request = v1::GetWorkerRequest { name: name.into(), read: None };
    client.ask(request).await?.worker.context("a worker")
}

/// Returns the token of the worker's current cleaning run. Fails if there is none.
pub(crate) async fn open_run(client: &Client, name: &str) -> Result<u64> {
    let worker = worker(client, name).await?;
    Ok(worker.run.with_context(|| format!("{name} has no open run"))?.run)
}

/// Waits until the worker is in `state`, and returns it.
pub(crate) async fn wait_for_state(client: &Client, name: &str, state: v1::worker::State) -> Result<v1::Worker> {
    until(&format!("{name} to be {state:?}"), limits::WAIT, async || {
        let worker = worker(client, name).await?;
        ensure!(worker.state() == state, "it is {:?}", worker.state());
        Ok(Some(worker))
    })
    .await
}
