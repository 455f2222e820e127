//! Keeps the agent's session with the registry open, by sending heartbeats and watching the stream of work assigned to
//! its workers.
//!
//! ```text
//!   open ──session──> ┌ watch:      assignments ──> the workers' tasks; progress messages    │
//!     ^               └ heartbeats: run progress, retired workers, the watch's revision      ┘ ──SESSION_ENDED──┐
//!     └─────────────────────────────────────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! When a session opens, the registry replaces all unfinished cleaning runs with new ones, so a restarted agent starts
//! them over. Each new session uses a higher incarnation number, which is synced to disk first. A request to open a
//! session is retried with the same incarnation, because it may have taken effect even though its response was lost.
//!
//! A heartbeat that times out is sent to another replica immediately.
//!
//! # Invariants
//!
//! * An incarnation is never used for two different open requests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use remuda_client::{Backoff, Call as _, CallResponse, Error};
use remuda_wire::convert::agent::ISOLATION_CAPABILITY;
use remuda_wire::reasons::{
    self, AGENT_DUPLICATED, AGENT_KEY_MISMATCH, AGENT_NOT_ENROLLED, SESSION_ENDED, TOKEN_EXPIRED,
};
use remuda_wire::v1;
use tokio_util::sync::CancellationToken;

use crate::failpoint;
use crate::worker::Workers;
use crate::worker::link::{self, duration, stood_at};
use crate::worker::state::Input;
use crate::worker::state_folder::{FolderError, Identity};
use address::Advertised;
pub(crate) use final_heartbeat::RetirementAcks;
pub(crate) use joining::Joining;
use lag::WatchLag;
pub(crate) use status::SessionStatus;

mod address;
mod assignments;
mod final_heartbeat;
mod joining;
mod lag;
mod status;
#[cfg(test)]
mod tests;

/// Timing limits for sessions.
mod limits {
    use std::time::Duration;

    /// How often the stream of assignments from a replica is checked for silence and lag. This is almost the only thing
    /// that wakes an idle agent.
    pub(super) const WATCH_CHECK_INTERVAL: Duration = Duration::from_millis(500);
    /// How often an agent without workers checks whether it holds job results that no client has read. It has to poll,
    /// because the archive of jobs is loaded in the background at startup.
    pub(super) const RESULTS_CHECK_INTERVAL: Duration = Duration::from_secs(2);
    /// How long a session must last to count as stable, which resets the backoff for opening the next one.
    pub(super) const STABLE_SESSION_DURATION: Duration = Duration::from_secs(10);
    /// The minimum heartbeat interval, regardless of what the registry requests.
    pub(super) const MIN_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
    /// The maximum heartbeat interval. With a longer one, the agent would be considered unreachable under any
    /// configuration.
    pub(super) const MAX_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
    /// The longest time between two attempts to replace another agent with the same identity, which may have stopped.
    pub(super) const MAX_TAKEOVER_DELAY: Duration = Duration::from_secs(8);
}

/// The information about its host that the agent sends when it opens a session.
#[derive(Clone, Debug)]
pub(crate) struct HostDescription {
    /// The machine's ID; see [`StateFolder::machine`](crate::worker::state_folder::StateFolder::machine).
    pub machine_id: String,
    /// The host's current boot ID.
    pub boot_id: String,
    /// The endpoint of the agent's execution service. A wildcard address in it is replaced for each session.
    pub execution_endpoint: String,
    /// The URLs of the replicas. The route to them determines the address that replaces a wildcard.
    pub replicas: Vec<String>,
    /// The sorted names of the capabilities that the host supports.
    pub capabilities: Vec<String>,
    /// The sorted names of the capabilities that the host lacks.
    pub missing_capabilities: Vec<String>,
}

