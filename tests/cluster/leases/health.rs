//! Tests the health checks of idle workers, including clock skew, with a real agent and real replicas.
//!
//! The registry's scripts cover each threshold and its consequences. These tests verify that checks run at all, how
//! long they make a worker unavailable, and that measurements come from the right source.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use remuda_wire::v1;

use crate::fixture::cluster::{Cluster, ClusterOptions, limits, until, with_cluster};

/// The time allowed on top of the check itself, for delivering the assignment and committing the report on a busy
/// machine.
const MAX_OVERHEAD: Duration = Duration::from_secs(2);
/// How long the probe runs, chosen to be significant compared with the overhead on an idle machine.
const PROBE_DURATION: Duration = Duration::from_millis(500);

fn seconds(seconds: i64) -> Option<prost_types::Duration> {
    Some(prost_types::Duration { seconds, nanos: 0 })
}

/// Returns the path of the file whose existence makes the probe pass.
fn health_file(directory: &Path) -> PathBuf {
    directory.join("well")
}

/// Returns a pool spec that checks workers after one idle second, and retries one second after a failed check.
fn pool_with_idle_checks(health: v1::HealthSettings) -> v1::PoolSpec {
    let retry_after = seconds(1);
    let retry_after_max = seconds(1);
    let retries = Some(100);
    let maintenance = v1::MaintenanceSettings { retry_after, retry_after_max, retries, ..Default::default() };
    v1::PoolSpec { idle_check: seconds(1), maintenance: Some(maintenance), health: Some(health), ..Default::default() }
}

/// Returns a pool spec with a slow probe plugin that passes only while the health file exists.
fn pool_with_probe(directory: &Path) -> v1::PoolSpec {
    std::fs::write(health_file(directory), "").expect("a file can be made");
    let script = format!(
        "case $REMUDA_WORKER in *w-2) exit 0; esac; sleep 0.5; [ -e {} ] || {{ echo the file is gone; exit 1; }}",
        health_file(directory).display()
    );
    let command = ["sh", "-c", &script].map(str::to_owned).to_vec();
    let probe = v1::Probe {
        name: "file".into(),
        action: Some(v1::probe::Action::Exec(v1::ExecProbe { command, plugin: true })),
        timeout: seconds(8),
        failure_threshold: 1,
        ..Default::default()
    };
    let spec = pool_with_idle_checks(v1::HealthSettings { probes: vec![probe], ..Default::default() });
    // A failure counts against w-1 only if w-2 passes an idle check before the retry.
    let retry_after = seconds(6);
    let maintenance = v1::MaintenanceSettings { retry_after, retry_after_max: retry_after, ..Default::default() };
    v1::PoolSpec { maintenance: Some(maintenance), ..spec }
}

/// Returns a pool spec that allows at most five seconds of clock skew between workers and replicas.
fn pool_with_clock_skew_limit(_: &Path) -> v1::PoolSpec {
    pool_with_idle_checks(v1::HealthSettings { clock_skew_ms: Some(5_000), ..Default::default() })
}

/// Waits for the first event of the given kind after the revision `after`.
async fn next(cluster: &Cluster, kind: &str, after: u64) -> Result<v1::Event> {
    until(kind, limits::WAIT, async || {
        let mut events = cluster.events().await?.into_iter();
        Ok(events.find(|event| event.kind == kind && event.revision > after && !event.worker.ends_with("w-2")))
    })
    .await
}

/// Returns the leader's wall-clock time at an event, in milliseconds since the Unix epoch.
fn wall_ms(event: &v1::Event) -> Result<u64> {
    let at = event.at.context("every event has a wall time")?;
    Ok(u64::try_from(at.seconds * 1_000 + i64::from(at.nanos) / 1_000_000)?)
}

/// Waits until a worker is in Maintenance, and returns the details.
async fn maintenance(cluster: &Cluster) -> Result<v1::Maintenance> {
    until("a worker in Maintenance", limits::WAIT, async || {
        let request = v1::ListWorkersRequest { parent: "pools/default".into(), page_size: 10, ..Default::default() };
        let workers = cluster.client.list(request).await?.workers;
        Ok(workers.into_iter().find_map(|worker| worker.maintenance))
    })
    .await
}

/// Disables idle checks, so that the worker stays Available for the checks at the end of the test.
async fn disable_idle_checks(cluster: &Cluster) -> Result<()> {
    let pool = v1::Pool { name: "pools/default".into(), spec: Some(v1::PoolSpec::default()), ..Default::default() };
    let update_mask = Some(prost_types::FieldMask { paths: vec!["idle_check".to_owned()] });
    let request = v1::UpdatePoolRequest { pool: Some(pool), update_mask, ..Default::default() };
    cluster.client.write(request).await?;
    cluster.all_available().await.map(drop)
}

