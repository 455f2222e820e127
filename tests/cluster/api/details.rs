//! Tests the details that the API reports about workers and pools: cleaning runs, leases, statistics and response
//! headers.
//!
//! The test acts as the worker's agent, so it knows the correct values. State transitions are covered by the registry's
//! scripts.

use std::collections::HashMap;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, bail, ensure};
use remuda_client::{CallOptions, Client, Secret, WatchItem, WatchOptions};
use remuda_wire::v1::agent_service_client::AgentServiceClient;
use remuda_wire::v1::event_service_client::EventServiceClient;
use remuda_wire::v1::{self, worker::State};

use crate::failover::stopped_leader::direct_channel;
use crate::fixture::cluster::{Cluster, ClusterOptions, REPLICAS, limits, until, with_cluster};
use crate::fixture::fake_agent::{FakeAgent, pool_spec, wait_for_state, worker};
use crate::fixture::listings;

const POOL: &str = "pools/shown";
const WORKER: &str = "pools/shown/workers/v-1";
/// The TTL of every lease in this test, in milliseconds.
const TTL_MS: u64 = 60_000;

#[test]
fn api_reports_accurate_worker_and_pool_details() {
    with_cluster(ClusterOptions { agents: &[1], ..ClusterOptions::default() }, async |cluster| {
        let client = cluster.client.clone();
        let mut spec = pool_spec();
        spec.cleaning.as_mut().context("its steps")?.folders.push("/srv/shown".into());
        spec.priority_max = 9;
        spec.cache_bytes = 5 << 20;
        let disk_free_bytes = Some(7);
        let disk_free_permille = Some(8);
        let inodes_free_permille = Some(9);
        spec.health = Some(v1::HealthSettings {
            disk_free_bytes,
            disk_free_permille,
            inodes_free_permille,
            ..Default::default()
        });
        let create = v1::CreatePoolRequest { pool_id: "shown".into(), spec: Some(spec), ..Default::default() };
        let made = client.write(create).await?.pool.context("a pool")?;
        ensure!(made == pool(&client).await?, "the pool differs from the one that was created: {made:?}");
        let own = v1::SessionWorker {
            name: WORKER.into(),
            labels: HashMap::from([("rack".into(), "7".into())]),
            annotations: HashMap::from([("serial".into(), "R58".into())]),
            ..Default::default()
        };
        let mut fake_agent = FakeAgent::join_with(&client, "puppet-shown", vec![own]).await?;
        fake_agent.steps = &["stop", "outside-processes", "temp"];
        check_session_responses(&fake_agent).await?;
        check_first_cleaning_run(cluster, &fake_agent).await?;
        fake_agent.clean(WORKER).await?;
        let first = check_lease_details(cluster, &fake_agent).await?;
        let second = check_queued_acquire(cluster, &fake_agent, first).await?;
        check_failed_return(cluster, &fake_agent, second).await?;
        check_watch_filters(cluster).await?;
        listings::check_event_pages(cluster, POOL).await?;
        check_probe_suspension(cluster, &fake_agent).await?;
        check_response_headers(cluster).await
    });
}

/// Converts a protobuf duration. Fails if it is unset.
fn time(duration: Option<prost_types::Duration>) -> Result<Duration> {
    Ok(Duration::try_from(duration.context("a duration")?)?)
}

async fn pool(client: &Client) -> Result<v1::Pool> {
    client.request(v1::GetPoolRequest { name: POOL.into(), read: None }).await?.pool.context("a pool")
}

async fn lease(client: &Client) -> Result<v1::Lease> {
    client.request(v1::GetLeaseRequest { worker: WORKER.into(), read: None }).await?.lease.context("a lease")
}

/// Returns the first event in the test pool that has the given kind and satisfies the predicate.
async fn event(cluster: &Cluster, kind: &str, wanted: impl Fn(&v1::Event) -> bool) -> Result<v1::Event> {
    let mut events = cluster.events().await?.into_iter();
    let found = events.find(|event| event.kind == kind && event.pool == POOL && wanted(event));
    found.with_context(|| format!("there is no such {kind}"))
}

