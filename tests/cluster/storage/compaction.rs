//! Tests event compaction on a live cluster. A watch for compacted events is rejected, and other watches miss nothing.
//! A watcher that stops reading is disconnected with a reason, and can resume without a gap.
//!
//! A failpoint advances log time beyond the one-hour retention period. This discards the start of the history, so the
//! guarantee checkers cannot run here.

use anyhow::{Context as _, Result, bail, ensure};
use remuda_client::{Client, Error, WatchItem, WatchOptions, WatchStart, WatchStream};
use remuda_wire::v1;
use remuda_wire::v1::event_service_client::EventServiceClient;
use tonic::transport::Endpoint;

use crate::fixture::cli::Terminal;
use crate::fixture::cluster::{Cluster, ClusterOptions, REPLICAS, limits, until, with_unchecked_cluster};

/// The number of entries after which a replica takes a snapshot.
const SNAPSHOT_ENTRIES: u32 = 60;
/// Settings for frequent snapshots, so that a restarted replica does not replay the whole log, and for a low watcher
/// lag limit.
const SETTINGS: [&str; 3] = ["raft.snapshot_entries=60", "raft.log_keep_entries=10", "watch.lag_messages_max=32"];

/// Returns all events starting at `from`, and a token that resumes after them.
async fn events_from(client: &Client, from: WatchStart) -> Result<(Vec<v1::Event>, String), Error> {
    let mut watch = client.watch(WatchOptions { from, no_follow: true, ..WatchOptions::default() });
    let mut all = Vec::new();
    while let Some(part) = watch.next().await {
        if let WatchItem::Events { events, .. } = part? {
            all.extend(events);
        }
    }
    Ok((all, watch.token().unwrap_or_default().to_owned()))
}

/// Returns the oldest retained revision from a `REVISION_COMPACTED` error, or `None` for any other result.
fn oldest_kept<T>(refused: &Result<T, Error>) -> Option<u64> {
    let error = refused.as_ref().err().filter(|error| error.is("REVISION_COMPACTED"))?;
    error.fact("compact_revision")?.parse().ok()
}

/// Waits for the next `WORKER_LEASED` event on a watch.
async fn next_lease(watch: &mut WatchStream) -> Result<v1::Event> {
    loop {
        let part = tokio::time::timeout(limits::WAIT, watch.next()).await.context("the watch fell silent")?;
        let events = match part.context("the watch ended")?.context("the watch")? {
            WatchItem::Events { events, .. } => events,
            WatchItem::Bookmark { .. } => continue,
            WatchItem::Workers { .. } => bail!("the watch sent workers, which were not requested"),
        };
        if let Some(leased) = events.into_iter().find(|event| event.kind == "WORKER_LEASED") {
            return Ok(leased);
        }
    }
}

/// Writes enough entries that every replica takes a new snapshot and purges its older log.
async fn force_snapshots(client: &Client) -> Result<()> {
    for _ in 0..SNAPSHOT_ENTRIES {
        client.write(v1::CreatePoolRequest { pool_id: "brief".into(), ..Default::default() }).await?;
        client.write(v1::DeletePoolRequest { name: "pools/brief".into(), ..Default::default() }).await?;
    }
    Ok(())
}

/// A watcher that reads one message and then stops reading.
struct SlowWatcher {
    stream: tonic::Streaming<v1::WatchEventsResponse>,
    seen: Vec<v1::Event>,
}

impl SlowWatcher {
    /// Starts a watch on one replica with a small flow-control window, so that little unread data is buffered.
    async fn watch(cluster: &Cluster, replica: usize) -> Result<Self> {
        const WINDOW_BYTES: u32 = 1_024;
        let endpoint = Endpoint::from_shared(format!("http://{}", cluster.endpoint(replica)))?;
        let channel = endpoint.initial_stream_window_size(WINDOW_BYTES).connect().await?;
        let request = v1::WatchEventsRequest::default();
        let mut stream = EventServiceClient::new(channel).watch_events(request).await?.into_inner();
        cluster.client.write(v1::CreatePoolRequest { pool_id: "slow".into(), ..Default::default() }).await?;
        let first = tokio::time::timeout(limits::WAIT, stream.message()).await.context("the watch is silent")??;
        Ok(Self { stream, seen: first.context("the watch ended")?.events })
    }

