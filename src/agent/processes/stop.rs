//! Stops the processes of leases: SIGTERM, a grace period, SIGKILL, and a check that none is left.
//!
//! Every lease in the scope is first closed, so that nothing new starts. SIGTERM (and SIGCONT, for stopped processes)
//! goes to the job's processes but not to the supervisor, which must record how the job ended. Commands at a terminal
//! get SIGHUP first. Whatever remains after the grace period is killed, by cgroup or by user where possible. The
//! supervisor should then exit by itself, and is killed if it does not. Other processes in a fresh root are killed with
//! its cgroup once the job has ended.
//!
//! ```text
//! forbid ──> HUP ──> TERM, CONT ──grace──> KILL ──> supervisors ──> cgroups removed ──> observed: none
//! ```
//!
//! # Invariants
//!
//! * Once a process that handles SIGTERM has received it, no further process does, because new ones may be part of the
//!   job's teardown. This also holds if the stop is interrupted and started again.
//! * SIGKILL is sent before the step times out, even if that shortens the grace period.
//! * A scope only counts as stopped once two scans after the last signal have found no live process. If the jobs had a
//!   dedicated user, the second scan is replaced by the kernel's confirmation that no process has that user.
//!
//! Processes that left both the cgroup and the process tree are handled in `strays`.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tokio_util::sync::CancellationToken;

use super::control::{Backoff, StepControl, StepError};
use super::evidence::{StepEvidence, StepTally};
use super::search::{ProcessScan, ProcessSearchScope};
use crate::host::LeasePaths;
use crate::os::cgroup::Cgroup;
use crate::os::process::{Id, Process};
use crate::os::{process, record};
use crate::sandbox::kill_user;
use crate::sandbox::root::{ROOT_DIRECTORY, RootCreationResult, hold_network_interface};
use crate::supervisor::finished;
use crate::{failpoint, supervisor};

pub(super) mod limits {
    use std::time::Duration;

    /// The time allowed for a supervisor process to record a job's exit once its processes are gone, which takes one
    /// sync.
    pub(super) const SUPERVISOR_EXIT_TIMEOUT: Duration = Duration::from_millis(1500);
    /// How long to wait for the lock on a lease's directory. A new supervisor process holds that lock while it takes
    /// responsibility for a job.
    pub(super) const LEASE_LOCK_TIMEOUT: Duration = Duration::from_millis(1500);
    /// The time allowed for stopping a lease, in addition to the grace period.
    pub(super) const TIMEOUT_AFTER_GRACE: Duration = Duration::from_secs(10);
    /// The minimum time that must remain after the grace period, so that SIGKILL can be sent before the timeout.
    pub(super) const MIN_KILL_TIME: Duration = Duration::from_millis(500);
    /// The time that is kept for SIGKILL if a timeout is too short for the whole grace period.
    pub(super) const KILL_RESERVE: Duration = Duration::from_secs(2);
    /// The longest extra pause between two scans, which keeps a grace period of minutes from using a whole CPU.
    pub(super) const MAX_GRACE_PAUSE: Duration = Duration::from_millis(200);
    /// The number of consecutive empty scans needed before a job counts as stopped. A single scan may miss a process
    /// that is forking.
    pub(in super::super) const REQUIRED_EMPTY_SCANS: u32 = 2;
}

/// The file in a lease's directory that lists the processes that have received SIGTERM and handle it.
const TERMINATING_FILE: &str = "terminating.json";

/// Returns how long to wait between SIGTERM and SIGKILL. This is `grace`, shortened if too little of `time_left` would
/// remain for SIGKILL. Pools of earlier releases can have timeouts that are shorter than their grace period.
pub(crate) fn grace_within(grace: Duration, time_left: Duration) -> Duration {
    let has_time_to_kill = grace + limits::MIN_KILL_TIME <= time_left;
    if has_time_to_kill { grace } else { grace.min(time_left - (time_left / 4).min(limits::KILL_RESERVE)) }
}

/// Stops the processes of all leases in `scope`, with SIGTERM and then SIGKILL. `tally` counts the stopped processes as
/// it goes, so it is valid even after an error.
pub(crate) fn stop(
    scope: &ProcessSearchScope,
    grace: Duration,
    control: &StepControl,
    tally: &mut StepTally,
) -> Result<(), StepError> {
    let mut termination = JobTermination::new(scope, control, tally);
    termination.close_leases()?;
    let _held = termination.hold_fresh_root_resources()?;
    // Usually the job has exited before its lease ends, and there is nothing to signal.
    let mut process_scan = termination.scan()?;
    if !process_scan.proves_no_processes_left() {
        termination.thaw_cgroups_and_hang_up_terminals()?;
        let left = termination.terminate_gracefully(process_scan, grace_within(grace, control.time_left()))?;
        failpoint::hit("agent.stop.after_term");
        let left = termination.kill(left)?;
        failpoint::hit("agent.stop.after_kill");
        process_scan = termination.wait_for_supervisors(left)?;
    }
    termination.verify_stopped(process_scan)
}

