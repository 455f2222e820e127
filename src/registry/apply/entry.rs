//! The context for applying one log entry, with shared helpers that look up workers, change their state and emit
//! events.
//!
//! # Invariants
//!
//! * `transition_worker` is the only function that replaces a worker's state. It asserts that the transition table
//!   allows the change.

use std::sync::Arc;

use crate::event::{Event, EventKind, Note, WorkerMoved};
use crate::id::{JobId, PoolId, Revision, SessionId, Token, WorkerId};
use crate::limits;
use crate::model::plan::Evidence;
use crate::model::pool::{Pool, PoolSpec};
use crate::model::worker::{
    AuditInfo, Cause, MaintenanceReason, RetiredReason, StateKind, Step, Verdict, Worker, WorkerState, next,
};
use crate::refusal::Refusal;
use crate::scheduling::queue::IN_SERVICE_STATES;
use crate::store::state::State;
use crate::time::{LogTime, Moment};
use crate::violation::Violations;

/// The number of events to preallocate per request. Returning a worker emits one event and a cleaning report three, and
/// many log entries contain only reports.
const EVENTS_PER_REQUEST: usize = 3;

/// The context for applying one log entry to the state.
pub(super) struct Entry<'a> {
    pub(super) state: &'a mut State,
    pub(super) moment: Moment,
    pub(super) events: Vec<Event>,
    /// The number of queued acquire requests that this log entry may still grant, which bounds the work per entry.
    pub(super) grants_left: usize,
    /// The number of waiters and other rows of deleted pools that this log entry may still remove, which bounds the
    /// work per entry.
    pub(super) endings_left: usize,
    /// The number of expired rows that this log entry may still delete, which bounds the work per entry.
    pub(super) trims_left: usize,
    /// The revision of the original response, if the current request is a retry answered from its stored response.
    pub(super) first: Option<Revision>,
}

/// The details of a transition event, other than the old and new states.
#[derive(Default)]
pub(super) struct TransitionDetail {
    pub(super) cause: Option<Cause>,
    pub(super) reason: Option<MaintenanceReason>,
    pub(super) retired: Option<RetiredReason>,
    pub(super) verdict: Option<Verdict>,
    pub(super) epoch: Option<Token>,
    pub(super) job: Option<JobId>,
    pub(super) run: Option<Token>,
    pub(super) attempt: Option<u32>,
    pub(super) return_id: Option<Token>,
    pub(super) audit: Option<AuditInfo>,
    /// The reason to report in the transition event if no operator gave one.
    pub(super) because: Option<Arc<str>>,
    pub(super) evidence: Option<Evidence>,
}

impl<'a> Entry<'a> {
    pub(super) fn new(state: &'a mut State, revision: Revision, term: u64, wall_ms: u64, requests: usize) -> Self {
        let moment = Moment { at: state.log_time(), wall_ms, revision, term };
        Self {
            state,
            moment,
            events: Vec::with_capacity(requests * EVENTS_PER_REQUEST),
            grants_left: limits::GRANTS_PER_ENTRY_MAX,
            endings_left: limits::POOL_ENDINGS_PER_ENTRY_MAX,
            trims_left: limits::TRIM_ROWS_PER_ENTRY_MAX,
            first: None,
        }
    }

    pub(super) fn now(&self) -> LogTime {
        self.moment.at
    }

    /// Returns `true` if the cluster has reached this feature level.
    pub(super) fn has_feature_level(&self, level: u32) -> bool {
        self.state.feature_level() >= level
    }

    /// Returns a pool, or a refusal if it does not exist or is being deleted.
    pub(super) fn pool(&self, id: &PoolId) -> Result<&Pool, Refusal> {
        let pool = self.state.pools.get(id).ok_or_else(|| Refusal::PoolNotFound { pool: id.clone() })?;
        if pool.closed.is_some() { Err(Refusal::PoolDeleted { pool: id.clone() }) } else { Ok(pool) }
    }

    /// Returns the current settings of a worker's pool.
    pub(super) fn spec(&self, id: &WorkerId) -> &Arc<PoolSpec> {
        &self.state.pools.get(&id.pool).expect("every worker has a pool").spec
    }

