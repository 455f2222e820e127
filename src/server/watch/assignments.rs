//! The `WatchAssignments` stream, which tells an agent what each of its workers should be doing whenever that changes.
//!
//! The stream starts with all assignments, resends one whenever an event concerns its worker, and sends a progress
//! message at least once per second, or less often in a large fleet if the agent allows that. An assignment reflects
//! the state at the time of sending. All changes up to the revision in the header have been sent. The hub routes events
//! by worker and session, so the stream never sees those of other agents.
//!
//! The assignment of a worker that is being cleaned contains the whole plan, so one revision's changes may not fit into
//! a message. They are then split into parts. Each part is built after the previous one has been sent, and only the
//! last carries the new revision.
//!
//! The stream also tells the agent what to check on its idle workers, once for each version of a pool's settings.
//!
//! # Invariants
//! * A replica that has not applied the session's revision sends nothing.
//! * Once the session has ended, the stream ends with `SESSION_ENDED`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use remuda_registry::refusal::Refusal;
use remuda_registry::{AgentId, PoolId, Revision, SessionId, State, WorkerId};
use remuda_wire::convert::agent::worker_assignment_to_proto;
use remuda_wire::convert::plan::idle_check_to_proto;
use remuda_wire::v1;

use crate::access::{self, About};
use crate::callbacks::Subscription;
use crate::failure::Failure;
use crate::hub::{Inbox, Key};
use crate::replica::Replica;
use crate::util::message_budget::MessageBudget;

/// The usual interval between the keepalive (progress) messages that an agent receives while its workers' assignments
/// do not change. Agents of earlier releases rely on this value.
const MIN_PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// The longest interval between progress messages, which bounds how long an agent takes to notice a stalled stream.
const MAX_PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The number of workers read per lock of the state. Entries cannot be applied while the lock is held.
const WORKERS_READ_PER_LOCK: usize = 50;

/// The stream of assignments for one agent session.
pub(crate) struct AssignmentStream {
    replica: Arc<Replica>,
    agent: AgentId,
    session: SessionId,
    inbox: Arc<Inbox>,
    callbacks: Subscription,
    /// The changes that have yet to be sent. Initially these cover all of the agent's workers.
    unsent: UnsentChanges,
    /// The revision up to which all changes have been sent, on this stream or an earlier one.
    sent: Revision,
    /// For each of the agent's pools, the version of the idle checks that were sent, or zero.
    sent_checks: BTreeMap<PoolId, u64>,
    /// The time from which `sent_checks` is compared with the pools again.
    next_checks_due: Instant,
    first: bool,
    /// Whether the agent accepts less frequent keepalive (progress) messages on this stream when its heartbeat interval
    /// grows.
    adaptive_progress: bool,
    /// The time by which the agent was promised the next message.
    next_message_due: Instant,
    finished: bool,
}

/// The workers whose changes up to the revision `through` have not been sent yet.
struct UnsentChanges {
    workers: VecDeque<WorkerId>,
    through: Revision,
}

impl AssignmentStream {
    /// Opens the stream for an agent that has seen all changes up to `sent`. The replica must have applied that
    /// revision, and the session must have been open at it.
    ///
    /// # Errors
    /// Fails with `SESSION_ENDED` if `session` is not the agent's current session.
    pub(crate) fn open(
        replica: Arc<Replica>,
        agent: AgentId,
        session: SessionId,
        sent: Revision,
    ) -> Result<Self, Failure> {
        let found = replica.node.read(|state| {
            let live = check_session(state, &agent, session);
            live.map(|()| state.workers_of(&agent).map(|worker| worker.id.clone()).collect::<Vec<_>>())
        });
        let workers = found?;
        let keys = workers.iter().cloned().map(Key::Worker).chain([Key::Session(session)]).collect();
        let inbox = replica.hub.inbox(keys);
        let sent_checks = workers.iter().map(|worker| (worker.pool.clone(), 0)).collect();
        let unsent = UnsentChanges { workers: workers.into(), through: replica.hub.head() };
        Ok(Self {
            callbacks: replica.callbacks.subscribe(&agent),
            replica,
            agent,
            session,
            inbox,
            unsent,
            sent,
            sent_checks,
            next_checks_due: Instant::now(),
            first: true,
            adaptive_progress: false,
            next_message_due: Instant::now(),
            finished: false,
        })
    }

    /// Sets whether an idle stream may send its keepalive (progress) messages less often as the agents' heartbeat
    /// interval grows.
    #[must_use]
    pub(crate) fn with_adaptive_progress(self, adaptive_progress: bool) -> Self {
        Self { adaptive_progress, ..self }
    }

    /// Returns the next message, or `None` once the stream has ended.
    pub(crate) async fn next(&mut self) -> Option<Result<v1::WatchAssignmentsResponse, Failure>> {
        if self.finished {
            return None;
        }
        // The account may have been removed or expired since the watch began.
        let result = self.wait_for_message().await;
        let message = result.and_then(|message| access::check(&self.replica.node, About::None).map(|()| message));
        self.finished = message.is_err();
        Some(message)
    }

