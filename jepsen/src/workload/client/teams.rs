//! The clients of the `share` workload: teams that compete for a small shared pool, and the fake agent that cleans its
//! workers.
//!
//! Nightly jobs hold their workers until they are preempted. The other teams periodically pause together, so that
//! nightly jobs take the whole pool and preemption becomes necessary. The `in_turn` checker verifies the order of
//! grants.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::Result;
use remuda_tests::guarantees::history::Condition;
use remuda_tests::guarantees::in_turn::{NIGHTLY, TEAMS};

use super::{AcquireParams, SimulatedClient};
use crate::plan::pools::SHARED_POOL;

const AGENT: &str = "shared-agent";
const WORKERS: usize = 3;
/// The interval between renewals, and between checks whether the run is over.
const RENEW_INTERVAL: Duration = Duration::from_millis(500);
/// The length of the other teams' pause and the period with which it repeats, in seconds.
const PAUSE_AND_PERIOD_SECS: (u64, u64) = (4, 90);
/// How long an acquire waits, in milliseconds. This is longer than a preemption takes.
const ACQUIRE_WAIT_MS: u64 = 45_000;

impl SimulatedClient {
    /// Opens an agent session for the shared pool and reports every open cleaning run as clean.
    pub(super) async fn clean_shared_pool(&mut self) -> Result<()> {
        let workers: Vec<_> = (0..WORKERS).map(|number| format!("pools/{SHARED_POOL}/workers/s-{number}")).collect();
        if !self.open(AGENT, &workers).await? {
            return Ok(());
        }
        for worker in workers {
            if let Some((Condition::Cleaning, run)) = self.read_state_and_token(worker.clone()).await? {
                self.report(AGENT, &worker, (run, self.fake_agent.session), 1).await?;
            }
        }
        Ok(())
    }

    /// Runs one job for the team with the given index.
    pub(super) async fn run_team_job(&mut self, team: usize) -> Result<()> {
        let team = TEAMS[team];
        if team != NIGHTLY && self.load.began.elapsed().as_secs() % PAUSE_AND_PERIOD_SECS.1 < PAUSE_AND_PERIOD_SECS.0 {
            tokio::time::sleep(RENEW_INTERVAL).await;
            return Ok(());
        }
        let (wait_ms, hold_ms) =
            if team == NIGHTLY { (2_000, 120_000) } else { (ACQUIRE_WAIT_MS, self.stream.below(300)) };
        self.acquire(AcquireParams { pool: SHARED_POOL, wait_ms, ttl: 0, team: Some(team) }).await?;
        let until = Instant::now() + Duration::from_millis(hold_ms);
        while let Some(held) = self.held.clone()
            && Instant::now() < until
            && !self.load.over.load(Ordering::Relaxed)
        {
            tokio::time::sleep(RENEW_INTERVAL.min(until.saturating_duration_since(Instant::now()))).await;
            self.renew(held, true).await?;
        }
        self.return_held_lease().await
    }
}
