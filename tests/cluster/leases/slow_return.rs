//! Tests returns that outlast the default timeouts or the deadline for starting them.

use std::path::Path;

use anyhow::ensure;
use remuda_wire::v1;

use crate::fixture::cli::Terminal;
use crate::fixture::cluster::{ClusterOptions, limits, until, with_unchecked_cluster};

/// Returns a pool file with a service that takes 20 seconds to come back after the `clean` hook.
fn pool_file(directory: &Path) -> String {
    let restarted = directory.join("restarted").display().to_string();
    format!(
        r#"[[pool]]
        name = "default"
        lease.stop_grace = "30s"
        cleaning.hooks.clean.command = ["touch", "{restarted}"]

        [[pool.health.probes]]
        name = "service"
        period = "2s"
        failure_threshold = 15
        exec.command = ["sh", "-c", "[ $(date +%s) -gt $(($(stat -c %Y {restarted}) + 20)) ]"]"#
    )
}

#[test]
fn slow_teardown_and_slow_service_survive_a_failover() {
    with_unchecked_cluster(ClusterOptions { agents: &[1], ..ClusterOptions::default() }, async |cluster| {
        let terminal = Terminal::of(cluster)?;
        let file = cluster.directory().join("pools.toml");
        std::fs::write(&file, pool_file(cluster.directory()))?;
        terminal.ok(&["pool", "apply", "-f", &file.display().to_string()]).await?;

        let wait_for_output = async |text: &str| {
            let has_printed = async || Ok(terminal.ok(&["logs", "slow"]).await?.contains(text).then_some(()));
            until(text, limits::WAIT, has_printed).await
        };
        let job =
            "trap 'echo stopping; sleep 15 && echo torn down; exit' TERM; echo started; while :; do sleep 1; done";
        terminal.ok(&["run", "--detach", "--job", "slow", "--", "sh", "-c", job]).await?;
        wait_for_output("started").await?;
        terminal.ok(&["stop", "slow"]).await?;
        wait_for_output("stopping").await?;

        let leader = cluster.leader(None).await?;
        cluster.replicas[leader].kill()?;
        wait_for_output("torn down").await?;
        cluster.all_available().await?;

        let events = cluster.events().await?;
        let is_retry = |event: &v1::Event| event.attempt > 1 || event.kind == "WORKER_RETRIED";
        ensure!(!events.iter().any(is_retry), "a cleaning run was repeated: {events:?}");
        Ok(())
    });
}

#[test]
fn start_within_can_be_shorter_than_the_heartbeat_interval() {
    let tables = "[agents]\nheartbeat_min_ms = 10000\n";
    with_unchecked_cluster(ClusterOptions { agents: &[1], tables, ..Default::default() }, async |cluster| {
        let terminal = Terminal::of(cluster)?;
        for setting in ["attempts=1", "start_within=3s", "hooks.clean.command=['sleep', '7']"] {
            terminal.ok(&["pool", "update", "default", "--set", &format!("cleaning.{setting}")]).await?;
        }

        let ended = cluster.return_and_wait(&cluster.acquire().await?).await?;
        ensure!(ended.reason.is_empty(), "the return failed: {ended:?}");
        Ok(())
    });
}
