//! Tests a complete agent: startup, the services that it exposes, and shutdown.

use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt as _;
use remuda_wire::agent::v1::{ExecuteRequest, GetExecutionRequest, LeaseProof};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use super::*;
use crate::fake::{HostAgent, Rig, eventually};
use crate::host::fixtures::launcher;

const W1: &str = "pools/ci/workers/w-1";

/// Starts a job that sleeps for a minute and handles signals normally. Returns its PID.
async fn start_sleeping_job(rig: &Rig, agent: &HostAgent) -> u32 {
    let epoch = rig.registry.lease(W1, b"s");
    let tag = format!("whole-{}-{epoch}-{}", std::process::id(), rig.home.path().display());
    let command = ["bash", "-c", "exec -a \"$0\" sleep 60", &tag].map(str::to_owned).to_vec();
    let lease = LeaseProof { worker: W1.into(), epoch, secret: b"s".into(), granted_revision: 0 };
    let request = ExecuteRequest { lease: Some(lease), command, ..Default::default() };
    agent.executions().await.execute(request).await.unwrap();
    // Find the process by its arguments, because inside a PID namespace it does not know its PID on the host. Reading
    // another user's environment instead would need CAP_SYS_PTRACE.
    let find = || {
        let all = crate::os::process::all().unwrap().processes.into_iter();
        let mut sleepers = all.filter(|process| process.name == b"sleep").map(|process| process.id.pid);
        sleepers.find(|pid| {
            std::fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.starts_with(tag.as_bytes()))
        })
    };
    eventually("the job", || find().is_some()).await;
    find().and_then(|pid| u32::try_from(pid).ok()).unwrap()
}

fn is_alive(pid: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit(") ").next().is_some_and(|rest| !rest.is_empty() && !rest.starts_with('Z'))
}

#[tokio::test]
async fn second_agent_on_the_same_state_directory_is_refused() {
    let rig = Rig::new(1).await;
    let config = rig.config(&["w-1"]);
    let first = rig.start_host_agent(&config).await;
    let refused = run(config, CancellationToken::new()).await.unwrap_err();
    assert!(refused.to_string().contains("in use by another agent process"), "{refused}");
    assert_eq!(rig.registry.memory.lock().opens.len(), 1, "no second session must be opened");
    first.stop().await;
}

#[tokio::test]
async fn missing_supervisor_is_refused_at_startup() {
    let rig = Rig::new(1).await;
    let config = AgentConfig { supervisor: Some(rig.home.path().join("missing")), ..rig.config(&["w-1"]) };
    let shutdown = CancellationToken::new();
    shutdown.cancel();

    let refused = run(config, shutdown).await.unwrap_err();
    assert!(refused.to_string().contains("`supervisor`"), "{refused}");
}

#[tokio::test]
async fn a_stop_leaves_jobs_running_and_drain_ends_them() {
    let rig = Rig::new(1).await;
    let agent = rig.start_host_agent(&rig.config(&["w-1"])).await;
    let pid = start_sleeping_job(&rig, &agent).await;
    agent.stop().await;
    assert!(is_alive(pid), "an agent that is replaced leaves the job alone");
    let drained = rig.start_host_agent(&AgentConfig { drain: true, ..rig.config(&["w-1"]) }).await;
    drained.stop().await;
    assert!(!is_alive(pid), "a job started by an earlier agent process must be stopped too");
}

#[tokio::test]
async fn ending_jobs_waits_for_starts_in_progress() {
    let rig = Rig::new(1).await;
    let mut agent = Agent::start(&rig.config(&["w-1"]), launcher()).await.unwrap();
    let worker = agent.workers.handle(W1).unwrap().clone();
    {
        let starting = worker.gate().await;
        let mut ending = pin!(agent.end_jobs());
        assert!(ending.as_mut().now_or_never().is_none(), "shutdown must wait for the job");
        drop(starting);
        ending.await;
    }
    agent.stop_tasks().await;
}

#[tokio::test]
async fn an_orphaned_agent_ends_its_jobs_and_stops() {
    let rig = Rig::new(1).await;
    let agent = rig.start_host_agent(&rig.config(&["w-1"])).await;
    let pid = start_sleeping_job(&rig, &agent).await;
    let mut client = agent.executions().await;
    agent.orphaned.cancel();
    agent.ended().await;
    assert!(!is_alive(pid));
    let gone = client.get_execution(GetExecutionRequest::default()).await;
    assert!(gone.is_err(), "the agent must no longer serve requests");
}

