//! Tests that a lease that is being renewed never expires because of leader changes, partitions or clock jumps.
//!
//! Log time follows the monotonic clock, and advances only while the leader is in contact with a quorum. A paused or
//! partitioned cluster therefore uses up none of a lease's time, and wall clocks are only for display. The tests also
//! check the converse: a lease that is not renewed expires once log time advances again.
//!
//! The tests confirm that their fault took effect, from the bytes held by the proxies, the event timestamps or a change
//! of leader. The simulation in `src/server/raft/simulation` covers pauses and the other kinds of partition.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use remuda_client::{Acquire, LeaseKey, Secret};
use remuda_tests::support::tools;
use remuda_tests::wall;
use remuda_wire::v1;
use remuda_wire::v1::lease_service_client::LeaseServiceClient;
use tonic::{Code, Request, Status};
use tonic_types::StatusExt as _;

use crate::failover::stopped_leader::{direct_channel, leader_seen_by, read};
use crate::fixture::cluster::{Cluster, ClusterOptions, REPLICAS, limits, until, with_cluster};
use crate::fixture::metrics::counter;

/// The TTL of every lease in these tests.
const TTL: Duration = Duration::from_secs(2);
/// How long each fault lasts, which is longer than the TTL.
const FAULT_DURATION: Duration = Duration::from_secs(3);
/// The granularity of log time. A grant is stamped with the previous tick, so up to this much of a lease may have
/// passed when it begins. Clients subtract one tick for the same reason.
const TICK: Duration = Duration::from_millis(100);
/// How long log time may keep advancing after the last contact with a quorum: half the leader lease plus a few ticks.
const LOG_TIME_OVERRUN: Duration = Duration::from_millis(900);

/// Checks that a lease that its client keeps renewing survives `fault`, and for longer than its TTL afterward.
fn check_renewed_lease_survives(options: ClusterOptions, fault: impl AsyncFnOnce(&mut Cluster) -> Result<()>) {
    with_cluster(options, async |cluster| {
        let asked = cluster.call_start();
        let mut acquire = Acquire::new("pools/default", "patient".parse()?);
        acquire.ttl = Some(TTL);
        let mut lease = cluster.client.acquire(&acquire).await?;
        let key = lease.key().clone();
        cluster.record_acquire(asked, &key, Duration::ZERO);
        fault(cluster).await?;
        let ended = tokio::time::timeout(FAULT_DURATION, lease.ended()).await;
        ensure!(ended.is_err(), "{ended:?}");
        let ended = cluster.events_of("WORKER_RETURNING", &key).await?;
        ensure!(ended.is_empty(), "{ended:?}");
        cluster.return_and_wait(&key).await?;
        Ok(())
    });
}

#[test]
fn renewed_lease_survives_repeated_leader_changes() {
    /// The minimum number of leader changes that the test causes.
    const MIN_LEADER_CHANGES: u32 = 6;
    check_renewed_lease_survives(ClusterOptions::fast_elections(), async |cluster| {
        let began = Instant::now();
        let mut changes = 0;
        while began.elapsed() < FAULT_DURATION || changes < MIN_LEADER_CHANGES {
            ensure!(began.elapsed() < limits::WAIT, "only {changes} changes of leadership");
            let term = term_of_leader(cluster, 0).await?;
            // The transfer can fail if no follower is sufficiently caught up. It can also be retried at the new leader,
            // which may hand leadership back, so check the term instead of the leader's ID.
            if cluster.client.request(v1::TransferLeaderRequest { to: 0 }).await.is_ok() {
                term_of_leader(cluster, term + 1).await?;
                changes += 1;
            }
        }
        // A replica may have missed the briefest leaders, so require only half of the changes.
        for replica in 0..usize::from(REPLICAS) {
            let seen = counter(cluster, replica, "remuda_raft_leader_changes_total")?;
            ensure!(
                seen > f64::from(MIN_LEADER_CHANGES / 2),
                "replica {} has seen {seen} of {changes} changes",
                replica + 1
            );
        }
        Ok(())
    });
}

/// Waits for a leader whose term is at least `min_term`, and returns its term.
async fn term_of_leader(cluster: &Cluster, min_term: u64) -> Result<u64> {
    until("a leader of a later term", limits::WAIT, async || {
        let status = cluster.client.request(v1::GetClusterStatusRequest {}).await?;
        let term = status.header.map_or(0, |header| header.term);
        Ok((status.leader_id != 0 && term >= min_term).then_some(term))
    })
    .await
}

