//! Applies operator actions on workers: cordon, drain, maintenance, hold, resume, retire and release.
//!
//! If the worker is leased or being cleaned, the action is stored as a pending move, which is taken in place of Ready
//! when cleaning ends. An action never sets a state directly; each is a step of the transition table.
//!
//! An action also affects a cleaning in progress: a hold replaces the open run with one that only stops the job, and a
//! resume replaces it with a full one. The new run's token makes the agent abort the old run, which does not count as
//! an attempt.
//!
//! # Invariants
//!
//! * Every action records its actor and reason, and increments the worker's generation.

use std::sync::Arc;

use crate::command::Operation;
use crate::event::Note;
use crate::id::WorkerId;
use crate::limits;
use crate::model::worker::{
    AuditInfo, Cause, Drain, MaintenanceReason, MoveOrigin, PendingMove, RetiredReason, StateKind, Step, TargetState,
    Worker, WorkerState,
};
use crate::outcome::Outcome;
use crate::refusal::Refusal;
use crate::store::state::State;
use crate::time::{LogTime, Millis};

use super::cleaning::CleaningStartDetails;
use super::entry::{Entry, TransitionDetail, validate_actor_and_reason};
use super::leases::LeaseEndDetails;
use super::pools::check_etag;
use super::roots::is_free;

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
        check_lease_condition(worker, operation)?;
        self.check_departure(worker, operation)?;
        if !is_operation_allowed(self.state, worker, operation) {
            return Err(Refusal::WrongState { worker: id.clone(), state: worker.state.kind() });
        }

        let audit = AuditInfo { actor: actor.clone(), reason: reason.clone(), at: self.now() };
        if self.has_feature_level(limits::HOST_FAILURES_LEVEL) && self.state.holds_host(worker) {
            // The action may end the hold without changing the worker's state.
            let agent = worker.agent.clone();
            self.wake_draining_host(&agent);
        }
        self.state.change_worker(id, |worker| worker.generation += 1);
        self.execute_operation(id, operation, audit);

        let worker = self.state.workers.get(id).expect("an operator action does not remove the worker");
        let generation = worker.generation;
        let state = worker.state.kind();
        Ok(Outcome::Operated { worker: id.clone(), generation, state })
    }

    fn execute_operation(&mut self, id: &WorkerId, operation: &Operation, audit: AuditInfo) {
        match operation {
            Operation::Cordon => self.cordon_worker(id, audit),
            Operation::Uncordon => self.uncordon_worker(id, audit),
            Operation::Drain { within, then } => self.drain_worker(id, *within, *then, audit),
            Operation::Maintain { now } => self.request_state_change(id, TargetState::Maintenance, *now, audit),
            Operation::Retire { now } => self.request_state_change(id, TargetState::Retired, *now, audit),
            Operation::Hold { now } => self.request_state_change(id, TargetState::Held, *now, audit),
            Operation::Depart { now, .. } => self.depart_worker(id, *now, audit),
            Operation::Resume => self.resume_worker(id, audit),
            Operation::ConfirmStopped { .. } => self.override_handover(id, audit),
            Operation::Release => {
                self.state
                    .change_worker(id, |worker| worker.edit_rare_fields(|rare| rare.released = Some(audit.clone())));
                self.emit_worker_note(id, Note::Released { actor: audit.actor, because: audit.reason });
            }
            Operation::OfLease { operation, .. } => self.execute_operation(id, operation, audit),
        }
    }

    fn cordon_worker(&mut self, id: &WorkerId, audit: AuditInfo) {
        let actor = audit.actor.clone();
        let because = audit.reason.clone();
        self.emit_worker_note(id, Note::Cordoned { actor, because });
        self.withdraw_from_available(id);
        self.state.change_worker(id, |worker| worker.set_cordon(audit));
    }

    /// Removes a worker's cordon, so that it can be leased again. The worker becomes Available only through a later
    /// command from the leader, which checks that its last cleaning is still recent enough.
    fn uncordon_worker(&mut self, id: &WorkerId, audit: AuditInfo) {
        self.state.change_worker(id, |worker| {
            // A drain without a cordon is a preemption rather than an operator's drain, so it stays.
            if worker.cordon.take().is_some() {
                worker.drain = None;
            }
            worker.revoke_orders(|order| order.by == MoveOrigin::Drain);
        });
        self.emit_worker_note(id, Note::Uncordoned { actor: audit.actor, because: audit.reason });
        self.restart_run_if_scope_changed(id);
    }

    /// Cordons a worker and schedules its lease to end after `within`, when the worker is cleaned and moves to the
    /// state `then`. The lease does not end before its current expiry time, unless `within` is zero.
    fn drain_worker(&mut self, id: &WorkerId, within: Millis, then: TargetState, audit: AuditInfo) {
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        let granted = worker.lease().filter(|_| within > Millis(0)).map_or(LogTime(0), |lease| lease.deadline);
        let deadline = granted.max(self.now() + within);
        let actor = audit.actor.clone();
        let because = audit.reason.clone();
        self.emit_worker_note(id, Note::Draining { deadline, then, actor, because });
        self.withdraw_from_available(id);
        self.state.change_worker(id, |worker| {
            worker.set_cordon(audit.clone());
            if worker.lease().is_some() {
                worker.drain = Some(Box::new(Drain { deadline, audit: audit.clone() }));
            }
        });
        match then {
            TargetState::Ready => {
                self.state.change_worker(id, |worker| worker.revoke_orders(|order| order.by == MoveOrigin::Drain));
                self.restart_run_if_scope_changed(id);
            }
            TargetState::Maintenance | TargetState::Retired | TargetState::Held => {
                self.change_state_after_cleaning(id, then, MoveOrigin::Drain, audit)
            }
        }
    }

    /// Carries out an operator's request (`then`) to move a worker to Maintenance, retire it or hold it for inspection.
    /// If the worker is leased or being cleaned, the move is deferred until cleaning ends. If `now` is `true`, the
    /// lease is ended immediately.
    fn request_state_change(&mut self, id: &WorkerId, then: TargetState, now: bool, audit: AuditInfo) {
        let actor = audit.actor.clone();
        let because = audit.reason.clone();
        let busy = self.state.workers.get(id).is_some_and(|worker| worker.lease().is_some());
        let working = busy || self.state.workers.get(id).is_some_and(|worker| worker.cleaning().is_some());
        if working {
            self.emit_worker_note(id, Note::NextOrdered { then, actor, because });
        }
        self.change_state_after_cleaning(id, then, MoveOrigin::Operator, audit.clone());
        if busy && now {
            self.end_lease(id, Cause::Revoked, LeaseEndDetails { audit: Some(audit), ..LeaseEndDetails::default() });
        }
    }

    fn change_state_after_cleaning(&mut self, id: &WorkerId, then: TargetState, by: MoveOrigin, audit: AuditInfo) {
        if self.keeps_obligations() {
            self.state.change_worker(id, |worker| worker.add_order(PendingMove { then, by, audit: audit.clone() }));
        }

        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        match worker.state.kind() {
            StateKind::Cleaning | StateKind::Busy => {
                self.state
                    .change_worker(id, |worker| worker.pending_move = Some(Box::new(PendingMove { then, by, audit })));
                self.restart_run_if_scope_changed(id);
            }
            StateKind::Ready | StateKind::Available | StateKind::Maintenance | StateKind::Lost => {
                self.change_state_immediately(id, then, audit);
            }
            StateKind::Retired => {}
        }
    }

    fn change_state_immediately(&mut self, id: &WorkerId, then: TargetState, audit: AuditInfo) {
        let reason = match then {
            TargetState::Ready => return,
            TargetState::Maintenance => MaintenanceReason::Operator,
            TargetState::Held => MaintenanceReason::Held,
            TargetState::Retired => return self.retire_immediately(id, MoveOrigin::Operator, audit),
        };
        self.state.change_worker(id, |worker| {
            worker.pending_move = None;
            worker.edit_rare_fields(|rare| rare.released = None);
        });
        let (reason, to) = self.maintenance_state_for(id, reason, Some(audit.clone()));
        self.transition_worker(
            id,
            Step::Maintain,
            to,
            TransitionDetail { reason: Some(reason), audit: Some(audit), ..TransitionDetail::default() },
        );
    }

    /// Brings a worker back from Maintenance by resetting its failures and cleaning it, or cleans a free worker again.
    /// For a worker in another state, cancels any state change that an operator has scheduled for it.
    fn resume_worker(&mut self, id: &WorkerId, audit: AuditInfo) {
        self.state.change_worker(id, |worker| {
            // A completed retirement cannot be cancelled. Its order still shows whether a cordon came after it.
            let has_retired = matches!(worker.state, WorkerState::Retired { reason: RetiredReason::Operator, .. });
            worker.revoke_orders(|order| !has_retired || order.then != TargetState::Retired);
        });

        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        if worker.state.kind() == StateKind::Maintenance {
            self.state.change_worker(id, Worker::reset_failures);
            self.begin_cleaning(
                id,
                Step::Resume,
                Cause::Resumed,
                CleaningStartDetails { audit: Some(audit), ..CleaningStartDetails::default() },
            );
            return;
        }
        if is_free(worker) {
            let details = CleaningStartDetails { audit: Some(audit), ..CleaningStartDetails::default() };
            self.begin_cleaning(id, Step::Recheck, Cause::StaleReceipt, details);
            return;
        }
        self.emit_worker_note(
            id,
            Note::NextOrdered { then: TargetState::Ready, actor: audit.actor, because: audit.reason },
        );
        self.restart_run_if_scope_changed(id);
    }
}

/// Refuses an operator action that was restricted to one specific lease, if that is no longer the worker's current
/// lease.
fn check_lease_condition(worker: &Worker, operation: &Operation) -> Result<(), Refusal> {
    let Operation::OfLease { epoch, operation } = operation else { return Ok(()) };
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
    match operation {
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
        Operation::OfLease { operation, .. } => is_operation_allowed(state, worker, operation),
    }
}
