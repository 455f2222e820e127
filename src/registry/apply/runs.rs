//! Applies progress reports, receipts and timeouts of cleaning runs. Receipts are evaluated in `evaluate_receipt.rs`.
//!
//! # Invariants
//!
//! * Only a report for the open run from the live session has an effect. A repeated report gets the same response.
//! * Progress never goes backward, and repeating a progress report does not extend a deadline.

use crate::command::RunProgress;
use crate::event::Note;
use crate::id::{AgentId, SessionId, Token, WorkerId};
use crate::limits;
use crate::model::failure_policy::Culprit;
use crate::model::plan::{EncodedReceipt, Evidence, ReceiptView, RootStatus, StepKind, StepOutcome, StepView};
use crate::model::worker::{
    AwaitedProcesses, Cause, Cleaning, ClosedRun, MaintenanceReason, ReasonClass, RunStage, StateKind, Step, StopOnly,
    Verdict, Worker, WorkerState,
};
use crate::outcome::{Outcome, RunStatus};
use crate::refusal::Refusal;
use crate::violation::Violations;

use super::cleaning::{CleaningRunReport, CleaningRunResult, CleaningStartDetails};
use super::entry::Entry;
use super::evaluate_receipt::{
    ReceiptCriteria, ReceiptEvaluation, ReceiptSource, evaluate_receipt, receipt_for_storage,
};
use super::rechecks::is_free;

