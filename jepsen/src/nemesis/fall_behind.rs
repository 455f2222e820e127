//! The `fall-behind` fault, which stops a replica until the entries that it missed are purged, so that it needs a
//! snapshot.

use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::{Value, json};

use super::Nemesis;

/// How many entries the leader's snapshot must be ahead of the stopped replica before the missed entries are certainly
/// purged.
///
/// Replicas keep 50 entries before a snapshot, but do not purge immediately. The next snapshot comes 200 entries later,
/// and by then they have.
const PURGE_MARGIN_ENTRIES: f64 = 300.0;
/// How long to wait for the entries to be purged. Batching can limit the log to about ten entries per second.
const PURGE_TIMEOUT: Duration = Duration::from_secs(90);
/// How long to wait for a snapshot of several megabytes to be sent and installed on a busy machine.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The message that a replica logs after installing a snapshot.
const INSTALLED_MESSAGE: &str = "installed a snapshot";

impl Nemesis<'_> {
    pub(super) async fn fall_behind(&mut self, id: u64) -> Result<Value> {
        let last = self.cluster.metric(id, "raft_last_log_index").await.unwrap_or(0.0);
        let alive = self.replica(id).process.kill()?;
        let began = Instant::now();
        let mut purged = false;
        while !purged && began.elapsed() < PURGE_TIMEOUT {
            tokio::time::sleep(Duration::from_millis(200)).await;
            let Some(leader) = self.cluster.leader().await else { continue };
            let snapshot = self.cluster.metric(leader, "raft_snapshot_index").await;
            purged = snapshot.is_some_and(|snapshot| snapshot > last + PURGE_MARGIN_ENTRIES);
        }
        let away = u64::try_from(began.elapsed().as_millis())?;
        let log_offset = self.replica(id).process.log_size();
        self.replica(id).process.start()?;
        let began = Instant::now();
        let mut installed = false;
        while purged && !installed && began.elapsed() < INSTALL_TIMEOUT {
            tokio::time::sleep(Duration::from_millis(50)).await;
            installed = self.replica(id).process.log_since(log_offset)?.contains(INSTALLED_MESSAGE);
        }
        Ok(json!({ "target": id, "effective": alive && installed, "awayMs": away, "snapshotInstalled": installed }))
    }
}
