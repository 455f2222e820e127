//! Simulated agents, which speak the agent protocol on behalf of workers that do not exist.
//!
//! Each agent opens a session for up to a thousand workers, watches its assignments and sends heartbeats. It reports
//! each cleaning run as done after a fixed time, with a receipt that covers every step and probe in the run's plan and
//! carries this host's real measurements. Like a real host, each has its own connection and `host` label. They are easy
//! to recognize, because `simulated` appears in their agent ID, machine ID, boot ID, version, execution endpoint and
//! worker labels.
//!
//! ```text
//!   open ──session──> watch ──Cleaning{run}──> clean time ──> report ──accepted──> the client that waits for it
//!     ^                └ heartbeats, listing the open runs            │
//!     └────────────────────── SESSION_ENDED ──────────────────────────┘
//! ```
//!
//! Like the real agent, they call the replicas through `remuda_agent::worker::link`.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use remuda_agent::worker::link::{self, Link, duration, stood_at};
use remuda_client::{Attempt, Call as _, CallResponse, ClientBuilder, Error};
use remuda_wire::reasons::{SESSION_ENDED, STALE_INCARNATION};
use remuda_wire::v1;
use tokio::sync::oneshot;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::Streaming;

use super::receipt;
use crate::error::Failure;

/// Limits and timeouts of the simulated agents.
pub(super) mod limits {
    use std::time::Duration;

    /// The maximum number of workers that one simulated agent serves, which stays within the API's limit per agent.
    pub(crate) const WORKERS_PER_AGENT: usize = 1_000;
    /// The number of agents that open their first session at the same time.
    pub(super) const CONCURRENT_JOINS: usize = 8;
    /// The timeout for opening an agent's first session. It allows for elections and for cleaning the workers of
    /// earlier agents.
    pub(super) const FIRST_SESSION_TIMEOUT: Duration = Duration::from_secs(60);
    /// The minimum and maximum heartbeat interval, regardless of what the server requests.
    pub(super) const HEARTBEAT_INTERVAL_RANGE: (Duration, Duration) =
        (Duration::from_millis(100), Duration::from_secs(10));
}

/// The set of simulated agents. Dropping it stops them.
pub(super) struct SimulatedFleet {
    shared: Arc<FleetState>,
    _stop: DropGuard,
}

/// The settings of the simulated agents and workers that a benchmark runs against.
#[derive(Debug, Clone)]
pub(super) struct FleetConfig {
    /// The builder for the agents' clients. They use the account of the user running the benchmark, which may act for
    /// any agent.
    pub(super) client: ClientBuilder,
    /// The pool's resource name, `pools/{pool}`.
    pub(super) pool: String,
    /// The total number of simulated workers.
    pub(super) workers: usize,
    /// The number of simulated agents.
    pub(super) agents: usize,
    /// The number of connections that the agents open. They share some if this is below their number.
    pub(super) connections: usize,
    /// The number of distinct `host` labels. Agents share some if this is below their number.
    pub(super) hosts: usize,
    /// How long each simulated cleaning run takes.
    pub(super) clean_time: Duration,
    /// Whether cleaning reports are sent over streams instead of unary calls.
    pub(super) streamed: bool,
    /// A unique ID for this benchmark run, which is included in agent IDs.
    pub(super) run: String,
}

struct FleetState {
    measures: v1::Measures,
    clean_time: Duration,
    streamed: bool,
    /// The clients that are waiting for a returned worker to be cleaned, keyed by the fencing token of the ended lease.
    expected: Mutex<HashMap<u64, oneshot::Sender<Instant>>>,
    accepted: AtomicU64,
    last_revision: AtomicU64,
    /// The number of cleaning reports that the cluster rejected or judged not clean, by reason.
    refused: Mutex<BTreeMap<String, u64>>,
    sessions: AtomicU64,
}

/// A handle to one simulated agent. Clones share the same state.
#[derive(Clone)]
struct SimulatedAgent {
    shared: Arc<FleetState>,
    link: Arc<Link>,
    /// The request that opens a session. It lists all of the agent's workers, so it is shared instead of copied for
    /// each report.
    open_request: Arc<v1::OpenSessionRequest>,
    state: Arc<Mutex<AgentState>>,
}

