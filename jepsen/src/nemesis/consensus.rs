//! Faults that are aimed at a narrow window in the consensus layer, which random faults almost never hit.
//!
//! Each recreates the conditions of a bug in `bugs.toml`, and must be harmless otherwise. Where the clients could not
//! notice the bug, the fault records what it observed, and the `consensus` checker examines that.

use std::time::{Duration, Instant};

use anyhow::Result;
use remuda_client::{CallOptions, Client};
use remuda_wire::v1;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::network::DROP_ALL;
use super::{FAILOVER_TIMEOUT, HEALTH_TIMEOUT, Nemesis, skipped};
use crate::cluster::fabric::Policy;
use crate::cluster::{Failpoints, PEER_PORT, node};
use crate::plan::faults::Fault;
use crate::plan::pools::POOL;

const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long calls that are in flight get to finish, and a late request gets to arrive.
const SETTLE_DELAY: Duration = Duration::from_millis(150);
/// The delay of the first follower's acknowledgements. A failover must fit into it, and the leader closes a stream
/// after 1.2 s.
const ACK_DELAY: Duration = Duration::from_millis(1_050);
/// The additional delay of the other followers' acknowledgements.
const ACK_STAGGER: Duration = Duration::from_millis(50);
/// The number of writes that fill the leader's window of unacknowledged entries, and the pause between two of them.
const WINDOW_WRITES: (usize, Duration) = (10, Duration::from_millis(3));
/// How often a late message is tried. A busy machine may miss the window, for example by taking longer than
/// [`ACK_DELAY`] to fail over.
const MAX_ATTEMPTS: u32 = 4;

/// Polls `condition` until it holds. Returns `false` if it still does not after `timeout`.
async fn wait_until(timeout: Duration, mut condition: impl AsyncFnMut() -> bool) -> bool {
    let began = Instant::now();
    while !condition().await {
        if began.elapsed() > timeout {
            return false;
        }
        sleep(POLL_INTERVAL).await;
    }
    true
}

/// Makes one linearizable read. Returns its revision, or `None` if it failed.
async fn read_revision(client: &Client, timeout: Duration) -> Option<u64> {
    let request = v1::GetPoolRequest { name: format!("pools/{POOL}"), ..Default::default() };
    Some(client.request_with(CallOptions::once(timeout), request).await.ok()?.answer.header?.revision)
}

/// Makes a leader append entries that change nothing, until it may append no more.
async fn fill_window(client: &Client) {
    let mut calls = tokio::task::JoinSet::new();
    for _ in 0..WINDOW_WRITES.0 {
        // The log refuses this return. Renewals would be merged into one entry.
        let request = v1::ReturnWorkerRequest {
            worker: format!("pools/{POOL}/workers/w-1"),
            job_id: "nobody".into(),
            epoch: 1,
            secret: vec![0; 32],
            outcome: v1::JobOutcome::Success.into(),
            ..Default::default()
        };
        let client = client.clone();
        calls.spawn(async move { client.request_with(CallOptions::once(ACK_DELAY * 2), request).await.is_ok() });
        sleep(WINDOW_WRITES.1).await;
    }
    calls.detach_all();
}

