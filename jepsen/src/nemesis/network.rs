//! Network faults: partitions and degraded links.

use std::time::{Duration, Instant};

use anyhow::Result;
use remuda_tests::guarantees::history::Cut;
use serde_json::{Value, json};

use super::{FAILOVER_TIMEOUT, Nemesis};
use crate::cluster::fabric::{CLIENTS, Counters, Node, Policy};
use crate::cluster::node;
use crate::plan::faults::Fault;
use crate::plan::schedule::PlannedFault;
use crate::plan::seed::RandomStream;

/// How long packets sent before a partition may still be in flight or queued. After that the isolated leader must not
/// serve reads: it has no leader lease, and confirms each read with a quorum.
const IN_FLIGHT_DELAY: Duration = Duration::from_millis(300);

/// The link policy that drops all packets.
pub(super) const DROP_ALL: Policy = Policy {
    cut: true,
    loss: 0,
    double: 0,
    delay: Duration::ZERO,
    jitter: Duration::ZERO,
    rate: 0,
    mtu: None,
    blocked_ports: &[],
};

/// The bandwidth of a narrow link in bytes per second, which suffices for heartbeats but not for replication under
/// load.
const NARROW_LINK_BYTES_PER_SEC: u64 = 100_000;

/// How far a lagging follower is behind. On a busy machine, a client needs a few hundred milliseconds to receive
/// one response and send its next call.
const FOLLOWER_LAG: Duration = Duration::from_millis(500);

fn shuffled(mut list: Vec<u64>, stream: &mut RandomStream) -> Vec<u64> {
    for index in (1..list.len()).rev() {
        list.swap(index, stream.index(index + 1));
    }
    list
}

