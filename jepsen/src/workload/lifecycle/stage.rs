//! The pool and the fake agents on which a lifecycle script runs, and the steps from which scripts are built.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use remuda_client::{Call, CallOptions, Client, Error, Secret, Write};
use remuda_wire::v1::worker::State;
use remuda_wire::v1::{self, JobOutcome};
use tokio::task::JoinSet;

use super::sessions::replaced_live_session;
use crate::cluster::fake_agent_pool;
use crate::history::observations::Detail;
use crate::plan::scripts::agent_id;
use crate::workload::client::clean_receipt;
use crate::workload::load::Load;
use crate::workload::without_secret::CallerWithoutSecret;

/// The timeout for all attempts of a call, which outlasts most faults.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for one attempt, so that a script soon leaves a replica that is cut off.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(700);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The duration of leases, waits and deadlines that must not end during a script.
pub(super) const FOREVER: Option<prost_types::Duration> = Some(prost_types::Duration { seconds: 3_600, nanos: 0 });

/// The reason why a script ended early.
#[derive(Debug)]
pub(super) enum Failure {
    /// The cluster responded with something other than what the script expects.
    Unexpected(String),
    /// A call failed, or the run ended.
    Interrupted(String),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Interrupted(error.to_string())
    }
}

/// The result of one step of a script.
pub(super) type Step<T = ()> = Result<T, Failure>;

/// Fails the script unless `holds`. `expectation` says what should have been true.
pub(super) fn expect(holds: bool, expectation: impl Into<String>) -> Step {
    if holds { Ok(()) } else { Err(Failure::Unexpected(expectation.into())) }
}

/// Parses labels of the form `key=value,key=value`.
pub(super) fn labels(text: &str) -> HashMap<String, String> {
    text.split(',').filter_map(|label| label.split_once('=')).map(|(key, value)| (key.into(), value.into())).collect()
}

fn call_options(load: &Load) -> CallOptions {
    // A throttled run is on a slow machine, where even a healthy replica may need longer than `ATTEMPT_TIMEOUT`.
    let attempt = if load.is_throttled() { CALL_TIMEOUT } else { ATTEMPT_TIMEOUT };
    CallOptions { total: CALL_TIMEOUT, attempt, ..CallOptions::default() }
}

/// A fake agent. It keeps its id from script to script, because many silent agents would look like a network failure.
pub(super) struct Agent {
    /// The request with which the agent opens its next session.
    pub(super) report: v1::OpenSessionRequest,
    /// The current session, or zero if it has none that a script relies on.
    session: Arc<AtomicU64>,
}

impl Agent {
    fn heartbeat(&self) -> v1::HeartbeatRequest {
        let session = self.session.load(Ordering::Relaxed);
        v1::HeartbeatRequest { agent_id: self.report.agent_id.clone(), session, ..Default::default() }
    }
}

/// The state of one client that runs scripts.
pub(super) struct Stage {
    load: Arc<Load>,
    client: Client,
    /// The resource name of the current script's pool.
    pub(super) pool: String,
    /// The agent that the steps act as.
    pub(super) agent: Agent,
    /// A second agent, with which a script may swap the first.
    pub(super) other_agent: Agent,
    /// The sessions that the script has opened in place of earlier ones.
    replacements: Vec<v1::OpenSessionResponse>,
    /// The generation of the pool's settings, which receipts must name.
    generation: u64,
    secret: Secret,
    /// The latest lease of each worker.
    leases: BTreeMap<String, v1::Lease>,
    /// The acquires that wait in the background.
    waiting: JoinSet<Result<v1::AcquireWorkerResponse, Error>>,
    _heartbeats: JoinSet<()>,
}

impl Stage {
    /// Creates the stage of the client with this number, and starts the heartbeats of its agents.
    pub(super) fn new(load: Arc<Load>, client: Client, number: usize) -> Self {
        let mut heartbeats = JoinSet::new();
        let [agent, other_agent] = [0, 1].map(|index| {
            let agent_id = agent_id(number, index);
            let session = Arc::new(AtomicU64::new(0));
            heartbeats.spawn(send_heartbeats(
                Arc::clone(&load),
                client.clone(),
                agent_id.clone(),
                Arc::clone(&session),
            ));

            let report = v1::OpenSessionRequest {
                machine_id: agent_id.clone(),
                agent_id,
                agent_key: vec![7; 32],
                boot_id: "boot".into(),
                execution_endpoint: "http://127.0.0.1:9".into(),
                ..Default::default()
            };
            Agent { report, session }
        });

        Self {
            load,
            client,
            pool: String::new(),
            agent,
            other_agent,
            replacements: Vec::new(),
            generation: 0,
            secret: Secret::random(),
            leases: BTreeMap::new(),
            waiting: JoinSet::new(),
            _heartbeats: heartbeats,
        }
    }

