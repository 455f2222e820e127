//! Tests group commit on a real leader: concurrent commands share log entries, and entries share disk syncs.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use remuda_client::Client;
use remuda_wire::v1;

use crate::fixture::cluster::{Cluster, ClusterOptions, limits, until, with_cluster};
use crate::fixture::metrics::counter;

/// The number of concurrent clients.
const CLIENTS: u32 = 64;
/// How long each client keeps writing.
const LOAD_DURATION: Duration = Duration::from_secs(3);
/// A failpoint that slows down each log sync. Commands accumulate during a sync, so on a fast disk the batch size would
/// only reflect CPU speed.
const SLOW_SYNC: &str = "log.sync=sleep(150)";
/// The minimum average number of commands per entry when all disks are slow. Without batching it would be one.
const COMMANDS_PER_ENTRY: f64 = 4.0;
/// The number of entries that are committed while the leader's disk is blocked.
const BLOCKED_ENTRIES: u32 = 12;

/// Creates and deletes a pool repeatedly until the deadline, and returns the number of commands sent.
async fn write(client: Client, number: u32, until: Instant) -> Result<u64> {
    let pool_id = format!("load-{number}");
    let mut commands = 0;
    while Instant::now() < until {
        client.write(v1::CreatePoolRequest { pool_id: pool_id.clone(), ..Default::default() }).await?;
        client.write(v1::DeletePoolRequest { name: format!("pools/{pool_id}"), ..Default::default() }).await?;
        commands += 2;
    }
    Ok(commands)
}

/// Returns how many commands, entries and syncs a replica's log has counted.
fn log_counters(cluster: &Cluster, replica: usize) -> Result<[f64; 3]> {
    let names = ["remuda_raft_log_commands_total", "remuda_raft_log_entries_total", "remuda_raft_log_syncs_total"];
    let [commands, entries, syncs] = names.map(|name| counter(cluster, replica, name));
    Ok([commands?, entries?, syncs?])
}

/// Waits until the leader has synced `commands` more commands than `before`, and returns how much each counter has
/// grown. The two followers form a majority, so commands may be acknowledged before the leader has synced them.
async fn growth(cluster: &Cluster, leader: usize, before: [f64; 3], commands: f64) -> Result<[f64; 3]> {
    until("the leader's log to have all acknowledged commands", limits::WAIT, async || {
        let after = log_counters(cluster, leader)?;
        Ok((after[0] - before[0] >= commands).then(|| std::array::from_fn(|at| after[at] - before[at])))
    })
    .await
}

#[test]
fn concurrent_commands_share_entries() {
    let options = ClusterOptions { agents: &[1], replica_failpoints: SLOW_SYNC, ..ClusterOptions::default() };
    with_cluster(options, async |cluster| {
        let leader = cluster.leader(None).await?;
        for replica in &cluster.replicas {
            replica.open_gate()?;
        }
        let before = log_counters(cluster, leader)?;
        let end = Instant::now() + LOAD_DURATION;
        let mut clients = Vec::new();
        for number in 0..CLIENTS {
            let client = Client::new(cluster.endpoints().split(','))?;
            clients.push(tokio::spawn(write(client, number, end)));
        }
        let mut acknowledged = 0;
        for client in clients {
            acknowledged += client.await.context("a client panicked")??;
        }
        let [commands, entries, _] = growth(cluster, leader, before, acknowledged as f64).await?;
        ensure!(commands / entries >= COMMANDS_PER_ENTRY, "{commands} commands in {entries} entries");
        cluster.replicas.iter().for_each(|replica| replica.close_gate());
        Ok(())
    });
}

#[test]
fn entries_that_arrive_during_a_sync_share_the_next_one() {
    let options = ClusterOptions { agents: &[1], replica_failpoints: "log.sync=hold*1", ..ClusterOptions::default() };
    with_cluster(options, async |cluster| {
        let leader = cluster.leader(None).await?;
        let before = log_counters(cluster, leader)?;
        cluster.replicas[leader].open_gate()?;
        for number in 0..BLOCKED_ENTRIES {
            let request = v1::CreatePoolRequest { pool_id: format!("blocked-{number}"), ..Default::default() };
            cluster.client.write(request).await?;
        }
        cluster.replicas[leader].close_gate();
        let [_, entries, syncs] = growth(cluster, leader, before, BLOCKED_ENTRIES.into()).await?;
        // Without batching, each entry would have its own sync.
        ensure!(entries / syncs >= 2.0, "{entries} entries in {syncs} syncs");
        Ok(())
    });
}