/// Checks the responses to `OpenSession` and `Heartbeat`.
async fn check_session_responses(fake_agent: &FakeAgent) -> Result<()> {
    // Repeating the same request must not open another session.
    let opened = fake_agent.client().request(fake_agent.session_request().clone()).await?;
    ensure!(opened.session == fake_agent.session && opened.workers.len() == 1, "{opened:?}");
    ensure!(opened.workers[0].name == WORKER && opened.workers[0].refused.is_empty(), "{opened:?}");
    let agent_id = fake_agent.session_request().agent_id.clone();
    let session = fake_agent.session;
    let began = Instant::now();
    let beat = fake_agent.client().request(v1::HeartbeatRequest { agent_id, session, ..Default::default() }).await?;
    ensure!(time(beat.held)? <= began.elapsed(), "{beat:?}");
    let wall = SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis();
    ensure!(wall.abs_diff(beat.leader_wall_ms.into()) < 60_000, "the leader's clock is far from {wall}: {beat:?}");
    for interval in [opened.heartbeat_interval, beat.heartbeat_interval] {
        let interval = time(interval)?;
        ensure!(!interval.is_zero() && interval < limits::WAIT, "unexpected heartbeat interval {interval:?}");
    }
    Ok(())
}

/// Returns the fake agent's only assignment, from the first message of a watch at `min_revision` or later.
pub(crate) async fn assignment(cluster: &Cluster, fake_agent: &FakeAgent, min_revision: u64) -> Result<v1::Assignment> {
    let agent_id = fake_agent.session_request().agent_id.clone();
    let session = fake_agent.session;
    let request = v1::WatchAssignmentsRequest { agent_id, session, min_revision, adaptive_progress: true };
    until("the assignments", limits::WAIT, async || {
        let channel = direct_channel(cluster, 0)?;
        let mut watch = AgentServiceClient::new(channel).watch_assignments(request.clone()).await?.into_inner();
        let mut first = watch.message().await?.context("a first message")?;
        ensure!(first.whole && !first.more && first.assignments.len() == 1, "{first:?}");
        ensure!(first.progress_interval == Duration::from_secs(1).try_into().ok(), "{first:?}");
        Ok(first.assignments.pop())
    })
    .await
}

/// Checks the first cleaning run, as clients and the agent see it, up to the point where it has started.
async fn check_first_cleaning_run(cluster: &Cluster, fake_agent: &FakeAgent) -> Result<()> {
    let client = fake_agent.client();
    let shown = worker(client, WORKER).await?;
    let run = shown.run.clone().context("an open run")?;
    ensure!((run.attempt, run.phase.as_str()) == (1, "WAITING"), "{run:?}");
    ensure!(run.not_before_ms == shown.since_log_ms && run.deadline_ms > run.not_before_ms, "{shown:?}");
    let began = event(cluster, "WORKER_REGISTERED", |event| event.run == run.run).await?;
    ensure!(began.cause == run.cause && began.log_time_ms == shown.since_log_ms, "{began:?} {shown:?}");
    ensure!(began.at == shown.since && began.at == shown.registered_at, "{began:?} {shown:?}");

    let given = assignment(cluster, fake_agent, shown.revision).await?;
    ensure!((given.state(), given.token) == (State::Cleaning, run.run), "{given:?}");
    let mine = given.run.context("a run")?;
    let told = (mine.run, mine.attempt, &mine.cause, &mine.phase, mine.epoch);
    ensure!(told == (run.run, 1, &run.cause, &run.phase, 0), "{mine:?}");
    ensure!(time(mine.begin_after)?.is_zero(), "{mine:?}");
    let plan = mine.plan.context("a plan")?;
    let pool = pool(client).await?;
    ensure!(pool.workers == Some(v1::WorkerCounts { cleaning: 1, ..Default::default() }), "{pool:?}");
    let spec = pool.spec.context("settings")?;
    let cleaning = spec.cleaning.context("of cleaning")?;
    let health = spec.health.context("of health")?;
    let expected = v1::CleaningPlan {
        wait_for_processes: true,
        starts_after_processes: false,
        lease_start_wall_ms: 0,
        isolation: Some(v1::JobIsolation { enforced: true, ..Default::default() }),
        version: 1,
        generation: pool.generation,
        steps: cleaning.steps,
        stop_grace: spec.lease.and_then(|lease| lease.stop_grace),
        folders: cleaning.folders,
        probes: health.probes,
        timeout: cleaning.timeout,
        check_timeout: health.check_timeout,
        honor_probe_periods: false,
        report_progress_at_once: false,
        cache_bytes: 5 << 20,
        disk_free_bytes: 7,
        disk_free_permille: 8,
        inodes_free_permille: 9,
        root: None,
    };
    ensure!(plan == expected, "{plan:?}\nis not {expected:?}");

    let phase = v1::run_progress::Phase::Started.into();
    let progress = vec![v1::RunProgress { worker: WORKER.into(), run: run.run, phase }];
    let agent_id = fake_agent.session_request().agent_id.clone();
    let session = fake_agent.session;
    client.request(v1::HeartbeatRequest { agent_id, session, progress, ..Default::default() }).await?;
    until("the run to have started", limits::WAIT, async || {
        let run = worker(client, WORKER).await?.run.context("an open run")?;
        Ok((run.phase == "STARTED").then_some(()))
    })
    .await
}

