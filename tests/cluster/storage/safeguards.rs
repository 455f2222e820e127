//! Tests the mechanisms that stop an unhealthy replica from harming its cluster: the stall watchdog, the disk reserve,
//! the append stream timeout and state digests.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use remuda_client::{CallOptions, Client, Error};
use remuda_wire::v1;
use remuda_wire::v1::agent_service_client::AgentServiceClient;
use remuda_wire::v1::lease_service_client::LeaseServiceClient;
use rustix::process::Signal;

use crate::api::prometheus::Metrics;
use crate::failover::stopped_leader::direct_channel;
use crate::fixture::cluster::{Cluster, ClusterOptions, POOL, limits, until, with_cluster, with_unchecked_cluster};

/// The documented time limits of these mechanisms.
mod documented {
    use std::time::Duration;

    /// How long a replica may make no progress before it counts as stalled.
    pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(5);
    /// The time within which a stalled replica must exit on a loaded machine, including the leadership transfer.
    pub(super) const EXIT_TIMEOUT: Duration = Duration::from_secs(15);
    /// How long an append may go unacknowledged before its stream is closed. This is the longest election timeout.
    pub(super) const APPEND_TIMEOUT: Duration = Duration::from_millis(1200);
}

/// Stalls the leader at `failpoint`, and checks that it gives up leadership, logs which `part` stalled, and aborts.
fn check_stalled_leader_aborts(failpoint: &'static str, failpoints: &'static str, part: &str) {
    with_cluster(
        ClusterOptions { replica_failpoints: failpoints, ..ClusterOptions::fast_elections() },
        async |cluster| {
            let key = cluster.acquire().await?;
            let leader = cluster.leader(None).await?;
            cluster.replicas[leader].open_gate()?;
            let begun = Instant::now();
            let answer = cluster.begin_return(&key).await?;
            cluster.replicas[leader].wait_for_failpoints(1, limits::WAIT).await?;
            cluster.replicas[leader].wait_for_abort(documented::STALL_TIMEOUT + documented::EXIT_TIMEOUT).await?;
            let took = begun.elapsed();
            ensure!(
                took > documented::STALL_TIMEOUT - Duration::from_secs(1),
                "the replica exited after {took:?}, before the stall timeout"
            );
            ensure!(cluster.replicas[leader].marks() == [format!("{failpoint} pause")]);
            let log = cluster.replicas[leader].log();
            let output = log.lines().find(|line| line.contains("no progress with work queued"));
            ensure!(output.is_some_and(|line| line.contains(part)), "the log does not say what stalled: {output:?}");
            cluster.wait_for_return(&answer.return_name).await?;
            ensure!(cluster.leader(Some(leader)).await? != leader);
            cluster.replicas[leader].start("")?;
            Ok(())
        },
    );
}

#[test]
fn leader_aborts_when_apply_stalls() {
    check_stalled_leader_aborts("state.apply.before_write", "state.apply.before_write=pause*1", "apply");
}

#[test]
fn leader_aborts_when_the_log_writer_stalls() {
    check_stalled_leader_aborts("log.append.before_write", "log.append.before_write=pause*1", "the log writer");
}

/// All disks can stall together during a VM snapshot or a storage failover. In this test, one recovers slightly later
/// than the others.
#[test]
fn replicas_survive_when_all_disks_stall_together() {
    const FREEZE: &str = "log.append.before_write=sleep(8000)*1";
    with_cluster(ClusterOptions { replica_failpoints: FREEZE, ..ClusterOptions::fast_elections() }, async |cluster| {
        let last = (cluster.leader(None).await? + 1) % 3;
        cluster.replicas[last].kill()?;
        cluster.replicas[last].start("log.append.before_write=sleep(10000)*1")?;
        cluster.wait_for_convergence().await?;
        let begun = Instant::now();
        cluster.replicas.iter().try_for_each(|replica| replica.open_gate())?;
        let key = cluster.acquire().await?;
        for replica in &mut cluster.replicas {
            replica.wait_for_failpoints(1, limits::WAIT).await?;
        }
        ensure!(begun.elapsed() > documented::STALL_TIMEOUT, "the disks stalled for only {:?}", begun.elapsed());
        let caught_up = cluster.wait_for_convergence().await;
        ensure!(cluster.replicas.iter_mut().all(|replica| replica.is_alive()), "a replica has exited");
        caught_up?;
        cluster.return_and_wait(&key).await.map(drop)
    });
}

