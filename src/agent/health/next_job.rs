//! Checks that a worker's next job could use the pool's `cleaning.folders`, and could be isolated.

use remuda_wire::v1::probe_result::Outcome;
use remuda_wire::v1::{JobIsolation, ProbeResult};
use remuda_wire::{FOLDERS_CHECK, ISOLATION_CHECK};

use crate::host::WorkerPaths;
use crate::processes::{MAX_EVIDENCE_BYTES, truncate};

/// Returns a failed check if one of the worker's extra directories lacks its parent, as after a typing error or when a
/// disk is not mounted. The directory itself is created for the first job.
pub(crate) fn check_folders(worker_paths: &WorkerPaths, folders: &[String]) -> Option<ProbeResult> {
    let mut directories = folders.iter().map(|folder| worker_paths.extra_directory(folder));
    let parent = directories.find_map(|directory| Some(directory.parent().filter(|it| !it.is_dir())?.to_owned()))?;
    Some(failed(FOLDERS_CHECK, &format!("create this directory, or correct cleaning.folders: {}", parent.display())))
}

/// Returns a failed check if the worker's next job must be isolated as `wanted`, and cannot be. This may block.
pub(crate) fn check_isolation(worker_paths: &WorkerPaths, wanted: Option<&JobIsolation>) -> Option<ProbeResult> {
    Some(failed(ISOLATION_CHECK, &worker_paths.isolation_problem(wanted.filter(|it| it.enforced)?)?))
}

fn failed(name: &str, detail: &str) -> ProbeResult {
    let detail = truncate(detail, MAX_EVIDENCE_BYTES).to_owned();
    ProbeResult { name: name.to_owned(), outcome: Outcome::Failed.into(), detail, ..ProbeResult::default() }
}
