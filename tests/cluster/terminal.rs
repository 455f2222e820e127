//! A person at a terminal: the command line as one types it, with its status and what it prints.
//!
//! Never here: this project's client.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use tempfile::TempDir;
use tokio::process::{Child, Command};

use crate::cluster::{Cluster, limits};
use crate::program;

/// A terminal with its own home, so that leases' files are its own. It lies in a cluster's folder: what is new in `/tmp`, and in no
/// use, another cluster's agent may take for its job's.
pub(crate) struct Terminal {
    program: PathBuf,
    endpoints: String,
    home: TempDir,
}

/// What came of a command.
#[derive(Debug)]
pub(crate) struct Output {
    pub(crate) status: i32,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl Terminal {
    /// One that talks to a cluster.
    pub(crate) fn of(cluster: &Cluster) -> Result<Self> {
        Self::with(program::path(), cluster.endpoints(), cluster.folder())
    }

    /// One with this executable, which talks to these replicas. Their cluster has this folder.
    pub(crate) fn with(program: &Path, endpoints: String, folder: &Path) -> Result<Self> {
        let home = tempfile::Builder::new().prefix("terminal-").tempdir_in(folder)?;
        Ok(Self { program: program.to_owned(), endpoints, home })
    }

    /// Begins a command.
    pub(crate) fn begin(&self, words: &[&str]) -> Result<Child> {
        let mut command = Command::new(&self.program);
        command
            .args(words)
            .env("REMUDA_ENDPOINTS", &self.endpoints)
            .env("XDG_STATE_HOME", self.home.path())
            .env("XDG_CACHE_HOME", self.home.path())
            .env("NO_COLOR", "1")
            .current_dir(self.home.path())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        command.spawn().with_context(|| format!("{words:?}"))
    }

    /// Waits for the end of a command.
    pub(crate) async fn end(&self, child: Child) -> Result<Output> {
        let output =
            tokio::time::timeout(limits::WAIT, child.wait_with_output()).await.context("it does not end")??;
        let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
        let status = output.status.code().context("a signal ended it")?;
        Ok(Output { status, out: text(output.stdout), err: text(output.stderr) })
    }

    /// Types a command.
    pub(crate) async fn types(&self, words: &[&str]) -> Result<Output> {
        let child = self.begin(words)?;
        self.end(child).await.with_context(|| words.join(" "))
    }

    /// Types a command that must succeed; what it printed.
    pub(crate) async fn ok(&self, words: &[&str]) -> Result<String> {
        let said = self.types(words).await?;
        ensure!(said.status == 0, "{words:?}: {said:?}");
        Ok(said.out)
    }

    /// Types a command that must succeed; its answer as JSON.
    pub(crate) async fn json(&self, words: &[&str]) -> Result<Value> {
        let mut words = words.to_vec();
        words.extend(["-o", "json"]);
        let out = self.ok(&words).await?;
        serde_json::from_str(&out).with_context(|| format!("{words:?}: {out}"))
    }

    /// Types a command that must fail with this status, naming this on stderr and printing nothing.
    pub(crate) async fn fails(&self, status: i32, naming: &str, words: &[&str]) -> Result<String> {
        let said = self.types(words).await?;
        ensure!(said.status == status && said.err.contains(naming), "{status} {naming}: {words:?}: {said:?}");
        ensure!(said.out.is_empty(), "{words:?} failed and prints a result: {said:?}");
        Ok(said.err)
    }
}
