//! Runs operator commands in a replica's network namespace, so that faults between clients and replicas do not affect
//! them.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use tokio::process::Command;

/// The timeout for a command. It slightly exceeds the time after which a command that adds a replica gives up by
/// itself.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(150);

/// A way to run `remuda` commands on one replica's machine.
#[derive(Debug, Clone)]
pub(crate) struct Terminal {
    /// The `remuda` executable under test.
    pub(super) remuda: PathBuf,
    /// The machine's network namespace.
    pub(super) namespace: String,
    /// The client endpoints of all replicas, separated by commas.
    pub(super) endpoints: String,
    /// The file to which commands, their stderr and their exit status are appended.
    pub(super) log: PathBuf,
}

impl Terminal {
    /// Runs `remuda` with `args` and returns its stdout.
    ///
    /// # Errors
    /// Fails if the command times out or exits unsuccessfully, in which case the error includes its stderr.
    pub(crate) async fn run(&self, args: &[&str]) -> Result<String> {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/run/netns/{}", self.namespace)).arg(&self.remuda).args(args);
        command.env("REMUDA_ENDPOINTS", &self.endpoints).env("NO_COLOR", "1").stdin(Stdio::null()).kill_on_drop(true);
        let command_line = args.join(" ");
        let output = tokio::time::timeout(COMMAND_TIMEOUT, command.output()).await;
        let output =
            output.with_context(|| format!("remuda {command_line}: timed out after {COMMAND_TIMEOUT:?}"))??;
        let stderr = String::from_utf8_lossy(&output.stderr);
        let mut log = OpenOptions::new().create(true).append(true).open(&self.log)?;
        write!(log, "{}$ remuda {command_line}\n{stderr}{}\n", self.namespace, output.status)?;
        if !output.status.success() {
            bail!("remuda {command_line}: {}: {}", output.status, stderr.trim());
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}
