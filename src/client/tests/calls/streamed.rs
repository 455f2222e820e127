//! Tests streamed calls: batching, matching responses to calls, and recovery from a broken stream.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::task::Poll;

use remuda_client::wire::v1;
use remuda_client::{Acquire, CallOptions, Client, Outcome};
use tokio::task::JoinSet;
use tonic::Code;

use crate::fake::{Replica, StreamBehavior, error_with, header};
use crate::grant_all_renewals;

/// The number of concurrent calls that a test makes.
const CALLS: usize = 300;

/// Makes the replica respond to each return with a name derived from the request's worker.
fn script_returns_by_worker(replica: &Replica) {
    replica.scripts.return_worker.set(|request, _| {
        let return_name = format!("{}/returns/1", request.worker);
        Ok(v1::ReturnWorkerResponse { header: header(5), return_name })
    });
}

/// Returns `CALLS` workers concurrently, and checks that each call gets its own response.
async fn return_all(client: &Client) {
    // Fetch the log time first, so that the calls do not wait for it separately and can be batched.
    client.check_cluster_level().await.expect("the call succeeds");
    let mut calls = JoinSet::new();
    for number in 0..CALLS {
        let client = client.clone();
        calls.spawn(async move {
            let worker = format!("pools/ci/workers/w-{number}");
            let request = v1::ReturnWorkerRequest { worker: worker.clone(), ..Default::default() };
            let answered = client.write_with(CallOptions::default(), request).await.expect("the call succeeds");
            assert_eq!(answered.answer.return_name, format!("{worker}/returns/1"));
            assert_eq!(answered.answer.header.map(|header| (header.revision, header.term)), Some((5, 1)));
            answered.attempt
        });
    }
    assert_eq!(calls.join_all().await.len(), CALLS);
}

/// Returns the request id and attempt number of each return that these replicas received. Panics if an attempt was sent
/// twice.
fn attempts(replicas: &[&Replica]) -> BTreeSet<(String, u32)> {
    let asked = replicas.iter().flat_map(|replica| replica.scripts.return_worker.seen());
    let options = asked.map(|request| request.request.expect("a write request has request options"));
    let all: Vec<_> = options.map(|options| (options.request_id, options.attempt)).collect();
    let each: BTreeSet<_> = all.iter().cloned().collect();
    assert_eq!(all.len(), each.len(), "an attempt was sent twice");
    each
}

