//! Stops the processes of leases: SIGTERM, a grace period, SIGKILL, and the kernel's proof that none is left.
//!
//! Every lease in the scope is first closed, so that nothing new starts. SIGTERM (and SIGCONT, for stopped processes)
//! goes to the job's processes but not to the supervisor, which must record how the job ended. Commands at a terminal
//! get SIGHUP first. Whatever remains after the grace period is killed through its boundary (see `boundary`). The
//! supervisor should then exit by itself, and is killed if it does not. Other processes in a fresh root are killed with
//! its cgroup once the job has ended.
//!
//! ```text
//! close ──> HUP ──> TERM, CONT ──grace──> KILL ──> supervisors exit ──> cgroups removed, user unused
//! ```
//!
//! # Invariants
//!
//! * Once a process that handles SIGTERM has received it, no further process does, because new ones may be part of the
//!   job's teardown.
//! * A teardown that is already in progress gets no further signal, and only the rest of its grace period. Processes
//!   that its signal has not reached still get SIGTERM and a grace period of their own.
//! * SIGKILL is sent before the step times out, even if that shortens the grace period.
//! * A subreaper that is a job's only boundary is never killed while it has a live child.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tokio_util::sync::CancellationToken;

use super::boundary::{ProcessScan, ProcessSearchScope};
use super::control::{Backoff, StepControl, StepError};
use super::evidence::StepTally;
use crate::host::LeasePaths;
use crate::os::cgroup::Cgroup;
use crate::os::process::Id;
use crate::os::{process, subreaper};
use crate::sandbox::kill_user;
use crate::sandbox::root::{ROOT_DIRECTORY, RootCreationResult, hold_network_interface};
use crate::supervisor::{MIN_GRACE_PERIOD, Teardown};
use crate::{failpoint, supervisor};

mod limits {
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
}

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
    let left = termination.terminate(grace, || false)?;
    if termination.seen.is_empty() && left.is_empty() {
        return termination.kill(left);
    }

    failpoint::hit("agent.stop.after_term");
    termination.kill(left)?;
    failpoint::hit("agent.stop.after_kill");
    Ok(())
}

/// Kills all processes of the leases and cleaning runs in `scope`, without a grace period. A lost boundary counts as a
/// leftover in `tally`. `hook` is the subreaper of a hook that the caller has started, if any.
pub(crate) fn kill_remaining_processes(
    scope: &ProcessSearchScope,
    hook: Option<Id>,
    control: &StepControl,
    tally: &mut StepTally,
) -> Result<(), StepError> {
    let removed_earlier = tally.removed;
    let mut termination = JobTermination { hook, ..JobTermination::new(scope, control, tally) };
    let process_scan = termination.scan()?;
    termination.kill(process_scan)?;
    tally.removed += removed_earlier;

    for (supervisor, token) in scope.report_lost_boundaries()? {
        tally.left += 1;
        tally.evidence.set_summary("a supervisor was killed: end its processes and resume the worker".to_owned());
        tally.evidence.note("killed-supervisor-left-unknown-processes", format!("{} of lease {token}", supervisor.pid));
    }
    Ok(())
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
    let mut process_scan = termination.terminate(grace, &has_next_command)?;

    let mut backoff = Backoff::new();
    while !process_scan.processes.is_empty() && !has_next_command() {
        // Killing the job's cgroup would take a fresh root down with it.
        termination.kill_each(&process_scan)?;
        termination.wait_for_exits(&process_scan, &mut backoff)?;
        process_scan = termination.scan()?;
    }
    Ok(())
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
    /// The subreaper of a hook, which may not have recorded itself.
    hook: Option<Id>,
    /// The processes that must not get SIGTERM, because they have had their signal.
    terminated: HashSet<Id>,
    /// The processes that have been sent SIGKILL.
    killed: HashSet<Id>,
    /// Every process found so far, excluding supervisors.
    seen: HashSet<Id>,
    /// The time at which the supervisors count as stuck, unless another of the job's processes is found first.
    supervisor_deadline: Instant,
}

impl<'a> JobTermination<'a> {
    fn new(scope: &'a ProcessSearchScope, control: &'a StepControl, tally: &'a mut StepTally) -> Self {
        Self {
            scope,
            control,
            tally,
            hook: None,
            terminated: HashSet::new(),
            killed: HashSet::new(),
            seen: HashSet::new(),
            supervisor_deadline: Instant::now() + limits::SUPERVISOR_EXIT_TIMEOUT,
        }
    }