#[test]
#[ignore = "slow; `make test-clusters` runs it"]
fn leader_aborts_if_only_its_disk_stays_stalled() {
    let failpoints = "log.append.before_write=sleep(8000)*1;log.append.after_write=pause*1";
    with_cluster(
        ClusterOptions { replica_failpoints: failpoints, ..ClusterOptions::fast_elections() },
        async |cluster| {
            let leader = cluster.leader(None).await?;
            for follower in [(leader + 1) % 3, (leader + 2) % 3] {
                cluster.replicas[follower].open_gate_of("log.append.before_write")?;
            }
            cluster.replicas[leader].open_gate_of("log.append.after_write")?;
            let key = cluster.acquire().await?;
            cluster.replicas[leader].wait_for_abort(limits::WAIT).await?;
            ensure!(
                cluster.replicas[leader].log().contains("the other replicas lack a quorum"),
                "the leader did not wait for the other replicas"
            );
            cluster.replicas[leader].start("")?;
            cluster.return_and_wait(&key).await.map(drop)
        },
    );
}

#[test]
#[ignore = "slow; `make test-clusters` runs it"]
fn paused_replica_is_not_mistaken_for_stalled() {
    with_cluster(ClusterOptions::fast_elections(), async |cluster| {
        let leader = cluster.leader(None).await?;
        let stopped = (leader + 1) % 3;
        cluster.replicas[stopped].signal(Signal::STOP)?;
        let begun = Instant::now();
        while begun.elapsed() < documented::STALL_TIMEOUT + Duration::from_secs(2) {
            cluster.acquire_and_return().await?;
        }
        cluster.replicas[stopped].signal(Signal::CONT)?;
        // The final checks require all replicas to have the same state, so they fail if this one has exited.
        Ok(())
    });
}

/// Sends a single acquire request to `replica`, which must reject it, and returns the error.
async fn acquire_at(cluster: &Cluster, replica: usize, wait: Option<Duration>) -> Result<Error> {
    let header =
        cluster.client.request(v1::ListPoolsRequest::default()).await?.header.context("every answer has one")?;
    let options = v1::RequestOptions {
        request_id: format!("growing-{replica}"),
        not_after_ms: header.log_time_ms + 30_000,
        attempt: 1,
        ..Default::default()
    };
    let request = v1::AcquireWorkerRequest {
        pool: POOL.into(),
        job_id: "growing".into(),
        secret_sha256: vec![7; 32],
        wait: wait.map(prost_types::Duration::try_from).transpose()?,
        request: wait.is_some().then_some(options),
        ..Default::default()
    };
    let mut request = tonic::Request::new(request);
    request.set_timeout(limits::STOP);
    match LeaseServiceClient::new(direct_channel(cluster, replica)?).acquire_worker(request).await {
        Ok(answer) => bail!("a worker was granted below the reserve: {answer:?}"),
        Err(status) => Ok(Error::from_status(&status)),
    }
}

/// Tries to register a new agent with one worker at `replica`, which must reject it, and returns the error.
async fn register_at(cluster: &Cluster, replica: usize) -> Result<Error> {
    let worker = v1::SessionWorker { name: format!("{POOL}/workers/new"), ..Default::default() };
    let request = v1::OpenSessionRequest {
        agent_id: "newcomer".into(),
        agent_key: vec![7; 32],
        incarnation: 1,
        machine_id: "machine".into(),
        boot_id: "boot".into(),
        execution_endpoint: "http://127.0.0.1:1".into(),
        workers: vec![worker],
        ..Default::default()
    };
    match AgentServiceClient::new(direct_channel(cluster, replica)?).open_session(request).await {
        Ok(answer) => bail!("a worker was registered below the reserve: {answer:?}"),
        Err(status) => Ok(Error::from_status(&status)),
    }
}

