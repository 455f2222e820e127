//! The shared pool of workload `share`: teams that want more workers than it has, and the agent that keeps those clean.
//!
//! Nightlies hold their workers until they are made to give way. The other teams rest together now and then, so that nightlies get
//! the whole pool and somebody has to wait for them.
//!
//! Never here: whose turn it is; `in_turn` judges that.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::Result;
use remuda_tests::guarantees::history::Condition;
use remuda_tests::guarantees::in_turn::{NIGHTLY, TEAMS};

use super::{AcquireParams, Worker};
use crate::cluster::SHARED;

const AGENT: &str = "shared-agent";
const WORKERS: usize = 3;
/// Between two renewals, and between two looks whether the run is over.
const STEP: Duration = Duration::from_millis(500);
/// The other teams rest for the first seconds of each period.
const PERIOD: (u64, u64) = (4, 90);
/// For a worker, in milliseconds: longer than it takes until a job makes way.
const WAIT: u64 = 45_000;

impl Worker {
    /// Opens a session, and reports each open run as clean.
    pub(super) async fn tend(&mut self) -> Result<()> {
        let workers: Vec<_> = (0..WORKERS).map(|number| format!("pools/{SHARED}/workers/s-{number}")).collect();
        if !self.open(AGENT, &workers).await? {
            return Ok(());
        }
        for worker in workers {
            if let Some((Condition::Cleaning, run)) = self.read_state_and_token(worker.clone()).await? {
                self.report(AGENT, &worker, (run, self.puppet.session), 1).await?;
            }
        }
        Ok(())
    }

    /// One job of a team.
    pub(super) async fn share(&mut self, team: usize) -> Result<()> {
        let team = TEAMS[team];
        if team != NIGHTLY && self.load.began.elapsed().as_secs() % PERIOD.1 < PERIOD.0 {
            tokio::time::sleep(STEP).await;
            return Ok(());
        }
        let (wait_ms, holds) = if team == NIGHTLY { (2_000, 120_000) } else { (WAIT, self.stream.below(300)) };
        self.acquire(AcquireParams { pool: SHARED, wait_ms, ttl: 0, team: Some(team) }).await?;
        let until = Instant::now() + Duration::from_millis(holds);
        while let Some(held) = self.held.clone()
            && Instant::now() < until
            && !self.load.over.load(Ordering::Relaxed)
        {
            tokio::time::sleep(STEP.min(until.saturating_duration_since(Instant::now()))).await;
            self.renew(held, true).await?;
        }
        self.return_held_lease().await
    }
}