/// Waits for the lease to expire, and returns the event that ended it.
async fn expired(cluster: &Cluster, key: &LeaseKey) -> Result<v1::Event> {
    until("the lease to expire", limits::WAIT, async || {
        let ended = cluster.events_of("WORKER_RETURNING", key).await?;
        Ok(ended.into_iter().find(|event| event.cause == "LEASE_EXPIRED" && event.epoch == key.epoch))
    })
    .await
}

/// Returns the event in which the lease was granted.
async fn granted(cluster: &Cluster, key: &LeaseKey) -> Result<v1::Event> {
    let granted = cluster.events_of("WORKER_LEASED", key).await?;
    granted.into_iter().find(|event| event.epoch == key.epoch).context("the grant has an event")
}

/// Returns the leader's wall-clock time at an event, in milliseconds since the Unix epoch.
fn wall_ms(event: &v1::Event) -> Result<i64> {
    let at = event.at.context("every event has a wall time")?;
    Ok(at.seconds * 1_000 + i64::from(at.nanos) / 1_000_000)
}

/// A summary of a replica's responses while it was partitioned.
#[derive(Debug, Default)]
struct Replies {
    /// The number of calls that failed with `UNAVAILABLE`, as expected.
    unavailable: usize,
    /// A description of each unexpected response.
    unexpected: Vec<String>,
}

impl Replies {
    /// Records a response. `early` means that the write was sent before the leader could have noticed the partition, so
    /// it may be in the log. Such a write may also time out, provided that its outcome is reported as unknown.
    fn note<T>(&mut self, call: &str, early: bool, answer: Result<tonic::Response<T>, Status>) {
        match answer {
            Err(status) if status.code() == Code::Unavailable => self.unavailable += 1,
            Err(status) if early && status.code() == Code::DeadlineExceeded && is_unknown(&status) => {}
            Err(status) => self.unexpected.push(format!("{call}: {status:?}")),
            Ok(_) => self.unexpected.push(format!("{call}: success")),
        }
    }
}

/// Returns `true` if the error says that the call may have taken effect.
fn is_unknown(status: &Status) -> bool {
    let info = status.get_details_error_info();
    info.is_some_and(|info| info.metadata.get("outcome").is_some_and(|outcome| outcome == "unknown"))
}

/// Repeatedly sends `replica` the calls that need a quorum, for the duration `time` and at least twice, and summarizes
/// its responses.
async fn call_partitioned_replica(
    cluster: &Cluster,
    replica: usize,
    held: &LeaseKey,
    time: Duration,
) -> Result<Replies> {
    fn timed<T>(message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(Duration::from_secs(2));
        request
    }
    let log_time_ms = cluster.client.request(v1::GetTimeRequest {}).await?.header.context("a header")?.log_time_ms;
    let options = |id: String| {
        let request_id = format!("alone/{id}");
        let not_after_ms = log_time_ms + 60_000;
        Some(v1::RequestOptions { request_id, not_after_ms, attempt: 1, answered_below: 0 })
    };
    let worker = held.worker.to_string();
    let epoch = held.epoch;
    let secret = held.secret.bytes().to_vec();
    let mut leases = LeaseServiceClient::new(direct_channel(cluster, replica)?);
    let mut replies = Replies::default();
    let began = Instant::now();
    for round in 0.. {
        let early = began.elapsed() < LOG_TIME_OVERRUN;
        if round >= 2 && began.elapsed() > time {
            break;
        }
        let acquire = v1::AcquireWorkerRequest {
            pool: "pools/default".into(),
            job_id: "nobody".into(),
            secret_sha256: Secret::random().sha256(),
            request: options(format!("acquire-{round}")),
            ..Default::default()
        };
        let return_request = v1::ReturnWorkerRequest {
            worker: worker.clone(),
            job_id: held.job.to_string(),
            epoch,
            secret: secret.clone(),
            outcome: v1::JobOutcome::Success.into(),
            exit_code: None,
            not_started: false,
            agent_unreachable: false,
            after_exit: false,
            request: options(format!("return-{round}")),
        };
        let renewals = vec![v1::Renewal { worker: worker.clone(), epoch, secret: secret.clone(), ttl: None }];
        replies.note("acquire", early, leases.acquire_worker(timed(acquire)).await);
        replies.note("return", early, leases.return_worker(timed(return_request)).await);
        replies.note("renew", early, leases.renew_leases(timed(v1::RenewLeasesRequest { renewals })).await);
        let seen = read(direct_channel(cluster, replica)?, worker.clone(), Duration::from_secs(2)).await;
        replies.note("read", false, seen.map(tonic::Response::new));
        tokio::time::sleep(limits::POLL_INTERVAL).await;
    }
    Ok(replies)
}

