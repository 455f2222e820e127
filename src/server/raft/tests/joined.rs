//! Tests of replicas that join a cluster after it was formed.

use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use remuda_registry::{Command, ReplicaId};
use remuda_transport::Acceptor;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};

use super::cluster::{Cluster, Recorder, TEST_TIMEOUT, commit};
use crate::raft::introduction::Introduction;
use crate::raft::net::service::Service;
use crate::raft::node::NodeSlot;
use crate::raft::start::serve;
use crate::raft::types::{Identity, StoreId};
use crate::raft::{Hooks, MembershipError, NodeSettings};

/// Asks the leader to add the replicas at `endpoints`.
async fn add(cluster: &Cluster, endpoints: &[&str]) -> Result<Vec<ReplicaId>, MembershipError> {
    let endpoints: Vec<String> = endpoints.iter().map(ToString::to_string).collect();
    loop {
        let leader = cluster.nodes[&cluster.leader().await].clone();
        match leader.add_replicas(&endpoints).await {
            // On a busy machine, a new election may be needed first.
            Err(MembershipError::NotLeader) => tokio::time::sleep(Duration::from_millis(50)).await,
            done => return done,
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn add_retries_a_replica_that_is_still_starting() {
    let cluster = Cluster::started(10_000).await;
    let leader = cluster.nodes[&cluster.leader().await].clone();
    let newcomer = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = newcomer.local_addr().unwrap().to_string();
    let adding = tokio::spawn(async move { leader.add_replicas(&[endpoint]).await });
    for _ in 0..2 {
        // Drop the connection without responding, like a replica that has not started yet.
        drop(
            tokio::time::timeout(TEST_TIMEOUT, newcomer.accept())
                .await
                .expect("the new replica is contacted again")
                .unwrap(),
        );
    }
    adding.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn starting_replica_is_not_reported_as_having_data() {
    let cluster = Cluster::started(10_000).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = listener.local_addr().unwrap().to_string();
    // A replica introduces itself like this until its data directory is open.
    let identity = Identity { replica: 0, store: StoreId(44) };
    let cluster_id = String::new();
    let peer = endpoint.clone();
    let client = String::new();
    let empty = false;
    let removed = false;
    let process = 4;
    let founds_alone = false;
    let me = Introduction {
        identity,
        cluster: cluster_id,
        empty,
        removed,
        peer,
        client,
        process,
        founds_alone,
        requires_accounts: false,
        replaced_clusters: Vec::new(),
        history_files: Vec::new(),
    };
    let service = Service::new(Arc::new(ArcSwap::from_pointee(me)), NodeSlot::default());
    let (_stop, stopping) = mpsc::channel(1);
    tokio::spawn(serve(listener, Acceptor::default(), service, stopping));
    let refused = add(&cluster, &[&endpoint]).await.expect_err("it is still starting");
    // The error must be `Unreachable`, because commands retry on that one.
    assert!(matches!(refused, MembershipError::Unreachable { .. }), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adds_replica_with_a_wrong_advertised_address() {
    let cluster = Cluster::started(10_000).await;
    let mut settings = cluster.settings(4);
    // Advertise the wrong address, as if the settings had been copied from another machine.
    settings.peer_advertise = cluster.settings(9).peer_advertise;

    assert_replica_is_added(&cluster, settings, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_endpoint_counts_once_against_the_member_limit() {
    let cluster = Cluster::started(10_000).await;

    // Three members and five more would exceed the limit of seven.
    assert_replica_is_added(&cluster, cluster.settings(4), 5).await;
}

/// Starts an empty replica, and adds it with a request that lists its endpoint `times_listed` times.
async fn assert_replica_is_added(cluster: &Cluster, mut settings: NodeSettings, times_listed: usize) {
    settings.replica_id = None;
    let endpoint = settings.peer_listen.to_string();
    let recorder = Arc::new(Recorder::default());
    let hooks = Hooks { sink: Arc::clone(&recorder) as _, relay: recorder, progress: watch::Sender::default() };
    let starting = tokio::spawn(crate::start_node(settings, hooks));

    let began = Instant::now();
    let admitted = loop {
        match add(cluster, &vec![endpoint.as_str(); times_listed]).await {
            Ok(admitted) => break admitted,
            Err(error) => assert!(began.elapsed() < TEST_TIMEOUT, "{error}"),
        }
    };

    let newcomer =
        tokio::time::timeout(TEST_TIMEOUT, starting).await.expect("the leader finds the new replica").unwrap().unwrap();
    assert_eq!(admitted, vec![newcomer.replica_id(); times_listed]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_joined_while_a_follower_was_down_catches_it_up() {
    let mut cluster = Cluster::started(10_000).await;
    let behind = cluster.follower().await;
    cluster.kill(behind).await;
    let joined = cluster.join().await;
    let leader = cluster.nodes[&cluster.leader().await].clone();
    let soon = Instant::now() + Duration::from_secs(10);
    assert_eq!(leader.transfer_leader(Some(ReplicaId(joined)), soon).await, Ok(ReplicaId(joined)));
    let written = commit(&cluster.nodes[&joined], Command::Tick).await;
    // This follower's log does not list the new leader as a member yet.
    cluster.start(&[behind]).await;
    cluster.wait_for_agreement(written.revision).await;
    for (id, node) in &cluster.nodes {
        let voters = node.read(|state| state.group().voters.clone());
        assert_eq!(
            voters,
            [1, 2, 3, joined].map(ReplicaId).into(),
            "replica {id} has the wrong voters for comparing digests"
        );
    }
}