impl Nemesis<'_> {
    /// Reads one of a replica's metrics, and tries again if the replica is too busy to respond in time.
    async fn gauge(&self, replica: u64, name: &str) -> Option<f64> {
        let mut value = None;
        wait_until(FAILOVER_TIMEOUT, async || {
            value = self.cluster.metric(replica, name).await;
            value.is_some()
        })
        .await;
        value
    }

    /// Cuts a follower's power after it has voted but before it stores anything else, and reads its term after the
    /// restart.
    pub(super) async fn cut_power_after_vote(&mut self, leader: u64, voter: u64) -> Result<Value> {
        let Some(failpoints) = self.replica(voter).gates.clone() else {
            return Ok(skipped(voter, "it has no failpoints"));
        };
        let term = self.gauge(leader, "raft_term").await;
        // A follower that has caught up has stored its vote for this term, so its next vote is for a later one.
        if !self.cluster.await_all_healthy(HEALTH_TIMEOUT).await {
            return Ok(skipped(voter, "a replica is behind"));
        }

        let [vote, append] = [Failpoints::VOTE, Failpoints::APPEND];
        let [votes, appends] = [vote, append].map(|failpoint| failpoints.times_fired(failpoint));
        failpoints.open(vote)?;
        self.partition_pairs(&self.others(leader).map(|other| (leader, other)).collect::<Vec<_>>());
        let has_voted = wait_until(FAILOVER_TIMEOUT, async || failpoints.times_fired(vote) > votes).await;

        // The log's writer is held at the vote. Once released, it reports the vote as stored and aborts at the next
        // entry.
        failpoints.open(append)?;
        failpoints.close(vote)?;
        let has_aborted = wait_until(FAILOVER_TIMEOUT, async || failpoints.times_fired(append) > appends).await;
        let is_cut = self.cut_power(&[voter])? == 1;
        failpoints.close(append)?;

        // Restart the voter in isolation, so that it can learn its term only from its own disk.
        self.partition_pairs(&self.others(voter).map(|other| (voter, other)).collect::<Vec<_>>());
        self.restore_power(&[voter])?;
        let mut term_after = None;
        wait_until(HEALTH_TIMEOUT, async || {
            term_after = self.gauge(voter, "raft_term").await.filter(|term| *term > 0.0);
            term_after.is_some()
        })
        .await;
        self.fabric.heal();

        let effective = has_voted && has_aborted && is_cut && term.is_some() && term_after.is_some();
        Ok(json!({ "target": voter, "effective": effective, "termBeforeVote": term, "termAfterRestart": term_after }))
    }

    /// Cuts the leader's power while its followers hold entries that it has not synced, and restarts it before any
    /// election.
    pub(super) async fn cut_power_before_sync(&mut self, leader: u64, duration: Duration) -> Result<Value> {
        let Some(failpoints) = self.replica(leader).gates.clone() else {
            return Ok(skipped(leader, "it has no failpoints"));
        };

        // Followers that reach only the leader cannot replace it while it is down.
        let followers: Vec<u64> = self.others(leader).collect();
        for follower in &followers {
            self.partition_pairs(&self.others(leader).map(|other| (*follower, other)).collect::<Vec<_>>());
        }

        let follower = self.follower(leader);
        let holds = failpoints.times_fired(Failpoints::COMMITTED);
        failpoints.open(Failpoints::COMMITTED)?;
        let is_held =
            wait_until(FAILOVER_TIMEOUT, async || failpoints.times_fired(Failpoints::COMMITTED) > holds).await;
        let synced_at_most = self.gauge(leader, "raft_last_log_index").await;
        let is_follower_ahead = async || self.gauge(follower, "raft_last_log_index").await > synced_at_most;
        let is_ahead = wait_until(duration, is_follower_ahead).await;

        let is_cut = self.cut_power(&[leader])? == 1;
        failpoints.close(Failpoints::COMMITTED)?;
        self.restore_power(&[leader])?;

        let next = self.cluster.successor(None, FAILOVER_TIMEOUT).await;
        sleep(duration).await;
        self.fabric.heal();
        Ok(json!({ "target": leader, "effective": is_held && is_ahead && is_cut, "newLeader": next }))
    }

    /// Injects `late-acks` or `late-append` until it has hit its window, which depends on timing.
    pub(super) async fn deliver_late(&mut self, fault: Fault, mut leader: u64) -> Result<Value> {
        let mut attempts = 1;
        loop {
            let mut effect = match fault {
                Fault::LateAcks => self.deliver_acks_late(leader).await?,
                _ => self.deliver_append_late(leader).await?,
            };
            self.fabric.heal();
            effect["tries"] = json!(attempts);
            if effect["hitWindow"] != false || attempts == MAX_ATTEMPTS {
                return Ok(effect);
            }
            self.cluster.await_all_healthy(HEALTH_TIMEOUT).await;
            leader = self.cluster.await_leader(None).await?;
            attempts += 1;
        }
    }

    /// Reads from a replaced leader while acknowledgements from its term are still on their way to it.
    async fn deliver_acks_late(&self, leader: u64) -> Result<Value> {
        let followers: Vec<u64> = self.others(leader).collect();
        let on_host = self.cluster.client_on_host(leader)?;
        let on_follower = self.cluster.client_on_host(self.follower(leader))?;
        for client in [&on_host, &on_follower] {
            client.run(async |client| read_revision(&client, ACK_DELAY).await).await?;
        }

        // Clients and agents are cut off, so that no other read occupies the leader and the failover is quick. The
        // leader receives only responses, so that no successor can call it.
        let is_replica = |other| self.cluster.replicas.iter().any(|replica| node(replica.id) == other);
        for other in self.fabric.nodes().iter().filter(|other| !is_replica(**other)) {
            self.cluster.replicas.iter().for_each(|replica| self.fabric.set(*other, node(replica.id), DROP_ALL));
        }
        sleep(SETTLE_DELAY).await;
        let responses_only = Policy { blocked_ports: &[PEER_PORT], ..Policy::default() };
        followers.iter().for_each(|follower| self.fabric.set(node(*follower), node(leader), responses_only));
        sleep(SETTLE_DELAY).await;

        let index_before = self.gauge(leader, "raft_last_log_index").await;

        // The first acknowledgement makes the leader send a new commit index, and it may mistake the next for the
        // response.
        let began = Instant::now();
        for (index, follower) in followers.iter().enumerate() {
            let delay = if index == 0 { ACK_DELAY } else { ACK_DELAY + ACK_STAGGER };
            self.fabric.set(node(*follower), node(leader), Policy { delay, ..responses_only });
        }
        on_host.run(async |client| fill_window(&client).await).await?;
        sleep(WINDOW_WRITES.1 * 5).await;
        for follower in &followers {
            self.fabric.set(node(leader), node(*follower), DROP_ALL);
        }

        let mut fresh = None;
        wait_until(FAILOVER_TIMEOUT, async || {
            fresh = on_follower.run(async |client| read_revision(&client, ACK_STAGGER).await).await.ok().flatten();
            fresh.is_some()
        })
        .await;
        let read_after = began.elapsed();
        // The followers must have received the leader's last entry. The successor's first one then comes after it.
        let last_index = self.gauge(leader, "raft_last_log_index").await;
        let is_complete = index_before < last_index && last_index < fresh.map(|revision| revision as f64);
        let stale = on_host.run(async |client| read_revision(&client, ACK_DELAY).await).await?;
        Ok(json!({
            "target": leader, "effective": fresh.is_some(),
            "hitWindow": (is_complete && read_after < ACK_DELAY) || stale.is_some(),
            "lastIndex": last_index, "readAfterMs": u64::try_from(read_after.as_millis())?, "successorRevision": fresh,
            "oldLeaderRevision": stale,
        }))
    }

    /// Delays a leader's request until a later term has overwritten its entries, then delivers it to a follower that
    /// has not heard of that term. The three other replicas elect the successor.
    async fn deliver_append_late(&mut self, leader: u64) -> Result<Value> {
        let Some(failpoints) = self.replica(leader).gates.clone() else {
            return Ok(skipped(leader, "it has no failpoints"));
        };
        let follower = self.follower(leader);
        let majority: Vec<u64> = self.others(leader).filter(|other| *other != follower).collect();
        let pairs_with = |replica| majority.iter().map(|other| (replica, *other)).collect::<Vec<_>>();
        let holds = failpoints.times_fired(Failpoints::SEND);
        failpoints.open(Failpoints::SEND)?;
        let is_held = wait_until(FAILOVER_TIMEOUT, async || failpoints.times_fired(Failpoints::SEND) > holds).await;
        let began = Instant::now();
        self.partition_pairs(&[pairs_with(leader), pairs_with(follower)].concat());
        let next = self.cluster.successor(Some(leader), FAILOVER_TIMEOUT).await;
        let gap_ms = self.record_failover_time(Fault::LateAppend, began, next);
        let last_index = self.gauge(leader, "raft_last_log_index").await;
        let committed = self.gauge(leader, "raft_commit_index").await;
        let leader_term = self.gauge(leader, "raft_term").await;
        let term = self.gauge(follower, "raft_term").await;

        // The old leader rejoins the majority. The follower must not learn the new term by calling it.
        self.fabric.heal();
        self.partition_pairs(&pairs_with(follower));
        self.fabric.set(node(follower), node(leader), Policy { blocked_ports: &[PEER_PORT], ..Policy::default() });
        let has_caught_up = async || self.gauge(leader, "raft_commit_index").await > last_index;
        let is_overwritten = wait_until(HEALTH_TIMEOUT, has_caught_up).await;
        let before = self.gauge(follower, "raft_last_log_index").await;
        failpoints.close(Failpoints::SEND)?;
        // The request may be lost with its connection, or have only committed entries if the follower was behind the
        // others.
        let has_received = async || {
            let index = self.gauge(follower, "raft_last_log_index").await;
            index > before && index > committed
        };
        let hit_window = wait_until(SETTLE_DELAY * 4, has_received).await;
        sleep(SETTLE_DELAY).await;
        let applied = self.gauge(follower, "raft_applied_index").await;
        let is_unaware = term.is_some() && term == leader_term && self.gauge(follower, "raft_term").await == term;
        let effective = is_held && next.is_some() && is_overwritten && is_unaware && committed.is_some();
        Ok(json!({
            "target": leader, "effective": effective, "hitWindow": hit_window, "newLeader": next, "gapMs": gap_ms,
            "follower": follower, "committedInTerm": committed, "appliedInTerm": applied,
        }))
    }
}
