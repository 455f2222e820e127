//! The upgrade to feature level 7, which first stored a worker's orders and its owed cleaning.

use crate::apply::entry::Entry;
use crate::model::worker::{
    MaintenanceReason, MoveOrigin, PendingMove, StateKind, TargetState, Verdict, Worker, WorkerState,
};

impl Entry<'_> {
    /// Stores the obligations that earlier feature levels expressed only through each worker's state.
    pub(in crate::apply) fn upgrade_obligations(&mut self) {
        let affected = self.state.workers().filter(|it| order_in_state(it).is_some() || seems_uncleaned(it));
        let affected: Vec<_> = affected.map(|worker| worker.id.clone()).collect();

        for id in &affected {
            let worker = self.state.edit_worker(id);
            if let Some(order) = order_in_state(worker) {
                worker.add_order(order);
            }

            if let Some(last) = worker.last_lease.as_ref().filter(|_| seems_uncleaned(worker)) {
                let job = (last.epoch, last.job.clone());
                let declaration = worker.declared().map(|declared| (last.epoch, declared));
                worker.edit_extensions(|fields| {
                    fields.uncleaned_job = Some(job);
                    fields.last_declaration = declaration;
                });
            }
        }
    }
}

/// Infers which operator action is in effect from the worker's pending move or Maintenance state. Returns `None` if
/// there is none.
fn order_in_state(worker: &Worker) -> Option<PendingMove> {
    let WorkerState::Maintenance(maintenance) = &worker.state else {
        return worker.pending_move.as_deref().filter(|order| order.by != MoveOrigin::Agent).cloned();
    };

    let then = if maintenance.reason == MaintenanceReason::Held { TargetState::Held } else { TargetState::Maintenance };
    Some(PendingMove { then, by: MoveOrigin::Operator, audit: maintenance.audit.clone()? })
}

/// Returns `true` unless the worker's last receipt proves that it was cleaned after its last job.
fn seems_uncleaned(worker: &Worker) -> bool {
    let Some(last) = worker.last_lease.as_ref().filter(|_| worker.state.kind() != StateKind::Busy) else {
        return false;
    };
    worker.closed.as_ref().is_none_or(|closed| closed.run < last.epoch || closed.verdict != Verdict::Clean)
}
