//! Tests that a faulty leader is replaced, and that a healthy one is not.
//!
//! Every election here was started by `raft::failover`: either the election timeout is far longer than any test waits, or the
//! leader's heartbeats keep it from expiring.

use std::time::{Duration, Instant};

use openraft::async_runtime::watch::WatchReceiver;
use remuda_registry::Command;

use super::cluster::{Cluster, TEST_TIMEOUT, commit, eventually, propose};
use crate::raft::propose::ProposeError;
use crate::raft::{Node, ReadError, Timing};

const NO_TIMEOUTS: Timing = Timing {
    heartbeat: Duration::from_millis(100),
    election_min: Duration::from_secs(600),
    election_max: Duration::from_secs(601),
};

async fn start(size: u64, behind_proxies: bool) -> Cluster {
    let mut cluster = Cluster::new(10_000);
    cluster.size = size;
    if behind_proxies {
        cluster.add_proxies().await;
    }
    // Forming a cluster may take an election timeout, so the replicas get the long one only when they restart.
    let mut ids = Vec::from_iter(1..=size);
    cluster.start(&ids).await;
    replicate(&cluster).await;
    let leader = cluster.leader().await;
    ids.sort_by_key(|id| *id == leader);
    for id in &ids {
        cluster.kill(*id).await;
    }
    cluster.timing = NO_TIMEOUTS;
    cluster.start(&ids).await;
    // Three replicas always agree on a leader at once. Five that start together can split their votes three ways.
    if size > 3 && tokio::time::timeout(TEST_TIMEOUT / 3, cluster.leader()).await.is_err() {
        let last_log = |node: &&Node| node.raft().data_metrics().borrow_watched().last_log;
        cluster.nodes.values().max_by_key(last_log).unwrap().raft().trigger().elect(false).await.unwrap();
    }
    replicate(&cluster).await;
    cluster
}

/// Commits an entry and waits until every running replica has it, which shows that the leader is connected to all of them.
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
async fn five_replicas_replace_two_crashed_leaders_in_a_row() {
    let mut cluster = start(5, false).await;
    replace_leader(&mut cluster).await;
    replace_leader(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crashed_leader_behind_a_proxy_is_replaced() {
    let mut cluster = start(3, true).await;
    let former = replace_leader(&mut cluster).await;
    cluster.start(&[former]).await;
    replicate(&cluster).await;
    replace_leader(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_survivor_with_the_longest_log_takes_over_and_requests_wait_for_it() {
    let mut cluster = start(3, true).await;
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_resets_cause_no_election() {
    let cluster = start(3, true).await;
    let before = term(&cluster.nodes[&cluster.leader().await]);
    for _ in 0..5 {
        cluster.proxies.values().for_each(|proxy| proxy.reset_connections());
        replicate(&cluster).await;
    }
    assert!(cluster.nodes.values().all(|node| term(node) == before));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn followers_that_a_firewall_rejects_in_turn_cause_no_election() {
    let mut cluster = start(3, true).await;
    let (leader, followers) = roles(&cluster).await;
    let before = term(&cluster.nodes[&leader]);
    // The leader's own connections to its followers are not affected by this.
    cluster.proxy(leader).reject().await;
    for follower in followers {
        cluster.proxy(follower).reject().await;
        eventually("the follower has lost the leader", || has_lost_leader(&cluster.nodes[&follower])).await;
        // The follower polls the other one while log time advances.
        let clock = cluster.nodes[&leader].clock();
        let lost_at = clock.now();
        eventually("the leader keeps its quorum", || clock.now().since(lost_at).0 >= 300).await;
        cluster.proxy(follower).accept().await.unwrap();
        replicate(&cluster).await;
        assert!(!has_lost_leader(&cluster.nodes[&follower]));
    }
    assert!(cluster.nodes.values().all(|node| term(node) == before));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_leader_completes_the_majority_that_replaces_it() {
    let mut cluster = start(3, false).await;
    let (leader, [follower, _]) = roles(&cluster).await;
    let before = term(&cluster.nodes[&leader]);
    cluster.kill(follower).await;
    cluster.kill(leader).await;
    cluster.start(&[leader]).await;
    replicate(&cluster).await;
    assert!(cluster.nodes.values().all(|node| term(node) == before + 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_behind_a_firewall_is_replaced_although_it_reaches_its_followers() {
    let mut cluster = Cluster::with_default_timeouts().await;
    let (leader, [follower, _]) = roles(&cluster).await;
    let before = term(&cluster.nodes[&leader]);
    cluster.proxy(leader).reject().await;
    assert!(commit(&cluster.nodes[&follower], Command::Tick).await.term > before);
}

/// Returns a command that does not fit into [`SMALL_MTU`].
fn large_command() -> Command {
    Command::DeletePool { pool: "absent".into(), etag: None, actor: "x".repeat(SMALL_MTU * 20).into() }
}

/// The size above which a faulty link loses packets. Heartbeats and a batch of small entries are well below it.
const SMALL_MTU: usize = 8 << 10;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_cannot_commit_is_replaced_although_its_heartbeats_arrive() {
    let cluster = Cluster::with_default_timeouts().await;
    let (leader, [follower, _]) = roles(&cluster).await;
    let before = term(&cluster.nodes[&leader]);
    cluster.proxies.values().for_each(|proxy| proxy.lose_packets_above(SMALL_MTU));
    propose(&cluster.nodes[&leader], large_command()).await.unwrap_err();
    assert!(commit(&cluster.nodes[&follower], Command::Tick).await.term > before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_gets_heartbeats_but_no_entries_reports_that_it_is_stalled() {
    let mut cluster = start(3, true).await;
    let (leader, [faulty, healthy]) = roles(&cluster).await;
    cluster.proxy(faulty).lose_packets_above(SMALL_MTU);
    commit(&cluster.nodes[&leader], large_command()).await;
    let stalled_ms = |id| cluster.nodes[&id].status().own.stalled_ms;
    // A slow disk is reported as a stall too, but does not affect the contact age.
    let lost_contact = || cluster.nodes[&faulty].contact_age() >= Some(Duration::from_millis(500));
    eventually("only that follower is stalled", || {
        lost_contact() && stalled_ms(faulty) >= 500 && stalled_ms(healthy) == 0
    })
    .await;
    assert_eq!(cluster.leader().await, leader);
}
