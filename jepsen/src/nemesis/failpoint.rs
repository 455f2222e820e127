//! Crashes the leader at failpoints: while it holds an uncommitted report, or at any step of appending and applying an
//! entry.

use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::{Value, json};

use super::{FAILOVER_TIMEOUT, Nemesis, skipped};
use crate::cluster::Failpoints;
use crate::plan::faults::Fault;
use crate::plan::schedule::PlannedFault;

/// How long to wait for a leader under load to reach a failpoint.
const FAILPOINT_TIMEOUT: Duration = Duration::from_secs(10);

impl Nemesis<'_> {
    /// Crashes the leader after it receives an agent's report but before it commits it. The agent must resend the
    /// report to the next leader.
    pub(super) async fn crash_before_proposing_report(&mut self, leader: u64) -> Result<Value> {
        self.crash_at(Fault::KillBetween, leader, Failpoints::REPORT).await
    }

    pub(super) async fn crash_while_writing(&mut self, planned: &PlannedFault, leader: u64) -> Result<Value> {
        let failpoint = *planned.stream().pick(&Failpoints::STEPS);
        self.crash_at(Fault::KillWriting, leader, failpoint).await
    }

    async fn crash_at(&mut self, fault: Fault, leader: u64, failpoint: &str) -> Result<Value> {
        let Some(failpoints) = self.replica(leader).gates.clone() else {
            return Ok(skipped(leader, "it has no failpoints"));
        };
        let before = failpoints.times_fired(failpoint);
        failpoints.open(failpoint)?;
        let mut began = Instant::now();
        while self.replica(leader).process.ended().is_none() && began.elapsed() < FAILPOINT_TIMEOUT {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        failpoints.close(failpoint)?;
        let ended = self.replica(leader).process.ended();
        if ended.is_none() {
            return Ok(json!({ "target": leader, "effective": false, "place": failpoint }));
        }
        began = Instant::now();
        let died = failpoints.times_fired(failpoint) > before;
        let next = self.cluster.successor(Some(leader), FAILOVER_TIMEOUT).await;
        let gap_ms = self.record_failover_time(fault, began, next);
        self.replica(leader).process.kill()?;
        self.replica(leader).process.start()?;
        let effective = died && next.is_some();
        Ok(json!({ "target": leader, "effective": effective, "place": failpoint, "newLeader": next, "gapMs": gap_ms }))
    }
}
