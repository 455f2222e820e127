//! Simulated agents: they speak the agents' protocol for workers that do not exist.
//!
//! Each opens a session for up to a thousand workers, watches its assignments, beats, and reports each run as done after
//! a fixed time, with a receipt that has every step and probe of the run's own plan and this host's true measures. All of
//! them share a few connections. To be recognized, they have `simulated` in their agent id, machine, boot, version, execution
//! endpoint and a label of each worker.
//!
//! ```text
//!   open ──session──> watch ──Cleaning{run}──> clean time ──> report ──accepted──> the client that waits for it
//!     ^                └ beats, with the runs in hand                 │
//!     └────────────────────── SESSION_ENDED ──────────────────────────┘
//! ```
//! They call the replicas as the real agent does, by `remuda_agent::worker::link`.
//!
//! Never here: a real worker; a job; anything on this host.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use remuda_agent::worker::link::{self, Link, duration, stood_at};
use remuda_client::{Answered, Attempt, Call as _, ClientBuilder, Error};
use remuda_wire::reasons::SESSION_ENDED;
use remuda_wire::v1;
use tokio::sync::oneshot;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::Streaming;

use super::receipt;
use crate::failure::Failure;

/// Bounds of the simulation.
pub(super) mod limits {
    use std::time::Duration;

    /// Workers of one session: as many as the API takes.
    pub(crate) const WORKERS_PER_AGENT: usize = 1_000;
    /// A watch that shows nothing for this long is left: marks come each second.
    pub(super) const WATCH_SILENT: Duration = Duration::from_secs(2);
    /// Opening the first session, elections included, while the workers of all earlier ones are cleaned.
    pub(super) const JOIN: Duration = Duration::from_secs(60);
    /// Never more often than this does an agent beat, whatever an answer says; and never less often.
    pub(super) const BEAT: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(10));
}

/// All simulated agents.
pub(super) struct Fleet {
    shared: Arc<Shared>,
    _stop: DropGuard,
}

/// The size and behaviour of a fleet.
#[derive(Debug, Clone)]
pub(super) struct FleetConfig {
    /// How many replicas there are.
    pub(super) replicas: usize,
    /// How they are called: under the account of whoever measures, who may speak for all agents.
    pub(super) client: ClientBuilder,
    /// `pools/{pool}`.
    pub(super) pool: String,
    /// How many workers in all.
    pub(super) workers: usize,
    /// How many agents.
    pub(super) agents: usize,
    /// Connections to each replica, of all agents together.
    pub(super) connections: usize,
    /// How long cleaning takes.
    pub(super) clean_time: Duration,
    /// Whether reports go over streams.
    pub(super) streamed: bool,
    /// What makes this run's names its own.
    pub(super) run: String,
}

struct Shared {
    measures: v1::Measures,
    clean_time: Duration,
    streamed: bool,
    /// Clients that wait for the end of a return, by the lease's epoch.
    expected: Mutex<HashMap<u64, oneshot::Sender<Instant>>>,
    accepted: AtomicU64,
    last_revision: AtomicU64,
    /// Reports that were refused or judged unclean, by reason.
    refused: Mutex<BTreeMap<String, u64>>,
    sessions: AtomicU64,
}

/// One agent. Clones are the same agent.
#[derive(Clone)]
struct Agent {
    shared: Arc<Shared>,
    link: Arc<Link>,
    /// Shared: with all of the agent's workers in it, it is too large to copy for each report.
    opening: Arc<v1::OpenSessionRequest>,
    state: Arc<Mutex<AgentState>>,
}

/// What an agent knows of its workers.
#[derive(Default)]
struct AgentState {
    /// The last run taken on, of each worker.
    taken: HashMap<String, u64>,
    /// Runs that are not reported yet.
    open: BTreeMap<String, u64>,
    /// Retired workers to be acknowledged.
    retired: BTreeSet<String>,
    /// Revision and term that the watch has passed.
    passed: (u64, u64),
}

