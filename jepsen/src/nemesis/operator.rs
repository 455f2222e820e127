//! Faults made of routine operator actions: leadership transfers, and bursts of drains or maintenance requests.

use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::{Value, json};

use super::{FAILOVER_TIMEOUT, Nemesis};
use crate::cluster::eventually;
use crate::plan::faults::Fault;
use crate::plan::schedule::PlannedFault;

/// The delay before retrying a refused leadership transfer.
const RETRY_DELAY: Duration = Duration::from_millis(300);

impl Nemesis<'_> {
    pub(super) async fn transfer(&mut self, leader: u64) -> Result<Value> {
        let started = Instant::now();
        // Retry a refused transfer, because the target may be lagging for a moment.
        let (began, next) = loop {
            let began = Instant::now();
            match self.cluster.transfer().await {
                Ok(next) => break (began, next),
                Err(_) if started.elapsed() < FAILOVER_TIMEOUT => tokio::time::sleep(RETRY_DELAY).await,
                Err(error) => return Ok(json!({ "target": leader, "effective": false, "error": error.to_string() })),
            }
        };
        let gap_ms = self.record_failover_time(Fault::Transfer, began, Some(next));
        Ok(json!({ "target": leader, "effective": next != leader, "newLeader": next, "gapMs": gap_ms }))
    }

    /// Drains random workers or puts them into maintenance in quick succession, then undoes all of it.
    pub(super) async fn storm(&mut self, planned: &PlannedFault) -> Result<Value> {
        let workers = eventually("the list of workers", async || self.cluster.workers().await).await?;
        let workers: Vec<String> = workers.into_iter().map(|worker| worker.name).collect();
        let began = Instant::now();
        let mut stream = planned.stream();
        let mut done = 0;
        let mut refused = 0;
        while began.elapsed() < Duration::from_millis(planned.lasts) {
            let worker = stream.pick(&workers).clone();
            // Choose between acting immediately, even on a leased worker, and waiting for its lease to end.
            let now = stream.chance(300);
            let result = match planned.fault {
                Fault::DrainStorm => self.cluster.drain(worker, now).await,
                _ => self.cluster.maintain(worker, now).await,
            };
            match result {
                Ok(()) => done += 1,
                Err(_) => refused += 1,
            }
            tokio::time::sleep(Duration::from_millis(stream.between(10, 60))).await;
        }
        self.cluster.undo_operator_actions(false).await?;
        Ok(json!({ "effective": done > 0, "orders": done, "refused": refused }))
    }
}
