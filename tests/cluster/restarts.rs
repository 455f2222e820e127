//! Deaths of everything at once, a follower that stays dead, and watches while leaders die.
//!
//! All replicas are killed with -9 behind an answer, without a failpoint: whatever each was doing, what was answered is
//! there. What the kernel holds outlives such a death, so a sync that was left out does not show here. It does in the chaos
//! harness, whose fault `power-all` stops the replicas' file systems at once, so that they find only what was synced.
//!
//! Never here: single deaths.

mod failover;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use remuda_client::LeaseKey;
use remuda_wire::v1;
use remuda_wire::v1::event_service_client::EventServiceClient;

use crate::cluster::{Cluster, Shape, limits, tried};
use crate::stopped::straight_to;

/// Leaders killed: an election takes no longer than most do.
const DEATHS: usize = 2;

#[test]
fn what_was_acknowledged_is_there_after_all_replicas_were_killed_at_once() {
    tried(Shape { agents: &[3], ..Shape::electing() }, async |cluster| {
        let (kept, returned) = (cluster.acquire().await?, cluster.acquire().await?);
        keep_busy(cluster, Duration::from_secs(1)).await?;
        // Nothing lies between this answer and the deaths.
        let answer = cluster.begin_return(&returned).await?;
        for replica in &mut cluster.replicas {
            replica.signal(rustix::process::Signal::KILL)?;
        }
        for replica in &mut cluster.replicas {
            replica.ended(limits::STOP).await?;
            replica.start("")?;
        }
        cluster.accepted(&answer.return_name).await?;
        let request = remuda_wire::v1::GetLeaseRequest { worker: kept.worker.to_string(), read: None };
        let lease = cluster.client.ask(request).await?.lease.context("the lease is there")?;
        ensure!((lease.epoch, lease.job_id.as_str()) == (kept.epoch, kept.job.as_str()), "{lease:?}");
        let renewed = cluster.client.renew(&kept, None).await?;
        ensure!(renewed.refused.is_empty(), "{renewed:?}");
        let answer = cluster.begin_return(&kept).await?;
        cluster.accepted(&answer.return_name).await?;
        Ok(())
    });
}

/// Acquires and returns the free worker for a while.
async fn keep_busy(cluster: &Cluster, time: Duration) -> Result<()> {
    let began = std::time::Instant::now();
    while began.elapsed() < time {
        let key: LeaseKey = cluster.acquire().await?;
        let answer = cluster.begin_return(&key).await?;
        cluster.accepted(&answer.return_name).await?;
    }
    Ok(())
}

#[test]
fn a_dead_follower_does_not_keep_its_leader_busy() {
    const WHILE: Duration = Duration::from_secs(2);
    tried(Shape::default(), async |cluster| {
        let leader = cluster.leader(None).await?;
        let follower = (leader + 1) % cluster.replicas.len();
        cluster.replicas[follower].kill()?;
        let key = cluster.acquire().await?;
        let before = cluster.replicas[leader].busy()?;
        // How busy it is in this time is what is measured.
        tokio::time::sleep(WHILE).await;
        let busy = cluster.replicas[leader].busy()? - before;
        ensure!(busy < WHILE / 3, "the leader was busy for {busy:?} of {WHILE:?}");
        cluster.replicas[follower].start("")?;
        let answer = cluster.begin_return(&key).await?;
        cluster.accepted(&answer.return_name).await?;
        Ok(())
    });
}

/// Else each election would send every agent and every waiting client to another replica, all at once.
#[test]
fn a_watch_at_a_follower_outlives_the_deaths_of_leaders() {
    tried(Shape { agents: &[1], ..Shape::electing() }, async |cluster| {
        let mut dead = None;
        for _ in 0..DEATHS {
            let leader = cluster.leader(None).await?;
            // One that was started a moment ago may not serve yet.
            let alive = (0..3).find(|replica| *replica != leader && Some(*replica) != dead);
            let watched = alive.context("a follower that was not killed")?;
            let request = v1::WatchEventsRequest { send_initial: true, ..Default::default() };
            let mut watch =
                EventServiceClient::new(straight_to(cluster, watched)?).watch_events(request).await?.into_inner();
            ensure!(watch.message().await?.is_some(), "the watch is open");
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
            let returned = cluster.begin_return(&lease).await?;
            cluster.accepted(&returned.return_name).await?;
            cluster.replicas[leader].start("")?;
            dead = Some(leader);
        }
        Ok(())
    });
}