impl Fleet {
    /// Joins all agents to the cluster and keeps them present until this is dropped.
    pub(super) async fn join(config: &FleetConfig) -> Result<Self, Failure> {
        let measured = remuda_agent::health::measure(&std::env::temp_dir());
        let measures = measured.map_err(|error| Failure::other(format!("cannot measure this host: {error}")))?;
        let shared = Arc::new(Shared {
            measures,
            clean_time: config.clean_time,
            streamed: config.streamed,
            expected: Mutex::default(),
            accepted: AtomicU64::new(0),
            last_revision: AtomicU64::new(0),
            refused: Mutex::default(),
            sessions: AtomicU64::new(0),
        });
        // A link stays with one replica. With one for each replica the watches spread over all, and no connection has more of
        // them than a replica takes.
        let links = config.connections * config.replicas;
        let links: Result<Vec<_>, _> = (0..links).map(|_| config.client.clone().build().map(Link::over)).collect();
        let (links, stop) = (links?, CancellationToken::new());
        for number in 0..config.agents {
            let agent = Agent {
                shared: Arc::clone(&shared),
                link: Arc::clone(&links[number % links.len()]),
                opening: Arc::new(config.opening(number)),
                state: Arc::default(),
            };
            let opened = tokio::time::timeout(limits::JOIN, agent.open(1)).await;
            let (session, interval, revision) = opened
                .map_err(|_| Failure::other(format!("no session was opened within {:?}", limits::JOIN)))?
                .map_err(|why| Failure::other(format!("a simulated agent was refused: {why}")))?;
            agent.state.lock().passed = (revision, 0);
            let stopped = stop.clone();
            tokio::spawn(async move {
                tokio::select! {
                    () = agent.keep(session, interval) => {}
                    () = stopped.cancelled() => {}
                }
            });
        }
        Ok(Self { shared, _stop: stop.drop_guard() })
    }

    /// Receives the moment when the report after the lease of this epoch is accepted and the worker becomes Available. To be
    /// called before the return is sent.
    pub(super) fn expect(&self, epoch: u64) -> oneshot::Receiver<Instant> {
        let (sender, receiver) = oneshot::channel();
        self.shared.expected.lock().insert(epoch, sender);
        receiver
    }

    /// Ends the wait for this epoch.
    pub(super) fn forget(&self, epoch: u64) {
        self.shared.expected.lock().remove(&epoch);
    }

    /// How many reports were accepted, and the last revision of one.
    pub(super) fn accepted(&self) -> (u64, u64) {
        (self.shared.accepted.load(Ordering::SeqCst), self.shared.last_revision.load(Ordering::SeqCst))
    }

    /// Reports that were not accepted, by reason.
    pub(super) fn refused(&self) -> BTreeMap<String, u64> {
        self.shared.refused.lock().clone()
    }

    /// Sessions opened; more than agents where some were ended for silence.
    pub(super) fn sessions(&self) -> u64 {
        self.shared.sessions.load(Ordering::SeqCst)
    }
}

impl FleetConfig {
    /// The name of a worker.
    pub(super) fn worker(&self, number: usize) -> String {
        format!("{}/workers/simulated-{number}", self.pool)
    }

