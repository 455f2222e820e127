//! The agent's sessions, one after another, each with its watch and its heartbeats.
//!
//! ```text
//!   open ──session──> ┌ watch:      assignments ──> the workers' tasks; a mark each second │
//!     ^               └ heartbeats: runs taken on, retired workers, how far the watch is   ┘ ──SESSION_ENDED──┐
//!     └───────────────────────────────────────────────────────────────────────────────────────────────────────┘
//! ```
//! With each session the registry replaces the workers' open cleaning runs by new ones, so an agent that was restarted begins
//! them again. Opening is retried under the same incarnation until it is answered, because an open whose answer was lost may have
//! happened; a new incarnation is counted up, and synced, for each new open. The watch moves to another replica when it
//! is silent, or more than two seconds behind what the leader's answers to heartbeats have shown; a heartbeat that is
//! not answered in time goes to another replica at once.
//!
//! Invariants
//! * No incarnation is used for two opens that differ.
//! * A watch never shows a revision below one that an earlier watch of the session has passed.
//!
//! Never here: what an assignment means for a worker, see `state`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use remuda_client::{Answered, Backoff, Call as _, Error};
use remuda_wire::reasons::{
    self, AGENT_DUPLICATED, AGENT_KEY_MISMATCH, AGENT_NOT_ENROLLED, SESSION_ENDED, TOKEN_EXPIRED,
};
use remuda_wire::v1;
use tokio_util::sync::CancellationToken;
use tonic::Streaming;

use crate::failpoint;
use crate::worker::Workers;
use crate::worker::link::{self, duration, stood_at};
use crate::worker::state::{Assignment, Input};
use crate::worker::state_folder::{FolderError, Identity};
pub use farewell::Farewell;
pub use joining::Joining;
use lag::WatchLag;

mod farewell;
mod joining;
mod lag;
#[cfg(test)]
mod tests;

/// Bounds of a session.
mod limits {
    use std::time::Duration;

    /// Marks come each second; a watch that shows nothing for this long is dropped.
    pub(super) const WATCH_SILENT: Duration = Duration::from_secs(2);
    /// How often a watch is checked against these. An agent at rest does little else, and wakes its host for it.
    pub(super) const WATCH_CHECK: Duration = Duration::from_millis(500);
    /// A session that lived for this long was a good one: the next is opened without delay.
    pub(super) const LASTING: Duration = Duration::from_secs(10);
    /// Heartbeats are never sent more often than this, whatever an answer says.
    pub(super) const INTERVAL_MIN: Duration = Duration::from_millis(100);
    /// Nor less often: beyond it the agent would count as silent under any configuration.
    pub(super) const INTERVAL_MAX: Duration = Duration::from_secs(10);
}

/// What the agent says of its host in each open.
#[derive(Clone, Debug)]
pub struct HostDescription {
    /// The machine's id: see [`StateFolder::machine`](crate::worker::state_folder::StateFolder::machine).
    pub machine_id: String,
    /// The host's boot id.
    pub boot_id: String,
    /// Where executions are served.
    pub execution_endpoint: String,
    /// What the host can do, sorted.
    pub capabilities: Vec<String>,
    /// What it cannot do, sorted.
    pub missing_capabilities: Vec<String>,
}

/// Opens sessions and keeps them.
pub struct SessionManager {
    /// The agent's id and key.
    pub identity: Identity,
    /// What it says of its host.
    pub host: HostDescription,
    /// Its workers.
    pub workers: Arc<Workers>,
    /// What it says of each worker at the moment of the call; those retired for good are left out.
    pub describe_workers: Arc<dyn Fn() -> Vec<v1::SessionWorker> + Send + Sync>,
    /// How to join a cluster that does not know the agent, if the settings say so.
    pub joining: Option<Joining>,
    /// Whether a session is live, for `/readyz` and the health service.
    pub live: tokio::sync::watch::Sender<bool>,
    /// What heartbeats have said of retired workers.
    pub farewell: Farewell,
}

/// Whether the agent has to join: the cluster requires accounts, and it has none any more or never had one. Where none is
/// required, one that was removed hears that its key is another.
fn is_stranger(refusal: &Error) -> bool {
    [AGENT_NOT_ENROLLED, TOKEN_EXPIRED, AGENT_KEY_MISMATCH].iter().any(|reason| refusal.is(reason.name))
}

