//! Keeps the log within its limits: requests snapshots, purges the entries that they cover, and frees their disk space.
//!
//! Half of the log's size limit is for the entries since the last snapshot, and half for those that are kept for
//! lagging followers. The limit shrinks with the free disk space, so that the log does not use up the disk reserve, and
//! gives way if something else does. Each check looks only at the current state, so a step that was not possible is
//! simply tried again.
//!
//! A follower that is too slow for the limit gets a snapshot. While it receives one and catches up, the log may grow to
//! twice the limit plus the size of the snapshot, so that a large state does not have to be sent over and over.

use std::time::{Duration, Instant};

use openraft::async_runtime::watch::WatchReceiver;

use super::clock::TICK;
use super::node::Node;
use super::settings::NodeSettings;
use crate::raft_runtime::spawn_blocking;
use crate::util::ticks;

/// The lowest size limit for the Raft log, which applies when disk space is low. A smaller limit would cause snapshots
/// that free almost nothing.
const MIN_LOG_BYTES: u64 = 2 << 20;
/// How often the log's database is checked for space that purged entries take.
const RECLAIM_INTERVAL: Duration = Duration::from_secs(1);

/// Trims the log until the node stops.
pub(super) async fn run(node: Node, settings: NodeSettings) {
    let trimmer = LogTrimmer { node, settings };
    tokio::select! {
        biased;
        _ = trimmer.node.stopped() => {}
        () = trimmer.snapshot_and_purge() => {}
        () = trimmer.reclaim_space() => {}
    }
}

struct LogTrimmer {
    node: Node,
    settings: NodeSettings,
}

impl LogTrimmer {
    async fn snapshot_and_purge(&self) {
        let mut ticks = ticks::aligned_interval(TICK);
        let mut requested_purge = 0;
        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                () = self.node.shared().rebuild.notified() => {}
            }

            // The triggers fail only if openraft has stopped, which the driver reports.
            if self.needs_snapshot() {
                let _ = self.node.raft().trigger().snapshot().await;
            }

            self.give_up_on_slow_followers(requested_purge);

            // openraft remembers the request while it waits for a follower that is still reading those entries.
            let upto = self.purge_index();
            if upto > requested_purge {
                requested_purge = upto;
                let _ = self.node.raft().trigger().purge_log(upto).await;
            }
        }
    }

    /// Stops waiting for the followers that keep the log from shrinking to its limit.
    fn give_up_on_slow_followers(&self, requested_purge: u64) {
        let policy = &self.node.inner.purge;
        let limit = self.size_limit();
        if self.log_bytes() <= limit {
            return;
        }

        let snapshot_bytes =
            self.node.shared().newest.lock().as_ref().map_or(0, |newest| newest.manifest().total_bytes());
        if self.log_bytes() > limit.saturating_mul(2).saturating_add(snapshot_bytes) {
            policy.forget_followers();
        }

        if self.purged() < requested_purge {
            let (_, mut acknowledged) = self.node.acknowledged();
            acknowledged.retain(|_, index| *index < requested_purge);
            policy.end_streams(acknowledged.into_keys().map(|follower| follower.0).collect());
        }
    }

    async fn reclaim_space(&self) {
        let mut ticks = ticks::aligned_interval(RECLAIM_INTERVAL);
        let mut reclaimed = 0;
        loop {
            ticks.tick().await;
            if self.purged() > reclaimed && self.node.shared().has_room_for(self.log_bytes()) {
                let log = self.node.log().clone();
                let limit = self.size_limit();
                reclaimed = spawn_blocking(move || log.reclaim_space(limit)).await.ok().flatten().unwrap_or(reclaimed);
            }
        }
    }

    fn needs_snapshot(&self) -> bool {
        let Ok(_no_build_or_installation) = self.node.shared().snapshots.try_lock() else { return false };
        let (covered, is_damaged) = match &*self.node.shared().newest.lock() {
            Some(snapshot) => (snapshot.manifest().revision, snapshot.is_damaged()),
            None => (0, false),
        };

        let applied = self.node.applied().borrow().revision.0.max(covered);
        let new_bytes = self.node.log().with_sizes(|sizes| sizes.bytes_after(covered) - sizes.bytes_after(applied));
        let is_due = new_bytes >= self.size_limit() / 2 || applied - covered >= self.settings.snapshot_threshold;

        // openraft may purge beyond the snapshot at startup. A follower would then be sent it over and over.
        is_due || is_damaged || (self.purged() > covered && applied > covered)
    }

    /// Returns the index of the last log entry that can be purged.
    fn purge_index(&self) -> u64 {
        let kept_bytes = self.size_limit() / 2;
        let metrics = self.node.raft().metrics();
        let metrics = metrics.borrow_watched();
        let covered = metrics.snapshot.map_or(0, |id| id.index);
        let acknowledged = |follower| Some(metrics.replication.as_ref()?.get(&follower)?.map_or(0, |id| id.index));

        let policy = &self.node.inner.purge;
        let last_log = metrics.last_log_index.unwrap_or(0);
        let by_count = policy.last_given_up(covered, last_log, acknowledged, Instant::now());
        let by_size = self.node.log().with_sizes(|sizes| sizes.purge_index_to_keep(kept_bytes, covered));
        by_count.max(by_size.min(policy.purge_limit_for_followers()))
    }

    /// Returns the current size limit of the Raft log in bytes, which is normally `raft.log_max_bytes`. If disk space
    /// is short, the limit drops to half of the space that the log could occupy while leaving
    /// `storage.disk_reserve_bytes` free.
    fn size_limit(&self) -> u64 {
        if self.node.disk_is_low() {
            return MIN_LOG_BYTES;
        }

        let available = self.node.shared().free_bytes().saturating_add(self.log_bytes());
        let above_reserve = available.saturating_sub(self.settings.disk_reserve_bytes);
        self.settings.log_max_bytes.min(above_reserve / 2).max(MIN_LOG_BYTES)
    }

    fn log_bytes(&self) -> u64 {
        self.node.log().with_sizes(|sizes| sizes.bytes_after(0))
    }

    fn purged(&self) -> u64 {
        self.node.raft().data_metrics().borrow_watched().purged.map_or(0, |id| id.index)
    }
}
