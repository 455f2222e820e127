//! Tests the guarantees of page tokens, stale lists and event history, by sending requests to specific replicas.
//!
//! Malformed tokens are tested in the `bad` module.

use anyhow::{Context as _, Result, ensure};
use remuda_client::{Acquire, Client};
use remuda_wire::v1::event_service_client::EventServiceClient;
use remuda_wire::v1::worker_service_client::WorkerServiceClient;
use remuda_wire::v1::{self, worker::State};
use tokio::io::AsyncReadExt as _;
use tonic::transport::{Channel, Endpoint};
use tonic_types::StatusExt as _;

use crate::fixture::cli::Terminal;
use crate::fixture::cluster::{Cluster, ClusterOptions, POOL, limits, until, with_cluster, with_unchecked_cluster};
use crate::fixture::fake_agent::{FakeAgent, pool_spec};

/// The number of unfinished paginated listings that a replica keeps.
const MAX_OPEN_LISTINGS: usize = 256;
/// The number of returns with large receipts that the test creates.
const LARGE_RETURN_COUNT: usize = 80;

async fn connect(cluster: &Cluster, replica: usize) -> Result<WorkerServiceClient<Channel>> {
    let endpoint = Endpoint::from_shared(format!("http://{}", cluster.endpoint(replica)))?;
    Ok(WorkerServiceClient::new(endpoint.connect_timeout(limits::WAIT).connect().await?))
}

/// Fetches the page of workers for `token`. On failure, returns the error reason.
async fn page(client: &mut WorkerServiceClient<Channel>, token: &str) -> Result<v1::ListWorkersResponse, String> {
    let request =
        v1::ListWorkersRequest { parent: POOL.into(), page_size: 1, page_token: token.into(), ..Default::default() };
    match client.list_workers(request).await {
        Ok(answer) => Ok(answer.into_inner()),
        Err(status) => Err(status.get_details_error_info().map(|info| info.reason).unwrap_or_default()),
    }
}

fn revision(page: &v1::ListWorkersResponse) -> u64 {
    page.header.as_ref().map_or(0, |header| header.revision)
}

#[test]
fn paginated_list_shows_one_revision_or_expires() {
    with_cluster(ClusterOptions { agents: &[3], ..ClusterOptions::default() }, async |cluster| {
        let leader = cluster.leader(None).await?;
        let here = (leader + 1) % 3;
        let elsewhere = (leader + 2) % 3;
        let mut replica = connect(cluster, here).await?;
        let first = page(&mut replica, "").await.map_err(anyhow::Error::msg)?;
        let token = first.next_page_token.clone();

        // A change made between two pages must not appear on the second.
        let name = "pools/default/workers/w-2";
        cluster.client.write(v1::CordonWorkerRequest { name: name.into(), ..Default::default() }).await?;
        let second = page(&mut replica, &token).await.map_err(anyhow::Error::msg)?;
        ensure!(revision(&second) == revision(&first), "{} {}", revision(&second), revision(&first));
        ensure!(second.workers.len() == 1 && second.workers[0].name == name, "{second:?}");
        ensure!(second.workers[0].state() == State::Available && second.workers[0].cordon.is_none(), "{second:?}");
        let third = page(&mut replica, &second.next_page_token).await.map_err(anyhow::Error::msg)?;
        ensure!(third.workers[0].name.ends_with("/w-3"), "{third:?}");
        let fresh = page(&mut replica, "").await.map_err(anyhow::Error::msg)?;
        ensure!(revision(&fresh) > revision(&first), "a new listing must use a newer revision");
        cluster.client.write(v1::UncordonWorkerRequest { name: name.into(), ..Default::default() }).await?;

        // A token can be reused on the same replica, but not on another one, and not after newer listings have evicted
        // it.
        page(&mut replica, &token).await.map_err(anyhow::Error::msg)?;
        let away = page(&mut connect(cluster, elsewhere).await?, &token).await;
        ensure!(away.as_ref().err().is_some_and(|reason| reason == "PAGE_EXPIRED"), "{away:?}");
        for _ in 0..MAX_OPEN_LISTINGS {
            page(&mut replica, "").await.map_err(anyhow::Error::msg)?;
        }
        let late = page(&mut replica, &token).await;
        ensure!(late.as_ref().err().is_some_and(|reason| reason == "PAGE_EXPIRED"), "{late:?}");
        // The client library handles pagination itself, and restarts an expired listing.
        let request = v1::ListWorkersRequest { parent: POOL.into(), page_size: 2, ..Default::default() };
        ensure!(cluster.client.list(request).await?.workers.len() == 3);

        check_large_page(cluster).await?;
        check_after_restart(cluster, here, &fresh.next_page_token).await
    });
}

