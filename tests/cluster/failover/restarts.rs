//! Tests killing all replicas at once, a follower that stays down, and watches across leader failures.
//!
//! All replicas are killed with SIGKILL right after a response, and every acknowledged write must survive. The kernel's
//! page cache survives too, so these tests cannot detect a missing sync. The chaos harness can: its `power-all` fault
//! stops all file systems at once, leaving only synced data.

mod failover;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use remuda_testbed::Process;
use remuda_wire::v1;
use remuda_wire::v1::event_service_client::EventServiceClient;

use crate::failover::stopped_leader::direct_channel;
use crate::fixture::cluster::{Cluster, ClusterOptions, limits, with_cluster};

/// How many leaders the watch test kills in a row.
const LEADER_KILLS: usize = 2;

#[test]
fn acknowledged_writes_survive_killing_all_replicas() {
    with_cluster(ClusterOptions { agents: &[3], ..ClusterOptions::fast_elections() }, async |cluster| {
        let kept = cluster.acquire().await?;
        let returned = cluster.acquire().await?;
        keep_busy(cluster, Duration::from_secs(1)).await?;
        // Kill the replicas immediately after this response.
        let answer = cluster.begin_return(&returned).await?;
        for replica in &mut cluster.replicas {
            replica.signal(rustix::process::Signal::KILL)?;
        }
        for replica in &mut cluster.replicas {
            replica.ended(limits::STOP).await?;
            replica.start("")?;
        }
        cluster.wait_for_return(&answer.return_name).await?;
        let request = remuda_wire::v1::GetLeaseRequest { worker: kept.worker.to_string(), read: None };
        let lease = cluster.client.request(request).await?.lease.context("the lease is there")?;
        ensure!((lease.epoch, lease.job_id.as_str()) == (kept.epoch, kept.job.as_str()), "{lease:?}");
        let renewed = cluster.client.renew(&kept, None).await?;
        ensure!(renewed.refused.is_empty(), "{renewed:?}");
        cluster.return_and_wait(&kept).await?;
        Ok(())
    });
}

/// Repeatedly acquires and returns the free worker for the given time.
async fn keep_busy(cluster: &Cluster, time: Duration) -> Result<()> {
    let began = std::time::Instant::now();
    while began.elapsed() < time {
        cluster.acquire_and_return().await?;
    }
    Ok(())
}

/// Returns the CPU time that a running process has used.
fn cpu_time(process: &Process) -> Result<Duration> {
    let pid = process.pid().with_context(|| format!("{} is not running", process.name))?;
    let stat = procfs::process::Process::new(i32::try_from(pid)?)?.stat()?;
    Ok(Duration::from_millis((stat.utime + stat.stime) * 1000 / procfs::ticks_per_second()))
}

#[test]
fn leader_does_not_spin_on_a_dead_follower() {
    const MEASUREMENT_INTERVAL: Duration = Duration::from_secs(2);
    with_cluster(ClusterOptions::default(), async |cluster| {
        let leader = cluster.leader(None).await?;
        let follower = (leader + 1) % cluster.replicas.len();
        cluster.replicas[follower].kill()?;
        let key = cluster.acquire().await?;
        let before = cpu_time(&cluster.replicas[leader])?;
        // Measure the leader's CPU time over this interval.
        tokio::time::sleep(MEASUREMENT_INTERVAL).await;
        let cpu_time = cpu_time(&cluster.replicas[leader])? - before;
        ensure!(
            cpu_time < MEASUREMENT_INTERVAL / 3,
            "the leader was busy for {cpu_time:?} of {MEASUREMENT_INTERVAL:?}"
        );
        cluster.replicas[follower].start("")?;
        cluster.return_and_wait(&key).await?;
        Ok(())
    });
}

/// If a watch ended with its leader, each election would make all agents and waiting clients reconnect at once.
#[test]
fn watch_on_a_follower_survives_leader_failures() {
    with_cluster(ClusterOptions { agents: &[1], ..ClusterOptions::default() }, async |cluster| {
        for _ in 0..LEADER_KILLS {
            // A replica that is still starting cannot vote, and without a quorum the watch would rightly end.
            cluster.wait_for_convergence().await?;
            let leader = cluster.leader(None).await?;
            let watched = (leader + 1) % cluster.replicas.len();
            let request = v1::WatchEventsRequest { send_initial: true, ..Default::default() };
            let mut watch =
                EventServiceClient::new(direct_channel(cluster, watched)?).watch_events(request).await?.into_inner();
            ensure!(watch.message().await?.is_some(), "the watch ended unexpectedly");
            cluster.replicas[leader].kill()?;
            cluster.leader(Some(leader)).await?;
            let lease = cluster.acquire().await?;
            loop {
                let message = watch.message().await.context("the watch ended with its leader")?;
                let events = message.context("the watch is over")?.events;
                if events.iter().any(|event| event.revision == lease.granted_revision) {
                    break;
                }
            }
            cluster.return_and_wait(&lease).await?;
            cluster.replicas[leader].start("")?;
        }
        Ok(())
    });
}
