//! Creates the benchmark's pool, waits for its workers to become available, and removes it afterward.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use remuda_client::Client;
use remuda_measure::{Arrival, Load, Tally};
use remuda_wire::v1::{self, worker::State};

use super::workload::{SharedWorkload, Workload};
use crate::commands::worker::user_at_host;
use crate::error::Failure;

/// Timeouts and settings for the benchmark's pool.
mod limits {
    use std::time::Duration;

    /// How long to wait for all simulated workers to become Available, before adding
    /// [`EXTRA_TIMEOUT_PER_THOUSAND_WORKERS`].
    pub(super) const WORKERS_AVAILABLE_TIMEOUT: Duration = Duration::from_secs(30);
    /// The extra time allowed for every thousand workers to become Available, which is far more than a release build
    /// needs.
    pub(super) const EXTRA_TIMEOUT_PER_THOUSAND_WORKERS: Duration = Duration::from_secs(1);
    /// The interval at which the pool's worker counts are polled.
    pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);
    /// The lease TTL in seconds. The benchmark does not renew leases in the background, so they must outlast any
    /// measurement.
    pub(super) const LEASE_TTL_SECS: i64 = 3_600;
    /// How many seconds Lost workers are retained. This is short so that the registry soon forgets the workers of a
    /// killed benchmark.
    pub(super) const LOST_WORKER_RETENTION_SECS: i64 = 60;
    /// The number of workers to retire concurrently.
    pub(super) const RETIRE_CONCURRENCY: usize = 64;
}

fn seconds_to_proto(seconds: i64) -> Option<prost_types::Duration> {
    Some(prost_types::Duration { seconds, nanos: 0 })
}

/// Creates the pool and returns the revision at which it was created.
pub(super) async fn create_pool(client: &Client, pool_id: &str) -> Result<u64, Failure> {
    let spec = v1::PoolSpec {
        description: "simulated workers of `remuda bench`; they run no jobs".to_owned(),
        lease: Some(v1::LeaseSettings { ttl: seconds_to_proto(limits::LEASE_TTL_SECS), ..Default::default() }),
        retention: Some(v1::RetentionSettings {
            lost: seconds_to_proto(limits::LOST_WORKER_RETENTION_SECS),
            ..Default::default()
        }),
        ..Default::default()
    };
    let pool_id = pool_id.to_owned();
    let request = v1::CreatePoolRequest { pool_id, spec: Some(spec), actor: user_at_host(), ..Default::default() };
    let answer = client.write(request).await?;
    answer.header.map(|header| header.revision).ok_or_else(|| Failure::other("the server's response has no header"))
}

/// Waits until `workers` workers of the pool are Available.
pub(super) async fn wait_until_available(workload: &Workload, workers: usize) -> Result<(), Failure> {
    let thousands = u32::try_from(workers / 1_000).unwrap_or(u32::MAX);
    let deadline =
        Instant::now() + limits::WORKERS_AVAILABLE_TIMEOUT + limits::EXTRA_TIMEOUT_PER_THOUSAND_WORKERS * thousands;
    loop {
        let request = v1::GetPoolRequest { name: workload.pool.clone(), read: None };
        let pool = workload.clients[0].request(request).await?.pool;
        let counts = pool.and_then(|pool| pool.workers).unwrap_or_default();
        if usize::try_from(counts.available).is_ok_and(|available| available == workers) {
            return Ok(());
        }
        if Instant::now() > deadline {
            return Err(Failure::Unhealthy(format!("not all {workers} workers became available again: {counts:?}")));
        }
        tokio::time::sleep(limits::POLL_INTERVAL).await;
    }
}

/// Returns a violation message for each worker that is not Available at the end of the run.
pub(super) async fn find_unavailable_workers(workload: &Workload) -> Result<Vec<String>, Failure> {
    let request = v1::ListWorkersRequest { parent: workload.pool.clone(), page_size: 1_000, ..Default::default() };
    let listed = workload.clients[0].list(request).await?.workers;
    let states: BTreeMap<&str, State> = listed.iter().map(|worker| (worker.name.as_str(), worker.state())).collect();
    let unavailable = workload.workers.iter().filter_map(|name| match states.get(name.as_str()) {
        Some(State::Available) => None,
        Some(state) => Some(format!("no_lost_worker: {name} is {}", state.as_str_name())),
        None => Some(format!("no_lost_worker: {name} is gone")),
    });
    let mut broken: Vec<String> = unavailable.collect();
    if states.len() > workload.workers.len() {
        broken.push(format!("no_lost_worker: {} workers are listed, {} joined", states.len(), workload.workers.len()));
    }
    Ok(broken)
}

/// Retires every worker and removes the pool.
pub(super) async fn remove_pool(workload: &SharedWorkload) -> Result<(), Failure> {
    let retire = Load {
        callers: limits::RETIRE_CONCURRENCY,
        arrival: Arrival::Closed,
        time: Duration::from_secs(3_600),
        count: Some(workload.workers.len() as u64),
    };
    let shared = Arc::clone(workload);
    let tally = Arc::new(Tally::default());
    let counted = Arc::clone(&tally);
    retire
        .run(move |call| {
            let workload = Arc::clone(&shared);
            let tally = Arc::clone(&counted);
            async move {
                let name = workload.workers[usize::try_from(call.number).unwrap_or(0)].clone();
                let reason = "the measurement is over".to_owned();
                let request =
                    v1::RetireWorkerRequest { name, actor: user_at_host(), reason, now: true, ..Default::default() };
                match workload.clients[call.caller % workload.clients.len()].write(request).await {
                    Ok(_) => tally.succeeded("retire", call.due.elapsed()),
                    Err(error) => tally.failed("retire", error.reason()),
                }
            }
        })
        .await;
    let request = v1::DeletePoolRequest { name: workload.pool.clone(), actor: user_at_host(), ..Default::default() };
    workload.clients[0].write(request).await?;
    Ok(())
}