/// An open session.
#[derive(Debug)]
struct OpenSession {
    session: u64,
    revision: u64,
    interval: Duration,
    refused: usize,
}

/// Why a session's loops ended.
#[derive(Debug, PartialEq, Eq)]
enum SessionEnd {
    /// The registry ended it.
    Ended,
    /// Workers whose registration was refused are to be tried again.
    TryRefused,
    /// The agent stops.
    Stopped,
}

impl SessionManager {
    /// Keeps a session open until `stop`. Fails only when the state folder does.
    pub async fn keep(&self, stop: &CancellationToken) -> Result<(), FolderError> {
        let (mut refusals, mut endings) = (link::REFUSED, link::BACKOFF);
        loop {
            let opened = tokio::select! {
                opened = self.open() => opened?,
                () = stop.cancelled() => return Ok(()),
            };
            let began = Instant::now();
            if opened.refused == 0 {
                refusals.reset();
            }
            self.live.send_replace(true);
            let end = tokio::select! {
                end = self.keep_open(&opened, &mut refusals) => end,
                () = stop.cancelled() => SessionEnd::Stopped,
            };
            self.live.send_replace(false);
            match end {
                SessionEnd::Ended => tracing::warn!(
                    session = opened.session,
                    "the cluster has ended this agent's session: opening a new one"
                ),
                SessionEnd::TryRefused => tracing::info!(
                    session = opened.session,
                    "opening a new session to register the refused workers again"
                ),
                SessionEnd::Stopped => return Ok(()),
            }
            if began.elapsed() > limits::LASTING {
                endings.reset();
            }
            // Sessions that end as soon as they are opened must not become a storm of entries.
            tokio::select! {
                () = tokio::time::sleep(endings.pause()) => {}
                () = stop.cancelled() => return Ok(()),
            }
        }
    }

    /// Opens a session, however long it takes.
    async fn open(&self) -> Result<OpenSession, FolderError> {
        let mut refusals = link::REFUSED;
        let (mut floor, mut joined) = (0, false);
        loop {
            let message = self.introduce(self.count_up(floor).await?);
            failpoint::hit("agent.session.after_incarnation");
            // One whose answer was lost may have happened: sent again with the same incarnation it gets its answer.
            let refusal = match self.workers.context().link.ask(&message).await {
                Ok(answer) => {
                    failpoint::hit("agent.session.after_open");
                    self.save_machine(&message.machine_id).await;
                    return Ok(self.opened(&message, &answer));
                }
                Err(refusal) => refusal,
            };
            if !joined && is_stranger(&refusal) {
                joined = self.join().await;
                if joined {
                    continue;
                }
            }
            let pause = refusals.pause();
            if refusal.is(AGENT_DUPLICATED.name) {
                tracing::error!(
                    folder = %self.workers.context().folder.path().display(),
                    ?pause,
                    "another agent is running with this agent's identity: if this state folder was moved here, this agent \
                     takes over some seconds after the other has stopped; if it is a copy, stop this agent, empty the \
                     folder and start it again"
                );
                tokio::time::sleep(pause).await;
                continue;
            }
            tracing::error!(
                reason = refusal.reason(),
                detail = refusal.message(),
                incarnation = message.incarnation,
                ?pause,
                "the cluster refuses this agent's session: trying again after a pause"
            );
            // A folder put back from a backup counts from too low; the refusal says where the registry stands.
            floor = refusal.fact("last_incarnation").and_then(|last| last.parse().ok()).unwrap_or(0);
            tokio::time::sleep(pause).await;
        }
    }

    /// Joins the cluster, if the settings say how.
    async fn join(&self) -> bool {
        let Some(joining) = &self.joining else { return false };
        let joined = joining.join(&self.identity).await;
        match &joined {
            Ok(()) => tracing::info!(agent = self.identity.id, "this agent has joined the cluster"),
            Err(error) => tracing::error!(%error, "this agent cannot join the cluster with the token in `join_file`"),
        }
        joined.is_ok()
    }