/// Opens the agent's sessions and keeps them alive.
pub(crate) struct SessionManager {
    /// The agent's ID and key.
    pub identity: Identity,
    /// The description of the host that is sent to the registry.
    pub host: HostDescription,
    /// The agent's workers.
    pub workers: Arc<Workers>,
    /// A callback that describes the current state of each worker, omitting retired ones.
    pub describe_workers: Arc<dyn Fn() -> Vec<v1::SessionWorker> + Send + Sync>,
    /// The credentials for joining a cluster that does not know the agent, if they are configured.
    pub joining: Option<Joining>,
    /// Whether a session is open, or why not. `/readyz` and the gRPC health service report this.
    pub status: tokio::sync::watch::Sender<SessionStatus>,
    /// The tracker of which retired workers the agent has acknowledged to the cluster in heartbeats.
    pub farewell: RetirementAcks,
    /// Notified when the cluster says that it has removed this agent.
    pub removed: tokio::sync::Notify,
}

/// Returns `true` if the refusal means that the agent has no account, or no longer has one, and must join the cluster.
///
/// A cluster that does not require accounts reports a key mismatch to an agent that was removed.
fn requires_joining_cluster(refusal: &Error) -> bool {
    [AGENT_NOT_ENROLLED, TOKEN_EXPIRED, AGENT_KEY_MISMATCH].iter().any(|reason| refusal.is(reason.name))
}

/// An open session.
#[derive(Debug)]
struct OpenSession {
    session: u64,
    revision: u64,
    interval: Duration,
    refused: usize,
    advertised: Advertised,
    lacks_isolation: bool,
}

/// The reason why the agent stopped sending heartbeats and watching assignments for a session.
#[derive(Debug, PartialEq, Eq)]
enum SessionEnd {
    /// The registry ended the session.
    Ended,
    /// The agent wants a new session, to retry registering the workers that were refused.
    RetryRefusedWorkers,
    /// The agent wants a new session, because its host's address has changed.
    AddressChanged,
    /// The agent wants a new session, to report whether the cluster's upgrade can be finished.
    IsolationChanged,
    /// The agent is stopping.
    Stopped,
}

impl SessionManager {
    /// Keeps a session open until `stop` is cancelled. Fails only if the state directory cannot be used.
    pub(crate) async fn keep(&self, stop: &CancellationToken) -> Result<(), FolderError> {
        let mut refusal_backoff = link::REFUSED;
        let mut reopen_backoff = link::BACKOFF;
        loop {
            let opened = tokio::select! {
                opened = self.open() => opened?,
                () = stop.cancelled() => return Ok(()),
            };
            let began = Instant::now();
            if opened.refused == 0 {
                refusal_backoff.reset();
            }

            let end = tokio::select! {
                end = self.keep_session_open(&opened, &mut refusal_backoff) => end,
                () = stop.cancelled() => SessionEnd::Stopped,
            };
            if ![SessionEnd::RetryRefusedWorkers, SessionEnd::IsolationChanged].contains(&end) {
                self.status.send_replace(SessionStatus::Connecting);
            }

            match end {
                SessionEnd::Ended => tracing::warn!(
                    session = opened.session,
                    "the cluster has ended this agent's session: opening a new one"
                ),
                SessionEnd::RetryRefusedWorkers => tracing::info!(
                    session = opened.session,
                    "opening a new session to register the refused workers again"
                ),
                SessionEnd::AddressChanged => {
                    tracing::info!(session = opened.session, "this host's address has changed: opening a new session")
                }
                SessionEnd::IsolationChanged => match &*self.workers.idle.upgrade_obstacle.borrow() {
                    Some(problem) => tracing::warn!("the cluster's upgrade cannot be finished: {problem}"),
                    None => tracing::info!("this host no longer keeps the cluster's upgrade from being finished"),
                },
                SessionEnd::Stopped => return Ok(()),
            }

            if began.elapsed() > limits::STABLE_SESSION_DURATION {
                reopen_backoff.reset();
            }
            // Back off, so that sessions that end immediately do not flood the Raft log.
            tokio::select! {
                () = tokio::time::sleep(reopen_backoff.pause()) => {}
                () = stop.cancelled() => return Ok(()),
            }
        }
    }

