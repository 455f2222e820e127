//! The handle on Raft for the rest of the server.
//!
//! Invariants
//! * What a linearizable read sees is at or above the revision that a quorum confirmed after the read arrived.
//!
//! Never here: openraft's types in a public signature; registry decisions.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::RwLock;
use remuda_registry::{Digest, LogTime, ReplicaId, Revision, State};
use remuda_wire::raft::v1 as peer;
use tokio::sync::{mpsc, watch};
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::Raft;
use super::batch::{Batcher, wall_ms};
use super::clock::Clock;
use super::failover::LeaderLink;
use super::introduction::Introduction;
use super::log::{LogHandle, Progress};
use super::members::LogEnds;
use super::members::reconciler::Reconciler;
use super::metrics::RaftMetrics;
use super::net::caller::Parties;
use super::net::channel::Channels;
use super::net::proposals::Proposals;
use super::propose::LeaderHint;
use super::purge::PurgePolicy;
use super::quorum::Answers;
use super::read::{ReadConfirmation, ReadIndex};
use super::state::{Applied, Rows, Shared, SnapshotDir, checkpoint};
use super::view::{Leadership, ReadError, RelaySink, Status, StopReason};
use super::wall_clocks::{OddClocks, WallClocks};
use crate::transport::Transport;

/// The election that this replica has won.
#[derive(Debug, Clone, Copy)]
pub(super) struct Election {
    pub(super) term: u64,
    /// When the request was sent that a quorum has acknowledged last.
    pub(super) acked_at: Option<Instant>,
}

/// One replica, running. Clones are the same replica.
#[derive(Clone)]
pub struct Node {
    pub(super) inner: Arc<Inner>,
}

/// A reference that does not keep the replica alive.
pub(crate) struct WeakNode(Weak<Inner>);

impl WeakNode {
    /// The replica, if it is still alive.
    pub(crate) fn upgrade(&self) -> Option<Node> {
        self.0.upgrade().map(|inner| Node { inner })
    }
}

/// Looks at the machine and the process of a replica.
pub type HostProbe = Box<dyn Fn() -> peer::HostStatus + Send + Sync>;

/// The node, once there is one and as long as it runs.
pub(super) type Slot = Arc<RwLock<Option<Node>>>;

pub(super) struct Inner {
    pub(super) raft: Raft,
    pub(super) shared: Arc<Shared>,
    pub(super) log: LogHandle,
    /// How much of the log is given up.
    pub(super) purge: Arc<PurgePolicy>,
    pub(super) clock: Arc<Clock>,
    pub(super) wall_clocks: WallClocks,
    /// For how long the guard has seen no progress, in milliseconds.
    pub(super) stalled_ms: AtomicU64,
    /// What followers have answered.
    pub(super) answers: Arc<Answers>,
    /// Tells a follower whether its leader may have crashed.
    pub(super) leader_link: Arc<LeaderLink>,
    pub(super) parties: Arc<Parties>,
    pub(super) channels: Arc<Channels>,
    /// On their way to the leader.
    pub(super) proposals: Proposals,
    pub(super) transport: Transport,
    /// How this replica introduces itself.
    pub(super) introduction: Arc<Introduction>,
    pub(super) reconciler: Reconciler,
    pub(super) batcher: Batcher,
    /// Leader only: asks the quorum.
    pub(super) confirms: ReadIndex,
    /// Anywhere: asks the leader.
    pub(super) reads: std::sync::OnceLock<ReadIndex>,
    /// The cluster's id, once the state has one.
    pub(super) cluster: std::sync::OnceLock<String>,
    pub(super) relay: Arc<dyn RelaySink>,
    pub(super) leadership: watch::Sender<Leadership>,
    pub(super) stop: watch::Sender<Option<StopReason>>,
    pub(super) stop_serving: mpsc::Sender<()>,
    /// Where the peer port finds the node; emptied when it stops.
    pub(super) slot: Slot,
    /// Says where this replica runs, once it serves clients.
    pub(super) host: std::sync::OnceLock<HostProbe>,
    /// Calls of peers that openraft has not answered yet.
    pub(super) peer_calls: TaskTracker,
    /// The data folder, which stays locked.
    pub(super) folder: super::data_dir::DataDir,
}

