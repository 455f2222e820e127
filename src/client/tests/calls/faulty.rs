//! Tests that calls leave a faulty replica, and stay at one that is merely slow.
//!
//! The timeouts are far longer than any test waits, so only probes can move a call.

use std::time::Duration;

use remuda_client::wire::v1;
use remuda_client::{CallOptions, Client, Error, Outcome, WatchOptions};
use tokio::net::TcpListener;
use tonic::Code;

use crate::fake::{Replica, error, header};
use crate::{lease, until};

const NEVER: Duration = Duration::from_secs(3_600);

/// Returns an endpoint that accepts connections but never responds, like a frozen process.
async fn frozen_endpoint() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    (listener, url)
}

/// Starts a replica that grants every acquire after `delay`.
async fn granting_after(delay: Duration) -> Replica {
    let replica = Replica::start().await;
    replica.scripts.acquire.set(|_, _| Ok(lease(7)));
    *replica.scripts.acquire_delay.lock().unwrap() = delay;
    replica
}

fn lose_leader(replica: &Replica) {
    replica.scripts.time.set(|_, _| Err(error(Code::Unavailable, "NO_LEADER", "absent")));
}

fn fall_behind(replica: &Replica) {
    let stale = header(1).map(|header| v1::ResponseHeader { stale: true, ..header });
    replica.scripts.time.set(move |_, _| Ok(v1::GetTimeResponse { header: stale.clone(), ..Default::default() }));
}

/// Sends a waiting acquire to `first`, and returns the URL of the replica that grants it.
async fn acquire(client: &Client, first: String) -> Result<String, Error> {
    let wait = Some(prost_types::Duration { seconds: 3_600, nanos: 0 });
    let timeouts = CallOptions { first: Some(first), ..CallOptions::waiting(NEVER) };
    let acquiring = client.write_with(timeouts, v1::AcquireWorkerRequest { wait, ..Default::default() });
    Ok(tokio::time::timeout(Duration::from_secs(60), acquiring).await.expect("the call moves to another replica")?.url)
}

#[tokio::test]
async fn reads_writes_and_watches_leave_a_frozen_replica() {
    let (_listener, frozen) = frozen_endpoint().await;
    let healthy = granting_after(Duration::ZERO).await;
    healthy.scripts.watch.set(|_, _| Ok(Vec::new()));
    let client = || Client::new([frozen.clone(), healthy.url()]).unwrap();
    assert_eq!(acquire(&client(), frozen.clone()).await.unwrap(), healthy.url());

    let timeouts = CallOptions { first: Some(frozen.clone()), ..CallOptions::waiting(NEVER) };
    let reader = client();
    let read =
        tokio::time::timeout(Duration::from_secs(60), reader.request_with(timeouts, v1::GetTimeRequest {})).await;
    assert_eq!(read.expect("the read moves to another replica").unwrap().url, healthy.url());

    let watcher = client();
    watcher.endpoints().hint(&frozen, 1);
    assert!(watcher.watch(WatchOptions { no_follow: true, ..Default::default() }).next().await.is_none());
    assert!(!healthy.scripts.time.seen().is_empty() && watcher.endpoints().leader().is_none());
}

#[tokio::test]
async fn a_waiting_acquire_moves_with_its_request_id_when_its_replica_is_cut_off() {
    for cut_off in [lose_leader, fall_behind] {
        let faulty = granting_after(NEVER).await;
        let healthy = granting_after(Duration::ZERO).await;
        let client = Client::new([faulty.url(), healthy.url()]).unwrap();
        let (granted_by, ()) = tokio::join!(acquire(&client, faulty.url()), async {
            until("the acquire", || !faulty.scripts.acquire.seen().is_empty()).await;
            cut_off(&faulty);
        });
        assert_eq!(granted_by.unwrap(), healthy.url());
        let [first, second] =
            [&faulty, &healthy].map(|replica| replica.scripts.acquire.seen().remove(0).request.unwrap());
        assert_eq!((first.attempt, second.attempt), (1, 2), "the cluster records the refusal of a second attempt");
        assert_eq!(first.request_id, second.request_id);
    }
}

