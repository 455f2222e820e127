//! Tests over real sockets that a crashed leader is replaced. `raft::simulation` covers the other faults and their
//! timing.
//!
//! Every election here was started by `raft::failover`, because the election timeout is far longer than any test waits.

use std::time::{Duration, Instant};

use remuda_registry::Command;

use super::cluster::{Cluster, TEST_TIMEOUT, commit, eventually, propose};
use crate::raft::propose::ProposeError;
use crate::raft::{Node, ReadError, Timing};

const NO_TIMEOUTS: Timing = Timing {
    heartbeat: Duration::from_millis(100),
    election_min: Duration::from_secs(600),
    election_max: Duration::from_secs(601),
};

async fn start_behind_proxies() -> Cluster {
    let mut cluster = Cluster::new(10_000);
    cluster.add_proxies().await;

    // Forming a cluster may take an election timeout, so the replicas get the long one only when they restart.
    let mut ids = [1, 2, 3];
    cluster.start(&ids).await;
    replicate(&cluster).await;
    let leader = cluster.leader().await;
    ids.sort_by_key(|id| *id == leader);
    for id in &ids {
        cluster.kill(*id).await;
    }
    cluster.timing = NO_TIMEOUTS;
    cluster.start(&ids).await;
    replicate(&cluster).await;
    cluster
}

/// Commits an entry and waits until every running replica has it, which shows that the leader is connected to all of
/// them.
async fn replicate(cluster: &Cluster) {
    let committed = commit(&cluster.nodes[&cluster.leader().await], Command::Tick).await;
    cluster.wait_for_agreement(committed.revision).await;
}

fn term(node: &Node) -> u64 {
    node.status().own.term
}

fn has_lost_leader(node: &Node) -> bool {
    node.status().own.lost_leader.is_some()
}

/// Returns the leader of three replicas, and its followers in the order of their ids.
async fn roles(cluster: &Cluster) -> (u64, [u64; 2]) {
    let leader = cluster.leader().await;
    let followers: Vec<u64> = cluster.nodes.keys().copied().filter(|id| *id != leader).collect();
    (leader, followers.try_into().unwrap())
}

/// Kills the leader, and checks that a single election replaces it.
async fn replace_leader(cluster: &mut Cluster) -> u64 {
    let leader = cluster.leader().await;
    let before = term(&cluster.nodes[&leader]);
    cluster.kill(leader).await;
    replicate(cluster).await;
    assert!(cluster.nodes.values().all(|node| term(node) == before + 1));
    leader
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crashed_leader_behind_a_proxy_is_replaced() {
    let mut cluster = start_behind_proxies().await;
    let former = replace_leader(&mut cluster).await;
    cluster.start(&[former]).await;
    replicate(&cluster).await;
    replace_leader(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_survivor_with_the_longest_log_takes_over_and_requests_wait_for_it() {
    let mut cluster = start_behind_proxies().await;
    let (leader, [behind, ahead]) = roles(&cluster).await;
    let before = term(&cluster.nodes[&leader]);
    cluster.proxy(behind).reject().await;
    let written = commit(&cluster.nodes[&leader], Command::Tick).await;
    cluster.kill(leader).await;
    eventually("both survivors have lost the leader", || cluster.nodes.values().all(has_lost_leader)).await;

    // No election is possible yet. An error without a hint only means that the request has waited for its time limit.
    let survivors = [behind, ahead].map(|id| cluster.nodes[&id].clone());
    let requests = survivors.iter().map(|node| async move {
        let write = async {
            loop {
                match propose(node, Command::Tick).await {
                    Err(ProposeError::NoLeader { hint: None }) => {}
                    result => return result.expect("the write waits for the new leader"),
                }
            }
        };
        let read = async {
            let deadline = Instant::now() + TEST_TIMEOUT;
            loop {
                match node.read_index(deadline).await {
                    Err(ReadError::NoLeader { .. }) => {}
                    result => return result.unwrap(),
                }
            }
        };
        tokio::join!(write, read)
    });
    let mut requests = std::pin::pin!(futures_util::future::join_all(requests));
    assert!(futures_util::poll!(&mut requests).is_pending());
    cluster.proxy(behind).accept().await.unwrap();
    for (committed, read) in tokio::time::timeout(TEST_TIMEOUT, requests).await.expect("a leader is elected") {
        assert_eq!(committed.term, before + 1);
        assert!(read >= written.revision);
    }
    assert_eq!(cluster.leader().await, ahead);
}
