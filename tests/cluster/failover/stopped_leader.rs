//! Tests leaders that are shut down with SIGTERM or paused with SIGSTOP, and calls whose deadline passes while they
//! wait.

use std::cell::Cell;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use remuda_client::{LeaseKey, endpoints};
use remuda_wire::v1;
use remuda_wire::v1::cluster_service_client::ClusterServiceClient;
use remuda_wire::v1::event_service_client::EventServiceClient;
use remuda_wire::v1::lease_service_client::LeaseServiceClient;
use remuda_wire::v1::worker_service_client::WorkerServiceClient;
use rustix::process::Signal;
use tonic::transport::Channel;
use tonic::{Request, Status};
use tonic_types::StatusExt as _;

use crate::fixture::cluster::{Cluster, ClusterOptions, POOL, limits, until, with_cluster};

/// The documented time limits of a graceful shutdown.
mod documented {
    use std::time::Duration;

    /// The time within which another replica must become leader.
    pub(super) const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);
    /// The time within which the process must exit.
    pub(super) const EXIT_TIMEOUT: Duration = Duration::from_secs(15);
}

/// Returns a direct channel to one replica, which bypasses the client's retries.
pub(crate) fn direct_channel(cluster: &Cluster, replica: usize) -> Result<Channel> {
    Ok(endpoints::channel(&format!("http://{}", cluster.endpoint(replica)))?)
}

/// Fetches a worker from one replica with a linearizable read.
pub(crate) async fn read(channel: Channel, worker: String, timeout: Duration) -> Result<v1::GetWorkerResponse, Status> {
    let mut request = Request::new(v1::GetWorkerRequest { name: worker, read: None });
    request.set_timeout(timeout);
    let answer = tokio::time::timeout(timeout, WorkerServiceClient::new(channel).get_worker(request)).await;
    Ok(answer.map_err(|_| Status::deadline_exceeded("no answer"))??.into_inner())
}

/// Checks that the response reflects the lease `key`, which was acknowledged before the read began.
fn check_read_is_fresh(answer: &v1::GetWorkerResponse, key: &LeaseKey) -> Result<()> {
    let header = answer.header.as_ref().context("every answer has a header")?;
    let epoch = answer.worker.as_ref().and_then(|worker| worker.lease.as_ref()).map(|lease| lease.epoch);
    ensure!(
        header.revision >= key.granted_revision && epoch == Some(key.epoch) && !header.stale,
        "epoch {} was granted at {}, later this was read: {answer:?}",
        key.epoch,
        key.granted_revision
    );
    Ok(())
}

#[test]
fn reads_are_never_stale_even_when_the_leader_is_paused() {
    with_cluster(ClusterOptions { agents: &[1], ..ClusterOptions::fast_elections() }, async |cluster| {
        let leader = cluster.leader(None).await?;
        let followers: Vec<usize> = (0..3).filter(|replica| *replica != leader).collect();
        for _ in 0..5 {
            let key = cluster.acquire().await?;
            for follower in &followers {
                // A read is unavailable while the leader is slow to confirm its quorum. Any other error is a failure.
                let answer = until("a follower's response", limits::WAIT, async || {
                    match read(direct_channel(cluster, *follower)?, key.worker.to_string(), limits::WAIT).await {
                        Err(status) if status.code() == tonic::Code::Unavailable => Ok(None),
                        result => Ok(Some(result)),
                    }
                })
                .await??;
                check_read_is_fresh(&answer, &key)?;
                let served_by = answer.header.map_or(0, |header| header.served_by);
                ensure!(served_by == *follower as u64 + 1, "replica {served_by} answered for {}", follower + 1);
            }
            let answer = cluster.begin_return(&key).await?;
            cluster.wait_for_return(&answer.return_name).await?;
        }

        let first = cluster.acquire().await?;
        for replica in [leader, followers[0]] {
            check_response_before_deadline(cluster, replica).await?;
        }
        cluster.replicas[leader].signal(Signal::STOP)?;
        let began = Instant::now();
        let mut answered = 0;
        // Every successful read must be up to date, and reads must succeed once a follower has become leader.
        while began.elapsed() < Duration::from_secs(3) || answered == 0 {
            ensure!(began.elapsed() < limits::WAIT, "the followers elected no leader among them");
            for follower in &followers {
                let channel = direct_channel(cluster, *follower)?;
                if let Ok(answer) = read(channel, first.worker.to_string(), Duration::from_millis(500)).await {
                    check_read_is_fresh(&answer, &first)?;
                    answered += 1;
                }
            }
            tokio::time::sleep(limits::POLL_INTERVAL).await;
        }

        // When the paused leader continues, it must not respond from its outdated state.
        cluster.return_and_wait(&first).await?;
        let second = cluster.acquire().await?;
        let old = direct_channel(cluster, leader)?;
        let asked: Vec<_> =
            (0..20).map(|_| tokio::spawn(read(old.clone(), second.worker.to_string(), limits::STOP))).collect();
        // Let the requests reach the paused leader's socket before it continues.
        tokio::time::sleep(Duration::from_millis(200)).await;
        cluster.replicas[leader].signal(Signal::CONT)?;
        for answer in asked {
            match answer.await? {
                Ok(answer) => check_read_is_fresh(&answer, &second)?,
                Err(status) => ensure!(status.code() == tonic::Code::Unavailable, "{status:?}"),
            }
        }
        cluster.return_and_wait(&second).await?;
        Ok(())
    });
}

