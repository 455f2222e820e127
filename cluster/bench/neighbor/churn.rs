//! Creates and deletes pools, accounts, agents and labels at a steady rate, to show what the replicas keep of them.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use remuda_client::{Acquire, Client};
use remuda_wire::v1;

use super::create_account;
use crate::fleet::Figures;
use crate::replicas::Replicas;

/// The time between two tenants.
const INTERVAL: Duration = Duration::from_millis(500);

/// Runs for `minutes`, and samples the first replica after each third of that time.
pub(super) async fn measure(replicas: &Replicas, minutes: u64) -> Result<Figures> {
    let admin = Client::fixed(&replicas.set.endpoints)?;
    let mut ticks = tokio::time::interval(INTERVAL);
    let mut tenants = 0;

    let began = Instant::now();
    let mut figures = Vec::new();
    for third in 1..=3 {
        let time = Duration::from_secs(minutes * 20 * third);
        while began.elapsed() < time {
            ticks.tick().await;
            tenants += 1;
            come_and_go(replicas, &admin, &format!("tenant-{tenants:06}")).await?;
        }

        let series = replicas.metrics(0)?.lines().filter(|line| !line.starts_with('#')).count();
        let (memory, disk) = (replicas.memory()?.0 >> 20, replicas.disk(0)? >> 20);
        let sample = format!("{tenants} tenants, {series} series, {memory} MiB of memory, {disk} MiB on disk");
        figures.push((format!("Churn: after {time:?}"), sample));
    }
    Ok(figures)
}

/// Creates a pool, an account, an agent and a label with this name, uses them, and deletes them.
async fn come_and_go(replicas: &Replicas, admin: &Client, name: &str) -> Result<()> {
    let pool = format!("pools/{name}");
    let worker = format!("{pool}/workers/w");
    let spec = Some(v1::PoolSpec::default());
    admin.write(v1::CreatePoolRequest { pool_id: name.into(), spec, ..Default::default() }).await?;
    let token = create_account(admin, name).await?;

    let labels = [(name.to_owned(), name.to_owned())].into();
    let session = v1::OpenSessionRequest {
        agent_id: name.into(),
        agent_key: vec![1; 32],
        incarnation: 1,
        machine_id: name.into(),
        boot_id: name.into(),
        execution_endpoint: format!("http://{}", replicas.set.ports.executions(1)),
        workers: vec![v1::SessionWorker { name: worker.clone(), labels, ..Default::default() }],
        ..Default::default()
    };
    admin.request(session.clone()).await?;

    let tenant = Client::builder([replicas.client_url(0)?]).fixed().token(token).build()?;
    for (pool, reason) in [(pool.clone(), "NO_AVAILABLE_WORKER"), (format!("{pool}-typo"), "POOL_NOT_FOUND")] {
        let error = tenant.acquire(&Acquire::new(pool, name.parse()?).selector(name).label(name, name)).await.err();
        ensure!(error.as_ref().is_some_and(|error| error.is(reason)), "expected {reason}, but got {error:?}");
    }

    // The agent restarts with a misspelled pool. Its first worker is then lost, and can be retired without a cleaning.
    let workers = vec![v1::SessionWorker { name: format!("{pool}-typo/workers/w"), ..Default::default() }];
    admin.request(v1::OpenSessionRequest { incarnation: 2, workers, ..session }).await?;
    admin.write(v1::RetireWorkerRequest { name: worker, ..Default::default() }).await?;
    admin.write(v1::DeletePoolRequest { name: pool, ..Default::default() }).await?;
    admin.request(v1::RemoveAccountRequest { name: name.into(), keep_jobs: true, ..Default::default() }).await?;
    Ok(())
}
