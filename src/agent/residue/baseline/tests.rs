//! Tests which leftovers count as residue.

use remuda_wire::v1::Step;

use super::*;
use crate::host::fixtures::TestHost;

fn plan(kinds: &[Kind]) -> CleaningPlan {
    let step = |kind: &Kind| Step { kind: (*kind).into(), ..Step::default() };
    CleaningPlan { steps: kinds.iter().map(step).collect(), ..CleaningPlan::default() }
}

#[test]
fn residue_counts_only_if_a_plan_step_covers_it() {
    let before = pristine_baseline();
    let mut now = before.clone();
    now.processes.insert("sleep(7) by mark".to_owned());
    now.mounted.insert("/w/m".to_owned(), 1);
    now.folders.insert("leases".to_owned(), BTreeSet::from(["7".to_owned()]));
    now.folders.insert("/cache".to_owned(), BTreeSet::from(["warm".to_owned()]));
    let count = |kinds: &[Kind]| now.beyond(&before, PlanCoverage::by(&plan(kinds))).count;
    assert_eq!(count(&[Kind::Stop]), 0);
    assert_eq!(count(&[Kind::Strays]), 1);
    assert_eq!(count(&[Kind::Strays, Kind::Mounts, Kind::Files, Kind::Temp]), 4);
    assert_eq!(count(&[Kind::Strays, Kind::Mounts, Kind::Files, Kind::Temp, Kind::Hook]), 3);
    let mut given = before.clone();
    given.mounted.insert("/cache/warm/nfs".to_owned(), 1);
    assert_eq!(
        now.beyond(&given, PlanCoverage::by(&plan(&[Kind::Temp]))).count,
        0,
        "the parent directories of a mount must not count"
    );
    assert_eq!(now.beyond(&now, PlanCoverage::by(&plan(&[Kind::Strays, Kind::Files]))), Residue::default());
}

#[test]
fn records_earlier_oom_kills_even_with_a_dedicated_user() {
    let bench = TestHost::in_traversable_directory(&["cgroup"]);
    update_baseline_before_job(&bench.roots, &[]).unwrap();
    assert!(bench.roots.host().state().join("oom/ci.w-1.json").is_file(), "for user {:?}", bench.roots.uid());
}
