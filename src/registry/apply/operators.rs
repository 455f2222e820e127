//! Applies operator actions on workers: cordon, drain, maintenance, hold, resume, retire and release.
//!
//! An action adds or removes obligations, and then makes the worker's state follow them. `model/worker/obligations.rs`
//! decides what they demand. If the worker is leased or being cleaned, a move waits until its cleaning ends. An action
//! never sets a state directly; each is a step of the transition table.
//!
//! An action also affects a cleaning in progress: a hold replaces the open run with one that only stops the job, and a
//! resume replaces it with a full one. The new run's token makes the agent abort the old run, which does not count as
//! an attempt.
//!
//! # Invariants
//!
//! * Every action records its actor and reason, and increments the worker's generation. The only exception is an undo
//!   for a selection that finds nothing to do.

mod level7;
mod undo;

use std::sync::Arc;

use crate::command::Operation;
use crate::event::Note;
use crate::id::WorkerId;
use crate::limits;
use crate::model::worker::{
    AuditInfo, Cause, MaintenanceReason, Obligation, ObligationKind, PendingMove, RetiredReason, Source, StateKind,
    Step, TargetState, Worker, WorkerState,
};
use crate::outcome::Outcome;
use crate::refusal::Refusal;
use crate::store::state::State;
use crate::time::{LogTime, Millis};
use crate::violation::Violations;

use super::entry::{Entry, TransitionDetail, validate_actor_and_reason};
use super::leases::LeaseEndDetails;
use super::pools::check_etag;
use super::rechecks::is_free;
use undo::UndoEffect;