#[tokio::test]
async fn concurrent_calls_are_batched_and_get_their_own_responses() {
    let a = Replica::start().await;
    script_returns_by_worker(&a);
    return_all(&Client::new([a.url()]).unwrap().streamed()).await;
    let messages = a.scripts.messages.lock().unwrap().clone();
    assert_eq!(messages.iter().sum::<usize>(), CALLS);
    assert!(messages.len() < CALLS / 10, "{messages:?}");
    assert_eq!(attempts(&[&a]).len(), CALLS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn callers_woken_together_batch_their_next_calls() {
    const CALLERS: usize = 64;
    const ROUNDS: usize = 20;

    let a = Replica::start().await;
    script_returns_by_worker(&a);
    let client = Client::new([a.url()]).unwrap().streamed();
    client.check_cluster_level().await.expect("the call succeeds");

    let mut callers = JoinSet::new();
    for caller in 0..CALLERS {
        let client = client.clone();
        callers.spawn(async move {
            for _ in 0..ROUNDS {
                let worker = format!("pools/ci/workers/w-{caller}");
                client
                    .write(v1::ReturnWorkerRequest { worker, ..Default::default() })
                    .await
                    .expect("the call succeeds");
            }
        });
    }
    callers.join_all().await;

    let messages = a.scripts.messages.lock().unwrap().clone();
    assert_eq!(messages.iter().sum::<usize>(), CALLERS * ROUNDS);
    // Calls must be batched even though this runtime schedules the transport's task as soon as one caller is ready.
    assert!(messages.len() < CALLERS * ROUNDS / 4, "{} messages: {messages:?}", messages.len());
}

#[tokio::test]
async fn calls_on_a_broken_stream_are_retried_with_the_same_ids() {
    let a = Replica::start().await;
    let b = Replica::start().await;
    script_returns_by_worker(&a);
    script_returns_by_worker(&b);
    *a.scripts.streams.lock().unwrap() = StreamBehavior::Broken;
    let client = Client::new([a.url(), b.url()]).unwrap().streamed();
    // The first replica is chosen at random, so repeat until the broken one has been used.
    while a.scripts.messages.lock().unwrap().is_empty() {
        return_all(&client).await;
    }
    let sent = attempts(&[&a, &b]);
    let ids: BTreeSet<_> = sent.iter().map(|(id, _)| id).collect();
    assert!(ids.len() % CALLS == 0 && sent.len() > ids.len(), "{} ids, {} attempts", ids.len(), sent.len());
}

#[tokio::test]
async fn streamed_error_matches_the_unary_error() {
    let a = Replica::start().await;
    a.scripts
        .return_worker
        .set(|_, _| Err(error_with(Code::FailedPrecondition, "STALE_LEASE", "absent", &[("current_token", "8")])));
    let client = Client::new([a.url()]).unwrap();
    let request = || v1::ReturnWorkerRequest { worker: crate::WORKER.into(), ..Default::default() };
    let alone = client.write(request()).await.unwrap_err();
    let streamed = client.streamed().write(request()).await.unwrap_err();
    assert_eq!(format!("{alone:?}"), format!("{streamed:?}"));
    assert!(streamed.is("STALE_LEASE") && streamed.is_from_cluster() && streamed.outcome() == Outcome::Absent);
    assert_eq!(streamed.fact("current_token"), Some("8"));
}

#[tokio::test]
async fn a_lease_is_acquired_and_claimed_on_the_stream() {
    let a = Replica::start().await;
    a.scripts.acquire.set(|_, _| Ok(crate::unclaimed_lease(9)));
    grant_all_renewals(&a, 30);
    let client = Client::new([a.url()]).unwrap().streamed();
    let asked = Acquire::new("pools/ci", "j".parse().unwrap()).wait(std::time::Duration::from_secs(20));
    let lease = client.acquire(&asked).await.unwrap();
    assert!(lease.epoch() == 9 && lease.status().held_until.is_some(), "{lease:?}");
    assert_eq!(*a.scripts.messages.lock().unwrap(), [1, 1]);
    let id = a.scripts.acquire.seen()[0].request.clone().unwrap().request_id;
    assert!(!id.contains('/'), "{id}: a waiting acquire must use an id outside the sequence");
}

#[tokio::test]
async fn a_call_whose_caller_has_given_up_is_not_sent() {
    let a = Replica::start().await;
    script_returns_by_worker(&a);
    let client = Client::new([a.url()]).unwrap().streamed();
    client.check_cluster_level().await.expect("the call succeeds");
    let returning = |worker: &str| {
        let request = v1::ReturnWorkerRequest { worker: worker.to_owned(), ..Default::default() };
        let client = client.clone();
        async move { client.write_with(CallOptions::default(), request).await.map(drop) }
    };
    returning("pools/ci/workers/first").await.expect("the call succeeds");
    // The test has one thread and does not yield here, so the call is queued but the transport has not taken it yet.
    let mut given_up = Box::pin(returning("pools/ci/workers/given-up"));
    let waits = poll_fn(|context| Poll::Ready(given_up.as_mut().poll(context).is_pending())).await;
    assert!(waits, "expected the call to keep waiting");
    drop(given_up);
    returning("pools/ci/workers/last").await.expect("the call succeeds");
    let seen: Vec<_> = a.scripts.return_worker.seen().into_iter().map(|request| request.worker).collect();
    assert_eq!(seen, ["pools/ci/workers/first", "pools/ci/workers/last"]);
}