/// A simulated agent's view of its workers.
#[derive(Default)]
struct AgentState {
    /// A counter that grows with each request to open a session, so that the cluster can reject outdated requests.
    incarnation: u64,
    /// The number of the latest cleaning run that this agent has taken on, for each worker.
    latest_runs: HashMap<String, u64>,
    /// The cleaning runs that have not been reported yet, by worker.
    open: BTreeMap<String, u64>,
    /// The retired workers to acknowledge in heartbeats.
    retired: BTreeSet<String>,
    /// The latest Raft log index and term seen on the stream that delivers this agent's assignments.
    watch_position: (u64, u64),
}

impl SimulatedFleet {
    /// Connects all agents to the cluster and keeps their sessions alive until the fleet is dropped.
    pub(super) async fn join(config: &FleetConfig) -> Result<Self, Failure> {
        let measured = remuda_agent::health::measure(&std::env::temp_dir());
        let measures =
            measured.map_err(|error| Failure::other(format!("cannot read this host's health metrics: {error}")))?;
        let shared = Arc::new(FleetState {
            measures,
            clean_time: config.clean_time,
            streamed: config.streamed,
            expected: Mutex::default(),
            accepted: AtomicU64::new(0),
            last_revision: AtomicU64::new(0),
            refused: Mutex::default(),
            sessions: AtomicU64::new(0),
        });

        let links: Result<Vec<_>, _> =
            (0..config.connections).map(|_| config.client.clone().build().map(Link::over)).collect();
        let links = links?;

        let stop = CancellationToken::new();
        let guard = stop.clone().drop_guard();
        let joins = (0..config.agents).map(|number| {
            let agent = SimulatedAgent {
                shared: Arc::clone(&shared),
                link: Arc::clone(&links[number % links.len()]),
                open_request: Arc::new(config.open_request(number)),
                state: Arc::default(),
            };
            agent.start(stop.clone())
        });
        stream::iter(joins).buffer_unordered(limits::CONCURRENT_JOINS).try_collect::<()>().await?;
        Ok(Self { shared, _stop: guard })
    }

    /// Returns a receiver for the time at which the worker of lease `epoch` becomes Available again, which is when the
    /// cluster accepts its cleaning report. Call this before ending the lease.
    pub(super) fn subscribe_to_cleaning(&self, epoch: u64) -> oneshot::Receiver<Instant> {
        let (sender, receiver) = oneshot::channel();
        self.shared.expected.lock().insert(epoch, sender);
        receiver
    }

    /// Stops waiting for the cleaning report of lease `epoch`.
    pub(super) fn unsubscribe_from_cleaning(&self, epoch: u64) {
        self.shared.expected.lock().remove(&epoch);
    }

    /// Returns the number of cleaning reports that the cluster accepted, and the highest revision (Raft log index) at
    /// which it accepted one.
    pub(super) fn accepted_reports(&self) -> (u64, u64) {
        (self.shared.accepted.load(Ordering::SeqCst), self.shared.last_revision.load(Ordering::SeqCst))
    }

    /// Returns the number of cleaning reports that the cluster rejected, by reason.
    pub(super) fn rejected_reports(&self) -> BTreeMap<String, u64> {
        self.shared.refused.lock().clone()
    }

    /// Returns the number of sessions opened. This exceeds the number of agents if some sessions timed out.
    pub(super) fn session_count(&self) -> u64 {
        self.shared.sessions.load(Ordering::SeqCst)
    }
}

impl FleetConfig {
    /// Returns the resource name of the worker with the given number.
    pub(super) fn worker_name(&self, number: usize) -> String {
        format!("{}/workers/simulated-{number}", self.pool)
    }

    fn open_request(&self, agent: usize) -> v1::OpenSessionRequest {
        let id = format!("simulated-{}-{agent}", self.run);
        let host = format!("simulated-{}", agent % self.hosts);
        let workers = (agent..self.workers).step_by(self.agents).map(|number| v1::SessionWorker {
            name: self.worker_name(number),
            labels: HashMap::from([("simulated".to_owned(), "true".to_owned()), ("host".to_owned(), host.clone())]),
            ..Default::default()
        });
        v1::OpenSessionRequest {
            agent_key: rand::random::<[u8; 32]>().to_vec(),
            machine_id: id.clone(),
            boot_id: id.clone(),
            // Names below `.invalid` are never resolved (RFC 6761).
            execution_endpoint: "http://simulated.invalid:1".to_owned(),
            version: concat!(env!("CARGO_PKG_VERSION"), " simulated").to_owned(),
            workers: workers.collect(),
            agent_id: id,
            ..Default::default()
        }
    }
}

