//! Observes the workers for the `recovers` guarantee.

use remuda_registry::worker::{Cause, RetiredReason, Worker, WorkerState};
use remuda_tests::guarantees::history::Condition;
use remuda_tests::guarantees::recovers::{Observation, RemovedBy};

use crate::record::condition;
use crate::world::World;

/// Returns the reason why a worker was taken out of service, or `None` if it must come back by itself.
pub(crate) fn removed_by(worker: &Worker) -> Option<RemovedBy> {
    match &worker.state {
        _ if worker.cordon.is_some() || worker.pending_move.is_some() => Some(RemovedBy::Operator),
        _ if worker.declared().is_some() => Some(RemovedBy::Declaration),
        WorkerState::Maintenance(maintenance) if maintenance.audit.is_some() => Some(RemovedBy::Operator),
        WorkerState::Maintenance(maintenance) => maintenance.given_up.map(|_| RemovedBy::Limit),
        WorkerState::Retired { reason: RetiredReason::Operator, .. } => Some(RemovedBy::Operator),
        WorkerState::Retired { reason: RetiredReason::Spent, .. } => Some(RemovedBy::Limit),
        _ => None,
    }
}

impl World {
    pub(crate) fn observe_recovery(&self) -> Vec<Observation> {
        let observe = |worker: &Worker| {
            let in_idle_check = worker.cleaning().is_some_and(|cleaning| cleaning.cause == Cause::IdleCheck);
            let state = if in_idle_check { Condition::Available } else { condition(worker.state.kind()) };
            Observation { worker: worker.id.to_string(), state, removed_by: removed_by(worker) }
        };
        self.cluster.newest().workers().map(observe).collect()
    }
}
