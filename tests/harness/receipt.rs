//! Builds the receipt of a successful cleaning run for tests, with a helper for making it fail.

use remuda_registry::Millis;
use remuda_registry::plan::{
    CheckOutcome, CheckReceipt, CleaningPlan, Evidence, Measures, OUTSIDE_PROCESSES_STEP, Receipt, StepOutcome,
    StepReceipt,
};

/// Returns the receipt of a run in which every step, probe and measurement passed.
pub fn clean(plan: &CleaningPlan, generation: u64) -> Receipt {
    let step = |name: &std::sync::Arc<str>| StepReceipt {
        name: name.clone(),
        outcome: StepOutcome::Done,
        observed: true,
        tries: 1,
        took: Millis(5),
        removed: 0,
        left: 0,
        evidence: Evidence::default(),
    };
    let check = |name: &std::sync::Arc<str>| CheckReceipt {
        name: name.clone(),
        outcome: CheckOutcome::Passed,
        took: Millis(3),
        evidence: Evidence::default(),
    };

    let search = (!plan.folders.is_empty()).then(|| step(&OUTSIDE_PROCESSES_STEP.into()));
    Receipt {
        generation,
        steps: plan.steps.iter().map(|planned| step(&planned.name)).chain(search).collect(),
        measures: Measures {
            disk_free_bytes: Some(100 << 30),
            disk_free_permille: Some(900),
            inodes_free_permille: Some(900),
            memory_available_bytes: Some(8 << 30),
            cpu_pressure_centipercent: Some(100),
            memory_pressure_centipercent: Some(0),
            io_pressure_centipercent: Some(0),
            runnable_per_cpu_permille: Some(500),
            load1_permille: Some(700),
            clock_skew_ms: Some(2),
            clock_skew_uncertainty_ms: Some(1),
            swap_used_permille: Some(0),
            read_only: Some(0),
            oom_kills_host: Some(0),
            oom_kills_worker: Some(0),
            round_trip_ms: Some(1),
        },
        checks: plan.probes.iter().map(|probe| check(&probe.name)).collect(),
        shared_residue: false,
        missing_capabilities: Vec::new(),
        declared: None,
        took: Millis(30),
    }
}

/// Returns the named step of a receipt, so that a test can make it fail.
pub fn step<'a>(receipt: &'a mut Receipt, name: &str) -> Option<&'a mut StepReceipt> {
    receipt.steps.iter_mut().find(|step| &*step.name == name)
}
