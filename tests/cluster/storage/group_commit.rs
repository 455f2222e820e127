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
const SLOW_SYNC: &str = "log.sync=sleep(50)";
/// The minimum average number of commands per entry when all disks are slow. Without batching it would be one.
const COMMANDS_PER_ENTRY: f64 = 4.0;
/// The minimum average number of entries per sync when only the leader's disk is slow. Without batching it would be
/// one.
const ENTRIES_PER_SYNC: f64 = 2.0;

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

/// Runs all clients, and returns how many commands, entries and syncs the leader's log counted in that time.
async fn load(cluster: &Cluster, leader: usize) -> Result<[f64; 3]> {
    let read_counters = || -> Result<[f64; 3]> {
        let names = ["remuda_raft_log_commands_total", "remuda_raft_log_entries_total", "remuda_raft_log_syncs_total"];
        let [commands, entries, syncs] = names.map(|name| counter(cluster, leader, name));
        Ok([commands?, entries?, syncs?])
    };
    let before = read_counters()?;
    let end = Instant::now() + LOAD_DURATION;
    let mut clients = Vec::new();
    for number in 0..CLIENTS {
        let client = Client::new(cluster.endpoints().split(','))?;
        clients.push(tokio::spawn(write(client, number, end)));
    }
    let mut answered = 0;
    for client in clients {
        answered += client.await.context("a client panicked")??;
    }
    // The two followers form a majority, so the last commands may be acknowledged before the leader has synced them.
    let [commands, entries, syncs] =
        until("the leader's log to have all that was answered", limits::WAIT, async || {
            let after = read_counters()?;
            Ok((after[0] - before[0] >= answered as f64).then(|| std::array::from_fn(|at| after[at] - before[at])))
        })
        .await?;
    println!("{answered} commands answered; {commands} in {entries} entries and {syncs} syncs");
    Ok([commands, entries, syncs])
}

#[test]
fn concurrent_commands_are_batched_into_entries_and_syncs() {
    with_cluster(
        ClusterOptions { agents: &[1], replica_failpoints: SLOW_SYNC, ..ClusterOptions::default() },
        async |cluster| {
            let leader = cluster.leader(None).await?;
            for replica in &cluster.replicas {
                replica.open_gate()?;
            }
            let [commands, entries, _] = load(cluster, leader).await?;
            ensure!(commands / entries >= COMMANDS_PER_ENTRY, "{commands} commands in {entries} entries");
            for follower in (0..cluster.replicas.len()).filter(|replica| *replica != leader) {
                cluster.replicas[follower].close_gate();
            }
            let [_, entries, syncs] = load(cluster, leader).await?;
            ensure!(entries / syncs >= ENTRIES_PER_SYNC, "{entries} entries in {syncs} syncs");
            cluster.replicas[leader].close_gate();
            Ok(())
        },
    );
}
