//! Starts, queries and restarts three etcd members with fsync enabled.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use remuda_testbed::Ports;
use tokio::runtime::Runtime;
use tonic::transport::{Channel, Endpoint};

use crate::etcd::api::maintenance_client::MaintenanceClient;
use crate::etcd::api::{StatusRequest, StatusResponse};
use crate::process::{Process, run_checked, until};

/// The flags that shorten etcd's election timeout to between 200 and 400 ms. etcd requires at least five heartbeats per
/// timeout.
pub(crate) const SHORT_TIMEOUT_FLAGS: &[&str] = &["--election-timeout", "200", "--heartbeat-interval", "40"];
/// How long to wait for the members to agree on a leader.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for asking a member for its status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
const MEMBER_IDS: [u16; 3] = [1, 2, 3];

/// A local etcd cluster of three members.
pub(crate) struct EtcdMembers {
    program: PathBuf,
    directory: PathBuf,
    flags: &'static [&'static str],
    running: Vec<Process>,
    ports: Ports,
    runtime: Arc<Runtime>,
}

/// Returns the version of the etcd executable `program`.
pub(crate) fn version(program: &Path) -> Result<String> {
    let output = run_checked(Command::new(program).arg("--version"))?;
    let version = output.lines().find_map(|line| line.strip_prefix("etcd Version: "));
    version.map(str::to_owned).with_context(|| format!("{} did not print its version: {output}", program.display()))
}

impl EtcdMembers {
    /// Starts the members with their files in `directory`, and passes `flags` to each.
    pub(crate) fn start(
        program: &Path,
        directory: &Path,
        flags: &'static [&'static str],
        runtime: Arc<Runtime>,
    ) -> Result<Self> {
        std::fs::create_dir_all(directory)?;
        let program = program.to_owned();
        let directory = directory.to_owned();
        let mut members = Self { program, directory, flags, running: Vec::new(), ports: Ports::take()?, runtime };
        members.running = MEMBER_IDS.into_iter().map(|id| members.spawn(id)).collect::<Result<_>>()?;
        Ok(members)
    }

    fn spawn(&self, id: u16) -> Result<Process> {
        let name = format!("etcd-{id}");
        let client = format!("http://{}", self.ports.client(id));
        let peer = format!("http://{}", self.ports.peer(id));
        let all = MEMBER_IDS.map(|id| format!("etcd-{id}=http://{}", self.ports.peer(id))).join(",");
        let mut command = Command::new(&self.program);
        command.args(["--name", &name, "--data-dir"]).arg(self.directory.join(&name));
        command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
        command.args(["--initial-cluster", &all, "--initial-cluster-state", "new"]);
        // The benchmark would fill the default quota of 2 GiB in less than an hour.
        command.args(["--quota-backend-bytes", "8589934592", "--logger", "zap", "--log-level", "warn"]);
        Process::start(&name, command.args(self.flags), &self.directory.join(format!("{name}.log")))
    }

    /// Restarts the member with this index, which must have been killed.
    pub(crate) fn restart(&mut self, member: usize) -> Result<()> {
        self.running.remove(member).kill();
        self.running.insert(member, self.spawn(MEMBER_IDS[member])?);
        Ok(())
    }

    /// Returns the process ids of the members.
    pub(crate) fn processes(&self) -> Vec<u32> {
        self.running.iter().map(Process::id).collect()
    }

    /// Returns a new connection to the member with this index, which is opened when it is first used.
    pub(crate) fn connect(&self, member: usize) -> Result<Channel> {
        let _entered = self.runtime.enter();
        let url = format!("http://{}", self.ports.client(MEMBER_IDS[member]));
        Ok(Endpoint::from_shared(url)?.tcp_nodelay(true).connect_lazy())
    }

    /// Waits until all members have the same leader and revision, and returns the leader's index.
    pub(crate) fn wait_until_caught_up(&mut self) -> Result<usize> {
        until("etcd's members to agree", STARTUP_TIMEOUT, || {
            self.running.iter_mut().try_for_each(Process::ensure_running)?;
            let statuses = (0..MEMBER_IDS.len()).map(|member| self.status(member)).collect::<Result<Vec<_>>>()?;
            let position = |status: &StatusResponse| (status.leader, status.header.map(|header| header.revision));
            ensure!(statuses.windows(2).all(|two| position(&two[0]) == position(&two[1])), "{statuses:?}");
            let is_leader = |status: &StatusResponse| status.header.is_some_and(|it| it.member_id == status.leader);
            statuses.iter().position(is_leader).context("there is no leader")
        })
    }

    fn status(&self, member: usize) -> Result<StatusResponse> {
        let mut client = MaintenanceClient::new(self.connect(member)?);
        let call = async { tokio::time::timeout(STATUS_TIMEOUT, client.status(StatusRequest {})).await };
        Ok(self.runtime.block_on(call)??.into_inner())
    }
}