impl Entry<'_> {
    pub(super) fn operate(
        &mut self,
        id: &WorkerId,
        operation: &Operation,
        actor: &Arc<str>,
        reason: &Arc<str>,
        etag: Option<u64>,
    ) -> Result<Outcome, Refusal> {
        validate_actor_and_reason(actor, reason)?;
        let id = &self.state.intern_worker_id(id);
        let worker = self.worker(id)?;
        check_etag(etag, worker.generation)?;
        check_source(worker, operation, actor, self.state.feature_level())?;
        check_lease_condition(worker, operation)?;
        self.check_departure(worker, operation)?;
        let effect = self.check_undo(worker, operation, actor)?;
        if effect == UndoEffect::Nothing {
            return Ok(Outcome::Operated {
                worker: id.clone(),
                generation: worker.generation,
                state: worker.state.kind(),
            });
        }
        if effect == UndoEffect::DependsOnState && !is_operation_allowed(self.state, worker, operation) {
            return Err(Refusal::WrongState { worker: id.clone(), state: worker.state.kind() });
        }

        let audit = AuditInfo { actor: actor.clone(), reason: reason.clone(), at: self.now() };
        let may_end_hold = self.has_feature_level(limits::HOST_FAILURES_LEVEL) && self.state.holds_host(worker);
        if may_end_hold || self.has_obligation_records() {
            // The action may end a hold or a handover, or cancel a retirement, without changing the worker's state.
            let agent = worker.agent.clone();
            self.wake_draining_host(&agent);
        }
        self.state.change_worker(id, |worker| worker.generation += 1);
        let mut removed = Vec::new();
        if self.has_obligation_records() {
            removed = self.execute_operation(id, operation, &Source::Unknown, audit);
        } else {
            self.execute_before_level_8(id, operation, audit);
        }

        let worker = self.state.workers.get(id).expect("an operator action does not remove the worker");
        let generation = worker.generation;
        let state = worker.state.kind();
        Ok(if removed.is_empty() {
            Outcome::Operated { worker: id.clone(), generation, state }
        } else {
            Outcome::Revoked { worker: id.clone(), generation, state, removed }
        })
    }

    /// Executes an operation that the worker's state allows, and returns the obligations that it has removed.
    fn execute_operation(
        &mut self,
        id: &WorkerId,
        operation: &Operation,
        source: &Source,
        audit: AuditInfo,
    ) -> Vec<Obligation> {
        match operation {
            Operation::Cordon => self.cordon_worker(id, source, audit),
            Operation::Drain { within, then } => self.drain_worker(id, *within, *then, source, audit),
            Operation::Maintain { now } => self.order_move(id, TargetState::Maintenance, *now, source, audit),
            Operation::Retire { now } => self.order_move(id, TargetState::Retired, *now, source, audit),
            Operation::Hold { now } => self.order_move(id, TargetState::Held, *now, source, audit),
            Operation::Depart { now, .. } => self.depart_worker(id, *now, audit),
            Operation::ConfirmStopped { .. } => self.override_handover(id, audit),
            Operation::Release => self.release_worker(id, audit),
            Operation::Uncordon => return self.uncordon_worker(id, source, audit),
            Operation::Resume => return self.resume_worker(id, source, audit),
            Operation::OfLease { operation, .. } => return self.execute_operation(id, operation, source, audit),
            Operation::WithSource { source, operation } => return self.execute_operation(id, operation, source, audit),
        }
        Vec::new()
    }

    fn release_worker(&mut self, id: &WorkerId, audit: AuditInfo) {
        self.state.change_worker(id, |worker| worker.edit_rare_fields(|rare| rare.released = Some(audit.clone())));
        self.emit_worker_note(id, Note::Released { actor: audit.actor, because: audit.reason });
    }

    fn cordon_worker(&mut self, id: &WorkerId, source: &Source, audit: AuditInfo) {
        self.emit_worker_note(id, Note::Cordoned { actor: audit.actor.clone(), because: audit.reason.clone() });
        self.withdraw_from_available(id);

        let cordon = Obligation::new(ObligationKind::Cordon, source.clone(), audit);
        self.state.change_worker(id, |worker| worker.add_obligation(cordon));
        self.restart_run_if_scope_changed(id);
    }

    /// Cordons a worker and schedules its lease to end after `within`, when the worker is cleaned and moves to the
    /// state `then`.
    fn drain_worker(&mut self, id: &WorkerId, within: Millis, then: TargetState, source: &Source, audit: AuditInfo) {
        let deadline = self.announce_drain(id, within, then, &audit);
        self.withdraw_from_available(id);

        let feature_level = self.state.feature_level();
        self.state.change_worker(id, |worker| {
            let mut drain = Obligation::new(ObligationKind::Drain, source.clone(), audit.clone());
            drain.deadline = worker.lease().map(|_| deadline);
            worker.add_drain(drain, then, feature_level);
        });
        if then == TargetState::Ready {
            self.restart_run_if_scope_changed(id);
        } else {
            self.follow_new_order(id, false, audit);
        }
    }

    /// Emits the event of a drain, and returns its deadline. That is no earlier than the lease's current expiry time,
    /// unless `within` is zero.
    fn announce_drain(&mut self, id: &WorkerId, within: Millis, then: TargetState, audit: &AuditInfo) -> LogTime {
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        let granted = self.promised_expiry(worker).filter(|_| within > Millis(0)).unwrap_or(LogTime(0));
        let deadline = granted.max(self.now() + within);

        let actor = audit.actor.clone();
        self.emit_worker_note(id, Note::Draining { deadline, then, actor, because: audit.reason.clone() });
        deadline
    }

    /// Carries out an operator's request to move a worker to Maintenance, retire it or hold it for inspection.
    fn order_move(&mut self, id: &WorkerId, then: TargetState, now: bool, source: &Source, audit: AuditInfo) {
        let kind = ObligationKind::order_for(then).expect("no operation orders a move to Ready");
        self.announce_move(id, then, &audit);
        let feature_level = self.state.feature_level();
        self.state.change_worker(id, |worker| worker.add_move(kind, source.clone(), audit.clone(), feature_level));
        self.follow_new_order(id, now, audit);
    }

    /// Emits an event for a move that has to wait. A move that happens at once has the event of its transition.
    pub(super) fn announce_move(&mut self, id: &WorkerId, then: TargetState, audit: &AuditInfo) {
        let must_wait = match self.state.workers.get(id).expect("the caller has found the worker").state.kind() {
            StateKind::Busy | StateKind::Cleaning => true,
            StateKind::Retired => self.has_obligation_records(),
            StateKind::Ready | StateKind::Available | StateKind::Maintenance | StateKind::Lost => false,
        };
        if must_wait {
            let note = Note::NextOrdered { then, actor: audit.actor.clone(), because: audit.reason.clone() };
            self.emit_worker_note(id, note);
        }
    }

    /// Moves a worker to the state that its records demand after an order was added, unless that has to wait for its
    /// lease, its cleaning or its agent. If `now` is `true`, the lease is ended immediately.
    pub(super) fn follow_new_order(&mut self, id: &WorkerId, now: bool, audit: AuditInfo) {
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        match worker.state.kind() {
            StateKind::Busy if now => {
                self.end_lease(
                    id,
                    Cause::Revoked,
                    LeaseEndDetails { audit: Some(audit), ..LeaseEndDetails::default() },
                );
            }
            StateKind::Busy | StateKind::Retired => {}
            StateKind::Cleaning => self.restart_run_if_scope_changed(id),
            StateKind::Ready | StateKind::Available | StateKind::Maintenance | StateKind::Lost => {
                let next = worker.next_move().expect("the new order demands a move");
                self.make_move(id, next, audit);
            }
        }
    }

    /// Makes a move immediately. `action` is the operator action that causes it, which may not be the move's own order.
    fn make_move(&mut self, id: &WorkerId, next: PendingMove, action: AuditInfo) {
        match next.then {
            TargetState::Ready => {}
            TargetState::Maintenance => {
                self.move_to_maintenance(id, MaintenanceReason::Operator, Some(next.audit), action)
            }
            TargetState::Held => self.move_to_maintenance(id, MaintenanceReason::Held, Some(next.audit), action),
            TargetState::Retired => self.retire_immediately(id, next.by, next.audit),
        }
    }

    /// Moves a worker to Maintenance, or changes why it is there. The state shows `order`, and the event `action`.
    fn move_to_maintenance(
        &mut self,
        id: &WorkerId,
        reason: MaintenanceReason,
        order: Option<AuditInfo>,
        action: AuditInfo,
    ) {
        self.state.change_worker(id, |worker| {
            worker.pending_move = None;
            worker.edit_rare_fields(|rare| rare.released = None);
        });

        let (reason, to) = self.maintenance_state_for(id, reason, order);
        let detail = TransitionDetail { reason: Some(reason), audit: Some(action), ..TransitionDetail::default() };
        self.transition_worker(id, Step::Maintain, to, detail);
    }
}

