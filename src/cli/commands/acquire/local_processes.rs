//! Tracks and ends the processes that CMD starts under `remuda acquire -- CMD`, so that none of them uses a worker
//! after its lease has ended.
//!
//! On Linux this process adopts the command's orphans, so all its processes stay our descendants. The command gets no
//! process group of its own, because it must share the terminal with the rest of its pipeline.
//!
//! This process cannot act on SIGKILL, so it starts a watchdog that waits for it to disappear. By then the orphans have
//! a new parent, and the watchdog recognizes them by the lease file in their environment.

use std::collections::HashSet;
use std::io::{Read as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};

use crate::output::streams::print_note;
use crate::process_table::{Process, list_processes, with_descendants};

/// The first argument that makes this executable run as a watchdog, which ends the processes of CMD if
/// `remuda acquire -- CMD` is killed.
const WATCHDOG_ARGUMENT: &str = "__acquire-watchdog";
/// The time between SIGTERM and SIGKILL. The registry's `HOLDER_STOP_TIME_MIN` depends on it.
pub(super) const KILL_GRACE_PERIOD: Duration = Duration::from_secs(5);
/// How long to wait for processes to disappear after SIGKILL. Those of other users, such as commands under `sudo`,
/// never do.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Which of the command's processes to end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    All,
    /// All of the command's processes except those that have started their own session, as the servers of `adb` and
    /// `ssh` do.
    ExceptDaemons,
}

/// The processes of a local command. A watchdog process ends them if this process is killed. Dropping this value stops
/// the watchdog.
pub(super) struct LocalProcesses {
    /// The children that this process had before the command started, such as the `tee` in `> >(tee log)`.
    unrelated: HashSet<u32>,
    watchdog: Option<Child>,
}

impl LocalProcesses {
    /// Prepares to track a command that is about to be started with `lease_file` in its environment.
    pub(super) fn prepare(lease_file: &Path) -> Self {
        #[cfg(target_os = "linux")]
        if let Err(error) = rustix::process::set_child_subreaper(Some(rustix::process::getpid())) {
            print_note(format_args!("warning: cannot track the command's background processes: {error}"));
        }
        let watchdog = start_watchdog(lease_file).inspect_err(|error| {
            print_note(format_args!("warning: the command will keep running if remuda is killed: {error}"));
        });
        let children = list_processes().into_iter().filter(|process| process.parent == std::process::id());
        Self { unrelated: children.map(|process| process.id).collect(), watchdog: watchdog.ok() }
    }

    /// Tells the watchdog which process is the command.
    pub(super) fn watch(&mut self, command: u32) {
        if let Some(input) = self.watchdog.as_mut().and_then(|watchdog| watchdog.stdin.as_mut()) {
            // Without this, the watchdog still finds the command by its environment.
            let _ = input.write_all(command.to_string().as_bytes());
        }
    }

    /// Reaps the orphaned processes that this process has adopted and that have exited. Skips `command`, because the
    /// code that spawned it waits for its status.
    pub(super) fn reap_orphans(&self, command: Option<u32>) {
        let is_orphan = |process: &&Process| self.is_child(process) && Some(process.id) != command;
        for process in list_processes().iter().filter(is_orphan).filter(|process| process.has_exited) {
            if let Some(id) = to_pid(process.id) {
                let _ = waitpid(Some(id), WaitOptions::NOHANG);
            }
        }
    }

    /// Returns the IDs of the command's running processes within `scope`.
    pub(super) fn running(&self, scope: Scope) -> Vec<u32> {
        let processes = list_processes();
        let own_session = processes.iter().find(|process| process.id == std::process::id()).and_then(|own| own.session);
        let tree = with_descendants(&processes, |process| self.is_child(process));
        let is_included =
            |process: &&Process| !process.has_exited && (scope == Scope::All || process.session == own_session);
        tree.iter().filter(is_included).map(|process| process.id).collect()
    }