impl Nemesis<'_> {
    pub(super) fn others(&self, id: u64) -> impl Iterator<Item = u64> + use<> {
        let all: Vec<u64> = self.cluster.replicas.iter().map(|replica| replica.id).collect();
        all.into_iter().filter(move |other| *other != id)
    }

    fn living_others(&self, id: u64) -> Vec<u64> {
        self.live_replicas().into_iter().filter(|other| *other != id).collect()
    }

    /// Cuts the links between each pair of replicas, in both directions.
    pub(super) fn partition_pairs(&self, pairs: &[(u64, u64)]) {
        for (a, b) in pairs {
            self.fabric.set(node(*a), node(*b), DROP_ALL);
            self.fabric.set(node(*b), node(*a), DROP_ALL);
        }
    }

    /// Sets the policy of every link between replicas.
    pub(super) fn set_replica_links(&self, policy: Policy) {
        for replica in &self.cluster.replicas {
            for other in self.others(replica.id) {
                self.fabric.set(node(replica.id), node(other), policy);
            }
        }
    }

    /// Sums the counters of all links between replicas.
    pub(super) fn replica_link_counters(&self) -> Counters {
        let replicas = u8::try_from(self.cluster.replicas.len()).expect("a replica's ID fits in a node number");
        self.fabric.sum_counters(|from, to| from <= replicas && to <= replicas)
    }

    /// Partitions the given pairs for the fault's duration. If `deposed` is set, that leader is in a minority and must
    /// be replaced.
    async fn partition_for(
        &mut self,
        planned: &PlannedFault,
        pairs: &[(u64, u64)],
        deposed: Option<u64>,
        mut effect: Value,
    ) -> Result<Value> {
        let before = self.replica_link_counters();
        let began = Instant::now();
        self.partition_pairs(pairs);
        let mut next = None;
        if deposed.is_some() {
            next = self.cluster.successor(deposed, FAILOVER_TIMEOUT).await;
            effect["newLeader"] = json!(next);
            effect["gapMs"] = self.record_failover_time(planned.fault, began, next);
        }
        tokio::time::sleep(Duration::from_millis(planned.lasts).saturating_sub(began.elapsed())).await;
        let packets = self.replica_link_counters() - before;
        self.fabric.heal();
        effect["effective"] = json!(packets.cut > 0 && (deposed.is_none() || next.is_some()));
        effect["packets"] = json!(packets);
        Ok(effect)
    }

    /// Cuts a follower off from all other replicas, which requires no election.
    pub(super) async fn isolate(&mut self, planned: &PlannedFault, id: u64) -> Result<Value> {
        let others: Vec<u64> = self.others(id).collect();
        self.partition_for(planned, &pairs(&[id], &others), None, json!({ "target": id })).await
    }

    /// Delays the packets from the other replicas to a follower, which can still forward writes to the leader at once.
    pub(super) async fn lag(&mut self, id: u64, duration: Duration) -> Result<Value> {
        let before = self.replica_link_counters();
        for other in self.others(id) {
            self.fabric.set(node(other), node(id), Policy { delay: FOLLOWER_LAG, ..Policy::default() });
        }
        tokio::time::sleep(duration).await;
        let packets = self.replica_link_counters() - before;
        self.fabric.heal();
        Ok(json!({ "target": id, "effective": packets.late > 0, "packets": packets }))
    }

    /// Splits the replicas into two halves, with the leader randomly in the minority or the majority.
    pub(super) async fn halve(&mut self, planned: &PlannedFault, leader: u64) -> Result<Value> {
        let mut stream = planned.stream();
        let others = shuffled(self.living_others(leader), &mut stream);
        let minority = stream.chance(500);
        let (with, without) = halves(leader, &others, self.cluster.replicas.len(), minority);
        let pairs = pairs(&with, &without);
        let effect = json!({ "target": leader, "withTheLeader": with, "without": without });
        self.partition_for(planned, &pairs, minority.then_some(leader), effect).await
    }

    /// Splits the replicas into two halves that are both connected to one bridge replica. The leader keeps a majority
    /// through the bridge.
    pub(super) async fn bridge(&mut self, planned: &PlannedFault, leader: u64) -> Result<Value> {
        let others = shuffled(self.living_others(leader), &mut planned.stream());
        let (bridge, others) = others.split_first().expect("the majority side has at least one replica");
        // The near half, with the leader and the bridge, is a bare majority.
        let (near, far) = others.split_at((self.cluster.replicas.len() / 2 - 1).min(others.len()));
        let near: Vec<u64> = std::iter::once(leader).chain(near.iter().copied()).collect();
        let effect = json!({ "target": leader, "bridge": bridge, "withTheLeader": near, "without": far });
        self.partition_for(planned, &pairs(&near, far), None, effect).await
    }

    /// Arranges the replicas in a random ring in which each can reach only its two neighbors.
    pub(super) async fn ring(&mut self, planned: &PlannedFault) -> Result<Value> {
        let all = self.cluster.replicas.iter().map(|replica| replica.id).collect();
        let ring = shuffled(all, &mut planned.stream());
        let mut pairs = Vec::new();
        for index in 0..ring.len() {
            for other in index + 2..ring.len() {
                if (index, other) != (0, ring.len() - 1) {
                    pairs.push((ring[index], ring[other]));
                }
            }
        }
        self.partition_for(planned, &pairs, None, json!({ "ring": ring })).await
    }

    /// Isolates the leader and then its successor, so that two replicas claim to lead. In a cluster of three, no
    /// majority remains.
    pub(super) async fn cut_primaries(&mut self, leader: u64, duration: Duration) -> Result<Value> {
        let before = self.replica_link_counters();
        let began = Instant::now();
        let cut_off = |nemesis: &Self, id| {
            nemesis.partition_pairs(&nemesis.others(id).map(|other| (id, other)).collect::<Vec<_>>())
        };
        cut_off(self, leader);
        let next = self.cluster.successor(Some(leader), FAILOVER_TIMEOUT).await;
        let gap_ms = self.record_failover_time(Fault::Primaries, began, next);

        let mut claims = Vec::new();
        if let Some(next) = next {
            claims = self.cluster.primaries_once_leading(next, FAILOVER_TIMEOUT).await;
            cut_off(self, next);
        }

        tokio::time::sleep(duration).await;
        let packets = self.replica_link_counters() - before;
        self.fabric.heal();
        let effective = packets.cut > 0 && claims.len() > 1;
        Ok(json!({
            "target": leader, "effective": effective, "newLeader": next, "gapMs": gap_ms, "saidTheyLead": claims,
            "packets": packets,
        }))
    }

    /// Isolates some replicas one at a time, then reconnects them in a different order.
    pub(super) async fn clog(&mut self, planned: &PlannedFault) -> Result<Value> {
        let mut stream = planned.stream();
        let all = shuffled(self.live_replicas(), &mut stream);
        let clogged = all[..1 + stream.index(all.len())].to_vec();
        let back = shuffled(clogged.clone(), &mut stream);
        let step = Duration::from_millis(planned.lasts) / u32::try_from(2 * clogged.len())?;
        let before = self.replica_link_counters();
        for id in &clogged {
            self.partition_pairs(&self.others(*id).map(|other| (*id, other)).collect::<Vec<_>>());
            tokio::time::sleep(step).await;
        }
        for index in 1..=back.len() {
            self.fabric.heal();
            for id in &back[index..] {
                self.partition_pairs(&self.others(*id).map(|other| (*id, other)).collect::<Vec<_>>());
            }
            tokio::time::sleep(if index < back.len() { step } else { Duration::ZERO }).await;
        }
        let packets = self.replica_link_counters() - before;
        Ok(json!({ "targets": clogged, "back": back, "effective": packets.cut > 0, "packets": packets }))
    }

    pub(super) async fn cut(&mut self, id: u64, duration: Duration, fault: Fault) -> Result<Value> {
        let others: Vec<Node> = self.others(id).map(node).collect();
        let me = node(id);
        let hears = fault == Fault::MuteLeader;
        let speaks = fault == Fault::DeafLeader;
        let is_affected =
            |from: Node, to: Node| (from == me && others.contains(&to)) || (to == me && others.contains(&from));

        let before = self.fabric.sum_counters(is_affected);
        let began = Instant::now();
        let from = self.recorder.now();
        for other in &others {
            self.fabric.set(me, *other, Policy { cut: !speaks, ..Policy::default() });
            self.fabric.set(*other, me, Policy { cut: !hears, ..Policy::default() });
        }

        // Followers replace a leader that they cannot hear. A leader that only cannot receive must step down by itself.
        let next = self.cluster.successor(Some(id), FAILOVER_TIMEOUT).await;
        let gap_ms = self.record_failover_time(fault, began, next);
        tokio::time::sleep(duration.saturating_sub(began.elapsed())).await;

        let until = self.recorder.now();
        let packets = self.fabric.sum_counters(is_affected) - before;
        self.fabric.heal();

        let from = from + u64::try_from(IN_FLIGHT_DELAY.as_nanos()).expect("the delay in nanoseconds fits in a u64");
        if fault == Fault::IsolateLeader && from < until {
            self.cuts.push(Cut { replica: id, from, until });
        }
        let effective = packets.cut > 0 && next.is_some();
        Ok(json!({ "target": id, "effective": effective, "packets": packets, "newLeader": next, "gapMs": gap_ms }))
    }

    pub(super) async fn partition_clients(&mut self, reached: u64, duration: Duration) -> Result<Value> {
        let others: Vec<Node> = self.others(reached).map(node).collect();
        let is_affected = |from: Node, to: Node| {
            (from == CLIENTS && others.contains(&to)) || (to == CLIENTS && others.contains(&from))
        };
        let before = self.fabric.sum_counters(is_affected);
        for other in &others {
            self.fabric.set(CLIENTS, *other, DROP_ALL);
            self.fabric.set(*other, CLIENTS, DROP_ALL);
        }
        tokio::time::sleep(duration).await;
        let packets = self.fabric.sum_counters(is_affected) - before;
        self.fabric.heal();
        Ok(json!({ "reached": reached, "effective": packets.cut > 0, "packets": packets }))
    }

    /// Applies the same delay, loss or rate limit to every link between replicas.
    pub(super) async fn degrade_links(&mut self, fault: Fault, duration: Duration) -> Result<Value> {
        let millis = Duration::from_millis;
        let policy = match fault {
            Fault::Reorder => Policy { jitter: millis(40), ..Policy::default() },
            Fault::NarrowLinks => Policy { rate: NARROW_LINK_BYTES_PER_SEC, ..Policy::default() },
            _ => Policy { loss: 30, double: 30, delay: millis(15), jitter: millis(20), ..Policy::default() },
        };
        let before = self.replica_link_counters();
        self.set_replica_links(policy);
        tokio::time::sleep(duration).await;
        let packets = self.replica_link_counters() - before;
        self.fabric.heal();
        let effective = match fault {
            Fault::Reorder => packets.overtook > 0,
            Fault::NarrowLinks => packets.queued > 0,
            _ => packets.lost > 0 && packets.late > 0 && packets.doubled > 0,
        };
        Ok(json!({ "effective": effective, "packets": packets }))
    }
}