    /// Saves the name under which the registry accepted this machine. Without it a copy still differs from the original,
    /// but a folder that was moved has to wait for the old place's silence at each start.
    async fn save_machine(&self, machine: &str) {
        let (folder, machine) = (Arc::clone(&self.workers.context().folder), machine.to_owned());
        let saved = tokio::task::spawn_blocking(move || folder.save_machine(&machine)).await;
        if let Ok(Err(error)) = saved {
            tracing::warn!(%error, "cannot save where the state folder is");
        }
    }

    async fn count_up(&self, floor: u64) -> Result<u64, FolderError> {
        let folder = Arc::clone(&self.workers.context().folder);
        let counted = tokio::task::spawn_blocking(move || folder.next_incarnation(floor)).await;
        counted.expect("writing a number does not panic")
    }

    fn introduce(&self, incarnation: u64) -> v1::OpenSessionRequest {
        let host = self.host.clone();
        v1::OpenSessionRequest {
            agent_id: self.identity.id.clone(),
            agent_key: self.identity.key.to_vec(),
            incarnation,
            machine_id: host.machine_id,
            boot_id: host.boot_id,
            execution_endpoint: host.execution_endpoint,
            capabilities: host.capabilities,
            missing_capabilities: host.missing_capabilities,
            workers: (self.describe_workers)(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
        }
    }

    /// Sends each worker its session, and logs each that was refused.
    fn opened(&self, request: &v1::OpenSessionRequest, answer: &v1::OpenSessionResponse) -> OpenSession {
        let (revision, term) = stood_at(answer.header.as_ref());
        let session = answer.session;
        let mut refused = 0;
        for result in &answer.workers {
            let (worker, reason, detail) = (&result.name, &result.refused, &result.detail);
            // Retired for good while this agent was away: the watch will show why, and there is nothing to try again.
            let retired = reason == "WORKER_RETIRED";
            if !reason.is_empty() {
                let remedy = reasons::find(reason).map(|known| known.remedy);
                tracing::error!(worker, reason, detail, remedy, "the cluster refuses to register this worker");
            }
            if !reason.is_empty() && !retired {
                refused += 1;
            } else if let Some(handle) = self.workers.handle(worker) {
                handle.send(Input::SessionOpened { session, revision });
            }
        }
        self.workers.context().metrics.session_opened();
        let incarnation = request.incarnation;
        tracing::info!(
            session,
            incarnation,
            revision,
            term,
            workers = request.workers.len(),
            refused,
            "session opened"
        );
        let interval = duration(answer.heartbeat_interval.as_ref()).unwrap_or(limits::INTERVAL_MAX);
        OpenSession { session, revision, interval, refused }
    }

    /// Keeps one session open, to its end.
    async fn keep_open(&self, opened: &OpenSession, refusals: &mut Backoff) -> SessionEnd {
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
            tokio::time::sleep(refusals.pause()).await;
            // A new session replaces open runs: better not while there are any.
            while self.workers.cleaning() {
                tokio::time::sleep(limits::WATCH_CHECK).await;
            }
            SessionEnd::TryRefused
        };
        tokio::select! {
            end = self.beat(opened, &lag) => end,
            end = self.watch(opened, &lag) => end,
            end = ended_elsewhere => end,
            end = retry => end,
        }
    }

    /// Sends heartbeats until the session has ended.
    async fn beat(&self, opened: &OpenSession, lag: &Mutex<WatchLag>) -> SessionEnd {
        let context = self.workers.context();
        let mut interval = opened.interval;
        context.distance.begin();
        loop {
            let (mut sent, mut retired) = (Instant::now(), Vec::new());
            let beat = context.link.call(|attempt| {
                sent = Instant::now();
                let heartbeat = self.heartbeat(opened, lag);
                retired.clone_from(&heartbeat.retired);
                heartbeat.send(attempt.channel, attempt.timeout)
            });
            match beat.await {
                Ok(Answered { answer, .. }) => {
                    context.distance.answered(&answer, sent);
                    context.metrics.heartbeat_answered();
                    self.farewell.answered(retired);
                    lag.lock().leader_at(stood_at(answer.header.as_ref()).0, Instant::now());
                    interval = duration(answer.heartbeat_interval.as_ref()).unwrap_or(interval);
                }
                Err(refusal) if refusal.is(SESSION_ENDED.name) || is_stranger(&refusal) => return SessionEnd::Ended,
                Err(refusal) => tracing::warn!(%refusal, "the cluster refuses a heartbeat"),
            }
            self.farewell.next_heartbeat(interval.clamp(limits::INTERVAL_MIN, limits::INTERVAL_MAX)).await;
        }
    }

