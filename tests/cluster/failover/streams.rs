//! Tests a leader crash while a stream has hundreds of calls in flight.
//!
//! The leader commits the first calls and dies before responding to any. The client resends all of them to the new
//! leader, which must return the original results for those that were committed.
//!
//! A test in `crash_points.rs` calls this module, on a cluster whose failpoint it has already configured.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use remuda_agent::worker::link::Link;
use remuda_client::{CallOptions, Client, Outcome, Secret};
use remuda_wire::v1::{self, worker::State};
use tokio::task::JoinSet;

use crate::fixture::cluster::{Cluster, limits, until};
use crate::fixture::fake_agent::{FakeAgent, pool_spec};

const POOL: &str = "pools/streams";
/// The number of available workers.
const WORKERS: usize = 200;
/// The number of concurrent acquires. It exceeds the number of workers, so some must be refused.
const CALLS: usize = 300;

/// The result of a successful acquire.
struct Granted {
    lease: v1::Lease,
    secret: Secret,
    revision: u64,
    retried: bool,
}

/// Crashes the leader while it serves a stream of acquires, and checks the results. The leader must have a failpoint
/// that aborts it after a commit.
pub(crate) async fn check_stream_survives_leader_crash(cluster: &mut Cluster) -> Result<()> {
    let create = v1::CreatePoolRequest { pool_id: "streams".into(), spec: Some(pool_spec()), ..Default::default() };
    cluster.client.write(create).await?;
    let names: Vec<String> = (0..WORKERS).map(|number| format!("{POOL}/workers/s-{number}")).collect();
    let fake_agent = FakeAgent::join(&cluster.client, "streams-agent-1", &names).await?;
    clean_all(cluster, &fake_agent).await?;

    // No deadline is pending and the last entry is recent, so the leader writes no tick for several seconds.
    let leader = cluster.leader(None).await?;
    cluster.replicas[leader].open_gate()?;
    let granted = acquire_all(&cluster.client.streamed()).await?;
    cluster.replicas[leader].wait_for_abort(limits::WAIT).await?;
    cluster.replicas[leader].start("")?;
    check_leases_match_log(cluster, &granted).await?;

    return_all(&cluster.client.streamed(), granted).await?;
    clean_all(cluster, &fake_agent).await
}

/// Sends all acquires concurrently, checks that each worker was granted exactly once, and returns the leases.
async fn acquire_all(client: &Client) -> Result<Vec<Granted>> {
    let mut calls = JoinSet::new();
    for number in 0..CALLS {
        let client = client.clone();
        calls.spawn(async move {
            let secret = Secret::random();
            let request = v1::AcquireWorkerRequest {
                pool: POOL.into(),
                job_id: format!("job-{number}"),
                secret_sha256: secret.sha256(),
                ..Default::default()
            };
            let answered = client.write_with(CallOptions::within(limits::WAIT), request).await;
            answered.map(|answered| {
                let lease = answered.answer.lease.expect("an acquire that succeeds has a lease");
                let revision = answered.answer.header.map_or(0, |header| header.revision);
                Granted { lease, secret, revision, retried: answered.attempt > 1 }
            })
        });
    }
    let mut granted = Vec::new();
    let mut refused = 0;
    for answer in calls.join_all().await {
        match answer {
            Ok(lease) => granted.push(lease),
            Err(error) if error.is("NO_AVAILABLE_WORKER") && error.outcome() == Outcome::Absent => refused += 1,
            Err(error) => return Err(error.into()),
        }
    }
    ensure!((granted.len(), refused) == (WORKERS, CALLS - WORKERS), "{} granted, {refused} refused", granted.len());
    let workers: BTreeSet<_> = granted.iter().map(|granted| &granted.lease.worker).collect();
    ensure!(workers.len() == WORKERS, "only {} workers are leased", workers.len());
    Ok(granted)
}

/// Checks that the leases in the log match the responses exactly, and that the new leader returned some that the old
/// one had granted.
async fn check_leases_match_log(cluster: &Cluster, granted: &[Granted]) -> Result<()> {
    let events = cluster.events().await?;
    let leased: Vec<_> =
        events.iter().filter(|event| event.kind == "WORKER_LEASED" && event.worker.starts_with(POOL)).collect();
    ensure!(leased.len() == granted.len(), "{} leases for {} responses", leased.len(), granted.len());
    let by_job: BTreeMap<_, _> = leased.iter().map(|event| (&event.job_id, event)).collect();
    let now = cluster.client.request(v1::ListPoolsRequest::default()).await?;
    let term = now.header.context("every answer has a header")?.term;
    let mut kept = 0;
    for Granted { lease, revision, retried, .. } in granted {
        let event = by_job.get(&lease.job_id).with_context(|| format!("{lease:?} has no event"))?;
        let event_says = (&event.worker, event.epoch, event.revision);
        ensure!(event_says == (&lease.worker, lease.epoch, *revision), "{event:?} {lease:?} at {revision}");
        kept += usize::from(*retried && event.term < term);
    }
    ensure!(kept > 0, "no request that the dead leader committed was retried");
    Ok(())
}

async fn return_all(client: &Client, granted: Vec<Granted>) -> Result<()> {
    let mut calls = JoinSet::new();
    for Granted { lease, secret, .. } in granted {
        let client = client.clone();
        let request = v1::ReturnWorkerRequest {
            worker: lease.worker,
            job_id: lease.job_id,
            epoch: lease.epoch,
            secret: secret.bytes().to_vec(),
            ..Default::default()
        };
        calls.spawn(async move { client.write(request).await });
    }
    calls.join_all().await.into_iter().try_for_each(|answer| answer.map(drop))?;
    Ok(())
}

/// Reports all cleaning runs of the pool as successful over a stream, and waits until every worker is Available.
async fn clean_all(cluster: &Cluster, fake_agent: &FakeAgent) -> Result<()> {
    let all = v1::ListWorkersRequest { parent: POOL.into(), page_size: 1_000, ..Default::default() };
    let endpoints: Vec<String> = (0..3).map(|replica| format!("http://{}", cluster.endpoint(replica))).collect();
    let link = Link::new(&endpoints)?;
    let mut reports = JoinSet::new();
    for worker in cluster.client.list(all.clone()).await?.workers {
        let run = worker.run.with_context(|| format!("{} has no open run", worker.name))?.run;
        let link = Arc::clone(&link);
        let report = fake_agent.clean_report(&worker.name, run);
        reports.spawn(async move { link.report(&report).await.is_ok_and(|answer| answer.accepted) });
    }
    ensure!(reports.join_all().await == [true; WORKERS], "not every report was accepted");
    until("every worker of the stream to be Available", limits::WAIT, async || {
        let workers = cluster.client.list(all.clone()).await?.workers;
        Ok(workers.iter().all(|worker| worker.state() == State::Available).then_some(()))
    })
    .await
}
