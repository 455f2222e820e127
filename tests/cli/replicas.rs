//! Tests correcting a mistake in a replica's settings, and transferring leadership to a stalled replica.

use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;
use serde_json::Value;

use remuda_tests::support::machine::{signal, until};
use crate::fixture::manual_cluster::Cluster;

/// Simulates copying the same settings file to all machines, so that all replicas start with id 1.
#[test]
fn wrong_replica_id_can_be_corrected_before_the_cluster_forms() -> Result<()> {
    let mut cluster = Cluster::unstarted(3)?;
    let settings: Vec<String> = (1..=3).map(|id| cluster.settings(id)).collect();
    for (id, settings) in (1..).zip(&settings) {
        let copied = settings.replace(&format!("replica_id = {id}"), "replica_id = 1");
        cluster.run(&[], "server", &copied, Stdio::null())?;
    }
    let store_path = |id| cluster.machine.path(&format!("d{id}/replica/store"));
    until("their folders", || Ok((1..=3).all(|id| store_path(id).exists())))?;
    cluster.ends(&[Signal::TERM])?;
    settings.iter().try_for_each(|settings| cluster.run(&[], "server", settings, Stdio::null()))?;
    until("a leader", || Ok(cluster.types("remuda cluster status --check").is_ok()))?;
    Ok(())
}

#[test]
fn leadership_is_not_transferred_to_an_unresponsive_replica() -> Result<()> {
    let cluster = Cluster::start(3, &[], || Ok(Stdio::null()))?;
    let leader = || -> Result<u64> {
        let status: Value = serde_json::from_str(&cluster.types("remuda cluster status -o json")?)?;
        status["leaderId"].as_str().context("a leader")?.parse().map_err(Into::into)
    };
    let leader_id = leader()?;
    let silent = leader_id % 3 + 1;
    let replica = &cluster.processes[usize::try_from(silent - 1)?];
    signal(replica, Signal::STOP)?;
    // The replica counts as responsive until the longest election timeout has passed since its last response.
    std::thread::sleep(Duration::from_secs(3));
    let begun = Instant::now();
    // Send the request to the leader directly, because the client might otherwise try the stopped replica first.
    let at = cluster.ports.client(u16::try_from(leader_id)?);
    let said =
        cluster.types(&format!("remuda --endpoints {at} cluster transfer --to {silent} 2>&1; echo status $?"))?;
    let took = begun.elapsed();
    ensure!(said.contains("does not answer") && said.ends_with("status 4\n"), "{said}");
    ensure!(leader()? == leader_id, "another one leads since");
    ensure!(took < Duration::from_secs(5), "after {took:?}");
    signal(replica, Signal::CONT)?;
    until("it to answer", || Ok(cluster.types(&format!("remuda cluster transfer --to {silent}")).is_ok()))?;
    ensure!(leader()? == silent, "status 0, and another one leads");
    Ok(())
}
