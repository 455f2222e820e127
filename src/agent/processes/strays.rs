//! Finds and kills the processes of a lease that survived the normal stop, such as daemons that left its cgroup or
//! process tree.
//!
//! A daemon that double-forks and starts its own session is still in the lease's cgroup or below its supervisor. One
//! that escapes both (by changing cgroups or outliving the supervisor) still has the lease's mark, a file open in its
//! directory, or the agent as its parent. If a supervisor was killed and its orphans went elsewhere, we cannot tell
//! whether any remain, and the step fails. The job was already asked to stop before this step, so strays get no grace
//! period.
//!
//! A chain of processes that keep forking and exiting can only be stopped by killing all of a user's processes
//! atomically.
//!
//! # Invariants
//!
//! * The last two scans come after the last signal, and both conclusively found nothing. If the jobs had a dedicated
//!   user, the second is replaced by the kernel's confirmation that no process has that user.
//! * Processes of leases newer than the cleaning run are never touched.

use std::collections::HashSet;

use rustix::process::Signal;

use super::control::{Backoff, StepControl, StepError};
use super::evidence::StepTally;
use super::search::ProcessSearchScope;
use super::stop::{kill, limits, record_supervisor_finished, send_signal};
use crate::os::process;
use crate::sandbox::kill_user;

/// The keyword in a step's report for a process that uses a lease's directories but is not killed.
pub(crate) const BYSTANDER_KEYWORD: &str = "bystander";

/// Kills all remaining processes of the leases in `scope`, without a grace period.
pub(crate) fn kill_stray_processes(
    scope: &ProcessSearchScope,
    control: &StepControl,
    tally: &mut StepTally,
) -> Result<(), StepError> {
    let mut seen = HashSet::new();
    let mut bystanders = HashSet::new();
    let mut backoff = Backoff::new();
    let mut unreadable = 0;
    let mut empty_scans = 0;
    let mut is_first_scan = true;
    let mut user_to_sweep = None;

    loop {
        control.check()?;
        let found = match user_to_sweep {
            _ if std::mem::take(&mut is_first_scan) => scope.scan_all_with_bystanders()?,
            Some(uid) if kill_user::kill_user_processes(scope.roots.host().launcher(), uid)? => {
                scope.scan_all_after_user_kill()?
            }
            Some(_) | None => scope.scan_by_all_methods()?,
        };

        // Any process may fork and exit before its signal arrives, and a scan may have missed one. Unless the scan has
        // shown that the job's user has no processes, kill them all before each further scan.
        user_to_sweep = user_to_sweep.or(found.user.filter(|_| !found.sure || !found.processes.is_empty()));
        unreadable = unreadable.max(found.unreadable);
        for process in &found.bystanders {
            if bystanders.insert(process.id) {
                tally.evidence.note(BYSTANDER_KEYWORD, process.shown());
            }
        }

        for (process, proof) in &found.processes {
            if seen.insert(process.id) {
                tally.evidence.note(&format!("stray-by-{proof}"), process.shown());
            }
            kill(scope, process, proof, &mut tally.evidence)?;
        }
        for id in &found.supervisors {
            seen.insert(*id);
            if found.sure && found.processes.is_empty() {
                record_supervisor_finished(scope, *id);
            }
            send_signal(scope, *id, Signal::KILL, &mut tally.evidence)?;
        }

        tally.left = found.processes.len() as u64 + found.supervisors.len() as u64;
        tally.removed = (seen.len() as u64).saturating_sub(tally.left);
        empty_scans = match found.proves_no_processes_left() {
            true if found.user.is_some_and(process::is_unused_user) => limits::REQUIRED_EMPTY_SCANS,
            true => empty_scans + 1,
            false => 0,
        };

        if empty_scans >= limits::REQUIRED_EMPTY_SCANS {
            scope.remember_unrelated_processes(&found);
            tally.evidence.count("unreadable", unreadable);
            tally.left = found.unknown_orphans.len() as u64;
            for supervisor in found.unknown_orphans {
                tally.evidence.note("killed-supervisor-left-unknown-processes", supervisor);
            }
            return Ok(());
        }

        if !found.sure && tally.left == 0 {
            // A process may have exited before we could inspect it, so count one as left until two scans show
            // otherwise.
            tally.left = 1;
            tally.evidence.count("unsure-looks", 1);
        }
        backoff.wait(control)?;
    }
}
