//! Process faults, which kill or suspend replicas.

use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::{Value, json};

use super::{FAILOVER_TIMEOUT, Nemesis};
use crate::plan::faults::Fault;

/// How many times to try catching an isolated leader that still claims to lead. It steps down in about the time that an
/// election takes, so it may do so first.
const MAX_ATTEMPTS: u32 = 4;

impl Nemesis<'_> {
    pub(super) async fn kill(
        &mut self,
        id: u64,
        leader: Option<u64>,
        duration: Duration,
        fault: Fault,
    ) -> Result<Value> {
        let began = Instant::now();
        let alive = self.replica(id).process.kill()?;
        let mut effect = json!({ "target": id, "effective": alive });
        if leader.is_some() {
            let next = self.cluster.successor(leader, FAILOVER_TIMEOUT).await;
            effect["newLeader"] = json!(next);
            effect["effective"] = json!(alive && next.is_some());
            effect["gapMs"] = self.record_failover_time(fault, began, next);
        }
        tokio::time::sleep(duration.saturating_sub(began.elapsed())).await;
        self.replica(id).process.start()?;
        Ok(effect)
    }

    /// Kills a majority of the replicas, so that there is no leader until they are restarted.
    pub(super) async fn kill_majority(&mut self, leader: u64, duration: Duration) -> Result<Value> {
        let began = Instant::now();
        let targets = self.majority(leader);
        let mut alive = 0;
        for id in &targets {
            alive += usize::from(self.replica(*id).process.kill()?);
        }
        tokio::time::sleep(duration).await;
        for id in &targets {
            self.replica(*id).process.start()?;
        }
        let next = self.cluster.await_leader(None).await?;
        let gap_ms = self.record_failover_time(Fault::KillMajority, began, Some(next));
        Ok(json!({ "targets": targets, "effective": alive == targets.len(), "newLeader": next, "gapMs": gap_ms }))
    }

    /// Isolates the leader, waits for a successor, and kills the old leader while it still claims to lead.
    pub(super) async fn kill_old_leader(&mut self, mut leader: u64, duration: Duration) -> Result<Value> {
        let mut tries = 1;
        let (began, next, gap_ms, claims) = loop {
            let began = Instant::now();
            self.partition_pairs(&self.others(leader).map(|other| (leader, other)).collect::<Vec<_>>());
            let next = self.cluster.successor(Some(leader), FAILOVER_TIMEOUT).await;
            let gap_ms = self.record_failover_time(Fault::KillOldLeader, began, next);
            let claims = self.cluster.primaries().await;
            match next {
                // The old leader has already stepped down, so try again with its successor.
                Some(next) if !claims.contains(&leader) && tries < MAX_ATTEMPTS => {
                    self.fabric.heal();
                    (leader, tries) = (next, tries + 1);
                }
                _ => break (began, next, gap_ms, claims),
            }
        };

        let alive = self.replica(leader).process.kill()?;
        tokio::time::sleep(duration.saturating_sub(began.elapsed())).await;
        self.fabric.heal();
        self.replica(leader).process.start()?;

        let effective = alive && next.is_some() && claims.contains(&leader);
        Ok(json!({
            "target": leader, "effective": effective, "newLeader": next, "gapMs": gap_ms, "saidTheyLead": claims,
            "tries": tries,
        }))
    }

    pub(super) async fn pause(&mut self, id: u64, duration: Duration, fault: Fault) -> Result<Value> {
        let began = Instant::now();
        self.replica(id).process.pause()?;
        let next = self.cluster.successor(Some(id), FAILOVER_TIMEOUT).await;
        let gap_ms = self.record_failover_time(fault, began, next);
        tokio::time::sleep(duration.saturating_sub(began.elapsed())).await;
        let suspended = self.replica(id).process.state() == Some('T');
        self.replica(id).process.resume()?;
        Ok(json!({ "target": id, "effective": suspended && next.is_some(), "newLeader": next, "gapMs": gap_ms }))
    }

    /// Suspends a replica for the fault's duration, without waiting for a new leader.
    pub(super) async fn pause_briefly(&mut self, id: u64, duration: Duration) -> Result<Value> {
        let began = Instant::now();
        self.replica(id).process.pause()?;
        tokio::time::sleep(duration).await;
        let suspended = self.replica(id).process.state() == Some('T');
        self.replica(id).process.resume()?;
        let suspended_ms = u64::try_from(began.elapsed().as_millis())?;
        Ok(json!({ "target": id, "effective": suspended, "stoodMs": suspended_ms }))
    }

    /// Suspends all replicas while the clients keep running. Their leases must survive, which the checkers verify.
    pub(super) async fn pause_all(&mut self, duration: Duration) -> Result<Value> {
        let began = Instant::now();
        let targets = self.live_replicas();
        for id in &targets {
            self.replica(*id).process.pause()?;
        }
        tokio::time::sleep(duration).await;
        let mut suspended = 0;
        for id in &targets {
            suspended += usize::from(self.replica(*id).process.state() == Some('T'));
            self.replica(*id).process.resume()?;
        }
        let next = self.cluster.await_leader(None).await?;
        let gap_ms = self.record_failover_time(Fault::PauseAll, began, Some(next));
        Ok(json!({ "targets": targets, "effective": suspended == targets.len(), "newLeader": next, "gapMs": gap_ms }))
    }
}