/// Restarts the replicas one at a time with the given settings.
async fn restart_with(cluster: &mut Cluster, settings: &[&str]) -> Result<()> {
    for replica in 0..cluster.replicas.len() {
        cluster.replicas[replica].kill()?;
        cluster.replicas[replica].settings(settings);
        cluster.replicas[replica].start("")?;
        until("the replica to be ready", limits::WAIT, async || {
            let metrics = Metrics::of(cluster, replica).await?;
            Ok((metrics.value("remuda_raft_has_leader")? > 0.0).then_some(()))
        })
        .await?;
    }
    Ok(())
}

/// A disk reserve larger than any real disk.
const HUGE_RESERVE: &str = "storage.disk_reserve_bytes=1125899906842624";

#[test]
fn a_replica_with_a_low_disk_grants_leases_while_the_others_have_room() {
    with_cluster(ClusterOptions::default(), async |cluster| {
        cluster.replicas[0].kill()?;
        cluster.replicas[0].settings(&[HUGE_RESERVE]);
        cluster.replicas[0].start("")?;
        until("the disk to count as low", limits::WAIT, async || {
            Ok((Metrics::of(cluster, 0).await?.value("remuda_raft_disk_low")? > 0.0).then_some(()))
        })
        .await?;

        cluster.wait_for_readiness(0, 200).await?;
        cluster.all_available().await?;
        cluster.switch_client(remuda_client::Client::fixed([cluster.endpoint(0)])?);
        cluster.acquire_and_return().await
    });
}

#[test]
fn low_disk_rejects_new_leases_but_allows_renewals_and_returns() {
    with_cluster(ClusterOptions::default(), async |cluster| {
        let key = cluster.acquire().await?;
        let other = cluster.acquire().await?;
        restart_with(cluster, &[HUGE_RESERVE]).await?;
        for replica in 0..3 {
            until("the replica to find every disk low", limits::WAIT, async || {
                let request = v1::GetPoolStatsRequest { name: POOL.into(), ..Default::default() };
                let stats = remuda_client::Client::fixed([cluster.endpoint(replica)])?.request(request).await?;
                Ok(stats.verdict.filter(|verdict| verdict.status == "UNABLE").map(drop))
            })
            .await?;
            for error in [
                acquire_at(cluster, replica, None).await?,
                acquire_at(cluster, replica, Some(Duration::from_secs(5))).await?,
                register_at(cluster, replica).await?,
            ] {
                ensure!(error.is("DISK_LOW"), "{error:?}");
                ensure!(error.outcome() == remuda_client::Outcome::Absent, "{error:?}");
            }
            // The replica must stay ready. Otherwise it would also stop receiving renewals and returns.
            cluster.wait_for_readiness(replica, 200).await?;
        }
        let renewed = cluster.client.renew(&key, None).await?;
        ensure!(renewed.refused.is_empty(), "{renewed:?}");
        cluster.return_and_wait(&key).await?;
        // A known agent must still be able to reconnect, so that it can report its workers' cleaning runs.
        cluster.agents[0].signal(Signal::TERM)?;
        cluster.agents[0].ended(limits::STOP).await?;
        cluster.agents[0].start("")?;
        cluster.return_and_wait(&other).await?;
        restart_with(cluster, &[]).await?;
        cluster.acquire_and_return().await?;
        Ok(())
    });
}