/// The facts about an attempt to clean a worker that decide what happens next. They are collected before the attempt's
/// result is applied to the worker.
struct CleaningFollowUp {
    agent: AgentId,
    /// The version of the pool settings that the run used.
    generation: u64,
    /// The health probe or cleaning step that failed, if any.
    culprit: Option<Culprit>,
    /// Whether the worker must be cleaned again with the pool's current plan.
    plan_is_outdated: bool,
    /// Whether the receipt reports leftovers that the agent's other workers may have caused.
    siblings_may_be_dirty: bool,
}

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
            return Ok(RunStatus { worker: id.clone(), run: *run, stage: cleaning.stage, deadline: cleaning.deadline });
        }
        if *stage == RunStage::Started && now < not_before {
            return Err(Refusal::RunBacksOff { worker: id.clone(), run: *run, not_before });
        }

        let spec = self.state.settings(&id.pool, cleaning.generation).expect("the settings of open runs are kept");
        let deadline = match stage {
            RunStage::Assigned => cleaning.deadline,
            RunStage::Queued => {
                let process_wait = worker.awaited_processes().map(|awaited| awaited.until).filter(|until| *until > now);
                process_wait.unwrap_or(now.max(not_before) + spec.cleaning.queue_max)
            }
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

    /// Applies an agent's receipt for a cleaning run: evaluates it, closes the run and decides what happens next.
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
        if let Some(closed) = worker.closed.as_deref().filter(|closed| closed.run == run).cloned() {
            return self.repeat_completion(id, closed, receipt);
        }
        let cleaning = require_open_run(worker, run)?;
        validate_receipt_size(receipt.view())?;
        if let Some(not_before) = self.enforced_handover_deadline(id) {
            return Err(Refusal::RunBacksOff { worker: id.clone(), run, not_before });
        }

        let criteria = self.receipt_criteria(worker, cleaning);
        let evaluation = evaluate_receipt(receipt.view(), criteria);
        let follow_up = CleaningFollowUp {
            agent: worker.agent.clone(),
            generation: cleaning.generation,
            culprit: evaluation.culprit.clone(),
            plan_is_outdated: self.is_plan_outdated(worker, &criteria.spec.plan),
            siblings_may_be_dirty: receipt.view().shared_residue && cleaning.cause != Cause::SharedResidue,
        };
        let checks_are_outdated = super::settings_changes::checks_differ(criteria.spec, self.spec(id));
        let verdict = evaluation.verdict.clone();
        let cleaning = cleaning.clone();
        self.record_root_failure(id, receipt.view());
        let to = self.record_receipt(id, &cleaning, receipt, evaluation);
        if let Verdict::Unhealthy(reason) = &verdict {
            self.recheck_unhealthy_host(id, cleaning.cause, reason);
        }
        self.follow_up_on_cleaning(id, to, follow_up);
        if checks_are_outdated {
            self.retry_idle_check(id);
        }
        Ok(Outcome::CleaningCompleted { worker: id.clone(), run, verdict, to })
    }

    /// Records whether the worker's host could build the pool's root, if the receipt says so.
    fn record_root_failure(&mut self, id: &WorkerId, receipt: &ReceiptView<'_>) {
        let planned = self.spec(id).plan.steps.iter().find(|step| step.kind == StepKind::Root);
        let failure = match receipt.steps.iter().find(|step| planned.is_some_and(|it| *it.name == *step.name)) {
            Some(StepView { outcome: StepOutcome::DoneWithRoot(RootStatus::BuildFailed(why)), .. }) => Some(&**why),
            Some(step) if step.outcome != StepOutcome::Skipped => (step.left > 0).then_some(step.evidence),
            _ if planned.is_some() => return,
            _ => None,
        };

        let failure = failure.filter(|_| self.has_feature_level(limits::ROOT_FAILURES_LEVEL)).map(Evidence::new);
        if self.state.workers.get(id).is_some_and(|worker| worker.extensions().root_failure != failure) {
            self.state.change_worker(id, |worker| worker.edit_extensions(|fields| fields.root_failure = failure));
        }
    }

    /// Handles an agent's repeated report on `closed`, a cleaning attempt that has already ended. Returns the original
    /// response if `receipt` is the same as the first report, and a refusal otherwise.
    fn repeat_completion(
        &mut self,
        id: &WorkerId,
        closed: ClosedRun,
        receipt: &EncodedReceipt,
    ) -> Result<Outcome, Refusal> {
        let ClosedRun { run, verdict, to, revision, .. } = closed;
        if closed.receipt != receipt.digest().first_half() {
            return Err(Refusal::ReceiptConflict { worker: id.clone(), run });
        }
        self.first = Some(revision);
        Ok(Outcome::CleaningCompleted { worker: id.clone(), run, verdict, to })
    }

    /// Ends a worker's cleaning attempt according to the `evaluation` of the agent's report (`encoded`). Remembers the
    /// result in case the agent repeats the report. Returns the worker's new state.
    fn record_receipt(
        &mut self,
        id: &WorkerId,
        cleaning: &Cleaning,
        encoded: &EncodedReceipt,
        evaluation: ReceiptEvaluation,
    ) -> StateKind {
        let ReceiptEvaluation { verdict, evidence, missed, is_wait, .. } = evaluation;
        let receipt = encoded.view();
        let digest = encoded.digest();

        // A run that only stops the job, or that has to wait, has checked nothing.
        let checked_after_lease = cleaning.epoch.is_some() && verdict != Verdict::Stopped && !is_wait;
        if checked_after_lease || !self.has_feature_level(limits::RETURN_STATISTICS_LEVEL) {
            self.state.statistics.edit(&id.pool).expect("every pool has statistics").record_receipt(&verdict);
        }

        if verdict == Verdict::Clean && self.state.workers.get(id).is_some_and(Worker::suspected) {
            self.state.change_worker(id, |worker| worker.edit_rare_fields(|rare| rare.suspected = false));
        }
        if verdict == Verdict::Clean && !self.state.workers.get(id).is_some_and(Worker::only_checks) {
            self.record_ignored_processes(id, receipt);
        }
        if let Some(declared) = receipt.declared {
            self.record_declaration(id, cleaning, declared);
        }
        let evidence = evidence.map(|evidence| Evidence::new(evidence.0));
        self.set_awaited_processes(id, evidence.clone().filter(|_| is_wait));
        let source = self.receipt_source(self.state.workers.get(id).expect("the caller has found the worker"));
        let report = Some(CleaningRunReport { receipt, kept: receipt_for_storage(encoded, source), digest });
        self.close_run_with_receipt(id, CleaningRunResult { verdict: verdict.clone(), report, evidence });

        let revision = self.moment.revision;
        let worker = self.state.edit_worker(id);
        let to = worker.state.kind();
        let closed = ClosedRun { run: cleaning.run, receipt: digest.first_half(), verdict, revision, to, missed };
        // Reuse the allocation, which most workers already have.
        match &mut worker.closed {
            Some(before) => **before = closed,
            None => worker.closed = Some(Box::new(closed)),
        }
        to
    }

    /// Takes the next steps after a cleaning attempt has left a worker in the state `to`. A Ready worker is made
    /// available for leases, or cleaned again if the pool's cleaning settings changed meanwhile. A move to Maintenance
    /// is counted against the probe or step that failed. If the agent's other workers may have caused leftovers, they
    /// are cleaned again.
    fn follow_up_on_cleaning(&mut self, id: &WorkerId, to: StateKind, follow_up: CleaningFollowUp) {
        let CleaningFollowUp { agent, generation, culprit, plan_is_outdated, siblings_may_be_dirty } = follow_up;
        // Offering this worker can complete a multi-worker acquire, which must not get a dirty sibling with it, so the
        // siblings go first while one is waiting. Otherwise they must go last: the order decides which tokens and
        // events the entry produces, and the logs of earlier releases must replay to the same state.
        let siblings_first = self.state.has_multi_worker_waiters();
        if siblings_may_be_dirty && siblings_first {
            self.recheck_siblings(id, &agent);
        }
        if plan_is_outdated {
            self.recheck_if_free(id);
        } else if to == StateKind::Ready {
            self.offer_if_allowed(id);
        }
        if let (StateKind::Maintenance, Some(culprit)) = (to, culprit) {
            self.count_breaker_failure(id, generation, culprit);
            // The change may have repaired what failed.
            if plan_is_outdated && self.has_feature_level(limits::ROOT_FAILURES_LEVEL) {
                self.retry_now(id);
            }
        }
        if siblings_may_be_dirty && !siblings_first {
            self.recheck_siblings(id, &agent);
        }
    }

    /// Returns the criteria for evaluating the receipt of a worker's current cleaning run.
    fn receipt_criteria<'a>(&'a self, worker: &Worker, open: &Cleaning) -> ReceiptCriteria<'a> {
        let pool = &worker.id.pool;
        ReceiptCriteria {
            spec: self.state.settings(pool, open.generation).expect("the settings of open runs are kept"),
            generation: open.generation,
            stop_only: open.stop_only,
            only_checks: worker.only_checks() && open.stop_only.is_none(),
            attempt: open.attempt,
            cause: open.cause,
            breakers: &self.state.pools.get(pool).expect("every worker has a pool").breakers,
            missed: worker.missed_thresholds(),
            source: self.receipt_source(worker),
            feature_level: self.state.feature_level(),
        }
    }

    fn receipt_source(&self, worker: &Worker) -> ReceiptSource {
        match self.state.agents.get(&worker.agent).filter(|_| self.has_feature_level(limits::SCHEDULERS_LEVEL)) {
            Some(agent) if agent.is_custom() => ReceiptSource::CustomAgent,
            Some(agent) if !agent.is_host_measured(self.spec(&worker.id), self.state.feature_level()) => {
                ReceiptSource::LeaseOnlyAgent
            }
            Some(_) | None => ReceiptSource::Host,
        }
    }

    fn close_run_with_receipt(&mut self, id: &WorkerId, run_result: CleaningRunResult<'_>) {
        if let Some(awaited) = self.state.workers.get(id).and_then(Worker::awaited_processes) {
            return self.wait_for_processes(id, awaited.until, run_result);
        }

        let is_left_alone = self.state.workers.get(id).and_then(Worker::stop_only) == Some(StopOnly::LeftAlone);
        match run_result.verdict.clone() {
            Verdict::Clean => self.finish_successful_cleaning(id, run_result),
            Verdict::Stopped if is_left_alone => {
                // Nothing was checked, so the worker no longer counts toward an outage of its pool.
                self.state.set_failed_check(id, None);
                self.end_cleaning_as_ordered(id, run_result);
            }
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
    fn recheck_siblings(&mut self, id: &WorkerId, agent: &AgentId) {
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

    /// Checks the agent's other free workers after worker `id` failed a health check, so that they get no job on a host
    /// that is known to be unhealthy. If the host missed a threshold, all of them are checked. If a probe failed, only
    /// those in the same pool are.
    fn recheck_unhealthy_host(&mut self, id: &WorkerId, cause: Cause, reason: &MaintenanceReason) {
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        // The first failure has already had the siblings checked.
        let is_known = matches!(cause, Cause::HostUnhealthy | Cause::Retry);
        // Lease-only workers stand for separate resources, unless their agent says that they are its host.
        let is_separate = self.needs_handover(worker) && self.receipt_source(worker) != ReceiptSource::Host;
        if is_known || is_separate || !self.has_feature_level(limits::SETTINGS_LEVEL) {
            return;
        }

        let free = self.state.workers_of(&worker.agent).filter(|sibling| is_free(sibling));
        let leaves_orders_alone = self.has_feature_level(limits::OWN_ORDERS_LEVEL);
        let free = free.filter(|sibling| !(leaves_orders_alone && sibling.belongs_to_operator()));
        let affected = free.filter(|sibling| reason.class() == ReasonClass::Host || sibling.id.pool == id.pool);
        let affected: Vec<_> = affected.map(|sibling| sibling.id.clone()).collect();
        let only_checks = worker.only_checks();
        for sibling in affected {
            let details = CleaningStartDetails { only_checks, ..CleaningStartDetails::default() };
            self.begin_cleaning(&sibling, Step::Recheck, Cause::HostUnhealthy, details);
        }
    }

    pub(super) fn end_run(&mut self, id: &WorkerId, run: Token) -> Result<Outcome, Refusal> {
        let id = &self.state.intern_worker_id(id);
        let worker = self.worker(id)?;
        let cleaning = require_open_run(worker, run)?;
        self.check_deadline_passed(cleaning.deadline)?;

        let timed_out = CleaningRunResult::without_report(Verdict::TimedOut);
        match worker.awaited_processes().filter(|_| cleaning.stage == RunStage::Queued).cloned() {
            Some(AwaitedProcesses { evidence, until }) => {
                self.wait_for_processes(id, until, CleaningRunResult { evidence: Some(evidence), ..timed_out });
            }
            None => self.handle_failed_cleaning_run(id, MaintenanceReason::CleaningTimedOut, timed_out),
        }
        Ok(self.state_change_outcome(id))
    }

    pub(super) fn state_change_outcome(&self, id: &WorkerId) -> Outcome {
        let worker = self.state.workers.get(id).expect("the caller has just changed the worker's state");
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
