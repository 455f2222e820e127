//! Begins and ends returns (the process of cleaning a worker for reuse) and the cleaning runs that they consist of.
//! Cleaning is the only path by which a worker becomes available.
//!
//! ```text
//!   begin_cleaning ──> run ──clean──> Ready | state requested by an operator | Retired(Spent)
//!                       │ └─unclean, late──> new run, attempt + 1 ──no attempts left─┐
//!                       └─unhealthy─────────────────────────────────────────────> Maintenance
//! ```
//!
//! # Invariants
//!
//! * A run is closed exactly once, with a verdict. A return is ended exactly once, with a result.
//! * A worker that enters Cleaning without a session becomes Lost in the same log entry.

use std::borrow::Cow;
use std::sync::Arc;

use crate::event::{EventKind, ReturnEnded, ReturnResult};
use crate::id::{JobId, ReceiptDigest, Token, WorkerId};
use crate::model::failure_policy::backoff;
use crate::model::job::EndedJob;
use crate::model::lease::JobOutcome;
use crate::model::plan::{Evidence, ReceiptView};
use crate::model::pool::PoolSpec;
use crate::model::worker::{
    AuditInfo, Cause, Cleaning, MaintenanceReason, RunStage, Step, Verdict, Worker, WorkerState,
};
use crate::store::history::ClosedRunHash;
use crate::store::row::{ReturnEnd, ReturnRow, RunRow};

use super::entry::{Entry, TransitionDetail};

/// The details of the ended lease and of any operator action, which are recorded when a worker begins cleaning.
#[derive(Default)]
pub(super) struct CleaningStartDetails {
    pub(super) epoch: Option<Token>,
    pub(super) job: Option<JobId>,
    pub(super) outcome: Option<JobOutcome>,
    pub(super) audit: Option<AuditInfo>,
    pub(super) job_key: Option<Arc<str>>,
    pub(super) ended_job: Option<EndedJob>,
    /// Whether to run only the health check, without the cleaning steps.
    pub(super) only_checks: bool,
}

/// The result of one attempt to clean a worker: the verdict, the agent's report if it sent one, and the observation
/// that explains a failure.
pub(super) struct CleaningRunResult<'a> {
    pub(super) verdict: Verdict,
    pub(super) report: Option<CleaningRunReport<'a>>,
    pub(super) evidence: Option<Evidence>,
}

/// The agent's report of a cleaning run.
pub(super) struct CleaningRunReport<'a> {
    pub(super) receipt: &'a ReceiptView<'a>,
    /// The encoded cleaning receipt to store in the run's history row.
    pub(super) kept: Cow<'a, [u8]>,
    pub(super) digest: ReceiptDigest,
}

/// The transition by which a worker leaves Cleaning.
pub(super) struct CleaningExit {
    pub(super) step: Step,
    pub(super) to: WorkerState,
    pub(super) result: ReturnResult,
    /// The operator who requested this transition, if any.
    pub(super) audit: Option<AuditInfo>,
}

impl CleaningRunResult<'_> {
    pub(super) fn without_report(verdict: Verdict) -> Self {
        Self { verdict, report: None, evidence: None }
    }
}

