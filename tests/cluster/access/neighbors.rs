//! Tests that an account that leaks or floods reaches a limit of its own, while other accounts are still served.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use remuda_client::{Acquire, CallOptions, Client};
use remuda_wire::v1;
use remuda_wire::v1::event_service_client::EventServiceClient;
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

use super::{account, client_of_new_account, renewal_of_unknown_lease, require_accounts};
use crate::fixture::cli::Terminal;
use crate::fixture::cluster::{Cluster, ClusterOptions, limits, until, with_unchecked_cluster};
use crate::fixture::fake_agent::FakeAgent;
use crate::fixture::metrics::counter;

/// The first replica's limit on open files in the tests of connections. A quarter of them are for clients.
const OPEN_FILES: u64 = 320;

fn limit_open_files(cluster: &Cluster) -> Result<()> {
    let pid = Pid::from_raw(cluster.replicas[0].pid().context("the replica has exited")?.try_into()?);
    prlimit(pid, Resource::Nofile, Rlimit { current: Some(OPEN_FILES), ..getrlimit(Resource::Nofile) })?;
    Ok(())
}

/// Returns how often the first replica has enforced a limit.
fn refusals(cluster: &Cluster, limit: &str) -> Result<f64> {
    counter(cluster, 0, &format!("remuda_limit_refusals_total{{limit={limit:?}}}"))
}

#[test]
fn leaked_selectors_leave_room_for_another_team() {
    with_unchecked_cluster(ClusterOptions { agents: &[], ..ClusterOptions::default() }, async |cluster| {
        let token = account(&cluster.client, "noisy", v1::Role::Client, &["*"]).await?;
        let noisy = Client::builder([cluster.endpoint(0)]).fixed().token(token.clone()).build()?;
        let quiet = client_of_new_account(cluster, "quiet", v1::Role::Client, &["*"]).await?;

        let acquire = Acquire::new("pools/default", "job".parse()?).wait(10 * limits::WAIT);
        let mut waiting = JoinSet::new();

        // The selectors leak gradually. On a busy machine, some calls of a single burst would time out.
        let leaks = (0..1_000).step_by(50).map(|first| (&noisy, first..first + 50));
        for (client, builds) in leaks.chain([(&quiet, 1_000..1_001)]) {
            for build in builds.clone() {
                let (client, acquire) = (client.clone(), acquire.clone().selector(format!("build={build}")));
                waiting.spawn(async move { client.acquire(&acquire).await.map(drop) });
            }
            until(&format!("{} waiters", builds.end), limits::WAIT, async || {
                ensure!(waiting.try_join_next().inspect(|ended| eprintln!("{ended:?}")).is_none(), "an acquire ended");
                let request = v1::GetPoolRequest { name: "pools/default".into(), read: None };
                Ok(cluster.client.request(request).await?.pool.filter(|pool| pool.waiting == builds.end))
            })
            .await?;
        }

        let error = noisy.acquire(&acquire.wait(Duration::from_millis(500))).await.err();
        ensure!(error.as_ref().is_some_and(|error| error.is("QUEUE_FULL")), "{error:?}");
        ensure!(refusals(cluster, "queue_full")? >= 1.0);

        let file = cluster.directory().join("noisy.token").display().to_string();
        std::fs::write(&file, token.text())?;
        let args = ["--token-file", &file, "acquire", "--pool", "default", "--wait", "500ms"];
        let stderr = Terminal::of(cluster)?.fails(5, "QUEUE_FULL", &args).await?;
        ensure!(stderr.contains("its limit is 1000 distinct selectors; trying again"), "{stderr}");
        Ok(())
    });
}

#[test]
fn renewals_of_missing_leases_stay_out_of_the_log() {
    with_unchecked_cluster(ClusterOptions::default(), async |cluster| {
        let noisy = client_of_new_account(cluster, "noisy", v1::Role::Client, &["*"]).await?;
        let key = cluster.acquire().await?;
        let held = v1::Renewal {
            worker: key.worker.to_string(),
            epoch: key.epoch,
            secret: key.secret.bytes().into(),
            ttl: None,
        };
        let renewals = vec![
            v1::Renewal { worker: "pools/default/workers/none".into(), ..held.clone() },
            v1::Renewal { epoch: 1, ..held.clone() },
            held.clone(),
            v1::Renewal { secret: vec![1; 32], ..held },
        ];

        // So few missing leases go through the log, which gives the results to compare with.
        let describe = |result: &v1::RenewalResult| (result.refused.clone(), result.detail.clone());
        let logged = noisy.request(v1::RenewLeasesRequest { renewals: renewals.clone() }).await?.results;
        ensure!(logged.iter().map(|result| result.refused.is_empty()).eq([false, false, true, false]), "{logged:?}");

        let before = counter(cluster, 0, "remuda_renewals_total")?;
        let renewals = renewals.into_iter().cycle().take(400).collect();
        let results = noisy.request(v1::RenewLeasesRequest { renewals }).await?.results;
        ensure!(results.iter().map(describe).eq(logged.iter().map(describe).cycle().take(400)), "{results:?}");

        let proposed = counter(cluster, 0, "remuda_renewals_total")? - before;
        ensure!(proposed == 100.0, "{proposed} renewals were proposed");
        Ok(())
    });
}

