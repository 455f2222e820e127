//! Records the state of a lease-only worker's extra directories, so that cleaning can tell what a job changed.
//!
//! For other workers, `start` does that before a lease's first command. A job that Remuda does not start can begin
//! before the agent hears of its lease, so the last safe moment is the end of the previous cleaning.

use std::io;
use std::path::PathBuf;

use remuda_wire::v1::CleaningPlan;
use remuda_wire::v1::step::Kind;

use crate::directories::links;
use crate::host::WorkerPaths;
use crate::residue::baseline;

/// Records where the extra directories lead after a successful cleaning, so that a job's symlinks are not followed.
pub(super) fn record_clean_directories(worker_paths: &WorkerPaths, plan: &CleaningPlan) -> io::Result<()> {
    if !empties_directories(plan) {
        return Ok(());
    }

    links::record_real_paths(worker_paths, &plan.folders, &real_paths(worker_paths, plan)?)
}

/// Accepts the current symlinks and mounts as the operator's. The worker must have had no job since it was last clean.
pub(super) fn accept_operator_changes(worker_paths: &WorkerPaths, plan: &CleaningPlan) -> io::Result<()> {
    if !empties_directories(plan) {
        return Ok(());
    }

    links::clear_real_paths(worker_paths, plan)?;
    baseline::update_baseline_before_job(worker_paths, &real_paths(worker_paths, plan)?)
}

fn empties_directories(plan: &CleaningPlan) -> bool {
    !plan.folders.is_empty() && plan.steps.iter().any(|step| step.kind() == Kind::Temp)
}

fn real_paths(worker_paths: &WorkerPaths, plan: &CleaningPlan) -> io::Result<Vec<PathBuf>> {
    let configured: Vec<_> = plan.folders.iter().map(|name| worker_paths.extra_directory(name)).collect();
    links::resolve_real_paths(&configured, worker_paths)
}