impl Node {
    /// This replica's number.
    pub fn replica_id(&self) -> ReplicaId {
        ReplicaId(self.inner.parties.identity().replica)
    }

    /// The cluster's id; empty before there is one. It is in every answer and never changes, so it is kept once it is read.
    pub fn cluster_id(&self) -> String {
        if let Some(known) = self.inner.cluster.get() {
            return known.clone();
        }
        let found = self.read_blocking(|state| state.cluster().map(ToString::to_string));
        found.map_or_else(String::new, |found| self.inner.cluster.get_or_init(|| found).clone())
    }

    /// Reads the registry in memory. Apply waits meanwhile: single keys only.
    pub fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        self.inner.shared.read(read)
    }

    /// As [`Node::read`], for tasks of Raft's runtime: while apply holds the registry, the thread runs other tasks.
    pub(crate) fn read_blocking<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        self.inner.shared.read_blocking(read)
    }

    /// The present digest of the registry, and its revision.
    pub fn digest(&self) -> (Revision, Digest) {
        self.inner.shared.standing()
    }

    /// The present rows on disk, for lists and old events.
    ///
    /// # Errors
    /// [`ReadError::Stopping`] when the database does not answer.
    pub async fn rows(&self) -> Result<Rows, ReadError> {
        self.inner.shared.rows().await.map_err(|error| {
            tracing::error!(%error, "cannot read the state database");
            ReadError::Stopping
        })
    }

    /// A snapshot of the present state, for a backup.
    ///
    /// # Errors
    /// Any of the file system and of RocksDB.
    pub async fn take_snapshot(&self) -> io::Result<SnapshotDir> {
        checkpoint::take(&self.inner.shared).await
    }

    /// A revision at or above every write acknowledged before this call, once this replica has applied it.
    ///
    /// # Errors
    /// [`ReadError`]; nothing may be read then that claims to be linearizable.
    pub async fn read_index(&self, deadline: Instant) -> Result<Revision, ReadError> {
        let reads = self.inner.reads.get().ok_or(ReadError::Stopping)?;
        let (revision, _) = reads.confirm(deadline).await.map_err(|error| self.with_hint(error))?;
        self.wait_applied(revision, deadline).await?;
        Ok(revision)
    }

    /// Waits until memory and rows hold `revision`.
    ///
    /// # Errors
    /// [`ReadError::Deadline`] if they do not in time.
    pub async fn wait_applied(&self, revision: Revision, deadline: Instant) -> Result<(), ReadError> {
        let mut applied = self.applied();
        let reached = applied.wait_for(|applied| applied.revision >= revision);
        match tokio::time::timeout_at(deadline.into(), reached).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(ReadError::Stopping),
            Err(_) => Err(ReadError::Deadline),
        }
    }

    /// How far this replica has applied.
    pub fn applied(&self) -> watch::Receiver<Applied> {
        self.inner.shared.applied()
    }

    /// Who leads.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.leadership.subscribe()
    }

    /// Log time, and contact with the leader.
    pub fn clock(&self) -> &Clock {
        &self.inner.clock
    }

    /// The time by the wall clocks of most replicas, in milliseconds since 1970, as this one may be wrong. Zero at first.
    pub fn wall_ms(&self) -> u64 {
        self.inner.wall_clocks.now(wall_ms(), Instant::now())
    }

    /// Replicas whose wall clocks are not as those of the others.
    pub fn odd_clocks(&self) -> Option<OddClocks> {
        self.inner.wall_clocks.odd(wall_ms(), Instant::now())
    }

    /// The present log time, but never before that of `state`. An entry can be ahead of the leader's last message by a
    /// tick; a follower would show a deadline of that entry as not yet reached.
    pub fn log_time(&self, state: &State) -> LogTime {
        self.inner.clock.now().max(state.log_time())
    }

    /// The log's writer, for its metrics.
    pub fn log(&self) -> &LogHandle {
        &self.inner.log
    }

    /// What protects this replica's connections.
    pub fn transport(&self) -> &Transport {
        &self.inner.transport
    }

    /// Metrics of replication.
    pub fn metrics(&self) -> &RaftMetrics {
        self.inner.shared.metrics()
    }

    /// True below the disk reserve. Then commands are refused that make the state grow.
    pub fn disk_is_low(&self) -> bool {
        self.inner.shared.disk_is_low.load(Ordering::Relaxed)
    }

    /// The status of this replica.
    pub fn status(&self) -> Status {
        Status {
            replica: self.replica_id(),
            own: self.own_status(),
            leadership: self.inner.leadership.borrow().clone(),
            members: self.inner.parties.members().into_iter().map(|(id, member)| (ReplicaId(id), member)).collect(),
            disk_is_low: self.disk_is_low(),
        }
    }

    /// From here on all members are told what `probe` says of this replica's machine.
    pub fn introduce_host(&self, probe: HostProbe) {
        // Only the first is asked: a process has one.
        let _ = self.inner.host.set(probe);
    }

    /// The members that vote.
    pub fn voters(&self) -> BTreeSet<ReplicaId> {
        let metrics = self.inner.raft.server_metrics().borrow_watched().clone();
        metrics.membership_config.voter_ids().map(ReplicaId).collect()
    }

    /// How many entries each peer has not acknowledged; empty where this replica does not lead. No peer is asked: one
    /// that is cut off would delay the answer.
    pub fn lags(&self) -> Vec<(ReplicaId, u64)> {
        let (log, acknowledged) = self.acknowledged();
        acknowledged.into_iter().map(|(id, has)| (id, log.last.saturating_sub(has))).collect()
    }

    /// What this replica's log has, and the last entry that each peer has acknowledged.
    pub fn acknowledged(&self) -> (LogEnds, BTreeMap<ReplicaId, u64>) {
        let metrics = self.inner.raft.metrics().borrow_watched().clone();
        let log = LogEnds::new(&metrics);
        let peers = metrics.replication.into_iter().flatten().filter(|(id, _)| *id != self.replica_id().0);
        (log, peers.map(|(id, has)| (ReplicaId(id), has.map_or(0, |id| id.index))).collect())
    }

    /// How long ago a member has answered this replica as its leader; `None` if it has not, or this one does not lead.
    pub fn heard_ago(&self, member: ReplicaId) -> Option<Duration> {
        self.inner.answers.age(member.0, self.inner.clock.leads_in()?)
    }

    /// Resolves when the process must end.
    pub fn stopped(&self) -> impl Future<Output = StopReason> + Send + 'static {
        let mut stop = self.inner.stop.subscribe();
        async move {
            match stop.wait_for(Option::is_some).await {
                Ok(reason) => reason.clone().unwrap_or(StopReason::Asked),
                Err(_) => StopReason::Asked,
            }
        }
    }

    /// Has the process end for this reason. Only the first reason counts.
    pub(crate) fn stop(&self, reason: StopReason) {
        self.inner.stop.send_if_modified(|stop| {
            let first = stop.is_none();
            if first {
                *stop = Some(reason);
            }
            first
        });
    }

    /// A reference that does not keep it alive.
    pub(crate) fn downgrade(&self) -> WeakNode {
        WeakNode(Arc::downgrade(&self.inner))
    }

    /// Whether the process is to end, for whatever reason.
    pub(crate) fn is_stopping(&self) -> bool {
        self.inner.stop.borrow().is_some()
    }

    /// Whether the process ends because it was asked to, and for no other reason.
    pub(crate) fn is_asked_to_stop(&self) -> bool {
        matches!(*self.inner.stop.borrow(), Some(StopReason::Asked))
    }

    /// Has the others hear for how long work has made no progress here.
    pub(crate) fn note_stall(&self, lasts: Duration) {
        self.inner.stalled_ms.store(u64::try_from(lasts.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    pub(crate) fn disk_flag(&self) -> &AtomicBool {
        &self.inner.shared.disk_is_low
    }

    /// Keeps no more of the log for followers that are being caught up: the disk gets low.
    pub(crate) fn keep_no_log_for_followers(&self) {
        self.inner.purge.forget_followers();
    }

    /// Has a snapshot built if one was refused while the disk was low.
    pub(crate) fn build_refused_snapshot(&self) {
        if self.inner.shared.snapshot_refused.swap(false, Ordering::Relaxed) {
            self.inner.shared.rebuild.notify_one();
        }
    }

    /// Index up to which entries are committed as far as this replica knows.
    pub(crate) fn committed(&self) -> u64 {
        self.inner.raft.data_metrics().borrow_watched().local_committed.map_or(0, |id| id.index)
    }

    /// Counts a peer's call until the token is dropped; the replica's end waits for that. `None` once the replica is
    /// stopping. The call is counted before that is checked, so that none is missed by the wait.
    pub(super) fn track_call(&self) -> Option<TaskTrackerToken> {
        let token = self.inner.peer_calls.token();
        (!self.is_stopping()).then_some(token)
    }

    /// For how long a snapshot has been installing here, if one is. openraft counts its entries as committed from the
    /// beginning; they are applied at once at the end.
    pub(crate) fn installing_for(&self) -> Option<Duration> {
        self.inner.shared.installing.lock().map(|since| since.elapsed())
    }

    /// How far writes of the state's rows are.
    pub(crate) fn row_writes(&self) -> Progress {
        self.inner.shared.row_writes()
    }

    /// The election that this replica has won, unless it knows of a later one.
    ///
    /// openraft's `as_leader` alone depends on the last vote on disk, which after a restart may be from before it.
    pub(super) fn election(&self) -> Option<Election> {
        let term = self.inner.raft.as_leader().ok()?.term();
        let metrics = self.inner.raft.server_metrics().borrow_watched().clone();
        let acked_at = self.inner.answers.followed_at(metrics.id, term, &metrics.membership_config);
        metrics.state.is_leader().then_some(Election { term, acked_at })
    }

    pub(super) fn raft(&self) -> &Raft {
        &self.inner.raft
    }

    pub(super) fn shared(&self) -> &Arc<Shared> {
        &self.inner.shared
    }

    pub(super) fn parties(&self) -> &Parties {
        &self.inner.parties
    }

    pub(super) fn channels(&self) -> &Channels {
        &self.inner.channels
    }

    pub(super) fn parties_handle(&self) -> Arc<Parties> {
        Arc::clone(&self.inner.parties)
    }

    pub(super) fn clock_handle(&self) -> &Arc<Clock> {
        &self.inner.clock
    }

    /// A revision that the quorum confirms to this replica as the leader.
    pub(super) async fn confirm_as_leader(&self, deadline: Instant) -> ReadConfirmation {
        self.inner.confirms.confirm(deadline).await.map_err(|error| self.with_hint(error))
    }

    /// The leader, if one is known.
    pub(super) fn hint(&self) -> Option<LeaderHint> {
        self.inner.leadership.borrow().leader.clone()
    }

    pub(super) fn with_hint(&self, error: ReadError) -> ReadError {
        match error {
            ReadError::NoLeader { .. } => ReadError::NoLeader { hint: self.hint() },
            ReadError::Deadline | ReadError::Stopping => error,
        }
    }
}
