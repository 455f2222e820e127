//! Evaluates a cleaning receipt to decide whether a worker is clean and healthy.
//!
//! A receipt is clean if it reports an observed post-condition for every step that the run's frozen plan required. It
//! is healthy if every probe that is not suspended passed and every measurement meets the frozen thresholds. See
//! [`crate::model::health`] for thresholds that the worker missed earlier. A stop-only run needs only its stop steps.
//!
//! # Invariants
//!
//! * A missing step, probe or measurement counts as failed, unless the [`ReceiptSource`] does not provide it.
//! * A worker with the verdict `Clean` missed no threshold.

use std::borrow::Cow;

use crate::limits;
use crate::model::failure_policy::{Breakers, Culprit, MissedThresholds, is_suspended};
use crate::model::health::{HealthAssessment, Measures, MissedMeasurement};
use crate::model::plan::{
    CALLBACK_CHECK, CheckOutcome, EncodedReceipt, Evidence, FOLDERS_CHECK, ISOLATION_CHECK, OUTSIDE_PROCESSES_STEP,
    OUTSIDE_PROCESSES_UNSUPPORTED, PlanStep, ReceiptView, StepKind, StepOutcome, StepView,
};
use crate::model::pool::PoolSpec;
use crate::model::worker::{Cause, MaintenanceReason, StopOnly, Verdict};
use crate::store::row::encode;

/// The result of evaluating a cleaning receipt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ReceiptEvaluation {
    pub(super) verdict: Verdict,
    /// The evidence from the step, probe or measurement that decided the verdict.
    pub(super) evidence: Option<Evidence>,
    /// The health probe or cleaning step that caused the failure, if any.
    pub(super) culprit: Option<Culprit>,
    /// The health thresholds that the worker has missed. It must pass them by the pool's recovery margin to count as
    /// healthy again.
    pub(super) missed: MissedThresholds,
    /// Whether the worker is only unclean because outside processes still use its directories, which is no failure.
    pub(super) is_wait: bool,
}

/// The settings and run details against which a cleaning receipt is evaluated.
#[derive(Clone, Copy)]
pub(super) struct ReceiptCriteria<'a> {
    /// The pool settings as they were when the cleaning run was assigned.
    pub(super) spec: &'a PoolSpec,
    /// The version number of the pool settings in `spec`.
    pub(super) generation: u64,
    /// The reason why the cleaning run only stops the job and skips the other steps, or `None` for a full run.
    pub(super) stop_only: Option<StopOnly>,
    /// Whether the run has no steps, and only repeats the health check.
    pub(super) only_checks: bool,
    /// The cleaning run's attempt number, starting at 1.
    pub(super) attempt: u32,
    /// The reason why the worker is being cleaned.
    pub(super) cause: Cause,
    /// The pool's circuit breakers, which say which health probes are suspended.
    pub(super) breakers: &'a Breakers,
    /// The health thresholds that the worker missed in earlier cleaning runs.
    pub(super) missed: MissedThresholds,
    /// The kind of agent that wrote the receipt.
    pub(super) source: ReceiptSource,
    /// The cluster's feature level.
    pub(super) feature_level: u32,
}

/// The kind of agent that wrote a receipt, which decides what the receipt must contain.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReceiptSource {
    /// The worker's jobs run on the agent's host, so the host's health measurements apply to the worker.
    Host,
    /// The agent only leases out an external resource, such as a database, so the health measurements of its host are
    /// ignored.
    LeaseOnlyAgent,
    /// A user-written agent that only leases out external resources. It performs no built-in cleaning steps, and may
    /// report steps and probes of its own.
    CustomAgent,
}

