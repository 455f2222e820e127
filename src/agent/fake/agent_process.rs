//! Runs a complete agent in a child process, so that a failpoint or a test can kill it.
//!
//! The child is the test executable itself, running the [`helper`] test. That test does nothing unless an environment
//! variable names a state directory. Failpoints are also set through the environment and are active from the start.
//! Each one that fires is recorded in a marks file.
//!
//! # Invariants
//!
//! * The child process never outlives its test.

use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use super::rig::Rig;
use crate::config::{AgentConfig, WorkerConfig};
use crate::daemon::Agent;
use crate::host::fixtures::{TEST_TIMEOUT, launcher};

/// The environment variable that holds the state directory. If it is set, [`helper`] runs an agent.
const STATE_DIR_VAR: &str = "REMUDA_TEST_AGENT_STATE";
/// The environment variable that holds the registry's endpoints, separated by commas.
const ENDPOINTS_VAR: &str = "REMUDA_TEST_AGENT_ENDPOINTS";

#[test]
fn helper() {
    let Some(state) = std::env::var_os(STATE_DIR_VAR) else { return };
    let worker = WorkerConfig { pool: "ci".into(), name: "w-1".into(), ..WorkerConfig::default() };
    let config = AgentConfig {
        endpoints: std::env::var(ENDPOINTS_VAR).unwrap().split(',').map(str::to_owned).collect(),
        state_dir: state.into(),
        workers: vec![worker],
        ..AgentConfig::default()
    };
    // The real agent does this too. Without cgroups or dedicated users, it cannot otherwise find a job's processes.
    crate::adopt_orphans();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async {
        let never = CancellationToken::new();
        let orphaned = CancellationToken::new();
        let gone = orphaned.clone();
        remuda_daemon::parent::at_end(move || gone.cancel());
        let agent = Agent::start(&config, launcher()).await.unwrap();
        agent.run_until_shutdown(&never, &orphaned, false).await.unwrap();
    });
}

/// An agent process that serves worker `w-1` of pool `ci`.
pub(crate) struct AgentProcess {
    child: Child,
    marks: PathBuf,
}

impl AgentProcess {
    /// Starts an agent that uses this rig. `failpoints` may be empty.
    pub(crate) fn start(rig: &Rig, failpoints: &str) -> Self {
        Self::start_without(rig, failpoints, &[])
    }

    /// Starts an agent like [`start`](Self::start), with these capabilities of the host disabled.
    pub(crate) fn start_without(rig: &Rig, failpoints: &str, disabled_capabilities: &[&str]) -> Self {
        let without = (!disabled_capabilities.is_empty()).then(|| ("REMUDA_WITHOUT", disabled_capabilities.join(",")));
        let endpoints: Vec<&str> = rig.replicas.iter().map(|replica| replica.endpoint.as_str()).collect();
        let marks = rig.home.path().join("marks");
        let log = std::fs::OpenOptions::new().create(true).append(true).open(rig.home.path().join("log")).unwrap();
        let child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "fake::agent_process::helper", "--nocapture", "--test-threads=1"])
            .env(STATE_DIR_VAR, rig.home.path().join("state"))
            .env(ENDPOINTS_VAR, endpoints.join(","))
            .env("REMUDA_FAILPOINTS", failpoints)
            .env("REMUDA_FAILPOINT_MARKS", &marks)
            .envs(without)
            .env_remove("REMUDA_FAILPOINT_GATE")
            .stdin(Stdio::piped())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        Self { child, marks }
    }

    /// Returns the exit status, or `None` if the agent is still running.
    pub(crate) fn ended(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().unwrap()
    }

    /// Returns the failpoints that have fired in this rig's agents and supervisors, each as `name action`.
    pub(crate) fn marks(&self) -> Vec<String> {
        let text = std::fs::read_to_string(&self.marks).unwrap_or_default();
        text.lines().map(|line| line.rsplit_once(' ').map_or(line, |(what, _pid)| what).to_owned()).collect()
    }

    /// Stops the agent and its jobs by closing its standard input, as if its parent had died.
    pub(crate) fn stop(mut self) {
        drop(self.child.stdin.take());
        let deadline = Instant::now() + TEST_TIMEOUT;
        while self.ended().is_none() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

impl Drop for AgentProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
