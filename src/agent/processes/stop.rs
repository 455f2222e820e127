//! Ending what leases started: TERM, grace, KILL, and nothing left.
//!
//! First every lease of the scope is closed, so that nothing new begins. TERM (and CONT, for those that are stopped) goes
//! to the job's processes, not to the supervisor, which is to record how the job ended; commands at a terminal get HUP before.
//! What is left after the grace is killed, group by group where there are groups. The supervisor then ends by itself; if it
//! does not, it is killed too. What else is in a fresh root is killed with its group, once the job has ended.
//!
//! ```text
//! forbid ──> HUP ──> TERM, CONT ──grace──> KILL ──> supervisors ──> groups removed ──> observed: none
//! ```
//!
//! Invariants
//! * Each process gets TERM once, also one that appeared during the grace.
//! * "Stopped" is said only of a scope that was looked at twice after the last signal, and had no living process. Where the jobs
//!   had a user of their own, the second look is the kernel's answer that no process has that user.
//!
//! Never here: strays that left the group and the tree; see `strays`.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tokio_util::sync::CancellationToken;

use super::control::{Backoff, Control, StepError};
use super::evidence::{Evidence, Tally};
use super::search::{ProcessScan, Scope};
use crate::host::LeasePaths;
use crate::os::cgroup::Cgroup;
use crate::os::process;
use crate::os::process::{Id, Process};
use crate::sandbox::root::{Made, ROOT};
use crate::supervisor::finished;
use crate::{failpoint, supervisor};

pub(super) mod limits {
    use std::time::Duration;

    /// What a supervisor may take to record an end whose processes are gone: one sync.
    pub(super) const RECORDING: Duration = Duration::from_millis(1500);
    /// What a supervisor may take to take a job on, while it keeps the lease's folder locked.
    pub(super) const CLAIMING: Duration = Duration::from_millis(1500);
    /// What ending a lease may take beyond the grace.
    pub(super) const AFTER_GRACE: Duration = Duration::from_secs(10);
    /// Scans in a row that must find no process before the job counts as stopped: one scan may miss a process that forks.
    pub(in super::super) const LOOKS: u32 = 2;
}

/// Ends all leases of the scope. `ended` says at any time what was done so far.
pub(crate) fn stop(scope: &Scope, grace: Duration, control: &Control, ended: &mut Tally) -> Result<(), StepError> {
    let mut stopping = Termination::new(scope, control, ended);
    stopping.forbid()?;
    let _mounts = stopping.hold_roots()?;
    // Mostly the job is over when its lease is, and nobody is left to be asked.
    let mut found = stopping.look()?;
    if !found.proves_empty() {
        stopping.thaw_and_hang_up()?;
        let left = stopping.ask(grace)?;
        failpoint::hit("agent.stop.after_term");
        let left = stopping.kill(left)?;
        failpoint::hit("agent.stop.after_kill");
        found = stopping.wait_for_supervisors(left)?;
    }
    stopping.observe(found)
}

/// Ends one lease's processes, without cleaning up after them. True: observed that none is left.
///
/// Nothing is started for the lease afterwards. To break it off, cancel the token and await it.
pub(crate) async fn stop_lease(lease: &LeasePaths, grace: Duration, cancel: &CancellationToken) -> io::Result<bool> {
    let scope = scope_of(lease)?;
    let control = Control::new(grace + limits::AFTER_GRACE, cancel);
    let stopped = tokio::task::spawn_blocking(move || stop(&scope, grace, &control, &mut Tally::default()));
    match stopped.await.map_err(io::Error::other)? {
        Ok(()) => Ok(true),
        Err(StepError::Io(error)) => Err(error),
        Err(StepError::Cancelled | StepError::TimedOut) => Ok(false),
    }
}

/// Ends a job's processes with the same signals as [`stop`], but leaves the lease open and its fresh root running, so that one more
/// command can be started there. It proves nothing: `stop` must still follow.
///
/// Returns early once `has_next_command` is `true`. That is checked between each scan and its signals, so the next command is never
/// signaled.
pub(crate) fn end_job_processes(
    lease: &LeasePaths,
    grace: Duration,
    control: &Control,
    ended: &mut Tally,
    has_next_command: impl Fn() -> bool,
) -> Result<(), StepError> {
    let scope = scope_of(lease)?;
    let mut stopping = Termination::new(&scope, control, ended);
    let kill_at = Instant::now() + grace;
    let mut backoff = Backoff::new();
    let mut has_woken_job = false;
    loop {
        let found = stopping.look()?;
        if (found.sure && found.processes.is_empty()) || has_next_command() {
            return Ok(());
        }
        if !std::mem::replace(&mut has_woken_job, true) {
            stopping.thaw_and_hang_up()?;
        }
        if Instant::now() < kill_at {
            stopping.terminate_each(&found)?;
        } else {
            // Killing the job's cgroup would take a fresh root down with it.
            stopping.kill_each(&found)?;
        }
        stopping.wait_for_processes(&found, &mut backoff)?;
    }
}