/// Evaluates a cleaning receipt against `criteria` and returns the verdict with its evidence.
pub(super) fn evaluate_receipt(receipt: &ReceiptView<'_>, criteria: ReceiptCriteria<'_>) -> ReceiptEvaluation {
    let good =
        |verdict| ReceiptEvaluation { verdict, evidence: None, culprit: None, missed: criteria.missed, is_wait: false };
    // Skip the health checks of an unclean worker, since they do not show the state that the next job would find.
    let unclean = outside_processes(receipt, criteria).or_else(|| evaluate_cleaning_steps(receipt, criteria));
    if let Some(unclean) = unclean.or_else(|| failed_custom_step(receipt, criteria)) {
        return unclean;
    }
    if criteria.stop_only.is_some() {
        return good(Verdict::Stopped);
    }

    let HealthAssessment { first, missed } = if criteria.source == ReceiptSource::Host {
        criteria.spec.thresholds.assess_health(&receipt.measures, criteria.missed)
    } else {
        HealthAssessment { first: None, missed: MissedThresholds::default() }
    };
    let checks_folders = criteria.source == ReceiptSource::Host && criteria.feature_level >= limits::IDLE_HEALTH_LEVEL;
    let checks_isolation = criteria.feature_level >= limits::ISOLATION_LEVEL;
    let unhealthy = failed_probe(receipt, criteria)
        .or_else(|| failed_agent_check(receipt, criteria, FOLDERS_CHECK).filter(|_| checks_folders))
        .or_else(|| failed_agent_check(receipt, criteria, ISOLATION_CHECK).filter(|_| checks_isolation))
        .or_else(|| first.map(|miss| threshold_failure(miss, criteria)))
        .or_else(|| failed_callback(receipt, criteria));
    ReceiptEvaluation { missed, ..unhealthy.unwrap_or_else(|| good(Verdict::Clean)) }
}

/// Returns a failing evaluation if the pool waits for outside processes, and the agent has found some or has not
/// looked. A user-written agent does not know the pool's directories, so it is exempt.
fn outside_processes(receipt: &ReceiptView<'_>, criteria: ReceiptCriteria<'_>) -> Option<ReceiptEvaluation> {
    let is_wait = criteria.feature_level >= limits::PROCESS_WAIT_LEVEL;
    let has_folders = !criteria.spec.plan.folders.is_empty();
    let pool_waits = criteria.spec.waits_for_processes(criteria.feature_level) && (has_folders || is_wait);
    let is_exempt =
        criteria.stop_only.is_some() || criteria.only_checks || criteria.source == ReceiptSource::CustomAgent;
    if !pool_waits || is_exempt {
        return None;
    }

    let failed_step = || MaintenanceReason::CleaningFailed { step: OUTSIDE_PROCESSES_STEP.into() };
    let (reason, evidence) = match receipt.steps.iter().find(|step| step.name == OUTSIDE_PROCESSES_STEP) {
        Some(step) if step.left > 0 => (MaintenanceReason::LeftoverProcesses, step.evidence),
        Some(step) if !step.observed => (failed_step(), step.evidence),
        Some(_) => return None,
        // The agent does not look after an earlier step has failed.
        None if !has_folders || evaluate_cleaning_steps(receipt, criteria).is_some() => return None,
        None => (failed_step(), OUTSIDE_PROCESSES_UNSUPPORTED),
    };

    let evidence = Some(Evidence(evidence.to_owned()));
    let is_wait = is_wait && reason == MaintenanceReason::LeftoverProcesses;
    Some(ReceiptEvaluation {
        verdict: Verdict::Unclean(reason),
        evidence,
        culprit: None,
        missed: criteria.missed,
        is_wait,
    })
}

