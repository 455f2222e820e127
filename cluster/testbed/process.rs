//! A replica or an agent as a child process: its settings file, its log, and its end.
//!
//! Its standard input is a pipe that only this process holds, so that it ends when this process dies.
//!
//! Invariants
//! * A process that was started is waited for, also when a test fails.

use std::ffi::OsString;
use std::fs::OpenOptions;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};

/// Between two looks at a process.
const LOOK: Duration = Duration::from_millis(5);
/// Lines of a log that are shown after a failure.
const TAIL: usize = 60;

/// `remuda server` or `remuda agent`, running or not.
#[derive(Debug)]
pub struct Process {
    /// Such as `replica-1`. Its files have this name.
    pub name: String,
    /// The executable of its next start.
    pub program: PathBuf,
    word: &'static str,
    folder: PathBuf,
    environment: Vec<(&'static str, OsString)>,
    running: Option<Child>,
}

impl Process {
    /// One that will run `{program} {word}`, with its files in `folder`. Its settings are written at once.
    pub fn new(program: &Path, word: &'static str, name: &str, folder: &Path, settings: &str) -> Result<Self> {
        let (name, program, folder) = (name.to_owned(), program.to_owned(), folder.to_owned());
        let process = Self { name, program, word, folder, environment: Vec::new(), running: None };
        std::fs::write(process.file("toml"), settings)?;
        Ok(process)
    }

    /// Its file with this extension: `toml` has its settings, `log` what it printed.
    pub fn file(&self, extension: &str) -> PathBuf {
        self.folder.join(format!("{}.{extension}", self.name))
    }

    /// Adds to its environment, from its next start on.
    pub fn set(&mut self, variables: impl IntoIterator<Item = (&'static str, OsString)>) {
        self.environment.extend(variables);
    }

    /// Starts it. `prepare` may add to its command, before what was [`set`](Self::set).
    pub fn start_with(&mut self, prepare: impl FnOnce(&mut Command) -> &mut Command) -> Result<u32> {
        ensure!(self.running.is_none(), "{} runs already", self.name);
        let log = OpenOptions::new().create(true).append(true).open(self.file("log"))?;
        let mut command = self.command();
        prepare(command.stdout(log.try_clone()?).stderr(log)).envs(self.environment.iter().cloned());
        let child = command.spawn().with_context(|| format!("cannot start {}", self.program.display()))?;
        Ok(self.running.insert(child).id())
    }

    /// The command that starts it.
    pub fn command(&self) -> Command {
        let mut command = Command::new(&self.program);
        command.args([self.word, "--exit-with-parent", "--config"]).arg(self.file("toml"));
        command.env("NO_COLOR", "1").stdin(Stdio::piped());
        command
    }

    /// Its id, from its start until it was seen to end.
    pub fn pid(&self) -> Option<u32> {
        self.running.as_ref().map(Child::id)
    }

    /// Whether it was started and has not ended by itself.
    pub fn is_alive(&mut self) -> bool {
        self.running.as_mut().is_some_and(|child| matches!(child.try_wait(), Ok(None)))
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let child = self.running.as_ref().with_context(|| format!("{} does not run", self.name))?;
        Ok(kill_process(Pid::from_child(child), signal)?)
    }

    /// Closes its standard input, as the death of this process would. An agent then ends its jobs, and itself.
    pub fn hang_up(&mut self) {
        drop(self.running.as_mut().map(|child| child.stdin.take()));
    }

    /// Waits for its end.
    pub async fn ended(&mut self, limit: Duration) -> Result<ExitStatus> {
        let began = Instant::now();
        loop {
            match self.status(began, limit)? {
                Some(status) => return Ok(status),
                None => tokio::time::sleep(LOOK).await,
            }
        }
    }

    /// The same outside a runtime.
    pub fn ended_blocking(&mut self, limit: Duration) -> Result<ExitStatus> {
        let began = Instant::now();
        loop {
            match self.status(began, limit)? {
                Some(status) => return Ok(status),
                None => std::thread::sleep(LOOK),
            }
        }
    }

    fn status(&mut self, began: Instant, limit: Duration) -> Result<Option<ExitStatus>> {
        let status = self.running.as_mut().with_context(|| format!("{} does not run", self.name))?.try_wait()?;
        if status.is_some() {
            self.running = None;
        } else if began.elapsed() > limit {
            bail!("{} had not ended after {limit:?}", self.name);
        }
        Ok(status)
    }

    /// Kills it with -9, and waits.
    pub fn kill(&mut self) -> Result<()> {
        if let Some(mut child) = self.running.take() {
            child.kill()?;
            child.wait()?;
        }
        Ok(())
    }

    /// All that it has logged, since its first start.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.file("log")).unwrap_or_default()
    }

    /// The end of its log.
    pub fn tail(&self) -> String {
        let text = self.log();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(TAIL)..].join("\n")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.kill();
    }
}