#[test]
fn partitioned_leader_fails_all_calls_while_the_majority_renews_leases() {
    let options = ClusterOptions { proxied: true, agents: &[3], ..ClusterOptions::fast_elections() };
    check_renewed_lease_survives(options, async |cluster| {
        let kept = cluster.acquire().await?;
        let old = cluster.leader(None).await?;
        let cluster = &*cluster;
        cluster.links()?.cut(|flow| flow.touches(old));
        let others = async {
            cluster.leader(Some(old)).await?;
            let key = cluster.acquire().await?;
            cluster.return_and_wait(&key).await
        };
        let asked = call_partitioned_replica(cluster, old, &kept, FAULT_DURATION);
        let (replies, others) = tokio::join!(asked, others);
        let (replies, _) = (replies?, others.context("the others have a quorum")?);
        ensure!(replies.unexpected.is_empty(), "the replica that was cut off said {:?}", replies.unexpected);
        ensure!(replies.unavailable >= 8, "only {} responses were UNAVAILABLE", replies.unavailable);
        let held = cluster.links()?.held();
        ensure!(held.keys().all(|(from, to)| *from == old || *to == old) && held.len() == 4, "{held:?}");

        cluster.links()?.heal(|_| true);
        until("the old leader to follow", limits::WAIT, async || {
            let seen = leader_seen_by(cluster, old).await?;
            Ok((seen != 0 && seen != old as u64 + 1).then_some(()))
        })
        .await?;
        let events = cluster.events().await?;
        ensure!(!events.iter().any(|event| event.job_id == "nobody"), "a failed acquire took effect");
        ensure!(cluster.events_of("WORKER_RETURNING", &kept).await?.is_empty(), "a failed return took effect");
        cluster.return_and_wait(&kept).await?;
        Ok(())
    });
}

/// Shifts the leader's wall clock. Checks that event timestamps, log time and lease expiry do not follow it.
/// Returns `false` if the leader changed, which makes the attempt inconclusive.
async fn jump(cluster: &Cluster, seconds: i64) -> Result<bool> {
    /// The allowed difference between an event's timestamp and the test's clock reading, in milliseconds.
    const TOLERANCE_MS: i64 = 10_000;
    let leader = cluster.leader(None).await?;
    cluster.clocks[leader].jump(seconds)?;
    let began = Instant::now();
    let unrenewed = cluster.acquire_for(TTL).await?;
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?.as_millis();
    let granted = granted(cluster, &unrenewed).await?;
    let shown = wall_ms(&granted)? - i64::try_from(now)?;
    if cluster.leader(None).await? != leader {
        cluster.clocks[leader].jump(0)?;
        return Ok(false);
    }
    let checks = cluster.client.request(v1::GetClusterStatusRequest {}).await?.checks;
    ensure!(checks.iter().any(|check| check.name == "CLOCK_ODD" && !check.problem.is_empty()), "no clock has moved");
    ensure!(shown.abs() < TOLERANCE_MS, "the clock was moved by {seconds} s, and an event is off by {shown} ms");
    let expired = expired(cluster, &unrenewed).await?;
    let log = Duration::from_millis(expired.log_time_ms - granted.log_time_ms);
    let real = began.elapsed();
    ensure!(log >= TTL, "expired after {log:?} of log time");
    ensure!(log <= real + LOG_TIME_OVERRUN, "{log:?} of log time in {real:?}");
    ensure!(real + TICK >= TTL, "the lease expired after only {real:?}");
    cluster.wait_for_return(&expired.return_name).await?;
    Ok(true)
}

#[test]
fn renewed_lease_survives_wall_clock_jumps() {
    const HOUR: i64 = 3_600;
    if wall::library().is_none() {
        return tools::skip("there is no libfaketime on this machine; `make test-integration` installs it");
    }
    check_renewed_lease_survives(
        ClusterOptions { fake_clocks: true, ..ClusterOptions::fast_elections() },
        async |cluster| {
            for hours in [3, -5] {
                while !jump(cluster, hours * HOUR).await.with_context(|| format!("by {hours} h"))? {}
            }
            // The new leader's clock is correct, and thus five hours ahead of the old leader's.
            let leader = cluster.leader(None).await?;
            until("a transfer", limits::WAIT, async || {
                Ok(cluster.client.request(v1::TransferLeaderRequest { to: 0 }).await.ok())
            })
            .await?;
            cluster.leader(Some(leader)).await?;
            let events = cluster.events().await?;
            ensure!(events.windows(2).all(|pair| pair[0].log_time_ms <= pair[1].log_time_ms), "log time went back");
            Ok(())
        },
    );
}
