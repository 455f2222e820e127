//! Tests that send handcrafted leader requests to a real follower.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Instant;

use futures_util::stream;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::AppendEntriesRequest;

use super::cluster::{Cluster, eventually};
use crate::raft::net::channel::{Channels, Purpose};
use crate::raft::net::heartbeat::HeartbeatStream;
use crate::raft::net::stream::Follower;
use crate::raft::quorum::Answers;
use crate::raft::types::{Entry, EntryPayload, Vote, log_id};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heartbeats_share_a_stream_until_one_is_cancelled() {
    let cluster = Cluster::started(10_000).await;
    let leader = &cluster.nodes[&cluster.leader().await];
    let target = cluster.follower().await;
    let metrics = leader.raft().server_metrics().borrow_watched().clone();
    let member = metrics.membership_config.get_node(&target).unwrap().clone();

    let channels = Channels::default();
    let opened = Cell::new(0);
    let client = || {
        opened.set(opened.get() + 1);
        let client = channels.client(&member.peer, Purpose::Heartbeat).unwrap();
        Ok((client, leader.parties().caller(target, Some(&member))))
    };

    let clock = leader.clock();
    let answers = Arc::new(Answers::default());
    let follower = Follower { id: target, answers: Arc::clone(&answers) };
    let heartbeat =
        || AppendEntriesRequest { vote: metrics.vote, prev_log_id: None, leader_commit: None, entries: vec![] };
    let one = || stream::iter([heartbeat()]);

    let mut heartbeats = HeartbeatStream::default();
    for _ in 0..3 {
        let before = Instant::now();
        heartbeats.send(client, &follower, clock, one()).await.unwrap().unwrap().unwrap();
        let followed = answers.followed_at(metrics.id, metrics.vote.leader_id.term, &metrics.membership_config);
        assert!(followed >= Some(before), "two of three are a quorum");
    }
    assert_eq!(opened.get(), 1);

    // Repeat until a heartbeat is actually cancelled, because a response may arrive during the first poll.
    while futures_util::poll!(Box::pin(heartbeats.send(client, &follower, clock, one()))).is_ready() {}
    heartbeats.send(client, &follower, clock, one()).await.unwrap().unwrap().unwrap();
    assert_eq!(opened.get(), 2, "a cancelled heartbeat's stream must not be reused");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_entry_that_was_overwritten_is_never_applied() {
    let mut cluster = Cluster::started(10_000).await;
    let leads = cluster.leader().await;
    let target = cluster.follower().await;
    let leader = cluster.nodes[&leads].clone();
    let member = leader.raft().server_metrics().borrow_watched().membership_config.get_node(&target).unwrap().clone();
    let caller = leader.parties().caller(target, Some(&member));
    let clock = Arc::clone(leader.clock_handle());
    drop(leader);

    // Stop the other replicas, so that only this test talks to the follower.
    for id in [1, 2, 3] {
        if id != target {
            cluster.kill(id).await;
        }
    }

    let raft = cluster.nodes[&target].raft();
    let (term, last) = {
        let metrics = raft.data_metrics().borrow_watched().clone();
        (raft.server_metrics().borrow_watched().vote.leader_id.term + 10, metrics.last_log.unwrap())
    };
    let next = last.index + 1;
    let blank = |term| Entry { log_id: log_id(term, next), payload: EntryPayload::Blank };
    let request = |term, entries, commit: Option<u64>| AppendEntriesRequest {
        vote: Vote::new_committed(term, leads),
        prev_log_id: Some(last),
        leader_commit: commit.map(|term| log_id(term, next)),
        entries,
    };

    let channels = Channels::default();
    let client = || Ok((channels.client(&member.peer, Purpose::Heartbeat).unwrap(), caller.clone()));
    let follower = Follower { id: target, answers: Arc::default() };
    let mut stream = HeartbeatStream::default();
    for request in [
        request(term, vec![blank(term)], None),
        // The next term has overwritten this entry and committed its own, but the follower still has the old one.
        request(term, vec![], Some(term + 1)),
        request(term + 1, vec![blank(term + 1)], Some(term + 1)),
    ] {
        stream.send(client, &follower, &clock, stream::iter([request])).await.unwrap().unwrap().unwrap();
    }

    eventually("the entry of the later term is applied", || {
        raft.data_metrics().borrow_watched().last_applied == Some(log_id(term + 1, next))
    })
    .await;
}