/// Stops one lease's processes without cleaning up after them. Returns `true` if none was observed to be left.
///
/// Nothing can be started under the lease afterwards. To abort, cancel the token and await the future.
pub(crate) async fn stop_lease(lease: &LeasePaths, grace: Duration, cancel: &CancellationToken) -> io::Result<bool> {
    let scope = search_scope_for_lease(lease)?;
    let control = StepControl::new(grace + limits::TIMEOUT_AFTER_GRACE, cancel);
    let stopped = tokio::task::spawn_blocking(move || stop(&scope, grace, &control, &mut StepTally::default()));
    match stopped.await.map_err(io::Error::other)? {
        Ok(()) => Ok(true),
        Err(StepError::Io(error)) => Err(error),
        Err(StepError::Cancelled | StepError::TimedOut) => Ok(false),
    }
}

/// Ends a job's processes with SIGTERM, and with SIGKILL after `grace`. The lease and its fresh root file system stay
/// usable, so that one more command can run there. This does not verify that the processes are gone, so [`stop`] must
/// still follow.
///
/// Returns early once `has_next_command` is `true`. That is checked between each scan and its signals, so the next
/// command is never signaled.
pub(crate) fn end_job_processes(
    lease: &LeasePaths,
    grace: Duration,
    control: &StepControl,
    tally: &mut StepTally,
    has_next_command: impl Fn() -> bool,
) -> Result<(), StepError> {
    let scope = search_scope_for_lease(lease)?;
    let mut termination = JobTermination::new(&scope, control, tally);
    let kill_at = Instant::now() + grace;
    let mut backoff = Backoff::new();
    let mut has_woken_job = false;

    loop {
        let process_scan = termination.scan()?;
        if (process_scan.sure && process_scan.processes.is_empty()) || has_next_command() {
            return Ok(());
        }

        if !std::mem::replace(&mut has_woken_job, true) {
            termination.thaw_cgroups_and_hang_up_terminals()?;
        }
        if Instant::now() < kill_at {
            termination.terminate_each(&process_scan)?;
        } else {
            // Killing the job's cgroup would take a fresh root down with it.
            termination.kill_each(&process_scan)?;
        }
        termination.wait_for_processes(&process_scan, &mut backoff)?;
    }
}

/// Returns the search scope for one lease's processes, including those of the fresh root file system that was prepared
/// for it in advance.
fn search_scope_for_lease(lease: &LeasePaths) -> io::Result<ProcessSearchScope> {
    let before = lease.roots().epochs()?.into_iter().rev().find(|epoch| *epoch < lease.epoch());
    let first = before.filter(|token| lease.roots().lease(*token).folder().join(ROOT_DIRECTORY).exists());
    Ok(ProcessSearchScope { roots: lease.roots().clone(), tokens: first.unwrap_or(lease.epoch())..=lease.epoch() })
}

/// The mount namespaces and network interfaces of fresh roots, which are closed on a background thread when dropped.
///
/// The kernel destroys them when their last descriptor is closed, which should not delay the cleaning run. Unmounting
/// takes longer the more files a job touched, and removing an interface takes tens of milliseconds.
struct HeldRootResources(Vec<File>);

impl Drop for HeldRootResources {
    fn drop(&mut self) {
        let held = std::mem::take(&mut self.0);
        if !held.is_empty() {
            // If the thread cannot be spawned, the descriptors are closed here instead.
            let _ = std::thread::Builder::new().spawn(move || drop(held));
        }
    }
}

struct JobTermination<'a> {
    scope: &'a ProcessSearchScope,
    control: &'a StepControl,
    tally: &'a mut StepTally,
    /// The processes that have been sent SIGTERM.
    terminated: HashSet<Id>,
    /// The processes that have been killed, individually or with their cgroup.
    killed: HashSet<Id>,
    /// Every process found so far, excluding supervisors.
    seen: HashSet<Id>,
    /// Whether a process that handles SIGTERM has received it.
    is_tearing_down: bool,
}

