//! Decides a worker's next state when its cleaning has ended.
//!
//! | Cleaning | Next state, in order of precedence |
//! |---|---|
//! | passed | the state that an operator requested; Maintenance (broken); Retired; Maintenance (quarantined); Ready |
//! | failed | the state that an operator requested; Maintenance, from which the failure policy retries the worker |
//!
//! A worker that passed is Retired if it is not reusable or is past its reuse limits.
//!
//! # Invariants
//!
//! * A declaration about a worker lasts until an operator resumes the worker, and can only keep it out of service.
//! * A worker that was declared broken is stopped but not cleaned. No hold, drain, loss or new registration clears the
//!   declaration.

use crate::event::{Note, ReturnResult};
use crate::id::WorkerId;
use crate::limits;
use crate::model::failure_policy::NoRetryReason;
use crate::model::plan::Evidence;
use crate::model::worker::{
    AuditInfo, Maintenance, MaintenanceReason, ReasonClass, RetiredReason, Step, StopOnly, TargetState, Verdict,
    Worker, WorkerState,
};

use super::cleaning::{CleaningExit, CleaningRunResult};
use super::entry::Entry;

impl Entry<'_> {
    /// Moves a worker from Cleaning to its next state after the agent's cleaning report was accepted. A state change
    /// that was requested earlier, such as a retirement, takes effect now.
    pub(super) fn finish_successful_cleaning(&mut self, id: &WorkerId, run_result: CleaningRunResult<'_>) {
        self.record_passed_check(id);
        self.complete_host_start(id);
        let now = self.now();
        let spec = self.spec(id).clone();
        self.state.change_worker(id, |worker| {
            worker.record_recovery(&spec.maintenance, &spec.breaker, now);
            worker.edit_extensions(|fields| {
                if !std::mem::take(&mut fields.only_checks) {
                    fields.uncleaned_job = None;
                    fields.lease_start = None;
                    fields.owes_cleaning = false;
                }
                fields.cleaning_until = None;
                fields.failing_since = None;
            });
        });
        self.end_cleaning_as_ordered(id, run_result);
    }

    /// Ends a cleaning that has not failed, in the state that the worker's obligations demand.
    pub(super) fn end_cleaning_as_ordered(&mut self, id: &WorkerId, mut run_result: CleaningRunResult<'_>) {
        let next = self.state.change_worker(id, |worker| worker.pending_move.take());
        let exit = match next.map(|next| (next.then, next.by, next.audit)) {
            None | Some((TargetState::Ready, ..)) => self.state_after_cleaning(id, &mut run_result),
            Some((then @ TargetState::Retired, by, audit)) => {
                let to = self.retired_state(id, self.requested_retirement_reason(id, by));
                CleaningExit { step: Step::Retire, to, result: ReturnResult::Diverted(then), audit: Some(audit) }
            }
            Some((then @ (TargetState::Maintenance | TargetState::Held), _, audit)) => {
                let held = then == TargetState::Held;
                let reason = if held { MaintenanceReason::Held } else { MaintenanceReason::Operator };
                let (_, to) = self.maintenance_state_for(id, reason, Some(audit.clone()));
                CleaningExit { step: Step::Maintain, to, result: ReturnResult::Diverted(then), audit: Some(audit) }
            }
        };
        self.leave_cleaning(id, run_result, exit);
    }

    /// Returns the next state of a worker that is clean or was left alone, and for which no operator action is pending.
    fn state_after_cleaning(&self, id: &WorkerId, run_result: &mut CleaningRunResult<'_>) -> CleaningExit {
        let exit = |step, to, result| CleaningExit { step, to, result, audit: None };
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        let is_left_alone = run_result.verdict == Verdict::Stopped;
        if worker.broken {
            let (reason, to) = self.maintenance_state_for(id, MaintenanceReason::DeclaredBroken, None);
            exit(Step::Fail, to, ReturnResult::Failed(reason))
        } else if let Some(failure) = worker.failed_check() {
            let (reason, to) = self.maintenance_state_for(id, failure.clone(), None);
            exit(Step::Fail, to, ReturnResult::Failed(reason))
        } else if worker.do_not_reuse {
            exit(Step::Spend, self.retired_state(id, RetiredReason::DoNotReuse), ReturnResult::NotReused)
        } else if self.has_reached_reuse_limit(worker) && !is_left_alone {
            exit(Step::Spend, self.retired_state(id, RetiredReason::Spent), ReturnResult::Spent)
        } else if worker.failures().quarantined {
            let jobs = worker.failures().failed_jobs.causes();
            run_result.evidence = Some(Evidence::new(format!("failed in a row: {}", jobs.join(", "))));
            let (reason, to) = self.maintenance_state_for(id, MaintenanceReason::JobsFailed, None);
            exit(Step::Fail, to, ReturnResult::Failed(reason))
        } else if is_left_alone {
            let to = WorkerState::Ready { cleaned_at: self.now() };
            exit(Step::Withhold, to, ReturnResult::Diverted(TargetState::Ready))
        } else {
            exit(Step::Pass, WorkerState::Ready { cleaned_at: self.now() }, ReturnResult::Clean)
        }
    }

    /// Returns `true` if the worker has reached its pool's `max_uses` or `max_age`.
    pub(super) fn has_reached_reuse_limit(&self, worker: &Worker) -> bool {
        let reuse = &self.spec(&worker.id).reuse;
        reuse.max_uses.is_some_and(|limit| worker.uses >= limit)
            || reuse.max_age.is_some_and(|limit| self.now().since(worker.registered.at) >= limit)
    }

    /// Ends the cleaning of a worker that cannot return to service: it has used all its cleaning attempts, is
    /// unhealthy, was declared broken or is held for inspection.
    pub(super) fn finish_failed_cleaning(
        &mut self,
        id: &WorkerId,
        reason: MaintenanceReason,
        run_result: CleaningRunResult<'_>,
    ) {
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        let reason = match worker.stop_only() {
            Some(StopOnly::Broken) => MaintenanceReason::DeclaredBroken,
            Some(StopOnly::Held) => MaintenanceReason::Held,
            Some(StopOnly::LeftAlone) | None => reason,
        };
        let result = if run_result.verdict == Verdict::Stopped && reason == MaintenanceReason::Held {
            ReturnResult::Diverted(TargetState::Held)
        } else {
            ReturnResult::Failed(reason.clone())
        };

        let is_wait = worker.awaits_processes_for(&reason);
        let is_managed = self.state.host_of_agent(&worker.agent).is_some();
        if self.has_feature_level(limits::HOST_FAILURES_LEVEL) && is_managed && !is_wait {
            let since = worker.extensions().failing_since.unwrap_or(self.now());
            self.state.change_worker(id, |worker| worker.edit_extensions(|fields| fields.failing_since = Some(since)));
        }

        let excused = is_wait || self.record_failed_check(id, &reason);
        let next = self.state.change_worker(id, |worker| worker.pending_move.take());
        let (step, to, audit) = match next.map(|next| (next.then, next.by, next.audit)) {
            Some((TargetState::Retired, by, audit)) => {
                (Step::Retire, self.retired_state(id, self.requested_retirement_reason(id, by)), Some(audit))
            }
            Some((TargetState::Maintenance, _, audit)) => {
                let asked = Some(audit.clone());
                let state = Maintenance { reason, retry_at: None, audit: asked, lost_at: None, given_up: None };
                (Step::Fail, WorkerState::Maintenance(Box::new(state)), Some(audit))
            }
            Some((TargetState::Held, _, audit)) => {
                let (_, to) = self.maintenance_state_for(id, MaintenanceReason::Held, Some(audit.clone()));
                (Step::Fail, to, Some(audit))
            }
            None | Some((TargetState::Ready, ..)) if excused => {
                let is_only_this_host =
                    self.state.is_host_at_fault(id, &reason) && !self.state.fails_on_most_workers(&id.pool, &reason);
                let wait = self.spec(id).maintenance.retry_after;
                let wait = if is_only_this_host { wait } else { wait.min(limits::OUTAGE_RETRY_INTERVAL) };
                let retry_at = Some(self.now() + wait);
                let state = Maintenance { reason, retry_at, audit: None, lost_at: None, given_up: None };
                (Step::Fail, WorkerState::Maintenance(Box::new(state)), None)
            }
            None | Some((TargetState::Ready, ..)) => {
                let now = self.now();
                let spec = self.spec(id).clone();
                self.state.change_worker(id, |worker| worker.record_maintenance_entry(&reason, &spec.maintenance, now));
                (Step::Fail, self.maintenance_state_for(id, reason, None).1, None)
            }
        };
        self.leave_cleaning(id, run_result, CleaningExit { step, to, result, audit });

        let worker = self.state.workers.get(id).expect("a state transition does not remove the worker");
        if let WorkerState::Maintenance(maintenance) = &worker.state
            && maintenance.given_up == Some(NoRetryReason::Flapping)
        {
            let outages = worker.failures().outages.causes();
            self.emit_worker_note(id, Note::Flapping { outages });
        }
    }

    /// Builds the Retired state for a worker, including the time at which its record is deleted. That is normally after
    /// `retention.retired`. If a disconnected agent has yet to learn that the worker is retired for good, the record is
    /// also kept for at least `retention.lost`.
    pub(super) fn retired_state(&self, id: &WorkerId, reason: RetiredReason) -> WorkerState {
        let retention = &self.spec(id).retention;
        let has_session = self.state.workers.get(id).is_some_and(|worker| worker.session.is_some());
        let awaits_agent = !has_session && !reason.allows_return();
        let kept = if awaits_agent { retention.retired.max(retention.lost) } else { retention.retired };
        WorkerState::Retired { reason, remove_at: self.now() + kept, acknowledged: false }
    }

    /// Builds the Maintenance state for a worker, including the time of its next automatic retry. Also returns the
    /// reason that the state records: `DeclaredBroken` if the worker was declared broken, and `reason` otherwise.
    pub(super) fn maintenance_state_for(
        &self,
        id: &WorkerId,
        reason: MaintenanceReason,
        audit: Option<AuditInfo>,
    ) -> (MaintenanceReason, WorkerState) {
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        let reason = if worker.broken { MaintenanceReason::DeclaredBroken } else { reason };
        let spec = self.spec(id);
        let is_quarantine =
            reason == MaintenanceReason::JobsFailed && self.has_feature_level(limits::AVAILABILITY_LEVEL);
        let retry = match reason.class() {
            ReasonClass::Job if is_quarantine => worker.retry_after(&spec.maintenance).map(Some),
            ReasonClass::Operator if reason == MaintenanceReason::Held => Ok(Some(spec.retention.hold_max_age)),
            ReasonClass::Job | ReasonClass::Operator => Ok(None),
            ReasonClass::Host | ReasonClass::Probe | ReasonClass::Cleaning => {
                worker.retry_after(&spec.maintenance).map(Some)
            }
        };
        let retry_at = retry.ok().flatten().map(|wait| self.now() + wait);
        let lost_at = worker.session.is_none().then(|| self.now() + spec.retention.lost);
        let state = Maintenance { reason: reason.clone(), retry_at, audit, lost_at, given_up: retry.err() };
        (reason, WorkerState::Maintenance(Box::new(state)))
    }
}
