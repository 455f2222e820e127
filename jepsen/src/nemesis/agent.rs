//! Agent faults: killing an agent, suspending one until its session ends, and making health checks fail or hang.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use remuda_wire::v1;
use serde_json::{Value, json};

use super::Nemesis;
use crate::cluster::ProbeBehavior;

/// How long to wait for the cluster to declare an agent silent. That takes five seconds of log time, but elections can
/// stretch it to half a minute.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(90);
/// How long to wait for a cleaning or health check to occur. Under load, some worker is almost always being cleaned.
const CLEANING_WAIT: Duration = Duration::from_secs(5);
/// The time within which a suspended agent's in-flight report is either committed or lost.
const IN_FLIGHT_DELAY: Duration = Duration::from_millis(50);
/// How often the agents' logs are read while waiting for a cleaning.
const LOG_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The message that an agent logs when it starts a cleaning.
const CLEANING_STARTED: &str = "cleaning run started";

impl Nemesis<'_> {
    /// Kills and restarts the lease-only agent if the run has one, and otherwise an agent of the main pool.
    pub(super) async fn kill_agent(&mut self, duration: Duration) -> Result<Value> {
        let agent = self.cluster.lease_only_agent.as_mut().or(self.cluster.agents.first_mut());
        let agent = agent.context("there is no agent")?;
        let name = agent.name.clone();
        let alive = agent.kill()?;
        tokio::time::sleep(duration).await;
        agent.start()?;
        Ok(json!({ "target": name, "effective": alive }))
    }

    /// Kills an agent in the middle of a cleaning.
    ///
    /// A cleaning takes only tens of milliseconds, so this suspends an agent as soon as it logs the start of one, and
    /// resumes it if that was too late.
    pub(super) async fn kill_agent_while_cleaning(&mut self, duration: Duration) -> Result<Value> {
        let deadline = Instant::now() + CLEANING_WAIT;
        let mut tries = 0;
        while let Some((index, log_offset)) = self.wait_for_cleaning(deadline).await? {
            tries += 1;
            self.cluster.agents[index].pause()?;
            // Let the reports that the agent has already sent take effect.
            tokio::time::sleep(IN_FLIGHT_DELAY).await;
            let workers = self.cluster.workers().await.unwrap_or_default();
            let log = self.cluster.agents[index].log_since(log_offset)?;
            let cleaning: Vec<_> = workers.into_iter().filter_map(|worker| started_cleaning(worker, &log)).collect();
            if cleaning.is_empty() {
                self.cluster.agents[index].resume()?;
                continue;
            }
            let alive = self.cluster.agents[index].kill()?;
            tokio::time::sleep(duration).await;
            self.cluster.agents[index].start()?;
            let name = &self.cluster.agents[index].name;
            return Ok(json!({ "target": name, "effective": alive, "tries": tries, "leftCleaning": cleaning }));
        }
        Ok(json!({ "effective": false, "tries": tries }))
    }

    /// Waits until an agent logs the start of a cleaning. Returns the agent's index and the earlier size of its log, or
    /// `None` at the deadline.
    async fn wait_for_cleaning(&self, deadline: Instant) -> Result<Option<(usize, u64)>> {
        let log_sizes: Vec<_> = self.cluster.agents.iter().map(|agent| agent.log_size()).collect();
        while Instant::now() < deadline {
            tokio::time::sleep(LOG_POLL_INTERVAL).await;
            for (index, (agent, size)) in self.cluster.agents.iter().zip(&log_sizes).enumerate() {
                if agent.log_since(*size)?.contains(CLEANING_STARTED) {
                    return Ok(Some((index, *size)));
                }
            }
        }
        Ok(None)
    }

    /// Makes the health checks of all workers misbehave for a while, then restores them.
    pub(super) async fn break_health_checks(&mut self, health: ProbeBehavior, duration: Duration) -> Result<Value> {
        self.cluster.resume_probe().await?;
        let before = self.cluster.checks().await?;
        health.install()?;
        tokio::time::sleep(duration).await;
        // Keep waiting for a failure, because a hanging check fails only at its timeout, which may outlast the fault.
        let began = Instant::now();
        let mut after = self.cluster.checks().await?;
        while after.1 == before.1 && began.elapsed() < CLEANING_WAIT {
            tokio::time::sleep(Duration::from_millis(100)).await;
            after = self.cluster.checks().await?;
        }
        ProbeBehavior::Passing.install()?;
        self.cluster.resume_probe().await?;
        let passed = after.0 - before.0;
        let failed = after.1 - before.1;
        Ok(json!({ "effective": failed > 0, "checksPassed": passed, "checksFailed": failed }))
    }

    /// Suspends an agent until the cluster ends its session, then resumes it with its stale session, runs and epochs.
    pub(super) async fn zombie_agent(&mut self) -> Result<Value> {
        let agent = self.cluster.agents.first().context("there is no agent")?;
        let name = agent.name.clone();
        let began = Instant::now();
        let mut missed = 0;
        agent.pause()?;
        while missed == 0 && began.elapsed() < SILENCE_TIMEOUT {
            tokio::time::sleep(Duration::from_millis(100)).await;
            missed = self.cluster.count_unserved_workers().await.unwrap_or(0);
        }
        let agent = self.cluster.agents.first().context("there is no agent")?;
        let was_suspended = agent.state() == Some('T');
        agent.resume()?;
        Ok(json!({ "target": name, "effective": was_suspended && missed > 0, "workersGivenUp": missed }))
    }
}

/// Returns the worker's name and run token if the agent that wrote `agent_log` has started its current cleaning. The
/// cluster cannot tell, because it learns of a start only from the next heartbeat.
fn started_cleaning(worker: v1::Worker, agent_log: &str) -> Option<(String, u64)> {
    let run = worker.run?.run;
    let message = format!("{CLEANING_STARTED} worker={:?} run={run} ", worker.name);
    agent_log.contains(&message).then_some((worker.name, run))
}
