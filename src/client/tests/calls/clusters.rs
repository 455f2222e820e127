//! Tests that a client keeps talking to one cluster, whichever addresses it discovers.

use std::net::SocketAddr;
use std::time::Duration;

use remuda_client::wire::v1;
use remuda_client::{AccessToken, CallOptions, Client, WatchOptions, WatchStart};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;
use tonic::Code;

use crate::fake::{Replica, error_with, header};
use crate::return_request;

/// Makes `replica` respond as a member of `cluster` that reports `leader` as its leader.
fn join(replica: &Replica, cluster: &str, leader: &str) {
    let header = header(1).map(|header| v1::ResponseHeader {
        cluster_id: cluster.to_owned(),
        leader_endpoint: leader.to_owned(),
        leader_term: 1,
        ..header
    });
    let time = v1::GetTimeResponse { header: header.clone(), ..Default::default() };
    let who_am_i = v1::WhoAmIResponse { header: header.clone(), ..Default::default() };
    let returned = v1::ReturnWorkerResponse { header: header.clone(), return_name: "r".into() };
    let bookmark = v1::WatchEventsResponse { header, bookmark: true, resume_token: "t".into(), ..Default::default() };
    replica.scripts.time.set(move |_, _| Ok(time.clone()));
    replica.scripts.who_am_i.set(move |_, _| Ok(who_am_i.clone()));
    replica.scripts.return_worker.set(move |_, _| Ok(returned.clone()));
    replica.scripts.watch.set(move |_, _| Ok(vec![Ok(bookmark.clone())]));
}

async fn member_of(cluster: &str, leader: &str) -> Replica {
    let replica = Replica::start().await;
    join(&replica, cluster, leader);
    replica
}

/// Makes `replica` refuse calls with `NO_LEADER`, as a member of `cluster` does during an election.
fn lose_leader(replica: &Replica, cluster: &str, leader: &str) {
    let facts = [("cluster_id", cluster), ("leader_endpoint", leader), ("leader_term", "1")];
    let refusal = error_with(Code::Unavailable, "NO_LEADER", "absent", &facts);
    let time_refusal = refusal.clone();
    replica.scripts.return_worker.set(move |_, _| Err(refusal.clone()));
    replica.scripts.time.set(move |_, _| Err(time_refusal.clone()));
}

fn write_count(replica: &Replica) -> usize {
    replica.scripts.return_worker.seen().len()
}

/// A port forward whose target can change.
struct PortForward {
    url: String,
    target: watch::Sender<SocketAddr>,
    /// The number of open connections.
    open: watch::Receiver<usize>,
    _task: AbortOnDropHandle<()>,
}