    /// Opens a session, retrying until it succeeds.
    async fn open(&self) -> Result<OpenSession, FolderError> {
        let mut refusal_backoff = link::REFUSED;
        let mut floor = 0;
        let mut joined = false;
        let mut knows_of_removal = false;
        loop {
            self.wait_until_session_is_needed().await;
            let advertised = self.advertised_endpoint().await;
            self.wait_for_minimum_level().await;
            let endpoint = advertised.endpoint.clone();
            let message = self.build_open_session_request(self.advance_incarnation(floor).await?, endpoint);
            failpoint::hit("agent.session.after_incarnation");

            // `ask` retries with the same incarnation, so a request whose response was lost gets the same session.
            let refusal = match self.workers.context().link.ask(&message).await {
                Ok(response) => {
                    failpoint::hit("agent.session.after_open");
                    self.save_machine(&message.machine_id).await;
                    return Ok(self.handle_session_opened(&message, &response, advertised));
                }
                Err(refusal) => refusal,
            };

            let mut reason = format!("{}: {}", refusal.reason(), refusal.message());
            if let Some(joining) = self.joining.as_ref().filter(|_| !joined && requires_joining_cluster(&refusal)) {
                match joining.join(&self.identity).await {
                    Ok(()) => {
                        tracing::info!(agent = self.identity.id, "this agent has joined the cluster");
                        joined = true;
                        continue;
                    }
                    Err(error) => {
                        tracing::error!(%error, "this agent cannot join the cluster with the token in `join_file`");
                        reason = format!("cannot join the cluster with the token in `join_file`: {error}");
                    }
                }
            }

            // An agent that an empty or restored cluster merely does not know keeps its jobs.
            if refusal.fact("removed").is_some() && !std::mem::replace(&mut knows_of_removal, true) {
                tracing::warn!("the cluster has removed this agent: stopping all jobs");
                self.workers.handles().for_each(|worker| worker.send(Input::AgentRemoved));
                self.removed.notify_one();
            }

            let pause = refusal_backoff.pause();
            if refusal.is(AGENT_DUPLICATED.name) {
                self.report_failure(format!(
                    "another agent is running with this agent's identity: if {} is a copy, for example from a machine \
                     image, stop this agent, empty the directory and start it again; if it was moved here, this agent \
                     takes over some seconds after the other has stopped",
                    self.workers.context().folder.path().display()
                ));
                tokio::time::sleep(pause.min(limits::MAX_TAKEOVER_DELAY)).await;
                continue;
            }

            tracing::error!(
                reason = refusal.reason(),
                detail = refusal.message(),
                incarnation = message.incarnation,
                ?pause,
                "the cluster refuses this agent's session: trying again after a pause"
            );
            self.status.send_replace(SessionStatus::Failed(reason));

            // A state directory restored from a backup has an incarnation that is too low. The refusal includes the
            // registry's latest one.
            floor = refusal.fact("last_incarnation").and_then(|last| last.parse().ok()).unwrap_or(0);
            tokio::time::sleep(pause).await;
        }
    }

    /// Waits until the agent has a worker, or holds job results that no client has read. The cluster refuses a session
    /// to an agent that has neither.
    async fn wait_until_session_is_needed(&self) {
        if !(self.describe_workers)().is_empty() {
            return;
        }

        self.report_failure(status::ALL_RETIRED.to_owned());
        while !self.has_unread_results() {
            tokio::time::sleep(limits::RESULTS_CHECK_INTERVAL).await;
        }
    }

    /// Waits until the cluster has the feature level that this agent relies on.
    async fn wait_for_minimum_level(&self) {
        let mut backoff = link::REFUSED;
        // If the call is refused, the attempt to open a session is refused too, and handles that.
        while let Ok(time) = self.workers.context().link.ask(&v1::GetTimeRequest {}).await
            && let Err(error) = remuda_client::check_feature_level(&time)
        {
            self.report_failure(format!("{}: {}", error.reason(), error.message()));
            tokio::time::sleep(backoff.pause()).await;
        }
    }

    fn has_unread_results(&self) -> bool {
        !self.workers.context().cleaner.unread_results().is_empty()
    }

    /// Logs why no session can be opened, and makes the reason available to `/readyz`.
    fn report_failure(&self, reason: String) {
        tracing::error!("{reason}");
        self.status.send_replace(SessionStatus::Failed(reason));
    }

    /// Returns the configured replica addresses, followed by those learned from the cluster, which help if the
    /// configured ones no longer exist.
    fn known_replicas(&self) -> Vec<String> {
        [self.host.replicas.clone(), self.workers.context().link.replicas()].concat()
    }