    /// Prepares for a script that uses the pool with this id.
    pub(super) fn begin(&mut self, pool_id: String) {
        self.pool = format!("pools/{pool_id}");
        self.leases.clear();
        if self.agent.report.agent_id > self.other_agent.report.agent_id {
            std::mem::swap(&mut self.agent, &mut self.other_agent);
        }
        self.agent.report.missing_capabilities.clear();
    }

    /// Sends a request that has no request id.
    pub(super) async fn request<R: Call>(&self, request: R) -> Step<R::Answer> {
        Ok(self.client.request_with(call_options(&self.load).with_effect(), request).await?.answer)
    }

    /// Sends such a request, and returns `None` if the cluster refuses it because its lease has ended.
    pub(super) async fn try_request<R: Call>(&self, request: R) -> Step<Option<R::Answer>> {
        match self.client.request_with(call_options(&self.load).with_effect(), request).await {
            Ok(response) => Ok(Some(response.answer)),
            Err(error) if error.is("LEASE_ENDED") => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Sends a request that changes the registry at most once.
    pub(super) async fn write<R: Write>(&self, request: R) -> Step<R::Answer> {
        Ok(self.client.write_with(call_options(&self.load), request).await?.answer)
    }

    /// Sends such a request, and returns `None` if the registry refuses it.
    pub(super) async fn try_write<R: Write>(&self, request: R) -> Step<Option<R::Answer>> {
        match self.client.write_with(call_options(&self.load), request).await {
            Ok(response) => Ok(Some(response.answer)),
            Err(error) if error.fact("decided_revision").is_some() && !error.is("REQUEST_TOO_OLD") => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Records a detail for the checkers.
    pub(super) fn record(&self, detail: &Detail) -> Step {
        self.load.details.put(detail).map_err(|error| Failure::Interrupted(format!("{error:#}")))
    }

    /// Returns a caller that lacks the secret of the script's leases.
    pub(super) fn without_secret(&self) -> CallerWithoutSecret<'_> {
        CallerWithoutSecret { client: &self.client, options: call_options(&self.load), details: &self.load.details }
    }

    /// Returns the resource name of a worker in the script's pool.
    pub(super) fn name(&self, worker: &str) -> String {
        format!("{}/workers/{worker}", self.pool)
    }

    /// Returns settings under which nothing happens unless a script causes it.
    pub(super) fn settings() -> v1::PoolSpec {
        let lease = Some(v1::LeaseSettings { ttl: FOREVER, ..Default::default() });
        let maintenance =
            Some(v1::MaintenanceSettings { retry_after: FOREVER, probation: Some(0), ..Default::default() });
        let mut spec = v1::PoolSpec { lease, maintenance, max_uses: 0, ready_max_age: FOREVER, ..fake_agent_pool() };
        spec.cleaning.get_or_insert_default().attempts = 1;
        spec
    }

    /// Creates the pool, and registers the workers without cleaning them. Each is a name, optionally with a space and
    /// labels.
    pub(super) async fn register(&mut self, spec: v1::PoolSpec, workers: &[&str]) -> Step {
        let pool_id = self.pool.trim_start_matches("pools/").to_owned();
        self.write(v1::CreatePoolRequest { pool_id, spec: Some(spec), ..Default::default() }).await?;
        self.generation = 1;
        self.report_workers(workers).await?;
        // The previous session belonged to another script.
        self.replacements.clear();
        Ok(())
    }

    /// Creates the pool with Available workers.
    pub(super) async fn create(&mut self, spec: v1::PoolSpec, workers: &[&str]) -> Step {
        self.register(spec, workers).await?;
        for worker in workers {
            self.clean(worker.split(' ').next().unwrap_or(worker), State::Available).await?;
        }
        Ok(())
    }

    /// Replaces the pool's settings.
    pub(super) async fn update(&mut self, spec: v1::PoolSpec) -> Step {
        let pool = Some(v1::Pool { name: self.pool.clone(), spec: Some(spec), ..Default::default() });
        self.write(v1::UpdatePoolRequest { pool, ..Default::default() }).await?;
        self.generation += 1;
        Ok(())
    }

    /// Opens a new session with these workers.
    pub(super) async fn report_workers(&mut self, workers: &[&str]) -> Step {
        let describe = |worker: &&str| {
            let (name, text) = worker.split_once(' ').unwrap_or((worker, ""));
            v1::SessionWorker { name: self.name(name), labels: labels(text), ..Default::default() }
        };
        self.agent.report.workers = workers.iter().map(describe).collect();
        self.open_session().await
    }

    /// Opens a new session with the agent's current report.
    pub(super) async fn open_session(&mut self) -> Step {
        self.agent.report.incarnation += 1;
        let response = self.request(self.agent.report.clone()).await?;

        let previous_session = self.agent.session.swap(response.session, Ordering::Relaxed);
        if previous_session > 0 {
            self.replacements.push(response);
        }
        Ok(())
    }

    /// Returns a heartbeat of the agent's current session.
    pub(super) fn heartbeat(&self) -> v1::HeartbeatRequest {
        self.agent.heartbeat()
    }

    /// Returns `true` if no session of the script has expired, which would have changed its workers.
    pub(super) async fn has_kept_its_sessions(&self) -> bool {
        for opened in &self.replacements {
            if !replaced_live_session(&self.client, call_options(&self.load), opened).await.unwrap_or(false) {
                return false;
            }
        }

        self.has_kept_session(&self.agent).await && self.has_kept_session(&self.other_agent).await
    }

    /// Returns `true` if the cluster confirms the agent's current session, or if no worker depends on one.
    async fn has_kept_session(&self, agent: &Agent) -> bool {
        let v1::HeartbeatRequest { agent_id, session, .. } = agent.heartbeat();
        let Some(worker) = agent.report.workers.first().filter(|_| session > 0) else { return true };
        // Unlike a heartbeat, a report is decided by the log. It names no open run, so only the reason for its refusal
        // matters.
        let worker = worker.name.clone();
        let report = v1::ReportCleaningRequest { agent_id, session, worker, run: 1, receipt: Some(clean_receipt()) };
        let result = self.client.request_with(call_options(&self.load), report).await;
        result.is_err_and(|error| error.fact("decided_revision").is_some() && !error.is("SESSION_ENDED"))
    }

    /// Reads a worker, along with the cluster's log time.
    pub(super) async fn read(&self, worker: &str) -> Step<(v1::Worker, u64)> {
        let response = self.request(v1::GetWorkerRequest { name: self.name(worker), read: None }).await?;
        Ok((response.worker.unwrap_or_default(), response.header.unwrap_or_default().log_time_ms))
    }

    /// Checks that a worker is in `state` now. `because` describes the step that has led there.
    pub(super) async fn expect_state(&self, worker: &str, state: State, because: &str) -> Step {
        let found = self.read(worker).await?.0.state();
        expect(found == state, format!("{} is {found:?} instead of {state:?} after {because}", self.name(worker)))
    }

    /// Sleeps briefly between two polls. Fails if the run has ended.
    pub(super) async fn pause(&self) -> Step {
        tokio::time::sleep(POLL_INTERVAL).await;
        if self.load.over.load(Ordering::Relaxed) {
            Err(Failure::Interrupted("the run has ended".into()))
        } else {
            Ok(())
        }
    }

    /// Reads a worker until the cluster's log time is after `log_time`.
    pub(super) async fn wait_until_after(&self, worker: &str, log_time: u64) -> Step {
        while self.read(worker).await?.1 <= log_time {
            self.pause().await?;
        }
        Ok(())
    }

    /// Waits until a worker leaves the state `from`, and checks that it is then in the state `to`.
    pub(super) async fn expect_change(&self, worker: &str, from: State, to: State, because: &str) -> Step {
        while self.read(worker).await?.0.state() == from {
            self.pause().await?;
        }
        self.expect_state(worker, to, because).await
    }

    /// Ends a worker's cleaning with a receipt that `change` has modified.
    pub(super) async fn report(&self, worker: &str, change: impl FnOnce(&mut v1::CleaningReceipt)) -> Step {
        let (found, _) = self.read(worker).await?;
        expect(
            found.state() == State::Cleaning,
            format!("{} is {:?} instead of being cleaned", found.name, found.state()),
        )?;
        let mut receipt = v1::CleaningReceipt { generation: self.generation, ..clean_receipt() };
        change(&mut receipt);
        let v1::HeartbeatRequest { agent_id, session, .. } = self.heartbeat();
        let receipt = Some(receipt);
        self.request(v1::ReportCleaningRequest { agent_id, session, worker: found.name, run: found.token, receipt })
            .await?;
        Ok(())
    }

    /// Reports a worker as clean, and checks that the report is refused because the cleaning may not start yet.
    pub(super) async fn expect_early_report(&self, worker: &v1::Worker) -> Step {
        let v1::HeartbeatRequest { agent_id, session, .. } = self.heartbeat();
        let receipt = Some(v1::CleaningReceipt { generation: self.generation, ..clean_receipt() });
        let report =
            v1::ReportCleaningRequest { agent_id, session, worker: worker.name.clone(), run: worker.token, receipt };

        match self.client.request_with(call_options(&self.load), report).await {
            Ok(_) => expect(false, format!("{} was cleaned while it waited for its holder", worker.name)),
            Err(error) if error.is("RUN_BACKS_OFF") => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Reports a worker as clean, and checks that it is then in `state`.
    pub(super) async fn clean(&self, worker: &str, state: State) -> Step {
        self.report(worker, |_| {}).await?;
        self.expect_state(worker, state, "a successful cleaning").await
    }

    /// Returns a request for any one worker, for a new job with these labels.
    pub(super) fn job(&self, job_labels: &str) -> v1::AcquireWorkerRequest {
        v1::AcquireWorkerRequest {
            pool: self.pool.clone(),
            job_id: format!("job-{}", self.load.jobs.fetch_add(1, Ordering::Relaxed)),
            job_labels: labels(job_labels),
            secret_sha256: self.secret.sha256(),
            ..Default::default()
        }
    }

    /// Remembers the leases in a response, and returns the ids of their workers.
    pub(super) fn record_leases(&mut self, response: v1::AcquireWorkerResponse) -> Vec<String> {
        let by_id = |lease: v1::Lease| (lease.worker.rsplit('/').next().unwrap_or_default().to_owned(), lease);
        let leases: BTreeMap<_, _> = response.lease.into_iter().chain(response.leases).map(by_id).collect();
        let workers = leases.keys().cloned().collect();
        self.leases.extend(leases);
        workers
    }

    /// Sends an acquire that does not wait. Returns the ids of the granted workers, which are none if it is refused.
    pub(super) async fn acquire(&mut self, request: v1::AcquireWorkerRequest) -> Step<Vec<String>> {
        Ok(self.try_write(request).await?.map(|response| self.record_leases(response)).unwrap_or_default())
    }

    /// Checks that an acquire gets exactly these workers.
    pub(super) async fn expect_grant(
        &mut self,
        request: v1::AcquireWorkerRequest,
        workers: &[&str],
        job: &str,
    ) -> Step {
        let granted = self.acquire(request).await?;
        expect(granted == workers, format!("{job} got {granted:?} instead of {workers:?} in {}", self.pool))
    }

    /// Leases a worker by its name to a job with these labels.
    pub(super) async fn lease(&mut self, worker: &str, job_labels: &str) -> Step {
        let request = v1::AcquireWorkerRequest { pool: self.name(worker), ..self.job(job_labels) };
        self.expect_grant(request, &[worker], "a job that names a free worker").await
    }

    /// Returns a worker's latest lease, as it was granted.
    pub(super) fn latest_lease(&self, worker: &str) -> v1::Lease {
        self.leases.get(worker).cloned().unwrap_or_default()
    }

    /// Returns the epoch of a worker's latest lease.
    pub(super) fn epoch(&self, worker: &str) -> u64 {
        self.leases.get(worker).map_or(0, |lease| lease.epoch)
    }

    /// Renews a worker's latest lease.
    pub(super) async fn renew(&self, worker: &str) -> Step<v1::RenewalResult> {
        let secret = self.secret.bytes().to_vec();
        let renewals = vec![v1::Renewal { worker: self.name(worker), epoch: self.epoch(worker), secret, ttl: None }];
        Ok(self.request(v1::RenewLeasesRequest { renewals }).await?.results.pop().unwrap_or_default())
    }

    /// Returns a worker's latest lease.
    pub(super) async fn end_lease(&self, worker: &str, outcome: JobOutcome) -> Step {
        self.write(self.return_request(&self.latest_lease(worker), outcome)).await.map(drop)
    }

    /// Builds the request with which the holder of a lease returns it.
    pub(super) fn return_request(&self, lease: &v1::Lease, outcome: JobOutcome) -> v1::ReturnWorkerRequest {
        let v1::Lease { worker, epoch, job_id, .. } = lease.clone();
        let secret = self.secret.bytes().to_vec();
        v1::ReturnWorkerRequest { worker, job_id, epoch, secret, outcome: outcome.into(), ..Default::default() }
    }

    /// Returns a worker and cleans it, so that it is Available again.
    pub(super) async fn recycle(&self, worker: &str) -> Step {
        self.end_lease(worker, JobOutcome::Success).await?;
        self.clean(worker, State::Available).await
    }

    /// Starts an acquire that waits, and returns its waiter's id once it is queued.
    pub(super) async fn enqueue(&mut self, request: v1::AcquireWorkerRequest) -> Step<u64> {
        let job_id = request.job_id.clone();
        let client = self.client.clone();
        let request = v1::AcquireWorkerRequest { wait: CALL_TIMEOUT.try_into().ok(), ..request };
        self.waiting
            .spawn(async move { Ok(client.write_with(CallOptions::waiting(CALL_TIMEOUT), request).await?.answer) });
        loop {
            if let Some(waiter) = self.waiters().await?.iter().find(|waiter| waiter.job_id == job_id) {
                return Ok(waiter.waiter);
            }
            match self.waiting.try_join_next() {
                Some(Ok(Ok(_))) => {
                    return expect(false, format!("{job_id} got a worker instead of waiting")).map(|()| 0);
                }
                Some(_) => return Err(Failure::Interrupted("an acquire stopped waiting".into())),
                None => self.pause().await?,
            }
        }
    }

    async fn waiters(&self) -> Step<Vec<v1::Waiter>> {
        Ok(self.request(v1::ListWaitersRequest { pool: self.pool.clone(), ..Default::default() }).await?.waiters)
    }

    /// Abandons the script unless the waiter is still queued. A waiter leaves the queue when a fault breaks its call.
    pub(super) async fn require_waiter(&self, id: u64) -> Step {
        let is_queued = self.waiters().await?.iter().any(|waiter| waiter.waiter == id);
        if is_queued { Ok(()) } else { Err(Failure::Interrupted("an acquire stopped waiting".into())) }
    }

    /// Waits until one of the waiting acquires is granted, and claims its leases. Returns the ids of their workers.
    pub(super) async fn await_grant(&mut self) -> Step<Vec<String>> {
        while let Some(result) = self.waiting.join_next().await {
            let Ok(Ok(response)) = result else { continue };
            let workers = self.record_leases(response);
            for worker in &workers {
                if !self.renew(worker).await?.refused.is_empty() {
                    return Err(Failure::Interrupted("a lease expired before it was claimed".into()));
                }
            }
            return Ok(workers);
        }
        Err(Failure::Interrupted("no waiting acquire was granted".into()))
    }

    /// Retires the script's workers and deletes its pool. It keeps trying, because a leftover lease would fail the run.
    pub(super) async fn remove_pool(&mut self) {
        self.waiting.abort_all();
        self.waiting.detach_all();
        // A leased worker takes two attempts: the first ends its lease, which leaves it Lost.
        while self.try_remove_pool().await.is_err() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn try_remove_pool(&mut self) -> Step {
        // Workers without a session need no cleaning to be retired. A session must name some worker, so it names one
        // that is refused.
        let placeholder = v1::SessionWorker { name: "pools/missing/workers/w".into(), ..Default::default() };
        for _ in 0..2 {
            if !self.agent.report.workers.is_empty() {
                self.agent.report.workers = vec![placeholder.clone()];
                self.open_session().await?;
                self.agent.report.workers.clear();
            }
            std::mem::swap(&mut self.agent, &mut self.other_agent);
        }
        let request = v1::ListWorkersRequest { parent: self.pool.clone(), ..Default::default() };
        let workers = match self.client.request_with(call_options(&self.load), request).await {
            Err(error) if error.is("POOL_NOT_FOUND") => return Ok(()),
            response => response?.answer.workers,
        };

        // The agent's workers in the next script would wait for these holders too.
        for worker in workers.iter().filter(|worker| worker.handover.is_some()) {
            self.try_write(v1::ConfirmHolderStoppedRequest { name: worker.name.clone(), ..Default::default() }).await?;
        }

        for worker in workers.into_iter().filter(|worker| worker.state() != State::Retired) {
            self.write(v1::RetireWorkerRequest { name: worker.name, now: true, ..Default::default() }).await?;
        }
        self.write(v1::DeletePoolRequest { name: self.pool.clone(), ..Default::default() }).await.map(drop)
    }
}

async fn send_heartbeats(load: Arc<Load>, client: Client, agent_id: String, session: Arc<AtomicU64>) {
    loop {
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        let session = session.load(Ordering::Relaxed);
        if session > 0 {
            // A script that fails finds out whether its session has ended.
            let heartbeat = v1::HeartbeatRequest { agent_id: agent_id.clone(), session, ..Default::default() };
            let _ = client.request_with(call_options(&load), heartbeat).await;
        }
    }
}
