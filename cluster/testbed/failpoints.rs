//! Controls the failpoints of a process from a debug build.
//!
//! Failpoints are configured on each start, and fire only while the process's gate file exists. Each one that fires
//! appends a line, called a mark, to the marks file.

use std::os::unix::process::ExitStatusExt as _;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use rustix::process::Signal;

use crate::process::{POLL_INTERVAL, Process};

/// The extension of the marks file, which is printed with the other logs after a failure.
const MARKS: &str = "marks.log";

impl Process {
    /// Starts the process with the given failpoint configuration, which may be empty. The gate starts out closed.
    pub fn start(&mut self, failpoints: &str) -> Result<()> {
        self.close_gate();
        let files = [("REMUDA_FAILPOINT_MARKS", self.file(MARKS)), ("REMUDA_FAILPOINT_GATE", self.file("gate"))];
        self.start_with(|command| command.envs(files).env("REMUDA_FAILPOINTS", failpoints)).map(drop)
    }

    /// Opens the gate, which enables all configured failpoints.
    pub fn open_gate(&self) -> Result<()> {
        Ok(std::fs::write(self.file("gate"), "")?)
    }

    /// Opens the gate for the named failpoint only.
    pub fn open_gate_of(&self, failpoint: &str) -> Result<()> {
        std::fs::create_dir_all(self.file("gate"))?;
        Ok(std::fs::write(self.file("gate").join(failpoint), "")?)
    }

    /// Closes the gate, which disables all failpoints.
    pub fn close_gate(&self) {
        let _ = std::fs::remove_file(self.file("gate")).or_else(|_| std::fs::remove_dir_all(self.file("gate")));
    }

    /// Returns the failpoints that have fired across all starts of the process, each as `name action`.
    pub fn marks(&self) -> Vec<String> {
        let text = std::fs::read_to_string(self.file(MARKS)).unwrap_or_default();
        text.lines().map(|line| line.rsplit_once(' ').map_or(line, |(what, _pid)| what).to_owned()).collect()
    }

    /// Waits until at least `count` failpoints have fired.
    pub async fn wait_for_failpoints(&self, count: usize, timeout: Duration) -> Result<()> {
        let began = Instant::now();
        while self.marks().len() < count {
            ensure!(began.elapsed() < timeout, "{}: {:?} instead of {count} marks", self.name, self.marks());
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits for the process to exit, and checks that it was aborted, as by an `abort` failpoint.
    pub async fn wait_for_abort(&mut self, timeout: Duration) -> Result<()> {
        let status = self.ended(timeout).await?;
        ensure!(status.signal() == Some(Signal::ABORT.as_raw()), "{} ended with {status}", self.name);
        Ok(())
    }
}
