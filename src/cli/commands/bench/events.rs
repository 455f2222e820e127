//! Reads the benchmark pool's events incrementally, before the registry discards them.
//!
//! The registry keeps the last million events. They are read both during and after each leg (one timed measurement), so
//! that a long run does not miss any. If events are lost anyway, the run fails because it cannot be checked.

use std::pin::pin;
use std::time::Duration;

use remuda_client::{Client, WatchItem, WatchOptions, WatchStart};
use remuda_wire::v1::{self, worker::State};

use super::ledger::{EventKind, LeaseEvent};
use crate::error::Failure;

/// The interval at which the pool's events are read during a measurement. The cluster retains a million events, which
/// lasts about a minute at the highest lease rate observed. Measurements of typical length finish before the first
/// read.
pub(super) const EVENT_READ_INTERVAL: Duration = Duration::from_secs(15);

/// The interval at which the pool's events are read while the simulated workers register. Nothing is being measured
/// then, and registration can produce all the million events that the cluster retains within [`EVENT_READ_INTERVAL`].
pub(super) const STARTUP_EVENT_READ_INTERVAL: Duration = Duration::from_secs(2);

/// Runs the future `leg` to completion and returns its result. Meanwhile calls `read` repeatedly to fetch the cluster's
/// events, with a pause of `interval` between calls.
///
/// The two run concurrently. If `leg` finishes during a read, that read is completed before returning.
pub(super) async fn run_with_periodic_read<T>(
    leg: impl Future<Output = T>,
    interval: Duration,
    mut read: impl AsyncFnMut() -> Result<(), Failure>,
) -> Result<T, Failure> {
    let mut leg = pin!(leg);
    loop {
        if let Ok(ended) = tokio::time::timeout(interval, &mut leg).await {
            return Ok(ended);
        }
        let mut reading = pin!(read());
        tokio::select! {
            ended = &mut leg => {
                reading.await?;
                return Ok(ended);
            }
            read = &mut reading => read?,
        }
    }
}

/// An incremental reader of one pool's events.
pub(super) struct EventReader {
    client: Client,
    pool: String,
    from: WatchStart,
    /// The revision (Raft log index) of the latest event read so far.
    last_revision: u64,
    events: Vec<LeaseEvent>,
}

impl EventReader {
    /// Creates a reader that starts at `revision`.
    pub(super) fn starting_at(client: Client, pool: String, revision: u64) -> Self {
        Self { client, pool, from: WatchStart::Revision(revision), last_revision: 0, events: Vec::new() }
    }

    /// Reads events until `revision` has been reached.
    pub(super) async fn read_to(&mut self, revision: u64) -> Result<(), Failure> {
        // The replica serving the watch may lag behind the one that reported `revision`, so keep reading.
        while self.last_revision < revision {
            self.read_available().await?;
        }
        Ok(())
    }

    /// Reads all events that are currently available.
    pub(super) async fn read_available(&mut self) -> Result<(), Failure> {
        let parent = self.pool.clone();
        let options = WatchOptions { parent, from: self.from.clone(), no_follow: true, ..Default::default() };
        let mut changes = self.client.watch(options);
        while let Some(part) = changes.next().await {
            match part? {
                WatchItem::Events { events, token } => {
                    self.last_revision =
                        events.last().map_or(self.last_revision, |event| event.revision.max(self.last_revision));
                    self.events.extend(events.iter().filter_map(to_lease_event));
                    self.from = WatchStart::Token(token);
                }
                WatchItem::Bookmark { revision, token } => {
                    self.last_revision = self.last_revision.max(revision);
                    self.from = WatchStart::Token(token);
                }
                WatchItem::Workers { .. } => {}
            }
        }
        Ok(())
    }

    /// Returns all events read so far.
    pub(super) fn events_read(&self) -> &[LeaseEvent] {
        &self.events
    }

    /// Returns the number of events of the given kind read so far.
    pub(super) fn count_of_kind(&self, kind: EventKind) -> u64 {
        self.events.iter().filter(|event| event.what == kind).count() as u64
    }
}

/// Reduces a cluster event to the fields that the consistency checks need. Returns `None` unless it starts a lease,
/// ends a lease or marks a worker clean.
fn to_lease_event(event: &v1::Event) -> Option<LeaseEvent> {
    let kind = match (event.from(), event.to()) {
        (State::Busy, State::Busy | State::Unspecified) => return None,
        (_, State::Busy) => EventKind::Begun,
        (State::Busy, _) => EventKind::Ended,
        (State::Cleaning, State::Ready) => EventKind::Cleaned,
        _ => return None,
    };
    let worker = event.worker.clone();
    Some(LeaseEvent { revision: event.revision, what: kind, worker, epoch: event.epoch, job: event.job_id.clone() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reads_events_concurrently_with_a_leg() {
        let moment = Duration::from_millis(2);
        let mut read = 0;
        let (ended, leg) = tokio::sync::oneshot::channel();
        let mut ended = Some(ended);
        let reading = async || {
            read += 1;
            if read == 3
                && let Some(ended) = ended.take()
            {
                // Finish the leg in the middle of this read, which must still run to completion.
                let _ = ended.send("done");
                tokio::time::sleep(moment).await;
                read += 10;
            }
            Ok(())
        };
        assert_eq!(run_with_periodic_read(leg, moment, reading).await.unwrap().unwrap(), "done");
        assert_eq!(read, 13);
        let failed =
            run_with_periodic_read(std::future::pending::<()>(), moment, async || Err(Failure::other("gone"))).await;
        assert!(failed.is_err(), "a read error must end the run");
    }

    #[test]
    fn keeps_only_lease_and_cleaning_events() {
        let event =
            |from: State, to: State| v1::Event { from: from.into(), to: to.into(), epoch: 7, ..Default::default() };
        let kind = |from, to| to_lease_event(&event(from, to)).map(|event| event.what);
        assert_eq!(kind(State::Available, State::Busy), Some(EventKind::Begun));
        assert_eq!(kind(State::Ready, State::Busy), Some(EventKind::Begun));
        assert_eq!(kind(State::Busy, State::Cleaning), Some(EventKind::Ended));
        assert_eq!(kind(State::Busy, State::Unspecified), None, "a note about a leased worker is not a transition");
        assert_eq!(kind(State::Busy, State::Busy), None);
        assert_eq!(kind(State::Cleaning, State::Ready), Some(EventKind::Cleaned));
        assert_eq!(kind(State::Cleaning, State::Cleaning), None);
        assert_eq!(kind(State::Ready, State::Available), None);
    }
}