#[tokio::test]
async fn leaving_agent_acknowledges_retirement_with_an_early_heartbeat() {
    let rig = Rig::new(1).await;
    rig.registry.change(|memory| memory.heartbeats_are_rare = true);
    let agent = rig.start_host_agent(&AgentConfig { on_stop: OnStop::Finish, ..rig.config(&["w-1"]) }).await;
    agent.stop().await;
    let memory = rig.registry.memory.lock();
    assert!(memory.heartbeats.last().is_some_and(|beat| beat.retired == [W1]), "{:#?}", memory.heartbeats);
}

#[tokio::test]
async fn leaving_agent_waits_for_an_unreachable_cluster_only_if_it_has_a_lease() {
    for (epoch, wait, gives_up) in [(0, Duration::from_secs(30), true), (7, Duration::from_millis(200), false)] {
        let rig = Rig::new(1).await;
        let config = rig.config(&["w-1"]);
        let record = WorkerRecord::new("ci", Facts { seen: epoch, epoch, ..Facts::default() });
        StateFolder::open(&config.state_dir).unwrap().save_worker("w-1", &record).unwrap();
        // The session loop is never run, so the agent does not hear from the cluster.
        let mut agent = Agent::start(&config, launcher()).await.unwrap();
        let waited = tokio::time::timeout(wait, agent.until_idle_without_cluster(Duration::from_millis(10))).await;
        assert_eq!(waited.is_ok(), gives_up, "epoch {epoch}");
        agent.stop_tasks().await;
    }
}

#[tokio::test]
async fn leaving_agent_waits_for_as_long_as_a_worker_is_being_cleaned() {
    let rig = Rig::new(1).await;
    let mut agent = Agent::start(&rig.config(&["w-1"]), launcher()).await.unwrap();
    let timeout = Duration::from_millis(300);

    let check = async {
        eventually("a heartbeat", || agent.workers.context().metrics.heartbeat_age().is_some()).await;
        rig.registry.assign_delayed(W1, 600);
        eventually("the cleaning run", || agent.workers.cleaning()).await;

        let waited = tokio::time::timeout(timeout * 3, agent.until_no_cleaning_for(timeout)).await;
        assert!(waited.is_err(), "the cleaning run would be abandoned");

        rig.registry.change(|memory| memory.retire(W1));
        let waited = tokio::time::timeout(Duration::from_secs(30), agent.until_no_cleaning_for(timeout)).await;
        assert!(waited.is_ok(), "there is nothing left to wait for");
    };
    tokio::select! {
        () = check => {}
        _ = agent.sessions.keep(&agent.stop) => panic!("the session loop has ended"),
    }

    agent.stop_tasks().await;
}

#[tokio::test]
async fn idle_connection_does_not_delay_shutdown() {
    let rig = Rig::new(1).await;
    let agent = rig.start_host_agent(&rig.config(&["w-1"])).await;
    let address = agent.endpoint.strip_prefix("http://").unwrap().to_owned();
    let _idle = tokio::net::TcpStream::connect(address).await.unwrap();
    tokio::time::timeout(Duration::from_secs(5), agent.stop()).await.expect("the operation finishes in time");
}

/// When a client cancels many calls at once, its other calls on the same connection must keep working.
#[tokio::test]
async fn cancelled_calls_do_not_close_the_connection() {
    let rig = Rig::new(1).await;
    let agent = rig.start_host_agent(&rig.config(&["w-1"])).await;
    let port = agent.endpoint.strip_prefix("http://").unwrap();
    assert!(remuda_testbed::responds_after_cancelled_calls(port).await, "the connection has ended");
    agent.stop().await;
}

#[tokio::test]
async fn health_is_served_and_follows_the_session() {
    let rig = Rig::new(1).await;
    let agent = rig.start_host_agent(&rig.config(&["w-1"])).await;
    let endpoint = tonic::transport::Endpoint::from_shared(agent.endpoint.clone()).unwrap();
    let mut health = HealthClient::new(endpoint.connect().await.unwrap());
    let mut stream = health
        .watch(HealthCheckRequest { service: "remuda.agent.v1.ExecutionService".into() })
        .await
        .unwrap()
        .into_inner();
    let waited = tokio::time::timeout(Duration::from_secs(10), async {
        while stream.message().await.unwrap().unwrap().status() != ServingStatus::Serving {}
    });
    waited.await.expect("SERVING once a session is live");
    agent.stop().await;
}

