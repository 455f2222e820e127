//! One entry being applied: the state, the moment, and what all areas share: finding a worker, stepping it, noting
//! facts.
//!
//! Invariants
//! * `step` is the only place where a worker's state is replaced; it asserts that the table allows it.

use std::sync::Arc;

use crate::event::{Event, Fact, Note, WorkerMoved};
use crate::id::{JobId, PoolId, Revision, SessionId, Token, WorkerId};
use crate::limits;
use crate::plan::Evidence;
use crate::pool::{Pool, PoolSpec};
use crate::queue::COMING;
use crate::refusal::Refusal;
use crate::state::State;
use crate::time::{LogTime, Moment};
use crate::violation::Violations;
use crate::worker::{
    AuditInfo, Cause, MaintenanceReason, RetiredReason, StateKind, Step, Verdict, Worker, WorkerState, next,
};

/// A return has one, a report three. Many entries have only reports.
const EVENTS_PER_REQUEST: usize = 3;

/// One entry being applied.
pub(super) struct Entry<'a> {
    pub(super) state: &'a mut State,
    pub(super) moment: Moment,
    pub(super) events: Vec<Event>,
    /// Waiters that this entry may still grant.
    pub(super) grants_left: usize,
    /// Waiters and rows of deleted pools that this entry may still end.
    pub(super) endings_left: usize,
    /// Rows that this entry may still trim.
    pub(super) trims_left: usize,
    /// Set where the request being served is answered from the record: the revision of its first answer.
    pub(super) first: Option<Revision>,
}

/// What a step's event says beside the states.
#[derive(Default)]
pub(super) struct StepDetail {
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
    /// Where no operator has said why.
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
    pub(super) fn has_level(&self, level: u32) -> bool {
        self.state.feature_level() >= level
    }

    /// A pool that is in use: one that is being emptied is gone for all who ask.
    pub(super) fn pool(&self, id: &PoolId) -> Result<&Pool, Refusal> {
        let pool = self.state.pools.get(id).ok_or_else(|| Refusal::PoolNotFound { pool: id.clone() })?;
        if pool.closed.is_some() { Err(Refusal::PoolDeleted { pool: id.clone() }) } else { Ok(pool) }
    }

    /// The settings of a worker's pool as they are now.
    pub(super) fn spec(&self, id: &WorkerId) -> &Arc<PoolSpec> {
        &self.state.pools.get(&id.pool).expect("every worker has a pool").spec
    }

    pub(super) fn worker(&self, id: &WorkerId) -> Result<&Worker, Refusal> {
        self.state.workers.get(id).ok_or_else(|| Refusal::WorkerNotFound { worker: id.clone() })
    }

    /// The worker, if its newest token is the one that was believed.
    pub(super) fn current_worker(&self, id: &WorkerId, token: Token) -> Result<&Worker, Refusal> {
        let worker = self.worker(id)?;
        if worker.token == token {
            return Ok(worker);
        }
        let state = worker.state.kind();
        Err(Refusal::StaleToken { worker: id.clone(), presented: token, current: worker.token, state })
    }

    /// Refuses a timed command whose deadline has not come, or that is held back by the grace.
    pub(super) fn judge_due(&self, deadline: LogTime) -> Result<(), Refusal> {
        let due_at = self.state.group().due_at(deadline);
        if due_at <= self.now() { Ok(()) } else { Err(Refusal::NotDue { due_at }) }
    }

    /// Refuses what is not of the live session of the worker's agent.
    pub(super) fn served_by(&self, worker: &Worker, session: SessionId) -> Result<(), Refusal> {
        if worker.session == Some(session) {
            return Ok(());
        }
        Err(Refusal::SessionEnded { session, current: self.successor(worker, session) })
    }

    /// What superseded a session that is presented for a worker: the one that serves it, or where none does (it is retired,
    /// or was not registered again) the live one of its agent.
    pub(super) fn successor(&self, worker: &Worker, session: SessionId) -> Option<SessionId> {
        let agents = || self.state.agents.get(&worker.agent).and_then(|agent| agent.session);
        worker.session.or_else(agents).filter(|live| *live != session)
    }

    pub(super) fn note(&mut self, fact: Fact) {
        let Moment { at, wall_ms, term, .. } = self.moment;
        let about = fact.worker().and_then(|worker| self.state.workers.get(worker));
        let labels = about.map(|worker| self.state.labels(worker).clone());
        self.events.push(Event { at, wall_ms, term, labels, fact });
    }

    pub(super) fn note_worker(&mut self, id: &WorkerId, note: Note) {
        let state = self.state.workers.get(id).expect("notes are about workers that exist").state.kind();
        self.note(Fact::WorkerNoted { worker: id.clone(), state, note });
    }

    /// Moves a worker to a state, with an event. Returns the state that it leaves.
    pub(super) fn step(&mut self, id: &WorkerId, step: Step, to: WorkerState, detail: StepDetail) -> WorkerState {
        let moment = self.moment;
        let kind = to.kind();
        let (left, agent, session, elapsed) = self.state.change_worker(id, |worker| {
            let from = worker.state.kind();
            assert_eq!(next(from, step), Some(kind), "{id}: no step {step} from {from}");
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
            (left, worker.agent.clone(), worker.session, moment.since(since))
        });
        let from = left.kind();
        let stays = kind == StateKind::Maintenance && from == StateKind::Maintenance;
        // An operation on a worker in Maintenance takes nothing away from what was seen of it.
        if (kind == StateKind::Maintenance || from == StateKind::Maintenance) && !(stays && detail.evidence.is_none()) {
            let evidence = detail.evidence.as_ref().filter(|_| kind == StateKind::Maintenance);
            self.state.cold.put_evidence(&mut self.state.pending, id, evidence);
        }
        if kind == StateKind::Retired {
            self.state.set_failed_check(id, None);
        }
        // A clean worker is offered in the same entry, unless it is cordoned.
        if COMING.contains(&from) && !COMING.contains(&kind) && step != Step::Pass {
            self.release_in_vain(id);
        }
        let (actor, because) = detail.audit.map(|audit| (audit.actor, audit.reason)).unzip();
        self.note(Fact::Worker(Box::new(WorkerMoved {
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

    /// Notes that a row was made or removed.
    pub(super) fn note_row(&mut self, worker: &Worker, to: Option<StateKind>, detail: StepDetail) {
        let made = to.is_some();
        self.note(Fact::Worker(Box::new(WorkerMoved {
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
            because: None,
            evidence: None,
        })));
    }
}

/// Refuses texts of an operator that are too long.
pub(super) fn judge_operator(actor: &str, reason: &str) -> Result<(), Refusal> {
    let mut violations = Violations::default();
    violations.at_most("actor", actor.len(), limits::ID_BYTES_MAX);
    violations.at_most("reason", reason.len(), limits::REASON_BYTES_MAX);
    violations.refuse()
}

impl Violations {
    /// Refuses the command if there are any.
    pub(super) fn refuse(self) -> Result<(), Refusal> {
        if self.0.is_empty() { Ok(()) } else { Err(Refusal::Invalid { violations: self.0 }) }
    }
}
