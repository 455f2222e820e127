//! Applies operator actions and departures up to feature level 7. This code remains only to replay older logs and to
//! finish an upgrade, so its behavior must not change.

use crate::apply::cleaning::CleaningStartDetails;
use crate::apply::entry::Entry;
use crate::apply::leases::LeaseEndDetails;
use crate::apply::rechecks::is_free;
use crate::command::Operation;
use crate::event::Note;
use crate::id::WorkerId;
use crate::model::worker::{
    AuditInfo, Cause, Drain, MaintenanceReason, MoveOrigin, PendingMove, RetiredReason, StateKind, Step, TargetState,
    Worker, WorkerState,
};
use crate::time::Millis;

impl Entry<'_> {
    pub(super) fn execute_before_level_8(&mut self, id: &WorkerId, operation: &Operation, audit: AuditInfo) {
        match operation {
            Operation::Cordon => self.cordon_worker_before_level_8(id, audit),
            Operation::Uncordon => self.uncordon_worker_before_level_8(id, audit),
            Operation::Drain { within, then } => self.drain_worker_before_level_8(id, *within, *then, audit),
            Operation::Maintain { now } => self.request_state_change(id, TargetState::Maintenance, *now, audit),
            Operation::Retire { now } => self.request_state_change(id, TargetState::Retired, *now, audit),
            Operation::Hold { now } => self.request_state_change(id, TargetState::Held, *now, audit),
            Operation::Depart { now, .. } => self.depart_worker_before_level_8(id, *now, audit),
            Operation::Resume => self.resume_worker_before_level_8(id, audit),
            Operation::ConfirmStopped { .. } => self.override_handover(id, audit),
            Operation::Release => self.release_worker(id, audit),
            Operation::OfLease { operation, .. } | Operation::WithSource { operation, .. } => {
                self.execute_before_level_8(id, operation, audit);
            }
        }
    }

    fn cordon_worker_before_level_8(&mut self, id: &WorkerId, audit: AuditInfo) {
        self.emit_worker_note(id, Note::Cordoned { actor: audit.actor.clone(), because: audit.reason.clone() });
        self.withdraw_from_available(id);
        self.state.change_worker(id, |worker| worker.set_cordon(audit));
    }

    /// Removes a worker's cordon, so that it can be leased again. The worker becomes Available only through a later
    /// command from the leader, which checks that its last cleaning is still recent enough.
    fn uncordon_worker_before_level_8(&mut self, id: &WorkerId, audit: AuditInfo) {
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
    fn drain_worker_before_level_8(&mut self, id: &WorkerId, within: Millis, then: TargetState, audit: AuditInfo) {
        let deadline = self.announce_drain(id, within, then, &audit);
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
        let busy = self.state.workers.get(id).is_some_and(|worker| worker.lease().is_some());
        self.announce_move(id, then, &audit);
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
        self.move_to_maintenance(id, reason, Some(audit.clone()), audit);
    }

    /// Brings a worker back from Maintenance by resetting its failures and cleaning it, or cleans a free worker again.
    /// For a worker in another state, cancels any state change that an operator has scheduled for it.
    fn resume_worker_before_level_8(&mut self, id: &WorkerId, audit: AuditInfo) {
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

    /// Retires a worker at the request of its own agent. If the worker is leased or being cleaned, it is retired once
    /// the cleaning ends. If `now` is `true`, the lease is ended immediately.
    fn depart_worker_before_level_8(&mut self, id: &WorkerId, now: bool, audit: AuditInfo) {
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
}
