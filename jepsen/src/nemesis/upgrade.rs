//! Upgrade faults, which switch replicas and agents back and forth between an earlier release and the one under test.
//!
//! The run ends by raising the feature level, which cannot be undone.

use std::time::Duration;

use anyhow::Result;
use serde_json::{Value, json};

use super::Nemesis;
use super::members::run_with_retries;
use crate::plan::schedule::PlannedFault;

impl Nemesis<'_> {
    /// Switches a random replica to the other release and leaves it there.
    pub(super) async fn swap_replica(&mut self, planned: &PlannedFault, duration: Duration) -> Result<Value> {
        let founders = self.founders();
        let id = *planned.stream().pick(&self.live_replicas());
        let earlier = !self.cluster.is_earlier(id);
        self.cluster.switch_replica_release(id, earlier).await?;
        let took = u64::try_from(self.cluster.await_voters(&founders).await?.as_millis())?;
        tokio::time::sleep(duration).await;
        Ok(json!({ "target": id, "effective": true, "earlier": earlier, "tookMs": took }))
    }

    /// Switches a random agent to the other release and leaves it there.
    pub(super) async fn swap_agent(&mut self, planned: &PlannedFault, duration: Duration) -> Result<Value> {
        let index = planned.stream().index(self.cluster.agents.len());
        let earlier = self.cluster.switch_agent_release(index, None).await?;
        tokio::time::sleep(duration).await;
        Ok(json!({ "target": self.cluster.agents[index].name, "effective": true, "earlier": earlier }))
    }

    /// Switches all replicas to the release that the leader is not running, with the leader last.
    pub(super) async fn roll(&mut self, leader: u64) -> Result<Value> {
        let earlier = !self.cluster.is_earlier(leader);
        let changed = self.roll_to(earlier, leader).await?;
        Ok(json!({ "targets": changed, "effective": !changed.is_empty(), "earlier": earlier }))
    }

    /// Switches every replica to the chosen release, one at a time. Returns the slots that were switched.
    async fn roll_to(&mut self, earlier: bool, leader: u64) -> Result<Vec<u64>> {
        let founders = self.founders();
        let mut order = founders.clone();
        order.retain(|id| self.cluster.is_earlier(*id) != earlier);
        order.sort_by_key(|id| *id == leader);
        for id in &order {
            self.cluster.switch_replica_release(*id, earlier).await?;
            self.cluster.await_voters(&founders).await?;
        }
        Ok(order)
    }

    /// Switches every replica and agent to the release under test, and raises the feature level.
    pub(super) async fn finish_upgrade(&mut self, leader: u64) -> Result<Value> {
        self.roll_to(false, leader).await?;
        for index in 0..self.cluster.agents.len() {
            self.cluster.switch_agent_release(index, Some(false)).await?;
        }
        let before = self.cluster.level().await?;
        let refused = run_with_retries(&self.cluster.terminal(leader), &["cluster", "finish-upgrade"]).await?;
        let level = self.cluster.level().await?;
        Ok(json!({ "effective": level > before, "levelBefore": before, "level": level, "refused": refused }))
    }
}