/// Returns the scope of one lease, including the root that was made ahead for it.
fn scope_of(lease: &LeasePaths) -> io::Result<Scope> {
    let before = lease.roots().epochs()?.into_iter().rev().find(|epoch| *epoch < lease.epoch());
    let first = before.filter(|token| lease.roots().lease(*token).folder().join(ROOT).exists());
    Ok(Scope { roots: lease.roots().clone(), tokens: first.unwrap_or(lease.epoch())..=lease.epoch() })
}

/// Mount namespaces that are closed beside the return: to unmount takes as long as the job has touched files.
struct HeldMounts(Vec<File>);

impl Drop for HeldMounts {
    fn drop(&mut self) {
        let held = std::mem::take(&mut self.0);
        if !held.is_empty() {
            // Without a thread they are closed here.
            let _ = std::thread::Builder::new().spawn(move || drop(held));
        }
    }
}

struct Termination<'a> {
    scope: &'a Scope,
    control: &'a Control,
    ended: &'a mut Tally,
    /// Those that got TERM.
    terminated: HashSet<Id>,
    /// Those that were killed, one by one or with their group.
    killed: HashSet<Id>,
    /// Those that were found at all, supervisors left out.
    met: HashSet<Id>,
}

impl<'a> Termination<'a> {
    fn new(scope: &'a Scope, control: &'a Control, ended: &'a mut Tally) -> Self {
        Self { scope, control, ended, terminated: HashSet::new(), killed: HashSet::new(), met: HashSet::new() }
    }

    /// Thaws frozen cgroups so that signals arrive, and sends SIGHUP to commands at a terminal.
    fn thaw_and_hang_up(&self) -> io::Result<()> {
        for group in self.scope.groups()? {
            group.thaw()?;
        }
        for execution in self.scope.executions()? {
            supervisor::hang_up(&execution);
        }
        Ok(())
    }

    /// Sends SIGTERM and SIGCONT to each process that has not had them yet.
    fn terminate_each(&mut self, found: &ProcessScan) -> Result<(), StepError> {
        for (process, _) in &found.processes {
            if self.terminated.insert(process.id) {
                self.send(process.id, Signal::TERM)?;
                self.send(process.id, Signal::CONT)?;
            }
        }
        Ok(())
    }

    fn kill_each(&mut self, found: &ProcessScan) -> Result<(), StepError> {
        for (process, proof) in &found.processes {
            kill(self.scope, process, proof, &mut self.ended.evidence)?;
            if self.killed.insert(process.id) {
                self.ended.evidence.note("killed", process.shown());
            }
        }
        Ok(())
    }

    /// Closes the leases. Whoever keeps one of them locked is ended first: a job that sees its lease's folder, or a supervisor that
    /// was stopped while it took a job on. That one may not be on record yet.
    fn forbid(&mut self) -> Result<(), StepError> {
        for epoch in self.scope.epochs()? {
            let lease = self.scope.roots.lease(epoch);
            let (until, mut backoff) = (Instant::now() + limits::CLAIMING, Backoff::new());
            let mut is_noted = false;
            while !supervisor::forbid(&lease)? {
                if Instant::now() >= until {
                    if !std::mem::replace(&mut is_noted, true) {
                        self.ended.evidence.note("kept-locked", format!("lease {epoch}"));
                    }
                    let found = self.scope.everyone()?;
                    let left = self.kill(found)?;
                    self.wait_for_supervisors(left)?;
                }
                backoff.wait(self.control)?;
            }
        }
        Ok(())
    }

    /// Keeps the mounts of the leases' fresh roots beyond their processes. Those that are being made are killed: a supervisor
    /// may wait for them.
    fn hold_roots(&self) -> io::Result<HeldMounts> {
        let mut held = HeldMounts(Vec::new());
        for lease in self.scope.epochs()?.into_iter().map(|epoch| self.scope.roots.lease(epoch)) {
            let maker = lease.group().map(|group| group.child(ROOT)).filter(Cgroup::exists);
            match maker.map(|maker| (maker, Made::read(&lease.folder().join(ROOT)))) {
                Some((maker, None)) => maker.kill(true)?,
                Some((_, Some(made))) => {
                    held.0
                        .extend(made.living().and_then(|first| File::open(format!("/proc/{}/ns/mnt", first.pid)).ok()));
                }
                None => {}
            }
        }
        Ok(held)
    }

    /// TERM and CONT, and patience. Gives the last look, as the following ones do.
    fn ask(&mut self, grace: Duration) -> Result<ProcessScan, StepError> {
        let until = Instant::now() + grace;
        let mut backoff = Backoff::new();
        loop {
            let found = self.look()?;
            if (found.sure && found.processes.is_empty()) || Instant::now() >= until {
                return Ok(found);
            }
            self.terminate_each(&found)?;
            self.wait_for_processes(&found, &mut backoff)?;
        }
    }

