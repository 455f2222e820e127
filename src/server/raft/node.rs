//! The handle through which the rest of the server uses Raft. Its public signatures do not expose openraft's types.
//!
//! # Invariants
//! * A linearizable read sees at least the revision that a quorum confirmed after the read arrived.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use openraft::RaftState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use parking_lot::RwLock;
use remuda_registry::{Digest, LogTime, ReplicaId, Revision, State};
use remuda_wire::raft::v1 as peer;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::Raft;
use super::batch::{Batcher, wall_ms};
use super::clock::Clock;
use super::failover::{ElectionPauses, LeaderLink};
use super::introduction::Introduction;
use super::log::{LogHandle, Progress};
use super::members::LogEnds;
use super::members::reconciler::Reconciler;
use super::metrics::RaftMetrics;
use super::net::caller::Parties;
use super::net::channel::Channels;
use super::net::proposal_client::Proposals;
use super::propose::LeaderHint;
use super::purge::PurgePolicy;
use super::quorum::Answers;
use super::read::{ReadConfirmation, ReadIndex};
use super::state::{Applied, Rows, Shared, SnapshotDir, checkpoint};
use super::types::TypeConfig;
use super::view::{Leadership, ReadError, RelaySink, Status, StopReason};
use super::wall_clocks::{OddClocks, WallClocks};
use crate::transport::Transport;

/// Information about the election that this replica has won.
#[derive(Debug, Clone, Copy)]
pub(super) struct WonElection {
    pub(super) term: u64,
    /// The send time of the last request that a quorum acknowledged.
    pub(super) acked_at: Option<Instant>,
}

/// A handle to a running replica. Clones refer to the same replica.
#[derive(Clone)]
pub struct Node {
    pub(super) inner: Arc<Inner>,
}

/// A reference that does not keep the replica alive.
pub(crate) struct WeakNode(Weak<Inner>);

impl WeakNode {
    /// Returns the node, or `None` if it has been dropped.
    pub(crate) fn upgrade(&self) -> Option<Node> {
        self.0.upgrade().map(|inner| Node { inner })
    }
}

/// A function that reports the status of a replica's host and process.
pub type HostProbe = Box<dyn Fn() -> peer::HostStatus + Send + Sync>;

/// A function that handles the administrative calls that arrive on the peer port.
pub(crate) type Administrator = Box<
    dyn Fn(peer::AdministerRequest) -> BoxFuture<'static, Result<peer::AdministerResponse, tonic::Status>>
        + Send
        + Sync,
>;

/// A shared cell that holds the node while it is running.
pub(super) type NodeSlot = Arc<RwLock<Option<Node>>>;

pub(super) struct Inner {
    pub(super) raft: Raft,
    pub(super) shared: Arc<Shared>,
    pub(super) log: LogHandle,
    /// The policy that decides how much of the log is purged.
    pub(super) purge: Arc<PurgePolicy>,
    pub(super) clock: Arc<Clock>,
    pub(super) wall_clocks: Arc<WallClocks>,
    /// How long this replica has had pending work without making progress, in milliseconds, as measured by the
    /// watchdog.
    pub(super) stalled_ms: AtomicU64,
    /// The record of the latest request that each follower has acknowledged.
    pub(super) answers: Arc<Answers>,
    /// Tells a follower whether its leader is faulty.
    pub(super) leader_link: Arc<LeaderLink>,
    pub(super) election_pauses: ElectionPauses,
    pub(super) parties: Arc<Parties>,
    pub(super) channels: Arc<Channels>,
    /// The stream that forwards this replica's proposals to the leader.
    pub(super) proposals: Proposals,
    pub(super) transport: Transport,
    /// The identity that this replica reports to other replicas.
    pub(super) introduction: Arc<Introduction>,
    pub(super) reconciler: Reconciler,
    pub(super) minimum_level: super::upgrade::MinimumLevel,
    pub(super) batcher: Batcher,
    /// Lets concurrent linearizable reads share one confirmation of leadership by a quorum. Used only on the leader.
    pub(super) quorum_confirmations: ReadIndex,
    /// Batches requests to the leader for a read index. Used on every replica.
    pub(super) reads: std::sync::OnceLock<ReadIndex>,
    /// The cluster's id, once the state has one.
    pub(super) cluster: std::sync::OnceLock<String>,
    pub(super) replaced_clusters: std::sync::OnceLock<Vec<String>>,
    pub(super) relay: Arc<dyn RelaySink>,
    pub(super) leadership: watch::Sender<Leadership>,
    pub(super) stop: watch::Sender<Option<StopReason>>,
    pub(super) stop_serving: mpsc::Sender<()>,
    /// The cell through which the peer service reaches this node. It is cleared on shutdown.
    pub(super) slot: NodeSlot,
    /// Reports the status of this replica's host. It is set once the replica serves clients.
    pub(super) host: std::sync::OnceLock<HostProbe>,
    /// Handles administrative calls from peers. It is set once the replica serves clients.
    pub(super) administrator: std::sync::OnceLock<Administrator>,
    pub(super) callbacks: std::sync::OnceLock<super::net::callbacks::CallbackHandler>,
    /// Tracks the peer calls that openraft is still handling.
    pub(super) peer_calls: TaskTracker,
    /// The data directory, kept here so that it stays locked.
    pub(super) folder: super::data_dir::DataDir,
}

