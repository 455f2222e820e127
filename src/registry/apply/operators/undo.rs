//! Applies `uncordon` and `resume`, and makes the worker's state follow the records that remain.

use crate::apply::cleaning::CleaningStartDetails;
use crate::apply::entry::Entry;
use crate::apply::rechecks::is_free;
use crate::command::Operation;
use crate::event::Note;
use crate::id::WorkerId;
use crate::limits;
use crate::model::failure_policy::NoRetryReason;
use crate::model::worker::{
    AuditInfo, Cause, MaintenanceReason, Obligation, Source, StateKind, Step, TargetState, Undo, UndoCommand, Worker,
    WorkerState,
};
use crate::refusal::Refusal;

/// The effect that an `uncordon` or `resume` would have on a worker, which decides whether it is allowed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UndoEffect {
    /// It removes a record, which is allowed in every state.
    Removal,
    /// It is for a selection, and has nothing to do on this worker.
    Nothing,
    /// The worker's state decides whether it is allowed. This also covers the actions that are no undo.
    DependsOnState,
}

impl Entry<'_> {
    /// Determines what an action would undo. Refuses an undo that would remove nothing while others' orders remain.
    pub(super) fn check_undo(
        &self,
        worker: &Worker,
        operation: &Operation,
        actor: &str,
    ) -> Result<UndoEffect, Refusal> {
        let (source, command) = match operation.source_and_action() {
            _ if !self.has_feature_level(limits::OWN_ORDERS_LEVEL) => return Ok(UndoEffect::DependsOnState),
            (source, Operation::Uncordon) => (source, UndoCommand::Uncordon),
            (source, Operation::Resume) => (source, UndoCommand::Resume),
            _ => return Ok(UndoEffect::DependsOnState),
        };

        let undo = Undo { command, source, actor };
        if worker.list_obligations().iter().any(|record| undo.removes(record, &worker.state)) {
            return Ok(UndoEffect::Removal);
        }

        let others = worker.operators_orders().filter(|order| !undo.acts_for(&order.audit.actor));
        let mut actors: Vec<_> = others.map(|order| order.audit.actor.clone()).collect();
        actors.sort();
        actors.dedup();
        if !actors.is_empty() {
            return Err(Refusal::OthersOrders { worker: worker.id.clone(), actors });
        }

        let is_free_resource = is_free(worker) && self.needs_handover(worker) && worker.records().is_empty();
        let is_reset = command == UndoCommand::Resume && is_free_resource;
        Ok(if source.selection().is_some() && !is_reset { UndoEffect::Nothing } else { UndoEffect::DependsOnState })
    }

    /// Removes cordons and drains. A Ready worker that loses its last order is cleaned and checked again.
    pub(super) fn uncordon_worker(&mut self, id: &WorkerId, source: &Source, audit: AuditInfo) -> Vec<Obligation> {
        let removed = self.undo(id, Undo { command: UndoCommand::Uncordon, source, actor: &audit.actor });
        self.emit_worker_note(id, Note::Uncordoned { actor: audit.actor.clone(), because: audit.reason.clone() });

        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        let ends_maintenance = removed.iter().any(|record| record.kind.is_maintenance_order());
        match worker.state.kind() {
            StateKind::Maintenance if ends_maintenance => self.review_maintenance(id, Cause::StaleReceipt, audit),
            StateKind::Ready if worker.owes_cleaning() => self.offer_if_allowed(id),
            _ => self.restart_run_if_scope_changed(id),
        }
        removed
    }

    /// Removes orders and, in Maintenance, declarations and failures. A free worker without orders is cleaned again.
    pub(super) fn resume_worker(&mut self, id: &WorkerId, source: &Source, audit: AuditInfo) -> Vec<Obligation> {
        let undo = Undo { command: UndoCommand::Resume, source, actor: &audit.actor };
        let removed = self.undo(id, undo);

        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        let next = worker.next_move().map(|next| next.then);
        let is_unchanged = removed.is_empty() && next.is_some();
        if worker.state.kind() == StateKind::Maintenance && !is_unchanged {
            let only_retries = undo.only_retries(&removed) && self.has_feature_level(limits::OWN_ORDERS_LEVEL);
            self.review_maintenance(id, if only_retries { Cause::Retry } else { Cause::Resumed }, audit);
        } else if is_free(worker) && !worker.owes_cleaning() {
            let details = CleaningStartDetails { audit: Some(audit), ..CleaningStartDetails::default() };
            self.begin_cleaning(id, Step::Recheck, Cause::StaleReceipt, details);
        } else {
            let then = next.unwrap_or(TargetState::Ready);
            self.emit_worker_note(id, Note::NextOrdered { then, actor: audit.actor, because: audit.reason });
            self.restart_run_if_scope_changed(id);
        }
        removed
    }

    fn undo(&mut self, id: &WorkerId, undo: Undo<'_>) -> Vec<Obligation> {
        self.record_operators_ownership(id);
        let feature_level = self.state.feature_level();
        self.state.change_worker(id, |worker| worker.undo(undo, feature_level))
    }

    /// Decides what becomes of a worker in Maintenance after `action` has removed some of its records. If none of the
    /// others keeps it there, it is cleaned with this `cause`.
    fn review_maintenance(&mut self, id: &WorkerId, cause: Cause, action: AuditInfo) {
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        let failed_check = worker.failed_check().cloned();

        if let Some(next) = worker.next_move() {
            self.make_move(id, next, action);
        } else if worker.broken {
            self.move_to_maintenance(id, MaintenanceReason::DeclaredBroken, None, action);
        } else if let Some(reason) = failed_check.clone().filter(|reason| self.is_unreliable(id, reason)) {
            self.move_to_maintenance(id, reason, None, action);
        } else if worker.failures().quarantined {
            self.move_to_maintenance(id, MaintenanceReason::JobsFailed, None, action);
        } else {
            // A retry repeats a failed check, whereas a resume tells the agent to accept some of its findings.
            let cause = if failed_check.is_some() { Cause::Retry } else { cause };
            let details = CleaningStartDetails { audit: Some(action), ..CleaningStartDetails::default() };
            self.begin_cleaning(id, Step::Resume, cause, details);
        }
    }

    /// Returns `true` if the worker has failed again after passing its checks, so that passing them proves nothing.
    fn is_unreliable(&self, id: &WorkerId, reason: &MaintenanceReason) -> bool {
        let (_, WorkerState::Maintenance(maintenance)) = self.maintenance_state_for(id, reason.clone(), None) else {
            return false;
        };
        matches!(maintenance.given_up, Some(NoRetryReason::Flapping | NoRetryReason::FellInProbation))
    }
}
