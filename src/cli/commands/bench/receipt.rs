//! Builds the cleaning receipts that simulated agents report.
//!
//! A receipt lists every step and probe of the plan as successful on the first try, along with real measurements of the
//! host that runs the simulation. The registry validates it like any other receipt.

use std::time::Duration;

use remuda_wire::v1;

/// Builds the receipt that an agent would send after completing every step of the cleaning `plan` successfully.
pub(super) fn successful_receipt(
    plan: &v1::CleaningPlan,
    measures: v1::Measures,
    took: Duration,
) -> v1::CleaningReceipt {
    let step = |step: &v1::Step| v1::StepResult {
        name: step.name.clone(),
        outcome: v1::step_result::Outcome::Done.into(),
        observed: true,
        tries: 1,
        took: Some(prost_types::Duration::default()),
        evidence: "simulated".to_owned(),
        ..Default::default()
    };

    let probe = |probe: &v1::Probe| v1::ProbeResult {
        name: probe.name.clone(),
        passed: true,
        outcome: v1::probe_result::Outcome::Passed.into(),
        took: Some(prost_types::Duration::default()),
        detail: "simulated".to_owned(),
    };

    v1::CleaningReceipt {
        version: 1,
        generation: plan.generation,
        steps: plan.steps.iter().map(step).collect(),
        measures: Some(measures),
        probes: plan.probes.iter().map(probe).collect(),
        took: took.try_into().ok(),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn receipt_covers_the_plan_and_is_marked_simulated() {
        let step = |name: &str| v1::Step { name: name.into(), ..Default::default() };
        let plan = v1::CleaningPlan {
            generation: 7,
            steps: vec![step("stop"), step("files")],
            probes: vec![v1::Probe { name: "p".into(), ..Default::default() }],
            ..Default::default()
        };
        let receipt = successful_receipt(&plan, v1::Measures::default(), Duration::from_millis(3));
        let names: Vec<_> = receipt.steps.iter().map(|step| step.name.as_str()).collect();
        assert_eq!((names, receipt.generation), (vec!["stop", "files"], 7));
        assert!(receipt.steps.iter().all(|step| step.observed && step.evidence == "simulated"), "{receipt:?}");
        assert!(receipt.probes.len() == 1 && receipt.probes[0].passed, "{receipt:?}");
    }
}