impl<'a> JobTermination<'a> {
    fn new(scope: &'a ProcessSearchScope, control: &'a StepControl, tally: &'a mut StepTally) -> Self {
        Self {
            scope,
            control,
            tally,
            terminated: HashSet::new(),
            killed: HashSet::new(),
            seen: HashSet::new(),
            is_tearing_down: false,
        }
    }

    /// Thaws frozen cgroups so that signals arrive, and sends SIGHUP to commands at a terminal.
    fn thaw_cgroups_and_hang_up_terminals(&self) -> io::Result<()> {
        for group in self.scope.groups()? {
            group.thaw()?;
        }
        for execution in self.scope.executions()? {
            supervisor::hang_up_terminal(&execution);
        }
        Ok(())
    }

    /// Sends SIGTERM and SIGCONT to each scanned process that has not received them yet.
    ///
    /// Does nothing once a process of the job is handling SIGTERM, because new processes may be its cleanup commands.
    /// Before that, a new process can only be one that was forked just before its parent was terminated.
    fn terminate_each(&mut self, process_scan: &ProcessScan) -> Result<(), StepError> {
        if self.is_tearing_down {
            return Ok(());
        }
        let ids = process_scan.processes.iter().map(|(process, _)| process.id);
        let ids: Vec<Id> = ids.filter(|id| self.terminated.insert(*id)).collect();

        // An earlier stop may have begun the teardown, before the agent restarted or the run was replaced.
        let file =
            self.scope.epochs()?.last().map(|epoch| self.scope.roots.lease(*epoch).folder().join(TERMINATING_FILE));
        let earlier =
            file.as_ref().filter(|file| file.is_file()).and_then(|file| record::read::<HashSet<Id>>(file).ok()?);
        if earlier.is_some_and(|handlers| ids.iter().any(|id| handlers.contains(id))) {
            self.is_tearing_down = true;
            return Ok(());
        }

        // Handlers go first. Otherwise a shell could see its child die, and exit without running its trap. A process
        // that has exited since the scan still shows its handler, but cannot run it.
        let (handlers, others): (Vec<Id>, Vec<Id>) =
            ids.iter().partition(|id| process::survives_signal(id.pid, Signal::TERM) && process::is_alive(**id));
        for id in handlers.iter().chain(&others) {
            self.send_signal(*id, Signal::TERM)?;
            self.send_signal(*id, Signal::CONT)?;
        }

        self.is_tearing_down = !handlers.is_empty();
        if let Some(file) = file.filter(|_| self.is_tearing_down) {
            // Without the record, as on a full disk, a repeated stop sends SIGTERM again.
            let _ = record::write_unsynced(&file, &handlers);
        }
        Ok(())
    }

    fn kill_each(&mut self, process_scan: &ProcessScan) -> Result<(), StepError> {
        for (process, proof) in &process_scan.processes {
            kill(self.scope, process, proof, &mut self.tally.evidence)?;
            if self.killed.insert(process.id) {
                self.tally.evidence.note("killed", process.shown());
            }
        }
        Ok(())
    }

    /// Closes the leases, so that no new command can start.
    ///
    /// If a lease stays locked, its processes are killed first. The lock holder may be a job that can see its lease's
    /// directory, or a supervisor that was suspended while claiming a job and may have no record yet.
    fn close_leases(&mut self) -> Result<(), StepError> {
        for epoch in self.scope.epochs()? {
            let lease = self.scope.roots.lease(epoch);
            let deadline = Instant::now() + limits::LEASE_LOCK_TIMEOUT;
            let mut backoff = Backoff::new();
            let mut is_noted = false;
            while !supervisor::close_lease(&lease)? {
                if Instant::now() >= deadline {
                    if !std::mem::replace(&mut is_noted, true) {
                        self.tally.evidence.note("kept-locked", format!("lease {epoch}"));
                    }
                    let process_scan = self.scope.scan_by_all_methods()?;
                    let left = self.kill(process_scan)?;
                    self.wait_for_supervisors(left)?;
                }
                backoff.wait(self.control)?;
            }
        }
        Ok(())
    }

    /// Takes file descriptors for the mount namespace and the network interface of each job's sandbox (its fresh root),
    /// so that the kernel does not tear them down while the job's processes exit. Also kills any process that is still
    /// creating a sandbox, because a job's supervisor may be waiting for it.
    fn hold_fresh_root_resources(&self) -> io::Result<HeldRootResources> {
        let mut held = HeldRootResources(Vec::new());
        for lease in self.scope.epochs()?.into_iter().map(|epoch| self.scope.roots.lease(epoch)) {
            let root_group = lease.group().map(|group| group.child(ROOT_DIRECTORY)).filter(Cgroup::exists);
            match root_group
                .map(|root_group| (root_group, RootCreationResult::read(&lease.folder().join(ROOT_DIRECTORY))))
            {
                Some((root_group, None)) => root_group.kill(true)?,
                Some((root_group, Some(made))) => {
                    held.0.extend(hold_network_interface(&root_group));
                    held.0.extend(
                        made.live_init_process()
                            .and_then(|first| File::open(format!("/proc/{}/ns/mnt", first.pid)).ok()),
                    );
                }
                None => {}
            }
        }
        Ok(held)
    }

