//! Keeps track of the benchmark's child processes, so that they are stopped when it exits or is interrupted.
//!
//! # Invariants
//! * No child outlives its [`Process`] value or this program, unless this program is killed with SIGKILL.

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use remuda_testbed::{child, wait};
use rustix::process::{Pid, Signal, kill_process};
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};

/// How long a process has to exit after a signal before it is killed.
pub(crate) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// The bit for SIGINT in the kernel's mask of ignored signals.
const SIGINT_MASK: u64 = 1 << 1;

/// All running child processes. No process can be started while this lock is held.
static RUNNING: Mutex<Vec<Pid>> = Mutex::new(Vec::new());

fn spawn(command: &mut Command) -> std::io::Result<Child> {
    let mut running = RUNNING.lock().expect("the lock is never poisoned");
    let child = command.spawn()?;
    running.push(Pid::from_child(&child));
    Ok(child)
}

/// Starts a replica or agent with additional environment variables. It must be ended with [`kill_daemon`].
pub(crate) fn start_daemon(daemon: &mut remuda_testbed::Process, variables: &[(&str, &str)]) -> Result<()> {
    let mut running = RUNNING.lock().expect("the lock is never poisoned");
    let pid = daemon.start_with(|command| command.envs(variables.iter().copied()))?;
    running.extend(Pid::from_raw(pid.cast_signed()));
    Ok(())
}

/// Kills a replica or agent with SIGKILL, unless it has already exited.
pub(crate) fn kill_daemon(daemon: &mut remuda_testbed::Process) {
    let _ = daemon.kill();
    if let Some(pid) = daemon.pids().last().and_then(|pid| Pid::from_raw(pid.cast_signed())) {
        unregister(pid);
    }
}

fn unregister(pid: Pid) {
    RUNNING.lock().expect("the lock is never poisoned").retain(|running| *running != pid);
}

/// Installs SIGINT and SIGTERM handlers that stop all children, remove `directory` and exit. Once `runtime` is dropped,
/// both signals have no effect.
pub(crate) fn install_signal_handlers(runtime: &Runtime, directory: &Path) -> Result<()> {
    let _entered = runtime.enter();
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let directory = directory.to_owned();
    runtime.spawn(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
        stop_all_and_exit(&directory);
    });
    Ok(())
}

/// Stops all child processes, removes `directory` and exits.
fn stop_all_and_exit(directory: &Path) {
    // Hold the lock until exit, so that other threads can neither start a process nor exit first.
    let running = RUNNING.lock().expect("the lock is never poisoned");
    running.iter().for_each(|pid| interrupt(*pid));
    let _ = wait::until("children to exit", SHUTDOWN_TIMEOUT, || Ok(running.iter().copied().all(ended).then_some(())));
    for pid in running.iter().filter(|pid| !ended(**pid)) {
        let _ = kill_process(*pid, Signal::KILL);
    }
    let _ = std::fs::remove_dir_all(directory);
    std::process::exit(130);
}

/// Asks a process to exit immediately.
///
/// Prefers SIGINT, because on SIGTERM PostgreSQL waits for its clients. Falls back to SIGTERM if the process ignores
/// SIGINT, as the descendants of a shell's background job do by default.
fn interrupt(pid: Pid) {
    let status = procfs::process::Process::new(pid.as_raw_nonzero().get()).and_then(|process| process.status());
    let ignores = status.is_ok_and(|status| status.sigign & SIGINT_MASK != 0);
    // An error means that the process has already exited.
    let _ = kill_process(pid, if ignores { Signal::TERM } else { Signal::INT });
}

/// Returns `true` if the child has exited, whether or not it has been reaped.
fn ended(pid: Pid) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero())).unwrap_or_default();
    stat.rsplit(')').next().is_none_or(|rest| rest.trim_start().is_empty() || rest.trim_start().starts_with('Z'))
}

/// Runs a command to completion and returns its stdout. Fails if the command fails.
pub(crate) fn run_checked(command: &mut Command) -> Result<String> {
    run_with_stderr_callback(command, |_, _| {})
}

