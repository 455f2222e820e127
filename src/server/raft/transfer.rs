//! Transfers leadership and shuts the node down. Leadership is transferred on request, before a planned stop, and
//! before a failing leader exits.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::async_runtime::watch::WatchReceiver;
use remuda_registry::ReplicaId;

use super::node::Node;
use super::types::LogId;
use super::view::{StopReason, TransferError};

mod limits {
    use std::time::Duration;

    /// How long after the leader lease has expired a leadership transfer keeps waiting without any acknowledgement from
    /// a quorum.
    pub(super) const QUORUM_LOSS_TIMEOUT: Duration = Duration::from_millis(600);
    /// How long shutdown waits for append streams to end. Their outstanding requests complete at the speed of the disk.
    pub(super) const STREAM_DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
    /// How long a leadership transfer waits for the chosen new leader to respond. A busy replica may miss a heartbeat
    /// or two.
    pub(super) const SUCCESSOR_RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
    /// The polling interval while waiting for the successor or checking the quorum.
    pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);
}

impl Node {
    /// Transfers leadership to `wanted`, or else to the most up-to-date voter, and returns the new leader once it has
    /// taken over.
    ///
    /// # Errors
    /// See [`TransferError`].
    pub async fn transfer_leader(
        &self,
        wanted: Option<ReplicaId>,
        deadline: Instant,
    ) -> Result<ReplicaId, TransferError> {
        let me = self.inner.parties.identity().replica;
        let leader = self.election().ok_or(TransferError::NotLeader)?;
        let to = self.choose_successor(wanted.map(|id| id.0))?;
        if to == me {
            // This can happen when a transfer is retried after its response was lost.
            return Ok(ReplicaId(me));
        }
        if wanted.is_some() {
            self.await_successor(to).await?;
        }
        let failed = |error: openraft::errors::Fatal<_>| TransferError::NoSuccessor(error.to_string());
        tracing::info!(to, term = leader.term, "handing leadership over");
        self.inner.raft.trigger().transfer_leader(to).await.map_err(failed)?;
        let wait = self.inner.raft.wait(Some(deadline.saturating_duration_since(Instant::now())));
        let taken = wait
            .metrics(|metrics| metrics.current_leader.is_some_and(|leader| leader != me), "leadership is handed over");
        let unanswered = async {
            let error = self.wait_for_quorum_loss().await;
            // A later term means that an election has begun, which takes longer on slow disks or links.
            let is_electing = self.inner.raft.metrics().borrow_watched().current_term > leader.term;
            if is_electing { std::future::pending().await } else { error }
        };
        let metrics = tokio::select! {
            metrics = taken => metrics.map_err(|_| TransferError::Late)?,
            error = unanswered => return Err(error),
        };
        let leader = ReplicaId(metrics.current_leader.unwrap_or(to));
        match wanted {
            Some(wanted) if wanted != leader => Err(TransferError::Another { wanted: wanted.0, leader: leader.0 }),
            _ => Ok(leader),
        }
    }

    /// Fails if the chosen successor does not respond. Transferring to it anyway would stall writes until an election.
    async fn await_successor(&self, replica: u64) -> Result<(), TransferError> {
        let until = Instant::now() + limits::SUCCESSOR_RESPONSE_TIMEOUT;
        while !self.is_responsive(replica) {
            if Instant::now() > until {
                return Err(TransferError::Silent(replica));
            }
            tokio::time::sleep(limits::POLL_INTERVAL).await;
        }
        // Ask the replica directly, because it may have stopped since its last acknowledgement.
        self.status_of(replica).await.map(drop).map_err(|_| TransferError::Silent(replica))
    }

    /// Returns `true` if the follower has responded to this leader within the lease.
    fn is_responsive(&self, replica: u64) -> bool {
        self.heard_ago(ReplicaId(replica)).is_some_and(|age| age < self.clock().lease())
    }

