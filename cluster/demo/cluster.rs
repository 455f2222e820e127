//! Runs the demo's cluster as a `remuda dev` child process and queries it with the `remuda` command.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use remuda_testbed::Dev;
pub(crate) use remuda_testbed::wait::until_precisely as wait_for;
use rustix::process::Signal;
use serde::Deserialize;
use serde_json::Value;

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
    dev: Dev,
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
    /// The directory for the records of leases and jobs, which would otherwise remain in the user's home.
    pub(crate) state_home: PathBuf,
}

impl Cli {
    /// Builds a `remuda` command that targets this cluster and has no stdin.
    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(&self.remuda);
        command.args(args).env("REMUDA_ENDPOINTS", &self.endpoints).stdin(Stdio::null());
        command.env("XDG_STATE_HOME", &self.state_home);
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
    /// Starts a cluster with the given environment variables, and waits until it is ready. Its data goes to `dev` in
    /// `directory`.
    pub(crate) fn start(directory: &Path, workers: u32, variables: &[(&str, &str)]) -> Result<Self> {
        Self::start_executable(beside_me("remuda")?, directory, workers, variables)
    }

    /// Starts the cluster like [`Cluster::start`], from the given `remuda` executable.
    pub(crate) fn start_executable(
        remuda: PathBuf,
        directory: &Path,
        workers: u32,
        variables: &[(&str, &str)],
    ) -> Result<Self> {
        let mut command = Command::new(&remuda);
        command.envs(variables.iter().copied());

        let began = Instant::now();
        let dev = Dev::start(command, directory, &["--replicas", "3", "--workers", &workers.to_string()])?;
        let cli = Cli { remuda, endpoints: dev.endpoints.join(","), state_home: directory.join("state") };
        Ok(Self { cli, dev, data: directory.join("dev"), ready_after: began.elapsed() })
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

    /// Stops the cluster, and checks that it exits successfully.
    pub(crate) fn stop(self) -> Result<()> {
        self.dev.stop_with(Signal::TERM)
    }
}

/// Returns the path of the executable `name` in the same directory as this program.
pub(crate) fn beside_me(name: &str) -> Result<PathBuf> {
    let current_exe = std::env::current_exe()?;
    let path = current_exe.parent().context("an executable has a folder")?.join(name);
    if !path.exists() {
        bail!("{} is missing; unpack the whole archive, or run `cargo build --workspace --bins`", path.display());
    }
    Ok(path)
}
