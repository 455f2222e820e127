//! Tests that long-running calls on a shared client do not block the calls that leases depend on.

use std::time::Duration;

use remuda_client::wire::v1;
use remuda_client::{Acquire, Client, WatchItem, WatchOptions, WatchStart};
use tokio::task::JoinSet;

use crate::fake::{Replica, header};
use crate::{WORKER, grant_all_renewals, key, lease, until};

/// The number of concurrent calls that a replica accepts on one connection.
const CALLS_PER_CONNECTION: usize = 1_024;
/// The number of acquires that are started together.
const BATCH_SIZE: usize = 64;
/// The number of messages in each watch. Together with `PART_BYTES`, it makes a few unread watches enough to fill a
/// connection's default flow-control window.
const PARTS: u64 = 6;
const PART_BYTES: usize = 1 << 20;

#[tokio::test]
async fn waiting_acquires_do_not_block_renewals_returns_or_cancels() {
    let a = Replica::start().await;
    *a.scripts.acquire_delay.lock().unwrap() = Duration::from_secs(60);
    a.scripts.acquire.set(|_, _| Ok(lease(9)));
    a.scripts.cancel.set(|_, _| Ok(v1::CancelAcquireResponse { header: header(3), met: "WAITER".into() }));
    a.scripts.return_worker.set(|_, _| Ok(v1::ReturnWorkerResponse { header: header(2), return_name: "r".into() }));
    grant_all_renewals(&a, 30);
    let client = Client::new([a.url()]).unwrap();
    let mut waiting = JoinSet::new();
    for number in 0..CALLS_PER_CONNECTION + 200 {
        let client = client.clone();
        let asked = Acquire::new("pools/ci", format!("j-{number}").parse().unwrap()).wait(Duration::from_secs(60));
        waiting.spawn(async move { client.acquire(&asked).await.map(drop) });

        // Each batch has its own deadline, because starting all the calls takes seconds on a busy machine.
        if number % BATCH_SIZE == 0 {
            let expected = number.min(CALLS_PER_CONNECTION);
            until("a batch of acquires", || a.scripts.acquire.seen().len() >= expected).await;
        }
    }

    let held = client.hold(key(WORKER));
    until("a renewal", || held.status().held_until.is_some()).await;
    let returned =
        tokio::time::timeout(Duration::from_secs(5), client.begin_return(held.key(), v1::JobOutcome::Success));
    assert_eq!(returned.await.unwrap().unwrap(), "r");
    let streamed = client.streamed();
    let key = key(WORKER);
    let renewed = tokio::time::timeout(Duration::from_secs(5), streamed.renew(&key, None));
    assert_eq!(
        renewed.await.expect("the operation finishes in time").unwrap().epoch,
        7,
        "unread watches must not block a new call stream"
    );
    assert!(a.scripts.cancel.seen().is_empty());
    waiting.abort_all();
    until("a cancel", || !a.scripts.cancel.seen().is_empty()).await;
}

#[tokio::test]
async fn unread_watches_do_not_block_other_calls() {
    let a = Replica::start().await;
    a.scripts.watch.set(|_, _| {
        let part = |revision| v1::WatchEventsResponse {
            header: header(revision),
            bookmark: true,
            resume_token: "t".repeat(PART_BYTES),
            ..Default::default()
        };
        Ok((1..=PARTS).map(|revision| Ok(part(revision))).collect())
    });
    grant_all_renewals(&a, 30);

    let client = Client::new([a.url()]).unwrap();
    let options = || WatchOptions { from: WatchStart::Revision(1), no_follow: true, ..Default::default() };
    let mut unread = Vec::new();
    let short = Duration::from_secs(5);
    for _ in 0..5 {
        let mut changes = client.watch(options());
        let first = tokio::time::timeout(short, changes.next()).await.expect("one watch does not block another");
        assert!(matches!(first, Some(Ok(WatchItem::Bookmark { revision: 1, .. }))));
        unread.push(changes);
    }

    let held = client.hold(key(WORKER));
    until("a renewal", || held.status().held_until.is_some()).await;
    tokio::time::timeout(short, client.request(v1::GetTimeRequest {}))
        .await
        .expect("the operation finishes in time")
        .expect("the call succeeds");

    let mut changes = client.watch(options());
    for expected in 1..=PARTS {
        let part = tokio::time::timeout(short, changes.next()).await.expect("another watch continues");
        assert!(matches!(part, Some(Ok(WatchItem::Bookmark { revision, .. })) if revision == expected));
    }
    assert_eq!(a.scripts.watch.seen().len(), unread.len() + 1, "no watch must be reopened");
}
