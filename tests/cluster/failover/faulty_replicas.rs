//! Tests what users and operators see while a replica sends heartbeats but cannot be called, as behind a firewall, or while
//! disks are slow.

use anyhow::{Result, ensure};
use remuda_wire::v1;
use remuda_wire::v1::cluster_service_client::ClusterServiceClient;

use crate::failover::stopped_leader::direct_channel;
use crate::fixture::cli::Terminal;
use crate::fixture::cluster::{ClusterOptions, limits, until, with_cluster};

/// Waits until `cluster status --check` and `needs` both exit with `status` and mention `problem`.
async fn wait_for_checks(terminal: &Terminal, status: i32, problem: &str) -> Result<()> {
    for command in [&["cluster", "status", "--check"][..], &["needs"]] {
        until("the check to agree", limits::WAIT, async || {
            let output = terminal.run(command).await?;
            ensure!(output.status == status && output.err.contains(problem), "{command:?}: {output:?}");
            Ok(Some(()))
        })
        .await?;
    }
    Ok(())
}

#[test]
fn health_checks_report_a_follower_that_cannot_call_its_leader() {
    with_cluster(ClusterOptions { proxied: true, ..ClusterOptions::default() }, async |cluster| {
        let terminal = Terminal::of(cluster)?;
        let links = cluster.links()?;
        let follower = (cluster.leader(None).await? + 1) % 3;
        links.cut(|flow| flow.dialer == follower);
        cluster.wait_for_readiness(follower, 503).await?;
        wait_for_checks(&terminal, 10, "NO_SPARE").await?;
        links.heal(|_| true);
        cluster.wait_for_readiness(follower, 200).await?;
        wait_for_checks(&terminal, 0, "").await
    });
}

#[test]
fn a_leader_that_no_follower_can_call_is_replaced_and_leases_continue() {
    with_cluster(ClusterOptions { proxied: true, ..ClusterOptions::fast_elections() }, async |cluster| {
        let held = cluster.acquire().await?;
        let leader = cluster.leader(None).await?;
        let links = cluster.links()?;
        links.cut(|flow| flow.touches(leader) && flow.dialer != leader);
        cluster.leader(Some(leader)).await?;
        cluster.wait_for_readiness(leader, 503).await?;
        cluster.return_and_wait(&held).await?;
        links.heal(|_| true);
        cluster.wait_for_convergence().await
    });
}

#[test]
fn a_transfer_waits_for_an_election_on_slow_disks() {
    let replica_failpoints = "log.vote.before_write=sleep(900)";
    with_cluster(ClusterOptions { replica_failpoints, ..ClusterOptions::default() }, async |cluster| {
        let leader = cluster.leader(None).await?;
        let successor = (leader + 1) % 3;
        let followers = [successor, (leader + 2) % 3];
        followers.iter().try_for_each(|follower| cluster.replicas[*follower].open_gate())?;
        let mut service = ClusterServiceClient::new(direct_channel(cluster, leader)?);
        let to = u64::try_from(successor)? + 1;
        let response = service.transfer_leader(v1::TransferLeaderRequest { to }).await?.into_inner();
        ensure!(response.leader_id == to, "{response:?}");
        ensure!(!cluster.replicas[successor].marks().is_empty(), "the election was not slowed down");
        followers.iter().for_each(|follower| cluster.replicas[*follower].close_gate());
        cluster.wait_for_convergence().await
    });
}
