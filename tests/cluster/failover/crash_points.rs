//! Crashes a real leader, agent or client at each step of a return, and checks that the cluster recovers.
//!
//! Each test asserts that its failpoint fired exactly once and that the log has the expected events. `cluster.rs` then
//! checks that every worker is Available, that the guarantees hold, and that each transition was recorded once.
//!
//! The client crash needs no failpoint: the client is killed while its job runs, when no call is in flight. Crashes of
//! all replicas at once are tested in `restarts.rs`.

use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use remuda_client::LeaseKey;
use remuda_tests::support::program;
use remuda_wire::v1;
use rustix::process::Signal;

use crate::api::prometheus::Metrics;
use crate::failover::streams;
use crate::fixture::cluster::{Cluster, ClusterOptions, POOL, limits, processes_with, until, with_cluster};
use crate::fixture::metrics::counter;

/// Returns the event of the given kind for the lease's worker since the lease was granted. Fails unless there is
/// exactly one.
async fn single_event(cluster: &Cluster, kind: &str, key: &LeaseKey) -> Result<v1::Event> {
    let events = cluster.events_of(kind, key).await?;
    let mut events: Vec<_> = events.into_iter().filter(|event| event.revision > key.granted_revision).collect();
    ensure!(events.len() == 1, "{kind} of {} after {}: {events:?}", key.worker, key.granted_revision);
    Ok(events.remove(0))
}

