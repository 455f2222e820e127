//! Tests of replicas that restart at different addresses than the membership records.

use remuda_registry::{Command, ReplicaId};

use super::cluster::{Cluster, MOVED_PORT_OFFSET, commit, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_replicas_may_move_at_once() {
    let mut cluster = Cluster::started(10_000).await;
    let before = commit(&cluster.nodes[&1], Command::Tick).await;
    for id in [1, 2, 3] {
        cluster.kill(id).await;
    }
    cluster.moved_by = 3;
    cluster.start(&[1, 2, 3]).await;
    let leader = cluster.leader().await;
    let after = commit(&cluster.nodes[&cluster.follower().await], Command::Tick).await;
    assert!(after.revision > before.revision);
    cluster.wait_for_agreement(after.revision).await;
    for node in cluster.nodes.values() {
        eventually("clients are sent to the new address", || {
            let hint = node.leadership().borrow().leader.clone();
            hint.is_some_and(|hint| hint.id == ReplicaId(leader) && hint.client == format!("client-{leader}:4"))
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finds_moved_replica_that_only_changed_its_own_settings() {
    let mut cluster = Cluster::started(10_000).await;
    let moved = cluster.follower().await;
    cluster.kill(moved).await;
    cluster.moved_replica = Some(moved);
    let written = commit(&cluster.nodes[&cluster.leader().await], Command::Tick).await;
    cluster.start(&[moved]).await;
    cluster.wait_for_agreement(written.revision).await;
    // The others must also find the moved replica when it becomes the leader.
    let leader = cluster.nodes[&cluster.leader().await].clone();
    let soon = std::time::Instant::now() + std::time::Duration::from_secs(10);
    assert_eq!(leader.transfer_leader(Some(ReplicaId(moved)), soon).await, Ok(ReplicaId(moved)));
    commit(&leader, Command::Tick).await;
    eventually("clients are sent to the new address", || {
        let hint = leader.leadership().borrow().leader.clone();
        hint.is_some_and(|hint| hint.client == format!("client-{moved}:{}", 1 + MOVED_PORT_OFFSET))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_prefer_advertised_addresses() {
    let mut cluster = Cluster::new(10_000);
    cluster.listed_by_name = true;
    cluster.start(&[1, 2, 3]).await;
    for (id, node) in &cluster.nodes {
        eventually("the others are called where they say that they are", || {
            let others = (1..=3).filter(|other| other != id).filter_map(|other| node.parties().member(other));
            others.filter(|member| member.peer.starts_with("127.0.0.1:")).count() == 2
        })
        .await;
    }
}