/// Returns a failing evaluation for the first required cleaning step whose post-condition the agent did not observe, or
/// `None` if it observed all of them.
fn evaluate_cleaning_steps(receipt: &ReceiptView<'_>, criteria: ReceiptCriteria<'_>) -> Option<ReceiptEvaluation> {
    if receipt.generation != criteria.generation {
        let verdict = Verdict::Unclean(MaintenanceReason::CleaningFailed { step: "plan".into() });
        return Some(ReceiptEvaluation {
            verdict,
            evidence: None,
            culprit: None,
            missed: criteria.missed,
            is_wait: false,
        });
    }

    let is_custom = criteria.source == ReceiptSource::CustomAgent;
    let is_skipped = |step: &PlanStep| match step.kind {
        _ if criteria.only_checks => true,
        StepKind::Stop => is_custom,
        StepKind::Hook | StepKind::Reset => criteria.stop_only.is_some(),
        _ => is_custom || criteria.stop_only.is_some(),
    };
    let required = criteria
        .spec
        .plan
        .steps
        .iter()
        .filter(|step| step.is_for(criteria.attempt, criteria.cause) && !is_skipped(step));

    // Fast path: if no step failed, each only has to be present, and most receipts list them in plan order.
    let all_good = !receipt.steps.iter().any(step_failed);
    let mut next = receipt.steps.iter();
    for step in required {
        if all_good && next.next().is_some_and(|seen| *seen.name == *step.name) {
            continue;
        }
        // If the receipt lists a step twice, the worse result counts.
        let mut named = receipt.steps.iter().filter(|seen| *seen.name == *step.name);
        let first = named.clone().next();
        let seen = named.find(|seen| step_failed(seen)).or(first);
        if seen.is_none_or(step_failed) {
            let evidence = seen.map(|seen| Evidence(seen.evidence.to_owned()));
            let culprit = Some(Culprit::Step(step.name.clone()));
            let verdict = Verdict::Unclean(maintenance_reason_for_step(step));
            return Some(ReceiptEvaluation { verdict, evidence, culprit, missed: criteria.missed, is_wait: false });
        }
    }
    None
}

/// Returns a failing evaluation if the cleaning report comes from a user-written agent and any step in it failed or was
/// not done. This includes steps that the agent added to those of the pool.
fn failed_custom_step(receipt: &ReceiptView<'_>, criteria: ReceiptCriteria<'_>) -> Option<ReceiptEvaluation> {
    if criteria.source != ReceiptSource::CustomAgent {
        return None;
    }

    let is_done = |step: &StepView<'_>| matches!(step.outcome, StepOutcome::Done | StepOutcome::DoneWithRoot(_));
    let failed = receipt.steps.iter().find(|step| step_failed(step) || !is_done(step))?;
    Some(ReceiptEvaluation {
        verdict: Verdict::Unclean(MaintenanceReason::CleaningFailed { step: failed.name.into() }),
        evidence: Some(Evidence(failed.evidence.to_owned())),
        culprit: None,
        missed: criteria.missed,
        is_wait: false,
    })
}

/// Returns `true` if a cleaning step failed: the agent could not confirm that the step had its intended effect, or it
/// still found leftovers of the job.
fn step_failed(seen: &StepView<'_>) -> bool {
    !seen.observed || seen.left > 0
}

/// Returns a failing evaluation for the first health probe that did not pass according to the agent's cleaning report.
/// This covers the pool's probes, followed by any that a user-written agent added. Suspended probes are ignored.
fn failed_probe(receipt: &ReceiptView<'_>, criteria: ReceiptCriteria<'_>) -> Option<ReceiptEvaluation> {
    let planned = criteria.spec.plan.probes.iter().map(|probe| (probe.name.clone(), true));
    let custom = receipt.checks.iter().filter(|_| criteria.source == ReceiptSource::CustomAgent);
    let probes = planned.chain(custom.map(|check| (check.name.into(), false)));

    probes.filter(|(name, _)| !is_suspended(criteria.breakers, name)).find_map(|(name, is_planned)| {
        let mut named = receipt.checks.iter().filter(|seen| *seen.name == *name);
        let first = named.clone().next();
        let seen = named.find(|seen| seen.outcome != CheckOutcome::Passed).or(first);

        // Only the pool's own probes have circuit breakers.
        let culprit = is_planned.then(|| Culprit::Probe(name.clone()));
        let reason = match seen.map(|seen| seen.outcome) {
            Some(CheckOutcome::Passed) => return None,
            Some(CheckOutcome::Unknown) => MaintenanceReason::ProbeUnknown { name },
            Some(CheckOutcome::Failed | CheckOutcome::TimedOut | CheckOutcome::Skipped) | None => {
                MaintenanceReason::ProbeFailed { name }
            }
        };
        let evidence = seen.map(|seen| Evidence(seen.evidence.to_owned()));
        Some(ReceiptEvaluation {
            verdict: Verdict::Unhealthy(reason),
            evidence,
            culprit,
            missed: criteria.missed,
            is_wait: false,
        })
    })
}

