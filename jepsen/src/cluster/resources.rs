//! The resources of the `handover` workload: their lease-only agent, their pools, and the commands that access them.
//!
//! Every access is one line, `RESOURCE KIND TOKEN`, written to a FIFO that the harness reads. The order of the lines is
//! therefore the order of the accesses, whatever the clocks say.

use std::fs::{self, OpenOptions};
use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context as _, Result};
use clap::ValueEnum as _;
use remuda_wire::v1;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};

use super::config::seconds;
use super::sandbox::{run_tool, scratch_directory};
use super::{Cluster, ClusterConfig, Process};
use crate::history::Recorder;
use crate::history::observations::{Access, AccessKind, Detail, Details};
use crate::plan::handover::Revocation;
use crate::plan::value_name;

/// The number of the lease-only agent. It is higher than that of any agent of the main pool.
pub(super) const AGENT: u64 = 8;
/// The TTL of the leases in seconds. A holder renews after a third of it, and so learns that its lease has ended.
const LEASE_TTL_SECS: i64 = 3;

/// A holder's command, which writes to the resource `$1` through the FIFO `$2` ten times a second.
///
/// The writer is a child of the command, and makes 15 more writes after SIGTERM, like a test suite that tears down its
/// fixtures. So the resource is free only once the whole process tree has exited.
const WRITER: &str = r#"(
  left=-1
  trap 'trap "" TERM; left=15' TERM
  while [ "$left" != 0 ]; do
    echo "$1 write $REMUDA_EPOCH" >>"$2"
    left=$((left - 1))
    sleep 0.1
  done
) &
wait"#;

/// The `clean` hook, which takes the same arguments as [`WRITER`].
const RESET: &str = r#"echo "$1 reset $REMUDA_RUN" >>"$2""#;

/// Returns the directory for the FIFO and the holders' lease files.
fn directory() -> PathBuf {
    scratch_directory().join("handover")
}

fn fifo() -> PathBuf {
    directory().join("accesses")
}

fn shell_command(script: &str, resource: Revocation) -> Vec<String> {
    ["sh", "-c", script, "sh", &value_name(resource), &fifo().display().to_string()].map(str::to_owned).to_vec()
}

/// Creates the FIFO and returns the lease-only agent, which is not started yet.
pub(super) fn create(config: &ClusterConfig, namespace: &str) -> Result<Process> {
    fs::create_dir_all(directory())?;
    run_tool(&format!("mkfifo {}", fifo().display()))?;
    let name = "agent-lease-only".to_owned();
    let mut settings = format!("commands = false\n{}", config.agent_settings(AGENT));
    for pool in Revocation::all().map(Revocation::pool) {
        settings.push_str(&format!("[[workers]]\npool = {pool:?}\nname = {pool:?}\n"));
    }
    config.write(&name, &settings)?;
    Ok(config.process(name, namespace, "agent", false))
}

/// Returns the settings of a resource's pool.
pub(super) fn pool(resource: Revocation) -> v1::PoolSpec {
    let ttl = seconds(LEASE_TTL_SECS);
    // With `max` equal to the TTL, the first grant already lasts until `lease.max`, so no lease expires before that.
    let max = ttl.filter(|_| resource == Revocation::LeaseMax);
    let clean = Some(v1::CleaningHook { command: shell_command(RESET, resource), ..Default::default() });
    let hooks = Some(v1::CleaningHooks { clean, ..Default::default() });
    v1::PoolSpec {
        lease: Some(v1::LeaseSettings { ttl, max, ..Default::default() }),
        cleaning: Some(v1::CleaningSettings { hooks, ..Default::default() }),
        // No job succeeds here, which must not take the worker out of service.
        maintenance: Some(v1::MaintenanceSettings { probation: Some(0), flaps: Some(0), ..Default::default() }),
        faults: Some(v1::FaultSettings { worker_jobs: Some(0), ..Default::default() }),
        ..Default::default()
    }
}

/// The reading end of the FIFO. Accesses block until it is open.
pub(crate) struct AccessReader(pipe::Receiver);

impl AccessReader {
    /// Opens the FIFO. It is opened for writing too, so that it does not end when a writer closes it.
    pub(crate) fn open() -> Result<Self> {
        let receiver = pipe::OpenOptions::new().read_write(true).open_receiver(fifo());
        Ok(Self(receiver.context("cannot open the FIFO of the resources")?))
    }

    /// Records every access in `details`, until the future is dropped.
    pub(crate) async fn record(self, recorder: &Recorder, details: &Details) -> Result<()> {
        let mut lines = BufReader::new(self.0).lines();
        while let Some(line) = lines.next_line().await? {
            let access = parse_access(&line, recorder.now()).with_context(|| format!("invalid access: {line}"))?;
            details.put(&Detail::Accessed(access))?;
        }
        Ok(())
    }
}

fn parse_access(line: &str, time: u64) -> Option<Access> {
    let mut fields = line.split(' ');
    let resource = Revocation::from_str(fields.next()?, false).ok()?;
    let kind = AccessKind::from_str(fields.next()?, false).ok()?;
    Some(Access { resource, kind, token: fields.next()?.parse().ok()?, time })
}

/// Starts holders. They run in the harness's network namespace, so faults affect them as they do the other clients.
pub(crate) struct HolderLauncher {
    remuda: PathBuf,
    endpoints: String,
    /// The file to which the holders' output is appended.
    log: PathBuf,
}

impl HolderLauncher {
    /// Creates a launcher for the executable that `cluster` runs.
    pub(crate) fn new(cluster: &Cluster) -> Self {
        let ClusterConfig { remuda, logs, .. } = &cluster.config;
        Self { remuda: remuda.clone(), endpoints: cluster.endpoints(), log: logs.join("holders.log") }
    }

    /// Starts a `remuda acquire` whose command writes to `resource` until it is terminated.
    pub(crate) fn start(&self, resource: Revocation, job: &str) -> Result<Child> {
        let log = OpenOptions::new().create(true).append(true).open(&self.log)?;
        Command::new(&self.remuda)
            .args(["acquire", "--pool", &resource.pool(), "--job", job, "--wait", "0s", "--"])
            .args(shell_command(WRITER, resource))
            .env("REMUDA_ENDPOINTS", &self.endpoints)
            .env("NO_COLOR", "1")
            .env("TMPDIR", directory())
            .env("XDG_STATE_HOME", directory())
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("cannot run {}", self.remuda.display()))
    }
}