#[test]
fn large_requests_beyond_the_quota_are_refused_at_once() {
    with_unchecked_cluster(ClusterOptions { agents: &[], ..ClusterOptions::default() }, async |cluster| {
        let noisy = client_of_new_account(cluster, "noisy", v1::Role::Client, &["*"]).await?;
        let quiet = client_of_new_account(cluster, "quiet", v1::Role::Client, &["*"]).await?;

        // These reads stay in flight, because they wait for a revision that never comes. Ten fit into the quota.
        let large = v1::ListWaitersRequest { job_id: "x".repeat(3 << 20), ..Default::default() };
        let read = Some(v1::ReadOptions { min_revision: 1 << 60, ..Default::default() });
        let mut calls = JoinSet::new();
        for _ in 0..11 {
            let (noisy, request) = (noisy.clone(), v1::ListWaitersRequest { read, ..large.clone() });
            calls.spawn(async move { noisy.request_with(CallOptions::once(limits::WAIT), request).await.err() });
        }

        let error = calls.join_next().await.context("no call was made")??.context("a read succeeded")?;
        ensure!(error.is("TOO_MANY_CALLS") && error.fact("quota") == Some("request_bytes"), "{error:?}");
        ensure!(refusals(cluster, "request_bytes")? == 1.0);

        quiet.request_with(CallOptions::once(limits::WAIT), large).await?;
        noisy.request_with(CallOptions::once(limits::WAIT), renewal_of_unknown_lease()).await?;
        Ok(())
    });
}

/// Returns the resident memory of the first replica, in megabytes.
fn resident_megabytes(cluster: &Cluster) -> Result<u64> {
    let pid = cluster.replicas[0].pid().context("the replica has exited")?;
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let kilobytes = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.strip_suffix("kB"));
    Ok(kilobytes.context("the status has no RssAnon")?.trim().parse::<u64>()? / 1_000)
}

async fn watch(
    channel: &Channel,
    token: &str,
    request: v1::WatchEventsRequest,
) -> Result<Streaming<v1::WatchEventsResponse>> {
    let mut request = tonic::Request::new(request);
    request.metadata_mut().insert("authorization", format!("Bearer {token}").parse()?);
    Ok(EventServiceClient::new(channel.clone()).watch_events(request).await?.into_inner())
}

/// Reads a watch to its end. Returns its events, the names of its initial workers, and the size of its largest
/// message.
async fn read_all(mut stream: Streaming<v1::WatchEventsResponse>) -> Result<(Vec<v1::Event>, Vec<String>, usize)> {
    let mut events = Vec::new();
    let mut workers = Vec::new();
    let mut largest = 0;
    while let Some(message) = tokio::time::timeout(limits::WAIT, stream.message()).await?? {
        largest = largest.max(prost::Message::encoded_len(&message));
        ensure!(!message.more || message.resume_token.is_empty(), "a part of a revision has a resume token");
        events.extend(message.events);
        workers.extend(message.initial.into_iter().map(|worker| worker.name));
    }
    Ok((events, workers, largest))
}

#[test]
fn unread_watches_take_bounded_memory_and_others_miss_nothing() {
    with_unchecked_cluster(ClusterOptions { agents: &[], ..ClusterOptions::default() }, async |cluster| {
        let noisy = account(&cluster.client, "noisy", v1::Role::Viewer, &["*"]).await?.text();
        let quiet = account(&cluster.client, "quiet", v1::Role::Viewer, &["*"]).await?.text();

        // The events of this one revision take about 200 kB.
        let worker =
            |number| v1::SessionWorker { name: format!("pools/default/workers/w-{number:060}"), ..Default::default() };
        let open = v1::OpenSessionRequest {
            lease_only: true,
            workers: (0..1_000).map(worker).collect(),
            ..Default::default()
        };
        let _agent = FakeAgent::join_as(&cluster.client, "large-agent", open).await?;

        let endpoint = Endpoint::from_shared(format!("http://{}", cluster.endpoint(0)))?;
        let reading = endpoint.connect().await?;
        let stalled = endpoint.initial_stream_window_size(1_024).connect().await?;
        let past = v1::WatchEventsRequest { start_revision: 1, no_follow: true, ..Default::default() };
        let present = v1::WatchEventsRequest { send_initial: true, no_follow: true, ..Default::default() };
        let (events, _, full_size) = read_all(watch(&reading, &noisy, past.clone()).await?).await?;

        let before = resident_megabytes(cluster)?;
        let mut unread = Vec::new();
        for _ in 0..900 {
            unread.push(watch(&stalled, &noisy, past.clone()).await?);
        }
        until("the quota", limits::WAIT, async || Ok(refusals(cluster, "unsent_bytes").ok())).await?;

        let (slowed_events, _, slowed_size) = read_all(watch(&reading, &noisy, past.clone()).await?).await?;
        ensure!(slowed_events.starts_with(&events) && 4 * slowed_size < full_size);
        let (_, slowed_workers, _) = read_all(watch(&reading, &noisy, present.clone()).await?).await?;
        let (_, workers, _) = read_all(watch(&reading, &quiet, present).await?).await?;
        ensure!(workers.len() == 1_000 && slowed_workers == workers);
        ensure!(read_all(watch(&reading, &quiet, past.clone()).await?).await?.2 > full_size / 2);

        let grown = resident_megabytes(cluster)?.saturating_sub(before);
        ensure!(grown < 100, "the unread watches take {grown} MB");

        drop(unread);
        until("the release of the quota", limits::WAIT, async || {
            let (_, _, size) = read_all(watch(&reading, &noisy, past.clone()).await?).await?;
            Ok((size > full_size / 2).then_some(()))
        })
        .await
    });
}

