//! Reports processes that use a worker's additional directories although the agent did not start them.
//!
//! A holder that works over SSH leaves such processes, and they can write to a directory after it has been emptied.
//! They look no different from a service of the host or from the shell that returns the worker, so they are neither
//! killed nor counted as leftovers. A pool can end them in its `pre_clean` hook.

use std::io;
use std::path::PathBuf;

use super::evidence::StepEvidence;
use crate::host::WorkerPaths;
use crate::os::{listing, process};

/// Finds processes that the agent did not start but that use `directories`. Logs a warning, and adds them to
/// `evidence`, the cleaning step's report. Call this after the job's own processes have ended.
///
/// Open files are inspected only for processes that started at or after `since`, in clock ticks, because inspecting
/// those of all processes would take longer than the rest of the cleaning run.
pub(crate) fn report_outside_processes(
    worker: &WorkerPaths,
    directories: &[PathBuf],
    since: u64,
    evidence: &mut StepEvidence,
) -> io::Result<()> {
    if directories.is_empty() {
        return Ok(());
    }

    let listing = listing::list_processes_since(since)?;
    let newer = listing.processes.into_iter().filter(|it| matches!(process::ties(it.id.pid, directories), Ok(Some(_))));
    let older = listing.older.iter().filter(|id| process::has_cwd_below(id.pid, directories));
    let older = older.filter_map(|id| process::read(id.pid).ok().flatten());

    let outsiders: Vec<String> = newer.chain(older).map(|process| process.shown()).collect();
    if let Some(example) = outsiders.first() {
        let summary = "processes that Remuda did not start still use cleaning.folders";
        tracing::warn!(worker = worker.worker(), count = outsiders.len(), example, "{summary}");
        evidence.set_summary(summary.to_owned());
    }
    for outsider in outsiders {
        evidence.note("outside-process", outsider);
    }
    Ok(())
}