impl Node {
    /// Returns this replica's id.
    pub fn replica_id(&self) -> ReplicaId {
        ReplicaId(self.inner.parties.identity().replica)
    }

    /// Returns the cluster id, or an empty string before bootstrap. The id is cached, because it never changes and
    /// every response includes it.
    pub fn cluster_id(&self) -> String {
        if let Some(known) = self.inner.cluster.get() {
            return known.clone();
        }
        let found = self.read_blocking(|state| state.cluster().map(ToString::to_string));
        found.map_or_else(String::new, |found| self.inner.cluster.get_or_init(|| found).clone())
    }

    /// Returns the clusters that this one has replaced. They are cached like the cluster id, with which they are set.
    pub(super) fn replaced_clusters(&self) -> Vec<String> {
        if self.cluster_id().is_empty() {
            return Vec::new();
        }
        let read = || self.read_blocking(super::new_cluster::replaced_clusters);
        self.inner.replaced_clusters.get_or_init(read).clone()
    }

    /// Reads the in-memory registry. This blocks the application of entries, so use it only for lookups of single keys.
    pub fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        self.inner.shared.read(read)
    }

    /// Like [`Node::read`], but for tasks on Raft's runtime. Other tasks keep running while this waits for the
    /// registry's lock.
    pub(crate) fn read_blocking<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        self.inner.shared.read_blocking(read)
    }

    /// Returns the current revision of the replicated state, and the state's checksum at that revision.
    pub fn digest(&self) -> (Revision, Digest) {
        self.inner.shared.standing()
    }

    /// Returns a consistent view of the state database, for listings and past events.
    ///
    /// # Errors
    /// Returns [`ReadError::Stopping`] if the database cannot be read.
    pub async fn rows(&self) -> Result<Rows, ReadError> {
        self.inner.shared.rows().await.map_err(|error| {
            tracing::error!(%error, "cannot read the state database");
            ReadError::Stopping
        })
    }

    /// Waits until a snapshot would include every write that was acknowledged before this call.
    ///
    /// # Errors
    /// Returns [`ReadError`] if this replica cannot catch up with a leader in time.
    pub(crate) async fn prepare_backup(&self, deadline: Instant) -> Result<(), ReadError> {
        self.read_index(deadline).await.map(drop)
    }

    /// Takes a snapshot of the current state for a backup.
    ///
    /// # Errors
    /// Returns any file system or RocksDB error.
    pub async fn take_snapshot(&self) -> io::Result<SnapshotDir> {
        checkpoint::take(&self.inner.shared).await
    }

    /// Returns a revision that includes every write acknowledged before this call, after waiting for this replica to
    /// apply it.
    ///
    /// # Errors
    /// Returns [`ReadError`] if the revision cannot be confirmed or applied in time. A linearizable read must not be
    /// served in that case.
    pub(crate) async fn read_index(&self, deadline: Instant) -> Result<Revision, ReadError> {
        let reads = self.inner.reads.get().ok_or(ReadError::Stopping)?;
        let (revision, term) = reads.confirm(deadline).await.map_err(|error| self.with_leader_hint(error))?;
        self.wait_applied(revision, deadline).await?;

        // The entry at `revision` belongs to `term`, so a replica that has not reached that term has another history.
        if self.applied().borrow().term < term {
            return Err(ReadError::NoLeader { hint: self.leader_hint() });
        }
        Ok(revision)
    }

    /// Waits until `revision` has been applied, both in memory and in the database.
    ///
    /// # Errors
    /// Returns [`ReadError::Deadline`] if `deadline` passes first.
    pub(crate) async fn wait_applied(&self, revision: Revision, deadline: Instant) -> Result<(), ReadError> {
        let mut applied = self.applied();
        let reached = applied.wait_for(|applied| applied.revision >= revision);
        match tokio::time::timeout_at(deadline.into(), reached).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(ReadError::Stopping),
            Err(_) => Err(ReadError::Deadline),
        }
    }

    /// Subscribes to the last revision that this replica has applied.
    pub fn applied(&self) -> watch::Receiver<Applied> {
        self.inner.shared.applied()
    }

    /// Subscribes to changes of leadership.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.leadership.subscribe()
    }

    /// Returns the clock that tracks the cluster's logical time and this replica's contact with the leader.
    pub fn clock(&self) -> &Clock {
        &self.inner.clock
    }

    /// Returns how long ago this replica last knew that it had a working leader, or `None` if it never did. A working
    /// leader has a quorum, commits entries and responds to this replica.
    pub(crate) fn contact_age(&self) -> Option<Duration> {
        self.inner.clock.contact_age().map(|age| age.max(self.inner.leader_link.unreachable_for()))
    }

    /// Returns `true` if this replica has been out of contact with a working leader for longer than the failover
    /// timeout. The others may have elected a new leader since, so its state may be stale.
    pub(crate) fn may_be_outdated(&self) -> bool {
        self.contact_age().is_none_or(|age| age > self.inner.leader_link.timeout())
    }

    /// Returns the wall-clock time that most replicas agree on, since this replica's own clock may be wrong. The result
    /// is in milliseconds since the Unix epoch, or 0 until it is known.
    pub fn wall_ms(&self) -> u64 {
        self.inner.wall_clocks.now(wall_ms(), Instant::now())
    }

    /// Returns whether an account has expired by the wall clocks of most replicas. Returns `None` if this replica's
    /// clock says so, and too few of the others are known to confirm it.
    pub(crate) fn has_expired(&self, account: &remuda_registry::account::Account) -> Option<bool> {
        let Some(at_ms) = account.expires_wall_ms() else { return Some(false) };
        self.inner.wall_clocks.has_passed(at_ms, wall_ms(), Instant::now())
    }

    /// Returns the replicas whose wall clocks disagree with the others, or `None` if all agree.
    pub(crate) fn odd_clocks(&self) -> Option<OddClocks> {
        self.inner.wall_clocks.skewed_clocks(wall_ms(), Instant::now())
    }

    /// Returns the current value of the cluster's logical clock (log time), but never less than the time recorded in
    /// `state`.
    ///
    /// An entry can be one tick ahead of the leader's last message, so a follower might otherwise show a deadline that
    /// the entry reached as still pending.
    pub fn log_time(&self, state: &State) -> LogTime {
        self.inner.clock.now().max(state.log_time())
    }

    /// Returns a handle for monitoring the log's writer.
    pub fn log(&self) -> &LogHandle {
        &self.inner.log
    }

    /// Returns the TLS configuration of this replica's connections.
    pub fn transport(&self) -> &Transport {
        &self.inner.transport
    }

    /// Returns the replication metrics.
    pub fn metrics(&self) -> &RaftMetrics {
        self.inner.shared.metrics()
    }

    /// Returns `true` if free disk space is below `storage.disk_reserve_bytes`. Commands that grow the state are then
    /// refused.
    pub(crate) fn disk_is_low(&self) -> bool {
        self.inner.shared.disk_is_low.load(Ordering::Relaxed)
    }

    /// Returns the status of this replica.
    pub fn status(&self) -> Status {
        Status {
            replica: self.replica_id(),
            own: self.own_status(),
            leadership: self.inner.leadership.borrow().clone(),
            members: self.inner.parties.members().into_iter().map(|(id, member)| (ReplicaId(id), member)).collect(),
            disk_is_low: self.disk_is_low(),
        }
    }

    /// Registers `probe`, whose results are included in the status that this replica reports to other members.
    pub(crate) fn introduce_host(&self, probe: HostProbe) {
        // Only the first probe is kept. A process registers just one.
        let _ = self.inner.host.set(probe);
    }

    /// Registers the handler for administrative calls on the peer port. Only the first one is kept.
    pub(crate) fn set_administrator(&self, administrator: Administrator) {
        let _ = self.inner.administrator.set(administrator);
    }

    /// Returns the ids of the voting members.
    pub fn voters(&self) -> BTreeSet<ReplicaId> {
        let metrics = self.inner.raft.server_metrics().borrow_watched().clone();
        metrics.membership_config.voter_ids().map(ReplicaId).collect()
    }

    /// Returns the number of entries that each peer has not acknowledged, or nothing if this replica is not the leader.
    /// No peer is contacted, because an unreachable one would delay the result.
    pub fn lags(&self) -> Vec<(ReplicaId, u64)> {
        let (log, acknowledged) = self.acknowledged();
        acknowledged.into_iter().map(|(id, matched)| (id, log.last.saturating_sub(matched))).collect()
    }

    /// Returns approximately how many bytes of this replica's log a member lacks, if its own log ends at `last_index`.
    pub(crate) fn lag_bytes(&self, last_index: u64) -> u64 {
        self.log().with_sizes(|sizes| sizes.bytes_after(last_index))
    }

    /// Returns the index range of this replica's log, and the last index that each peer has acknowledged.
    pub fn acknowledged(&self) -> (LogEnds, BTreeMap<ReplicaId, u64>) {
        let metrics = self.inner.raft.metrics().borrow_watched().clone();
        let log = LogEnds::new(&metrics);
        let peers = metrics.replication.into_iter().flatten().filter(|(id, _)| *id != self.replica_id().0);
        (log, peers.map(|(id, matched)| (ReplicaId(id), matched.map_or(0, |id| id.index))).collect())
    }

    /// Returns how long ago `member` last acknowledged this replica as leader, or `None` if it never has or this
    /// replica is not the leader.
    pub(crate) fn heard_ago(&self, member: ReplicaId) -> Option<Duration> {
        self.inner.answers.age(member.0, self.inner.clock.leads_in()?)
    }

    /// Returns a future that resolves with the reason when the process must exit.
    pub fn stopped(&self) -> impl Future<Output = StopReason> + Send + 'static {
        let mut stop = self.inner.stop.subscribe();
        async move {
            match stop.wait_for(Option::is_some).await {
                Ok(reason) => reason.clone().unwrap_or(StopReason::Asked),
                Err(_) => StopReason::Asked,
            }
        }
    }

    /// Requests that the process exit for `reason`. Only the first reason is kept.
    pub(crate) fn stop(&self, reason: StopReason) {
        self.inner.stop.send_if_modified(|stop| {
            let first = stop.is_none();
            if first {
                *stop = Some(reason);
            }
            first
        });
    }

    /// Returns a weak reference that does not keep the node alive.
    pub(crate) fn downgrade(&self) -> WeakNode {
        WeakNode(Arc::downgrade(&self.inner))
    }

    /// Returns `true` if the process is stopping, for any reason.
    pub(crate) fn is_stopping(&self) -> bool {
        self.inner.stop.borrow().is_some()
    }

    /// Returns `true` if the process is stopping on request, as opposed to after a failure.
    pub(crate) fn is_asked_to_stop(&self) -> bool {
        matches!(*self.inner.stop.borrow(), Some(StopReason::Asked))
    }

    /// Records how long this replica has made no progress, so that its peers see it in its status.
    pub(crate) fn record_stall_duration(&self, duration: Duration) {
        self.inner.stalled_ms.store(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    pub(crate) fn low_disk_flag(&self) -> &AtomicBool {
        &self.inner.shared.disk_is_low
    }

    /// Stops retaining log entries for followers that are catching up. Called when disk space runs low.
    pub(crate) fn stop_retaining_log_for_followers(&self) {
        self.inner.purge.forget_followers();
    }

    /// Records how much disk space is expected to stay free for the next few seconds.
    pub(crate) fn record_free_space(&self, bytes: u64) {
        self.inner.shared.free_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Returns the highest index that this replica knows to be committed.
    pub(crate) fn committed(&self) -> u64 {
        self.inner.raft.data_metrics().borrow_watched().local_committed.map_or(0, |id| id.index)
    }

    /// Tracks a peer's call until the token is dropped, so that shutdown waits for it. Returns `None` if the replica is
    /// stopping.
    ///
    /// The call is registered before that check, so that the shutdown cannot miss it.
    pub(super) fn track_call(&self) -> Option<TaskTrackerToken> {
        let token = self.inner.peer_calls.token();
        (!self.is_stopping()).then_some(token)
    }

    /// Returns how long the current snapshot installation has been running, if there is one. openraft counts the
    /// snapshot's entries as committed from the start, but they are applied only at the end.
    pub(crate) fn snapshot_install_duration(&self) -> Option<Duration> {
        self.inner.shared.installing.lock().map(|since| since.elapsed())
    }

    /// Returns the numbers of submitted and completed writes to the state database.
    pub(crate) fn database_write_progress(&self) -> Progress {
        self.inner.shared.database_write_progress()
    }

    /// Returns the term in which this replica leads and the time of its last quorum acknowledgement, or `None` if it is
    /// not currently the leader.
    ///
    /// openraft's `as_leader` is not enough, because it relies on the last vote on disk, which may predate a restart.
    pub(super) fn election(&self) -> Option<WonElection> {
        let term = self.inner.raft.as_leader().ok()?.term();
        let metrics = self.inner.raft.server_metrics().borrow_watched().clone();
        let acked_at = self.inner.answers.followed_at(metrics.id, term, &metrics.membership_config);
        metrics.state.is_leader().then_some(WonElection { term, acked_at })
    }

    pub(super) fn raft(&self) -> &Raft {
        &self.inner.raft
    }

    /// Runs `read` on Raft's state, after everything that has already been sent to Raft.
    ///
    /// Unlike openraft's `with_raft_state`, this logs no error if the returned future is dropped.
    pub(super) async fn read_raft_state<T: Send + 'static>(
        &self,
        read: impl FnOnce(&RaftState<TypeConfig>) -> T + Send + 'static,
    ) -> Result<T, Fatal<TypeConfig>> {
        let (sender, receiver) = oneshot::channel();
        self.raft().external_request(move |state| drop(sender.send(read(state)))).await?;
        receiver.await.map_err(|_| Fatal::Stopped)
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

    /// Confirms this replica's leadership with a quorum, and returns the revision and term for a linearizable read.
    pub(super) async fn confirm_as_leader(&self, deadline: Instant) -> ReadConfirmation {
        self.inner.quorum_confirmations.confirm(deadline).await.map_err(|error| self.with_leader_hint(error))
    }

    /// Returns the current leader, if one is known.
    pub(super) fn leader_hint(&self) -> Option<LeaderHint> {
        self.inner.leadership.borrow().leader.clone()
    }

    pub(super) fn with_leader_hint(&self, error: ReadError) -> ReadError {
        match error {
            ReadError::NoLeader { .. } => ReadError::NoLeader { hint: self.leader_hint() },
            ReadError::Deadline | ReadError::Stopping => error,
        }
    }
}