    pub(super) fn worker(&self, id: &WorkerId) -> Result<&Worker, Refusal> {
        self.state.workers.get(id).ok_or_else(|| Refusal::WorkerNotFound { worker: id.clone() })
    }

    /// Returns the worker, or a refusal if a newer lease or cleaning run has superseded the fencing token `token`.
    pub(super) fn worker_with_current_token(&self, id: &WorkerId, token: Token) -> Result<&Worker, Refusal> {
        let worker = self.worker(id)?;
        if worker.token == token {
            return Ok(worker);
        }
        let state = worker.state.kind();
        Err(Refusal::StaleToken { worker: id.clone(), presented: token, current: worker.token, state })
    }

    /// Refuses a deadline-triggered command if its deadline has not passed, or is postponed by the grace period that
    /// follows an election.
    pub(super) fn check_deadline_passed(&self, deadline: LogTime) -> Result<(), Refusal> {
        let due_at = self.state.group().due_at(deadline);
        if due_at <= self.now() { Ok(()) } else { Err(Refusal::NotDue { due_at }) }
    }

    /// Refuses a request unless `session` is the live session that serves the worker.
    pub(super) fn check_session(&self, worker: &Worker, session: SessionId) -> Result<(), Refusal> {
        if worker.session == Some(session) {
            return Ok(());
        }
        Err(Refusal::SessionEnded { session, current: self.successor_session(worker, session) })
    }

    /// Returns the agent session that has replaced `session`, or `None` if none has. This is normally the session that
    /// now serves `worker`. For a worker without one, because it is retired or was not registered again, it is the live
    /// session of the worker's agent.
    pub(super) fn successor_session(&self, worker: &Worker, session: SessionId) -> Option<SessionId> {
        let agents = || self.state.agents.get(&worker.agent).and_then(|agent| agent.session);
        worker.session.or_else(agents).filter(|live| *live != session)
    }

    pub(super) fn emit_event(&mut self, fact: EventKind) {
        let Moment { at, wall_ms, term, .. } = self.moment;
        let about = fact.worker().and_then(|worker| self.state.workers.get(worker));
        let labels = about.map(|worker| self.state.labels(worker).clone());
        self.events.push(Event { at, wall_ms, term, labels, fact });
    }

    pub(super) fn emit_worker_note(&mut self, id: &WorkerId, note: Note) {
        let state = self.state.workers.get(id).expect("an event's worker exists").state.kind();
        self.emit_event(EventKind::WorkerNoted { worker: id.clone(), state, note });
    }

    /// Moves a worker to a new state and emits an event. Returns the previous state.
    pub(super) fn transition_worker(
        &mut self,
        id: &WorkerId,
        step: Step,
        to: WorkerState,
        detail: TransitionDetail,
    ) -> WorkerState {
        let moment = self.moment;
        let kind = to.kind();
        let has_records = self.has_obligation_records();
        let feature_level = self.state.feature_level();
        let (left, agent, session, elapsed) = self.state.change_worker(id, |worker| {
            let from = worker.state.kind();
            assert_eq!(next(from, step), Some(kind), "{id}: no step {step} from {from}");
            debug_assert_may_enter(worker, &to);

            let same = from == StateKind::Cleaning && kind == StateKind::Cleaning;
            let since = worker.cleaning().filter(|_| same).map_or(worker.entered, |cleaning| cleaning.assigned);
            if !same {
                worker.entered = moment;
            }
            if let WorkerState::Cleaning(cleaning) = &to {
                worker.token = cleaning.run;
                worker.last_return = cleaning.return_id;
            } else if let WorkerState::Busy(lease) = &to {
                worker.token = lease.epoch;
            }
            let left = std::mem::replace(&mut worker.state, to);
            if kind != StateKind::Cleaning && worker.extensions().stopping_job.is_some() {
                worker.edit_extensions(|fields| fields.stopping_job = None);
            }
            if has_records {
                worker.update_obligations_for_state(&left, feature_level);
            } else if kind == StateKind::Maintenance && detail.audit.is_some() {
                worker.complete_drain_order();
            }
            (left, worker.agent.clone(), worker.session, moment.since(since))
        });

        let from = left.kind();
        match (from, kind, detail.evidence.as_ref()) {
            // An operator action on a worker that stays in Maintenance keeps the stored evidence.
            (StateKind::Maintenance, StateKind::Maintenance, None) => {}
            (_, StateKind::Maintenance, evidence) => {
                self.state.cold.put_evidence(&mut self.state.pending, id, evidence)
            }
            (StateKind::Maintenance, ..) => self.state.cold.put_evidence(&mut self.state.pending, id, None),
            _ => {}
        }

        if kind == StateKind::Retired {
            self.state.set_failed_check(id, None);
        }
        self.record_transition(id, kind);
        // A clean worker is offered in the same entry unless it is cordoned, so `Pass` releases no reservations.
        if IN_SERVICE_STATES.contains(&from) && !IN_SERVICE_STATES.contains(&kind) && step != Step::Pass {
            self.release_unsatisfiable(id);
        }
        self.wake_draining_host(&agent);

        let (actor, because) = detail.audit.map(|audit| (audit.actor, audit.reason)).unzip();
        self.emit_event(EventKind::Worker(Box::new(WorkerMoved {
            worker: id.clone(),
            step: Some(step),
            from: Some(from),
            to: Some(kind),
            cause: detail.cause,
            reason: detail.reason,
            retired: detail.retired,
            verdict: detail.verdict,
            epoch: detail.epoch,
            job: detail.job,
            run: detail.run,
            attempt: detail.attempt,
            return_id: detail.return_id,
            agent,
            session,
            elapsed,
            actor,
            because: because.or(detail.because),
            evidence: detail.evidence,
        })));
        left
    }

