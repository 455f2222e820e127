//! Wraps a test bed process with support for failpoints.
//!
//! Failpoints are configured on each start, and fire only while the process's gate file exists. Each one that fires
//! appends a line, called a mark, to the marks file.

use std::ops::{Deref, DerefMut};
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;

use crate::{program, transition_log};

/// The interval at which the marks file is polled.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A replica or agent process, which may be running or stopped.
#[derive(Debug)]
pub(crate) struct Process {
    inner: remuda_testbed::Process,
    /// The PID of each start of this process, oldest first.
    pids: Vec<u32>,
    /// The `--set` arguments that override the configuration file.
    settings: Vec<String>,
}

impl Deref for Process {
    type Target = remuda_testbed::Process;

    fn deref(&self) -> &Self::Target {
        &self.inner
    }
}

impl DerefMut for Process {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.inner
    }
}

impl Process {
    /// Prepares a process that will run `remuda {subcommand}`, with its configuration, log, gate and marks files in
    /// `directory`.
    pub(crate) fn new(subcommand: &'static str, name: &str, directory: &Path, settings: &str) -> Result<Self> {
        let inner = remuda_testbed::Process::new(program::path(), subcommand, name, directory, settings)?;
        Ok(Self { inner, pids: Vec::new(), settings: Vec::new() })
    }

    /// Sets the executable to use from the next start on.
    pub(crate) fn upgrade(&mut self, program: std::path::PathBuf) {
        self.program = program;
    }

    /// Returns the PID of each start of this process, oldest first.
    pub(crate) fn pids(&self) -> &[u32] {
        &self.pids
    }

    /// Sets the `key=value` overrides of the configuration file to use from the next start on.
    pub(crate) fn settings(&mut self, settings: &[&str]) {
        self.settings = settings.iter().flat_map(|setting| ["--set".to_owned(), (*setting).to_owned()]).collect();
    }

    /// Starts the process with the given failpoint configuration, which may be empty. The gate starts out closed.
    pub(crate) fn start(&mut self, failpoints: &str) -> Result<()> {
        self.close_gate();
        let files = [("REMUDA_FAILPOINT_MARKS", self.file("marks")), ("REMUDA_FAILPOINT_GATE", self.file("gate"))];
        let variables = [("REMUDA_LOG", transition_log::LOG_FILTER), ("REMUDA_FAILPOINTS", failpoints)];
        self.pids.push(self.inner.start_with(|command| command.args(&self.settings).envs(files).envs(variables))?);
        Ok(())
    }

    /// Runs a second instance of this process until it exits, and returns its exit status and output.
    pub(crate) async fn run_second_instance(&self, timeout: Duration) -> Result<(ExitStatus, String)> {
        let mut command = tokio::process::Command::from(self.command());
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true).spawn()?;
        let _stdin = child.stdin.take();
        let ended = tokio::time::timeout(timeout, child.wait_with_output()).await;
        let output = ended.with_context(|| format!("a second {} goes on", self.name))??;
        let text = [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).into_owned()).concat();
        Ok((output.status, text))
    }

    /// Opens the gate, which enables all configured failpoints.
    pub(crate) fn open_gate(&self) -> Result<()> {
        Ok(std::fs::write(self.file("gate"), "")?)
    }

    /// Opens the gate for the named failpoint only.
    pub(crate) fn open_gate_of(&self, failpoint: &str) -> Result<()> {
        std::fs::create_dir_all(self.file("gate"))?;
        Ok(std::fs::write(self.file("gate").join(failpoint), "")?)
    }

    /// Closes the gate, which disables all failpoints.
    pub(crate) fn close_gate(&self) {
        let _ = std::fs::remove_file(self.file("gate")).or_else(|_| std::fs::remove_dir_all(self.file("gate")));
    }

    /// Returns the failpoints that have fired across all starts of the process, each as `name action`.
    pub(crate) fn marks(&self) -> Vec<String> {
        let text = std::fs::read_to_string(self.file("marks")).unwrap_or_default();
        text.lines().map(|line| line.rsplit_once(' ').map_or(line, |(what, _pid)| what).to_owned()).collect()
    }

    /// Waits until at least `count` failpoints have fired.
    pub(crate) async fn wait_for_failpoints(&self, count: usize, timeout: Duration) -> Result<()> {
        let began = Instant::now();
        while self.marks().len() < count {
            ensure!(began.elapsed() < timeout, "{}: {:?} instead of {count} marks", self.name, self.marks());
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits for the process to exit, and checks that it was aborted, as by an `abort` failpoint.
    pub(crate) async fn wait_for_abort(&mut self, timeout: Duration) -> Result<()> {
        let status = self.ended(timeout).await?;
        ensure!(status.signal() == Some(Signal::ABORT.as_raw()), "{} ended with {status}", self.name);
        Ok(())
    }

    /// Returns the CPU time that the running process has used.
    pub(crate) fn cpu_time(&self) -> Result<Duration> {
        let pid = self.pid().with_context(|| format!("{} does not run", self.name))?;
        let stat = procfs::process::Process::new(i32::try_from(pid)?)?.stat()?;
        Ok(Duration::from_millis((stat.utime + stat.stime) * 1000 / procfs::ticks_per_second()))
    }

    /// Returns `true` if the process was started and the test has not yet killed it or waited for its exit.
    pub(crate) fn runs(&self) -> bool {
        self.pid().is_some()
    }
}

/// Copies the executable under test to `to`.
///
/// The copy is made by `cp`. If this process wrote it, a child forked by another test could briefly inherit the open
/// file, and executing the copy would fail with "text file busy".
pub(crate) fn copy_program(to: &Path) -> std::io::Result<()> {
    let status = Command::new("cp").arg(program::path()).arg(to).status()?;
    if status.success() { Ok(()) } else { Err(std::io::Error::other(format!("cp: {status}"))) }
}