    async fn wait_for_message(&mut self) -> Result<v1::WatchAssignmentsResponse, Failure> {
        loop {
            self.replica.check_contact()?;
            if self.first || !self.unsent.workers.is_empty() {
                return self.build_message();
            }
            if Instant::now() >= self.next_message_due {
                self.collect_changes(BTreeSet::new());
                return self.build_message();
            }
            tokio::select! {
                biased;
                () = self.replica.closing.cancelled() => return Err(Failure::stopping()),
                keys = self.inbox.next() => {
                    self.collect_changes(keys);
                    return self.build_message();
                }
                () = self.callbacks.filled() => self.next_message_due = Instant::now(),
                () = self.replica.waiting_calls.pause_until(self.next_message_due) => {}
            }
        }
    }

    /// Stores in `self.unsent` the workers whose assignments must be sent to the agent. They come from the change
    /// notifications in `keys`, and from any further ones that are waiting in the stream's inbox.
    fn collect_changes(&mut self, mut keys: BTreeSet<Key>) {
        let through = self.replica.hub.head();
        // The inbox now holds every key that changed up to `through`.
        keys.extend(self.inbox.take());
        let workers = keys.into_iter().filter_map(|key| match key {
            Key::Worker(worker) => Some(worker),
            Key::Session(_) | Key::Waiter(_) => None,
        });
        self.unsent = UnsentChanges { workers: workers.collect(), through };
    }

    /// Builds a message with as many unsent assignments as fit.
    fn build_message(&mut self) -> Result<v1::WatchAssignmentsResponse, Failure> {
        let mut assignments = Vec::new();
        let mut portion = MessageBudget::default();
        loop {
            let next: Vec<_> = self.unsent.workers.iter().take(WORKERS_READ_PER_LOCK).cloned().collect();
            let fit = self.replica.node.read(|state| {
                check_session(state, &self.agent, self.session)?;
                let now = self.replica.node.log_time(state);
                for (position, id) in next.iter().enumerate() {
                    let Some(assignment) = self.assignment(state, id, now) else { continue };
                    if !portion.try_reserve(&assignment) {
                        return Ok::<_, Refusal>(position);
                    }
                    assignments.push(assignment);
                }
                Ok(next.len())
            })?;

            self.unsent.workers.drain(..fit);
            if fit < next.len() || self.unsent.workers.is_empty() {
                break;
            }
        }

        let more = !self.unsent.workers.is_empty();
        if !more {
            self.sent = self.sent.max(self.unsent.through);
        }
        let whole = std::mem::take(&mut self.first) && !more;
        let header = Some(self.replica.header(self.sent, false));

        let heartbeat_interval = Duration::from_millis(self.replica.liveness.interval().0);
        let interval =
            self.adaptive_progress.then(|| heartbeat_interval.clamp(MIN_PROGRESS_INTERVAL, MAX_PROGRESS_INTERVAL));
        self.next_message_due = Instant::now() + interval.unwrap_or(MIN_PROGRESS_INTERVAL);
        let progress_interval = interval.and_then(|interval| interval.try_into().ok());
        Ok(v1::WatchAssignmentsResponse {
            header,
            assignments,
            whole,
            more,
            progress_interval,
            callbacks: self.callbacks.take(),
            idle_checks: self.changed_idle_checks(&mut portion),
        })
    }

    /// Returns the idle checks that the agent does not have yet, as far as they fit into the message.
    fn changed_idle_checks(&mut self, portion: &mut MessageBudget) -> Vec<v1::IdleCheck> {
        if Instant::now() < self.next_checks_due {
            return Vec::new();
        }
        self.next_checks_due = Instant::now() + MIN_PROGRESS_INTERVAL;

        self.replica.node.read(|state| {
            let level = state.feature_level();
            let agent = state.agent(&self.agent).filter(|agent| !agent.is_custom());
            let changed = self.sent_checks.iter_mut().filter_map(|(pool, sent)| {
                // The checks depend on the settings and on the level. Both only grow, so their sum changes with either.
                let pool = state.pool(pool)?;
                let version = Some(pool.generation + u64::from(level)).filter(|version| version != sent)?;
                let check = idle_check_to_proto(pool, agent?.is_host_measured(&pool.spec, level), level);
                portion.try_reserve(&check).then(|| *sent = version).map(|()| check)
            });
            changed.collect()
        })
    }

    fn assignment(&self, state: &State, id: &WorkerId, now: remuda_registry::LogTime) -> Option<v1::Assignment> {
        let belongs_to_other_agent = state.worker(id).is_some_and(|worker| worker.agent != self.agent);
        (!belongs_to_other_agent).then(|| worker_assignment_to_proto(state, id, now))
    }
}

/// Checks that `session` is the agent's current session.
///
/// # Errors
/// Returns a refusal that names the current session, if there is one.
pub(crate) fn check_session(state: &State, agent: &AgentId, session: SessionId) -> Result<(), Refusal> {
    let current = state.agent(agent).and_then(|agent| agent.session);
    if current == Some(session) { Ok(()) } else { Err(Refusal::SessionEnded { session, current }) }
}
