//! Clients that run long jobs under short leases, and therefore depend on renewals taking effect.
//! `checker/response_fields.rs` verifies that they do.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::{AcquireParams, SimulatedClient};
use crate::plan::pools::POOL;

/// How long an acquire waits for a free worker, in milliseconds.
const ACQUIRE_WAIT_MS: u64 = 1_000;
/// The range of the lease's time to live, in seconds.
const TTL_RANGE_SECS: (u64, u64) = (1, 3);
/// The number of renewals per time to live, which tolerates losing one or two.
const RENEWALS_PER_TTL: u32 = 4;
/// The range of time for which a worker is held, in milliseconds. An election delays lease expiry by at most 15 s, so
/// the longer holds expose an ignored renewal even during faults.
const HOLD_RANGE_MS: (u64, u64) = (4_000, 20_000);

impl SimulatedClient {
    pub(super) async fn hold(&mut self) -> Result<()> {
        let ttl = u32::try_from(self.stream.between(TTL_RANGE_SECS.0, TTL_RANGE_SECS.1))?;
        let wait_ms = if self.stream.chance(500) { ACQUIRE_WAIT_MS } else { 0 };
        self.acquire(AcquireParams { pool: POOL, wait_ms, ttl, team: None }).await?;
        let until = Instant::now() + Duration::from_millis(self.stream.between(HOLD_RANGE_MS.0, HOLD_RANGE_MS.1));
        while let Some(held) = self.held.clone()
            && Instant::now() < until
            && !self.load.over.load(Ordering::Relaxed)
        {
            tokio::time::sleep(Duration::from_secs(ttl.into()) / RENEWALS_PER_TTL).await;
            self.renew(held, true).await?;
        }
        self.return_held_lease().await
    }

    pub(super) async fn return_held_lease(&mut self) -> Result<()> {
        match self.held.take() {
            Some(held) => self.return_lease(held).await,
            None => Ok(()),
        }
    }
}