#[test]
fn new_leader_accepts_a_report_for_a_return_begun_by_the_old_one() {
    let options = ClusterOptions { agent_failpoints: "agent.clean.before_files=hold*1", ..ClusterOptions::default() };
    with_cluster(options, async |cluster| {
        let key = cluster.acquire().await?;
        cluster.run_job(&key, "echo dirt > dirt").await?;
        cluster.agents[0].open_gate()?;
        let answer = cluster.begin_return(&key).await?;
        cluster.agents[0].wait_for_failpoints(1, limits::WAIT).await?;
        let leader = cluster.leader(None).await?;
        cluster.replicas[leader].kill()?;
        ensure!(cluster.leader(Some(leader)).await? != leader);
        cluster.agents[0].close_gate();
        let ret = cluster.wait_for_return(&answer.return_name).await?;
        ensure!(ret.result() == v1::r#return::Result::Accepted, "{ret:?}");
        cluster.replicas[leader].start("")?;

        let began = single_event(cluster, "WORKER_RETURNING", &key).await?;
        let ended = single_event(cluster, "WORKER_CLEANED", &key).await?;
        ensure!(ended.term > began.term, "returned in term {}, clean in term {}", began.term, ended.term);
        ensure!((ended.run, ended.attempt) == (began.run, 1), "{began:?} {ended:?}");
        ensure!(cluster.agents[0].marks() == ["agent.clean.before_files hold"]);
        Ok(())
    });
}

#[test]
fn return_is_retried_if_the_leader_dies_before_committing_it() {
    let options = ClusterOptions { replica_failpoints: "propose.before_write=abort*1", ..ClusterOptions::default() };
    with_cluster(options, async |cluster| {
        let key = cluster.acquire().await?;
        let leader = cluster.leader(None).await?;
        cluster.replicas[leader].open_gate()?;
        let answer = cluster.begin_return(&key).await?;
        cluster.replicas[leader].wait_for_abort(limits::WAIT).await?;
        cluster.replicas[leader].start("")?;
        cluster.wait_for_return(&answer.return_name).await?;

        let granted = grant_event(cluster, &key).await?;
        let began = single_event(cluster, "WORKER_RETURNING", &key).await?;
        ensure!(began.term > granted.term, "the return is in the dead leader's term: {began:?}");
        ensure!(marks(cluster) == ["propose.before_write abort"]);
        Ok(())
    });
}

#[test]
fn return_keeps_its_response_if_the_leader_dies_after_committing_it() {
    let options = ClusterOptions { replica_failpoints: "propose.after_commit=abort*1", ..ClusterOptions::default() };
    with_cluster(options, async |cluster| {
        let key = cluster.acquire().await?;
        let leader = cluster.leader(None).await?;
        cluster.replicas[leader].open_gate()?;
        let answer = cluster.begin_return(&key).await?;
        cluster.replicas[leader].wait_for_abort(limits::WAIT).await?;
        cluster.replicas[leader].start("")?;
        cluster.wait_for_return(&answer.return_name).await?;

        let granted = grant_event(cluster, &key).await?;
        let began = single_event(cluster, "WORKER_RETURNING", &key).await?;
        ensure!(began.term == granted.term, "the return was not committed by the dead leader: {began:?}");
        ensure!(answer.return_name == began.return_name, "{} {began:?}", answer.return_name);
        ensure!(marks(cluster) == ["propose.after_commit abort"]);
        // The new leader has the same failpoint armed, so use it to test streams as well.
        streams::check_stream_survives_leader_crash(cluster).await?;
        ensure!(marks(cluster) == ["propose.after_commit abort"; 2]);
        Ok(())
    });
}

/// Returns the event in which the lease was granted.
async fn grant_event(cluster: &Cluster, key: &LeaseKey) -> Result<v1::Event> {
    let leased = cluster.events_of("WORKER_LEASED", key).await?;
    leased.into_iter().find(|event| event.epoch == key.epoch).context("the grant has an event")
}

/// Returns the failpoints that have fired on any replica.
fn marks(cluster: &Cluster) -> Vec<String> {
    cluster.replicas.iter().flat_map(|replica| replica.marks()).collect()
}

#[test]
fn agent_crash_during_cleaning_restarts_the_same_attempt() {
    const FAILPOINTS: [&str; 4] =
        ["agent.clean.after_stop", "agent.files.after_aside", "agent.clean.before_temp", "agent.clean.before_receipt"];
    with_cluster(
        ClusterOptions { agent_failpoints: "agent.clean.after_stop=abort*1", ..ClusterOptions::default() },
        async |cluster| {
            for (at, failpoint) in FAILPOINTS.iter().enumerate() {
                let key = cluster.acquire().await?;
                let stray = format!("4217.{}{}", std::process::id(), at);
                cluster
                    .run_job(&key, &format!("mkdir d; echo x > d/f; setsid sleep {stray} > /dev/null 2>&1 &"))
                    .await?;
                cluster.agents[0].open_gate()?;
                let answer = cluster.begin_return(&key).await?;
                cluster.agents[0].wait_for_abort(limits::WAIT).await.with_context(|| (*failpoint).to_owned())?;
                let next = FAILPOINTS.get(at + 1).map(|next| format!("{next}=abort*1")).unwrap_or_default();
                cluster.agents[0].start(&next)?;
                cluster.wait_for_return(&answer.return_name).await.with_context(|| (*failpoint).to_owned())?;

                let began = single_event(cluster, "WORKER_RETURNING", &key).await?;
                let ended = single_event(cluster, "WORKER_CLEANED", &key).await?;
                let replaced = single_event(cluster, "RUN_REPLACED", &key).await?;
                ensure!(replaced.run > began.run && ended.run == replaced.run, "{began:?} {replaced:?} {ended:?}");
                ensure!(replaced.attempt == 1, "a new session must not count as a failed attempt: {replaced:?}");
                ensure!(processes_with(&stray).is_empty(), "{failpoint}: a process of the job is still running");
                let expected: Vec<_> = FAILPOINTS[..=at].iter().map(|failpoint| format!("{failpoint} abort")).collect();
                ensure!(cluster.agents[0].marks() == expected, "{:?}", cluster.agents[0].marks());
                cluster.all_available().await?;
            }
            Ok(())
        },
    );
}

#[test]
fn report_counts_once_if_the_agent_dies_before_the_response() {
    // Delay the agent's watch. Otherwise the agent could see there that its report was accepted, and stop waiting for
    // the response.
    let failpoints = "agent.report.after_answer=abort*1;agent.session.before_take=sleep(300)";
    let options = ClusterOptions { agent_failpoints: failpoints, ..ClusterOptions::default() };
    with_cluster(options, async |cluster| {
        let key = cluster.acquire().await?;
        cluster.agents[0].open_gate()?;
        let answer = cluster.begin_return(&key).await?;
        cluster.agents[0].wait_for_abort(limits::WAIT).await?;
        cluster.wait_for_return(&answer.return_name).await?;
        cluster.agents[0].start("")?;
        let ended = single_event(cluster, "WORKER_CLEANED", &key).await?;
        ensure!(ended.run == single_event(cluster, "WORKER_RETURNING", &key).await?.run, "{ended:?}");
        let aborted: Vec<_> = cluster.agents[0].marks().into_iter().filter(|mark| mark.ends_with("abort")).collect();
        ensure!(aborted == ["agent.report.after_answer abort"], "{aborted:?}");
        // The worker can be leased again, by the new session.
        let next = cluster.acquire().await?;
        cluster.return_and_wait(&next).await?;
        Ok(())
    });
}

/// Crashes the leader at `failpoint` while an agent's report is in flight, and checks that the report is accepted
/// exactly once, in the same cleaning run. The old leader must have accepted it if `committed` is set, and the new
/// leader otherwise.
fn crash_leader_during_report(failpoint: &'static str, failpoints: &'static str, committed: bool) {
    let options = ClusterOptions {
        replica_failpoints: failpoints,
        agent_failpoints: "agent.report.before_send=hold*1",
        ..ClusterOptions::default()
    };
    with_cluster(options, async |cluster| {
        let key = cluster.acquire().await?;
        cluster.agents[0].open_gate()?;
        let answer = cluster.begin_return(&key).await?;
        cluster.agents[0].wait_for_failpoints(1, limits::WAIT).await?;
        // The agent reports its last progress with a heartbeat. After that, the next command is the report.
        wait_for_heartbeat(cluster).await?;
        wait_for_heartbeat(cluster).await?;
        let leader = cluster.leader(None).await?;
        cluster.replicas[leader].open_gate()?;
        cluster.agents[0].close_gate();
        cluster.replicas[leader].wait_for_abort(limits::WAIT).await?;
        cluster.wait_for_return(&answer.return_name).await?;
        let began = single_event(cluster, "WORKER_RETURNING", &key).await?;
        let ended = single_event(cluster, "WORKER_CLEANED", &key).await?;
        ensure!((ended.run, ended.attempt) == (began.run, 1), "{began:?} {ended:?}");
        let fits = if committed { ended.term == began.term } else { ended.term > began.term };
        ensure!(fits, "the report is in term {}, and the return in term {}", ended.term, began.term);
        ensure!(marks(cluster) == [format!("{failpoint} abort")]);
        for survivor in (0..cluster.replicas.len()).filter(|replica| *replica != leader) {
            check_reports_counted_once(cluster, survivor).await?;
        }
        cluster.replicas[leader].start("")?;
        Ok(())
    });
}

/// Waits until a heartbeat has been handled. A single agent sends no further heartbeat for a second.
async fn wait_for_heartbeat(cluster: &Cluster) -> Result<()> {
    const HEARTBEAT_METRIC: &str =
        "grpc_server_handled_total{grpc_service=\"remuda.v1.AgentService\",grpc_method=\"Heartbeat\"";
    // The metric is missing on a replica that no agent has contacted.
    let counted = |replica| counter(cluster, replica, HEARTBEAT_METRIC).unwrap_or(0.0);
    let beats = || (0..cluster.replicas.len()).map(counted).sum::<f64>();
    let before = beats();
    until("a heartbeat", limits::WAIT, async || Ok((beats() > before).then_some(()))).await
}

/// Checks that a replica's metrics count each accepted report once, however often it was sent and whichever replica
/// handled it.
async fn check_reports_counted_once(cluster: &Cluster, replica: usize) -> Result<()> {
    let mut events = cluster.events().await?;
    events.retain(|event| event.kind == "WORKER_CLEANED");
    let cleaned = events.len();
    let returned = events.iter().filter(|event| event.epoch > 0).count();

    until("the replica to have applied it", limits::WAIT, async || {
        let metrics = Metrics::of(cluster, replica).await?;
        let checks = metrics.sum_with_labels("remuda_health_checks_total", &[("verdict", "CLEAN")]);
        let stops = metrics.sum_with_labels("remuda_return_step_seconds_count", &[("step", "stop")]);
        ensure!(
            (checks, stops) == (returned as f64, cleaned as f64),
            "{cleaned} cleaned, {returned} after a lease: {checks} checks, {stops} stops"
        );
        Ok(Some(()))
    })
    .await
}

#[test]
fn report_is_resent_if_the_leader_dies_before_committing_it() {
    crash_leader_during_report("propose.before_write", "propose.before_write=abort*1", false);
}

#[test]
fn report_counts_once_if_the_leader_dies_after_committing_it() {
    crash_leader_during_report("propose.after_commit", "propose.after_commit=abort*1", true);
}

#[test]
fn new_leader_admits_a_worker_left_in_ready() {
    // The first command after the gate opens is the uncordon, and the second is the admission that follows from it.
    let options = ClusterOptions { replica_failpoints: "propose.before_write=abort*2", ..ClusterOptions::default() };
    with_cluster(options, async |cluster| {
        let held = cluster.acquire().await?;
        let workers = cluster.client.list(v1::ListWorkersRequest { parent: POOL.into(), ..Default::default() }).await?;
        let free = workers.workers.into_iter().find(|worker| worker.name != held.worker.as_str());
        let name = free.context("two workers")?.name;
        cluster.client.write(v1::CordonWorkerRequest { name: name.clone(), ..Default::default() }).await?;
        let leader = cluster.leader(None).await?;
        cluster.replicas[leader].open_gate()?;
        cluster.client.write(v1::UncordonWorkerRequest { name: name.clone(), ..Default::default() }).await?;
        cluster.replicas[leader].wait_for_abort(limits::WAIT).await?;
        let admitted = until("the admission", limits::WAIT, async || {
            let events = cluster.events().await?;
            let mut events = events.into_iter().filter(|event| event.worker == name);
            let uncordoned = events.find(|event| event.kind == "WORKER_UNCORDONED").context("it was uncordoned")?;
            let admitted = events.find(|event| event.kind == "WORKER_ADMITTED");
            Ok(admitted.map(|admitted| (uncordoned.term, admitted.term)))
        })
        .await?;
        ensure!(admitted.0 < admitted.1, "uncordoned and admitted in the terms {admitted:?}");
        ensure!(marks(cluster) == ["propose.before_write abort"]);
        cluster.replicas[leader].start("")?;
        cluster.return_and_wait(&held).await?;
        Ok(())
    });
}

#[test]
fn paused_agent_cleans_its_lost_worker_again() {
    let options = ClusterOptions {
        agents: &[1],
        agent_failpoints: "agent.clean.before_receipt=hold*1",
        ..ClusterOptions::default()
    };
    with_cluster(options, async |cluster| {
        let key = cluster.acquire().await?;
        cluster.agents[0].open_gate()?;
        let answer = cluster.begin_return(&key).await?;
        cluster.agents[0].wait_for_failpoints(1, limits::WAIT).await?;
        // The agent is stopped just before it reports, and its run will have been replaced long before it continues.
        cluster.agents[0].signal(Signal::STOP)?;
        let lost = until("the worker to be Lost", limits::WAIT, async || {
            let events = cluster.events_of("WORKER_LOST", &key).await?;
            Ok(events.into_iter().next())
        })
        .await;
        // The gate stays open until now, because a thread may run on for a moment after SIGSTOP was sent.
        cluster.agents[0].close_gate();
        cluster.agents[0].signal(Signal::CONT)?;
        let lost = lost?;
        let ended = cluster.wait_for_return(&answer.return_name).await;
        ensure!(ended.is_err(), "the return was reported as successful: {ended:?}");
        cluster.all_available().await?;

        let returning = single_event(cluster, "WORKER_RETURNING", &key).await?;
        let reconnected = single_event(cluster, "WORKER_RECONNECTED", &key).await?;
        let clean = single_event(cluster, "WORKER_CLEANED", &key).await?;
        ensure!(lost.revision < reconnected.revision && reconnected.revision < clean.revision, "{reconnected:?}");
        ensure!(clean.run == reconnected.run && clean.run > returning.run, "{returning:?} {clean:?}");
        ensure!(cluster.agents[0].marks() == ["agent.clean.before_receipt hold"]);
        Ok(())
    });
}

#[test]
fn lease_expires_if_the_client_dies_before_returning() {
    with_cluster(ClusterOptions::default(), async |cluster| {
        let stray = format!("4218.{}", std::process::id());
        let mut run = Command::new(program::path())
            .args(["run", "--pool", "default", "--job", "orphan", "--ttl", "3s", "--", "sleep", &stray])
            .env("REMUDA_ENDPOINTS", cluster.endpoints())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        let started = until("the job", limits::WAIT, async || {
            // The client's command line also contains the marker, so wait for a second match.
            Ok((processes_with(&stray).len() > 1).then_some(()))
        });
        let started = started.await;
        run.kill()?;
        run.wait()?;
        started?;
        let expired = until("the deadline", limits::WAIT, async || {
            let events = cluster.events().await?;
            Ok(events.into_iter().find(|event| event.kind == "WORKER_RETURNING" && event.cause == "LEASE_EXPIRED"))
        })
        .await?;
        cluster.all_available().await?;
        ensure!(processes_with(&stray).is_empty(), "the job of the dead client still runs");
        let events = cluster.events().await?;
        let grant = events.iter().find(|event| event.kind == "WORKER_LEASED").context("a grant")?;
        ensure!(grant.worker == expired.worker && grant.job_id == "orphan", "{grant:?} {expired:?}");
        let held = Duration::from_millis(expired.log_time_ms - grant.log_time_ms);
        ensure!(held >= Duration::from_secs(3), "expired after {held:?}");
        Ok(())
    });
}
