//! Faults of agents: one that dies, one that was taken for dead and comes back with what it knew, and health checks that
//! say what is not so, or nothing.
//!
//! Never here: what workers do with it.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use remuda_wire::v1;
use serde_json::{Value, json};

use super::Nemesis;
use crate::cluster::ProbeBehavior;

/// An agent is silent after five seconds of log time, which stands still in elections and is held back after them: half a
/// minute was seen.
const SILENT: Duration = Duration::from_secs(90);
/// Under load some worker is being cleaned most of the time.
const CLEANS: Duration = Duration::from_secs(5);
/// A report of an agent that stands still is in the log by then, or lost.
const ON_THE_WAY: Duration = Duration::from_millis(50);

impl Nemesis<'_> {
    pub(super) async fn kill_agent(&mut self, lasts: Duration) -> Result<Value> {
        let agent = self.cluster.agents.first_mut().context("there is no agent")?;
        let (name, alive) = (agent.name.clone(), agent.kill()?);
        tokio::time::sleep(lasts).await;
        let agent = self.cluster.agents.first_mut().context("there is no agent")?;
        agent.start()?;
        Ok(json!({ "target": name, "effective": alive }))
    }

    /// It dies with a cleaning begun. A cleaning is over within a few hundredths of a second: the agent is made to stand
    /// still first, and goes on if nothing was left to find.
    pub(super) async fn kill_cleaning(&mut self, lasts: Duration) -> Result<Value> {
        let (began, mut tries) = (Instant::now(), 0);
        while began.elapsed() < CLEANS {
            tries += 1;
            let place = tries % self.cluster.agents.len();
            self.cluster.agents[place].pause()?;
            // What it had sent before has its effect.
            tokio::time::sleep(ON_THE_WAY).await;
            let workers = self.cluster.workers().await.unwrap_or_default().into_iter().filter_map(cleaned);
            let left: Vec<_> = workers.filter(|(worker, _)| self.cluster.agent_of(worker) == Some(place)).collect();
            if left.is_empty() {
                self.cluster.agents[place].resume()?;
                continue;
            }
            let alive = self.cluster.agents[place].kill()?;
            tokio::time::sleep(lasts).await;
            self.cluster.agents[place].start()?;
            let name = &self.cluster.agents[place].name;
            return Ok(json!({ "target": name, "effective": alive, "tries": tries, "leftCleaning": left }));
        }
        Ok(json!({ "effective": false, "tries": tries }))
    }

    /// All checks of all workers; then they tell the truth again, and the workers are tried again.
    pub(super) async fn spoil_checks(&mut self, health: ProbeBehavior, lasts: Duration) -> Result<Value> {
        self.cluster.resume_probe().await?;
        let before = self.cluster.checks().await?;
        health.install()?;
        tokio::time::sleep(lasts).await;
        // What hangs is ended by the check's own timeout, which is longer than some.
        let began = Instant::now();
        let mut after = self.cluster.checks().await?;
        while after.1 == before.1 && began.elapsed() < CLEANS {
            tokio::time::sleep(Duration::from_millis(100)).await;
            after = self.cluster.checks().await?;
        }
        ProbeBehavior::Passing.install()?;
        self.cluster.resume_probe().await?;
        let (passed, failed) = (after.0 - before.0, after.1 - before.1);
        Ok(json!({ "effective": failed > 0, "checksPassed": passed, "checksFailed": failed }))
    }

    /// Stands still until its session was ended for it, and goes on as if nothing had been: with the session, the runs
    /// and the epochs of before.
    pub(super) async fn zombie_agent(&mut self) -> Result<Value> {
        let agent = self.cluster.agents.first().context("there is no agent")?;
        let (name, began, mut missed) = (agent.name.clone(), Instant::now(), 0);
        agent.pause()?;
        while missed == 0 && began.elapsed() < SILENT {
            tokio::time::sleep(Duration::from_millis(100)).await;
            missed = self.cluster.count_unserved_workers().await.unwrap_or(0);
        }
        let agent = self.cluster.agents.first().context("there is no agent")?;
        let stood = agent.state() == Some('T');
        agent.resume()?;
        Ok(json!({ "target": name, "effective": stood && missed > 0, "workersGivenUp": missed }))
    }
}

/// The worker and the run, where an agent has begun to clean it.
fn cleaned(worker: v1::Worker) -> Option<(String, u64)> {
    let run = worker.run.filter(|run| run.phase == "STARTED")?;
    Some((worker.name, run.run))
}
