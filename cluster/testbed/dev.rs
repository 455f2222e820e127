//! Starts `remuda dev`, for tests that need a cluster but no control over its processes.

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;

use crate::child::{self, Background};
use crate::log_tail;

/// How long `remuda dev` may take to start or to stop.
const TIMEOUT: Duration = Duration::from_secs(60);
/// How long `remuda dev --root host` may take to start. It first copies this machine's system, which can have any size.
const HOST_SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// The flags that apply unless the caller gives them. One replica starts faster than three.
const DEFAULT_FLAGS: [(&str, &str); 3] = [("--base-port", "0"), ("--replicas", "1"), ("--workers", "2")];

/// A running `remuda dev`, which stops when it is dropped.
#[derive(Debug)]
pub struct Dev {
    /// The `remuda dev` process, which is the parent of the replicas and agents.
    pub process: Background,
    /// The client endpoint of each replica.
    pub endpoints: Vec<String>,
    log: PathBuf,
}

impl Dev {
    /// Runs the `remuda` command with `dev` and `arguments`, and waits until the cluster is ready. The cluster's data
    /// goes to `dev` in `directory`, and its log to `dev.log`.
    pub fn start(remuda: Command, directory: &Path, arguments: &[&str]) -> Result<Self> {
        let mut arguments = arguments.to_vec();
        for (flag, value) in DEFAULT_FLAGS {
            if !arguments.contains(&flag) {
                arguments.extend([flag, value]);
            }
        }
        Self::start_exactly(remuda, directory, &arguments)
    }

    /// Starts a cluster like [`Self::start`], but adds no flag except `--data-dir`, so the product's defaults apply.
    pub fn start_exactly(mut remuda: Command, directory: &Path, arguments: &[&str]) -> Result<Self> {
        remuda.args(["dev", "--data-dir"]).arg(directory.join("dev")).args(arguments);
        let log = directory.join("dev.log");
        remuda.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(File::create(&log)?);
        let mut process = Background::spawn(&mut remuda)?;

        // Keep reading after `ready`, so that `remuda dev` never blocks on a full pipe.
        let stdout = process.stdout.take().context("stdout is not a pipe")?;
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                let _ = sender.send(line);
            }
        });

        let copies_host = arguments.windows(2).any(|pair| pair == ["--root", "host"]);
        let deadline = Instant::now() + if copies_host { HOST_SNAPSHOT_TIMEOUT } else { TIMEOUT };
        let mut endpoints = Vec::new();
        loop {
            let line = lines
                .recv_timeout(deadline.saturating_duration_since(Instant::now()))
                .with_context(|| format!("`remuda dev` did not become ready. Its log:\n{}", log_tail(&log)))?;
            if line == "ready" {
                return Ok(Self { process, endpoints, log });
            }
            endpoints.push(line);
        }
    }

    /// Stops the cluster with SIGINT, as Ctrl-C would, and checks that it exits successfully.
    pub fn stop(self) -> Result<()> {
        self.stop_with(Signal::INT)
    }

    /// Stops the cluster with `signal`, and checks that it exits successfully.
    pub fn stop_with(mut self, signal: Signal) -> Result<()> {
        child::signal(&self.process, signal)?;
        let status = child::wait_or_stop(&mut self.process, TIMEOUT)?;

        ensure!(status.success(), "`remuda dev` ended with {status}. Its log:\n{}", log_tail(&self.log));
        Ok(())
    }
}