    fn heartbeat(&self, opened: &OpenSession, lag: &Mutex<WatchLag>) -> v1::HeartbeatRequest {
        let (watch_revision, watch_term) = lag.lock().passed;
        v1::HeartbeatRequest {
            agent_id: self.identity.id.clone(),
            session: opened.session,
            progress: self.workers.progress(),
            watch_revision,
            watch_term,
            retired: self.workers.retired(),
            recheck: self.workers.context().cleaner.outdated(),
        }
    }

    /// Watches the session's assignments until it has ended, at one replica after another.
    async fn watch(&self, opened: &OpenSession, lag: &Mutex<WatchLag>) -> SessionEnd {
        let (link, mut backoff) = (&self.workers.context().link, link::BACKOFF);
        loop {
            let before = lag.lock().passed;
            let message = v1::WatchAssignmentsRequest {
                agent_id: self.identity.id.clone(),
                session: opened.session,
                min_revision: before.0.max(opened.revision),
            };
            let (replica, error) = match link.watch(message).await {
                Ok(Answered { answer: stream, url, .. }) => (url, self.follow(stream, opened, lag).await),
                Err(refusal) => (String::new(), refusal),
            };
            if error.is(SESSION_ENDED.name) {
                return SessionEnd::Ended;
            }
            tracing::info!(replica, %error, "stream of assignments ended: trying another replica");
            link.failed(&replica);
            if lag.lock().passed > before {
                backoff.reset();
            }
            tokio::time::sleep(backoff.pause()).await;
        }
    }

    /// Takes assignments from a stream until it ends, is silent or falls behind.
    async fn follow(
        &self,
        mut stream: Streaming<v1::WatchAssignmentsResponse>,
        opened: &OpenSession,
        lag: &Mutex<WatchLag>,
    ) -> Error {
        // This replica gets as long to show what is missing as the one before had.
        lag.lock().goes_on(Instant::now());
        let mut heard = Instant::now();
        let mut check = tokio::time::interval(limits::WATCH_CHECK);
        loop {
            tokio::select! {
                message = stream.message() => match message {
                    Ok(Some(message)) => {
                        heard = Instant::now();
                        self.take(opened, lag, &message);
                    }
                    Ok(None) => return link::broken("the replica closed the stream"),
                    Err(status) => return Error::from_status(&status),
                },
                _ = check.tick() => {
                    if heard.elapsed() > limits::WATCH_SILENT {
                        return link::broken("the stream is silent");
                    }
                    if lag.lock().behind(Instant::now()) {
                        return link::broken("the stream is behind the leader");
                    }
                }
            }
        }
    }

    fn take(&self, opened: &OpenSession, lag: &Mutex<WatchLag>, message: &v1::WatchAssignmentsResponse) {
        failpoint::hit("agent.session.before_take");
        let (revision, term) = stood_at(message.header.as_ref());
        for message in &message.assignments {
            let Some(handle) = self.workers.handle(&message.worker) else {
                tracing::warn!(
                    worker = message.worker,
                    "ignoring an assignment for a worker that this agent does not have"
                );
                continue;
            };
            if let Some(token) = Assignment::passed(message) {
                self.workers.context().cleaner.passed(&handle.name, token);
            }
            let assignment = Assignment::from_wire(message);
            tracing::debug!(worker = handle.name, revision, token = assignment.token, "assignment seen");
            handle.send(Input::Assigned { session: opened.session, revision, assignment });
        }
        let mut lag = lag.lock();
        lag.watch_passed(revision, term);
        if message.more {
            lag.goes_on(Instant::now());
        }
        drop(lag);
        self.workers.context().watched_revision.send_if_modified(|passed| {
            let newer = revision > *passed;
            *passed = (*passed).max(revision);
            newer
        });
    }
}