/// The details needed to return a lease.
struct HeldLease {
    epoch: u64,
    job: &'static str,
    secret: Secret,
}

impl HeldLease {
    /// Returns the worker, and yields the name of the return.
    async fn end(self, client: &Client) -> Result<String> {
        let request = v1::ReturnWorkerRequest {
            worker: WORKER.into(),
            job_id: self.job.into(),
            epoch: self.epoch,
            secret: self.secret.bytes().to_vec(),
            ..Default::default()
        };
        Ok(client.write(request).await?.return_name)
    }
}

/// Returns the job labels used by the acquires in this test.
pub(crate) fn job_labels() -> HashMap<String, String> {
    HashMap::from([("team".into(), "a".into()), ("job-key".into(), "shop".into())])
}

fn acquire(job: &str, secret: &Secret) -> v1::AcquireWorkerRequest {
    v1::AcquireWorkerRequest {
        pool: POOL.into(),
        job_id: job.into(),
        job_labels: job_labels(),
        secret_sha256: secret.sha256(),
        ttl: Some(prost_types::Duration { seconds: 60, nanos: 0 }),
        holder: "tester".into(),
        ..Default::default()
    }
}

/// Acquires the worker, and checks the lease as its holder, other clients and the agent see it.
async fn check_lease_details(cluster: &Cluster, fake_agent: &FakeAgent) -> Result<HeldLease> {
    let client = fake_agent.client();
    let secret = Secret::random();
    let answer = client.write(acquire("first", &secret)).await?;
    let told = answer.lease.context("a lease")?;
    ensure!(!answer.waited && !told.unclaimed && answer.leases.is_empty(), "{told:?}");
    let own = &fake_agent.session_request().workers[0];
    ensure!(told.worker_labels == own.labels && told.worker_annotations == own.annotations, "{told:?}");
    let granted = event(cluster, "WORKER_LEASED", |event| event.epoch == told.epoch).await?;
    ensure!((granted.revision, granted.log_time_ms + TTL_MS) == (told.granted_revision, told.deadline_ms), "{told:?}");

    let shown = lease(client).await?;
    let expected = v1::Lease {
        worker: WORKER.into(),
        epoch: told.epoch,
        job_id: "first".into(),
        job_labels: job_labels(),
        deadline_ms: told.deadline_ms,
        granted_revision: told.granted_revision,
        execution_endpoint: fake_agent.session_request().execution_endpoint.clone(),
        granted_at: granted.at,
        holder: "tester".into(),
        worker_labels: own.labels.clone(),
        worker_annotations: own.annotations.clone(),
        remaining: shown.remaining,
        renew_after: shown.renew_after,
        ..Default::default()
    };
    ensure!(shown == expected, "{shown:?}\nis not {expected:?}");
    let left = time(shown.remaining)?;
    ensure!(left <= Duration::from_millis(TTL_MS) && time(shown.renew_after)? <= left / 2, "{shown:?}");
    until("time to pass", limits::WAIT, async || Ok((time(lease(client).await?.remaining)? < left).then_some(())))
        .await?;

    let given = assignment(cluster, fake_agent, told.granted_revision).await?;
    let mine = given.lease.context("a lease")?;
    ensure!((mine.epoch, mine.job_id.as_str(), mine.interrupted) == (told.epoch, "first", false), "{mine:?}");
    ensure!(mine.secret_sha256 == secret.sha256() && mine.folders == ["/srv/shown"], "{mine:?}");
    ensure!(mine.cache == "a/shop", "{mine:?}");
    let settings = pool(client).await?.spec.and_then(|spec| spec.lease).context("settings")?;
    ensure!(mine.stop_grace == settings.stop_grace, "{mine:?} {settings:?}");
    Ok(HeldLease { epoch: told.epoch, job: "first", secret })
}

