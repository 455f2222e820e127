//! Runs a replica or an agent in its network namespace.
//!
//! The process cannot outlive the harness: its stdin is a pipe that only the harness holds, and it lives in the
//! harness's PID namespace.

use std::ffi::OsString;
use std::fs::{File, OpenOptions};
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use remuda_testbed::{child, wait};
use rustix::process::Signal;

/// How long to wait for a graceful shutdown. A replica hands over leadership and exits within 15 s.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(20);

/// A replica or agent process that can be started and stopped repeatedly.
#[derive(Debug)]
pub(crate) struct Process {
    /// The process's name, such as `replica-1` or `agent-1`.
    pub(crate) name: String,
    namespace: String,
    program: PathBuf,
    arguments: Vec<String>,
    log: PathBuf,
    /// Environment variables to set in addition to those inherited from the harness.
    pub(crate) environment: Vec<(&'static str, OsString)>,
    running: Option<(Child, ChildStdin)>,
}

impl Process {
    /// Describes a process that runs `program` with `arguments` in the network namespace `namespace`. Does not start
    /// it.
    pub(crate) fn new(name: String, namespace: &str, program: &Path, arguments: Vec<String>, logs: &Path) -> Self {
        let log = logs.join(format!("{name}.log"));
        let namespace = namespace.to_owned();
        let program = program.to_owned();
        Self { name, namespace, program, arguments, log, environment: Vec::new(), running: None }
    }

    /// Starts the process, appending its output to its log file.
    pub(crate) fn start(&mut self) -> Result<()> {
        ensure!(self.running.is_none(), "{} is already running", self.name);
        let log = OpenOptions::new().create(true).append(true).open(&self.log)?;
        // nsenter execs the program, so the child's PID is the program's.
        let mut child = Command::new("nsenter")
            .arg(format!("--net=/run/netns/{}", self.namespace))
            .arg(&self.program)
            .args(&self.arguments)
            .env("NO_COLOR", "1")
            .envs(self.environment.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::piped())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .with_context(|| format!("cannot start {}", self.name))?;
        let stdin = child.stdin.take().context("stdin was piped")?;
        self.running = Some((child, stdin));
        Ok(())
    }

    /// Returns the path of the process's executable.
    pub(crate) fn program(&self) -> &Path {
        &self.program
    }

    /// Sets the executable to use at the next start.
    pub(crate) fn replace_program(&mut self, program: &Path) {
        program.clone_into(&mut self.program);
    }

    /// Stops the process gracefully with SIGTERM, if it is running. Kills it and fails if it takes too long.
    pub(crate) async fn stop(&mut self) -> Result<()> {
        let Some((child, _)) = &mut self.running else { return Ok(()) };
        child::signal(child, Signal::TERM)?;
        let what = format!("{} to stop", self.name);
        let stopped = wait::until_async(&what, SHUTDOWN_TIMEOUT, async || Ok(child.try_wait()?)).await;
        self.kill()?;
        stopped.map(drop)
    }

    /// Kills the process with SIGKILL and reaps it. Returns `true` if it was alive.
    pub(crate) fn kill(&mut self) -> Result<bool> {
        let Some((mut child, _stdin)) = self.running.take() else { return Ok(false) };
        let alive = child.try_wait()?.is_none();
        child.kill()?;
        child.wait()?;
        Ok(alive)
    }

    /// Suspends the process with SIGSTOP.
    pub(crate) fn pause(&self) -> Result<()> {
        self.signal(Signal::STOP)
    }

    /// Resumes the process with SIGCONT.
    pub(crate) fn resume(&self) -> Result<()> {
        self.signal(Signal::CONT)
    }

    /// Returns the process's state letter from /proc, which is `T` while it is suspended.
    pub(crate) fn state(&self) -> Option<char> {
        let (child, _) = self.running.as_ref()?;
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", child.id())).ok()?;
        stat.rsplit_once(") ")?.1.chars().next()
    }

    /// Returns the size of the process's log file in bytes, including the output of earlier starts.
    pub(crate) fn log_size(&self) -> u64 {
        std::fs::metadata(&self.log).map_or(0, |log| log.len())
    }

    /// Returns the log output written after the byte offset `offset`.
    pub(crate) fn log_since(&self, offset: u64) -> Result<String> {
        let mut log = File::open(&self.log)?;
        log.seek(SeekFrom::Start(offset))?;
        let mut output = Vec::new();
        log.read_to_end(&mut output)?;
        Ok(String::from_utf8_lossy(&output).into_owned())
    }

    /// Returns the exit status if the process has exited on its own.
    pub(crate) fn ended(&mut self) -> Option<String> {
        let (child, _) = self.running.as_mut()?;
        child.try_wait().ok().flatten().map(|status| status.to_string())
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        let (child, _) = self.running.as_ref().with_context(|| format!("{} is not running", self.name))?;
        child::signal(child, signal)
    }
}
