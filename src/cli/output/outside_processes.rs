//! Points out the processes that a cleaning has found in a pool's directories, but has not waited for.

use remuda_daemon::escape;
use remuda_wire::v1::step_result::Outcome;
use remuda_wire::{OUTSIDE_PROCESSES_STEP, v1};

use crate::output::formatting::short_name;
use crate::output::streams::print_note;

/// Prints a warning if a return's receipt names such processes.
pub(crate) fn warn_about_return(ret: &v1::Return) {
    let mut steps = ret.receipt.iter().flat_map(|receipt| &receipt.steps);
    let is_ignored = |step: &&v1::StepResult| {
        step.name == OUTSIDE_PROCESSES_STEP && step.left > 0 && step.outcome() == Outcome::Done
    };

    if let Some(step) = steps.find(is_ignored) {
        warn(&ret.worker, &step.evidence);
    }
}

/// Prints a warning about the processes on a worker, which `evidence` describes.
pub(crate) fn warn(worker: &str, evidence: &str) {
    let worker = short_name(worker);
    let pool = worker.split('/').next().unwrap_or_default();

    print_note(format_args!("warning: {worker}: {}", escape::line(evidence)));
    print_note(format_args!(
        "hint: to wait for such processes, run `remuda pool update {pool} --set cleaning.wait_for_processes=true`"
    ));
}
