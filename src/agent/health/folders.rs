//! Checks that a job could use the pool's `cleaning.folders`.

use remuda_wire::FOLDERS_CHECK;
use remuda_wire::v1::ProbeResult;
use remuda_wire::v1::probe_result::Outcome;

use crate::host::WorkerPaths;
use crate::processes::{MAX_EVIDENCE_BYTES, truncate};

/// Returns a failed check if one of the worker's extra directories lacks its parent, as after a typing error or when a
/// disk is not mounted. The directory itself is created for the first job.
pub(crate) fn check_folders(worker_paths: &WorkerPaths, folders: &[String]) -> Option<ProbeResult> {
    let mut directories = folders.iter().map(|folder| worker_paths.extra_directory(folder));
    let parent = directories.find_map(|directory| Some(directory.parent().filter(|it| !it.is_dir())?.to_owned()))?;
    let detail = format!("create this directory, or correct cleaning.folders: {}", parent.display());
    Some(ProbeResult {
        name: FOLDERS_CHECK.to_owned(),
        outcome: Outcome::Failed.into(),
        detail: truncate(&detail, MAX_EVIDENCE_BYTES).to_owned(),
        ..ProbeResult::default()
    })
}