    fn opening(&self, agent: usize) -> v1::OpenSessionRequest {
        let id = format!("simulated-{}-{agent}", self.run);
        let workers = (agent..self.workers).step_by(self.agents).map(|number| v1::SessionWorker {
            name: self.worker(number),
            labels: HashMap::from([("simulated".to_owned(), "true".to_owned())]),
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

impl Agent {
    /// Opens the session of this incarnation, however long it takes; session, interval and revision.
    async fn open(&self, incarnation: u64) -> Result<(u64, Duration, u64), String> {
        let message = v1::OpenSessionRequest { incarnation, ..v1::OpenSessionRequest::clone(&self.opening) };
        let answer =
            self.link.ask(&message).await.map_err(|error| format!("{}: {}", error.reason(), error.message()))?;
        if let Some(worker) = answer.workers.iter().find(|worker| !worker.refused.is_empty()) {
            return Err(format!("{}: {} ({})", worker.name, worker.refused, worker.detail));
        }
        self.shared.sessions.fetch_add(1, Ordering::SeqCst);
        let interval = duration(answer.heartbeat_interval.as_ref()).unwrap_or(limits::BEAT.1);
        Ok((answer.session, interval, stood_at(answer.header.as_ref()).0))
    }

    /// Lives through one session after another.
    async fn keep(self, mut session: u64, mut interval: Duration) {
        let mut incarnation = 1;
        loop {
            tokio::select! {
                () = self.beat(session, interval) => {}
                () = self.watch(session) => {}
            }
            incarnation += 1;
            // The runs of the ended session are replaced by new ones.
            self.state.lock().open.clear();
            let mut backoff = link::BACKOFF;
            loop {
                match self.open(incarnation).await {
                    Ok((opened, asked, revision)) => {
                        (session, interval) = (opened, asked);
                        self.state.lock().passed = (revision, 0);
                        break;
                    }
                    Err(why) => {
                        tracing::error!(why, agent = self.opening.agent_id, "a simulated agent cannot come back");
                        tokio::time::sleep(backoff.pause()).await;
                    }
                }
            }
        }
    }

    /// Beats until the session has ended.
    async fn beat(&self, session: u64, mut interval: Duration) {
        loop {
            let beat = |attempt: Attempt| self.heartbeat(session).send(attempt.channel, attempt.timeout);
            match self.link.call(beat).await {
                Ok(Answered { answer, .. }) => {
                    interval = duration(answer.heartbeat_interval.as_ref()).unwrap_or(interval);
                }
                Err(refusal) if refusal.is(SESSION_ENDED.name) => return,
                Err(refusal) => tracing::error!(%refusal, "a heartbeat was refused"),
            }
            tokio::time::sleep(interval.clamp(limits::BEAT.0, limits::BEAT.1)).await;
        }
    }

    fn heartbeat(&self, session: u64) -> v1::HeartbeatRequest {
        let state = self.state.lock();
        let started = |(worker, run): (&String, &u64)| v1::RunProgress {
            worker: worker.clone(),
            run: *run,
            phase: v1::run_progress::Phase::Started.into(),
        };
        v1::HeartbeatRequest {
            recheck: Vec::new(),
            agent_id: self.opening.agent_id.clone(),
            session,
            progress: state.open.iter().map(started).collect(),
            watch_revision: state.passed.0,
            watch_term: state.passed.1,
            retired: state.retired.iter().cloned().collect(),
        }
    }

    /// Watches the assignments at one replica after another until the session has ended.
    async fn watch(&self, session: u64) {
        let mut backoff = link::BACKOFF;
        loop {
            let (agent_id, min_revision) = (self.opening.agent_id.clone(), self.state.lock().passed.0);
            let message = v1::WatchAssignmentsRequest { agent_id, session, min_revision };
            let (replica, error) = match self.link.watch(message).await {
                Ok(Answered { answer: stream, url, .. }) => (url, self.follow(session, stream).await),
                Err(refusal) => (String::new(), refusal),
            };
            if error.is(SESSION_ENDED.name) {
                return;
            }
            self.link.failed(&replica);
            tokio::time::sleep(backoff.pause()).await;
        }
    }

    async fn follow(&self, session: u64, mut stream: Streaming<v1::WatchAssignmentsResponse>) -> Error {
        loop {
            match tokio::time::timeout(limits::WATCH_SILENT, stream.message()).await {
                Ok(Ok(Some(message))) => self.take(session, message),
                Ok(Ok(None)) => return link::broken("the replica closed the stream"),
                Ok(Err(status)) => return Error::from_status(&status),
                Err(_) => return link::broken("the stream is silent"),
            }
        }
    }

    fn take(&self, session: u64, message: v1::WatchAssignmentsResponse) {
        let mut state = self.state.lock();
        let passed = stood_at(message.header.as_ref());
        state.passed = state.passed.max(passed);
        for assignment in message.assignments {
            if assignment.state() == v1::worker::State::Retired {
                state.retired.insert(assignment.worker);
                continue;
            }
            let Some(run) = assignment.run else { continue };
            let known = state.taken.insert(assignment.worker.clone(), run.run);
            if known.is_some_and(|known| known >= run.run) {
                continue;
            }
            state.open.insert(assignment.worker.clone(), run.run);
            tokio::spawn(self.clone().clean(session, assignment.worker, run));
        }
    }

    /// Takes as long as cleaning takes, and reports.
    async fn clean(self, session: u64, worker: String, run: v1::RunAssignment) {
        let (began, wait) = (Instant::now(), duration(run.begin_after.as_ref()).unwrap_or_default());
        let time = wait + self.shared.clean_time;
        if !time.is_zero() {
            tokio::time::sleep(time).await;
        }
        let plan = run.plan.unwrap_or_default();
        let report = v1::ReportCleaningRequest {
            agent_id: self.opening.agent_id.clone(),
            session,
            worker: worker.clone(),
            run: run.run,
            receipt: Some(receipt::of(&plan, self.shared.measures, began.elapsed())),
        };
        // Nothing waits for the end of a run that a newer one has replaced.
        let replaced = || self.state.lock().taken.get(&worker) != Some(&run.run);
        if replaced() {
            return;
        }
        let answer = if self.shared.streamed { self.link.report(&report).await } else { self.link.ask(&report).await };
        let answer = match answer {
            Ok(answer) if answer.accepted => Ok(stood_at(answer.header.as_ref()).0),
            Ok(answer) => Err(answer.reason),
            Err(_) if replaced() => return,
            Err(refusal) => Err(refusal.reason().to_owned()),
        };
        let mut state = self.state.lock();
        if state.open.get(&worker) == Some(&run.run) {
            state.open.remove(&worker);
        }
        drop(state);
        self.shared.answered(run.epoch, answer);
    }
}

impl Shared {
    fn answered(&self, epoch: u64, answer: Result<u64, String>) {
        match answer {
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
