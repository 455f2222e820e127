//! Tests that a replica is never mistaken for another replica or for a member of another cluster.
//!
//! Replicas that lost their data are tested in `changes.rs`.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use crate::api::prometheus::Metrics;
use crate::fixture::cluster::{Cluster, ClusterOptions, limits, with_cluster};

#[test]
fn replica_refuses_to_start_with_a_missing_database() {
    with_cluster(ClusterOptions::default(), async |cluster| {
        let leader = cluster.leader(None).await?;
        let broken = (leader + 1) % 3;
        cluster.replicas[broken].kill()?;
        let directory = cluster.data_dir(broken).join("replica");
        for part in ["log", "state", "store"] {
            let aside = directory.join(format!("{part}.aside"));
            fs::rename(directory.join(part), &aside)?;
            cluster.replicas[broken].start("")?;
            let status = cluster.replicas[broken].ended(limits::WAIT).await?;
            ensure!(!status.success(), "without {part}, the replica ended with {status}");
            let output = cluster.replicas[broken].tail();
            ensure!(output.lines().next_back().is_some_and(|line| line.contains(part)), "{part}: {output}");
            fs::rename(aside, directory.join(part))?;
        }
        cluster.replicas[broken].start("")?;
        cluster.acquire_and_return().await
    });
}

#[test]
fn replica_cannot_take_another_replicas_id() {
    with_cluster(ClusterOptions::default(), async |cluster| {
        let leader = cluster.leader(None).await?;
        let other = (leader + 1) % 3;
        let third = (leader + 2) % 3;
        // The data directory determines the replica's ID, so a conflicting setting is an error.
        cluster.replicas[other].kill()?;
        cluster.replicas[other].settings(&[&format!("replica_id={}", third + 1)]);
        cluster.replicas[other].start("")?;
        let status = cluster.replicas[other].ended(limits::WAIT).await?;
        ensure!(!status.success(), "the replica ended with {status}");
        // With an empty data directory and an ID that is taken, the replica must wait, because the membership lists a
        // different store for that ID.
        let elsewhere = cluster.directory().join("elsewhere");
        let id = format!("replica_id={}", third + 1);
        let directory = format!("data_dir={}", elsewhere.display());
        cluster.replicas[other].settings(&[&id, &directory]);
        cluster.replicas[other].start("")?;
        crate::fixture::cluster::until("it to wait", limits::WAIT, async || {
            Ok(cluster.replicas[other].tail().contains("waits to join cluster").then_some(()))
        })
        .await?;
        let members = cluster.client.request(remuda_wire::v1::GetClusterStatusRequest {}).await?.replicas;
        ensure!(members.iter().map(|member| member.id).eq([1, 2, 3]), "{members:?}");
        cluster.replicas[other].kill()?;
        cluster.replicas[other].settings(&[]);
        cluster.replicas[other].start("")?;
        cluster.acquire_and_return().await
    });
}

#[test]
fn replicas_of_different_clusters_reject_each_other() {
    with_cluster(ClusterOptions::default(), async |cluster| {
        let leader = cluster.leader(None).await?;
        let other = (leader + 1) % 3;
        cluster.replicas[other].kill()?;
        // Let the replica form its own cluster in another directory, and then point it at this cluster with that data.
        let id = u16::try_from(other)? + 1;
        let directory = format!("data_dir={}", cluster.directory().join("elsewhere").display());
        let alone = format!("cluster={id}={},{}", cluster.ports.peer(id), cluster.ports.client(id));
        cluster.replicas[other].settings(&[&directory, &alone]);
        cluster.replicas[other].start("")?;
        crate::fixture::cluster::until("a cluster of one", limits::WAIT, async || {
            let metrics = Metrics::of(cluster, other).await?;
            Ok((metrics.value("remuda_raft_is_leader")? > 0.0).then_some(()))
        })
        .await?;
        cluster.replicas[other].kill()?;
        let before = Metrics::of(cluster, leader).await?.value("remuda_raft_term")?;
        cluster.replicas[other].settings(&[&directory]);
        cluster.replicas[other].start("")?;
        let begun = Instant::now();
        while begun.elapsed() < Duration::from_secs(3) {
            write_through_replica(cluster, leader).await?;
            tokio::time::sleep(limits::POLL_INTERVAL).await;
        }
        let metrics = Metrics::of(cluster, leader).await?;
        ensure!(metrics.value("remuda_raft_term")? == before, "the foreign replica changed the term");
        let own = Metrics::of(cluster, other).await;
        let leases = own.map(|metrics| metrics.value("remuda_leases_total").unwrap_or(0.0)).unwrap_or(0.0);
        ensure!(leases == 0.0, "the foreign replica received this cluster's entries");
        cluster.replicas[other].kill()?;
        cluster.replicas[other].settings(&[]);
        cluster.replicas[other].start("")?;
        cluster.acquire_and_return().await
    });
}

/// Creates and deletes a pool through one specific replica, to avoid the replica that serves a different cluster.
async fn write_through_replica(cluster: &Cluster, replica: usize) -> Result<()> {
    let client = remuda_client::Client::new([cluster.endpoint(replica)])?;
    let pool_id = "through-one".to_owned();
    client.write(remuda_wire::v1::CreatePoolRequest { pool_id: pool_id.clone(), ..Default::default() }).await?;
    let gone = remuda_wire::v1::DeletePoolRequest { name: format!("pools/{pool_id}"), ..Default::default() };
    client.write(gone).await.context("the pool is removed")?;
    Ok(())
}
