//! Reports processes that use a worker's directories although they are outside its jobs' boundaries.
//!
//! Such a process may be an operator's shell, an editor, a service of the host that works for a job, or the work of a
//! holder that uses SSH. These look alike, so they are neither killed nor counted as leftovers. A pool can end them in
//! its `pre_clean` hook.
//!
//! Open files are inspected only for recent processes, because inspecting those of all processes would take longer than
//! the rest of the cleaning run. An older process is only found by its working directory.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use parking_lot::Mutex;

use super::boundary::ProcessSearchScope;
use super::evidence::StepEvidence;
use crate::host::WorkerPaths;
use crate::os::process::{Pid, Process};
use crate::os::{listing, process};

/// The time at which each worker's additional directories were last searched, by the worker's directory. It is the
/// start time of the host's newest process.
static LAST_SEARCHES: Mutex<BTreeMap<PathBuf, u64>> = Mutex::new(BTreeMap::new());

/// Names the *bystanders* in `evidence`, the cleaning step's report, and returns `true` if there are any. A bystander
/// uses a job's own directories, or has been given the job's environment. Call this after the jobs have ended.
pub(crate) fn report_bystanders(scope: &ProcessSearchScope, evidence: &mut StepEvidence) -> io::Result<bool> {
    let leases = scope.leases()?;
    if !leases.iter().any(|lease| lease.work().exists()) {
        return Ok(false);
    }
    let since = scope.supervisor_records()?.iter().map(|(_, record)| record.supervisor.start).min().unwrap_or(0);
    let directories: Vec<_> = leases.iter().flat_map(|it| [it.work(), it.home(), it.run(), it.tmp()]).collect();

    // A job with a dedicated user can only have a service start processes of that user, which are inside its boundary.
    let mark = scope.roots.uid().is_none().then(|| scope.roots.process_marker_prefix());
    let has_mark = |pid| mark.as_ref().is_some_and(|mark| matches!(process::environment_entry(pid, mark), Ok(Some(_))));

    let (bystanders, _) = find_users_of(&directories, since, has_mark)?;
    for bystander in &bystanders {
        evidence.note("bystander", bystander.shown());
    }
    Ok(!bystanders.is_empty())
}

/// Finds processes that the agent did not start but that use the worker's additional `directories`. Logs a warning, and
/// adds them to `evidence`, the cleaning step's report. Call this after the job's own processes have ended.
pub(crate) fn report_outside_processes(
    worker: &WorkerPaths,
    directories: &[PathBuf],
    evidence: &mut StepEvidence,
) -> io::Result<()> {
    if directories.is_empty() {
        return Ok(());
    }

    let since = LAST_SEARCHES.lock().get(&worker.folder()).copied().unwrap_or(0);
    let (outsiders, newest_start) = find_users_of(directories, since, |_| false)?;
    LAST_SEARCHES.lock().insert(worker.folder(), newest_start);

    if let Some(example) = outsiders.first().map(Process::shown) {
        let summary = "processes that Remuda did not start still use cleaning.folders";
        tracing::warn!(worker = worker.worker(), count = outsiders.len(), example, "{summary}");
        evidence.set_summary(summary.to_owned());
    }
    for outsider in outsiders {
        evidence.note("outside-process", outsider.shown());
    }
    Ok(())
}

/// Returns the other processes that use `directories`, and the start time of the host's newest process. A process is
/// recent if it started at or after `since`, in clock ticks. A recent one is also returned if `is_related` accepts it.
fn find_users_of(
    directories: &[PathBuf],
    since: u64,
    is_related: impl Fn(Pid) -> bool,
) -> io::Result<(Vec<Process>, u64)> {
    let listing = listing::list_processes_since(since)?;
    let newest_start = listing.processes.iter().map(|process| process.id.start).fold(since, u64::max);

    let is_user = |pid| matches!(process::ties(pid, directories), Ok(Some(_))) || is_related(pid);
    let recent = listing.processes.into_iter().filter(|process| is_user(process.id.pid));
    let older = listing.older.iter().filter(|id| process::has_cwd_below(id.pid, directories));
    let older = older.filter_map(|id| process::read(id.pid).ok().flatten());

    let own = rustix::process::getpid().as_raw_nonzero().get();
    Ok((recent.chain(older).filter(|process| process.id.pid != own).collect(), newest_start))
}
