//! Creates the benchmark's pool, waits for its workers to become available, and removes the pool afterward.

use std::collections::BTreeMap;
use std::time::Instant;

use futures_util::{StreamExt as _, stream};
use remuda_client::Client;
use remuda_wire::reasons;
use remuda_wire::v1::{self, worker::State};

use super::workload::Workload;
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
    /// How long to keep trying to delete the pool. Simulated workers are cleaned within seconds even under load.
    pub(super) const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);
    /// The delay between two attempts to delete the pool.
    pub(super) const REMOVAL_RETRY_DELAY: Duration = Duration::from_millis(250);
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

/// Retires every worker and removes the pool. A worker that is being cleaned retires only afterward, so this retries
/// while the pool is not empty.
pub(super) async fn remove_pool(workload: &Workload) -> Result<(), Failure> {
    let mut failures = retire_workers(workload, workload.workers.clone()).await;
    let deadline = Instant::now() + limits::REMOVAL_TIMEOUT;

    loop {
        let name = workload.pool.clone();
        let request = v1::DeletePoolRequest { name, actor: user_at_host(), ..Default::default() };
        let Err(error) = workload.clients[0].write(request).await else { return Ok(()) };
        if !error.is(reasons::POOL_NOT_EMPTY.name) || Instant::now() > deadline {
            // A failed retirement explains why the pool is not empty.
            return Err(failures.into_values().next().unwrap_or(error).into());
        }

        tokio::time::sleep(limits::REMOVAL_RETRY_DELAY).await;
        failures = retire_workers(workload, failures.into_keys().collect()).await;
    }
}

/// Retires the workers with these names, and returns the error of each that could not be retired.
async fn retire_workers(workload: &Workload, names: Vec<String>) -> BTreeMap<String, remuda_client::Error> {
    let retirements = stream::iter(names).enumerate().map(|(number, name)| async move {
        let request = v1::RetireWorkerRequest {
            name: name.clone(),
            actor: user_at_host(),
            reason: "the measurement is over".to_owned(),
            now: true,
            ..Default::default()
        };
        let client = &workload.clients[number % workload.clients.len()];
        client.write(request).await.err().map(|error| (name, error))
    });
    retirements.buffer_unordered(limits::RETIRE_CONCURRENCY).filter_map(std::future::ready).collect().await
}