/// Runs a command to completion and returns its stdout. Calls `on_stderr` with the process id and an empty line at
/// startup, and then with each line of stderr.
pub(crate) fn run_with_stderr_callback(command: &mut Command, mut on_stderr: impl FnMut(u32, &str)) -> Result<String> {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = spawn(command).with_context(|| format!("{command:?}"))?;
    let pid = Pid::from_child(&child);
    let id = child.id();
    let stderr = child.stderr.take();
    // Read both streams concurrently, because the child blocks when either pipe is full.
    let ending = std::thread::spawn(move || child.wait_with_output());
    on_stderr(id, "");
    let mut stderr_text = String::new();
    for line in stderr.into_iter().flat_map(|stderr| BufReader::new(stderr).split(b'\n')).map_while(Result::ok) {
        let line = String::from_utf8_lossy(&line);
        on_stderr(id, &line);
        stderr_text.extend([&*line, "\n"]);
    }
    let ended = ending.join().expect("waiting does not panic");
    unregister(pid);
    let output = ended?;
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    ensure!(output.status.success(), "{command:?}: {printed}{stderr_text}");
    Ok(printed)
}

/// A running process outside the replica set, such as etcd or a client. It is interrupted when it is dropped.
#[derive(Debug)]
pub(crate) struct Process {
    name: String,
    child: Child,
}

impl Process {
    /// Starts `command`, redirecting its output to the file `log`.
    pub(crate) fn start(name: &str, command: &mut Command, log: &Path) -> Result<Self> {
        let log = File::create(log).with_context(|| log.display().to_string())?;
        let command = command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let child = spawn(command).with_context(|| format!("cannot start {name}"))?;
        Ok(Self { name: name.to_owned(), child })
    }

    /// Returns the process id.
    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    /// Kills the process with SIGKILL.
    pub(crate) fn kill(mut self) {
        // An error means that the process has already exited. `Drop` reaps it.
        let _ = self.child.kill();
    }

    /// Fails if the process has exited.
    pub(crate) fn ensure_running(&mut self) -> Result<()> {
        match self.child.try_wait()? {
            None => Ok(()),
            Some(status) => bail!("{} ended with {status}", self.name),
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let pid = Pid::from_child(&self.child);
        interrupt(pid);
        let _ = child::wait_at_most(&mut self.child, SHUTDOWN_TIMEOUT);
        let _ = self.child.kill();
        let _ = self.child.wait();
        unregister(pid);
    }
}

/// Retries `attempt` until it succeeds or `limit` has elapsed.
pub(crate) fn until<T>(what: &str, limit: Duration, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    wait::until_precisely(what, limit, || attempt().map(Some))
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    #[test]
    fn dropping_a_process_stops_and_unregisters_it() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let process = Process::start("sleep", Command::new("sleep").arg("600"), log.path()).unwrap();
        let pid = Pid::from_child(&process.child);
        assert!(!ended(pid) && RUNNING.lock().unwrap().contains(&pid));
        drop(process);
        assert!(ended(pid) && !RUNNING.lock().unwrap().contains(&pid));
    }

    #[test]
    fn process_that_ignores_sigint_stops_promptly() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let mut program = Command::new("sh");
        let process = Process::start("sleep", program.args(["-c", "trap '' INT; exec sleep 600"]), log.path());
        let process = process.unwrap();
        until("it to ignore them", SHUTDOWN_TIMEOUT, || {
            let status = procfs::process::Process::new(process.id().try_into()?)?.status()?;
            ensure!(status.name == "sleep" && status.sigign & SIGINT_MASK != 0);
            Ok(())
        })
        .unwrap();
        let began = Instant::now();
        drop(process);
        assert!(began.elapsed() < SHUTDOWN_TIMEOUT, "the process did not exit before the shutdown timeout");
    }

    #[test]
    fn stderr_is_streamed_to_the_callback() {
        let mut lines = Vec::new();
        let program = "echo one >&2; echo out; echo two >&2; exit $0";
        let mut run = |status| {
            run_with_stderr_callback(Command::new("sh").args(["-c", program, status]), |_, line| {
                lines.push(line.to_owned())
            })
        };
        assert_eq!(run("0").unwrap(), "out\n");
        let why = run("3").expect_err("it fails").to_string();
        assert!(why.contains("out\none\ntwo\n"), "{why}");
        assert_eq!(lines, ["", "one", "two", "", "one", "two"]);
    }
}
