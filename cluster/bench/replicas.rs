//! Starts, queries, kills and restarts three on-disk replicas with default settings.
//!
//! The replicas either use plain text, or use TLS on all ports and require accounts. Certificates and accounts are
//! created with `remuda`, as an operator would create them.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use remuda_testbed::{Ports, Process, ReplicaOptions, ReplicaSet, settings};
use serde_json::Value;

use crate::process::{SHUTDOWN_TIMEOUT, kill_daemon, run_checked, run_with_stderr_callback, start_daemon, until};
use crate::sync_delay::SyncDelay;

/// How long to wait for a leader after a start or restart. With a million workers, each replica has to load a gigabyte.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// The address on which all replicas listen.
const HOST: &str = "127.0.0.1";
/// Environment variables that the user's shell may have set for another cluster.
const INHERITED_VARIABLES: [&str; 3] = ["REMUDA_CACERT", "REMUDA_TOKEN", "REMUDA_TOKEN_FILE"];

/// A local cluster of three replicas.
pub(crate) struct Replicas {
    program: PathBuf,
    /// The executable that runs client commands. It is `program` unless [`use_client`](Self::use_client) replaced it.
    client: PathBuf,
    pub(crate) set: ReplicaSet<PathBuf>,
    /// The flags that pass the CA and the access token. Empty for a plain-text cluster.
    access: Vec<String>,
    sync_delay: Option<SyncDelay>,
}

impl Replicas {
    /// Starts the replicas with their files in `directory`, and waits for a leader. `secure` enables TLS and accounts.
    pub(crate) fn start(program: &Path, directory: &Path, secure: bool) -> Result<Self> {
        Self::start_with_delay(program, directory, secure, None)
    }

    /// Starts the replicas like [`start`](Self::start), and delays their syncs if `sync_delay` is given.
    pub(crate) fn start_with_delay(
        program: &Path,
        directory: &Path,
        secure: bool,
        sync_delay: Option<&SyncDelay>,
    ) -> Result<Self> {
        std::fs::create_dir_all(directory)?;
        let protection = if secure { certificates(program, directory)? } else { String::new() };
        let options = ReplicaOptions { elections: settings::PRODUCTION, tables: &protection, ..Default::default() };
        let set = ReplicaSet::new(program, directory.to_owned(), Ports::take()?, options)?;

        let mut replicas = Self {
            program: program.to_owned(),
            client: program.to_owned(),
            set,
            access: Vec::new(),
            sync_delay: sync_delay.cloned(),
        };
        (0..3).try_for_each(|replica| replicas.begin(replica, &[]))?;
        if secure {
            replicas.access = replicas.first_account()?;
        }
        replicas.wait_for_leader()?;

        if let Some(sync_delay) = sync_delay {
            replicas.wait_until_caught_up()?;
            replicas.processes().into_iter().try_for_each(|pid| sync_delay.ensure_loaded(pid))?;
        }
        Ok(replicas)
    }

    /// Starts a separate cluster with the same configuration in `directory`.
    pub(crate) fn start_another(&self, directory: &Path) -> Result<Self> {
        Self::start_with_delay(&self.program, directory, !self.access.is_empty(), self.sync_delay.as_ref())
    }

    /// Creates an admin account through a replica's admin socket, and returns the flags for calling as that account.
    fn first_account(&mut self) -> Result<Vec<String>> {
        let socket = format!("unix:{}", self.set.data_dir(0).join("admin.sock").display());
        let token = self.set.directory.join("admin.token").display().to_string();
        let args = ["account", "create", "admin", "--role", "admin", "--out", &token, "--endpoints", &socket];
        until("the first account", STARTUP_TIMEOUT, || {
            self.ensure_running()?;
            run_checked(command(&self.program).args(args))
        })?;
        let ca = self.set.directory.join("certs/ca.pem").display().to_string();
        Ok(["--ca", &ca, "--token-file", &token].map(str::to_owned).to_vec())
    }

    /// Starts a stopped replica, overriding its settings with the given environment variables.
    pub(crate) fn begin(&mut self, replica: usize, overrides: &[(&str, &str)]) -> Result<()> {
        let mut variables = overrides.to_vec();
        variables.extend(self.sync_delay.as_ref().map(SyncDelay::variable));
        start_daemon(&mut self.set.replicas[replica], &variables)
    }

    /// Kills a replica with SIGKILL.
    pub(crate) fn kill(&mut self, replica: usize) {
        kill_daemon(&mut self.set.replicas[replica]);
    }

    /// Fails if a replica has exited unexpectedly.
    pub(crate) fn ensure_running(&mut self) -> Result<()> {
        for replica in self.set.replicas.iter_mut().filter(|replica| replica.pid().is_some()) {
            ensure!(replica.is_alive(), "{} has exited. Its log:\n{}", replica.name, replica.tail());
        }
        Ok(())
    }

    /// Waits until a leader serves linearizable reads, and returns its index.
    pub(crate) fn wait_for_leader(&mut self) -> Result<usize> {
        until("Remuda's leader", STARTUP_TIMEOUT, || {
            self.ensure_running()?;
            let status = self.run_cli(&["cluster", "status"])?;
            let leader = number(&status["leaderId"]).filter(|id| *id > 0).with_context(|| format!("{status}"))?;
            self.run_cli(&["pool", "list"])?;
            Ok(usize::try_from(leader)? - 1)
        })
    }