impl SimulatedAgent {
    /// Opens the first session, and keeps the agent running in the background until `stop` is cancelled.
    async fn start(self, stop: CancellationToken) -> Result<(), Failure> {
        let timeout = limits::FIRST_SESSION_TIMEOUT;
        let (session, interval, revision) = tokio::time::timeout(timeout, self.open_session())
            .await
            .map_err(|_| Failure::other(format!("a simulated agent did not connect within {timeout:?}")))?
            .map_err(|why| Failure::other(format!("the cluster rejected a simulated agent: {why}")))?;
        self.state.lock().watch_position = (revision, 0);
        tokio::spawn(stop.run_until_cancelled_owned(self.run_sessions(session, interval)));
        Ok(())
    }

    /// Opens a session, retrying indefinitely. Returns the session ID, the heartbeat interval and the current revision.
    async fn open_session(&self) -> Result<(u64, Duration, u64), String> {
        let mut message = v1::OpenSessionRequest::clone(&self.open_request);
        let response = loop {
            message.incarnation = {
                let mut state = self.state.lock();
                state.incarnation += 1;
                state.incarnation
            };
            match self.link.ask(&message).await {
                // An overloaded cluster can end a session before its agent has received the response that opened it.
                Err(error) if error.is(STALE_INCARNATION.name) => {}
                result => break result.map_err(|error| format!("{}: {}", error.reason(), error.message()))?,
            }
        };
        if let Some(worker) = response.workers.iter().find(|worker| !worker.refused.is_empty()) {
            return Err(format!("{}: {} ({})", worker.name, worker.refused, worker.detail));
        }
        self.shared.sessions.fetch_add(1, Ordering::SeqCst);
        let interval = duration(response.heartbeat_interval.as_ref()).unwrap_or(limits::HEARTBEAT_INTERVAL_RANGE.1);
        Ok((response.session, interval, stood_at(response.header.as_ref()).0))
    }

    /// Runs the agent forever, opening a new session whenever the current one ends.
    async fn run_sessions(self, mut session: u64, mut interval: Duration) {
        loop {
            tokio::select! {
                () = self.send_heartbeats(session, interval) => {}
                () = self.watch(session) => {}
            }

            // The registry replaces the ended session's runs with new ones.
            self.state.lock().open.clear();
            let mut backoff = link::BACKOFF;
            loop {
                match self.open_session().await {
                    Ok((opened, asked, revision)) => {
                        (session, interval) = (opened, asked);
                        self.state.lock().watch_position = (revision, 0);
                        break;
                    }
                    Err(why) => {
                        tracing::error!(
                            why,
                            agent = self.open_request.agent_id,
                            "a simulated agent failed to reopen its session"
                        );
                        tokio::time::sleep(backoff.pause()).await;
                    }
                }
            }
        }
    }

    /// Sends heartbeats until the session ends.
    async fn send_heartbeats(&self, session: u64, mut interval: Duration) {
        loop {
            self.link.set_heartbeat_interval(interval);
            let send_heartbeats =
                |attempt: Attempt| self.heartbeat_request(session).send(attempt.channel, attempt.timeout);
            match self.link.call(send_heartbeats).await {
                Ok(CallResponse { answer: response, .. }) => {
                    interval = duration(response.heartbeat_interval.as_ref()).unwrap_or(interval);
                }
                Err(refusal) if refusal.is(SESSION_ENDED.name) => return,
                Err(refusal) => tracing::error!(%refusal, "a heartbeat was refused"),
            }
            tokio::time::sleep(interval.clamp(limits::HEARTBEAT_INTERVAL_RANGE.0, limits::HEARTBEAT_INTERVAL_RANGE.1))
                .await;
        }
    }

    fn heartbeat_request(&self, session: u64) -> v1::HeartbeatRequest {
        let state = self.state.lock();
        let started = |(worker, run): (&String, &u64)| v1::RunProgress {
            worker: worker.clone(),
            run: *run,
            phase: v1::run_progress::Phase::Started.into(),
        };
        v1::HeartbeatRequest {
            recheck: Vec::new(),
            unhealthy: Default::default(),
            unread_results: Vec::new(),
            agent_id: self.open_request.agent_id.clone(),
            session,
            progress: state.open.iter().map(started).collect(),
            watch_revision: state.watch_position.0,
            watch_term: state.watch_position.1,
            retired: state.retired.iter().cloned().collect(),
        }
    }