    /// Returns the endpoint at which clients can reach this agent, waiting for a route to the replicas if it depends on
    /// one.
    async fn advertised_endpoint(&self) -> Advertised {
        let mut backoff = link::REFUSED;
        loop {
            match address::resolve_wildcard(&self.host.execution_endpoint, &self.known_replicas()).await {
                Ok(advertised) => return advertised,
                Err(error) => self.report_failure(format!(
                    "cannot find this host's address: {error}; check `endpoints`, or set `advertise`"
                )),
            }
            tokio::time::sleep(backoff.pause()).await;
        }
    }

    /// Saves the name by which the registry knows this machine in the state directory, together with that directory's
    /// location.
    ///
    /// If this fails, a copied state directory can still be told apart from the original. But a moved one must wait for
    /// its old session to time out at every start.
    async fn save_machine(&self, machine: &str) {
        let directory = Arc::clone(&self.workers.context().folder);
        let machine = machine.to_owned();
        let saved = tokio::task::spawn_blocking(move || directory.save_machine(&machine)).await;
        if let Ok(Err(error)) = saved {
            tracing::warn!(%error, "cannot save the location of the state directory");
        }
    }

    async fn advance_incarnation(&self, floor: u64) -> Result<u64, FolderError> {
        let directory = Arc::clone(&self.workers.context().folder);
        let counted = tokio::task::spawn_blocking(move || directory.next_incarnation(floor)).await;
        counted.expect("the task that stores the incarnation does not panic")
    }

