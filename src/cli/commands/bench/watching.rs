//! The watchers of the `watch` benchmark. They measure how long each lease event takes to arrive, and check that none
//! is missed.
//!
//! ```text
//!   client: sent[job] = now, acquire ──> commit ──> events ──> watcher 1 .. n: now - sent[job]
//! ```
//!
//! Latency is measured from sending the acquire, so it includes the commit.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::RwLock;
use remuda_client::{WatchItem, WatchOptions, WatchStart, WatchStream};
use remuda_measure::{Call, Load, LoadResult, Tally};
use remuda_wire::v1;
use tokio::task::JoinSet;

use super::workload::{IN_FLIGHT_TIMEOUT, SharedWorkload};
use crate::error::Failure;

/// How long the watchers have to receive the remaining lease events after the load ends.
const EVENT_DELIVERY_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval at which the watchers' event counts are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The event subscriptions that the `watch` benchmark holds open on its pool.
pub(super) struct EventWatchers {
    /// The time at which each job's acquire was sent.
    sent: Arc<RwLock<HashMap<String, Instant>>>,
    /// The number of lease events that each watcher has received.
    received: Vec<Arc<AtomicU64>>,
    /// The number of leases that had already been granted when the watches were opened.
    leases: u64,
    tasks: JoinSet<()>,
}

impl EventWatchers {
    /// Opens `count` subscriptions to the pool's events, which record their delivery latencies in `tally`. Leases one
    /// worker as a test, and waits until each subscription has received that event.
    pub(super) async fn open(workload: &SharedWorkload, count: usize, tally: &Arc<Tally>) -> Result<Self, Failure> {
        let now = workload.clients[0].request(v1::ListPoolsRequest { page_size: 1, ..Default::default() }).await?;
        let from = now.header.map_or(0, |header| header.revision) + 1;

        let sent = Arc::default();
        let received = (0..count).map(|_| Arc::default()).collect();
        let mut watchers =
            Self { sent, received, leases: workload.ledger.lease_and_return_counts().0 as u64, tasks: JoinSet::new() };

        for (number, received) in watchers.received.iter().enumerate() {
            let options =
                WatchOptions { parent: workload.pool.clone(), from: WatchStart::Revision(from), ..Default::default() };
            let changes = workload.clients[number % workload.clients.len()].watch(options);
            watchers.tasks.spawn(record_lease_events(
                changes,
                Arc::clone(&watchers.sent),
                Arc::clone(received),
                Arc::clone(tally),
            ));
        }

        // Run one unmeasured cycle. A watcher that receives its event is known to be ready.
        let unmeasured = Tally::default();
        workload
            .run_lease_cycle(
                &unmeasured,
                Call { caller: 0, number: 0, due: Instant::now() },
                workload.next_job_name().1,
            )
            .await;
        let broken = watchers.wait_for_delivery(workload).await;
        if let Some(first) = broken.first() {
            return Err(Failure::Unhealthy(first.clone()));
        }
        Ok(watchers)
    }

    /// Repeatedly acquires workers and gives them back, with the rate and concurrency that `load` specifies. Records
    /// when each lease is requested, so that the delay of its event can be measured.
    pub(super) async fn run_load(&self, workload: &SharedWorkload, tally: &Arc<Tally>, load: Load) -> LoadResult {
        let workload = Arc::clone(workload);
        let tally = Arc::clone(tally);
        let sent = Arc::clone(&self.sent);
        load.run(move |call| {
            let workload = Arc::clone(&workload);
            let tally = Arc::clone(&tally);
            let sent = Arc::clone(&sent);
            async move {
                let (_, job) = workload.next_job_name();
                sent.write().insert(job.clone(), Instant::now());
                workload.run_lease_cycle(&tally, call, job).await;
            }
        })
        .await
    }

    /// Waits for the watchers to receive all lease events, then stops them. Returns a violation message for each
    /// watcher that missed some.
    pub(super) async fn close(mut self, workload: &SharedWorkload) -> Vec<String> {
        let broken = self.wait_for_delivery(workload).await;
        self.tasks.shutdown().await;
        broken
    }

    async fn wait_for_delivery(&self, workload: &SharedWorkload) -> Vec<String> {
        let leases = workload.ledger.lease_and_return_counts().0 as u64 - self.leases;
        let deadline = Instant::now() + EVENT_DELIVERY_TIMEOUT.min(IN_FLIGHT_TIMEOUT);
        loop {
            // An acquire that got no response may still have been granted, so extra events are acceptable.
            let behind = |received: &Arc<AtomicU64>| received.load(Ordering::SeqCst) < leases;
            if !self.received.iter().any(behind) {
                return Vec::new();
            }
            if Instant::now() > deadline {
                let late = self.received.iter().enumerate().filter(|(_, received)| behind(received));
                let describe = |(number, received): (usize, &Arc<AtomicU64>)| {
                    let received = received.load(Ordering::SeqCst);
                    format!("faithful_events: watcher {number} received the events of {received} of {leases} leases")
                };
                return late.map(describe).collect();
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Counts and times lease events until the task is aborted or the watch fails.
async fn record_lease_events(
    mut changes: WatchStream,
    sent: Arc<RwLock<HashMap<String, Instant>>>,
    received: Arc<AtomicU64>,
    tally: Arc<Tally>,
) {
    while let Some(part) = changes.next().await {
        let events = match part {
            Ok(WatchItem::Events { events, .. }) => events,
            Ok(WatchItem::Workers { .. } | WatchItem::Bookmark { .. }) => continue,
            Err(error) => {
                tally.failed("watch", error.reason());
                return;
            }
        };
        for event in events.iter().filter(|event| event.to() == v1::worker::State::Busy) {
            received.fetch_add(1, Ordering::SeqCst);
            if let Some(sent) = sent.read().get(&event.job_id) {
                tally.succeeded("watch", sent.elapsed());
            }
        }
    }
}