    /// Waits until no quorum has acknowledged this replica as its leader for [`limits::QUORUM_LOSS_TIMEOUT`], and returns the
    /// error to report.
    async fn wait_for_quorum_loss(&self) -> TransferError {
        let mut last = Instant::now();
        while last.elapsed() < limits::QUORUM_LOSS_TIMEOUT {
            tokio::time::sleep(limits::POLL_INTERVAL).await;
            if self.clock().has_quorum() {
                last = Instant::now();
            }
        }
        TransferError::NoSuccessor("no majority answers".to_owned())
    }

    /// Chooses the voter to transfer to: `wanted`, which may already be the leader, or else the most up-to-date other
    /// voter.
    fn choose_successor(&self, wanted: Option<u64>) -> Result<u64, TransferError> {
        let me = self.inner.parties.identity().replica;
        let (voters, replication) = {
            let metrics = self.inner.raft.metrics();
            let metrics = metrics.borrow_watched().clone();
            (metrics.membership_config.voter_ids().collect::<Vec<_>>(), metrics.replication.unwrap_or_default())
        };
        if let Some(wanted) = wanted {
            return voters.contains(&wanted).then_some(wanted).ok_or(TransferError::NoVoter(wanted));
        }
        let others = voters
            .into_iter()
            .filter(|id| *id != me)
            .map(|id| (self.is_responsive(id), replication.get(&id).copied().flatten(), id));
        best_successor(others).ok_or(TransferError::Alone)
    }

    /// Stops Raft and the peer service and flushes the state, so that the process can exit without closing its
    /// database.
    pub async fn shutdown(&self) {
        self.stop(StopReason::Asked);
        // Stopping ends the append streams and rejects new calls. Wait for the calls in flight, because openraft logs a
        // failure for any call that arrives after its shutdown.
        self.inner.peer_calls.close();
        let _ = tokio::time::timeout(limits::STREAM_DRAIN_TIMEOUT, self.inner.peer_calls.wait()).await;
        if let Err(error) = self.inner.raft.shutdown().await {
            tracing::warn!(%error, "Raft did not stop cleanly");
        }
        self.inner.slot.write().take();
        // The server may already have exited.
        let _ = self.inner.stop_serving.send(()).await;
        let shared = Arc::clone(self.shared());
        let saved = tokio::task::spawn_blocking(move || shared.save()).await;
        if let Err(error) = saved.map_err(io::Error::other).flatten() {
            tracing::warn!(%error, "cannot save the state: the next start applies the last entries again");
        }
    }

    /// Transfers leadership if this replica is the leader, so that clients do not have to wait for an election.
    pub async fn step_down(&self, timeout: Duration) {
        let result = tokio::select! {
            result = self.transfer_leader(None, Instant::now() + timeout) => result,
            // An election may never finish, as when all replicas are stopped at once.
            error = self.wait_for_quorum_loss() => Err(error),
        };
        match result {
            Ok(to) => tracing::info!(to = to.0, "handed leadership to another replica"),
            Err(TransferError::NotLeader | TransferError::Alone) => {}
            Err(error) => tracing::warn!(%error, "cannot hand leadership over: the other replicas will elect a leader"),
        }
    }
}

/// Returns the voter with the longest log, preferring those that respond. In an idle cluster, a replica that has just
/// died has the whole log too.
fn best_successor(others: impl Iterator<Item = (bool, Option<LogId>, u64)>) -> Option<u64> {
    others.max().map(|(.., id)| id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::log_id;

    #[test]
    fn prefers_responsive_successor_with_longest_log() {
        let has = |index| Some(log_id(3, index));
        assert_eq!(best_successor([(true, has(9), 2), (false, has(9), 3)].into_iter()), Some(2));
        assert_eq!(best_successor([(true, has(9), 2), (true, has(8), 3), (true, None, 4)].into_iter()), Some(2));
        assert_eq!(best_successor([(false, has(8), 2), (false, has(9), 3)].into_iter()), Some(3));
        assert_eq!(best_successor(std::iter::empty()), None);
    }
}