    /// KILL until none of the job's processes is left.
    fn kill(&mut self, mut found: ProcessScan) -> Result<ProcessScan, StepError> {
        let at_once = self.scope.roots.host().capabilities().cgroup_kill;
        let mut backoff = Backoff::new();
        loop {
            if found.sure && found.processes.is_empty() {
                return Ok(found);
            }
            for group in self.scope.groups()? {
                group.child("job").kill(at_once)?;
            }
            self.kill_each(&found)?;
            self.wait_for_processes(&found, &mut backoff)?;
            found = self.look()?;
        }
    }

    /// A supervisor ends once it has no child; one that does not is killed with its group. Gives the last look.
    fn wait_for_supervisors(&mut self, mut found: ProcessScan) -> Result<ProcessScan, StepError> {
        let at_once = self.scope.roots.host().capabilities().cgroup_kill;
        let until = Instant::now() + limits::RECORDING;
        let mut backoff = Backoff::new();
        loop {
            if found.supervisors.is_empty() {
                return Ok(found);
            }
            if Instant::now() >= until {
                for group in self.scope.groups()? {
                    group.kill(at_once)?;
                }
                for id in found.supervisors.iter().copied() {
                    if found.sure && found.processes.is_empty() {
                        record_end_of(self.scope, id);
                    }
                    self.send(id, Signal::KILL)?;
                    self.ended.evidence.count("supervisors-killed", 1);
                }
            }
            backoff.wait_for(&found.supervisors, self.by_handle(), self.control)?;
            found = self.look()?;
        }
    }

    /// The post-condition: groups empty and removed, no process descends from a supervisor. `found`: the look after the last signal.
    fn observe(&mut self, mut found: ProcessScan) -> Result<(), StepError> {
        let at_once = self.scope.roots.host().capabilities().cgroup_kill;
        let mut backoff = Backoff::new();
        let mut looks = 0;
        loop {
            let mut empty = found.proves_empty();
            for group in self.scope.groups()? {
                if group.populated()? {
                    group.kill(at_once)?;
                    empty = false;
                } else if group.remove().is_err() {
                    // A process entered between the two looks, or is not quite gone yet.
                    empty = false;
                }
            }
            looks = match empty {
                // Neither in a group nor elsewhere: nobody can have been missed.
                true if found.user.is_some_and(process::is_unused_user) => limits::LOOKS,
                true => looks + 1,
                false => 0,
            };
            if looks >= limits::LOOKS {
                return Ok(());
            }
            backoff.wait(self.control)?;
            found = self.look()?;
        }
    }

    /// Waits until the processes that were found have ended, but not for long: they may have started others.
    fn wait_for_processes(&self, found: &ProcessScan, backoff: &mut Backoff) -> Result<(), StepError> {
        let ids: Vec<Id> = found.processes.iter().map(|(process, _)| process.id).collect();
        backoff.wait_for(&ids, self.by_handle(), self.control)
    }

    fn by_handle(&self) -> bool {
        self.scope.roots.host().capabilities().pidfd
    }

    fn look(&mut self) -> Result<ProcessScan, StepError> {
        self.control.check()?;
        let found = self.scope.family()?;
        self.met.extend(found.processes.iter().map(|(process, _)| process.id));
        self.ended.left = found.processes.len() as u64 + found.supervisors.len() as u64;
        self.ended.removed = (self.met.len() as u64).saturating_sub(found.processes.len() as u64);
        Ok(found)
    }

    fn send(&mut self, id: Id, signal: Signal) -> Result<bool, StepError> {
        send(self.scope, id, signal, &mut self.ended.evidence)
    }
}

/// Kills a process; where it was gone before the signal came, what it may have forked meanwhile, by its process group.
///
/// A lease's processes are in sessions of the lease's own, which no other process can enter, and so are their groups. That
/// holds for those that come from the lease by descent, not for one that only has a file open in its folder.
pub(crate) fn kill(scope: &Scope, process: &Process, proof: &str, evidence: &mut Evidence) -> Result<(), StepError> {
    let hit = send(scope, process.id, Signal::KILL, evidence)?;
    let by_descent = matches!(proof, "cgroup" | "tree" | "mark");
    if !hit && by_descent && process.session > 1 && process.session != process::session() {
        process::kill_group(process.group);
    }
    Ok(())
}

/// Records for a supervisor that is about to be killed that no process was left below it.
pub(super) fn record_end_of(scope: &Scope, supervisor: Id) {
    for execution in scope.executions().unwrap_or_default() {
        if matches!(supervisor::supervisor_record(&execution), Ok(Some(record)) if record.supervisor == supervisor) {
            finished::record_end(&execution.records());
        }
    }
}

/// Sends a signal; what must not be signalled is noted, not an error: the post-condition will tell.
pub(super) fn send(scope: &Scope, id: Id, signal: Signal, evidence: &mut Evidence) -> Result<bool, StepError> {
    match process::signal(id, signal, scope.roots.host().capabilities().pidfd) {
        Ok(sent) => Ok(sent),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            evidence.note("not-permitted", id.pid.to_string());
            Ok(false)
        }
        Err(error) => Err(error.into()),
    }
}
