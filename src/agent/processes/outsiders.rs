//! Reports processes that use a worker's directories although they are outside its jobs' boundaries.
//!
//! Such a process may be an operator's shell, an editor, a service of the host that works for a job, or the work of a
//! holder that uses SSH. These look alike, so they are never killed. The cleaning waits for those that use the pool's
//! extra directories (see `cleanup/outside_processes.rs`).
//!
//! Open files are inspected only for recent processes, because inspecting those of all processes would take longer than
//! the rest of the cleaning run. An older process is only found by its working directory.

use std::io;
use std::path::PathBuf;

use super::boundary::ProcessSearchScope;
use super::evidence::StepEvidence;
use crate::os::process::Process;
use crate::os::{mounts, process};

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

    let listing = process::list_processes_since(since)?;
    let is_bystander = |process: &Process| uses(process, &directories) || has_mark(process.id.pid);
    let recent = listing.processes.into_iter().filter(is_bystander);
    let older = listing.older.iter().filter(|id| process::has_cwd_below(id.pid, &directories));
    let older = older.filter_map(|id| process::read(id.pid).ok().flatten());

    let bystanders: Vec<_> = recent.chain(older).filter(|process| !is_agent(process)).collect();
    for bystander in &bystanders {
        evidence.note("bystander", bystander.shown());
    }
    Ok(!bystanders.is_empty())
}

/// The result of a search for the processes that use some directories.
#[derive(Default)]
pub(crate) struct OutsideProcesses {
    pub(crate) users: Vec<Process>,
    /// The processes that the agent may not inspect.
    pub(crate) unreadable: Vec<Process>,
}

/// Searches the processes that started at or after `since`, in clock ticks after the boot.
pub(crate) fn find_outside_processes(directories: &[PathBuf], since: u64) -> io::Result<OutsideProcesses> {
    let mut found = OutsideProcesses::default();
    for process in process::list_processes_since(since)?.processes.into_iter().filter(|process| !is_agent(process)) {
        let paths = [directories, &mounts::paths_in_other_namespace(process.id.pid, directories)].concat();
        match process::ties(process.id.pid, &paths) {
            Ok(Some(_)) => found.users.push(process),
            Ok(None) => {}
            Err(_) => found.unreadable.push(process),
        }
    }
    Ok(found)
}

fn uses(process: &Process, directories: &[PathBuf]) -> bool {
    matches!(process::ties(process.id.pid, directories), Ok(Some(_)))
}

fn is_agent(process: &Process) -> bool {
    process.id.pid == rustix::process::getpid().as_raw_nonzero().get()
}