impl Entry<'_> {
    /// Builds the Cleaning state for the first attempt to clean a worker, and starts the history record that covers all
    /// attempts. The caller must store the state in the worker's row.
    pub(super) fn create_first_cleaning_run(
        &mut self,
        id: &WorkerId,
        cause: Cause,
        begin: &CleaningStartDetails,
    ) -> Cleaning {
        let run = self.state.issue_fencing_token();
        let pool = self.state.pools.get(&id.pool).expect("every worker has a pool");
        let not_before = self.earliest_cleaning_time(id);
        let cleaning = Cleaning {
            return_id: run,
            run,
            attempt: 1,
            replaced: 0,
            cause,
            epoch: begin.epoch,
            generation: pool.generation,
            stop_only: self.state.workers.get(id).and_then(Worker::stop_only),
            stage: RunStage::Assigned,
            deadline: not_before + pool.spec.cleaning.start_within,
            not_before,
            assigned: self.moment,
            queued: None,
            started: None,
            began: self.moment,
            job: begin.job.clone(),
            outcome: begin.outcome,
            job_key: begin.job_key.clone(),
        };

        self.state.cold.begin_return(id, run);
        if let Some(job) = &begin.ended_job {
            self.state.cold.write_ended_job(&mut self.state.pending, run, job);
            self.count_ended_job(&id.pool, &job.end);
        }
        if begin.epoch.is_some() {
            self.state.statistics.edit(&id.pool).expect("every pool has statistics").returns_begun += 1;
        }
        cleaning
    }

    /// Moves a worker to Cleaning, and returns the ID of the record that tracks this cleaning over all its attempts.
    /// `step` is the kind of state transition. This is the only way for an existing worker to enter Cleaning.
    pub(super) fn begin_cleaning(
        &mut self,
        id: &WorkerId,
        step: Step,
        cause: Cause,
        begin: CleaningStartDetails,
    ) -> Token {
        // Operator actions that are still in effect decide the state after this cleaning, whatever has started it.
        let worker = self.state.edit_worker(id);
        worker.restore_pending_move();
        if worker.only_checks() != begin.only_checks {
            worker.edit_extensions(|fields| fields.only_checks = begin.only_checks);
        }
        self.record_operators_ownership(id);

        let cleaning = self.create_first_cleaning_run(id, cause, &begin);
        let return_id = cleaning.return_id;
        let detail = TransitionDetail { audit: begin.audit, ..cleaning_event_detail(&cleaning) };
        self.transition_worker(id, step, WorkerState::Cleaning(Box::new(cleaning)), detail);
        let worker = self.state.workers.get(id).expect("a state transition does not remove the worker");
        if worker.session.is_none() {
            self.mark_lost(id);
        }
        return_id
    }

    /// Moves a Cleaning, Ready or Available worker to Lost because its agent is no longer connected.
    pub(super) fn mark_lost(&mut self, id: &WorkerId) {
        let give_up_at = self.now() + self.spec(id).retention.lost;
        let to = WorkerState::Lost { give_up_at };
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        if worker.cleaning().is_some() {
            self.record_interrupted_cleaning(id);
            let exit = CleaningExit { step: Step::Silence, to, result: ReturnResult::Lost, audit: None };
            self.leave_cleaning(id, CleaningRunResult::without_report(Verdict::Lost), exit);
        } else {
            self.transition_worker(id, Step::Silence, to, TransitionDetail::default());
        }
        self.state.change_worker(id, |worker| worker.session = None);
        self.complete_departure(id);
    }

    /// Moves a worker from Cleaning to the state in `exit`. Records the result of its last cleaning attempt
    /// (`run_result`) and that of the cleaning as a whole.
    pub(super) fn leave_cleaning(&mut self, id: &WorkerId, run_result: CleaningRunResult<'_>, exit: CleaningExit) {
        let CleaningExit { step, to, result, audit } = exit;
        // Check this first, because closing the run may delete the settings that contain its plan.
        let dirty = self.job_left_worker_dirty(id, &result, run_result.report.as_ref().map(|report| report.receipt));
        let (cleaning, run) = self.close_cleaning_run(id, &run_result.verdict, run_result.report);
        let mut detail =
            TransitionDetail { verdict: Some(run_result.verdict), audit, ..cleaning_event_detail(cleaning) };
        if let WorkerState::Maintenance(maintenance) = &to {
            detail.reason = Some(maintenance.reason.clone());
            detail.evidence = run_result.evidence;
            if let Some(evidence) = &detail.evidence {
                self.record_failed_first_check(id, &maintenance.reason, evidence);
            }
        } else if let WorkerState::Retired { reason, .. } = &to {
            detail.retired = Some(*reason);
        }
        let WorkerState::Cleaning(cleaning) = self.transition_worker(id, step, to, detail) else {
            unreachable!("{id}: a run was open")
        };
        self.end_return(id, &cleaning, result, run);
        if dirty {
            self.count_dirty_worker(id, cleaning.job_key.as_ref());
        }
        self.update_pool_outage(id);
    }

    /// Records the worker's current cleaning attempt in the history, with its verdict and the agent's report. The
    /// caller must update the worker's own state.
    fn close_cleaning_run(
        &mut self,
        id: &WorkerId,
        verdict: &Verdict,
        report: Option<CleaningRunReport<'_>>,
    ) -> (&Cleaning, ClosedRunHash) {
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        let cleaning = worker.cleaning().expect("a run is only closed while its worker is Cleaning");
        let row = RunRow {
            run: cleaning.run,
            attempt: cleaning.attempt,
            agent: worker.agent.clone(),
            session: worker.session,
            generation: cleaning.generation,
            assigned: cleaning.assigned,
            queued: cleaning.queued,
            started: cleaning.started,
            closed: self.moment,
            verdict: verdict.clone(),
            report: None,
        };

        let report = report.as_ref().map(|report| (&*report.kept, report.digest));
        let place = (id, cleaning.return_id);
        (cleaning, self.state.cold.write_cleaning_run(&mut self.state.pending, place, &row, report))
    }

    fn end_return(&mut self, id: &WorkerId, cleaning: &Cleaning, result: ReturnResult, last: ClosedRunHash) {
        let took = self.moment.since(cleaning.began);
        if cleaning.epoch.is_some() {
            let statistics = self.state.statistics.edit(&id.pool).expect("every pool has statistics");
            statistics.record_return_end(&result, took);
        }
        let end = ReturnEnd { result: result.clone(), attempts: cleaning.attempt, ended: self.moment };
        self.state.cold.end_return(&mut self.state.pending, &ReturnRow::from_cleaning(id, cleaning, Some(end)), last);
        self.emit_event(EventKind::ReturnEnded(Box::new(ReturnEnded {
            worker: id.clone(),
            return_id: cleaning.return_id,
            cause: cleaning.cause,
            epoch: cleaning.epoch,
            result,
            attempts: cleaning.attempt,
            took,
        })));
    }

    /// Handles a cleaning run that failed or timed out by starting another, or by moving the worker to Maintenance if
    /// no attempts remain.
    pub(super) fn handle_failed_cleaning_run(
        &mut self,
        id: &WorkerId,
        reason: MaintenanceReason,
        run_result: CleaningRunResult<'_>,
    ) {
        let spec = self.spec(id).clone();
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        let cleaning = worker.cleaning().expect("a run only fails while its worker is Cleaning");
        if cleaning.attempt >= spec.cleaning.attempts {
            self.finish_failed_cleaning(id, reason, run_result);
            return;
        }
        let rules = &spec.cleaning;
        let not_before = self.now() + backoff(rules.backoff, cleaning.attempt - 1, rules.backoff_max);
        let attempt = cleaning.attempt + 1;
        let replaced = 0;
        self.new_cleaning_run(id, &spec, Step::Rerun, run_result, |cleaning| {
            cleaning.attempt = attempt;
            cleaning.replaced = replaced;
            cleaning.not_before = not_before;
        });
    }

    /// Restarts the current cleaning run because the agent has reconnected with a new session. The tenth restart counts
    /// as a failed attempt.
    pub(super) fn restart_run_for_new_session(&mut self, id: &WorkerId) {
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        let replaced = worker.cleaning().expect("a run is only replaced while its worker is Cleaning").replaced + 1;
        let run_result = CleaningRunResult::without_report(Verdict::Replaced);
        if replaced >= crate::limits::REPLACEMENTS_MAX {
            self.handle_failed_cleaning_run(id, MaintenanceReason::CleaningTimedOut, run_result);
            return;
        }
        let spec = self.spec(id).clone();
        self.new_cleaning_run(id, &spec, Step::Replace, run_result, |cleaning| cleaning.replaced = replaced);
    }

    /// Restarts a worker's cleaning if an operator action has changed what the agent must do: only stop the job, or
    /// clean the worker fully. The aborted attempt does not count toward the limit on attempts.
    pub(super) fn restart_run_if_scope_changed(&mut self, id: &WorkerId) {
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        let stop_only = worker.stop_only();
        if worker.cleaning().is_some_and(|cleaning| cleaning.stop_only != stop_only) {
            let spec = self.spec(id).clone();
            let run_result = CleaningRunResult::without_report(Verdict::Overtaken);
            self.new_cleaning_run(id, &spec, Step::Replace, run_result, |_| {});
        }
    }

    /// Replaces the worker's cleaning run with one that starts as soon as all former lease holders have stopped using
    /// the worker. The old run does not count as an attempt.
    pub(super) fn restart_run_at_earliest_time(&mut self, id: &WorkerId) {
        let spec = self.spec(id).clone();
        let now = self.now();
        let run_result = CleaningRunResult::without_report(Verdict::Overtaken);
        self.new_cleaning_run(id, &spec, Step::Replace, run_result, |cleaning| cleaning.not_before = now);
    }

    pub(super) fn new_cleaning_run(
        &mut self,
        id: &WorkerId,
        spec: &Arc<PoolSpec>,
        step: Step,
        run_result: CleaningRunResult<'_>,
        change: impl FnOnce(&mut Cleaning),
    ) {
        let (cleaning, run) = self.close_cleaning_run(id, &run_result.verdict, run_result.report);
        let mut cleaning = cleaning.clone();
        self.state.cold.add_closed_run(id, cleaning.return_id, run);

        change(&mut cleaning);
        if let Some(deadline) = self.state.handover_deadline(id) {
            cleaning.not_before = cleaning.not_before.max(deadline);
        }

        // Declarations made during the previous run may limit the new run to the stop step.
        cleaning.stop_only = self.state.workers.get(id).and_then(Worker::stop_only);
        cleaning.run = self.state.issue_fencing_token();
        cleaning.generation = self.state.pools.get(&id.pool).expect("every worker has a pool").generation;
        cleaning.stage = RunStage::Assigned;
        cleaning.deadline = self.now().max(cleaning.not_before) + spec.cleaning.start_within;
        cleaning.assigned = self.moment;
        cleaning.queued = None;
        cleaning.started = None;

        let detail = TransitionDetail {
            verdict: Some(run_result.verdict),
            evidence: run_result.evidence,
            ..cleaning_event_detail(&cleaning)
        };
        self.transition_worker(id, step, WorkerState::Cleaning(Box::new(cleaning)), detail);
    }
}

/// Returns the details that every event about a cleaning run includes.
pub(super) fn cleaning_event_detail(cleaning: &Cleaning) -> TransitionDetail {
    TransitionDetail {
        cause: Some(cleaning.cause),
        epoch: cleaning.epoch,
        job: cleaning.job.clone(),
        run: Some(cleaning.run),
        attempt: Some(cleaning.attempt),
        return_id: Some(cleaning.return_id),
        ..TransitionDetail::default()
    }
}