/// Queues an acquire behind the lease `first`. Checks that it is counted as waiting, and that its lease has its full
/// time to live without a renewal.
async fn check_queued_acquire(cluster: &Cluster, fake_agent: &FakeAgent, first: HeldLease) -> Result<HeldLease> {
    let client = fake_agent.client();
    let secret = Secret::random();
    let now = client.request(v1::GetTimeRequest {}).await?.header.context("a header")?.log_time_ms;
    // Use an explicit request ID, so that the outcome can be looked up. Attempt zero counts as a retry, so the request
    // can be resent unchanged.
    let id = "shown-1";
    let options =
        v1::RequestOptions { request_id: id.into(), not_after_ms: now + TTL_MS, attempt: 0, answered_below: 0 };
    let wait = Some(prost_types::Duration { seconds: 30, nanos: 0 });
    let request = v1::AcquireWorkerRequest { wait, request: Some(options), ..acquire("second", &secret) };
    let timeout = CallOptions::waiting(limits::WAIT);
    let waiting = tokio::spawn({
        let client = client.clone();
        async move { client.request_with(timeout, request).await }
    });
    until("the acquire to wait", limits::WAIT, async || {
        let stats = client.request(v1::GetPoolStatsRequest { name: POOL.into(), ..Default::default() }).await?.stats;
        Ok((pool(client).await?.waiting == 1 && stats.is_some_and(|stats| stats.waiting == 1)).then_some(()))
    })
    .await?;
    listings::check_waiter_list(cluster, (POOL, WORKER), Duration::from_secs(30)).await?;
    let epoch = first.epoch;
    let name = first.end(client).await?;
    let cleaned =
        assignment(cluster, fake_agent, worker(client, WORKER).await?.revision).await?.run.context("a run")?;
    ensure!((cleaned.epoch, cleaned.job_id.as_str()) == (epoch, "first"), "{cleaned:?}");
    let returned = tokio::spawn({
        let client = client.clone();
        let timeout = CallOptions::waiting(limits::WAIT);
        async move { client.request_with(timeout, v1::GetReturnRequest { name, wait, read: None }).await }
    });
    fake_agent.clean(WORKER).await?;
    let returned = returned.await??.answer.ret.context("the return")?;
    ensure!(
        returned.result() == v1::r#return::Result::Accepted,
        "GetReturn did not wait for the return to be accepted: {returned:?}"
    );
    let answer = waiting.await??.answer;
    let told = answer.lease.context("a lease")?;
    ensure!(answer.waited && !told.unclaimed && time(told.remaining)? > Duration::from_millis(TTL_MS) / 2, "{told:?}");
    let recorded = client.request(v1::GetRequestOutcomeRequest { request_id: id.into(), read: None }).await?;
    let found = (recorded.kind.as_str(), recorded.refused.as_str(), recorded.worker.as_str(), recorded.token);
    ensure!(found == ("ACQUIRE", "", WORKER, told.epoch), "{recorded:?}");
    ensure!(recorded.revision == told.granted_revision, "{recorded:?}");

    let held = HeldLease { epoch: told.epoch, job: "second", secret };
    let worker = WORKER.to_owned();
    let secret = held.secret.bytes().to_vec();
    let longer = Duration::from_millis(TTL_MS) * 2;
    let renewals = vec![v1::Renewal { worker, epoch: held.epoch, secret, ttl: Some(longer.try_into()?) }];
    let renewed = client.request(v1::RenewLeasesRequest { renewals }).await?.results.pop().context("a result")?;
    ensure!((renewed.worker.as_str(), renewed.epoch) == (WORKER, held.epoch), "{renewed:?}");
    ensure!(renewed.refused.is_empty() && !renewed.agent_silent && !renewed.interrupted, "{renewed:?}");
    let granted = time(renewed.granted)?;
    let again = time(renewed.renew_after)?;
    ensure!(granted > longer / 2 && granted <= longer, "{renewed:?}");
    ensure!(!again.is_zero() && again <= granted / 2, "{renewed:?}");
    let acquire_request_id = id.into();
    let acquire_not_after_ms = now + TTL_MS;
    let cancel = v1::CancelAcquireRequest { acquire_request_id, acquire_not_after_ms, request: None };
    ensure!(client.write(cancel).await?.met == "HELD", "a lease that was renewed was cancelled");
    Ok(held)
}