#[test]
#[ignore = "slow; `make test-clusters` runs it"]
fn leader_reconnects_to_a_follower_that_never_acknowledges() {
    let failpoints = "net.append.swallow=error";
    with_cluster(
        ClusterOptions { replica_failpoints: failpoints, ..ClusterOptions::fast_elections() },
        async |cluster| {
            let leader = cluster.leader(None).await?;
            let follower = (leader + 1) % 3;
            let stalls = async || Metrics::of(cluster, leader).await?.value("remuda_raft_append_stalls_total");
            ensure!(stalls().await? == 0.0, "a stall was counted too early");
            cluster.replicas[follower].open_gate()?;
            let begun = Instant::now();
            while begun.elapsed() < documented::APPEND_TIMEOUT * 3 {
                cluster.acquire_and_return().await?;
            }
            let given_up = until("the leader to notice", limits::WAIT, async || {
                let stalls = stalls().await?;
                Ok((stalls >= 1.0).then_some(stalls))
            })
            .await?;
            ensure!(
                given_up <= 2.0 + begun.elapsed().as_secs_f64() / documented::APPEND_TIMEOUT.as_secs_f64(),
                "{given_up} streams"
            );
            ensure!(!cluster.replicas[follower].marks().is_empty());
            ensure!(cluster.leader(None).await? == leader, "the leader has changed");
            // Let the follower respond again, on the stream that the leader has opened in the meantime.
            cluster.replicas[follower].close_gate();
            Ok(())
        },
    );
}

/// Measurements taken while a follower was stalled.
struct StallObservation {
    /// The duration of the slowest write.
    slowest: Duration,
    /// The number of entries by which the follower lags behind the leader.
    lag_entries: f64,
}

/// Keeps writing until the leader detects that `follower` has stalled. Returns `None` if the leader changed, because
/// the election would distort the write times.
async fn write_until_stall_detected(
    cluster: &Cluster,
    follower: usize,
    stalls_before: &[f64; 3],
) -> Result<Option<StallObservation>> {
    let current_leader = async || {
        for replica in (0..3).filter(|replica| *replica != follower) {
            let metrics = Metrics::of(cluster, replica).await?;
            if metrics.value("remuda_raft_is_leader")? == 1.0 {
                return Ok((replica, metrics.value("remuda_raft_term")?, metrics));
            }
        }
        bail!("there is no leader")
    };
    let (leader, term, _) = current_leader().await?;
    let mut slowest = Duration::ZERO;
    loop {
        let asked = Instant::now();
        let key = cluster.acquire().await?;
        slowest = slowest.max(asked.elapsed());
        cluster.return_and_wait(&key).await?;
        let (leads, in_term, metrics) = current_leader().await?;
        if (leads, in_term) != (leader, term) {
            return Ok(None);
        }
        if metrics.value("remuda_raft_append_stalls_total")? > stalls_before[leader] {
            let peer = (follower + 1).to_string();
            let lag_entries = metrics.sum_with_labels("remuda_raft_replication_lag_entries", &[("peer", &peer)]);
            return Ok(Some(StallObservation { slowest, lag_entries }));
        }
    }
}

#[test]
fn stalled_follower_is_detected_and_does_not_delay_commits() {
    with_cluster(ClusterOptions::fast_elections(), async |cluster| {
        let follower = (cluster.leader(None).await? + 1) % 3;
        let mut before = [0.0; 3];
        for (replica, stalls) in before.iter_mut().enumerate() {
            *stalls = Metrics::of(cluster, replica).await?.value("remuda_raft_append_stalls_total")?;
        }
        // Exclude the stalled follower from the client's endpoints, so that the test measures only commit latency.
        let others = (0..3).filter(|replica| *replica != follower).map(|replica| cluster.endpoint(replica));
        cluster.client = Client::fixed(others.collect::<Vec<_>>())?;
        cluster.replicas[follower].signal(Signal::STOP)?;
        let write_until_stall_detected = async || write_until_stall_detected(cluster, follower, &before).await;
        let StallObservation { slowest, lag_entries } =
            until("a leader to notice", limits::WAIT, write_until_stall_detected).await?;
        ensure!(lag_entries > 0.0, "the leader does not report the follower's lag");
        ensure!(slowest < documented::APPEND_TIMEOUT, "a commit waited {slowest:?} for a follower that is not needed");
        cluster.replicas[follower].signal(Signal::CONT)?;
        Ok(())
    });
}