    /// Emits an event for the creation or removal of a worker's row.
    pub(super) fn emit_worker_added_or_removed(
        &mut self,
        worker: &Worker,
        to: Option<StateKind>,
        detail: TransitionDetail,
    ) {
        let made = to.is_some();
        self.emit_event(EventKind::Worker(Box::new(WorkerMoved {
            worker: worker.id.clone(),
            step: None,
            from: if made { None } else { Some(worker.state.kind()) },
            to,
            cause: detail.cause,
            reason: None,
            retired: detail.retired,
            verdict: None,
            epoch: None,
            job: None,
            run: detail.run,
            attempt: detail.attempt,
            return_id: detail.return_id,
            agent: worker.agent.clone(),
            session: worker.session,
            elapsed: self.moment.since(worker.entered),
            actor: None,
            because: detail.because,
            evidence: None,
        })));
    }
}

/// Validates the lengths of an operator's name and reason.
pub(super) fn validate_actor_and_reason(actor: &str, reason: &str) -> Result<(), Refusal> {
    let mut violations = Violations::default();
    violations.check_at_most("actor", actor.len(), limits::ID_BYTES_MAX);
    violations.check_at_most("reason", reason.len(), limits::REASON_BYTES_MAX);
    violations.into_result()
}

impl Violations {
    /// Returns an `Invalid` refusal if there are any violations.
    pub(super) fn into_result(self) -> Result<(), Refusal> {
        if self.0.is_empty() { Ok(()) } else { Err(Refusal::Invalid { violations: self.0 }) }
    }
}

/// Checks Remuda's guarantees for a worker that is about to enter the state `to`: each user gets a new fencing token,
/// and a worker that was found clean since its last use.
fn debug_assert_may_enter(worker: &Worker, to: &WorkerState) {
    let id = &worker.id;
    let is_clean =
        || worker.closed.as_ref().is_some_and(|run| run.run == worker.token && run.verdict == Verdict::Clean);
    match to {
        WorkerState::Busy(lease) => {
            debug_assert!(lease.epoch > worker.token, "{id} is leased with an old token");
            debug_assert!(is_clean(), "{id} is leased without a clean receipt of its newest run");
            debug_assert!(worker.cordon.is_none() && !worker.broken, "{id} is leased although it is out of service");
        }
        WorkerState::Available { .. } => {
            debug_assert!(is_clean(), "{id} is offered without a clean receipt of its newest run");
            debug_assert!(worker.session.is_some(), "{id} is offered without an agent");
            debug_assert!(!worker.owes_cleaning(), "{id} is offered although it owes a cleaning");
        }
        WorkerState::Cleaning(cleaning) => {
            debug_assert!(cleaning.run > worker.token, "{id} is cleaned with an old token")
        }
        _ => {}
    }
}
