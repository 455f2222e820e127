//! Gray failures, in which a replica is faulty but not dead, and elections on slow disks or links.
//!
//! A fault counts as effective if it was shown to be in place, whether or not the cluster coped with it. The `progress`
//! checker decides that.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use super::{Nemesis, skipped};
use crate::cluster::fabric::Policy;
use crate::cluster::{CLIENT_PORT, Failpoints, PEER_PORT, node};
use crate::plan::faults::Fault;

/// The size of the largest packet that passes an MTU black hole. Heartbeats fit, but a batch of entries does not.
const BLACK_HOLE_MTU: usize = 1_000;
/// How long a starved replica is suspended at a time.
const STARVED_PAUSE: Duration = Duration::from_millis(300);
/// How long a starved replica runs between two pauses.
const STARVED_RUN: Duration = Duration::from_millis(30);
/// The failpoints of a slow disk. Each adds 100 ms, so storing a vote or a batch of entries takes 200 ms.
const SLOW_DISK_FAILPOINTS: [&str; 2] = [Failpoints::WRITE, Failpoints::SYNC];
/// How long a killed leader stays down before it is restarted, as it would under a service manager.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// The delay of a slow link in each direction.
const SLOW_LINK_DELAY: Duration = Duration::from_millis(150);

impl Nemesis<'_> {
    /// Drops the TCP packets addressed to the leader's client and peer ports. Its outgoing connections keep working.
    pub(super) async fn firewall(&mut self, leader: u64, duration: Duration) -> Result<Value> {
        let policy = Policy { blocked_ports: &[CLIENT_PORT, PEER_PORT], ..Policy::default() };
        self.filter_packets(Fault::FirewallLeader, leader, duration, policy, Policy::default()).await
    }

    /// Silently drops the large packets that a replica sends or should receive.
    pub(super) async fn drop_large_packets(&mut self, fault: Fault, id: u64, duration: Duration) -> Result<Value> {
        let policy = Policy { mtu: Some(BLACK_HOLE_MTU), ..Policy::default() };
        self.filter_packets(fault, id, duration, policy, policy).await
    }

    /// Applies policies to the links between a replica and all other nodes, including the clients and the agents.
    async fn filter_packets(
        &mut self,
        fault: Fault,
        id: u64,
        duration: Duration,
        inbound: Policy,
        outbound: Policy,
    ) -> Result<Value> {
        let fabric = self.fabric;
        let target = node(id);
        let counters = || fabric.sum_counters(|from, to| from == target || to == target);
        let before = counters();

        let began = Instant::now();
        for other in fabric.nodes() {
            fabric.set(*other, target, inbound);
            fabric.set(target, *other, outbound);
        }

        let next = if fault == Fault::MtuFollower { None } else { self.cluster.successor(Some(id), duration).await };
        let gap_ms = self.record_failover_time(fault, began, next);
        tokio::time::sleep(duration.saturating_sub(began.elapsed())).await;

        let packets = counters() - before;
        fabric.heal();
        let effective = packets.filtered > 0 && packets.carried > 0;
        Ok(json!({ "target": id, "effective": effective, "packets": packets, "newLeader": next, "gapMs": gap_ms }))
    }

    /// Lets the leader run only in short bursts, as on an overloaded machine.
    pub(super) async fn starve(&mut self, leader: u64, duration: Duration) -> Result<Value> {
        let began = Instant::now();
        let cluster = &*self.cluster;
        let replica = cluster.replicas.iter().find(|replica| replica.id == leader);
        let process = &replica.context("the leader is not a founding replica")?.process;
        let starve = async {
            let mut pauses = 0;
            while began.elapsed() < duration {
                process.pause()?;
                tokio::time::sleep(STARVED_PAUSE).await;
                pauses += u64::from(process.state() == Some('T'));
                process.resume()?;
                tokio::time::sleep(STARVED_RUN).await;
            }
            anyhow::Ok(pauses)
        };
        let find_successor = async { (cluster.successor(Some(leader), duration).await, began.elapsed()) };
        let (pauses, (next, took)) = tokio::join!(starve, find_successor);
        let pauses = pauses?;
        let gap_ms = self.record_failover_duration(Fault::StarveLeader, took, next);
        Ok(json!({ "target": leader, "effective": pauses > 1, "pauses": pauses, "newLeader": next, "gapMs": gap_ms }))
    }

    /// Slows down the log of every replica, then kills the leader and restarts it.
    pub(super) async fn elect_on_slow_disks(&mut self, leader: u64, duration: Duration) -> Result<Value> {
        let gates: Option<Vec<Failpoints>> =
            self.cluster.replicas.iter().map(|replica| replica.gates.clone()).collect();
        let Some(gates) = gates else { return Ok(skipped(leader, "it has no failpoints")) };
        let count_slow_syncs = || gates.iter().map(|gate| gate.times_fired(Failpoints::SYNC)).sum::<usize>();
        let before = count_slow_syncs();
        for gate in &gates {
            SLOW_DISK_FAILPOINTS.iter().try_for_each(|failpoint| gate.open(failpoint))?;
        }
        let mut effect = self.kill_for(Fault::SlowDiskElection, leader, RESTART_DELAY, duration).await?;
        for gate in &gates {
            SLOW_DISK_FAILPOINTS.iter().try_for_each(|failpoint| gate.close(failpoint))?;
        }
        let slow_syncs = count_slow_syncs() - before;
        effect["effective"] = json!(effect["killed"] == true && slow_syncs > 0);
        effect["slowSyncs"] = json!(slow_syncs);
        Ok(effect)
    }

    /// Delays the packets between all replicas, and kills the leader for as long as that lasts.
    pub(super) async fn elect_on_slow_links(&mut self, leader: u64, duration: Duration) -> Result<Value> {
        let before = self.replica_link_counters();
        self.set_replica_links(Policy { delay: SLOW_LINK_DELAY, ..Policy::default() });
        let mut effect = self.kill_for(Fault::SlowLinkElection, leader, duration, duration).await?;
        let packets = self.replica_link_counters() - before;
        self.fabric.heal();
        effect["effective"] = json!(effect["killed"] == true && packets.late > 0);
        effect["packets"] = json!(packets);
        Ok(effect)
    }

    /// Kills the leader, restarts it after `downtime`, and returns after `duration` even if it has no successor.
    async fn kill_for(&mut self, fault: Fault, leader: u64, downtime: Duration, duration: Duration) -> Result<Value> {
        let began = Instant::now();
        let killed = self.replica(leader).process.kill()?;
        let mut next = self.cluster.successor(Some(leader), downtime).await;
        let mut gap_ms = self.record_failover_time(fault, began, next);
        tokio::time::sleep(downtime.saturating_sub(began.elapsed())).await;
        self.replica(leader).process.start()?;
        if next.is_none() {
            next = self.cluster.successor(Some(leader), duration.saturating_sub(began.elapsed())).await;
            gap_ms = self.record_failover_time(fault, began, next);
        }
        tokio::time::sleep(duration.saturating_sub(began.elapsed())).await;
        Ok(json!({ "target": leader, "killed": killed, "newLeader": next, "gapMs": gap_ms }))
    }
}
