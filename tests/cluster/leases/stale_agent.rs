//! Tests that an agent with stale information never cleans a worker that has been leased again.
//!
//! There are four scenarios: a restarted agent can reach only a lagging follower; a file deletion task is held while
//! its cleaning run is replaced; a report from an ended session arrives after the next lease; and a second agent
//! process starts.
//!
//! The new job writes into one of the pool's extra directories. Cleaning empties these in place, so a stale run would
//! delete the new job's files. The late report comes from a fake agent (`fake_agent.rs`), because a real agent drops
//! the report once it has a new session.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use remuda_client::{Acquire, LeaseKey};
use remuda_testbed::Process;
use remuda_wire::v1;
use remuda_wire::v1::worker_service_client::WorkerServiceClient;

use crate::failover::stopped_leader::direct_channel;
use crate::fixture::cluster::{Cluster, ClusterOptions, limits, processes_with, until, with_cluster};
use crate::fixture::fake_agent::{self, FakeAgent, pool_spec};

/// Returns the path of the extra directory that the pool cleans.
fn extra_directory(directory: &Path) -> PathBuf {
    directory.join("further")
}

/// Returns a pool spec with an extra directory that jobs may write to and that cleaning empties.
fn pool_with_extra_directory(directory: &Path) -> v1::PoolSpec {
    let folders = vec![extra_directory(directory).display().to_string()];
    let cleaning = v1::CleaningSettings { folders, ..Default::default() };
    v1::PoolSpec { cleaning: Some(cleaning), ..Default::default() }
}

/// Returns a pool spec with an extra directory, which is cleaned before the job's own, and a six-second cleaning
/// timeout.
fn pool_with_extra_directory_and_short_timeout(directory: &Path) -> v1::PoolSpec {
    use v1::step::Kind;
    let millis = |millis: i32| {
        Some(prost_types::Duration { seconds: i64::from(millis / 1_000), nanos: millis % 1_000 * 1_000_000 })
    };
    let step = |(name, kind): (&str, Kind)| v1::Step {
        name: name.into(),
        kind: kind.into(),
        timeout: millis(1_000),
        ..Default::default()
    };
    let steps = [
        ("stop", Kind::Stop),
        ("strays", Kind::Strays),
        ("mounts", Kind::Mounts),
        ("temp", Kind::Temp),
        ("files", Kind::Files),
    ];
    let mut spec = pool_with_extra_directory(directory);
    let cleaning = spec.cleaning.get_or_insert_default();
    cleaning.steps = steps.map(step).to_vec();
    (cleaning.timeout, cleaning.attempts, cleaning.backoff) = (millis(6_000), 9, millis(1_000));
    spec.lease = Some(v1::LeaseSettings { stop_grace: millis(200), ..Default::default() });
    spec
}

/// Starts a job that writes a file into the extra directory and then sleeps.
///
/// Returns the file's path, which is the same for all jobs, and a marker that appears only in this job's command line.
/// The marker includes a port, because clusters that run concurrently have the same epochs.
async fn start_job_with_file(cluster: &Cluster, key: &LeaseKey) -> Result<(PathBuf, String)> {
    let endpoint = cluster.endpoint(0);
    let (_, port) = endpoint.rsplit_once(':').context("a port")?;
    let file = extra_directory(cluster.directory()).join("kept");
    let marker = format!("43.{port}{}", key.epoch);
    cluster.start_job(key, &format!("echo kept > {}; exec sleep {marker}", file.display())).await?;
    until("the job's file", limits::WAIT, async || Ok(file.exists().then_some(()))).await?;
    Ok((file, marker))
}

/// Checks that the job started by `start_job_with_file` is still running and that its file still exists.
fn check_job_untouched((file, marker): &(PathBuf, String)) -> Result<()> {
    ensure!(file.exists(), "{} is gone", file.display());
    ensure!(!processes_with(marker).is_empty(), "the job is gone");
    Ok(())
}

/// Returns the worker's state according to a stale read from `replica`.
async fn state_on_replica(cluster: &Cluster, replica: usize, key: &LeaseKey) -> Result<v1::worker::State> {
    let read = Some(v1::ReadOptions { consistency: v1::Consistency::Stale.into(), ..Default::default() });
    let request = v1::GetWorkerRequest { name: key.worker.to_string(), read };
    let answer = WorkerServiceClient::new(direct_channel(cluster, replica)?).get_worker(request).await?.into_inner();
    Ok(answer.worker.context("a worker")?.state())
}

