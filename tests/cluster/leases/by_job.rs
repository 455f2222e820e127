//! Tests the gRPC calls of a scheduler and an agent that are not Remuda's own.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use remuda_client::{Acquire, Client, LeaseKey};
use remuda_wire::v1::{self, step_result::Outcome};

use crate::fixture::cluster::with_unchecked_cluster;
use crate::fixture::fake_agent::{self, FakeAgent};
use crate::fixture::options::ClusterOptions;

const POOL: &str = "pools/phones";
const PHONE: &str = "pools/phones/workers/phone-1";

/// Runs `test` with a custom agent whose only worker is free.
fn with_phone(test: impl AsyncFnOnce(&Client, &FakeAgent) -> Result<()>) {
    with_unchecked_cluster(ClusterOptions { agents: &[], ..ClusterOptions::default() }, async |cluster| {
        let client = &cluster.client;
        let spec = Some(fake_agent::pool_spec());
        client.write(v1::CreatePoolRequest { pool_id: "phones".into(), spec, ..Default::default() }).await?;

        let workers = vec![v1::SessionWorker { name: PHONE.into(), ..Default::default() }];
        let request = v1::OpenSessionRequest { lease_only: true, workers, ..Default::default() };
        let agent = FakeAgent::join_as(client, "phone-agent", request).await?;
        assert_eq!(report(&agent, Outcome::Done, true).await?, "");

        test(client, &agent).await
    });
}

/// Reports a step and a probe of the agent's own. Returns why the report was refused or the worker was not accepted.
async fn report(agent: &FakeAgent, wipe: Outcome, is_charged: bool) -> Result<String> {
    let steps =
        vec![v1::StepResult { name: "wipe".into(), outcome: wipe.into(), observed: true, ..Default::default() }];
    let probes = vec![v1::ProbeResult { name: "battery".into(), passed: is_charged, ..Default::default() }];
    let receipt = Some(v1::CleaningReceipt { version: 1, generation: 1, steps, probes, ..Default::default() });

    let response = agent.client().request(v1::ReportCleaningRequest { receipt, ..agent.report(PHONE).await? }).await;
    Ok(response.map_or_else(|error| error.reason().to_owned(), |response| response.reason))
}

async fn acquire(client: &Client, job: &str) -> Result<LeaseKey> {
    let request = Acquire { ttl: Some(Duration::from_secs(3_600)), ..Acquire::new(POOL, job.parse()?) };
    Ok(client.acquire_unheld(&request).await?.0)
}

/// Returns the phone. The error is the reason for the refusal.
async fn return_phone(
    client: &Client,
    job: &str,
    epoch: u64,
    work_stopped: bool,
) -> Result<v1::ReturnWorkerToPoolResponse, String> {
    let request = v1::ReturnWorkerToPoolRequest {
        worker: PHONE.into(),
        job_id: job.into(),
        epoch,
        work_stopped,
        ..Default::default()
    };
    client.request(request).await.map_err(|error| error.reason().to_owned())
}

#[test]
fn repeated_return_never_affects_a_later_lease() {
    with_phone(async |client, agent| {
        let first = acquire(client, "nightly").await?;
        let returned = return_phone(client, "nightly", 0, true).await.unwrap();
        assert_eq!((returned.epoch, returned.already_returned), (first.epoch, false));
        assert_eq!(report(agent, Outcome::Done, true).await?, "");

        // Another job holds the worker.
        acquire(client, "other").await?;
        let repeated = return_phone(client, "nightly", 0, true).await.unwrap();
        assert_eq!((&repeated.return_name, repeated.already_returned), (&returned.return_name, true));
        assert!(!return_phone(client, "other", 0, true).await.unwrap().already_returned);
        assert_eq!(report(agent, Outcome::Done, true).await?, "");

        // A job with the same ID holds the worker, and then is awaited.
        let second = acquire(client, "nightly").await?;
        for has_ended in [false, true] {
            assert_eq!(return_phone(client, "nightly", 0, true).await, Err("EPOCH_NEEDED".into()));
            assert!(return_phone(client, "nightly", first.epoch, true).await.unwrap().already_returned);
            assert_eq!(return_phone(client, "nightly", second.epoch, false).await.unwrap().already_returned, has_ended);
        }

        let handover = fake_agent::worker(client, PHONE).await?.handover.context("a handover")?;
        assert_eq!((handover.job_id.as_str(), handover.epoch), ("nightly", second.epoch));

        let job =
            client.request(v1::GetJobRequest { worker: PHONE.into(), epoch: second.epoch, read: None }).await?.job;
        assert_eq!(job.context("the job")?.state(), v1::job::State::Succeeded);
        Ok(())
    });
}

#[test]
fn stopped_job_is_awaited_and_the_agents_own_checks_count() {
    with_phone(async |client, agent| {
        let lease = acquire(client, "stuck").await?;
        client.request(v1::StopJobRequest { worker: PHONE.into(), epoch: lease.epoch, ..Default::default() }).await?;
        assert_eq!(return_phone(client, "stuck", 0, false).await, Err("LEASE_ENDED".into()));
        assert_eq!(report(agent, Outcome::Done, true).await?, "RUN_BACKS_OFF");

        let needs = client.request(v1::ListNeedsRequest::default()).await?.needs;
        ensure!(
            needs.iter().any(|need| need.kind == "HANDOVER_WAITING" && need.worker == PHONE && need.until.is_some()),
            "{needs:?}"
        );

        return_phone(client, "stuck", 0, true).await.unwrap();
        assert_eq!(report(agent, Outcome::Failed, true).await?, "CLEANING_FAILED wipe");
        assert_eq!(report(agent, Outcome::Done, false).await?, "PROBE_FAILED battery");
        Ok(())
    });
}
