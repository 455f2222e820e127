//! Tests what users and operators see while a replica sends heartbeats but cannot be called, as behind a firewall.

use anyhow::{Result, ensure};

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