/// Waits until `replica` reports the worker in `state`.
async fn wait_for_state_on_replica(
    cluster: &Cluster,
    replica: usize,
    key: &LeaseKey,
    state: v1::worker::State,
) -> Result<()> {
    until("the replica to see it", limits::WAIT, async || {
        Ok((state_on_replica(cluster, replica, key).await? == state).then_some(()))
    })
    .await
}

#[test]
fn agent_on_a_lagging_follower_does_not_clean_a_leased_worker() {
    /// How long the agent can reach only the lagging replica. This must be too short for its session to expire.
    const LAG_DURATION: Duration = Duration::from_millis(2_500);
    let options = ClusterOptions {
        agents: &[1],
        agent_failpoints: "agent.clean.before_receipt=hold*1",
        pool: pool_with_extra_directory,
        proxied: true,
        // The agent opens its session through the lagging follower, which forwards calls only until it gives up on its
        // leader.
        elections: "[raft]\nelection_min_ms = 60000\nelection_max_ms = 61000\n",
        ..ClusterOptions::default()
    };
    with_cluster(options, async |cluster| {
        std::fs::create_dir_all(extra_directory(cluster.directory()))?;
        let first = cluster.acquire().await?;
        cluster.run_job(&first, "echo dirt > dirt").await?;
        let leader = cluster.leader(None).await?;
        let lagging = (leader + 1) % cluster.replicas.len();
        cluster.agents[0].open_gate()?;
        let answer = cluster.begin_return(&first).await?;
        cluster.agents[0].wait_for_failpoints(1, limits::WAIT).await?;
        wait_for_state_on_replica(cluster, lagging, &first, v1::worker::State::Cleaning).await?;
        // Block connections from the leader to this follower. The follower's own requests to the leader still work.
        cluster.links()?.cut(|flow| flow.dialer == leader && flow.touches(lagging));
        cluster.agents[0].close_gate();

        cluster.wait_for_return(&answer.return_name).await?;
        let second = cluster.acquire().await?;
        let job = start_job_with_file(cluster, &second).await?;
        cluster.agents[0].kill()?;
        let endpoint = cluster.endpoint(lagging);
        cluster.agents[0].set([("REMUDA_AGENT__ENDPOINTS", endpoint.into())]);
        cluster.agents[0].start("")?;
        until("the agent's new session", limits::WAIT, async || {
            let opened = cluster.events().await?.into_iter().filter(|event| event.kind == "SESSION_OPENED");
            Ok((opened.count() == 2).then_some(()))
        })
        .await?;
        // Give the agent time to act on the stale state. It must do nothing.
        tokio::time::sleep(LAG_DURATION).await;
        let behind = state_on_replica(cluster, lagging, &second).await?;
        ensure!(behind == v1::worker::State::Cleaning, "the replica does not lag: it has the worker as {behind:?}");
        check_job_untouched(&job)?;

        cluster.links()?.heal(|_| true);
        wait_for_state_on_replica(cluster, lagging, &second, v1::worker::State::Busy).await?;
        check_job_untouched(&job)?;
        let answer = cluster.begin_return(&second).await?;
        // The file may be deleted only after the agent has learned of the second lease and of its end.
        cluster.wait_for_return(&answer.return_name).await?;
        ensure!(!job.0.exists() && processes_with(&job.1).is_empty(), "the second job's return left something");
        let cleaned = cluster.events_of("WORKER_CLEANED", &second).await?;
        // The worker is cleaned once when it joins and once for each return.
        ensure!(cleaned.len() == 3, "{cleaned:?}");
        let lost = cluster.events_of("WORKER_LOST", &second).await?;
        ensure!(lost.is_empty(), "{lost:?}");
        Ok(())
    });
}