    /// Stops the command's processes, parents first, so that no shell sees its child stop.
    pub(super) fn suspend(&self) {
        let mut stopped = HashSet::new();
        // A process may start another before its signal arrives.
        loop {
            let new: Vec<_> = self.running(Scope::All).into_iter().filter(|id| !stopped.contains(id)).collect();
            // The processes of other users cannot be stopped, and may never cease to start new ones.
            if new.iter().filter(|id| send_signal(**id, Signal::STOP)).count() == 0 {
                return;
            }
            stopped.extend(new);
        }
    }

    /// Continues the command's processes, children first.
    pub(super) fn resume(&self) {
        for id in self.running(Scope::All).into_iter().rev() {
            send_signal(id, Signal::CONT);
        }
    }

    /// Sends SIGTERM to the command's processes, and SIGKILL after a grace period or as soon as `must_kill` returns
    /// `true`. Returns when they have exited.
    pub(super) async fn end(&self, scope: Scope, must_kill: impl Fn() -> bool) {
        let began = Instant::now();
        let mut running = self.running(scope);
        // Only these get SIGTERM. Later ones may be cleaning up after it.
        for id in running.iter().filter(|_| !must_kill()) {
            send_signal(*id, Signal::TERM);
            send_signal(*id, Signal::CONT);
        }
        while !running.is_empty() {
            if began.elapsed() > KILL_GRACE_PERIOD + KILL_TIMEOUT {
                return print_note(format_args!("warning: cannot end the command's processes {running:?}"));
            }
            if began.elapsed() > KILL_GRACE_PERIOD || must_kill() {
                for id in &running {
                    send_signal(*id, Signal::KILL);
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            running = self.running(scope);
        }
    }

    fn is_child(&self, process: &Process) -> bool {
        process.parent == std::process::id() && !self.unrelated.contains(&process.id)
    }
}

impl Drop for LocalProcesses {
    fn drop(&mut self) {
        if let Some(watchdog) = &mut self.watchdog {
            let _ = watchdog.kill();
            let _ = watchdog.wait();
        }
    }
}

/// Sends a signal to a process. Returns `false` if that has just exited, or belongs to another user.
pub(super) fn send_signal(id: u32, signal: Signal) -> bool {
    to_pid(id).is_some_and(|process| kill_process(process, signal).is_ok())
}

fn to_pid(id: u32) -> Option<Pid> {
    Pid::from_raw(id.try_into().ok()?)
}

/// Starts the watchdog in its own process group, so that signals to our group do not reach it.
fn start_watchdog(lease_file: &Path) -> std::io::Result<Child> {
    let mut command = Command::new(std::env::current_exe()?);
    command.arg(WATCHDOG_ARGUMENT).arg(lease_file).process_group(0);
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()
}

/// Runs this process as a watchdog if it was started as one, and otherwise returns `None`.
///
/// Standard input delivers the command's process ID, and ends when `remuda acquire` has died. Nothing renews the lease
/// from then on, so the command's processes are killed without a grace period.
pub(crate) fn run_as_watchdog() -> Option<ExitCode> {
    let mut args = std::env::args_os().skip(1);
    args.next().filter(|first| first == WATCHDOG_ARGUMENT)?;
    let lease_file = args.next()?;

    let mut input = String::new();
    let _ = std::io::stdin().read_to_string(&mut input);
    let mut command = input.parse::<u32>().ok();

    let marker = [b"_LEASE=", lease_file.as_bytes()].concat();
    let has_marker = |id: u32| {
        let environment = std::fs::read(format!("/proc/{id}/environ")).unwrap_or_default();
        environment.split(|byte| *byte == 0).any(|variable| variable.ends_with(&marker))
    };

    let began = Instant::now();
    while began.elapsed() < KILL_TIMEOUT {
        let tree = with_descendants(&list_processes(), |process| Some(process.id) == command || has_marker(process.id));
        let running: Vec<_> = tree.iter().filter(|process| !process.has_exited).collect();
        if running.is_empty() {
            return Some(ExitCode::SUCCESS);
        }

        for process in running {
            send_signal(process.id, Signal::KILL);
        }
        // The command's ID may be reused from now on.
        command = None;
        std::thread::sleep(POLL_INTERVAL);
    }
    Some(ExitCode::FAILURE)
}