/// Failpoints that corrupt a replica's state once and advance log time once, when their gates are opened.
const DIVERGENCE_FAILPOINTS: &str = "state.apply.corrupt=error*1;clock.leap=error*1";

/// Advances log time by an hour, which triggers a digest comparison. Replicas compare their digests every ten minutes.
fn trigger_digest_comparison(cluster: &Cluster, leader: usize) -> Result<()> {
    cluster.replicas[leader].open_gate_of("clock.leap")
}

#[test]
fn diverged_replica_stops_while_the_majority_continues() {
    let options = ClusterOptions { replica_failpoints: DIVERGENCE_FAILPOINTS, ..ClusterOptions::default() };
    with_unchecked_cluster(options, async |cluster| {
        let leader = cluster.leader(None).await?;
        let other = (leader + 1) % 3;
        cluster.replicas[other].open_gate()?;
        cluster.acquire_and_return().await?;
        cluster.replicas[other].wait_for_failpoints(1, limits::WAIT).await?;
        trigger_digest_comparison(cluster, leader)?;
        let status = cluster.replicas[other].ended(limits::WAIT).await?;
        ensure!(!status.success(), "the replica ended with {status}");
        let log = cluster.replicas[other].log();
        ensure!(
            log.contains("this replica's state differs from the majority's"),
            "the log does not report the divergence"
        );
        // The remaining majority keeps working and agrees on the digest.
        cluster.acquire_and_return().await?;
        let agreed = cluster.events().await?.into_iter().filter(|event| event.kind == "DIGEST_AGREED").count();
        ensure!(agreed > 0, "the majority did not agree on a mark");
        Ok(())
    });
}

#[test]
fn writes_are_rejected_when_no_digest_has_a_majority() {
    let options = ClusterOptions { replica_failpoints: DIVERGENCE_FAILPOINTS, ..ClusterOptions::default() };
    with_unchecked_cluster(options, async |cluster| {
        let leader = cluster.leader(None).await?;
        for other in (0..3).filter(|replica| *replica != leader) {
            cluster.replicas[other].open_gate()?;
        }
        let returned = cluster.begin_return(&cluster.acquire().await?).await?.return_name;
        cluster.wait_for_return(&returned).await?;
        for other in (0..3).filter(|replica| *replica != leader) {
            cluster.replicas[other].wait_for_failpoints(1, limits::WAIT).await?;
        }
        trigger_digest_comparison(cluster, leader)?;
        let refused = until("writes to be refused", limits::WAIT, async || {
            let pool = v1::CreatePoolRequest { pool_id: "late".into(), ..Default::default() };
            let timeout = CallOptions::within(Duration::from_secs(3));
            Ok(cluster.client.write_with(timeout, pool).await.err().filter(|error| error.is("DIVERGED")))
        })
        .await?;
        // The outcome is unknown because the request was retried, and an earlier attempt might have taken effect.
        ensure!(refused.outcome() == remuda_client::Outcome::Unknown, "{refused:?}");
        for replica in &mut cluster.replicas {
            ensure!(replica.is_alive(), "no replica may stop without a majority: {}", replica.name);
        }
        // Acknowledged writes can still be read.
        let request = v1::GetReturnRequest { name: returned, ..Default::default() };
        let read = cluster.client.request(request).await?.ret.context("the return is there")?;
        ensure!(read.result() == v1::r#return::Result::Accepted, "{read:?}");
        Ok(())
    });
}

#[test]
fn graceful_shutdown_logs_no_errors() {
    with_cluster(ClusterOptions::default(), async |cluster| {
        let leader = cluster.leader(None).await?;
        for replica in [(leader + 1) % 3, leader] {
            cluster.replicas[replica].stop(limits::STOP).await?;
            let log = cluster.replicas[replica].log();
            let errors: Vec<&str> = log.lines().filter(|line| line.contains(" ERROR ")).collect();
            ensure!(errors.is_empty(), "{errors:#?}");
            cluster.replicas[replica].start("")?;
        }
        Ok(())
    });
}
