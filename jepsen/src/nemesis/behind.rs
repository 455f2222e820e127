//! A replica that falls behind: what it lacks is in no log any more when it comes back, and it needs a snapshot.
//!
//! Never here: damage to snapshots.

use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::{Value, json};

use super::Nemesis;

/// The log gives up what lies 50 entries before a snapshot, by the replicas' own setting, but not at once: a replica that is
/// back in that moment finds what it lacks. After another 200 entries there is another snapshot, and by then it is gone.
const KEPT: f64 = 300.0;
/// Entries hold what came together, so that there may be as few as ten in a second.
const PURGED: Duration = Duration::from_secs(90);
/// A snapshot of some megabytes is sent and installed within this time on a loaded machine.
const INSTALLED: Duration = Duration::from_secs(30);
/// What a replica says then.
const SAID: &str = "installed a snapshot";

impl Nemesis<'_> {
    pub(super) async fn fall_behind(&mut self, id: u64) -> Result<Value> {
        let last = self.cluster.metric(id, "raft_last_log_index").await.unwrap_or(0.0);
        let alive = self.replica(id).process.kill()?;
        let (began, mut purged) = (Instant::now(), false);
        while !purged && began.elapsed() < PURGED {
            tokio::time::sleep(Duration::from_millis(200)).await;
            let Some(leader) = self.cluster.leader().await else { continue };
            let snapshot = self.cluster.metric(leader, "raft_snapshot_index").await;
            purged = snapshot.is_some_and(|snapshot| snapshot > last + KEPT);
        }
        let away = u64::try_from(began.elapsed().as_millis())?;
        let said = self.replica(id).process.log_size();
        self.replica(id).process.start()?;
        let (began, mut installed) = (Instant::now(), false);
        while purged && !installed && began.elapsed() < INSTALLED {
            tokio::time::sleep(Duration::from_millis(50)).await;
            installed = self.replica(id).process.log_since(said)?.contains(SAID);
        }
        Ok(json!({ "target": id, "effective": alive && installed, "awayMs": away, "snapshotInstalled": installed }))
    }
}
