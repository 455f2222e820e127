//! Remembers the `cleaning.folders` that a worker's lease got, so that they are emptied even if the setting changes.
//!
//! A job that Remuda does not start can begin before the agent hears of its lease. The record is therefore written by
//! the cleaning that precedes the lease, and each command adds to it.

use std::io;
use std::path::PathBuf;

use remuda_wire::v1::step::Kind;
use remuda_wire::v1::{CleaningPlan, Step};

use super::resolve_extra_directories;
use crate::host::WorkerPaths;
use crate::os::record;

/// Records the directories with which a worker that has just been cleaned is offered.
pub(crate) fn replace(worker_paths: &WorkerPaths, folders: &[String]) -> io::Result<()> {
    if read(worker_paths) != folders {
        record::write(&record_path(worker_paths), &folders)?;
    }
    claim_recorded(worker_paths)
}

/// Records that a command gets these directories.
pub(crate) fn add(worker_paths: &WorkerPaths, folders: &[String]) -> io::Result<()> {
    let mut all = read(worker_paths);
    let known = all.len();
    all.extend(folders.iter().filter(|folder| !all.contains(folder)).cloned().collect::<Vec<_>>());
    if all.len() == known { Ok(()) } else { record::write(&record_path(worker_paths), &all) }
}

/// Claims the recorded directories against the workers of other agents.
pub(crate) fn claim_recorded(worker_paths: &WorkerPaths) -> io::Result<()> {
    let configured: Vec<_> = read(worker_paths).iter().map(|folder| worker_paths.extra_directory(folder)).collect();
    worker_paths.claim_directories(&super::resolve_real_paths(&configured, worker_paths)?)
}

/// Returns a plan that also empties the directories that the last lease got, or `None` if `plan` already does. A
/// directory that is gone, or that has become another worker's, is left out.
pub(crate) fn extend_plan(worker_paths: &WorkerPaths, plan: &CleaningPlan) -> Option<CleaningPlan> {
    let mut former = read(worker_paths);
    former.retain(|folder| {
        let resolved = || resolve_extra_directories(std::slice::from_ref(folder), worker_paths);
        !plan.folders.contains(folder) && resolved().is_ok_and(|real| real.iter().all(|it| it.is_dir()))
    });
    if former.is_empty() || plan.steps.iter().all(|step| step.kind() == Kind::Stop) {
        return None;
    }

    let mut plan = CleaningPlan { folders: [plan.folders.clone(), former].concat(), ..plan.clone() };
    if plan.steps.iter().all(|step| step.kind() != Kind::Temp) {
        // The registry does not expect this step. It notices a failure because the last step is then skipped.
        let step = Step { name: "temp".to_owned(), kind: Kind::Temp.into(), timeout: plan.timeout, ..Step::default() };
        plan.steps.insert(plan.steps.len() - 1, step);
    }
    Some(plan)
}

/// Returns the directories that the worker's next or last lease gets, as the pool configures them.
pub(crate) fn read(worker_paths: &WorkerPaths) -> Vec<String> {
    record::read(&record_path(worker_paths)).ok().flatten().unwrap_or_default()
}

fn record_path(worker_paths: &WorkerPaths) -> PathBuf {
    worker_paths.kept().join("folders")
}