    /// Receives the work that the cluster assigns to this agent until its session ends, switching replicas on failure.
    async fn watch(&self, session: u64) {
        let mut backoff = self.link.backoff();
        loop {
            let agent_id = self.open_request.agent_id.clone();
            let before = self.state.lock().watch_position;
            let min_revision = before.0;
            let message = v1::WatchAssignmentsRequest { agent_id, session, min_revision, adaptive_progress: true };
            let (replica, error) = match self.link.watch(message).await {
                Ok(CallResponse { answer: stream, url, .. }) => {
                    let error = tokio::select! {
                        error = self.read_assignments(session, stream) => error,
                        () = self.link.wait_until_unresponsive(&url) => link::broken("the replica does not respond"),
                        () = self.link.wait_until_returned_home(&url) => continue,
                    };
                    (url, error)
                }
                Err(refusal) => (String::new(), refusal),
            };

            if error.is(SESSION_ENDED.name) {
                return;
            }

            self.link.failed(&replica);
            if self.state.lock().watch_position > before {
                backoff = self.link.backoff();
            }
            tokio::time::sleep(backoff.pause()).await;
        }
    }

    async fn read_assignments(&self, session: u64, mut stream: Streaming<v1::WatchAssignmentsResponse>) -> Error {
        let mut timeout = self.link.silence_timeout(None);
        loop {
            match tokio::time::timeout(timeout, stream.message()).await {
                Ok(Ok(Some(message))) => {
                    timeout = self.link.silence_timeout(Some(&message));
                    self.handle_assignments(session, message);
                }
                Ok(Ok(None)) => return link::broken("the replica closed the stream"),
                Ok(Err(status)) => return Error::from_status(&status),
                Err(_) => return link::broken("the stream timed out"),
            }
        }
    }

    fn handle_assignments(&self, session: u64, message: v1::WatchAssignmentsResponse) {
        let mut state = self.state.lock();
        let watch_position = stood_at(message.header.as_ref());
        state.watch_position = state.watch_position.max(watch_position);
        for assignment in message.assignments {
            if assignment.state() == v1::worker::State::Retired {
                state.retired.insert(assignment.worker);
                continue;
            }
            let Some(run) = assignment.run else { continue };
            let known = state.latest_runs.insert(assignment.worker.clone(), run.run);
            if known.is_some_and(|known| known >= run.run) {
                continue;
            }
            state.open.insert(assignment.worker.clone(), run.run);
            tokio::spawn(self.clone().simulate_cleaning(session, assignment.worker, run));
        }
    }

    /// Simulates a cleaning run by sleeping for the configured time and then reporting success.
    async fn simulate_cleaning(self, session: u64, worker: String, run: v1::RunAssignment) {
        let began = Instant::now();
        let wait = duration(run.begin_after.as_ref()).unwrap_or_default();
        let time = wait + self.shared.clean_time;
        if !time.is_zero() {
            tokio::time::sleep(time).await;
        }

        let plan = run.plan.unwrap_or_default();
        let report = v1::ReportCleaningRequest {
            agent_id: self.open_request.agent_id.clone(),
            session,
            worker: worker.clone(),
            run: run.run,
            receipt: Some(receipt::successful_receipt(&plan, self.shared.measures, began.elapsed())),
        };

        // Do not report a run that a newer one has replaced, because nothing waits for it.
        let replaced = || self.state.lock().latest_runs.get(&worker) != Some(&run.run);
        if replaced() {
            return;
        }

        let response =
            if self.shared.streamed { self.link.report(&report).await } else { self.link.ask(&report).await };
        let response = match response {
            Ok(response) if response.accepted => Ok(stood_at(response.header.as_ref()).0),
            Ok(response) => Err(response.reason),
            Err(_) if replaced() => return,
            Err(refusal) => Err(refusal.reason().to_owned()),
        };

        let mut state = self.state.lock();
        if state.open.get(&worker) == Some(&run.run) {
            state.open.remove(&worker);
        }
        drop(state);
        self.shared.record_report_result(run.epoch, response);
    }
}

impl FleetState {
    fn record_report_result(&self, epoch: u64, response: Result<u64, String>) {
        match response {
            Ok(revision) => {
                self.last_revision.fetch_max(revision, Ordering::SeqCst);
                self.accepted.fetch_add(1, Ordering::SeqCst);
                if let Some(expecting) = self.expected.lock().remove(&epoch) {
                    // The client may have given up.
                    let _ = expecting.send(Instant::now());
                }
            }
            Err(reason) => *self.refused.lock().entry(reason).or_default() += 1,
        }
    }
}
