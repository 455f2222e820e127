//! Tests how the CLI, the metrics and the readiness endpoint report cluster health while a replica is down.

use anyhow::{Result, ensure};
use remuda_client::Client;
use remuda_wire::v1;

use crate::failover::retried_writes::get;
use crate::fixture::cli::Terminal;
use crate::fixture::cluster::{Cluster, ClusterOptions, limits, until, with_cluster, with_unchecked_cluster};
use crate::fixture::metrics::counter;

const CHECK: [&str; 3] = ["cluster", "status", "--check"];

/// Waits until `cluster status --check` passes. It may fail at first, because a new leader knows little about its
/// followers.
pub(crate) async fn wait_until_healthy(terminal: &Terminal) -> Result<()> {
    until("every check to pass", limits::WAIT, async || terminal.ok(&CHECK).await.map(|_| Some(()))).await
}

/// Returns the severity that the leader's metrics report for a health check.
fn severity(cluster: &Cluster, leader: usize, check: &str) -> Result<f64> {
    counter(cluster, leader, &format!("remuda_health{{check=\"{check}\"}}"))
}

#[test]
fn health_check_fails_until_a_stopped_replica_has_caught_up() {
    with_cluster(ClusterOptions::default(), async |cluster| {
        let terminal = Terminal::of(cluster)?;
        wait_until_healthy(&terminal).await?;
        let leader = cluster.leader(None).await?;
        let away = (leader + 1) % cluster.replicas.len();
        cluster.replicas[away].kill()?;
        let output = terminal.run(&CHECK).await?;
        ensure!(output.status == 10 && output.err.contains("NO_SPARE"), "{output:?}");
        ensure!(output.out.contains("systemctl start remuda-server"), "the output does not suggest a fix: {output:?}");
        until("the leader's metrics to say so", limits::WAIT, async || {
            Ok((severity(cluster, leader, "NO_SPARE")? > 1.0).then_some(()))
        })
        .await?;
        ensure!(severity(cluster, leader, "DIVERGED")? == 0.0, "unexpected DIVERGED finding");

        cluster.replicas[away].start("")?;
        until("the replica to be ready", limits::WAIT, async || {
            let (status, text) = get(cluster, away, "/readyz?verbose")?;
            ensure!(status == 200 && text.contains("[+]log ok"), "{status}: {text}");
            Ok(Some(()))
        })
        .await?;
        wait_until_healthy(&terminal).await
    });
}

/// A load balancer may pick any replica, and its clients cannot follow a hint to the leader.
#[test]
fn follower_reports_the_leaders_checks_and_forwards_administrative_calls() {
    with_unchecked_cluster(ClusterOptions::default(), async |cluster| {
        wait_until_healthy(&Terminal::of(cluster)?).await?;
        let leader = cluster.leader(None).await?;
        let (follower, away) = ((leader + 1) % 3, (leader + 2) % 3);
        let id = |replica: usize| replica as u64 + 1;
        let client = Client::fixed([cluster.endpoint(follower)])?;
        cluster.replicas[away].kill()?;
        until("the follower to report NO_SPARE", limits::WAIT, async || {
            let checks = client.request(v1::GetClusterStatusRequest {}).await?.checks;
            Ok(checks.iter().any(|check| check.name == "NO_SPARE" && !check.problem.is_empty()).then_some(()))
        })
        .await?;
        until("the removal and the transfer", limits::WAIT, async || {
            client.request(v1::RemoveReplicaRequest { id: id(away) }).await?;
            let transferred = client.request(v1::TransferLeaderRequest { to: id(follower) }).await?;
            let status = client.request(v1::GetClusterStatusRequest {}).await?;
            ensure!(transferred.leader_id == id(follower) && status.replicas.len() == 2, "{status:?}");
            Ok(Some(()))
        })
        .await
    });
}
