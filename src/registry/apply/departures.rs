//! Retires the workers that their own agent gives up, because its host is shutting down or its settings no longer list
//! them. Such a worker is *departed*: it needs no attention, and it returns if the same agent registers it again.
//!
//! # Invariants
//!
//! * Only the live session of a worker's own agent can give the worker up.
//! * A departure never makes a worker more available than it was. A retirement that an operator requested or that a
//!   reuse limit demands stays permanent, and a worker that an operator took out of service returns cordoned or held.

use crate::command::Operation;
use crate::event::Note;
use crate::id::WorkerId;
use crate::limits;
use crate::model::worker::{
    AuditInfo, Cause, MoveOrigin, PendingMove, RetiredReason, StateKind, Step, TargetState, Worker, WorkerState,
};
use crate::refusal::Refusal;
use crate::store::state::State;

use super::entry::{Entry, TransitionDetail};
use super::leases::LeaseEndDetails;

impl State {
    /// Returns `true` if an operator may let another agent register a worker under this worker's name, because the
    /// worker was lost or its own agent has given it up.
    pub fn may_release(&self, worker: &Worker) -> bool {
        match &worker.state {
            WorkerState::Lost { .. }
            | WorkerState::Retired { reason: RetiredReason::Lost | RetiredReason::Departed, .. } => true,
            // This is a lost worker that an operator retired, often just before its host was reinstalled.
            WorkerState::Retired { reason: RetiredReason::Operator, acknowledged: false, .. } => {
                worker.session.is_none() && self.feature_level() >= limits::DEPARTURES_LEVEL
            }
            WorkerState::Retired { .. }
            | WorkerState::Cleaning(..)
            | WorkerState::Ready { .. }
            | WorkerState::Available { .. }
            | WorkerState::Busy(..)
            | WorkerState::Maintenance(..) => false,
        }
    }
}

impl Entry<'_> {
    /// Refuses an agent's request to give up a worker, unless it comes from the live session of the agent that owns the
    /// worker.
    pub(super) fn check_departure(&self, worker: &Worker, operation: &Operation) -> Result<(), Refusal> {
        match operation {
            Operation::Depart { session, .. } => match self.state.agent_of_session(*session) {
                Some(agent) if *agent == worker.agent => Ok(()),
                Some(_) => Err(Refusal::AlreadyRegistered { worker: worker.id.clone(), owner: worker.agent.clone() }),
                None => Err(Refusal::SessionEnded { session: *session, current: None }),
            },
            Operation::OfLease { operation, .. } => self.check_departure(worker, operation),
            _ => Ok(()),
        }
    }

    /// Retires a worker at the request of its own agent. If the worker is leased or being cleaned, it is retired once
    /// the cleaning ends. If `now` is `true`, the lease is ended immediately.
    pub(super) fn depart_worker(&mut self, id: &WorkerId, now: bool, audit: AuditInfo) {
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        let kind = worker.state.kind();
        let (retirement, hold) = match (&worker.state, worker.pending_move.as_deref()) {
            (WorkerState::Maintenance(maintenance), _) => (None, maintenance.audit.clone()),
            (_, Some(next)) if next.then == TargetState::Retired => (Some(next.clone()), None),
            (_, next) => (None, next.map(|next| next.audit.clone())),
        };

        // An operator's request for Maintenance becomes a cordon. At earlier feature levels, so does a hold. On a
        // managed host the request stays, because a drain of the host would override a cordon and delete the machine.
        let is_managed = self.state.host_of_agent(&worker.agent).is_some();
        let is_replaced = |order: &PendingMove| order.then == TargetState::Maintenance && !is_managed;
        let replaced = worker.extensions().orders.iter().rfind(|order| is_replaced(order));
        let hold = if self.keeps_obligations() { replaced.map(|order| order.audit.clone()) } else { hold };
        if let Some(hold) = hold.filter(|_| worker.cordon.is_none()) {
            self.state.change_worker(id, |worker| worker.cordon = Some(Box::new(hold)));
        }
        self.state.edit_worker(id).edit_extensions(|fields| fields.orders.retain(|order| !is_replaced(order)));

        let is_new = retirement.is_none();
        let next = retirement.unwrap_or_else(|| PendingMove {
            then: TargetState::Retired,
            by: MoveOrigin::Agent,
            audit: audit.clone(),
        });
        if !matches!(kind, StateKind::Busy | StateKind::Cleaning) {
            return self.retire_immediately(id, next.by, next.audit);
        }

        if is_new {
            let note = Note::NextOrdered {
                then: TargetState::Retired,
                actor: audit.actor.clone(),
                because: audit.reason.clone(),
            };
            self.emit_worker_note(id, note);
            self.state.change_worker(id, |worker| worker.pending_move = Some(Box::new(next)));
            self.restart_run_if_scope_changed(id);
        }
        if kind == StateKind::Busy && now {
            self.end_lease(id, Cause::Revoked, LeaseEndDetails { audit: Some(audit), ..LeaseEndDetails::default() });
        }
    }

    /// Retires a Lost worker whose agent had announced its departure, as when a spot host is switched off before its
    /// jobs have finished.
    pub(super) fn complete_departure(&mut self, id: &WorkerId) {
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        if let Some(next) = worker.pending_move.as_ref().filter(|next| next.by == MoveOrigin::Agent) {
            let audit = next.audit.clone();
            self.retire_immediately(id, MoveOrigin::Agent, audit);
        }
    }

    /// Retires a worker that is neither leased nor being cleaned.
    pub(super) fn retire_immediately(&mut self, id: &WorkerId, by: MoveOrigin, audit: AuditInfo) {
        self.state.change_worker(id, |worker| {
            worker.pending_move = None;
            worker.edit_rare_fields(|rare| rare.released = None);
        });
        let reason = self.requested_retirement_reason(id, by);
        let to = self.retired_state(id, reason);
        let detail = TransitionDetail { retired: Some(reason), audit: Some(audit), ..TransitionDetail::default() };
        self.transition_worker(id, Step::Retire, to, detail);
    }

    /// Returns the reason to record when a worker is retired on request. `by` says whether the request came from an
    /// operator, a drain or the worker's agent.
    pub(super) fn requested_retirement_reason(&self, id: &WorkerId, by: MoveOrigin) -> RetiredReason {
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        match by {
            MoveOrigin::Operator | MoveOrigin::Drain => RetiredReason::Operator,
            MoveOrigin::Agent if worker.do_not_reuse => RetiredReason::DoNotReuse,
            MoveOrigin::Agent if self.has_reached_reuse_limit(worker) => RetiredReason::Spent,
            MoveOrigin::Agent => RetiredReason::Departed,
        }
    }
}
