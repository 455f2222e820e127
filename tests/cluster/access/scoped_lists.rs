//! Tests that a list of all pools shows an account exactly the pools that it may access.

use anyhow::{Context as _, Result, ensure};
use remuda_client::{Acquire, Client, WatchItem, WatchOptions, WatchStart};
use remuda_wire::v1;

use super::client_of_new_account;
use crate::fixture::cluster::{ClusterOptions, limits, until, with_unchecked_cluster};
use crate::fixture::fake_agent::{FakeAgent, pool_spec};
use crate::fixture::history::all_events;

/// The pools in the order of their rows, so that a hidden one precedes and follows each visible one.
const POOLS: [&str; 5] = ["a-hidden", "b-own", "c-hidden", "d-own", "e-hidden"];

/// Returns the pools that a response mentions anywhere.
fn pools_in(response: &impl std::fmt::Debug) -> Vec<&'static str> {
    let text = format!("{response:?}");
    POOLS.into_iter().filter(|pool| text.contains(pool)).collect()
}

/// Makes each kind of list for all pools, and checks that it shows exactly the `expected` ones.
async fn check_lists(client: &Client, expected: &[&str]) -> Result<()> {
    let workers = client.list(v1::ListWorkersRequest { page_size: 1, ..Default::default() }).await?.workers;
    let with_id = v1::ListWorkersRequest { worker_id: "w".into(), page_size: 1, ..Default::default() };
    let named_workers = client.list(with_id).await?.workers;
    let returns = client.list(v1::ListReturnsRequest { page_size: 1, ..Default::default() }).await?.returns;
    let waiters = client.list(v1::ListWaitersRequest { page_size: 1, ..Default::default() }).await?.waiters;
    let events = client.request(v1::ListEventsRequest { page_size: 1_000, ..Default::default() }).await?;
    let mut watch = client.watch(WatchOptions { from: WatchStart::Workers, ..Default::default() });

    ensure!(
        [workers.len(), returns.len(), waiters.len()] == [expected.len(); 3],
        "{workers:?} {returns:?} {waiters:?}"
    );
    for (list, shown) in [
        ("workers", pools_in(&workers)),
        ("workers with an ID", pools_in(&named_workers)),
        ("returns", pools_in(&returns)),
        ("waiters", pools_in(&waiters)),
        ("past events", pools_in(&events)),
        ("watched events", pools_in(&all_events(client).await?)),
        ("watched workers", pools_in(&watch.next().await.context("the watch has ended")??)),
    ] {
        ensure!(shown == expected, "unexpected {list} are visible: {shown:?}");
    }
    Ok(())
}

#[test]
fn lists_and_watches_show_only_the_accounts_pools() {
    with_unchecked_cluster(ClusterOptions { agents: &[], ..ClusterOptions::default() }, async |cluster| {
        let admin = &cluster.client;
        for pool in POOLS {
            admin
                .write(v1::CreatePoolRequest { pool_id: pool.into(), spec: Some(pool_spec()), ..Default::default() })
                .await?;
            let acquire = Acquire::new(format!("pools/{pool}"), "waits".parse()?).wait(10 * limits::WAIT);
            let client = admin.clone();
            tokio::spawn(async move { client.acquire(&acquire).await.map(drop) });
        }
        let workers = POOLS.map(|pool| format!("pools/{pool}/workers/w"));
        let _agent = FakeAgent::join(admin, "scoped-agent", &workers).await?;
        until("a waiter in each pool", limits::WAIT, async || {
            Ok((pools_in(&admin.list(v1::ListWaitersRequest::default()).await?) == POOLS).then_some(()))
        })
        .await?;

        let viewer = client_of_new_account(cluster, "viewer", v1::Role::Viewer, &["d-*", "b-own"]).await?;
        check_lists(admin, &POOLS).await?;
        check_lists(&viewer, &["b-own", "d-own"]).await?;

        // A live watch skips the hidden pool's event, and wakes up for the next one.
        let mut watch = viewer.watch(WatchOptions { from: WatchStart::Workers, ..Default::default() });
        watch.next().await.context("the watch has ended")??;
        for name in [&workers[0], &workers[3]] {
            admin.write(v1::CordonWorkerRequest { name: name.clone(), ..Default::default() }).await?;
        }
        loop {
            if let WatchItem::Events { events, .. } = watch.next().await.context("the watch has ended")?? {
                ensure!(pools_in(&events) == ["d-own"], "{events:?}");
                return Ok(());
            }
        }
    });
}