    fn build_open_session_request(&self, incarnation: u64, execution_endpoint: String) -> v1::OpenSessionRequest {
        let mut host = self.host.clone();
        host.missing_capabilities
            .extend(self.workers.idle.upgrade_obstacle.borrow().as_ref().map(|_| ISOLATION_CAPABILITY.to_owned()));
        host.missing_capabilities.sort();
        v1::OpenSessionRequest {
            agent_id: self.identity.id.clone(),
            agent_key: self.identity.key.to_vec(),
            incarnation,
            machine_id: host.machine_id,
            boot_id: host.boot_id,
            execution_endpoint,
            capabilities: host.capabilities,
            missing_capabilities: host.missing_capabilities,
            workers: (self.describe_workers)(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            // That field is for custom agents. This one reports a missing capability instead.
            lease_only: false,
            serves_results: self.has_unread_results(),
        }
    }

    /// Tells each worker about the new session, and logs the workers whose registration was refused.
    fn handle_session_opened(
        &self,
        request: &v1::OpenSessionRequest,
        response: &v1::OpenSessionResponse,
        advertised: Advertised,
    ) -> OpenSession {
        let (revision, term) = stood_at(response.header.as_ref());
        let session = response.session;

        let mut refused = 0;
        let mut refusals = BTreeMap::new();
        for result in &response.workers {
            let worker = &result.name;
            let reason = &result.refused;
            let detail = &result.detail;
            // The worker was permanently retired while the agent was away. The watch delivers the reason, and retrying
            // would not help.
            let retired = reason == "WORKER_RETIRED";
            if !reason.is_empty() {
                let remedy = reasons::find(reason).map(|known| known.remedy);
                tracing::error!(worker, reason, detail, remedy, "the cluster refuses to register this worker");
                refusals.insert(worker.clone(), format!("{reason}: {detail}"));
            }
            if !reason.is_empty() && !retired {
                refused += 1;
            } else if let Some(handle) = self.workers.handle(worker) {
                handle.send(Input::SessionOpened { session, revision });
            }
        }

        self.status.send_replace(SessionStatus::Open { session, refused: refusals });
        self.workers.context().metrics.session_opened();
        let incarnation = request.incarnation;
        tracing::info!(
            session,
            incarnation,
            revision,
            term,
            endpoint = request.execution_endpoint,
            workers = request.workers.len(),
            refused,
            "session opened"
        );

        let interval = duration(response.heartbeat_interval.as_ref()).unwrap_or(limits::MAX_HEARTBEAT_INTERVAL);
        let lacks_isolation = request.missing_capabilities.iter().any(|name| name == ISOLATION_CAPABILITY);
        OpenSession { session, revision, interval, refused, advertised, lacks_isolation }
    }

    /// Sends heartbeats and watches the workers' assignments until the session ends.
    async fn keep_session_open(&self, opened: &OpenSession, refusal_backoff: &mut Backoff) -> SessionEnd {
        let lag = Mutex::new(WatchLag::new(opened.revision));
        let mut ended = self.workers.context().ended_session.subscribe();
        let ended_elsewhere = async {
            match ended.wait_for(|ended| *ended >= opened.session).await {
                Ok(_) => SessionEnd::Ended,
                Err(_) => SessionEnd::Stopped,
            }
        };

        let retry = async {
            if opened.refused == 0 {
                return std::future::pending().await;
            }
            tokio::time::sleep(refusal_backoff.pause()).await;
            // Wait until no worker is being cleaned, because a new session would restart their runs.
            while self.workers.cleaning() {
                tokio::time::sleep(limits::WATCH_CHECK_INTERVAL).await;
            }
            SessionEnd::RetryRefusedWorkers
        };

        let replicas = self.known_replicas();
        let moved = opened.advertised.wait_until_outdated(&self.host.execution_endpoint, &replicas);
        let mut obstacle = self.workers.idle.upgrade_obstacle.subscribe();
        let end = tokio::select! {
            _ = obstacle.wait_for(|obstacle| obstacle.is_some() != opened.lacks_isolation) => SessionEnd::IsolationChanged,
            end = self.send_heartbeats(opened, &lag) => end,
            end = self.watch(opened, &lag) => end,
            end = ended_elsewhere => end,
            end = retry => end,
            never = self.workers.context().link.keep_checking_route() => never,
            () = moved => SessionEnd::AddressChanged,
        };
        self.workers.idle.pause();
        end
    }

    /// Sends heartbeats until the session has ended.
    async fn send_heartbeats(&self, opened: &OpenSession, lag: &Mutex<WatchLag>) -> SessionEnd {
        let context = self.workers.context();
        let mut interval = opened.interval;
        context.distance.begin();
        loop {
            context.link.set_heartbeat_interval(interval);
            let mut sent = Instant::now();
            let mut retired = Vec::new();
            let call = context.link.call(|attempt| {
                sent = Instant::now();
                let heartbeat = self.heartbeat_request(opened, lag);
                retired.clone_from(&heartbeat.retired);
                heartbeat.send(attempt.channel, attempt.timeout)
            });
            match call.await {
                Ok(CallResponse { answer: response, .. }) => {
                    context.distance.answered(&response, sent);
                    context.metrics.heartbeat_answered();
                    self.farewell.record_acknowledged(retired);
                    lag.lock().record_leader_revision(stood_at(response.header.as_ref()).0, Instant::now());
                    interval = duration(response.heartbeat_interval.as_ref()).unwrap_or(interval);
                }
                Err(refusal) if refusal.is(SESSION_ENDED.name) || requires_joining_cluster(&refusal) => {
                    return SessionEnd::Ended;
                }
                Err(refusal) => tracing::warn!(%refusal, "the cluster refuses a heartbeat"),
            }

            let pause = interval.clamp(limits::MIN_HEARTBEAT_INTERVAL, limits::MAX_HEARTBEAT_INTERVAL);
            tokio::select! {
                () = self.farewell.next_heartbeat(pause) => {}
                () = context.link.heartbeat_wanted.notified() => {}
            }
        }
    }

    fn heartbeat_request(&self, opened: &OpenSession, lag: &Mutex<WatchLag>) -> v1::HeartbeatRequest {
        let (watch_revision, watch_term) = lag.lock().passed;
        v1::HeartbeatRequest {
            agent_id: self.identity.id.clone(),
            session: opened.session,
            progress: self.workers.progress(),
            watch_revision,
            watch_term,
            retired: self.workers.retired(),
            recheck: self.workers.outdated(),
            unhealthy: self.workers.idle.unhealthy().collect(),
            // This must follow `retired`, so that it covers those workers' last jobs.
            unread_results: self.workers.context().cleaner.unread_results(),
        }
    }
}