    /// Closes the leases, so that no new command can start.
    ///
    /// If a lease stays locked, its processes are killed first. The lock holder may be a job that can see its lease's
    /// directory, or a supervisor that was suspended while claiming a job.
    fn close_leases(&mut self) -> Result<(), StepError> {
        for lease in self.scope.leases()? {
            let deadline = Instant::now() + limits::LEASE_LOCK_TIMEOUT;
            let mut backoff = Backoff::new();
            let mut is_noted = false;
            while !supervisor::close_lease(&lease)? {
                if Instant::now() >= deadline {
                    if !std::mem::replace(&mut is_noted, true) {
                        self.tally.evidence.note("kept-locked", format!("lease {}", lease.epoch()));
                    }
                    let process_scan = self.scan()?;
                    self.kill(process_scan)?;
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
        for lease in self.scope.leases()? {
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

    /// Sends SIGTERM, and waits until the processes have exited, the grace period is over or `is_obsolete` returns
    /// `true`. Returns the last scan.
    fn terminate(&mut self, mut grace: Duration, is_obsolete: impl Fn() -> bool) -> Result<ProcessScan, StepError> {
        let mut process_scan = self.scan()?;
        // Usually the job has exited before its lease ends, and there is nothing to signal.
        if process_scan.is_empty() || is_obsolete() {
            return Ok(process_scan);
        }

        let mut earlier = Vec::new();
        let mut commands = self.scope.supervisor_records()?;
        commands.retain(|(_, record)| process_scan.supervisors.contains(&record.supervisor));
        for (execution, record) in &commands {
            let Some(teardown) = Teardown::read(&execution.records()) else { continue };
            let participants = teardown.participants(&process_scan.processes_of(record.supervisor));
            if !participants.is_empty() {
                grace = grace.max(teardown.time_left().min(MIN_GRACE_PERIOD));
                self.terminated.extend(participants);
                earlier.push((record.supervisor, teardown));
            }
        }
        let has_used_up_grace = |scan: &ProcessScan| {
            let overdue = earlier.iter().filter(|(_, teardown)| teardown.time_left().is_zero());
            let count: usize = overdue.map(|(id, teardown)| teardown.participants(&scan.processes_of(*id)).len()).sum();
            count > 0 && count == scan.processes.len()
        };

        // The supervisors must know of the teardown by the time their commands exit.
        let grace = grace_within(grace, self.control.time_left());
        for (execution, _) in &commands {
            Teardown::begin(&execution.records(), &[], grace, |_| true).save(&execution.records());
        }
        self.wake_up(&process_scan)?;

        let started = Instant::now();
        let mut backoff = Backoff::new();
        let mut may_signal = true;
        loop {
            let elapsed = started.elapsed();
            let has_ended = process_scan.is_empty() || self.are_supervisors_stuck(&process_scan);
            if has_ended || elapsed >= grace || has_used_up_grace(&process_scan) || is_obsolete() {
                return Ok(process_scan);
            }

            // Until a teardown begins, a new process can only have been forked just before its parent was terminated.
            if may_signal {
                may_signal = self.terminate_each(&process_scan)?.is_empty() && earlier.is_empty();
            }

            self.wait_for_exits(&process_scan, &mut backoff)?;
            self.control.pause((elapsed / 50).min(limits::MAX_GRACE_PAUSE).min(grace - elapsed))?;
            process_scan = self.scan()?;
        }
    }

    /// Thaws frozen cgroups, resumes suspended supervisors, and sends SIGHUP to commands at a terminal.
    fn wake_up(&mut self, process_scan: &ProcessScan) -> Result<(), StepError> {
        for group in self.scope.groups()? {
            group.thaw()?;
        }
        for supervisor in &process_scan.supervisors {
            self.send_signal(*supervisor, Signal::CONT)?;
        }
        for execution in self.scope.executions()? {
            supervisor::hang_up_terminal(&execution);
        }
        Ok(())
    }

    /// Sends SIGTERM and SIGCONT to each scanned process that has had no signal yet. Returns those that handle SIGTERM.
    fn terminate_each(&mut self, process_scan: &ProcessScan) -> Result<Vec<Id>, StepError> {
        let ids = process_scan.processes.iter().map(|process| process.id).filter(|id| self.terminated.insert(*id));

        // Handlers go first. Otherwise a shell could see its child die, and exit without running its trap. A process
        // that has exited since the scan still shows its handler, but cannot run it.
        let (handlers, others): (Vec<Id>, Vec<Id>) =
            ids.partition(|id| process::survives_signal(id.pid, Signal::TERM) && process::is_alive(*id));
        for id in handlers.iter().chain(&others) {
            self.send_signal(*id, Signal::TERM)?;
            self.send_signal(*id, Signal::CONT)?;
        }
        Ok(handlers)
    }

    /// Sends SIGKILL until the kernel shows that every boundary is empty, and removes the cgroups.
    fn kill(&mut self, mut process_scan: ProcessScan) -> Result<(), StepError> {
        let mut backoff = Backoff::new();
        let mut has_killed_user = false;
        loop {
            if !process_scan.is_empty() {
                self.kill_members(&process_scan)?;
            } else if self.remove_cgroups()? {
                // Nothing survives the killing of its user, but zombies keep that user in use until they are reaped.
                if has_killed_user || self.scope.active_user()?.is_none() {
                    return Ok(());
                }
                has_killed_user = self.kill_user()?;
            }

            self.wait_for_exits(&process_scan, &mut backoff)?;
            process_scan = self.scan()?;
        }
    }

    /// Kills the members of each boundary, including those that the scan has missed, and any stuck supervisors.
    fn kill_members(&mut self, process_scan: &ProcessScan) -> Result<(), StepError> {
        self.kill_each(process_scan)?;
        process_scan.subreapers.iter().try_for_each(|id| subreaper::kill_children(*id))?;

        // An init process that is about to exit must live to report the job's exit status.
        let are_supervisors_stuck = self.are_supervisors_stuck(process_scan);
        if process_scan.processes.is_empty() && !are_supervisors_stuck {
            return Ok(());
        }

        let groups = self.scope.groups()?;
        for group in &groups {
            group.child("job").kill(self.scope.roots.host().capabilities().cgroup_kill)?;
        }
        for init in &process_scan.namespace_inits {
            self.send_signal(*init, Signal::KILL)?;
        }
        if groups.is_empty() || process_scan.supervisors.is_empty() {
            self.kill_user()?;
        }

        for id in process_scan.supervisors.iter().copied().filter(|_| are_supervisors_stuck) {
            if !process_scan.subreapers.contains(&id) || subreaper::has_only_dead_children(id)? {
                self.scope.record_finished(id)?;
                self.send_signal(id, Signal::KILL)?;
                self.tally.evidence.count("supervisors-killed", 1);
            }
        }
        Ok(())
    }

    fn kill_each(&mut self, process_scan: &ProcessScan) -> Result<(), StepError> {
        for process in &process_scan.processes {
            self.send_signal(process.id, Signal::KILL)?;
            if self.killed.insert(process.id) {
                self.tally.evidence.note("killed", process.shown());
            }
        }
        Ok(())
    }

    /// Kills all processes of the worker's dedicated user, if it has any. Returns `false` if that failed.
    fn kill_user(&self) -> io::Result<bool> {
        let launcher = self.scope.roots.host().launcher();
        self.scope.active_user()?.map_or(Ok(true), |uid| kill_user::kill_user_processes(launcher, uid))
    }

    /// Kills what is left in the cgroups, and removes the empty ones. Returns `true` if none remains.
    fn remove_cgroups(&self) -> io::Result<bool> {
        let mut are_all_removed = true;
        for group in self.scope.groups()? {
            if group.populated()? {
                group.kill(self.scope.roots.host().capabilities().cgroup_kill)?;
                are_all_removed = false;
            } else {
                // This fails if a process has joined the cgroup since the check, or has not finished exiting.
                are_all_removed &= group.remove().is_ok();
            }
        }
        Ok(are_all_removed)
    }

    /// Returns `true` if no process of the job has been found for so long that its supervisors should have exited.
    fn are_supervisors_stuck(&self, process_scan: &ProcessScan) -> bool {
        process_scan.processes.is_empty() && Instant::now() >= self.supervisor_deadline
    }

    /// Waits for the job's processes to exit, or else for its supervisors. The wait is brief, because they may have
    /// started others.
    fn wait_for_exits(&self, process_scan: &ProcessScan, backoff: &mut Backoff) -> Result<(), StepError> {
        let ids: Vec<Id> = process_scan.processes.iter().map(|process| process.id).collect();
        let ids = if ids.is_empty() { &process_scan.supervisors } else { &ids };
        backoff.wait_for(ids, self.scope.roots.host().capabilities().pidfd, self.control)
    }

    fn scan(&mut self) -> Result<ProcessScan, StepError> {
        self.control.check()?;
        let process_scan = self.scope.scan(self.hook)?;
        if !process_scan.processes.is_empty() {
            self.supervisor_deadline = Instant::now() + limits::SUPERVISOR_EXIT_TIMEOUT;
        }

        self.seen.extend(process_scan.processes.iter().map(|process| process.id));
        self.tally.left = process_scan.processes.len() as u64 + process_scan.supervisors.len() as u64;
        self.tally.removed = (self.seen.len() - process_scan.processes.len()) as u64;
        Ok(process_scan)
    }

    /// Sends a signal. A permission error is only noted in the step's report, since a survivor makes the step time out.
    fn send_signal(&mut self, id: Id, signal: Signal) -> Result<(), StepError> {
        match process::signal(id, signal, self.scope.roots.host().capabilities().pidfd) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                self.tally.evidence.note("not-permitted", id.pid.to_string());
                Ok(())
            }
            sent => Ok(sent.map(drop)?),
        }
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
            process_scan.processes.push(handler.clone());
            if has_exited {
                child.kill().unwrap();
                wait_until("its exit", || !process::is_alive(handler.id)).await;
            }

            let mut tally = StepTally::default();
            let mut termination = JobTermination::new(&scope, &control, &mut tally);
            let handlers = termination.terminate_each(&process_scan).unwrap();

            child.kill().unwrap();
            child.wait().unwrap();
            assert_eq!(handlers.is_empty(), has_exited);
        }
    }
}
