//! Signals, waits for and stops child processes.

use std::ops::{Deref, DerefMut};
use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

/// How often to check whether a process has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long a process may take to exit after SIGTERM, before it is killed.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(60);

/// A child process that is stopped when it is dropped, so that it cannot outlive its test.
#[derive(Debug)]
pub struct Background(Child);

impl Background {
    /// Starts the command.
    pub fn spawn(command: &mut Command) -> Result<Self> {
        command.spawn().map(Self).with_context(|| format!("cannot start {}", command.get_program().display()))
    }
}

impl Deref for Background {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.0
    }
}

impl DerefMut for Background {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.0
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let _ = stop(&mut self.0);
    }
}

/// Sends a signal to a child process.
pub fn signal(child: &Child, signal: Signal) -> Result<()> {
    Ok(kill_process(Pid::from_child(child), signal)?)
}

/// Waits for a child process to exit. On timeout, stops it and any process group that it leads, and fails.
pub fn wait_or_stop(child: &mut Child, timeout: Duration) -> Result<ExitStatus> {
    if let Some(status) = wait_at_most(child, timeout)? {
        return Ok(status);
    }

    stop(child)?;
    bail!("the process was still running after {timeout:?}")
}

/// Stops a child process and any process group that it leads. Does nothing if the child has exited.
fn stop(child: &mut Child) -> Result<()> {
    if child.try_wait()?.is_some() {
        return Ok(());
    }

    // Jobs survive an agent that is killed, and would disturb later tests. SIGTERM lets it stop them first, and
    // SIGCONT wakes a process that the test has paused.
    let pid = Pid::from_child(child);
    for signal in [Signal::TERM, Signal::CONT] {
        let _ = kill_process_group(pid, signal).or_else(|_| kill_process(pid, signal));
    }
    wait_at_most(child, SHUTDOWN_TIMEOUT)?;

    let _ = kill_process_group(pid, Signal::KILL);
    child.kill()?;
    child.wait()?;
    Ok(())
}

/// Returns the child's exit status, or `None` if it is still running after `timeout`.
pub fn wait_at_most(child: &mut Child, timeout: Duration) -> Result<Option<ExitStatus>> {
    let deadline = Instant::now() + timeout;
    loop {
        let status = child.try_wait()?;
        if status.is_some() || Instant::now() >= deadline {
            return Ok(status);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
