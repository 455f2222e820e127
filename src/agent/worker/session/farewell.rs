//! The final heartbeat of an agent that leaves for good. It confirms that the workers are retired, so that the cluster can delete
//! their records sooner.
//!
//! Never here: sending heartbeats, which say it.

use std::time::Duration;

use tokio::sync::{Notify, watch};

/// What is said of retired workers.
#[derive(Debug, Default)]
pub struct Farewell {
    /// Those that the last heartbeat named that was answered.
    named: watch::Sender<Vec<String>>,
    /// Has the next heartbeat sent at once.
    hurry: Notify,
}

impl Farewell {
    /// Waits until the cluster has heard that these workers are known to be retired.
    pub(crate) async fn said(&self, retired: &[String]) {
        let mut named = self.named.subscribe();
        self.hurry.notify_one();
        drop(named.wait_for(|named| retired.iter().all(|worker| named.contains(worker))).await);
    }

    /// A heartbeat that named these was answered.
    pub(super) fn answered(&self, retired: Vec<String>) {
        self.named.send_replace(retired);
    }

    /// Waits until the next heartbeat is due.
    pub(super) async fn next_heartbeat(&self, interval: Duration) {
        tokio::select! {
            () = tokio::time::sleep(interval) => {}
            () = self.hurry.notified() => {}
        }
    }
}
