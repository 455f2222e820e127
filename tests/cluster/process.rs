//! A process of the test bed with failpoints.
//!
//! Failpoints are given per start; they act once the gate is open, and what acted is read from the marks.

use std::ops::{Deref, DerefMut};
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;

use crate::{program, transition_log};

/// Between two looks at a process or a file.
pub(crate) const LOOK: Duration = Duration::from_millis(5);

/// A process, running or not.
#[derive(Debug)]
pub(crate) struct Process {
    plain: remuda_testbed::Process,
    /// All processes it ever was.
    lives: Vec<u32>,
    /// Settings that lie over its file, as arguments.
    settings: Vec<String>,
}

impl Deref for Process {
    type Target = remuda_testbed::Process;

    fn deref(&self) -> &Self::Target {
        &self.plain
    }
}

impl DerefMut for Process {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.plain
    }
}

impl Process {
    /// A process that will run `remuda {word}`, with settings, log, gate and marks in `folder`.
    pub(crate) fn new(word: &'static str, name: &str, folder: &Path, settings: &str) -> Result<Self> {
        let plain = remuda_testbed::Process::new(program::path(), word, name, folder, settings)?;
        Ok(Self { plain, lives: Vec::new(), settings: Vec::new() })
    }

    /// From its next start on this executable is run.
    pub(crate) fn upgrade(&mut self, program: std::path::PathBuf) {
        self.program = program;
    }

    /// The ids of all processes it ever was.
    pub(crate) fn lives(&self) -> &[u32] {
        &self.lives
    }

    /// From its next start on these settings, each `key=value`, lie over its file.
    pub(crate) fn settings(&mut self, settings: &[&str]) {
        self.settings = settings.iter().flat_map(|setting| ["--set".to_owned(), (*setting).to_owned()]).collect();
    }

    /// Starts it, with orders for failpoints or none. The gate is closed.
    pub(crate) fn start(&mut self, failpoints: &str) -> Result<()> {
        self.close_gate();
        let files = [("REMUDA_FAILPOINT_MARKS", self.file("marks")), ("REMUDA_FAILPOINT_GATE", self.file("gate"))];
        let orders = [("REMUDA_LOG", transition_log::EVERYTHING), ("REMUDA_FAILPOINTS", failpoints)];
        self.lives.push(self.plain.start_with(|command| command.args(&self.settings).envs(files).envs(orders))?);
        Ok(())
    }

    /// Runs the same command beside this one to its end; its status and what it wrote.
    pub(crate) async fn run_double(&self, limit: Duration) -> Result<(ExitStatus, String)> {
        let mut command = tokio::process::Command::from(self.command());
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true).spawn()?;
        let _stdin = child.stdin.take();
        let ended = tokio::time::timeout(limit, child.wait_with_output()).await;
        let output = ended.with_context(|| format!("a second {} goes on", self.name))??;
        let text = [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).into_owned()).concat();
        Ok((output.status, text))
    }

    /// From now on failpoints act.
    pub(crate) fn open_gate(&self) -> Result<()> {
        Ok(std::fs::write(self.file("gate"), "")?)
    }

    /// From now on this failpoint acts, and no other.
    pub(crate) fn open_gate_of(&self, place: &str) -> Result<()> {
        std::fs::create_dir_all(self.file("gate"))?;
        Ok(std::fs::write(self.file("gate").join(place), "")?)
    }

    /// From now on failpoints pass.
    pub(crate) fn close_gate(&self) {
        let _ = std::fs::remove_file(self.file("gate")).or_else(|_| std::fs::remove_dir_all(self.file("gate")));
    }

    /// What acted, in all lives of the process: `name action`.
    pub(crate) fn marks(&self) -> Vec<String> {
        let text = std::fs::read_to_string(self.file("marks")).unwrap_or_default();
        text.lines().map(|line| line.rsplit_once(' ').map_or(line, |(what, _pid)| what).to_owned()).collect()
    }

    /// Waits until so many failpoints have acted.
    pub(crate) async fn marked(&self, count: usize, limit: Duration) -> Result<()> {
        let began = Instant::now();
        while self.marks().len() < count {
            ensure!(began.elapsed() < limit, "{}: {:?} instead of {count} marks", self.name, self.marks());
            tokio::time::sleep(LOOK).await;
        }
        Ok(())
    }

    /// Waits until a failpoint's `abort` has ended it.
    pub(crate) async fn aborted(&mut self, limit: Duration) -> Result<()> {
        let status = self.ended(limit).await?;
        ensure!(status.signal() == Some(Signal::ABORT.as_raw()), "{} ended with {status}", self.name);
        Ok(())
    }

    /// Time that it has spent on the processors.
    pub(crate) fn busy(&self) -> Result<Duration> {
        let pid = self.pid().with_context(|| format!("{} does not run", self.name))?;
        let stat = procfs::process::Process::new(i32::try_from(pid)?)?.stat()?;
        Ok(Duration::from_millis((stat.utime + stat.stime) * 1000 / procfs::ticks_per_second()))
    }

    /// Whether it was started and not ended by the test.
    pub(crate) fn runs(&self) -> bool {
        self.pid().is_some()
    }
}

/// Copies the executable under test. Another process writes the copy: one that another test forks here would have it open for
/// writing for a moment, and nobody could run it.
pub(crate) fn copy_program(to: &Path) -> std::io::Result<()> {
    let status = Command::new("cp").arg(program::path()).arg(to).status()?;
    if status.success() { Ok(()) } else { Err(std::io::Error::other(format!("cp: {status}"))) }
}