    async fn check_disconnected_without_gap(mut self, client: &Client) -> Result<()> {
        let status = loop {
            match tokio::time::timeout(limits::WAIT, self.stream.message()).await.context("the watch is not ended")? {
                Ok(message) => self.seen.extend(message.context("the watch ended in order")?.events),
                Err(status) => break status,
            }
        };
        let error = Error::from_status(&status);
        ensure!(error.is("SLOW_CONSUMER"), "{error:?}");
        let last: u64 = error.fact("last_revision").context("the error does not say where it was")?.parse()?;
        let first = self.seen.first().context("it has seen something")?.revision;
        let (rest, _) = events_from(client, WatchStart::Revision(last + 1)).await?;
        ensure!(rest.len() > 32, "the watch was ended although it was only {} events behind", rest.len());
        self.seen.extend(rest);
        // Compare only a prefix, since more events may have happened in the meantime.
        let (all, _) = events_from(client, WatchStart::Revision(first)).await?;
        ensure!(all.starts_with(&self.seen), "resuming the watch after {last} lost or changed events");
        Ok(())
    }
}

#[test]
fn compacted_events_are_rejected_and_later_events_are_not_missed() {
    with_unchecked_cluster(ClusterOptions::default(), async |cluster| {
        for replica in &mut cluster.replicas {
            replica.kill()?;
            replica.settings(&SETTINGS);
            replica.start("clock.leap=error*1")?;
        }
        cluster.all_available().await?;
        let leader = cluster.leader(None).await?;
        let (_, before) = events_from(&cluster.client, WatchStart::Revision(1)).await.context("all events")?;
        let early = cluster.acquire().await?;
        let mut following =
            cluster.client.watch(WatchOptions { from: WatchStart::Revision(1), ..WatchOptions::default() });
        let last = next_lease(&mut following).await?;
        ensure!(last.epoch == early.epoch, "{last:?}");

        cluster.replicas[leader].open_gate()?;
        cluster.replicas[leader].wait_for_failpoints(1, limits::WAIT).await?;
        // Write an entry to commit the time jump, which would otherwise be lost when the leader is killed.
        let leapt = cluster.acquire().await?;
        ensure!(next_lease(&mut following).await.context("after the leap")?.epoch == leapt.epoch);
        let slow = SlowWatcher::watch(cluster, leader).await?;
        force_snapshots(&cluster.client).await?;
        slow.check_disconnected_without_gap(&Client::new([cluster.endpoint(leader)])?).await?;
        let mut kept = 0;
        for replica in 0..usize::from(REPLICAS) {
            // Restart the replica, because it serves the events that it has applied since it started from memory. The
            // log that it replays begins after the compacted events.
            cluster.replicas[replica].kill()?;
            cluster.replicas[replica].start("")?;
            let client = Client::new([cluster.endpoint(replica)])?;
            kept = until("events to be trimmed", limits::WAIT, async || {
                Ok(oldest_kept(&events_from(&client, WatchStart::Revision(1)).await))
            })
            .await?;
        }
        ensure!(kept > last.revision, "revision {} should have been trimmed, but {kept} is kept", last.revision);

        // The watch continues where it was, even though every replica has been restarted.
        let name = cluster.client.begin_return(&leapt, v1::JobOutcome::Success).await?;
        cluster.wait_for_return(&name).await?;
        let key = cluster.acquire().await?;
        let leased = next_lease(&mut following).await.context("after the restarts")?;
        ensure!(leased.epoch == key.epoch, "{leased:?}");
        for replica in 0..usize::from(REPLICAS) {
            let client = Client::new([cluster.endpoint(replica)])?;
            let same = until("the replica to have applied it", limits::WAIT, async || {
                Ok(Some(events_from(&client, WatchStart::Revision(kept)).await?.0)
                    .filter(|events| events.contains(&leased)))
            })
            .await?;
            ensure!(same.iter().all(|event| event.revision >= kept), "replica {}", replica + 1);
            for gone in [WatchStart::Revision(1), WatchStart::Revision(kept - 1), WatchStart::Token(before.clone())] {
                let refused = events_from(&client, gone.clone()).await;
                ensure!(oldest_kept(&refused) == Some(kept), "replica {}: {gone:?} is not refused", replica + 1);
            }
        }
        check_events_command(cluster, kept).await?;
        let name = cluster.client.begin_return(&key, v1::JobOutcome::Success).await?;
        cluster.wait_for_return(&name).await?;
        Ok(())
    });
}

/// Checks that `remuda events` rejects a compacted revision, and shows the retained events if none is given.
async fn check_events_command(cluster: &Cluster, kept: u64) -> Result<()> {
    let terminal = Terminal::of(cluster)?;
    terminal.fails(4, "REVISION_COMPACTED", &["events", "--since", "1"]).await?;
    let shown = terminal.json(&["events"]).await?;
    let shown = shown["events"].as_array().context("a list of events")?;
    let revision = |event: &serde_json::Value| event["revision"].as_str().and_then(|text| text.parse::<u64>().ok());
    ensure!(!shown.is_empty() && shown.iter().all(|event| revision(event) >= Some(kept)), "{shown:?}");
    Ok(())
}
