//! Clients that run long jobs under short leases, and therefore depend on renewals taking effect. `checker/details.rs`
//! verifies that they do.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::{Demand, Worker};
use crate::cluster::POOL;

/// How long an acquire waits for a free worker, in milliseconds.
const WAIT: u64 = 1_000;
/// The range of the lease's time to live, in seconds.
const TTLS: (u64, u64) = (1, 3);
/// The number of renewals per time to live, which tolerates losing one or two.
const RENEWALS: u32 = 4;
/// The range of time for which a worker is held, in milliseconds. An election delays lease expiry by at most 15 s, so
/// the longer holds expose an ignored renewal even during faults.
const HOLDS: (u64, u64) = (4_000, 20_000);

impl Worker {
    pub(super) async fn hold(&mut self) -> Result<()> {
        let ttl = u32::try_from(self.stream.between(TTLS.0, TTLS.1))?;
        let wait_ms = if self.stream.chance(500) { WAIT } else { 0 };
        self.acquire(Demand { pool: POOL, wait_ms, ttl, team: None }).await?;
        let until = Instant::now() + Duration::from_millis(self.stream.between(HOLDS.0, HOLDS.1));
        while let Some(held) = self.held.clone()
            && Instant::now() < until
            && !self.load.over.load(Ordering::Relaxed)
        {
            tokio::time::sleep(Duration::from_secs(ttl.into()) / RENEWALS).await;
            self.renew(held, true).await?;
        }
        self.fulfil_return().await
    }

    pub(super) async fn fulfil_return(&mut self) -> Result<()> {
        match self.held.take() {
            Some(held) => self.give_back(held).await,
            None => Ok(()),
        }
    }
}