#[tokio::test]
async fn a_refusal_after_an_abandoned_attempt_does_not_claim_that_it_had_no_effect() {
    let faulty = granting_after(NEVER).await;
    let refusing = Replica::start().await;
    refusing.scripts.acquire.set(|_, _| Err(error(Code::PermissionDenied, "ROLE_MISSING", "absent")));
    let client = Client::new([faulty.url(), refusing.url()]).unwrap();
    let (result, ()) = tokio::join!(acquire(&client, faulty.url()), async {
        until("the acquire", || !faulty.scripts.acquire.seen().is_empty()).await;
        lose_leader(&faulty);
    });
    let refusal = result.unwrap_err();
    assert_eq!((refusal.reason(), refusal.outcome()), ("ROLE_MISSING", Outcome::Unknown));
}

#[tokio::test]
async fn a_call_stays_unless_another_replica_is_healthier() {
    for has_leader in [true, false] {
        let slow = granting_after(NEVER).await;
        let other = granting_after(Duration::ZERO).await;
        let client = Client::new([slow.url(), other.url()]).unwrap();
        let probing = async {
            until("the acquire", || !slow.scripts.acquire.seen().is_empty()).await;
            if !has_leader {
                [&slow, &other].into_iter().for_each(lose_leader);
            }
            let before = slow.scripts.time.seen().len();
            until("four probes", || slow.scripts.time.seen().len() >= before + 4).await;
        };
        tokio::select! {
            result = acquire(&client, slow.url()) => panic!("the call ended: {result:?}"),
            () = probing => {}
        }
        assert_eq!((slow.scripts.acquire.seen().len(), other.scripts.acquire.seen().len()), (1, 0));
    }
}

#[tokio::test]
async fn sticky_client_returns_to_its_first_replica_once_that_is_healthy() {
    let replicas = [granting_after(Duration::ZERO).await, granting_after(Duration::ZERO).await];
    let client = Client::sticky(replicas.iter().map(Replica::url)).unwrap();
    let in_use = async || client.request_with(CallOptions::default(), v1::GetTimeRequest {}).await.unwrap().url;
    let home_url = client.endpoints().return_home().await.unwrap();
    let home = replicas.iter().find(|replica| replica.url() == home_url).unwrap();

    lose_leader(home);
    assert_ne!(in_use().await, home_url);
    assert_eq!(client.endpoints().return_home().await, None);

    home.scripts.time.set(|_, _| Ok(v1::GetTimeResponse { header: header(1), ..Default::default() }));
    assert_ne!(in_use().await, home_url);
    assert_eq!(client.endpoints().return_home().await.as_ref(), Some(&home_url));
    assert_eq!(client.endpoints().choose(&[]).unwrap().url, home_url);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_list_ends_although_every_replica_is_slow_to_send_a_page() {
    let replicas = [Replica::start().await, Replica::start().await];
    for replica in &replicas {
        let own_token = replica.url();
        replica.scripts.list_pools.set(move |request, _| {
            let next_page_token = if request.page_token.is_empty() {
                own_token.clone()
            } else if request.page_token == own_token {
                tokio::task::block_in_place(|| std::thread::sleep(CallOptions::default().attempt.mul_f64(1.2)));
                String::new()
            } else {
                return Err(error(Code::Aborted, "PAGE_EXPIRED", "absent"));
            };
            Ok(v1::ListPoolsResponse { header: header(1), pools: vec![v1::Pool::default()], next_page_token })
        });
    }

    let client = Client::new(replicas.iter().map(Replica::url)).unwrap();
    assert_eq!(client.list(v1::ListPoolsRequest::default()).await.unwrap().pools.len(), 2);
}
