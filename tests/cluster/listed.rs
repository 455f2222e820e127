//! Checks the listings that operators use against what the test did: waiters, past events, replica details and past
//! leaders.

use std::collections::HashMap;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use prost_types::Timestamp;
use remuda_client::{Acquire, Client};
use remuda_wire::v1;

use crate::cluster::{Cluster, limits, until};

fn time(at: Option<Timestamp>) -> Result<SystemTime> {
    Ok(SystemTime::try_from(at.context("a time")?)?)
}

/// Waits until exactly `count` acquires are queued in the pool.
async fn wait_for_queue_length(client: &Client, pool: &str, count: u32) -> Result<()> {
    until("the queue", limits::WAIT, async || {
        let pool = client.ask(v1::GetPoolRequest { name: pool.into(), read: None }).await?.pool.context("a pool")?;
        Ok((pool.waiting == count).then_some(()))
    })
    .await
}

/// Checks the waiter list of a pool whose only worker is leased. The job `second` must already be queued, with the
/// timeout `wait`.
pub(crate) async fn check_waiter_list(cluster: &Cluster, (pool, worker): (&str, &str), wait: Duration) -> Result<()> {
    let (client, mut asking) = (&cluster.client, Vec::new());
    for (source, job, selector, count, priority) in [(worker, "named", "", 1, 9), (pool, "pair", "rack=7", 2, 0)] {
        let mut acquire = Acquire::new(source, job.parse()?).wait(limits::WAIT).selector(selector);
        acquire.priority = priority;
        let caller = client.held_by("bob@desk");
        asking.push(tokio::spawn(async move { caller.acquire_all(&acquire, count).await }));
        wait_for_queue_length(client, pool, 1 + u32::try_from(asking.len())?).await?;
    }
    let request = v1::ListWaitersRequest { pool: pool.into(), page_size: 1, ..Default::default() };
    let found = client.list(request).await?.waiters;
    let told: Vec<_> = found.iter().map(|waiter| (waiter.place, waiter.job_id.as_str(), waiter.ahead)).collect();
    ensure!(told == [(1, "named", 0), (2, "second", 1), (3, "pair", 2)], "{found:?}");
    for waiter in &found {
        let [named, second, pair] = ["named", "second", "pair"].map(|job| waiter.job_id == job);
        let expected = v1::Waiter {
            pool: pool.into(),
            job_labels: if second { crate::shown::job_labels() } else { HashMap::new() },
            selector: if pair { "rack=7" } else { "" }.into(),
            priority: if named { 9 } else { 0 },
            fits: Some(v1::WorkerCounts { busy: 1, ..Default::default() }),
            stuck: pair,
            worker: if named { worker } else { "" }.into(),
            count: if pair { 2 } else { 1 },
            holder: if second { "tester" } else { "bob@desk" }.into(),
            ..waiter.clone()
        };
        ensure!(*waiter == expected, "{waiter:?}\nis not {expected:?}");
    }
    let second = &found[1];
    let events = cluster.events().await?.into_iter();
    let queued = events.rev().find(|event| event.kind == "WAITER_QUEUED" && event.job_id == "second");
    let queued = queued.context("its event")?;
    ensure!(queued.detail == format!("waiter {}", second.waiter), "{queued:?} {second:?}");
    let (from, until) = (time(second.queued_at)?, time(second.expires_at)?);
    ensure!(until.duration_since(from)? == wait, "{second:?}");
    let noted = time(queued.at)?;
    let apart = noted.duration_since(from).or_else(|_| from.duration_since(noted))?;
    ensure!(apart < Duration::from_secs(5), "{queued:?} {second:?}");
    // Cancelling an acquire removes it from the queue.
    asking.iter().for_each(tokio::task::JoinHandle::abort);
    wait_for_queue_length(client, pool, 1).await
}

/// Checks that paging backward through `ListEvents` yields all events of a pool, and that routine events are included
/// only on request.
pub(crate) async fn check_event_pages(cluster: &Cluster, pool: &str) -> Result<()> {
    let events = cluster.events().await?.into_iter();
    let ours: Vec<v1::Event> = events.filter(|event| event.pool == pool).collect();
    for routine in [true, false] {
        let mut request = v1::ListEventsRequest {
            parent: pool.into(),
            before_revision: ours.last().context("events")?.revision + 1,
            page_size: 3,
            routine,
            read: None,
        };
        let (mut found, mut left_out, mut pages) = (Vec::new(), 0, 0);
        loop {
            let page = cluster.client.ask(request.clone()).await?;
            let within = page.from_revision..request.before_revision;
            ensure!(page.events.iter().all(|event| within.contains(&event.revision)), "{request:?}: {page:?}");
            ensure!(page.events.len() >= 3 || !page.more, "{request:?}: {page:?}");
            found = [page.events, found].concat();
            (left_out, pages) = (left_out + page.left_out as usize, pages + 1);
            if !page.more {
                break;
            }
            request.before_revision = page.from_revision;
        }
        ensure!(pages > 1 && (left_out == 0) == routine, "{left_out} were left out of {pages} pages");
        ensure!(found.len() + left_out == ours.len(), "{} and {left_out} of {}", found.len(), ours.len());
        let mut all = ours.iter();
        ensure!(found.iter().all(|event| all.any(|known| known == event)), "{found:?}\nare not of {ours:?}");
    }
    Ok(())
}

/// Checks the host details of each replica and the history of leaders in a cluster status response.
pub(crate) fn check_replica_details(cluster: &Cluster, status: &v1::GetClusterStatusResponse) -> Result<()> {
    for replica in &status.replicas {
        let admin = cluster.ports.admin(u16::try_from(replica.id)?);
        ensure!(replica.admin_endpoint == format!("http://{admin}"), "{replica:?}");
        ensure!(time(replica.started_at)?.elapsed()? < limits::TEST, "{replica:?}");
        ensure!((1..=replica.disk_total_bytes).contains(&replica.disk_free_bytes), "{replica:?}");
        let used = Duration::try_from(replica.processor_time.context("its processor time")?)?;
        ensure!(used > Duration::ZERO, "{replica:?}");
    }
    let (last, before) = status.leaders.split_last().context("a leader")?;
    let term = status.header.as_ref().map(|header| header.leader_term);
    ensure!((last.id, Some(last.term), last.to) == (status.leader_id, term, None), "{status:?}");
    ensure!(before.iter().all(|led| led.to.is_some()) && time(last.from)?.elapsed()? < limits::TEST, "{status:?}");
    Ok(())
}
