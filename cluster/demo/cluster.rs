//! Runs the demo's cluster as a `remuda dev` child process and queries it with the `remuda` command.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
pub(crate) use remuda_testbed::wait::until as wait_for;
use serde::Deserialize;
use serde_json::Value;

/// The time allowed for three replicas to elect a leader and four workers to finish their first cleaning on a loaded
/// machine.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// The time allowed for shutdown. `remuda dev` stops its agents and then its replicas, each within 15 s.
const STOP_TIMEOUT: Duration = Duration::from_secs(45);

/// A child process of `remuda dev`, as listed in `dev.json`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub(crate) struct DevChild {
    /// The kind of process: `replica` or `agent`.
    pub(crate) role: String,
    /// The id of the replica or agent, unique within its role.
    pub(crate) id: String,
    /// The process id.
    pub(crate) pid: u32,
    /// The addresses that the process listens on, by service name.
    pub(crate) endpoints: BTreeMap<String, String>,
}

#[derive(Deserialize)]
struct DevFile {
    children: Vec<DevChild>,
}

/// A running `remuda dev`.
pub(crate) struct Cluster {
    /// The command-line client for this cluster.
    pub(crate) cli: Cli,
    dev: Child,
    data: PathBuf,
    /// The time from starting `remuda dev` until it printed `ready`.
    pub(crate) ready_after: Duration,
}

/// Runs `remuda` commands against a cluster's endpoints.
#[derive(Debug, Clone)]
pub(crate) struct Cli {
    /// The path of the `remuda` executable.
    pub(crate) remuda: PathBuf,
    /// Client endpoints of the replicas, comma-separated.
    pub(crate) endpoints: String,
}

impl Cli {
    /// Builds a `remuda` command that targets this cluster and has no stdin.
    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(&self.remuda);
        command.args(args).env("REMUDA_ENDPOINTS", &self.endpoints).stdin(Stdio::null());
        command
    }

    /// Runs `remuda` and fails unless it exits with 0.
    pub(crate) fn run(&self, args: &[&str]) -> Result<Output> {
        let out = self.command(args).output()?;
        if !out.status.success() {
            bail!("remuda {}: {}\n{}", args.join(" "), out.status, String::from_utf8_lossy(&out.stderr));
        }
        Ok(out)
    }

    /// Runs `remuda` with `-o json` and parses what it prints.
    pub(crate) fn ask(&self, args: &[&str]) -> Result<Value> {
        let out = self.run(&[args, &["-o", "json"]].concat())?;
        serde_json::from_slice(&out.stdout).with_context(|| format!("remuda {} printed no JSON", args.join(" ")))
    }

    /// Runs `remuda` with `-o jsonl` and parses each line.
    pub(crate) fn ask_lines(&self, args: &[&str]) -> Result<Vec<Value>> {
        let out = self.run(&[args, &["-o", "jsonl"]].concat())?;
        let text = String::from_utf8(out.stdout)?;
        text.lines().map(|l| serde_json::from_str(l).with_context(|| format!("not JSON: {l}"))).collect()
    }
}

impl Cluster {
    /// Starts a cluster with the data directory `data` and the given environment variables, and waits until it is
    /// ready.
    pub(crate) fn start(data: &Path, workers: u32, variables: &[(&str, &str)]) -> Result<Self> {
        Self::start_executable(beside_me("remuda")?, data, workers, variables)
    }

    /// Starts the cluster like [`Cluster::start`], from the given `remuda` executable.
    pub(crate) fn start_executable(
        remuda: PathBuf,
        data: &Path,
        workers: u32,
        variables: &[(&str, &str)],
    ) -> Result<Self> {
        let began = Instant::now();
        let mut dev = Command::new(&remuda)
            .args(["dev", "--replicas", "3", "--base-port", "0", "--workers", &workers.to_string(), "--data-dir"])
            .arg(data)
            .envs(variables.iter().copied())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(File::create(data.with_extension("stderr"))?)
            .spawn()
            .with_context(|| format!("cannot start {}", remuda.display()))?;
        let stdout = dev.stdout.take().context("stdout was piped")?;
        let (line_sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                if line_sender.send(line).is_err() {
                    break;
                }
            }
        });
        let cli = Cli { remuda, endpoints: String::new() };
        let mut cluster = Self { cli, dev, data: data.to_owned(), ready_after: began.elapsed() };
        let mut endpoints = Vec::new();
        loop {
            let left = READY_TIMEOUT.saturating_sub(began.elapsed());
            match lines.recv_timeout(left) {
                Ok(line) if line == "ready" => break,
                Ok(line) => endpoints.push(line),
                Err(_) => bail!("remuda dev was not ready within {READY_TIMEOUT:?}:\n{}", cluster.stderr_tail()),
            }
        }
        cluster.cli.endpoints = endpoints.join(",");
        cluster.ready_after = began.elapsed();
        Ok(cluster)
    }

    /// Returns the last 20 lines that `remuda dev` wrote to stderr, for use in error messages.
    fn stderr_tail(&self) -> String {
        let text = std::fs::read_to_string(self.data.with_extension("stderr")).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(20)..].join("\n")
    }

    /// Returns the child processes currently listed in `dev.json`.
    pub(crate) fn children(&self) -> Result<Vec<DevChild>> {
        let file: DevFile = serde_json::from_reader(File::open(self.data.join("dev.json"))?)?;
        Ok(file.children)
    }

    /// Returns the child process that runs replica `id`.
    pub(crate) fn replica(&self, id: &str) -> Result<DevChild> {
        let children = self.children()?;
        children.into_iter().find(|c| c.role == "replica" && c.id == id).ok_or_else(|| anyhow!("no replica {id}"))
    }

    /// Waits up to `limit` for the cluster to report a leader, and returns its replica id.
    pub(crate) fn leader(&self, limit: Duration) -> Result<String> {
        wait_for("a leader", limit, || {
            let status = self.cli.ask(&["cluster", "status"])?;
            let id = status["leaderId"].as_str().unwrap_or("0").to_owned();
            Ok((id != "0").then_some(id))
        })
    }

    /// Stops the cluster with SIGTERM and returns how long it took to exit.
    pub(crate) fn stop(mut self) -> Result<Duration> {
        let began = Instant::now();
        let pid = rustix::process::Pid::from_child(&self.dev);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM)?;
        while began.elapsed() < STOP_TIMEOUT {
            if let Some(status) = self.dev.try_wait()? {
                if !status.success() {
                    bail!("remuda dev ended with {status}:\n{}", self.stderr_tail());
                }
                return Ok(began.elapsed());
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        bail!("remuda dev did not stop within {STOP_TIMEOUT:?}")
    }
}

impl Drop for Cluster {
    /// Kills `remuda dev` so that a failed demo leaves no cluster behind. Its children exit with it.
    fn drop(&mut self) {
        if matches!(self.dev.try_wait(), Ok(None)) {
            let _ = self.dev.kill();
            let _ = self.dev.wait();
        }
    }
}

/// Returns the path of the executable `name` in the same directory as this program.
pub(crate) fn beside_me(name: &str) -> Result<PathBuf> {
    let current_exe = std::env::current_exe()?;
    let path = current_exe.parent().context("an executable has a folder")?.join(name);
    if !path.exists() {
        bail!("{} is missing; build it with `cargo build --workspace --bins`", path.display());
    }
    Ok(path)
}
