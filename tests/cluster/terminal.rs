//! Runs CLI commands against a test cluster, and captures their exit status and output.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use tempfile::TempDir;
use tokio::process::{Child, Command};

use crate::cluster::{Cluster, limits};
use crate::program;

/// Runs CLI commands with a private home directory, so that their lease files are isolated.
///
/// The directory is inside the cluster's. If it were directly in `/tmp`, another cluster's agent could mistake it for a
/// job's leftovers.
pub(crate) struct Terminal {
    program: PathBuf,
    endpoints: String,
    home: TempDir,
}

/// The exit status, standard output and standard error of a command.
#[derive(Debug)]
pub(crate) struct Output {
    pub(crate) status: i32,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl Terminal {
    /// Creates a terminal that runs the current build against `cluster`.
    pub(crate) fn of(cluster: &Cluster) -> Result<Self> {
        Self::with(program::path(), cluster.endpoints(), cluster.directory())
    }

    /// Creates a terminal that runs `program` against `endpoints`, with its home inside `directory`.
    pub(crate) fn with(program: &Path, endpoints: String, directory: &Path) -> Result<Self> {
        let home = tempfile::Builder::new().prefix("terminal-").tempdir_in(directory)?;
        Ok(Self { program: program.to_owned(), endpoints, home })
    }

    /// Starts a command without waiting for it.
    pub(crate) fn begin(&self, args: &[&str]) -> Result<Child> {
        let mut command = Command::new(&self.program);
        command
            .args(args)
            .env("REMUDA_ENDPOINTS", &self.endpoints)
            .env("XDG_STATE_HOME", self.home.path())
            .env("XDG_CACHE_HOME", self.home.path())
            .env("NO_COLOR", "1")
            .current_dir(self.home.path())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        command.spawn().with_context(|| format!("{args:?}"))
    }

    /// Waits for a command to exit, and returns its output.
    pub(crate) async fn end(&self, child: Child) -> Result<Output> {
        let output =
            tokio::time::timeout(limits::WAIT, child.wait_with_output()).await.context("it does not end")??;
        let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
        let status = output.status.code().context("a signal ended it")?;
        Ok(Output { status, out: text(output.stdout), err: text(output.stderr) })
    }

    /// Runs a command and returns its output, whatever its exit status.
    pub(crate) async fn run(&self, args: &[&str]) -> Result<Output> {
        let child = self.begin(args)?;
        self.end(child).await.with_context(|| args.join(" "))
    }

    /// Runs a command that must succeed, and returns its standard output.
    pub(crate) async fn ok(&self, args: &[&str]) -> Result<String> {
        let output = self.run(args).await?;
        ensure!(output.status == 0, "{args:?}: {output:?}");
        Ok(output.out)
    }

    /// Runs a command with `-o json` that must succeed, and returns the parsed output.
    pub(crate) async fn json(&self, args: &[&str]) -> Result<Value> {
        let mut args = args.to_vec();
        args.extend(["-o", "json"]);
        let out = self.ok(&args).await?;
        serde_json::from_str(&out).with_context(|| format!("{args:?}: {out}"))
    }

    /// Runs a command that must exit with `status`, print `expected_error` on standard error and print nothing on
    /// standard output. Returns the standard error.
    pub(crate) async fn fails(&self, status: i32, expected_error: &str, args: &[&str]) -> Result<String> {
        let output = self.run(args).await?;
        ensure!(
            output.status == status && output.err.contains(expected_error),
            "{status} {expected_error}: {args:?}: {output:?}"
        );
        ensure!(output.out.is_empty(), "{args:?} failed and prints a result: {output:?}");
        Ok(output.err)
    }
}