    /// Sends SIGTERM and SIGCONT, then waits up to `grace` for the processes to exit. Returns the last scan.
    fn terminate_gracefully(
        &mut self,
        mut process_scan: ProcessScan,
        grace: Duration,
    ) -> Result<ProcessScan, StepError> {
        let started = Instant::now();
        let mut backoff = Backoff::new();
        loop {
            let elapsed = started.elapsed();
            if (process_scan.sure && process_scan.processes.is_empty()) || elapsed >= grace {
                return Ok(process_scan);
            }

            self.terminate_each(&process_scan)?;
            self.wait_for_processes(&process_scan, &mut backoff)?;
            self.control.pause((elapsed / 50).min(limits::MAX_GRACE_PAUSE).min(grace - elapsed))?;
            process_scan = self.scan()?;
        }
    }

    /// Sends SIGKILL until none of the job's processes is left. Returns the last scan.
    fn kill(&mut self, mut process_scan: ProcessScan) -> Result<ProcessScan, StepError> {
        let has_kill_file = self.scope.roots.host().capabilities().cgroup_kill;
        let mut backoff = Backoff::new();
        loop {
            if process_scan.sure && process_scan.processes.is_empty() {
                return Ok(process_scan);
            }

            let groups = self.scope.groups()?;
            for group in &groups {
                group.child("job").kill(has_kill_file)?;
            }
            self.kill_each(&process_scan)?;

            // A process may have forked since the scan. Without a cgroup, only its user can reach the child.
            if let Some(uid) = process_scan.user
                && groups.is_empty()
                && self.scope.covers_all_leases()?
            {
                kill_user::kill_user_processes(self.scope.roots.host().launcher(), uid)?;
            }

            self.wait_for_processes(&process_scan, &mut backoff)?;
            process_scan = self.scan()?;
        }
    }

    /// Waits for the supervisors to exit, which they do once they have no children, and kills any that take too long.
    /// Returns the last scan.
    fn wait_for_supervisors(&mut self, mut process_scan: ProcessScan) -> Result<ProcessScan, StepError> {
        let has_kill_file = self.scope.roots.host().capabilities().cgroup_kill;
        let deadline = Instant::now() + limits::SUPERVISOR_EXIT_TIMEOUT;
        let mut backoff = Backoff::new();
        loop {
            if process_scan.supervisors.is_empty() {
                return Ok(process_scan);
            }
            if Instant::now() >= deadline {
                for group in self.scope.groups()? {
                    group.kill(has_kill_file)?;
                }
                for id in process_scan.supervisors.iter().copied() {
                    if process_scan.sure && process_scan.processes.is_empty() {
                        record_supervisor_finished(self.scope, id);
                    }
                    self.send_signal(id, Signal::KILL)?;
                    self.tally.evidence.count("supervisors-killed", 1);
                }
            }
            backoff.wait_for(&process_scan.supervisors, self.has_pidfd(), self.control)?;
            process_scan = self.scan()?;
        }
    }

    /// Verifies that the cgroups are empty and removed, and that no process descends from a supervisor. `process_scan`
    /// is the scan made after the last signal.
    fn verify_stopped(&mut self, mut process_scan: ProcessScan) -> Result<(), StepError> {
        let has_kill_file = self.scope.roots.host().capabilities().cgroup_kill;
        let mut backoff = Backoff::new();
        let mut empty_scans = 0;

        loop {
            let mut empty = process_scan.proves_no_processes_left();
            for group in self.scope.groups()? {
                if group.populated()? {
                    group.kill(has_kill_file)?;
                    empty = false;
                } else if group.remove().is_err() {
                    // A process joined the cgroup after the check, or has not finished exiting.
                    empty = false;
                }
            }

            empty_scans = match empty {
                // No process has the job's user, inside or outside the cgroups, so none can have been missed.
                true if process_scan.user.is_some_and(process::is_unused_user) => limits::REQUIRED_EMPTY_SCANS,
                true => empty_scans + 1,
                false => 0,
            };
            if empty_scans >= limits::REQUIRED_EMPTY_SCANS {
                return Ok(());
            }

            backoff.wait(self.control)?;
            process_scan = self.scan()?;
        }
    }