/// Returns a failing evaluation if the agent has added a failed check with this name to the receipt.
fn failed_agent_check(
    receipt: &ReceiptView<'_>,
    criteria: ReceiptCriteria<'_>,
    name: &str,
) -> Option<ReceiptEvaluation> {
    let failed = receipt.checks.iter().find(|it| it.name == name && it.outcome == CheckOutcome::Failed);
    failed.map(|failed| ReceiptEvaluation {
        verdict: Verdict::Unhealthy(MaintenanceReason::ProbeFailed { name: name.into() }),
        evidence: Some(Evidence(failed.evidence.to_owned())),
        culprit: None,
        missed: criteria.missed,
        is_wait: false,
    })
}

/// Returns a failing evaluation if the agent reports that it cannot call back.
fn failed_callback(receipt: &ReceiptView<'_>, criteria: ReceiptCriteria<'_>) -> Option<ReceiptEvaluation> {
    // A pool may have a probe of the same name, which is evaluated like any other.
    let is_pools_probe = || criteria.spec.plan.probes.iter().any(|probe| *probe.name == *CALLBACK_CHECK);
    let failed = receipt.checks.iter().find(|it| it.name == CALLBACK_CHECK && it.outcome == CheckOutcome::Failed)?;
    if criteria.feature_level < limits::MISSED_JOBS_LEVEL || is_pools_probe() {
        return None;
    }

    Some(ReceiptEvaluation {
        verdict: Verdict::Unhealthy(MaintenanceReason::CallbackFailed),
        evidence: Some(Evidence(failed.evidence.to_owned())),
        culprit: None,
        missed: criteria.missed,
        is_wait: false,
    })
}

/// Returns the reason with which a worker goes to Maintenance when this cleaning step fails.
fn maintenance_reason_for_step(step: &PlanStep) -> MaintenanceReason {
    match &step.kind {
        StepKind::Stop | StepKind::Strays => MaintenanceReason::LeftoverProcesses,
        StepKind::Mounts => MaintenanceReason::LeftoverMounts,
        StepKind::Files | StepKind::Temp => MaintenanceReason::LeftoverFiles,
        StepKind::Hook
        | StepKind::Baseline
        | StepKind::Other(_)
        | StepKind::Ipc
        | StepKind::Sockets
        | StepKind::Root
        | StepKind::Reset => MaintenanceReason::CleaningFailed { step: step.name.clone() },
    }
}

/// Builds the result for a worker that missed a health threshold.
fn threshold_failure(miss: MissedMeasurement, criteria: ReceiptCriteria<'_>) -> ReceiptEvaluation {
    let verdict = if miss.unmeasured {
        Verdict::Unclean(MaintenanceReason::CleaningFailed { step: "measures".into() })
    } else {
        Verdict::Unhealthy(miss.measure.reason())
    };
    ReceiptEvaluation {
        verdict,
        evidence: Some(Evidence::new(miss.description)),
        culprit: None,
        missed: criteria.missed,
        is_wait: false,
    }
}

