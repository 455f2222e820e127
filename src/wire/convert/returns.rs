//! Builds the protobuf message for a worker's return to its pool, from the stored records of the return and of its
//! cleaning runs.

use remuda_registry::event::ReturnResult;
use remuda_registry::needs::NeedKind;
use remuda_registry::plan::{CheckOutcome, OUTSIDE_PROCESSES_STEP, OUTSIDE_PROCESSES_UNSUPPORTED, StepOutcome};
use remuda_registry::row::{ReturnRow, RunRow};
use remuda_registry::time::Moment;
use remuda_registry::worker::{Cleaning, MaintenanceReason, TargetState, Verdict};
use remuda_registry::{LogTime, Millis, Revision, State, Token, WorkerId};

use super::lease::job_outcome_to_proto;
use super::worker::{handover_to_proto, maintenance_reason_to_proto};
use super::{duration, plan, timestamp, upper_snake_case};
use crate::{name, state_reasons, v1};

/// The data needed to build the protobuf message that describes a worker's return to its pool.
#[derive(Debug, Clone, Copy)]
pub struct ReturnParts<'a> {
    /// The stored record of the worker's return to its pool.
    pub row: &'a ReturnRow,
    /// The finished attempts to clean the worker during this return, oldest first.
    pub runs: &'a [RunRow],
    /// The cleaning run that is in progress, if any.
    pub open: Option<&'a Cleaning>,
    /// The Raft log index and term at which the worker became Available, if that happened in the same log entry that
    /// finished its return.
    pub admitted: Option<(Revision, u64)>,
    /// The current time on the cluster's replicated clock.
    pub now: LogTime,
}