/// Splits the replicas into the leader's side and the other side. The leader's side has a majority of `all` unless
/// `minority` is set. Permanently lost replicas are on neither side.
fn halves(leader: u64, others: &[u64], all: usize, minority: bool) -> (Vec<u64>, Vec<u64>) {
    let majority = all / 2 + 1;
    let near_count = if minority { others.len().saturating_sub(majority) } else { majority - 1 };
    let (near, far) = others.split_at(near_count.min(others.len()));
    (std::iter::once(leader).chain(near.iter().copied()).collect(), far.to_vec())
}

/// Returns every pair of one replica from each side.
fn pairs(some: &[u64], others: &[u64]) -> Vec<(u64, u64)> {
    some.iter().flat_map(|some| others.iter().map(|other| (*some, *other))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intended_half_has_majority_despite_a_lost_replica() {
        for (all, others) in [(3, vec![2, 3]), (5, vec![2, 3, 4, 5]), (5, vec![3, 4, 5])] {
            let majority = all / 2 + 1;
            let (with, without) = halves(1, &others, all, true);
            assert!(without.len() >= majority && with[0] == 1, "{with:?} {without:?}");
            let (with, without) = halves(1, &others, all, false);
            assert!(with.len() >= majority && !without.is_empty(), "{with:?} {without:?}");
        }
    }
}