/// Returns the cleaning receipt's bytes for storage, with each evidence text truncated to the size limit. Measurements
/// that do not describe the worker are left out.
pub(super) fn receipt_for_storage(receipt: &EncodedReceipt, source: ReceiptSource) -> Cow<'_, [u8]> {
    let whole = receipt.bytes();
    if whole.len() < limits::EVIDENCE_BYTES_MAX && source == ReceiptSource::Host {
        // The whole receipt is below the limit, so each of its texts is too.
        return whole.into();
    }

    let mut receipt = receipt.decode();
    if source != ReceiptSource::Host {
        receipt.measures = Measures::default();
    }

    let texts = receipt.steps.iter_mut().map(|step| &mut step.evidence);
    for text in texts.chain(receipt.checks.iter_mut().map(|check| &mut check.evidence)) {
        *text = Evidence::new(std::mem::take(&mut text.0));
    }
    encode(&receipt).split_off(1).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::plan::{CheckReceipt, Receipt, StepReceipt};
    use crate::time::Millis;

    fn passing_receipt(spec: &PoolSpec) -> Receipt {
        let step = |step: &PlanStep| StepReceipt {
            name: step.name.clone(),
            outcome: StepOutcome::Done,
            observed: true,
            tries: 1,
            took: Millis(1),
            removed: 0,
            left: 0,
            evidence: Evidence::default(),
        };
        let measures = Measures {
            disk_free_bytes: Some(1 << 40),
            disk_free_permille: Some(500),
            inodes_free_permille: Some(500),
            memory_available_bytes: Some(1 << 33),
            read_only: Some(0),
            ..Measures::default()
        };

        Receipt {
            generation: 1,
            steps: spec.plan.steps.iter().map(step).collect(),
            measures,
            checks: vec![],
            shared_residue: false,
            missing_capabilities: vec![],
            declared: None,
            took: Millis(9),
        }
    }

    const NO_BREAKERS: &Breakers = &Breakers::new();

    /// Returns the criteria for the first cleaning run after a return.
    fn criteria(spec: &PoolSpec) -> ReceiptCriteria<'_> {
        let stop_only = None;
        let cause = Cause::Returned;
        let missed = MissedThresholds::default();
        ReceiptCriteria {
            spec,
            generation: 1,
            stop_only,
            only_checks: false,
            attempt: 1,
            cause,
            breakers: NO_BREAKERS,
            missed,
            source: ReceiptSource::Host,
            feature_level: limits::FEATURE_LEVEL,
        }
    }

    fn verdict(receipt: &Receipt, generation: u64, spec: &PoolSpec, stop_only: Option<StopOnly>) -> Verdict {
        evaluate_receipt(
            EncodedReceipt::from(receipt.clone()).view(),
            ReceiptCriteria { generation, stop_only, ..criteria(spec) },
        )
        .verdict
    }

    #[test]
    fn unobserved_step_makes_receipt_unclean() {
        let spec = PoolSpec::default();
        assert_eq!(verdict(&passing_receipt(&spec), 1, &spec, None), Verdict::Clean);
        for place in 0..spec.plan.steps.len() {
            let mut receipt = passing_receipt(&spec);
            receipt.steps[place].observed = false;
            assert!(matches!(verdict(&receipt, 1, &spec, None), Verdict::Unclean(_)));
            receipt.steps.remove(place);
            assert!(matches!(verdict(&receipt, 1, &spec, None), Verdict::Unclean(_)));
        }
        assert!(matches!(verdict(&passing_receipt(&spec), 2, &spec, None), Verdict::Unclean(_)));
    }

    #[test]
    fn missing_and_bad_measures_are_not_healthy() {
        let spec = PoolSpec::default();
        let mut receipt = passing_receipt(&spec);
        receipt.measures.memory_available_bytes = Some(1);
        assert_eq!(verdict(&receipt, 1, &spec, None), Verdict::Unhealthy(MaintenanceReason::MemoryLow));
        receipt.measures.memory_available_bytes = None;
        assert!(matches!(verdict(&receipt, 1, &spec, None), Verdict::Unclean(_)));
        assert_eq!(verdict(&receipt, 1, &spec, Some(StopOnly::Broken)), Verdict::Stopped);
    }

    #[test]
    fn probe_must_pass_unless_suspended() {
        let mut spec = PoolSpec::default();
        let exec = crate::model::plan::ProbeAction::Exec { command: vec!["fit".into()], plugin: true };
        spec.plan.probes.push(crate::model::plan::Probe {
            name: "fit".into(),
            action: exec,
            initial_delay: Millis(0),
            period: Millis(1),
            timeout: Millis(1),
            success_threshold: 1,
            failure_threshold: 1,
        });

        let mut receipt = passing_receipt(&spec);
        let name = std::sync::Arc::from("fit");
        let failed = Verdict::Unhealthy(MaintenanceReason::ProbeFailed { name: std::sync::Arc::clone(&name) });
        let unknown = Verdict::Unhealthy(MaintenanceReason::ProbeUnknown { name: std::sync::Arc::clone(&name) });
        assert_eq!(verdict(&receipt, 1, &spec, None), failed, "a probe that is missing from the receipt must fail");

        for (outcome, expected) in [
            (CheckOutcome::Passed, Verdict::Clean),
            (CheckOutcome::Failed, failed.clone()),
            (CheckOutcome::Unknown, unknown),
            (CheckOutcome::TimedOut, failed.clone()),
            (CheckOutcome::Skipped, failed),
        ] {
            let name = std::sync::Arc::clone(&name);
            let evidence = Evidence::new("said so");
            receipt.checks = vec![CheckReceipt { name, outcome, took: Millis(1), evidence: evidence.clone() }];
            let evaluation = evaluate_receipt(EncodedReceipt::from(receipt.clone()).view(), criteria(&spec));
            assert_eq!(evaluation.verdict, expected, "{outcome:?}");
            assert_eq!(evaluation.evidence, (outcome != CheckOutcome::Passed).then_some(evidence));
            assert_eq!(evaluation.culprit.is_some(), outcome != CheckOutcome::Passed);

            let open_since = Some(crate::time::LogTime(1));
            let breaker = crate::model::failure_policy::Breaker { open_since, counts_from: crate::time::LogTime(0) };
            let breakers = &Breakers::from([(Culprit::Probe("fit".into()), breaker)]);
            assert_eq!(
                evaluate_receipt(
                    EncodedReceipt::from(receipt.clone()).view(),
                    ReceiptCriteria { breakers, ..criteria(&spec) }
                )
                .verdict,
                Verdict::Clean,
                "a suspended probe must be ignored"
            );
        }
    }

    #[test]
    fn escalation_step_is_required_from_its_attempt_on() {
        let mut spec = PoolSpec::default();
        let last = spec.plan.steps.len() - 1;
        spec.plan.steps[last].from_attempt = 2;
        let mut gentle = passing_receipt(&spec);
        gentle.steps.remove(last);
        let evaluate = |attempt, cause| {
            evaluate_receipt(
                EncodedReceipt::from(gentle.clone()).view(),
                ReceiptCriteria { attempt, cause, ..criteria(&spec) },
            )
            .verdict
        };
        assert_eq!(evaluate(1, Cause::Returned), Verdict::Clean);
        assert!(matches!(evaluate(2, Cause::Returned), Verdict::Unclean(_)));
        assert!(
            matches!(evaluate(1, Cause::Retry), Verdict::Unclean(_)),
            "a retry must run all steps on its first attempt"
        );
    }

    #[test]
    fn missed_thresholds_persist_across_verdicts() {
        let spec = PoolSpec::default();
        let mut low = passing_receipt(&spec);
        low.measures.disk_free_permille = Some(19);
        let evaluate = |receipt: &Receipt, missed| {
            evaluate_receipt(
                EncodedReceipt::from(receipt.clone()).view(),
                ReceiptCriteria { missed, ..criteria(&spec) },
            )
        };
        let missed = evaluate(&low, MissedThresholds::default()).missed;
        assert!(!missed.is_empty());
        let mut edge = passing_receipt(&spec);
        edge.measures.disk_free_permille = Some(21);
        assert_eq!(evaluate(&edge, missed).verdict, Verdict::Unhealthy(MaintenanceReason::DiskLow));
        assert_eq!(evaluate(&edge, MissedThresholds::default()).verdict, Verdict::Clean);
        edge.steps[0].observed = false;
        assert_eq!(evaluate(&edge, missed).missed, missed, "an unclean worker is not measured");
        assert_eq!(evaluate(&passing_receipt(&spec), missed).missed, MissedThresholds::default());
    }
}