/// Returns the worker with a failing health check, and checks its Maintenance details and the pool's statistics.
async fn check_failed_return(cluster: &Cluster, fake_agent: &FakeAgent, held: HeldLease) -> Result<()> {
    let client = fake_agent.client();
    held.end(client).await?;
    let mut report = fake_agent.report(WORKER).await?;
    let measures = report.receipt.as_mut().and_then(|receipt| receipt.measures.as_mut()).context("measures")?;
    measures.disk_free_bytes = 0;
    let answer = client.request(report).await?;
    let in_maintenance = wait_for_state(client, WORKER, State::Maintenance).await?;
    let why = in_maintenance.maintenance.context("a reason")?;
    ensure!(!answer.accepted && answer.reason == why.reason, "{answer:?} {why:?}");
    // The default retry delay is one minute.
    ensure!(why.retry_at_ms == in_maintenance.since_log_ms + 60_000, "{why:?}");
    ensure!(in_maintenance.recovering == ["disk_free_bytes"], "{:?}", in_maintenance.recovering);

    let stats = client.request(v1::GetPoolStatsRequest { name: POOL.into(), ..Default::default() }).await?.stats;
    let stats = stats.context("counters")?;
    let times =
        [stats.return_p50, stats.return_p99, stats.return_max].map(time).into_iter().collect::<Result<Vec<_>>>()?;
    let ended = cluster.events().await?.into_iter().filter(|event| event.kind == "RETURN_ENDED");
    let took = ended.filter(|event| event.pool == POOL && event.epoch > 0).map(|event| time(event.elapsed));
    let longest = took.collect::<Result<Vec<_>>>()?.into_iter().max();
    ensure!(times.is_sorted() && Some(times[2]) == longest, "{times:?}, and {longest:?}");
    let expected = v1::PoolStats {
        pool: POOL.into(),
        workers: Some(v1::WorkerCounts { maintenance: 1, ..Default::default() }),
        waiting: 0,
        leases: 2,
        leases_reused: 1,
        returns_succeeded: 1,
        returns_failed: 1,
        returns_open: 0,
        health_passed: 1,
        health_failed: 1,
        return_p50: stats.return_p50,
        return_p99: stats.return_p99,
        return_max: stats.return_max,
        return_success_permille: 500,
        health_pass_permille: 500,
        reuse_permille: 500,
        returns_failed_by_reason: HashMap::from([(why.reason, 1)]),
        ..Default::default()
    };
    ensure!(stats == expected, "{stats:?}\nis not {expected:?}");
    ensure!(pool(client).await?.workers == expected.workers, "the pool's worker counts differ");
    Ok(())
}