    /// Waits for the scanned processes to exit, but only briefly, because they may have started others.
    fn wait_for_processes(&self, process_scan: &ProcessScan, backoff: &mut Backoff) -> Result<(), StepError> {
        let ids: Vec<Id> = process_scan.processes.iter().map(|(process, _)| process.id).collect();
        backoff.wait_for(&ids, self.has_pidfd(), self.control)
    }

    fn has_pidfd(&self) -> bool {
        self.scope.roots.host().capabilities().pidfd
    }

    fn scan(&mut self) -> Result<ProcessScan, StepError> {
        self.control.check()?;
        let process_scan = self.scope.scan_by_cgroup_and_ancestry()?;
        self.seen.extend(process_scan.processes.iter().map(|(process, _)| process.id));
        self.tally.left = process_scan.processes.len() as u64 + process_scan.supervisors.len() as u64;
        self.tally.removed = (self.seen.len() as u64).saturating_sub(process_scan.processes.len() as u64);
        Ok(process_scan)
    }

    fn send_signal(&mut self, id: Id, signal: Signal) -> Result<bool, StepError> {
        send_signal(self.scope, id, signal, &mut self.tally.evidence)
    }
}

/// Kills a process. If it exited before the signal, kills its process group to catch any child that it forked.
///
/// A lease's processes are in the lease's own sessions, which no other process can join, and so are their groups. That
/// only holds for processes descended from the lease, not for one that merely has a file open in its directory.
pub(crate) fn kill(
    scope: &ProcessSearchScope,
    process: &Process,
    proof: &str,
    evidence: &mut StepEvidence,
) -> Result<(), StepError> {
    let was_delivered = send_signal(scope, process.id, Signal::KILL, evidence)?;
    let by_descent = matches!(proof, "cgroup" | "tree" | "mark");
    if !was_delivered && by_descent && process.session > 1 && process.session != process::session() {
        process::kill_process_group(process.group);
    }
    Ok(())
}

/// Writes the marker file which shows that a supervisor process had no descendants left. The agent does this on behalf
/// of a supervisor that it is about to kill.
pub(super) fn record_supervisor_finished(scope: &ProcessSearchScope, supervisor: Id) {
    for execution in scope.executions().unwrap_or_default() {
        if matches!(supervisor::supervisor_record(&execution), Ok(Some(record)) if record.supervisor == supervisor) {
            finished::write_finished_marker(&execution.records());
        }
    }
}

/// Sends a signal, and returns `true` if it was delivered. A permission error is only noted in the step's report, since
/// the final check reports any survivor.
pub(super) fn send_signal(
    scope: &ProcessSearchScope,
    id: Id,
    signal: Signal,
    evidence: &mut StepEvidence,
) -> Result<bool, StepError> {
    match process::signal(id, signal, scope.roots.host().capabilities().pidfd) {
        Ok(sent) => Ok(sent),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            evidence.note("not-permitted", id.pid.to_string());
            Ok(false)
        }
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::fixtures::{TEST_TIMEOUT, TestHost, wait_until};

    /// Such a handler may have left a child, which still needs its SIGTERM.
    #[tokio::test]
    async fn handler_that_exited_after_the_scan_does_not_begin_a_teardown() {
        let bench = TestHost::uncontained(&["cgroup"]);
        let scope = ProcessSearchScope { roots: bench.roots.clone(), tokens: 0..=1 };
        let control = StepControl::new(TEST_TIMEOUT, &CancellationToken::new());

        for has_exited in [false, true] {
            let mut command = std::process::Command::new("sh");
            let mut child = command.args(["-c", "trap '' TERM; exec sleep 60"]).spawn().unwrap();
            let handler = process::read(child.id().try_into().unwrap()).unwrap().unwrap();
            wait_until("its trap", || process::survives_signal(handler.id.pid, Signal::TERM)).await;
            let mut process_scan = ProcessScan::default();
            process_scan.processes.push((handler.clone(), "tree"));
            if has_exited {
                child.kill().unwrap();
                wait_until("its exit", || !process::is_alive(handler.id)).await;
            }

            let mut tally = StepTally::default();
            let mut termination = JobTermination::new(&scope, &control, &mut tally);
            termination.terminate_each(&process_scan).unwrap();

            child.kill().unwrap();
            child.wait().unwrap();
            assert_eq!(termination.is_tearing_down, !has_exited);
        }
    }
}
