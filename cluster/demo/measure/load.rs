//! Measures the latency that a client sees under load and during planned leadership transfers.
//!
//! ```text
//!   returns:    one job every 5 ms, even if earlier ones still run ──> latency of each return
//!   transfers:  back-to-back writes ───────┬──> the longest gap between two successful writes
//!               remuda cluster transfer ───┘
//! ```
//! The writes are of a kind that is proposed immediately. Renewals would not do, because they are batched for 100 ms.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use remuda_client::wire::v1;
use remuda_client::{Acquire, Client, JobId};
use tokio::task::JoinSet;

use crate::cluster::Cluster;

/// The number of workers that the load needs. Each job holds one for about 50 ms, and the rest is headroom.
pub(crate) const WORKERS: u32 = 16;
/// The interval between job starts. The resulting rate is more than two cores can sustain.
const JOB_INTERVAL: Duration = Duration::from_millis(5);
/// The total number of jobs to run.
const JOB_COUNT: usize = 1_000;
/// The number of leadership transfers to measure.
const TRANSFER_COUNT: usize = 20;
/// The pause before and after each transfer, which lets the new leader settle.
const SETTLE_DELAY: Duration = Duration::from_millis(500);
/// How long an acquire may wait for a worker.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(30);

/// Acquires a worker, runs an empty job on it and returns it to the pool. Yields the latency of the return.
pub(crate) async fn run_empty_job(client: &Client, job: String) -> Result<Duration> {
    let lease = client.acquire(&Acquire::new("pools/default", job.parse::<JobId>()?).wait(ACQUIRE_TIMEOUT)).await?;
    let execution = client.execution(lease.key())?;
    execution.start(vec!["true".to_owned()], HashMap::new(), false).await?;
    let mut attached = execution.attach();
    while let Some(part) = attached.next().await {
        part?;
    }
    let began = Instant::now();
    client.return_worker_to_pool(lease.worker(), lease.job()).await?;
    Ok(began.elapsed())
}

/// Starts 200 jobs per second. Returns the latency of each worker return, and the achieved rate per second.
pub(crate) async fn returns(client: &Client) -> Result<(Vec<Duration>, f64)> {
    let mut ticks = tokio::time::interval(JOB_INTERVAL);
    let mut jobs = JoinSet::new();
    let began = Instant::now();
    for number in 0..JOB_COUNT {
        ticks.tick().await;
        let client = client.clone();
        jobs.spawn(async move { run_empty_job(&client, format!("busy-{number}")).await });
    }
    let mut latencies = Vec::with_capacity(JOB_COUNT);
    while let Some(done) = jobs.join_next().await {
        latencies.push(done??);
    }
    Ok((latencies, JOB_COUNT as f64 / began.elapsed().as_secs_f64()))
}

/// Transfers leadership repeatedly. Returns the longest gap between successful writes for each transfer, and the total
/// number of failed calls.
pub(crate) async fn leadership_transfers(cluster: &Cluster, client: &Client) -> Result<(Vec<Duration>, usize)> {
    let lease = client.acquire(&Acquire::new("pools/default", "held".parse()?).wait(ACQUIRE_TIMEOUT)).await?;
    let write = || v1::UncordonWorkerRequest {
        name: lease.worker().to_string(),
        actor: "figures".to_owned(),
        reason: "to write something".to_owned(),
        ..Default::default()
    };
    let mut gaps = Vec::new();
    let mut failed = 0;
    for _ in 0..TRANSFER_COUNT {
        let mut transfer = tokio::process::Command::from(cluster.cli.command(&["cluster", "transfer"]));
        let transfer = async {
            tokio::time::sleep(SETTLE_DELAY).await;
            let done = transfer.output().await.context("remuda cluster transfer")?;
            anyhow::ensure!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
            tokio::time::sleep(SETTLE_DELAY).await;
            Ok(())
        };
        tokio::pin!(transfer);
        let mut last = Instant::now();
        let mut gap = Duration::ZERO;
        loop {
            tokio::select! {
                biased;
                result = &mut transfer => break result?,
                written = client.write(write()) => match written {
                    Ok(_) => {
                        gap = gap.max(last.elapsed());
                        last = Instant::now();
                    }
                    Err(error) => {
                        eprintln!("a write failed: {error}");
                        failed += 1;
                    }
                },
            }
        }
        gaps.push(gap);
    }
    client.return_worker_to_pool(lease.worker(), lease.job()).await?;
    Ok((gaps, failed))
}