    /// Waits until all replicas have applied the same revision, and returns the leader's index.
    pub(crate) fn wait_until_caught_up(&mut self) -> Result<usize> {
        until("all replicas to be in step", STARTUP_TIMEOUT, || {
            let status = self.run_cli(&["cluster", "status"])?;
            let replicas = status["replicas"].as_array().with_context(|| format!("{status}"))?;
            let serves = |replica: &Value| replica["role"] == "LEADER" || replica["role"] == "FOLLOWER";
            let same = replicas.windows(2).all(|two| two[0]["applied"] == two[1]["applied"]);
            ensure!(replicas.iter().all(serves) && same, "{status}");
            Ok(())
        })?;
        self.wait_for_leader()
    }

    /// Runs `remuda` with `args` and returns its JSON output.
    pub(crate) fn run_cli(&self, args: &[&str]) -> Result<Value> {
        self.run_cli_with_stderr(args, |_, _| {})
    }

    /// Runs `remuda` with `args` and returns its JSON output. Calls `on_stderr` with the process id and each line of
    /// stderr.
    pub(crate) fn run_cli_with_stderr(&self, args: &[&str], on_stderr: impl FnMut(u32, &str)) -> Result<Value> {
        let mut command = self.client_command();
        Ok(serde_json::from_str(&run_with_stderr_callback(command.args(args).args(["-o", "json"]), on_stderr)?)?)
    }

    /// Returns a `remuda` command that calls this cluster. The caller adds the subcommand.
    pub(crate) fn client_command(&self) -> Command {
        let mut command = command(&self.client);
        command.args(["--endpoints", &self.set.endpoints.join(",")]).args(&self.access);
        command
    }

    /// Runs all further client commands with another executable than that of the replicas.
    pub(crate) fn use_client(&mut self, client: &Path) {
        client.clone_into(&mut self.client);
    }

    /// Stops a replica gracefully, starts it again and waits until it has caught up.
    pub(crate) fn restart(&mut self, replica: usize) -> Result<()> {
        // A replica that takes too long is killed, as by a service manager.
        let _ = self.set.replicas[replica].stop_blocking(SHUTDOWN_TIMEOUT);
        self.kill(replica);
        self.begin(replica, &[])?;
        self.wait_until_caught_up().map(drop)
    }

    /// Returns the directory that holds the replicas' files.
    pub(crate) fn directory(&self) -> &Path {
        &self.set.directory
    }

    /// Returns the URL of a replica's client port in a plain-text cluster.
    pub(crate) fn client_url(&self, replica: usize) -> Result<String> {
        Ok(format!("http://{}", self.set.ports.client(u16::try_from(replica)? + 1)))
    }

    /// Returns the process ids of the running replicas.
    pub(crate) fn processes(&self) -> Vec<u32> {
        self.set.replicas.iter().filter_map(Process::pid).collect()
    }

    /// Returns the highest current and the highest peak memory use among the replicas, in bytes.
    pub(crate) fn memory(&self) -> Result<(u64, u64)> {
        let mut current = 0;
        let mut peak = 0;
        for pid in self.processes() {
            let status = procfs::process::Process::new(pid.try_into()?)?.status()?;
            current = current.max(status.vmrss.context("a replica has exited")? << 10);
            peak = peak.max(status.vmhwm.context("a replica has exited")? << 10);
        }
        Ok((current, peak))
    }

    /// Returns the size of a replica's data directory, in bytes.
    pub(crate) fn disk(&self, replica: usize) -> Result<u64> {
        size(&self.set.data_dir(replica))
    }

    /// Returns the text of all of a replica's metrics.
    pub(crate) fn metrics(&self, replica: usize) -> Result<String> {
        let address = self.set.ports.admin(u16::try_from(replica)? + 1);
        let (_, text) = remuda_testbed::http::get_within(&address, "/metrics", Duration::from_secs(5))?;
        Ok(text)
    }

    /// Returns the value of one of a replica's metrics.
    pub(crate) fn figure(&self, replica: usize, name: &str) -> Result<f64> {
        let text = self.metrics(replica)?;
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok());
        value.with_context(|| format!("replica {} has no metric {name}", replica + 1))
    }
}

impl Drop for Replicas {
    fn drop(&mut self) {
        // Killing an agent would leave its jobs running.
        for agent in &mut self.set.agents {
            agent.hang_up();
            let _ = agent.ended_blocking(SHUTDOWN_TIMEOUT);
        }
        self.set.processes().for_each(kill_daemon);
    }
}

/// Reads a number that may be encoded as a JSON string, as 64-bit integers are for JavaScript's sake.
pub(crate) fn number(value: &Value) -> Option<u64> {
    value.as_u64().or_else(|| value.as_str()?.parse().ok())
}

fn command(program: &Path) -> Command {
    let mut command = Command::new(program);
    INHERITED_VARIABLES.iter().for_each(|variable| {
        command.env_remove(variable);
    });
    command
}

/// Creates a CA and a certificate that all replicas share, and returns the settings that enable them.
fn certificates(program: &Path, directory: &Path) -> Result<String> {
    let directory = directory.join("certs");
    for args in [&["cert", "ca"][..], &["cert", "replica", HOST]] {
        run_checked(command(program).args(args).arg("--dir").arg(&directory))?;
    }
    let [cert, key, ca] =
        [format!("{HOST}.pem"), format!("{HOST}.key"), "ca.pem".to_owned()].map(|name| directory.join(name));
    Ok(format!("[tls]\ncert = {cert:?}\nkey = {key:?}\nca = {ca:?}\n[access]\nrequired = true\n"))
}

/// Returns the total size of the files below `directory`, ignoring files that disappear during the scan.
fn size(directory: &Path) -> Result<u64> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        let Ok(metadata) = entry.metadata() else { continue };
        bytes += if metadata.is_dir() { size(&entry.path()).unwrap_or(0) } else { metadata.len() };
    }
    Ok(bytes)
}