#[tokio::test]
async fn metrics_are_served_and_count_runs_and_heartbeats() {
    let rig = Rig::new(1).await;
    let metrics = Metrics::new();
    let stop = CancellationToken::new();
    let any = ([127, 0, 0, 1], 0).into();
    let bound = metrics::serve(
        any,
        remuda_transport::Acceptor::default(),
        Arc::clone(&metrics),
        || Err("session none".into()),
        stop.clone(),
    )
    .await
    .unwrap();

    metrics.heartbeat_answered();
    metrics.run_began();
    let step = v1::Step { name: "stop".into(), kind: v1::step::Kind::Stop.into(), ..Default::default() };
    let probe = v1::Probe {
        name: "port".into(),
        action: Some(v1::probe::Action::Tcp(Default::default())),
        ..Default::default()
    };
    let plan = v1::CleaningPlan { steps: vec![step], probes: vec![probe], ..Default::default() };
    let result =
        v1::StepResult { observed: true, outcome: v1::step_result::Outcome::Done.into(), ..Default::default() };
    let failed = v1::ProbeResult { name: "port".into(), ..Default::default() };
    let receipt = v1::CleaningReceipt { steps: vec![result], probes: vec![failed], ..Default::default() };
    metrics.run_ended(&plan, Some(&receipt));

    let text = get(bound, "/metrics").await;
    for line in [
        "remuda_agent_runs_total{result=\"observed\"} 1",
        "remuda_agent_step_seconds_count{step=\"stop\",outcome=\"done\"} 1",
        "remuda_agent_probe_failures_total{type=\"tcp\"} 1",
        "remuda_agent_runs_at_work 0",
        "content-type: application/openmetrics-text",
        "remuda_agent_heartbeat_age_seconds ",
    ] {
        assert!(text.contains(line), "{line} in {text}");
    }

    assert!(get(bound, "/livez").await.starts_with("HTTP/1.1 200"));
    assert!(get(bound, "/readyz").await.starts_with("HTTP/1.1 503"));
    assert!(get(bound, "/other").await.starts_with("HTTP/1.1 404"));

    stop.cancel();
    drop(rig);
}

async fn get(address: std::net::SocketAddr, path: &str) -> String {
    let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nHost: agent\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    text
}

#[test]
fn only_a_departed_worker_returns_after_a_restart() {
    let home = tempfile::tempdir().unwrap();
    let state_dir = StateFolder::open(home.path()).unwrap();
    let worker = WorkerConfig { pool: "ci".into(), name: "w-1".into(), ..WorkerConfig::default() };
    for (reason, returns) in [("DEPARTED", true), ("SPENT", false), ("OPERATOR", false), ("DO_NOT_REUSE", false)] {
        let facts = Facts { seen: 9, retired: Some(reason.into()), ..Facts::default() };
        state_dir.save_worker("w-1", &WorkerRecord::new("ci", facts)).unwrap();
        let loaded = load_worker_record(&state_dir, &worker).unwrap();
        assert_eq!((loaded.facts.retired.is_none(), loaded.facts.seen), (returns, 9), "{reason}");
        assert_eq!(state_dir.worker("w-1").unwrap(), Some(loaded), "{reason}");
    }
}

#[tokio::test]
async fn agent_whose_workers_are_all_retired_is_not_ready_and_opens_no_session() {
    let rig = Rig::new(1).await;
    let config = rig.config(&["w-1"]);
    let facts = Facts { retired: Some("SPENT".into()), ..Facts::default() };
    StateFolder::open(&config.state_dir).unwrap().save_worker("w-1", &WorkerRecord::new("ci", facts)).unwrap();
    let mut agent = Agent::start(&config, launcher()).await.unwrap();
    assert!(agent.sessions.keep(&agent.stop).now_or_never().is_none());
    let reason = agent.sessions.status.borrow().check_ready(&agent.workers).unwrap_err();
    assert!(reason.contains("all workers are retired"), "{reason}");
    agent.stop_tasks().await;
    assert!(rig.registry.memory.lock().opens.is_empty());
}

#[test]
fn a_worker_stays_in_its_pool_until_it_is_retired_there() {
    let home = tempfile::tempdir().unwrap();
    let state_dir = StateFolder::open(home.path()).unwrap();
    let worker = |pool: &str| WorkerConfig { pool: pool.into(), name: "w-1".into(), ..WorkerConfig::default() };
    let first = load_worker_record(&state_dir, &worker("ci")).unwrap();
    assert_eq!((first.pool.as_str(), &first.facts), ("ci", &Facts::default()));
    state_dir.save_worker("w-1", &WorkerRecord::new("ci", Facts { seen: 9, ..Facts::default() })).unwrap();
    let moved = load_worker_record(&state_dir, &worker("build")).unwrap();
    assert_eq!((moved.pool.as_str(), moved.facts.seen), ("ci", 9));
    let retired = Facts { seen: 9, retired: Some("OPERATOR".into()), ..Facts::default() };
    state_dir.save_worker("w-1", &WorkerRecord::new("ci", retired)).unwrap();
    assert!(
        load_worker_record(&state_dir, &worker("ci")).unwrap().facts.retired.is_some(),
        "the worker must stay retired in the same pool"
    );
    let moved = load_worker_record(&state_dir, &worker("build")).unwrap();
    assert_eq!((moved.pool.as_str(), &moved.facts), ("build", &Facts::default()));
}