/// The filters by name, pool, team and failure use an index, whose results must be those of a full scan.
#[test]
fn filtered_lists_of_ended_jobs_are_complete_at_any_page_size() {
    type Predicate<'a> = &'a dyn Fn(&v1::Job) -> bool;
    /// Enough jobs that some filters match more than a replica reads from its index at a time.
    const JOB_COUNT: usize = 300;
    with_unchecked_cluster(ClusterOptions { agents: &[], ..ClusterOptions::default() }, async |cluster| {
        let client = &cluster.client;
        let pool = "pools/many";
        let spec = Some(pool_spec());
        client.write(v1::CreatePoolRequest { pool_id: "many".into(), spec, ..Default::default() }).await?;
        let workers: Vec<_> = (0..JOB_COUNT).map(|number| format!("{pool}/workers/w-{number}")).collect();
        let fake_agent = FakeAgent::join(client, "many-agent-1", &workers).await?;
        for worker in &workers {
            fake_agent.clean(worker).await?;
        }
        for number in 0..JOB_COUNT {
            let name = if number % 3 == 0 { format!("job-{number}") } else { "nightly".to_owned() };
            let mut acquire = Acquire::new(pool, name.parse()?);
            acquire.job_labels.extend((number % 5 == 0).then(|| ("team".to_owned(), "web".to_owned())));
            let (lease, _) = client.acquire_unheld(&acquire).await?;
            let outcome = if number % 2 == 0 { v1::JobOutcome::Failure } else { v1::JobOutcome::Success };
            let request = v1::ReturnWorkerRequest {
                worker: lease.worker.to_string(),
                job_id: name,
                epoch: lease.epoch,
                secret: lease.secret.bytes().to_vec(),
                outcome: outcome.into(),
                ..Default::default()
            };
            client.write(request).await?;
        }

        let all = client.list(v1::ListEndedJobsRequest::default()).await?.jobs;
        let any = v1::ListEndedJobsRequest::default;
        let is_failed = |job: &v1::Job| job.state() == v1::job::State::Failed;
        let is_of_team = |job: &v1::Job| job.job_labels.contains_key("team");
        let cases: [(_, Predicate<'_>, usize); 9] = [
            (v1::ListEndedJobsRequest { job_id: "nightly".into(), ..any() }, &|job| job.job_id == "nightly", 200),
            (v1::ListEndedJobsRequest { job_id: "job-3".into(), failed: true, ..any() }, &|_| false, 0),
            (v1::ListEndedJobsRequest { failed: true, ..any() }, &is_failed, 150),
            (v1::ListEndedJobsRequest { parent: pool.into(), ..any() }, &|_| true, JOB_COUNT),
            (v1::ListEndedJobsRequest { parent: POOL.into(), ..any() }, &|_| false, 0),
            (v1::ListEndedJobsRequest { parent: workers[0].clone(), ..any() }, &|job| job.worker == workers[0], 1),
            (v1::ListEndedJobsRequest { selector: "team=web".into(), ..any() }, &is_of_team, 60),
            (v1::ListEndedJobsRequest { selector: "team in (db,web)".into(), ..any() }, &is_of_team, 60),
            (v1::ListEndedJobsRequest { selector: "team!=web".into(), ..any() }, &|job| !is_of_team(job), 240),
        ];
        for (request, matches, count) in cases {
            let expected: Vec<_> = all.iter().filter(|job| matches(job)).map(|job| job.epoch).collect();
            ensure!(expected.len() == count, "{request:?}: {} jobs", expected.len());
            for page_size in [7, 128, 1_000] {
                let jobs = client.list(v1::ListEndedJobsRequest { page_size, ..request.clone() }).await?.jobs;
                let listed: Vec<_> = jobs.iter().map(|job| job.epoch).collect();
                ensure!(listed == expected, "{request:?} in pages of {page_size}: {listed:?}");
            }
        }
        Ok(())
    });
}

/// Creates the pools `a` and `b`, each with `count` workers whose first cleaning is still open.
async fn join_two_pools(client: &Client, count: usize) -> Result<(FakeAgent, Vec<String>)> {
    for pool in ["a", "b"] {
        client
            .write(v1::CreatePoolRequest { pool_id: pool.into(), spec: Some(pool_spec()), ..Default::default() })
            .await?;
    }
    let names = (0..count).flat_map(|number| ["a", "b"].map(|pool| format!("pools/{pool}/workers/w-{number}")));
    let workers: Vec<_> = names.collect();
    Ok((FakeAgent::join(client, "two-pools-agent", &workers).await?, workers))
}

#[test]
fn workers_are_found_by_their_id_or_their_job() {
    with_unchecked_cluster(ClusterOptions { agents: &[], ..ClusterOptions::default() }, async |cluster| {
        let client = &cluster.client;
        let (agent, workers) = join_two_pools(client, 2).await?;
        for (worker, job) in workers.iter().zip(["twin", "twin", "twin", "single"]) {
            agent.clean(worker).await?;
            client.acquire_unheld(&Acquire::new(worker.as_str(), job.parse()?)).await?;
        }

        let cases: [(_, _, _, &[usize]); 7] = [
            ("", "w-1", "", &[2, 3]),
            ("pools/b", "w-1", "", &[3]),
            ("", "w", "", &[]),
            ("", "", "twin", &[0, 2, 1]),
            ("pools/b", "", "twin", &[1]),
            ("", "w-1", "single", &[3]),
            ("", "", "nosuch", &[]),
        ];
        for (parent, worker_id, job_id, expected) in cases {
            let (parent, worker_id, job_id) = (parent.into(), worker_id.into(), job_id.into());
            let request = v1::ListWorkersRequest { parent, worker_id, job_id, page_size: 1, ..Default::default() };
            let listed = client.list(request.clone()).await?.workers;
            let names: Vec<_> = listed.iter().map(|worker| &worker.name).collect();
            ensure!(names.iter().copied().eq(expected.iter().map(|at| &workers[*at])), "{request:?}: {names:?}");
        }
        Ok(())
    });
}

#[test]
fn returns_are_listed_once_and_newest_first_at_any_page_size() {
    with_unchecked_cluster(ClusterOptions { agents: &[], ..ClusterOptions::default() }, async |cluster| {
        // Finished returns lie between open ones, and one worker has several.
        let client = &cluster.client;
        let (agent, workers) = join_two_pools(client, 150).await?;
        for worker in workers.iter().step_by(29) {
            agent.clean(worker).await?;
        }
        for _ in 0..2 {
            let (lease, _) = client.acquire_unheld(&Acquire::new(workers[0].as_str(), "job".parse()?)).await?;
            cluster.begin_return(&lease).await?;
            agent.clean(&workers[0]).await?;
        }

        let all = client.list(v1::ListReturnsRequest { page_size: 1_000, ..Default::default() }).await?.returns;
        ensure!(
            all.len() == 302
                && all.is_sorted_by(|one, next| one.name.rsplit('/').next() > next.name.rsplit('/').next())
        );
        for ret in all.iter().filter(|ret| ret.ended_revision > 0) {
            ensure!(ret.receipt.is_some() && ret.steps.last().is_some_and(|step| step.name == "AVAILABLE"), "{ret:?}");
        }
        for (parent, page_size) in [("", 7), ("", 250), ("pools/b", 50), (&workers[0], 1), (&workers[0], 2)] {
            let request = v1::ListReturnsRequest { parent: parent.into(), page_size, ..Default::default() };
            let listed = client.list(request).await?.returns;
            let expected = all.iter().map(|ret| &ret.name).filter(|name| name.starts_with(parent));
            ensure!(listed.iter().map(|ret| &ret.name).eq(expected), "{parent:?} in pages of {page_size}");
        }
        Ok(())
    });
}

#[test]
fn printed_list_of_returns_continues_after_its_pages_expire() {
    with_unchecked_cluster(ClusterOptions { agents: &[], ..ClusterOptions::default() }, async |cluster| {
        let (_agent, mut workers) = join_two_pools(&cluster.client, 500).await?;
        let mut agents = Vec::new();
        for pool in ["a", "b"] {
            let more: Vec<_> = (0..600).map(|number| format!("pools/{pool}/workers/more-{number}")).collect();
            agents.push(FakeAgent::join(&cluster.client, &format!("agent-of-{pool}"), &more).await?);
            workers.extend(more);
        }

        // The first page does not fit into the pipe, so the command cannot ask for the third before we read on.
        let terminal = Terminal::of(cluster)?;
        let mut command = terminal.begin(&["returns", "list", "-o", "json"])?;
        let first = command.stdout.as_mut().context("the output is piped")?.read_u8().await?;
        for replica in 0..cluster.replicas.len() {
            let mut replica = connect(cluster, replica).await?;
            for _ in 0..MAX_OPEN_LISTINGS {
                let request = v1::ListWorkersRequest { worker_id: "w-1".into(), page_size: 1, ..Default::default() };
                replica.list_workers(request).await?;
            }
        }

        let output = terminal.end(command).await?;
        ensure!(output.status == 0, "{}", output.err);
        let list: serde_json::Value = serde_json::from_str(&format!("{}{}", char::from(first), output.out))?;
        let returns = list["returns"].as_array().context("a list of returns")?;
        let mut listed: Vec<_> = returns.iter().filter_map(|ret| ret["worker"].as_str()).collect();
        listed.sort_unstable();
        workers.sort_unstable();
        ensure!(listed == workers, "{} returns of {} workers", listed.len(), workers.len());
        Ok(())
    });
}

/// Checks that returns can be listed even if the requested page would exceed gRPC's default message size limit.
async fn check_large_page(cluster: &Cluster) -> Result<()> {
    let pool = "pools/wordy";
    let spec = Some(pool_spec());
    cluster.client.write(v1::CreatePoolRequest { pool_id: "wordy".into(), spec, ..Default::default() }).await?;
    let workers: Vec<_> = (0..LARGE_RETURN_COUNT).map(|number| format!("{pool}/workers/w-{number}")).collect();
    let fake_agent = FakeAgent::join(&cluster.client, "wordy-agent-1", &workers).await?;
    for worker in &workers {
        let mut report = fake_agent.report(worker).await?;
        let probe = |number| v1::ProbeResult {
            name: format!("probe-{number}"),
            passed: true,
            outcome: v1::probe_result::Outcome::Passed.into(),
            detail: "word ".repeat(200),
            ..Default::default()
        };
        report.receipt.as_mut().context("a receipt")?.probes = (0..64).map(probe).collect();
        let answer = cluster.client.request(report).await?;
        ensure!(answer.accepted, "{answer:?}");
    }
    let request = v1::ListReturnsRequest { parent: pool.into(), page_size: 1_000, ..Default::default() };
    let listed = cluster.client.list(request).await?.returns;
    let receipts = listed.iter().filter_map(|ret| ret.receipt.as_ref());
    let bytes: usize = receipts.flat_map(|receipt| &receipt.probes).map(|probe| probe.detail.len()).sum();
    ensure!(bytes > 4 << 20, "{bytes} bytes are too few to exceed the message limit");
    let mut names: Vec<_> = listed.iter().map(|ret| ret.worker.clone()).collect();
    names.sort_unstable();
    names.dedup();
    ensure!(
        (names.len(), listed.len()) == (LARGE_RETURN_COUNT, LARGE_RETURN_COUNT),
        "{} returns of {} workers",
        listed.len(),
        names.len()
    );
    Ok(())
}

/// Checks that a restarted replica rejects old page tokens, and serves the same past events as before.
async fn check_after_restart(cluster: &mut Cluster, replica: usize, token: &str) -> Result<()> {
    let known = cluster.events().await?;
    cluster.replicas[replica].kill()?;
    cluster.replicas[replica].start("")?;
    let again = Client::new([cluster.endpoint(replica)])?;
    until("the replica to serve", limits::WAIT, async || {
        again.request(v1::ListPoolsRequest::default()).await?;
        Ok(Some(()))
    })
    .await?;
    let late = page(&mut connect(cluster, replica).await?, token).await;
    ensure!(late.as_ref().err().is_some_and(|reason| reason == "PAGE_EXPIRED"), "{late:?}");

    let last = known.last().context("something happened")?.revision;
    let endpoint = Endpoint::from_shared(format!("http://{}", cluster.endpoint(replica)))?;
    // On a busy machine, a restarted replica may lose its leader again and end the stream, so retry.
    let found = until("the events of the restarted replica", limits::WAIT, async || {
        let mut events = EventServiceClient::new(endpoint.connect().await?);
        let request = v1::WatchEventsRequest { start_revision: 1, no_follow: true, ..Default::default() };
        let mut stream = events.watch_events(request).await?.into_inner();
        let mut found = Vec::new();
        while let Some(part) = stream.message().await? {
            found.extend(part.events.into_iter().filter(|event| event.revision <= last));
        }
        Ok(Some(found))
    })
    .await?;
    ensure!(found == known, "{} events were sent before, {} by the restarted replica", known.len(), found.len());
    Ok(())
}

#[test]
fn stale_reads_of_a_jobs_place_see_the_revision_that_they_ask_for() {
    with_cluster(ClusterOptions { agents: &[1], ..ClusterOptions::default() }, async |cluster| {
        let terminal = Terminal::of(cluster)?;
        let key = cluster.acquire().await?;
        let replica = Client::fixed([cluster.endpoint(0)])?;
        let request = |job: &str, read| v1::ListWaitersRequest {
            pool: "pools/default".into(),
            job_id: job.into(),
            read,
            ..Default::default()
        };
        let mut jobs = Vec::new();
        for (ahead, job) in (0..).zip(["first", "second"]) {
            jobs.push(terminal.begin(&["run", "--job", job, "--wait", "2m", "--", "true"])?);
            let min_revision = until("the job to wait", limits::WAIT, async || {
                let response = cluster.client.request(request(job, None)).await?;
                Ok(response.header.filter(|_| !response.waiters.is_empty()).map(|header| header.revision))
            })
            .await?;
            let stale = v1::ReadOptions { consistency: v1::Consistency::Stale.into(), min_revision };
            let waiters = replica.request(request(job, Some(stale))).await?.waiters;
            ensure!(matches!(&waiters[..], [waiter] if waiter.job_id == job && waiter.ahead == ahead), "{waiters:?}");
        }
        cluster.begin_return(&key).await?;
        for job in jobs {
            let output = terminal.end(job).await?;
            ensure!(output.status == 0, "{output:?}");
        }
        Ok(())
    });
}