/// Checks that a watch on a pool or worker gets only the matching events, and starts with the workers if requested.
async fn check_watch_filters(cluster: &Cluster) -> Result<()> {
    let client = &cluster.client;
    let known = cluster.events().await?;
    for parent in [POOL, WORKER] {
        let ours = |event: &v1::Event| {
            // `WAITER_ENDED` names the worker that was granted, but is an event of the pool.
            let named = event.worker == WORKER && event.kind != "WAITER_ENDED";
            event.pool == POOL && (parent == POOL || named)
        };
        let from = remuda_client::WatchStart::Revision(1);
        let mut watch =
            client.watch(WatchOptions { parent: parent.into(), from, no_follow: true, ..Default::default() });
        let mut found = Vec::new();
        while let Some(part) = watch.next().await {
            if let WatchItem::Events { events, .. } = part? {
                found.extend(events);
            }
        }
        let expected: Vec<v1::Event> = cluster.events().await?.into_iter().filter(ours).collect();
        let least = known.iter().filter(|event| ours(event)).count();
        ensure!(found.len() >= least && expected.starts_with(&found), "{parent}: {found:?}\nis not {expected:?}");
    }
    for (state, count) in [(State::Maintenance, 1), (State::Busy, 0)] {
        let request = v1::ListWorkersRequest { parent: POOL.into(), states: vec![state.into()], ..Default::default() };
        ensure!(client.list(request).await?.workers.len() == count, "{state:?}");
    }
    // The worker is idle, so the first message is a bookmark. With the default interval it would take ten seconds.
    let progress_interval = Some(prost_types::Duration { seconds: 0, nanos: 100_000_000 });
    let request = v1::WatchEventsRequest { parent: WORKER.into(), progress_interval, ..Default::default() };
    let began = Instant::now();
    let mut quiet = EventServiceClient::new(direct_channel(cluster, 0)?).watch_events(request).await?.into_inner();
    let message = quiet.message().await?.context("a bookmark")?;
    ensure!(message.bookmark && began.elapsed() < Duration::from_secs(9), "after {:?}: {message:?}", began.elapsed());

    let options = WatchOptions { parent: POOL.into(), from: remuda_client::WatchStart::Workers, ..Default::default() };
    let mut first = client.watch(options).next().await.context("workers")??;
    let mut read = worker(client, WORKER).await?;

    // The time until the retry passes between the two calls, so it is checked separately.
    let WatchItem::Workers { workers, .. } = &mut first else { bail!("the watch started with {first:?}") };
    for shown in workers.iter_mut().chain([&mut read]) {
        let remaining = time(shown.obligations.first_mut().context("the failed check")?.remaining.take())?;
        ensure!(!remaining.is_zero() && remaining <= Duration::from_secs(60), "the retry is due in {remaining:?}");
    }

    let expected = WatchItem::Workers { workers: vec![read], first: true };
    ensure!(first == expected, "{first:?}\nis not {expected:?}");
    Ok(())
}