#[test]
fn abandoned_lists_do_not_end_those_of_another_account() {
    with_unchecked_cluster(ClusterOptions::default(), async |cluster| {
        let noisy = client_of_new_account(cluster, "noisy", v1::Role::Viewer, &["*"]).await?;
        let quiet = client_of_new_account(cluster, "quiet", v1::Role::Viewer, &["*"]).await?;
        let page = |page_token| v1::ListWorkersRequest { page_size: 1, page_token, ..Default::default() };

        let quiet_token = quiet.request(page(String::new())).await?.next_page_token;
        let noisy_token = noisy.request(page(String::new())).await?.next_page_token;

        // An account's lists take turns, so the last of a single burst could time out.
        for _ in 0..26 {
            futures_util::future::try_join_all((0..10).map(|_| noisy.request(page(String::new())))).await?;
        }

        ensure!(noisy.request(page(noisy_token)).await.is_err_and(|error| error.is("PAGE_EXPIRED")));
        ensure!(quiet.request(page(quiet_token)).await?.workers[0].name.ends_with("w-2"));
        Ok(())
    });
}

#[test]
fn leaked_client_connections_leave_room_for_another_account() {
    with_unchecked_cluster(ClusterOptions { agents: &[1], ..ClusterOptions::default() }, async |cluster| {
        let admin = account(&cluster.client, "admin", v1::Role::Admin, &["*"]).await?;
        require_accounts(cluster, admin).await?;
        cluster.wait_for_readiness(0, 200).await?;
        let noisy = account(&cluster.client, "noisy", v1::Role::Client, &["*"]).await?;
        limit_open_files(cluster)?;

        // These are plain channels, because the client library closes its idle connections.
        let mut leaked = Vec::new();
        let mut last = None;
        for _ in 0..OPEN_FILES / 2 {
            let channel =
                tonic::transport::Endpoint::new(format!("http://{}", cluster.ports.client(1)))?.connect_lazy();
            let method = "remuda.v1.AccessService/WhoAmI";
            last = crate::invalid_input::call(&channel, method, Some(&noisy), Vec::new(), limits::WAIT).await.err();
            leaked.push(channel);
        }
        ensure!(last.as_ref().is_some_and(|status| status.message().contains("limit of 60 connections")), "{last:?}");

        let quiet = client_of_new_account(cluster, "quiet", v1::Role::Client, &["*"]).await?;
        quiet.request(v1::ListPoolsRequest::default()).await?;
        let noisy = Client::builder([cluster.endpoint(0)]).fixed().token(noisy).build()?;
        noisy.request(renewal_of_unknown_lease()).await.context("the account cannot renew its leases")?;
        Ok(())
    });
}

#[test]
fn idle_admin_and_peer_connections_do_not_exhaust_the_open_files() {
    with_unchecked_cluster(ClusterOptions { agents: &[], ..ClusterOptions::default() }, async |cluster| {
        limit_open_files(cluster)?;

        for (limit, address, greeting) in [
            ("admin_connections", cluster.ports.admin(1), "GET /livez HTTP/1.1\r\nHost: replica\r\n\r\n"),
            ("peer_connections", cluster.ports.peer(1), ""),
        ] {
            let mut idle = Vec::new();
            for _ in 0..OPEN_FILES {
                let mut connection = TcpStream::connect(&address).await?;
                connection.write_all(greeting.as_bytes()).await?;
                idle.push(connection);
            }

            // Each port keeps 64 connections.
            until("the idle connections to be closed", limits::WAIT, async || {
                Ok((refusals(cluster, limit)? >= (OPEN_FILES - 64) as f64).then_some(()))
            })
            .await?;
            Client::fixed([cluster.endpoint(0)])?.request(v1::ListPoolsRequest::default()).await?;
        }
        Ok(())
    });
}
