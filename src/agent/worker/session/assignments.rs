//! Watches the stream of work that the registry assigns to the agent's workers.
//!
//! The watch moves to another replica if a progress message is a second late, or if it lags that much longer behind the
//! revisions in heartbeat responses. Progress messages are a second apart, except in fleets of thousands of hosts.
//!
//! # Invariants
//!
//! * A watch never delivers a revision below one that an earlier watch of the same session has passed.

use std::time::Instant;

use parking_lot::Mutex;
use remuda_client::{CallResponse, Error};
use remuda_wire::reasons::SESSION_ENDED;
use remuda_wire::v1;
use tonic::Streaming;

use super::lag::WatchLag;
use super::{OpenSession, SessionEnd, SessionManager, limits};
use crate::failpoint;
use crate::worker::link::{self, stood_at};
use crate::worker::state::{Assignment, Input};

impl SessionManager {
    /// Receives the work that the registry assigns to this agent's workers until the session ends. Switches to another
    /// replica if the current one fails or lags.
    pub(super) async fn watch(&self, opened: &OpenSession, lag: &Mutex<WatchLag>) -> SessionEnd {
        let link = &self.workers.context().link;
        let mut backoff = link.backoff();
        loop {
            let before = lag.lock().passed;
            let message = v1::WatchAssignmentsRequest {
                agent_id: self.identity.id.clone(),
                session: opened.session,
                min_revision: before.0.max(opened.revision),
                adaptive_progress: true,
            };

            let (replica, error) = match link.watch(message).await {
                Ok(CallResponse { answer: stream, url, .. }) => {
                    let error = tokio::select! {
                        error = self.follow_assignments(stream, opened, lag) => error,
                        // A heartbeat or a report notices a faulty replica sooner than the stream's own timeout.
                        () = link.wait_until_unresponsive(&url) =>
                            link::broken("the replica does not respond to calls"),
                        () = link.wait_until_returned_home(&url) => continue,
                    };
                    (url, error)
                }
                Err(refusal) => (String::new(), refusal),
            };

            self.workers.idle.pause();
            if error.is(SESSION_ENDED.name) {
                return SessionEnd::Ended;
            }
            tracing::info!(replica, %error, "stream of assignments ended: trying another replica");
            link.failed(&replica);
            if lag.lock().passed > before {
                backoff = link.backoff();
            }
            tokio::time::sleep(backoff.pause()).await;
        }
    }

    /// Processes assignments from a stream until it ends, falls silent or lags. Returns the reason as an error.
    async fn follow_assignments(
        &self,
        mut stream: Streaming<v1::WatchAssignmentsResponse>,
        opened: &OpenSession,
        lag: &Mutex<WatchLag>,
    ) -> Error {
        // Give this replica as much time to catch up as the previous one had.
        lag.lock().restart_timer(Instant::now());
        let mut last_message_at = Instant::now();
        let link = &self.workers.context().link;
        let mut timeout = link.silence_timeout(None);
        let mut check = tokio::time::interval(limits::WATCH_CHECK_INTERVAL);

        loop {
            tokio::select! {
                message = stream.message() => match message {
                    Ok(Some(message)) => {
                        last_message_at = Instant::now();
                        timeout = link.silence_timeout(Some(&message));
                        self.dispatch_assignments(opened, lag, &message);
                        link.answer_callbacks(&message.callbacks);
                    }
                    Ok(None) => return link::broken("the replica closed the stream"),
                    Err(status) => return Error::from_status(&status),
                },
                _ = check.tick() => {
                    if last_message_at.elapsed() > timeout {
                        return link::broken("the replica has stopped sending on the stream of assignments");
                    }
                    if lag.lock().is_lagging(Instant::now(), timeout) {
                        return link::broken("the replica's stream of assignments lags behind the leader");
                    }
                }
            }
        }
    }

    fn dispatch_assignments(
        &self,
        opened: &OpenSession,
        lag: &Mutex<WatchLag>,
        message: &v1::WatchAssignmentsResponse,
    ) {
        failpoint::hit("agent.session.before_take");
        let (revision, term) = stood_at(message.header.as_ref());
        self.workers.idle.observe(message);
        if let Some(templates) = self.workers.context().cleaner.templates() {
            message.idle_checks.iter().for_each(|check| templates.replace_unfinished_build(check));
        }
        for message in &message.assignments {
            let Some(handle) = self.workers.handle(&message.worker) else {
                tracing::warn!(
                    worker = message.worker,
                    "ignoring an assignment for a worker that this agent does not have"
                );
                continue;
            };

            self.workers.observe_state(message.state());
            if let Some(token) = Assignment::passed(message) {
                self.workers.context().cleaner.passed(&handle.name, token);
            }
            let assignment = Assignment::from_wire(message);
            tracing::debug!(worker = handle.name, revision, token = assignment.token, "assignment seen");
            let session = opened.session;
            handle.send(Input::Assigned { session, revision, assignment });
            handle.send(Input::ObligationsListed { session, revision, obligations: message.obligations.clone() });
        }

        let mut lag = lag.lock();
        lag.record_watch_progress(revision, term);
        if message.more {
            lag.restart_timer(Instant::now());
        }
        drop(lag);

        self.workers.context().watched_revision.send_if_modified(|passed| {
            let newer = revision > *passed;
            *passed = (*passed).max(revision);
            newer
        });
    }
}