#[test]
fn stale_cleaning_run_does_not_delete_the_next_jobs_files() {
    /// How long the deletion task is held after its run has failed. In this time, an agent that did not wait for the
    /// task would finish the next run and start the next job.
    const HOLD_DURATION: Duration = Duration::from_secs(6);
    let options = ClusterOptions {
        agents: &[1],
        // The first entry removed is the job's TMPDIR, and the second is its file in the extra directory.
        agent_failpoints: "agent.files.unlink=hold*2",
        pool: pool_with_extra_directory_and_short_timeout,
        ..ClusterOptions::default()
    };
    with_cluster(options, async |cluster| {
        std::fs::create_dir_all(extra_directory(cluster.directory()))?;
        let first = cluster.acquire().await?;
        let first_job = start_job_with_file(cluster, &first).await?;
        cluster.agents[0].open_gate()?;
        cluster.begin_return(&first).await?;
        cluster.agents[0].wait_for_failpoints(1, limits::WAIT).await?;
        ensure!(first_job.0.exists() && processes_with(&first_job.1).is_empty(), "the task is held at the wrong entry");
        until("the held run to be replaced", limits::WAIT, async || {
            let failures = cluster.events_of("RUN_FAILED", &first).await?;
            Ok(failures.into_iter().find(|event| event.revision > first.granted_revision))
        })
        .await?;
        ensure!(first_job.0.exists(), "the task continued before its run was replaced");

        let next_job = async {
            let key = cluster.acquire().await?;
            start_job_with_file(cluster, &key).await.map(|job| (key, job))
        };
        let release = async {
            tokio::time::sleep(HOLD_DURATION).await;
            cluster.agents[0].close_gate();
            // Give the task time to delete the file.
            tokio::time::sleep(Duration::from_millis(500)).await;
        };
        let (second, job) = tokio::join!(next_job, release).0?;

        check_stale_report_is_rejected(cluster).await?;
        check_job_untouched(&job)?;
        ensure!(cluster.agents[0].marks() == ["agent.files.unlink hold"], "{:?}", cluster.agents[0].marks());
        cluster.return_and_wait(&second).await?;
        ensure!(!job.0.exists(), "the second job's file is left");
        Ok(())
    });
}

/// Checks that a cleaning report from an earlier session is rejected after the worker has been cleaned and leased
/// again.
async fn check_stale_report_is_rejected(cluster: &Cluster) -> Result<()> {
    const WORKER: &str = "pools/puppets/workers/v-1";
    let client = &cluster.client;
    let spec = Some(pool_spec());
    client.write(v1::CreatePoolRequest { pool_id: "puppets".into(), spec, ..Default::default() }).await?;
    let mut agent = FakeAgent::join(client, "puppet-late", &[WORKER.to_owned()]).await?;
    let late = agent.report(WORKER).await?;
    agent.open().await?;
    agent.clean(WORKER).await?;
    let acquire = Acquire::new("pools/puppets", "again".parse()?).wait(limits::STOP);
    let (key, _) = client.acquire_unheld(&acquire).await?;
    let before = fake_agent::worker(client, WORKER).await?.lease.context("a lease")?;

    let again = v1::ReportCleaningRequest { session: agent.session, ..late.clone() };
    for (report, reason) in [(late, "SESSION_ENDED"), (again, "STALE_RUN")] {
        let refused = client.request(report).await.err().with_context(|| format!("accepted instead of {reason}"))?;
        ensure!(refused.is(reason), "{refused:?} instead of {reason}");
    }
    let after = fake_agent::worker(client, WORKER).await?;
    let lease = after.lease.as_ref().context("the lease is gone")?;
    ensure!(after.state() == v1::worker::State::Busy && lease.epoch == key.epoch, "{after:?}");
    ensure!((lease.deadline_ms, lease.granted_revision) == (before.deadline_ms, before.granted_revision), "{lease:?}");
    client.begin_return(&key, v1::JobOutcome::Success).await?;
    agent.clean(WORKER).await
}

#[test]
fn second_agent_on_the_same_directory_exits_without_disturbing_the_job() {
    with_cluster(
        ClusterOptions { agents: &[1], pool: pool_with_extra_directory, ..ClusterOptions::default() },
        async |cluster| {
            std::fs::create_dir_all(extra_directory(cluster.directory()))?;
            let key = cluster.acquire().await?;
            let job = start_job_with_file(cluster, &key).await?;
            let before = cluster.events().await?.len();

            let settings = std::fs::read_to_string(cluster.agents[0].file("toml"))?;
            let mut second =
                Process::new(&cluster.agents[0].program, "agent", "second", cluster.directory(), &settings)?;
            second.start("")?;
            let status = second.ended(limits::STOP).await?;
            let text = second.log();
            ensure!(!status.success(), "a second agent ended with {status}");
            ensure!(text.contains("agent-1"), "the error does not name the agent's directory: {text}");
            check_job_untouched(&job)?;
            let after = cluster.events().await?;
            ensure!(after.len() == before, "the second agent caused events: {:?}", &after[before..]);
            cluster.return_and_wait(&key).await?;
            ensure!(!job.0.exists() && processes_with(&job.1).is_empty(), "the first agent has cleaned nothing");
            Ok(())
        },
    );
}