/// Converts the record of a worker's return to its pool, including its cleaning runs, to protobuf.
pub fn return_to_proto(parts: ReturnParts<'_>) -> v1::Return {
    let ReturnParts { row, runs, .. } = parts;
    let end = row.end.as_ref();
    let (result, reason) =
        end.map_or((v1::r#return::Result::Unspecified, String::new()), |end| return_result_to_proto(&end.result));
    let reported = runs.iter().rev().find_map(|run| run.report.as_ref());
    let mut steps = build_return_timeline(parts);
    let took = end.map_or_else(|| parts.now.since(row.began.at), |end| end.ended.since(row.began));
    let took = order_times(&mut steps, took, end.is_some());
    let evidence = if result == v1::r#return::Result::Maintenance { failure_evidence(runs) } else { String::new() };

    v1::Return {
        name: name::return_name(&row.worker, row.return_id),
        worker: name::worker_name(&row.worker),
        job_id: row.job.as_ref().map(ToString::to_string).unwrap_or_default(),
        epoch: row.epoch.map_or(0, |epoch| epoch.0),
        cause: upper_snake_case(&row.cause.to_string()),
        outcome: row.outcome.map_or(v1::JobOutcome::Unspecified, job_outcome_to_proto).into(),
        result: result.into(),
        reason,
        evidence,
        steps: steps.into_iter().map(|(after, step)| v1::ReturnStep { after: Some(duration(after)), ..step }).collect(),
        receipt: reported.map(|report| plan::receipt_to_proto(&report.receipt)),
        receipt_digest: reported.map(|report| report.digest.0.to_vec()).unwrap_or_default(),
        began_at: timestamp(row.began.wall_ms),
        took: Some(duration(took)),
        began_revision: row.began.revision.0,
        ended_revision: end.map_or(0, |end| end.ended.revision.0),
        waiting: None,
    }
}

/// Keeps the times of a return's steps in order and within its duration, which it returns. After a change of leader,
/// the later times come from the coarser log time, and could otherwise precede the earlier ones.
fn order_times(steps: &mut [(Millis, v1::ReturnStep)], took: Millis, has_ended: bool) -> Millis {
    let mut latest = Millis(0);
    for (after, _) in steps {
        latest = latest.max(*after);
        *after = if has_ended { latest.min(took) } else { latest };
    }
    if has_ended { took } else { took.max(latest) }
}

/// Explains why the return `return_id` of a worker cannot start its cleaning, or returns `None` if nothing delays it.
pub fn cleaning_wait_to_proto(state: &State, id: &WorkerId, return_id: Token) -> Option<v1::CleaningWait> {
    let worker = state.worker(id).filter(|worker| worker.cleaning().is_some_and(|it| it.return_id == return_id))?;
    if let Some(awaited) = worker.awaited_processes() {
        let reason = state_reasons::need(&NeedKind::OutsideProcesses).to_owned();
        return Some(v1::CleaningWait { reason, detail: awaited.evidence.0.clone(), handover: None });
    }
    let handover = handover_to_proto(state, worker)?;

    let detail = if !handover.leased_worker.is_empty() {
        format!("the worker may stand for the resource that is leased as {}", handover.leased_worker)
    } else if handover.epoch == 0 {
        "a former holder may still be using the worker; `remuda worker confirm-stopped` ends the wait".to_owned()
    } else {
        format!("job {} may still be using the worker; a return with `work_stopped` ends the wait", handover.job_id)
    };
    let reason = state_reasons::need(&NeedKind::HandoverWaiting).to_owned();
    Some(v1::CleaningWait { reason, detail, handover: Some(handover) })
}

/// Describes the return of the lease with this epoch, if it waits for an entered job to exit.
pub fn deferred_return_to_proto(state: &State, id: &WorkerId, epoch: Token) -> Option<v1::Return> {
    let lease = state.worker(id).filter(|worker| worker.has_deferred_return(epoch))?.lease()?;
    let detail = format!("job {0} is still running under `remuda enter`; `remuda stop {0}` ends it", lease.job);
    Some(v1::Return {
        name: name::return_name(id, epoch),
        worker: name::worker_name(id),
        job_id: lease.job.to_string(),
        epoch: epoch.0,
        cause: "RETURNED".to_owned(),
        waiting: Some(v1::CleaningWait { reason: crate::JOB_RUNNING.to_owned(), detail, handover: None }),
        ..Default::default()
    })
}

fn return_result_to_proto(result: &ReturnResult) -> (v1::r#return::Result, String) {
    use v1::r#return::Result;
    match result {
        ReturnResult::Clean | ReturnResult::Diverted(TargetState::Ready) => (Result::Accepted, String::new()),
        ReturnResult::Spent => (Result::Retired, "SPENT".to_owned()),
        ReturnResult::NotReused => (Result::Retired, "DO_NOT_REUSE".to_owned()),
        ReturnResult::Diverted(TargetState::Retired) => (Result::Retired, "OPERATOR".to_owned()),
        ReturnResult::Diverted(TargetState::Maintenance) => (Result::Maintenance, "OPERATOR".to_owned()),
        ReturnResult::Diverted(TargetState::Held) => (Result::Maintenance, "HELD".to_owned()),
        ReturnResult::Failed(reason) => (Result::Maintenance, maintenance_reason_to_proto(reason).0),
        ReturnResult::Lost => (Result::Lost, "LOST".to_owned()),
    }
}

/// Collects the diagnostic text of the steps and probes that failed in the last cleaning run for which the agent sent a
/// report.
fn failure_evidence(runs: &[RunRow]) -> String {
    let receipt = runs.iter().rev().find_map(|run| run.report.as_ref()).map(|report| &report.receipt);
    let failed_steps = receipt.iter().flat_map(|receipt| receipt.steps.iter().filter(|step| !step.observed));
    let checks = receipt.iter().flat_map(|receipt| receipt.checks.iter().filter(|check| !check.passed()));

    // Leave out skipped steps and probes, because they did not cause the failure. The receipt still lists them.
    let failed_steps = failed_steps.filter(|step| step.outcome != StepOutcome::Skipped);
    let checks = checks.filter(|check| check.outcome != CheckOutcome::Skipped);
    let lines = failed_steps.map(|step| state_reasons::with(&step.name, &step.evidence.0));
    let lines = lines.chain(checks.map(|check| state_reasons::with(&check.name, &check.evidence.0)));
    let evidence = remuda_registry::plan::Evidence::new(lines.collect::<Vec<_>>().join("\n")).0;

    let unsupported = Verdict::Unclean(MaintenanceReason::CleaningFailed { step: OUTSIDE_PROCESSES_STEP.into() });
    let lacks_step = evidence.is_empty() && runs.last().is_some_and(|run| run.verdict == unsupported);
    if lacks_step { OUTSIDE_PROCESSES_UNSUPPORTED.to_owned() } else { evidence }
}

/// Lists a return's steps, each with its time since the return began.
fn build_return_timeline(parts: ReturnParts<'_>) -> Vec<(Millis, v1::ReturnStep)> {
    let row = parts.row;
    let step = |name: &str, run: u64, attempt: u32, at: &Moment, detail: String| {
        let name = name.to_owned();
        let step = v1::ReturnStep { name, run, attempt, revision: at.revision.0, term: at.term, after: None, detail };
        (at.since(row.began), step)
    };
    let none = String::new;

    let mut steps = vec![step("BEGUN", row.return_id.0, 1, &row.began, upper_snake_case(&row.cause.to_string()))];
    for run in parts.runs {
        let number = run.run.0;
        steps.extend(run.queued.iter().map(|at| step("QUEUED", number, run.attempt, at, none())));
        steps.extend(run.started.iter().map(|at| step("STARTED", number, run.attempt, at, none())));
        let (name, detail) = describe_cleaning_verdict(&run.verdict);
        steps.push(step(name, number, run.attempt, &run.closed, detail));
    }

    if let Some(open) = parts.open.filter(|open| open.return_id == row.return_id && row.end.is_none()) {
        let number = open.run.0;
        steps.extend(open.queued.iter().map(|at| step("QUEUED", number, open.attempt, at, none())));
        steps.extend(open.started.iter().map(|at| step("STARTED", number, open.attempt, at, none())));
    }

    let (run, attempt) = parts.runs.last().map_or((row.return_id.0, 1), |run| (run.run.0, run.attempt));
    if let Some(end) = &row.end {
        let (result, reason) = return_result_to_proto(&end.result);
        let name = match result {
            v1::r#return::Result::Accepted => "READY",
            v1::r#return::Result::Retired => "RETIRED",
            v1::r#return::Result::Maintenance => "MAINTENANCE",
            v1::r#return::Result::Lost | v1::r#return::Result::Unspecified => "LOST",
        };
        steps.push(step(name, run, attempt, &end.ended, reason));
        if let Some((revision, term)) = parts.admitted {
            let at = Moment { revision, term, ..end.ended };
            steps.push(step("AVAILABLE", run, attempt, &at, none()));
        }
    }
    steps
}

/// Converts the result of one attempt to clean a worker to the name and detail text of a timeline entry, such as
/// `("REPORTED", "CLEAN")`.
fn describe_cleaning_verdict(verdict: &Verdict) -> (&'static str, String) {
    match verdict {
        Verdict::Clean => ("REPORTED", "CLEAN".to_owned()),
        Verdict::Stopped => ("REPORTED", "STOPPED".to_owned()),
        Verdict::Unclean(reason) | Verdict::Unhealthy(reason) => ("REPORTED", maintenance_reason_to_proto(reason).0),
        Verdict::TimedOut => ("TIMED_OUT", String::new()),
        Verdict::Replaced => ("REPLACED", String::new()),
        Verdict::Lost => ("LOST", String::new()),
        Verdict::Overtaken => ("OVERTAKEN", String::new()),
    }
}