#[test]
fn worker_is_unavailable_only_while_its_idle_check_runs() {
    // The probe always passes on w-2. Without that neighbor, the failure of w-1 would be a pool outage and cost no
    // probation.
    with_cluster(
        ClusterOptions { agents: &[2], pool: pool_with_probe, ..ClusterOptions::default() },
        async |cluster| {
            let began = next(cluster, "WORKER_RECHECKED", 0).await?;
            ensure!(began.cause == "IDLE_CHECK", "{began:?}");
            let cleaned = next(cluster, "WORKER_CLEANED", began.revision).await?;
            let admitted = next(cluster, "WORKER_ADMITTED", began.revision).await?;
            ensure!(
                cleaned.revision == admitted.revision,
                "the worker must become available in the same entry as its report: {cleaned:?} {admitted:?}"
            );
            let read = v1::GetReturnRequest { name: began.return_name.clone(), ..Default::default() };
            let receipt = cluster.client.request(read).await?.ret.and_then(|ret| ret.receipt).context("a receipt")?;
            let took = Duration::try_from(receipt.took.context("its time")?)?;
            let away = Duration::from_millis(wall_ms(&admitted)?.saturating_sub(wall_ms(&began)?));
            ensure!(
                took >= PROBE_DURATION && away < took + MAX_OVERHEAD,
                "the worker was unavailable for {away:?}, but its check took {took:?}"
            );

            std::fs::remove_file(health_file(cluster.directory()))?;
            let found = maintenance(cluster).await?;
            ensure!((found.reason.as_str(), found.subject.as_str()) == ("PROBE_FAILED", "file"), "{found:?}");
            ensure!(found.evidence == "NONOK: the file is gone", "{found:?}");
            std::fs::write(health_file(cluster.directory()), "")?;
            let back = cluster.all_available().await?;
            ensure!(back[0].probation > 0 && !back[0].falls.is_empty(), "{back:?}");
            disable_idle_checks(cluster).await?;
            for key in [cluster.acquire().await?, cluster.acquire().await?] {
                let lease = cluster.client.lease(&key.worker).await?;
                let is_first = key.worker.to_string().ends_with("w-1");
                ensure!(lease.probation == is_first, "only w-1 is on probation: {lease:?}");
                cluster.return_and_wait(&key).await?;
            }
            Ok(())
        },
    );
}

#[test]
#[ignore = "slow; `make test-clusters` runs it"]
fn clock_skew_is_measured_against_the_majority_of_replicas() {
    let options = ClusterOptions {
        agents: &[1],
        pool: pool_with_clock_skew_limit,
        fake_clocks: true,
        ..ClusterOptions::default()
    };
    with_cluster(options, async |cluster| {
        // Wait for the first check, which passes because the worker's clock matches those of the replicas.
        let first_check = next(cluster, "WORKER_CLEANED", 0).await?;
        let leader = cluster.leader(None).await?;
        cluster.clocks[leader].jump(3_600)?;
        let odd = until("the odd clock to be named", limits::WAIT, async || {
            let checks = cluster.client.request(v1::GetClusterStatusRequest {}).await?.checks;
            Ok(checks.into_iter().find(|check| check.name == "CLOCK_ODD" && !check.problem.is_empty()))
        })
        .await?;
        ensure!(odd.problem.starts_with(&format!("replica {} ", leader + 1)), "{odd:?}");
        let mut revision =
            cluster.client.request(v1::GetClusterStatusRequest {}).await?.header.context("a header")?.revision;
        for _ in 0..3 {
            let admitted = next(cluster, "WORKER_CLEANED", revision).await?;
            ensure!(admitted.cause != "CLOCK_SKEW", "a single wrong clock took workers out of service: {admitted:?}");
            revision = admitted.revision;
        }
        ensure!(cluster.all_available().await?[0].falls.is_empty(), "the worker entered Maintenance");
        cluster.clocks.iter().try_for_each(|clock| clock.jump(3_600))?;
        let found = maintenance(cluster).await?;
        ensure!(
            found.reason == "CLOCK_SKEW" && found.evidence.starts_with("clock skew ms 3"),
            "{found:?} {first_check:?}"
        );
        cluster.clocks.iter().try_for_each(|clock| clock.jump(0))?;
        cluster.all_available().await?;
        disable_idle_checks(cluster).await
    });
}
