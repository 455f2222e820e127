//! Decides what a run must cover to be valid. The requirements are stored in `test.json`, where the checkers read them.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Result;

use crate::history::store::Test;
use crate::plan::faults::Fault;
use crate::plan::options::{Options, StoredOptions};
use crate::plan::scenarios::Criterion;
use crate::plan::schedule::PlannedFault;
use crate::plan::scripts::Script;

/// The minimum activity that a run needs in order to be called valid.
mod minimums {
    /// The minimum number of successes of each kind of call.
    pub(super) const OK: u64 = 500;
    /// The minimum number of calls.
    pub(super) const CALLS: u64 = 20_000;
    /// The minimum number of acknowledged changes.
    pub(super) const CHANGES: u64 = 8_000;
    /// The minimum number of leader changes.
    pub(super) const FAILOVERS: u64 = 6;
    /// The fraction of these minimums that other runs need per scheduled minute, capped at the full amount. It is low
    /// because some families leave the cluster leaderless half of the time.
    pub(super) const PER_MINUTE: f64 = 0.2;
    /// How many of every ten faults of one kind must have a measured effect. At least one always must.
    pub(super) const EFFECTIVE: u64 = 9;
    /// A run other than the quick one must exercise the acceptance criteria if its schedule lasts this many
    /// milliseconds. Unlike the quick run, it cannot continue until it has done so.
    pub(super) const CRITERIA_FROM_MS: u64 = 300_000;
}

/// Computes the minimums that the run must reach to be valid.
pub(super) fn required(options: &Options, remuda: &Path) -> Result<Test> {
    let mut planned: BTreeMap<Fault, u64> = BTreeMap::new();
    for PlannedFault { fault, .. } in &options.schedule {
        *planned.entry(*fault).or_default() += 1;
    }
    // Require only one effect from a fault that may lose a replica, because later ones may have to be skipped.
    let shown =
        |fault: Fault, n: u64| if fault.may_lose_a_replica() { 1 } else { (n * minimums::EFFECTIVE / 10).max(1) };

    let millis: u64 = options.schedule.iter().map(|planned| planned.lasts + planned.quiet).sum();
    let share = if options.full { (millis as f64 / 60_000.0 * minimums::PER_MINUTE).min(1.0) } else { 1.0 };
    let least = |floor: u64| options.minimum_calls.then_some((floor as f64 * share) as u64);

    let deposing = options.schedule.iter().filter(|planned| planned.fault.forces_failover()).count() as u64;
    let failovers = if options.full { deposing * minimums::EFFECTIVE / 10 } else { deposing }.min(minimums::FAILOVERS);
    let requires_criteria = options.has_scenarios() && (!options.full || millis >= minimums::CRITERIA_FROM_MS);
    let is_required = |criterion: &Criterion| {
        requires_criteria && (*criterion != Criterion::AtomicUpdate || failovers == minimums::FAILOVERS)
    };

    Ok(Test {
        name: options.name.clone(),
        seed: options.seed,
        replicas: options.replicas,
        required_ok: ["acquire", "renew", "return", "read"]
            .map(|f| (f.to_owned(), least(minimums::OK).unwrap_or(1)))
            .into(),
        required_calls: least(minimums::CALLS).unwrap_or(0),
        required_changes: least(minimums::CHANGES).unwrap_or(0),
        required_faults: planned.into_iter().map(|(fault, n)| (fault.name(), shown(fault, n))).collect(),
        required_failovers: failovers,
        required_criteria: Criterion::all().filter(is_required).map(|criterion| (criterion, 1)).collect(),
        required_scripts: Script::all().filter(|_| !options.full).collect(),
        options: serde_json::to_value(StoredOptions::new(options, remuda))?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::faults::QUICK_FAULTS;
    use crate::plan::options::Workload;
    use crate::plan::schedule::schedule;
    use crate::plan::seed::Seed;

    fn quick_run(faults: &[Fault], minimum_calls: bool) -> Test {
        let options = Options {
            name: "quick".into(),
            full: false,
            extends: true,
            minimum_calls,
            seed: 1,
            remuda: None,
            earlier: None,
            store: "store".into(),
            schedule: schedule(Seed(1), 1_000, faults, true),
            clients: 40,
            replicas: 3,
            workload: Workload::Mixed,
        };
        required(&options, Path::new("remuda")).unwrap()
    }

    #[test]
    fn a_quick_run_needs_one_of_everything() {
        let test = quick_run(&QUICK_FAULTS, false);
        assert_eq!((test.required_calls, test.required_changes, test.required_failovers), (0, 0, 6));
        assert!(test.required_ok.into_values().eq([1; 4]));
        assert!(test.required_faults.into_values().eq([1; 12]));
        assert!(test.required_criteria.into_iter().eq(Criterion::all().map(|criterion| (criterion, 1))));
        assert!(test.required_scripts.into_iter().eq(Script::all()));
    }

    #[test]
    fn minimum_calls_adds_only_the_call_counts() {
        let mut expected = Test { required_calls: 20_000, required_changes: 8_000, ..quick_run(&QUICK_FAULTS, false) };
        expected.required_ok.values_mut().for_each(|minimum| *minimum = 500);
        assert_eq!(quick_run(&QUICK_FAULTS, true), expected);
    }

    #[test]
    fn a_shrunk_schedule_needs_only_the_failovers_that_it_causes() {
        let test = quick_run(&[Fault::KillAgent], false);
        assert_eq!(test.required_failovers, 0);
        assert!(!test.required_criteria.contains_key(&Criterion::AtomicUpdate));
    }
}