/// Checks that a probe that fails on every worker is suspended until an operator resumes it.
async fn check_probe_suspension(cluster: &Cluster, fake_agent: &FakeAgent) -> Result<()> {
    let client = fake_agent.client();
    let action = Some(v1::probe::Action::Tcp(v1::TcpProbe { host: String::new(), port: 1 }));
    let probes = vec![v1::Probe { name: "db".into(), action, ..Default::default() }];
    let spec = v1::PoolSpec {
        health: Some(v1::HealthSettings { probes, ..Default::default() }),
        breaker: Some(v1::BreakerSettings {
            suspend_probes: Some(true),
            share_permille: Some(1),
            workers: Some(1),
            ..Default::default()
        }),
        ..Default::default()
    };
    let changed = v1::UpdatePoolRequest {
        pool: Some(v1::Pool { name: POOL.into(), spec: Some(spec), ..Default::default() }),
        update_mask: Some(prost_types::FieldMask { paths: vec!["health.probes".into(), "breaker".into()] }),
        ..Default::default()
    };
    let generation = client.write(changed).await?.pool.context("the pool")?.generation;
    client.write(v1::ResumeWorkerRequest { name: WORKER.into(), ..Default::default() }).await?;
    let began = wait_for_state(client, WORKER, State::Cleaning).await?;

    let mut report = fake_agent.report(WORKER).await?;
    let receipt = report.receipt.as_mut().context("a receipt")?;
    let outcome = v1::probe_result::Outcome::Failed.into();
    let refused = v1::ProbeResult { name: "db".into(), outcome, detail: "nobody answers".into(), ..Default::default() };
    (receipt.generation, receipt.probes) = (generation, vec![refused]);
    ensure!(!client.request(report).await?.accepted, "a worker was accepted whose probe failed");
    let ended = client.request(v1::GetReturnRequest { name: began.last_return, ..Default::default() }).await?.ret;
    ensure!(ended.as_ref().is_some_and(|ended| ended.evidence.contains("nobody answers")), "{ended:?}");

    let noted = event(cluster, "PROBE_SUSPENDED", |_| true).await?;
    let expected = v1::SuspendedProbe { name: "db".into(), since_ms: noted.log_time_ms };
    let found = pool(client).await?.suspended_probes;
    ensure!(found == [expected], "{found:?} {noted:?}");
    client.write(v1::ResumeProbeRequest { pool: POOL.into(), probe: "db".into(), ..Default::default() }).await?;
    ensure!(pool(client).await?.suspended_probes.is_empty(), "the probe is still suspended");
    Ok(())
}

/// Checks that each replica's response header identifies the replica and the leader, and says whether the read may be
/// stale.
async fn check_response_headers(cluster: &Cluster) -> Result<()> {
    until("all replicas to name one leader", limits::WAIT, async || {
        let leading = Client::fixed([cluster.endpoint(cluster.leader(None).await?)])?;
        let status = leading.request(v1::GetClusterStatusRequest {}).await?;
        let leader = status.replicas.iter().find(|replica| replica.id == status.leader_id).context("a leader")?;
        listings::check_replica_details(cluster, &status)?;
        let known = status.header.clone().context("a header")?;
        ensure!(status.version == env!("CARGO_PKG_VERSION") && leader.version == status.version, "{status:?}");
        ensure!(leader.role == "LEADER" && leader.applied > 0 && leader.last_log >= leader.applied, "{status:?}");
        let standing = &status.replicas;
        ensure!(standing.iter().all(|replica| replica.matched > 0), "{standing:?}");
        for replica in standing {
            ensure!(time(replica.last_contact)? < limits::WAIT, "{replica:?}");
        }
        for id in 1..=REPLICAS {
            let replica = Client::fixed([cluster.ports.client(id)])?;
            for consistency in [v1::Consistency::Linearizable, v1::Consistency::Stale] {
                let read = Some(v1::ReadOptions { consistency: consistency.into(), min_revision: 0 });
                let answer = replica.request(v1::GetWorkerRequest { name: WORKER.into(), read }).await?;
                let header = answer.header.context("a header")?;
                ensure!((header.served_by, &header.cluster_id) == (id.into(), &known.cluster_id), "{header:?}");
                let leads = (&header.leader_endpoint, header.leader_term, header.term);
                ensure!(leads == (&leader.client_endpoint, known.leader_term, known.term), "{header:?} {leader:?}");
                ensure!(header.stale == (consistency == v1::Consistency::Stale), "{header:?}");
            }
        }
        Ok(Some(()))
    })
    .await
}