impl PortForward {
    async fn to(replica: &Replica) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let (target, targets) = watch::channel(replica.address);
        let (count, open) = watch::channel(0);
        let task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(Self::relay(client, targets.clone(), count.clone()));
            }
        });
        Self { url, target, open, _task: AbortOnDropHandle::new(task) }
    }

    async fn relay(mut client: TcpStream, mut targets: watch::Receiver<SocketAddr>, count: watch::Sender<usize>) {
        use tokio::io::{AsyncWriteExt as _, copy, copy_bidirectional, sink};
        count.send_modify(|count| *count += 1);
        let target = *targets.borrow_and_update();
        let mut server = TcpStream::connect(target).await.unwrap();
        tokio::select! {
            _ = copy_bidirectional(&mut client, &mut server) => {}
            _ = targets.changed() => {}
        }
        let _ = client.shutdown().await;
        let _ = copy(&mut client, &mut sink()).await;
        count.send_modify(|count| *count -= 1);
    }

    /// Changes the target, and waits until the client has closed its end of every connection.
    async fn switch_to(&mut self, replica: &Replica) {
        self.target.send_replace(replica.address);
        let closed = self.open.wait_for(|open| *open == 0);
        tokio::time::timeout(Duration::from_secs(10), closed).await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn hint_to_another_cluster_receives_no_calls_or_tokens() {
    for is_streamed in [false, true] {
        let local = member_of("local", "").await;
        let remote = member_of("test", &local.url()).await;
        let client = Client::builder([remote.url()]).token(AccessToken::new("ci".into(), [1; 32])).build().unwrap();
        let client = if is_streamed { client.streamed() } else { client };
        for _ in 0..3 {
            client.write(return_request()).await.unwrap();
        }
        assert_eq!((write_count(&remote), write_count(&local)), (3, 0));
        assert_eq!(local.scripts.who_am_i.seen().len(), 1, "the address is checked only once");
        assert_eq!((client.endpoints().urls(), client.endpoints().leader()), (vec![remote.url()], None));
    }
}

#[tokio::test]
async fn a_hint_in_an_error_does_not_lead_into_another_cluster() {
    let local = member_of("local", "").await;
    let remote = member_of("remote", "").await;
    let client = Client::new([remote.url()]).unwrap();
    client.write(return_request()).await.unwrap();
    lose_leader(&remote, "remote", &local.url());
    let call_options = CallOptions { attempts: 3, ..CallOptions::default() };
    assert!(client.write_with(call_options, return_request()).await.unwrap_err().is("NO_LEADER"));
    assert_eq!((write_count(&remote), write_count(&local)), (4, 0));
}

#[tokio::test]
async fn a_watch_does_not_resume_in_another_cluster() {
    let local = member_of("local", "").await;
    let remote = member_of("remote", &local.url()).await;
    let client = Client::new([remote.url()]).unwrap();
    let mut changes = client.watch(WatchOptions { from: WatchStart::Revision(1), ..Default::default() });
    for _ in 0..3 {
        changes.next().await.unwrap().unwrap();
    }
    assert_eq!((remote.scripts.watch.seen().len(), local.scripts.watch.seen().len()), (3, 0));
}

#[tokio::test]
async fn concurrent_calls_share_one_check_of_the_leader() {
    let leader = member_of("remote", "").await;
    let follower = member_of("remote", &leader.url()).await;
    let client = Client::new([follower.url()]).unwrap();
    client.request(v1::GetTimeRequest {}).await.unwrap();
    let mut calls = JoinSet::new();
    for _ in 0..20 {
        let client = client.clone();
        calls.spawn(async move { client.write(return_request()).await.unwrap() });
    }
    calls.join_all().await;
    assert_eq!((write_count(&leader), leader.scripts.who_am_i.seen().len()), (20, 1));
    assert!(follower.scripts.who_am_i.seen().is_empty());
}

#[tokio::test]
async fn a_learned_address_is_checked_again_after_its_connection_has_closed() {
    let local = member_of("local", "").await;
    let leader = member_of("remote", "").await;
    let mut forward = PortForward::to(&leader).await;
    let follower = member_of("remote", &forward.url).await;
    let client = Client::new([follower.url()]).unwrap();
    client.write(return_request()).await.unwrap();
    forward.switch_to(&local).await;
    client.write(return_request()).await.unwrap();
    assert_eq!((write_count(&leader), write_count(&follower), write_count(&local)), (1, 1, 0));
}

#[tokio::test]
async fn configured_endpoints_of_two_clusters_are_not_mixed() {
    let one = member_of("one", "").await;
    let other = member_of("other", "").await;
    let client = Client::new([one.url(), other.url()]).unwrap();
    for _ in 0..4 {
        client.write(return_request()).await.unwrap();
    }
    let (chosen, cluster, ignored) =
        if write_count(&one) > 0 { (&one, "one", &other) } else { (&other, "other", &one) };
    assert_eq!((write_count(chosen), write_count(ignored)), (4, 0));
    lose_leader(chosen, cluster, "");
    client.write_with(CallOptions { attempts: 3, ..CallOptions::default() }, return_request()).await.unwrap_err();
    assert_eq!(write_count(ignored), 0);
}

#[tokio::test]
async fn a_client_follows_its_only_endpoint_into_a_restored_cluster() {
    let replica = member_of("old", "").await;
    let client = Client::new([replica.url()]).unwrap();
    client.write(return_request()).await.unwrap();
    let leader = member_of("restored", "").await;
    join(&replica, "restored", &leader.url());
    for _ in 0..2 {
        client.write(return_request()).await.unwrap();
    }
    assert_eq!((write_count(&replica), write_count(&leader)), (2, 1));
}

#[tokio::test]
async fn a_replica_of_the_old_cluster_does_not_keep_a_new_client_from_the_restored_one() {
    let stale = member_of("old", "").await;
    lose_leader(&stale, "old", "");
    let restored = member_of("restored", "").await;
    let client = Client::new([stale.url(), restored.url()]).unwrap();
    let call_options = CallOptions { first: Some(stale.url()), attempts: 2, ..CallOptions::default() };
    assert_eq!(client.request_with(call_options, v1::GetTimeRequest {}).await.unwrap().url, restored.url());
}
