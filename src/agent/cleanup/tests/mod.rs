//! Plans carried out on real dirt, and looked at from outside.

mod around;
mod files;
mod fuzz;
mod later;
mod marker;
mod model;
mod plans;
mod processes;
mod resets;
mod speed;
mod stays;

use std::time::Duration;

use remuda_wire::v1::step::Kind;
use remuda_wire::v1::step_result::Outcome;
use remuda_wire::v1::{BaselineRules, CleaningPlan, CleaningReceipt, Step, StepResult};

use super::*;
use crate::host::Roots;
use crate::host::trial::Bench;

const ALL: [(&str, Kind); 5] = [
    ("stop", Kind::Stop),
    ("strays", Kind::Strays),
    ("mounts", Kind::Mounts),
    ("files", Kind::Files),
    ("temp", Kind::Temp),
];

fn plan(kinds: &[(&str, Kind)]) -> CleaningPlan {
    // Ample: what these tests prove is not how fast a busy machine is.
    let timeout = Some(to_wire(Duration::from_secs(60)));
    let step = |(name, kind): &(&str, Kind)| Step {
        name: (*name).to_owned(),
        kind: (*kind).into(),
        timeout,
        ..Step::default()
    };
    let stop_grace = Some(to_wire(Duration::from_millis(200)));
    CleaningPlan { version: 1, steps: kinds.iter().map(step).collect(), stop_grace, ..CleaningPlan::default() }
}

fn hook(name: &str, script: &str, timeout: Duration) -> Step {
    let command = ["sh", "-c", script].map(str::to_owned).to_vec();
    Step { name: name.to_owned(), kind: Kind::Hook.into(), command, timeout: Some(to_wire(timeout)), ..Step::default() }
}

async fn clean(bench: &Bench, run_token: u64, plan: &CleaningPlan) -> CleaningReceipt {
    let target = Target { roots: bench.roots.clone(), run: run_token, job: "build".to_owned() };
    run(plan, &target, CancellationToken::new()).await.unwrap()
}

/// The same where no file is left for later, however busy the machine is: as in a pool that bounds the growth of its disks.
async fn clean_at_once(bench: &Bench, run_token: u64, plan: &CleaningPlan) -> CleaningReceipt {
    let mut plan = plan.clone();
    plan.steps[0].baseline = Some(BaselineRules { growth_bytes: Some(u64::MAX), ..BaselineRules::default() });
    clean(bench, run_token, &plan).await
}

/// Deletes what was left for later.
fn deleted(bench: &Bench) {
    let control = Control::new(crate::host::trial::NEVER, &CancellationToken::new());
    super::later::delete(bench.roots.host(), &control, |walker| walker).unwrap();
}

/// Every step done and observed; then the worker's folders are looked at, too.
#[track_caller]
fn assert_clean(bench: &Bench, receipt: &CleaningReceipt) {
    for step in &receipt.steps {
        assert!(step.outcome() == Outcome::Done && step.observed && step.left == 0, "{step:#?}");
    }
    deleted(bench);
    for part in ["leases", "tmp", "aside"] {
        let names: Vec<_> = std::fs::read_dir(bench.roots.folder().join(part)).unwrap().collect();
        assert!(names.is_empty(), "{part}: {names:?}");
    }
    assert!(bench.roots.groups().unwrap().is_empty());
}

fn step<'a>(receipt: &'a CleaningReceipt, name: &str) -> &'a StepResult {
    receipt.steps.iter().find(|step| step.name == name).unwrap()
}

/// Carries out a whole plan.
pub(crate) async fn whole_in_a_test(roots: &Roots, token: u64) -> CleaningReceipt {
    whole_with_folders_in_a_test(roots, token, Vec::new()).await
}

/// Carries out a whole plan with these further folders.
pub(crate) async fn whole_with_folders_in_a_test(roots: &Roots, token: u64, folders: Vec<String>) -> CleaningReceipt {
    let target = Target { roots: roots.clone(), run: token, job: "build".to_owned() };
    let plan = CleaningPlan { folders, ..plan(&ALL) };
    let receipt = run(&plan, &target, CancellationToken::new()).await.unwrap();
    // As an agent does after it. What cannot be deleted is the next run's to report.
    let control = Control::new(crate::host::trial::NEVER, &CancellationToken::new());
    let _ = super::later::delete(roots.host(), &control, |walker| walker);
    receipt
}

/// Ends everything of a worker, whatever its token.
pub(crate) fn end_all_in_a_test(roots: &Roots) {
    let scope = crate::processes::Scope { roots: roots.clone(), tokens: 0..=u64::MAX };
    // Where processes come and go without end, as beside other tests, it may take many looks until one proves something.
    let control = Control::new(crate::host::trial::NEVER, &CancellationToken::new());
    let mut tally = crate::processes::Tally::default();
    let ended = crate::processes::stop(&scope, Duration::ZERO, &control, &mut tally)
        .and_then(|()| crate::processes::end_strays(&scope, &control, &mut tally))
        .and_then(|()| unmount::uncover(roots, &control, &mut tally))
        .and_then(|()| unmount::unmount_leftovers(roots, &[], &Default::default(), &control, &mut tally));
    assert!(std::thread::panicking() || ended.is_ok(), "{ended:?}");
}