/// Sends an acquire that waits longer than the call's deadline. Checks that the replica responds before that deadline,
/// with an unknown outcome.
async fn check_response_before_deadline(cluster: &Cluster, replica: usize) -> Result<()> {
    let log_time_ms = cluster.client.request(v1::GetTimeRequest {}).await?.header.context("a header")?.log_time_ms;
    let request_id = format!("in-vain/{replica}");
    let not_after_ms = log_time_ms + 60_000;
    let mut attempt = 0;
    until("an answer", limits::WAIT, async || {
        attempt += 1;
        let request_id = request_id.clone();
        let mut request = Request::new(v1::AcquireWorkerRequest {
            pool: POOL.into(),
            job_id: "in-vain".into(),
            secret_sha256: vec![7; 32],
            wait: Some(prost_types::Duration { seconds: 30, nanos: 0 }),
            request: Some(v1::RequestOptions { request_id, not_after_ms, attempt, answered_below: 0 }),
            ..Default::default()
        });
        request.set_timeout(Duration::from_millis(300));
        let answer = LeaseServiceClient::new(direct_channel(cluster, replica)?).acquire_worker(request).await;
        let status = answer.err().context("the only worker was leased twice")?;
        // A timeout on the client's side would have no error details.
        let info = status.get_details_error_info().with_context(|| format!("not by the replica: {status:?}"))?;
        ensure!(status.code() == tonic::Code::DeadlineExceeded && info.reason == "DEADLINE_PASSED", "{status:?}");
        ensure!(info.metadata.get("outcome").is_some_and(|outcome| outcome == "unknown"), "{info:?}");
        Ok(Some(()))
    })
    .await?;
    let acquire_request_id = request_id;
    let acquire_not_after_ms = not_after_ms;
    let cancel = v1::CancelAcquireRequest { acquire_request_id, acquire_not_after_ms, request: None };
    cluster.client.write(cancel).await?;
    Ok(())
}

/// Acquires and returns workers until `done` is set, and returns the number of rounds. The client may retry calls, but
/// none may fail.
pub(crate) async fn load(cluster: &Cluster, done: &Cell<bool>) -> Result<u32> {
    let mut rounds = 0;
    loop {
        let last = done.get();
        cluster.acquire_and_return().await?;
        rounds += 1;
        if last {
            return Ok(rounds);
        }
    }
}

/// Returns the leader's ID according to `replica`, or 0 if it knows of none.
pub(crate) async fn leader_seen_by(cluster: &Cluster, replica: usize) -> Result<u64> {
    let mut client = ClusterServiceClient::new(direct_channel(cluster, replica)?);
    let mut request = Request::new(v1::GetClusterStatusRequest {});
    request.set_timeout(Duration::from_secs(2));
    Ok(client.get_cluster_status(request).await?.into_inner().leader_id)
}

#[test]
fn terminated_leader_hands_over_without_failing_calls() {
    with_cluster(ClusterOptions::fast_elections(), async |cluster| {
        let leader = cluster.leader(None).await?;
        let other = (leader + 1) % 3;
        let idle = TcpStream::connect(cluster.endpoint(leader))?;
        let request = v1::WatchEventsRequest { start_revision: 1, ..Default::default() };
        let mut watch =
            EventServiceClient::new(direct_channel(cluster, leader)?).watch_events(request).await?.into_inner();
        ensure!(watch.message().await?.is_some(), "the watch ended unexpectedly");

        let mut process = cluster.replicas.remove(leader);
        // Removing the leader shifted the indices in `cluster.replicas`, so only endpoints are used from here on.
        let done = Cell::new(false);
        let end = async {
            let result = async {
                let began = Instant::now();
                process.signal(Signal::TERM)?;
                until("another leader", documented::HANDOVER_TIMEOUT, async || {
                    let seen = leader_seen_by(cluster, other).await?;
                    Ok((seen != 0 && seen != leader as u64 + 1).then_some(()))
                })
                .await?;
                let left = documented::EXIT_TIMEOUT.saturating_sub(began.elapsed());
                let status = process.ended(left).await?;
                ensure!(status.success(), "the leader ended with {status}");
                Ok(())
            }
            .await;
            done.set(true);
            result
        };
        let (rounds, ended) = tokio::join!(load(cluster, &done), end);
        ended.with_context(|| process.tail())?;
        ensure!(rounds? > 0);
        process.start("")?;
        cluster.replicas.insert(leader, process);
        drop((idle, watch));
        Ok(())
    });
}
