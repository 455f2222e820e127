//! Applies progress reports, receipts and timeouts of cleaning runs. Receipts are evaluated in `evaluate_receipt.rs`.
//!
//! # Invariants
//!
//! * Only a report for the open run from the live session has an effect. A repeated report gets the same response.
//! * Progress never goes backward, and repeating a progress report does not extend a deadline.

use crate::command::RunProgress;
use crate::event::Note;
use crate::id::{SessionId, Token, WorkerId};
use crate::limits;
use crate::model::plan::{EncodedReceipt, ReceiptView};
use crate::model::worker::{
    Cause, Cleaning, ClosedRun, MaintenanceReason, RunStage, StateKind, Step, Verdict, Worker, WorkerState,
};
use crate::outcome::{Outcome, RunStatus};
use crate::refusal::Refusal;
use crate::violation::Violations;

use super::cleaning::{CleaningRunReport, CleaningRunResult, CleaningStartDetails};
use super::entry::Entry;
use super::evaluate_receipt::{ReceiptCriteria, ReceiptEvaluation, evaluate_receipt, truncate_evidence};

impl Entry<'_> {
    pub(super) fn report_progress(&mut self, runs: &[RunProgress]) -> Outcome {
        Outcome::ProgressNoted { results: runs.iter().map(|run| self.apply_run_progress(run)).collect() }
    }

    fn apply_run_progress(&mut self, progress: &RunProgress) -> Result<RunStatus, Refusal> {
        let RunProgress { worker, run, session, stage } = progress;
        let id = &self.state.intern_worker_id(worker);
        let worker = self.worker(id)?;
        self.check_session(worker, *session)?;
        let cleaning = require_open_run(worker, *run)?;
        let now = self.now();
        let not_before = cleaning.not_before;
        if *stage <= cleaning.stage {
            let stage = cleaning.stage;
            let deadline = cleaning.deadline;
            return Ok(RunStatus { worker: id.clone(), run: *run, stage, deadline });
        }
        if *stage == RunStage::Started && now < not_before {
            return Err(Refusal::RunBacksOff { worker: id.clone(), run: *run, not_before });
        }
        let spec = self.state.settings(&id.pool, cleaning.generation).expect("the settings of open runs are kept");
        let deadline = match stage {
            RunStage::Assigned => cleaning.deadline,
            RunStage::Queued => now.max(not_before) + spec.cleaning.queue_max,
            RunStage::Started => now + spec.cleaning.timeout,
        };
        let moment = self.moment;
        self.state.change_worker(id, |worker| {
            if let WorkerState::Cleaning(cleaning) = &mut worker.state {
                cleaning.stage = *stage;
                cleaning.deadline = deadline;
                match stage {
                    RunStage::Assigned => {}
                    RunStage::Queued => cleaning.queued = Some(moment),
                    RunStage::Started => cleaning.started = Some(moment),
                }
            }
        });
        self.emit_worker_note(id, Note::RunProgressed { run: *run, stage: *stage, deadline });
        Ok(RunStatus { worker: id.clone(), run: *run, stage: *stage, deadline })
    }

    pub(super) fn complete_cleaning(
        &mut self,
        id: &WorkerId,
        run: Token,
        session: SessionId,
        receipt: &EncodedReceipt,
    ) -> Result<Outcome, Refusal> {
        let id = &self.state.intern_worker_id(id);
        let worker = self.worker(id)?;
        self.check_session(worker, session)?;
        let digest = receipt.digest();
        if let Some(closed) = worker.closed.as_ref().filter(|closed| closed.run == run) {
            if closed.receipt != digest.first_half() {
                return Err(Refusal::ReceiptConflict { worker: id.clone(), run });
            }
            let verdict = closed.verdict.clone();
            let to = closed.to;
            let first = closed.revision;
            self.first = Some(first);
            return Ok(Outcome::CleaningCompleted { worker: id.clone(), run, verdict, to });
        }
        let cleaning = require_open_run(worker, run)?;
        let encoded = receipt;
        let receipt = receipt.view();
        validate_receipt_size(receipt)?;
        let agent = worker.agent.clone();
        let cause = cleaning.cause;
        let declared = receipt.declared;
        let open = cleaning.clone();
        let ReceiptEvaluation { verdict, evidence, culprit, missed } =
            evaluate_receipt(receipt, self.receipt_criteria(worker, cleaning));
        let used_plan = &self.receipt_criteria(worker, cleaning).spec.plan;
        let current_plan = &self.spec(id).plan;
        let outdated =
            used_plan.root() != current_plan.root() || (self.needs_handover(worker) && used_plan != current_plan);
        self.state.statistics.edit(&id.pool).expect("every pool has statistics").record_receipt(&verdict);
        let shared_residue = receipt.shared_residue && cause != Cause::SharedResidue;
        if verdict == Verdict::Clean && self.state.workers.get(id).is_some_and(Worker::suspected) {
            self.state.change_worker(id, |worker| worker.edit_rare_fields(|rare| rare.suspected = false));
        }
        let evidence = evidence.map(|evidence| crate::model::plan::Evidence::new(evidence.0));
        let report = Some(CleaningRunReport { receipt, kept: truncate_evidence(encoded), digest });
        if let Some(declared) = declared {
            self.record_declaration(id, &open, declared);
        }
        self.close_run_with_receipt(id, CleaningRunResult { verdict: verdict.clone(), report, evidence });
        let revision = self.moment.revision;
        let worker = self.state.edit_worker(id);
        let to = worker.state.kind();
        let receipt = digest.first_half();
        let answer = verdict.clone();
        let closed = ClosedRun { run, receipt, verdict: answer, revision, to, missed };
        // Reuse the allocation, which most workers already have.
        match &mut worker.closed {
            Some(before) => **before = closed,
            None => worker.closed = Some(Box::new(closed)),
        }
        // Recheck the agent's other workers first, so that a multi-worker acquire cannot be granted them together with
        // this one.
        let rechecked = shared_residue && self.state.counts.len() > 0;
        if rechecked {
            self.recheck_siblings(id, &agent);
        }
        if outdated {
            self.recheck_if_free(id);
        } else if to == StateKind::Ready {
            self.offer_unless_cordoned(id);
        }
        if let (StateKind::Maintenance, Some(culprit)) = (to, culprit) {
            self.count_breaker_failure(id, open.generation, culprit);
        }
        if shared_residue && !rechecked {
            self.recheck_siblings(id, &agent);
        }
        Ok(Outcome::CleaningCompleted { worker: id.clone(), run, verdict, to })
    }

    /// Returns the criteria for evaluating the receipt of a worker's current cleaning run.
    fn receipt_criteria<'a>(&'a self, worker: &Worker, open: &Cleaning) -> ReceiptCriteria<'a> {
        let pool = &worker.id.pool;
        ReceiptCriteria {
            spec: self.state.settings(pool, open.generation).expect("the settings of open runs are kept"),
            generation: open.generation,
            stop_only: open.stop_only,
            attempt: open.attempt,
            cause: open.cause,
            breakers: &self.state.pools.get(pool).expect("every worker has a pool").breakers,
            missed: worker.missed_thresholds(),
        }
    }

    fn close_run_with_receipt(&mut self, id: &WorkerId, run_result: CleaningRunResult<'_>) {
        match run_result.verdict.clone() {
            Verdict::Clean => self.finish_successful_cleaning(id, run_result),
            Verdict::Stopped => self.finish_failed_cleaning(id, MaintenanceReason::DeclaredBroken, run_result),
            Verdict::Unclean(reason) => self.handle_failed_cleaning_run(id, reason, run_result),
            Verdict::Unhealthy(reason) => self.finish_failed_cleaning(id, reason, run_result),
            verdict @ (Verdict::TimedOut | Verdict::Replaced | Verdict::Lost | Verdict::Overtaken) => {
                unreachable!("no receipt is judged {verdict}")
            }
        }
    }

    /// Cleans the agent's other workers again after leftovers were found that their jobs may have created. This affects
    /// workers whose lease overlapped this worker's last lease and that have not been cleaned since it ended. A Busy
    /// worker is only marked as suspected, since it will be cleaned anyway.
    fn recheck_siblings(&mut self, id: &WorkerId, agent: &crate::id::AgentId) {
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        // Tokens come from one counter, so they give the order of events. If this worker never had a lease, any sibling
        // may be responsible.
        let (began, ended) =
            worker.last_lease.as_ref().map_or((Token(0), Token(u64::MAX)), |last| (last.epoch, last.return_id));
        let had_overlapping_lease = |worker: &Worker| {
            let ran_since = worker.last_lease.as_ref().is_some_and(|last| last.return_id > began);
            ran_since && worker.closed.as_ref().is_none_or(|closed| closed.run < ended)
        };
        let mut free = Vec::new();
        let mut busy = Vec::new();
        for sibling in self.state.workers_of(agent).filter(|sibling| sibling.id != *id) {
            match sibling.state.kind() {
                StateKind::Ready | StateKind::Available if had_overlapping_lease(sibling) => {
                    free.push(sibling.id.clone())
                }
                StateKind::Busy if !sibling.suspected() && sibling.token < ended => {
                    busy.push((sibling.id.clone(), sibling.token))
                }
                StateKind::Ready
                | StateKind::Available
                | StateKind::Busy
                | StateKind::Cleaning
                | StateKind::Maintenance
                | StateKind::Lost
                | StateKind::Retired => {}
            }
        }
        for sibling in free {
            self.begin_cleaning(&sibling, Step::Recheck, Cause::SharedResidue, CleaningStartDetails::default());
        }
        for (sibling, epoch) in busy {
            self.state.change_worker(&sibling, |worker| worker.edit_rare_fields(|rare| rare.suspected = true));
            self.emit_worker_note(&sibling, Note::Suspected { epoch, by: id.clone() });
        }
    }

    pub(super) fn end_run(&mut self, id: &WorkerId, run: Token) -> Result<Outcome, Refusal> {
        let id = &self.state.intern_worker_id(id);
        let cleaning = require_open_run(self.worker(id)?, run)?;
        self.check_deadline_passed(cleaning.deadline)?;
        self.handle_failed_cleaning_run(
            id,
            MaintenanceReason::CleaningTimedOut,
            CleaningRunResult::without_report(Verdict::TimedOut),
        );
        Ok(self.state_change_outcome(id))
    }

    pub(super) fn state_change_outcome(&self, id: &WorkerId) -> Outcome {
        let worker = self.state.workers.get(id).expect("the caller has moved the worker");
        Outcome::Moved { worker: id.clone(), to: worker.state.kind() }
    }
}

/// Refuses a cleaning receipt that is too large to store.
fn validate_receipt_size(receipt: &ReceiptView<'_>) -> Result<(), Refusal> {
    let mut violations = Violations::default();
    let limit = limits::RECEIPT_ENTRIES_MAX;
    violations.check_at_most("receipt.steps", receipt.steps.len(), limit);
    violations.check_at_most("receipt.checks", receipt.checks.len(), limit);
    violations.check_at_most("receipt.missing_capabilities", receipt.missing_capabilities.len(), limit);
    let names = receipt.steps.iter().map(|step| step.name.len());
    let longest = names.chain(receipt.checks.iter().map(|check| check.name.len())).max().unwrap_or(0);
    violations.check_at_most("receipt.names", longest, limits::ID_BYTES_MAX);
    violations.into_result()
}

/// Returns the worker's current cleaning run, or a `StaleRun` refusal if its token is not `run`.
fn require_open_run(worker: &Worker, run: Token) -> Result<&Cleaning, Refusal> {
    let open = worker.cleaning().filter(|cleaning| cleaning.run == run);
    let current = worker.token;
    let state = worker.state.kind();
    open.ok_or_else(|| Refusal::StaleRun { worker: worker.id.clone(), presented: run, current, state })
}
