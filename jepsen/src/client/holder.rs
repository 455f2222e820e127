//! Holders whose leases are short and whose jobs are long: what they rely on is that a renewal is kept.
//!
//! Never here: whether a lease should have lasted, see `checker/details.rs`.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::{Demand, Worker};
use crate::cluster::POOL;

/// For a free worker, in milliseconds.
const WAIT: u64 = 1_000;
/// The shortest and the longest time to live, in seconds.
const TTLS: (u64, u64) = (1, 3);
/// Renewals within it: one or two may be lost.
const RENEWALS: u32 = 4;
/// The shortest and the longest time for which a worker is held, in milliseconds. A timed end is held back after an election, but
/// never by more than 15 s: so a renewal that was not kept shows in the longer ones whatever happens meanwhile.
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
