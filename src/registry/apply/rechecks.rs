//! Cleans and checks workers again when their pool's plan requires something that their last cleaning did not do.
//!
//! | Change to the plan | Free workers that are cleaned again | Workers in Maintenance that are retried at once |
//! |---|---|---|
//! | the fresh root | all | those that could not build the old root |
//! | the additional directories or guarded paths | all | those that await a retry of a failed cleaning |
//! | anything else | lease-only workers | none |
//!
//! This lets a host prepare a new root, empty a new directory and check a new guarded path before a job needs it.
//!
//! # Invariants
//!
//! * A worker whose plan changes during its cleaning is treated like one that was free at the time of the change.

use crate::id::{PoolId, Token, WorkerId};
use crate::limits;
use crate::model::plan::{CleaningPlan, StepKind};
use crate::model::worker::{Cause, MaintenanceReason, ReasonClass, StateKind, Step, Worker, WorkerState};
use crate::outcome::Outcome;
use crate::refusal::Refusal;

use super::cleaning::CleaningStartDetails;
use super::entry::Entry;

/// The parts of a pool's plan that differ from an earlier version.
#[derive(Clone, Copy)]
struct PlanChange {
    root: bool,
    /// Whether the additional directories or the guarded paths differ.
    paths: bool,
}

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

    /// Takes an Available worker that its agent has found unhealthy out of the pool, and repeats its health check.
    pub(super) fn check_worker(&mut self, id: &WorkerId, token: Token) -> Result<Outcome, Refusal> {
        self.require_feature_level(limits::IDLE_HEALTH_LEVEL)?;
        let id = &self.state.intern_worker_id(id);
        let state = self.worker_with_current_token(id, token)?.state.kind();
        if state != StateKind::Available {
            return Err(Refusal::WrongState { worker: id.clone(), state });
        }
        let details = CleaningStartDetails { only_checks: true, ..CleaningStartDetails::default() };
        self.begin_cleaning(id, Step::Recheck, Cause::HealthCheck, details);
        Ok(self.state_change_outcome(id))
    }

    /// Starts a new cleaning of the workers that are affected by the change of a pool's plan from `before` to `after`.
    pub(super) fn recheck_after_plan_change(&mut self, pool: &PoolId, before: &CleaningPlan, after: &CleaningPlan) {
        let Some(change) = self.plan_change(before, after) else { return };
        let first = WorkerId { pool: pool.clone(), name: "".into() };
        let workers = self.state.workers.range(first..).take_while(|(id, _)| id.pool == *pool);
        let workers: Vec<_> = workers.take(limits::ROOT_RECHECKS_MAX).map(|(id, _)| id.clone()).collect();

        for id in &workers {
            let worker = self.state.workers.get(id).expect("the key was just listed from this table");
            if may_be_repaired_by(change, worker, before) {
                // The settings may have been at fault, so reset the worker's retry count.
                self.state.change_worker(id, Worker::reset_retries);
                self.begin_cleaning(id, Step::Retry, Cause::Retry, CleaningStartDetails::default());
            } else if self.needs_cleaning_after(change, worker) {
                self.recheck_if_free(id);
                self.retry_isolation_check(id);
            }
        }
    }

    /// Returns `true` if a worker that was cleaned with `used_plan` must be cleaned again with its pool's current plan.
    pub(super) fn is_plan_outdated(&self, worker: &Worker, used_plan: &CleaningPlan) -> bool {
        let current_plan = &self.spec(&worker.id).plan;
        // Nearly every cleaning has used the current settings, which need no comparison.
        let change =
            if std::ptr::eq(used_plan, current_plan) { None } else { self.plan_change(used_plan, current_plan) };
        change.is_some_and(|change| self.needs_cleaning_after(change, worker))
    }

    /// Starts a new cleaning of the worker if it is Ready or Available. In any other state a cleaning lies ahead,
    /// unless the worker is only being checked, so that one is made to owe it.
    pub(super) fn recheck_if_free(&mut self, id: &WorkerId) {
        let Some(worker) = self.state.workers.get(id) else { return };
        if is_free(worker) {
            self.begin_cleaning(id, Step::Recheck, Cause::StaleReceipt, CleaningStartDetails::default());
        } else {
            self.clean_after_check(id);
        }
    }

    /// Makes a worker that is only being checked pass a full cleaning before it is offered again.
    pub(super) fn clean_after_check(&mut self, id: &WorkerId) {
        if self.state.workers.get(id).is_some_and(Worker::only_checks) {
            self.state.change_worker(id, |worker| worker.edit_extensions(|fields| fields.owes_cleaning = true));
        }
    }

    /// Compares two versions of a plan, and returns `None` if they are equal.
    fn plan_change(&self, before: &CleaningPlan, after: &CleaningPlan) -> Option<PlanChange> {
        (before != after).then(|| PlanChange {
            root: before.root() != after.root(),
            paths: !before.has_same_paths(after) && self.has_feature_level(limits::CLEANED_PATHS_LEVEL),
        })
    }

    fn needs_cleaning_after(&self, change: PlanChange, worker: &Worker) -> bool {
        change.root || change.paths || self.needs_handover(worker)
    }
}

/// Returns `true` if the worker is in Maintenance for a failure that the changed part of `old_plan` may have caused.
fn may_be_repaired_by(change: PlanChange, worker: &Worker, old_plan: &CleaningPlan) -> bool {
    let WorkerState::Maintenance(maintenance) = &worker.state else { return false };

    let root_step = old_plan.steps.iter().find(|step| step.kind == StepKind::Root);
    let root_failure = root_step.map(|root| MaintenanceReason::CleaningFailed { step: root.name.clone() });
    let root_failed = Some(&maintenance.reason) == root_failure.as_ref();
    let awaits_retry = maintenance.reason.class() == ReasonClass::Cleaning && maintenance.retry_at.is_some();

    maintenance.lost_at.is_none() && ((change.root && root_failed) || (change.paths && awaits_retry))
}

/// Returns `true` if the worker is Ready or Available.
pub(super) fn is_free(worker: &Worker) -> bool {
    matches!(worker.state, WorkerState::Ready { .. } | WorkerState::Available { .. })
}
