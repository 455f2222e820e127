//! Tests correcting a mistake in a replica's settings, and transferring leadership to a stalled replica.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use remuda_tests::support::machine::until;
use rustix::process::Signal;
use serde_json::Value;

use crate::fixture::manual_cluster::Cluster;

/// Simulates copying the same settings file to all machines, so that all replicas start with id 1.
#[test]
fn wrong_replica_id_can_be_corrected_before_the_cluster_forms() -> Result<()> {
    let mut cluster = Cluster::unstarted(3)?;
    for index in 0..3 {
        cluster.start_replica(index, &["REMUDA_SERVER__REPLICA_ID=1"])?;
    }
    let store_path = |index| cluster.set.data_dir(index).join("replica/store");
    until("their folders", || Ok((0..3).all(|index| store_path(index).exists())))?;
    cluster.ends(&[Signal::TERM])?;
    (0..3).try_for_each(|index| cluster.start_replica(index, &[]))?;
    until("a leader", || Ok(cluster.types("remuda cluster status --check").is_ok()))?;
    Ok(())
}

#[test]
fn leadership_is_not_transferred_to_an_unresponsive_replica() -> Result<()> {
    let cluster = Cluster::start(3)?;
    let leader = || -> Result<u64> {
        let status: Value = serde_json::from_str(&cluster.types("remuda cluster status -o json")?)?;
        status["leaderId"].as_str().context("a leader")?.parse().map_err(Into::into)
    };
    let leader_id = leader()?;
    let silent = leader_id % 3 + 1;
    let replica = &cluster.set.replicas[usize::try_from(silent - 1)?];
    replica.signal(Signal::STOP)?;
    // The replica counts as responsive until the longest election timeout has passed since its last response.
    std::thread::sleep(Duration::from_secs(3));
    let begun = Instant::now();
    // Send the request to the leader directly, because the client might otherwise try the stopped replica first.
    let at = cluster.set.ports.client(u16::try_from(leader_id)?);
    let said =
        cluster.types(&format!("remuda --endpoints {at} cluster transfer --to {silent} 2>&1; echo status $?"))?;
    let took = begun.elapsed();
    ensure!(said.contains("does not answer") && said.ends_with("status 4\n"), "{said}");
    ensure!(leader()? == leader_id, "the failed transfer changed the leader");
    ensure!(took < Duration::from_secs(5), "after {took:?}");
    replica.signal(Signal::CONT)?;
    until("it to answer", || Ok(cluster.types(&format!("remuda cluster transfer --to {silent}")).is_ok()))?;
    ensure!(leader()? == silent, "the transfer succeeded, but its target is not the leader");
    Ok(())
}
