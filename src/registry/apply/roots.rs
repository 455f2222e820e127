//! Cleans and checks workers again when their pool's fresh root (the root file system built for each job) differs from
//! the one that they were last checked with.
//!
//! This lets a host prepare the new root before a job needs it, and keeps jobs away from hosts that cannot build it.
//!
//! # Invariants
//!
//! * A worker is never admitted on a receipt for a different root than its pool's.

use std::sync::Arc;

use crate::id::{PoolId, Token, WorkerId};
use crate::limits;
use crate::model::plan::StepKind;
use crate::model::pool::PoolSpec;
use crate::model::worker::{Cause, MaintenanceReason, Step, Worker, WorkerState};
use crate::outcome::Outcome;
use crate::refusal::Refusal;

use super::cleaning::CleaningStartDetails;
use super::entry::Entry;

impl Entry<'_> {
    /// Starts a new cleaning of a Ready or Available worker at its agent's request.
    pub(super) fn recheck_worker(&mut self, id: &WorkerId, token: Token) -> Result<Outcome, Refusal> {
        self.require_feature_level(limits::ROOTS_LEVEL)?;
        let id = &self.state.intern_worker_id(id);
        let worker = self.worker_with_current_token(id, token)?;
        if !is_free(worker) {
            return Err(Refusal::WrongState { worker: id.clone(), state: worker.state.kind() });
        }
        self.recheck_if_free(id);
        Ok(self.state_change_outcome(id))
    }

    /// Starts a new cleaning of a pool's free workers after its root file system settings have changed, and of the
    /// workers that are in Maintenance because the old root could not be built.
    pub(super) fn recheck_after_root_change(&mut self, pool: &PoolId, before: &PoolSpec) {
        let root = before.plan.steps.iter().find(|step| step.kind == StepKind::Root);
        let failed = root.map(|root| MaintenanceReason::CleaningFailed { step: root.name.clone() });
        let first = WorkerId { pool: pool.clone(), name: Arc::from("") };
        let workers = self.state.workers.range(first..).take_while(|(id, _)| id.pool == *pool);
        let workers: Vec<_> = workers.take(limits::ROOT_RECHECKS_MAX).map(|(id, _)| id.clone()).collect();
        for id in &workers {
            match &self.state.workers.get(id).expect("the key was just listed from this table").state {
                WorkerState::Maintenance(maintenance)
                    if maintenance.lost_at.is_none() && Some(&maintenance.reason) == failed.as_ref() =>
                {
                    // The worker was not at fault, so reset its retry count.
                    self.state.change_worker(id, Worker::reset_retries);
                    self.begin_cleaning(id, Step::Retry, Cause::Retry, CleaningStartDetails::default());
                }
                _ => self.recheck_if_free(id),
            }
        }
    }

    /// Starts a new cleaning of the worker if it is Ready or Available.
    pub(super) fn recheck_if_free(&mut self, id: &WorkerId) {
        if self.state.workers.get(id).is_some_and(is_free) {
            self.begin_cleaning(id, Step::Recheck, Cause::StaleReceipt, CleaningStartDetails::default());
        }
    }
}

/// Returns `true` if the worker is Ready or Available.
pub(super) fn is_free(worker: &Worker) -> bool {
    matches!(worker.state, WorkerState::Ready { .. } | WorkerState::Available { .. })
}