/// Refuses an order whose source is too long, or for which the worker has no room.
fn check_source(worker: &Worker, operation: &Operation, actor: &str, feature_level: u32) -> Result<(), Refusal> {
    use Operation::{Cordon, Drain, Hold, Maintain, Retire};
    let (source, operation) = operation.source_and_action();

    let mut violations = Violations::default();
    if let Some(selection) = source.selection() {
        violations.check_at_most("source.selection", selection.len(), limits::ID_BYTES_MAX);
    }
    if matches!(source, Source::Host(_)) && feature_level < limits::OWN_ORDERS_LEVEL {
        return Err(Refusal::LevelTooLow { needed: limits::OWN_ORDERS_LEVEL, current: feature_level });
    }
    let is_order = matches!(operation, Cordon | Drain { .. } | Maintain { .. } | Hold { .. } | Retire { .. });
    if is_order && !worker.has_room_for_order(source, actor, feature_level) {
        let problem = if feature_level < limits::EXACT_LIMITS_LEVEL {
            "already has too many orders; undo some of them".to_owned()
        } else {
            format!("has reached its limit of {} obligations; undo some orders", limits::OBLIGATIONS_PER_WORKER_MAX)
        };
        violations.add("source", format!("the worker {problem}"));
    }
    violations.into_result()
}

/// Refuses an operator action that was restricted to one specific lease, if that is no longer the worker's current
/// lease.
fn check_lease_condition(worker: &Worker, operation: &Operation) -> Result<(), Refusal> {
    let (epoch, operation) = match operation {
        Operation::OfLease { epoch, operation } => (epoch, operation),
        Operation::WithSource { operation, .. } => return check_lease_condition(worker, operation),
        _ => return Ok(()),
    };
    if worker.lease().is_some_and(|lease| lease.epoch == *epoch) {
        return check_lease_condition(worker, operation);
    }
    let id = worker.id.clone();
    let current = worker.token;
    let state = worker.state.kind();
    let job = worker.lease().map(|lease| lease.job.clone());
    Err(Refusal::StaleLease { worker: id, presented: *epoch, current, state, job })
}

/// Returns `true` if the worker's state allows the operation.
fn is_operation_allowed(state: &State, worker: &Worker, operation: &Operation) -> bool {
    let kind = worker.state.kind();
    let not_retired = kind != StateKind::Retired;
    let may_return = matches!(worker.state, WorkerState::Retired { reason, .. } if reason.allows_return());
    let is_away = (may_return || kind == StateKind::Lost) && state.feature_level() >= limits::ORDER_SOURCES_LEVEL;
    match operation {
        // Orders wait for an agent that is away, and can be undone meanwhile.
        Operation::Maintain { .. } | Operation::Hold { .. } if is_away => true,
        Operation::Drain { then, .. } if is_away && *then != TargetState::Retired => true,
        Operation::Resume if is_away && worker.next_move().is_some() => true,
        Operation::Cordon | Operation::Uncordon if may_return && state.feature_level() >= limits::OBLIGATIONS_LEVEL => {
            true
        }
        Operation::Uncordon | Operation::Resume | Operation::Retire { .. }
            if kind == StateKind::Retired && state.holds_host(worker) =>
        {
            true
        }
        Operation::Cordon
        | Operation::Drain { .. }
        | Operation::Maintain { .. }
        | Operation::Retire { .. }
        | Operation::Depart { .. }
        | Operation::Hold { .. } => not_retired,
        // A drained host may be uncordoned after a reboot, before its agent is back.
        Operation::Uncordon => {
            not_retired || matches!(worker.state, WorkerState::Retired { reason: RetiredReason::Departed, .. })
        }
        Operation::Resume => {
            let pending = matches!(kind, StateKind::Busy | StateKind::Cleaning) && worker.pending_move.is_some();
            kind == StateKind::Maintenance
                || pending
                || (is_free(worker) && state.feature_level() >= limits::HANDOVER_LEVEL)
        }
        Operation::ConfirmStopped { deadline } => {
            state.handover(&worker.id).is_some_and(|handover| deadline.is_none_or(|at| at == handover.deadline))
        }
        Operation::Release => state.may_release(worker),
        Operation::OfLease { operation, .. } | Operation::WithSource { operation, .. } => {
            is_operation_allowed(state, worker, operation)
        }
    }
}
