//! Runs the Rust and Node.js examples while the leader is killed twice: once while the example holds its worker, and
//! once while that worker is being cleaned.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use remuda_tests::support::tools;
use remuda_wire::v1::{self, worker::State};
use tokio::process::Command;
use tokio::sync::oneshot;

use crate::fixture::cluster::{Cluster, ClusterOptions, POOL, limits, until, with_unchecked_cluster};

#[path = "../../../src/client/examples/return_worker_to_pool.rs"]
#[expect(dead_code, reason = "the test calls the function that `main` calls")]
mod rust_example;

/// The file in the cluster's directory that keeps cleaning from finishing for as long as it exists.
const GATE: &str = "gate";

fn options() -> ClusterOptions {
    let pool = |directory: &Path| {
        let script = format!("while [ -e '{}' ]; do sleep 0.05; done", directory.join(GATE).display());
        let spec = serde_json::json!({
            "lease": {"ttl": "6s"},
            "cleaning": {"hooks": {"clean": {"command": ["sh", "-c", script], "timeout": "60s"}}},
        });
        let descriptors = prost_reflect::DescriptorPool::decode(remuda_wire::FILE_DESCRIPTOR_SET).unwrap();
        let descriptor = descriptors.get_message_by_name("remuda.v1.PoolSpec").unwrap();
        prost_reflect::DynamicMessage::deserialize(descriptor, spec).unwrap().transcode_to().unwrap()
    };
    ClusterOptions { agents: &[1], pool, ..ClusterOptions::fast_elections() }
}

/// Waits until the only worker is in `state`, and then kills the leader and restarts it once it has a successor.
async fn kill_leader_when(cluster: &mut Cluster, state: State) -> Result<()> {
    until(state.as_str_name(), limits::WAIT, async || {
        let request = v1::ListWorkersRequest { parent: POOL.into(), ..Default::default() };
        Ok(cluster.client.list(request).await?.workers.into_iter().find(|worker| worker.state() == state))
    })
    .await?;
    let leader = cluster.leader(None).await?;
    cluster.replicas[leader].kill()?;
    cluster.leader(Some(leader)).await?;
    cluster.replicas[leader].start("")
}

/// Runs `example` through both failovers, and checks that it leased and returned its worker exactly once. `after_first`
/// is called after the first failover.
async fn survives_failovers(
    cluster: &mut Cluster,
    example: impl Future<Output = Result<()>>,
    after_first: impl FnOnce(),
) -> Result<()> {
    let gate = cluster.directory().join(GATE);
    std::fs::write(&gate, "")?;
    let failovers = async {
        kill_leader_when(cluster, State::Busy).await?;
        after_first();
        kill_leader_when(cluster, State::Cleaning).await?;
        Ok(std::fs::remove_file(&gate)?)
    };
    tokio::try_join!(example, failovers)?;
    let workers = cluster.all_available().await?;
    let ret = cluster.client.wait_return(&workers[0].last_return, Duration::ZERO).await?;
    ensure!(workers[0].uses == 1 && ret.cause == "RETURNED" && ret.outcome() == v1::JobOutcome::Success, "{ret:?}");
    Ok(())
}

#[test]
fn rust_example_survives_failovers() {
    with_unchecked_cluster(options(), async |cluster| {
        let endpoints = cluster.endpoints();
        let (finish_work, work) = oneshot::channel::<()>();
        let example = async {
            let work = async { work.await.unwrap_or_default() };
            rust_example::run_job(&endpoints, work).await.map_err(|error| anyhow!("{error}"))
        };
        survives_failovers(cluster, example, || drop(finish_work)).await
    });
}

#[test]
fn node_example_survives_failovers() {
    let Some(packages) = tools::installed("node-example/node_modules") else { return };
    with_unchecked_cluster(options(), async |cluster| {
        let package = std::env::var("CARGO_MANIFEST_DIR")?;
        let mut node = Command::new("node");
        // The example holds its worker for longer than the lease's TTL, so it must renew the lease after the failover.
        node.args([&format!("{package}/../src/clients/node-example/lease.js"), "8"]);
        node.env("NODE_PATH", packages).env("REMUDA_ENDPOINTS", cluster.endpoints()).env("no_grpc_proxy", "127.0.0.1");
        let example = async {
            let output = node.stdin(Stdio::null()).kill_on_drop(true).output().await.context("cannot run node")?;
            ensure!(output.status.success() && output.stdout.ends_with(b"is clean and healthy\n"), "{output:?}");
            Ok(())
        };
        survives_failovers(cluster, example, || ()).await
    });
}
