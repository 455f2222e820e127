//! Watchers, each of which records the events that it receives in its own file for `faithful_events` to check.
//!
//! One watcher follows the log from the first revision through every fault. The others keep reconnecting to random
//! replicas and resume either where they stopped or much earlier.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Result;
use remuda_client::{Client, WatchItem as ClientWatchItem, WatchOptions, WatchStart};
use remuda_tests::guarantees::history::WatchItem;
use remuda_wire::json::to_json;
use tokio::time::{Instant, timeout_at};

use super::load::Load;
use crate::history::replica_log::event_from;
use crate::plan::seed::RandomStream;

/// The range of time for which a reconnecting watcher stays connected, in milliseconds.
const CONNECTION_RANGE_MS: (u64, u64) = (200, 4_000);
/// The maximum number of revisions by which a reconnecting watcher rewinds.
const MAX_REWIND_REVISIONS: u64 = 1_500;

/// A watcher's output file and its position in the event stream.
struct EventFile {
    out: File,
    last: u64,
    token: Option<String>,
}

impl EventFile {
    fn create(file: &Path) -> Result<Self> {
        Ok(Self { out: File::create(file)?, last: 0, token: None })
    }

    /// Appends an item with a single write, so that cancellation cannot leave a partial line.
    fn put(&mut self, item: &WatchItem) -> Result<()> {
        let mut line = serde_json::to_vec(item)?;
        line.push(b'\n');
        Ok(self.out.write_all(&line)?)
    }

    fn take(&mut self, part: ClientWatchItem) -> Result<()> {
        match part {
            ClientWatchItem::Events { events, token } => {
                self.last = events.first().map_or(self.last, |event| event.revision);
                self.token = Some(token);
                let events =
                    events.iter().map(|event| event_from(&to_json("remuda.v1.Event", event).unwrap_or_default()));
                let events = events.collect();
                self.put(&WatchItem::Batch(events))
            }
            ClientWatchItem::Bookmark { revision, token } => {
                (self.last, self.token) = (revision, Some(token));
                self.put(&WatchItem::Bookmark(revision))
            }
            ClientWatchItem::Workers { .. } => Ok(()),
        }
    }
}

/// Records all events from the first revision on, however long the cluster is unavailable.
pub(crate) async fn watch_continuously(client: Client, file: impl AsRef<Path>) -> Result<()> {
    let mut event_file = EventFile::create(file.as_ref())?;
    event_file.put(&WatchItem::From(0))?;
    let mut changes = client.watch(WatchOptions {
        from: WatchStart::Revision(1),
        give_up: Some(Duration::MAX),
        ..Default::default()
    });
    while let Some(Ok(part)) = changes.next().await {
        event_file.take(part)?;
    }
    Ok(())
}

/// Records events while repeatedly reconnecting to random replicas, until the load is over.
pub(crate) async fn watch_with_reconnects(
    load: Arc<Load>,
    clients: Vec<Client>,
    mut stream: RandomStream,
    file: impl AsRef<Path>,
) -> Result<()> {
    let mut event_file = EventFile::create(file.as_ref())?;
    while !load.over.load(Ordering::Relaxed) {
        let (from, after) = match event_file.token.clone().filter(|_| stream.chance(600)) {
            Some(token) => (WatchStart::Token(token), event_file.last),
            None => {
                let first = event_file.last.saturating_sub(stream.below(MAX_REWIND_REVISIONS)).max(1);
                (WatchStart::Revision(first), first - 1)
            }
        };
        event_file.put(&WatchItem::From(after))?;

        let until =
            Instant::now() + Duration::from_millis(stream.between(CONNECTION_RANGE_MS.0, CONNECTION_RANGE_MS.1));
        let mut changes = stream.pick(&clients).watch(WatchOptions { from, ..Default::default() });
        while let Ok(Some(part)) = timeout_at(until, changes.next()).await {
            match part {
                Ok(part) => event_file.take(part)?,
                // The replica is unavailable or the revision was compacted, so wait and start a new watch.
                Err(_) => {
                    tokio::time::sleep_until(until).await;
                    break;
                }
            }
        }

        load.pause_if_throttled().await;
    }
    Ok(())
}
