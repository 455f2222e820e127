//! A test harness that runs several replicas in one process, over real TCP and with real directories, and records what
//! each one publishes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::future::Future;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use remuda_registry::{Command, ReplicaId, Request, Revision};
use remuda_testbed::{Ports, Proxy};
use remuda_wire::raft::v1 as peer;
use tempfile::TempDir;
use tokio::sync::watch;

use crate::raft::data_dir::DataDir;
use crate::raft::log::{LogOptions, LogStore};
use crate::raft::propose::{Committed, Proposed};
use crate::raft::types::Member;
use crate::raft::{AppliedEntry, Hooks, Node, NodeSettings, Raft, RelaySink, Sink, StartError, Timing};

/// The timeout for anything that a test waits for. It is long enough for a busy machine.
pub(super) const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The default timeouts of a test cluster, with which a leader keeps its role when the machine stalls for a moment.
/// Crashed leaders are replaced without a timeout.
const STABLE_LEADER: Timing = Timing {
    heartbeat: Duration::from_millis(100),
    election_min: Duration::from_secs(5),
    election_max: Duration::from_secs(6),
};

/// The port offset of a replica that has moved on its own. Proxies use the same offset.
pub(super) const MOVED_PORT_OFFSET: u16 = 6;

/// A sink that records what a replica publishes.
#[derive(Debug, Default)]
pub(super) struct Recorder {
    pub(super) published: Mutex<Vec<(Revision, usize)>>,
    pub(super) jumps: Mutex<Vec<Revision>>,
    /// If set, the next snapshot installation blocks until the sender is dropped.
    pub(super) held: Mutex<Option<mpsc::Receiver<()>>>,
    /// The reason why the starting replica waits.
    pub(super) progress: watch::Sender<String>,
}

impl Sink for Recorder {
    fn published(&self, published: AppliedEntry) {
        self.published.lock().push((published.revision, published.events.len()));
    }

    fn jumped(&self, revision: Revision) {
        self.jumps.lock().push(revision);
        // Revision 0 is the empty state at startup, not an installed snapshot.
        let held = self.held.lock().take_if(|_| revision.0 > 0);
        if let Some(held) = held {
            // No message is ever sent, so this returns when the sender is dropped.
            let _ = held.recv();
        }
    }
}

impl RelaySink for Recorder {
    fn relayed(&self, from: ReplicaId, _term: u64, request: peer::RelayRequest) -> Option<peer::RelayResponse> {
        let ended = request.beats.iter().map(|beat| beat.session + from.0).collect();
        Some(peer::RelayResponse { ended, heartbeat_interval_ms: 1_000, ..Default::default() })
    }
}

/// A test cluster, of which any subset of members may be running.
pub(super) struct Cluster {
    root: PathBuf,
    /// The number of members. Their ids start at 1.
    pub(super) size: u64,
    first_port: u16,
    /// An offset that is added to all ports, to simulate moving the whole cluster.
    pub(super) moved_by: u16,
    /// A replica that has moved to another port, which only its own settings mention.
    pub(super) moved_replica: Option<u64>,
    /// Whether the settings list the other replicas under a different host name than they advertise.
    pub(super) listed_by_name: bool,
    /// The temporary directory and ports, if this cluster owns them.
    _own: Option<(TempDir, Ports)>,
    snapshot_threshold: u64,
    /// The timeouts of replicas that are started from now on.
    pub(super) timing: Timing,
    /// The proxies through which the replicas reach each other. Without any, they connect directly.
    pub(super) proxies: BTreeMap<u64, Proxy>,
    pub(super) nodes: BTreeMap<u64, Node>,
    pub(super) recorders: BTreeMap<u64, Arc<Recorder>>,
}

impl Cluster {
    /// Creates a cluster of three replicas without starting any.
    pub(super) fn new(snapshot_threshold: u64) -> Cluster {
        let directory = TempDir::new().unwrap();
        let ports = Ports::take().unwrap();
        let cluster = Cluster::at(directory.path(), ports.first(), snapshot_threshold);
        Cluster { _own: Some((directory, ports)), ..cluster }
    }

    /// Creates a cluster that uses a directory and ports owned by the caller.
    pub(super) fn at(root: &Path, first_port: u16, snapshot_threshold: u64) -> Cluster {
        let nodes = BTreeMap::new();
        let recorders = BTreeMap::new();
        let root = root.to_owned();
        let moved_by = 0;
        let moved_replica = None;
        Cluster {
            root,
            size: 3,
            first_port,
            moved_by,
            moved_replica,
            listed_by_name: false,
            _own: None,
            snapshot_threshold,
            timing: STABLE_LEADER,
            proxies: BTreeMap::new(),
            nodes,
            recorders,
        }
    }

    /// Starts a new cluster of three replicas.
    pub(super) async fn started(snapshot_threshold: u64) -> Cluster {
        let mut cluster = Cluster::new(snapshot_threshold);
        cluster.start(&[1, 2, 3]).await;
        cluster
    }

    /// Starts a new cluster with a single replica.
    pub(super) async fn alone() -> Cluster {
        Cluster::alone_with(10_000).await
    }

    /// Starts a single-replica cluster that takes a snapshot every `snapshot_threshold` entries.
    pub(super) async fn alone_with(snapshot_threshold: u64) -> Cluster {
        let mut cluster = Cluster { size: 1, ..Cluster::new(snapshot_threshold) };
        cluster.start(&[1]).await;
        cluster
    }

    /// Puts a proxy in front of each replica's peer port. Call this before the replicas start.
    pub(super) async fn add_proxies(&mut self) {
        for id in 1..=self.size {
            let target = self.settings(id).peer_listen;
            let address = SocketAddr::new(target.ip(), target.port() + MOVED_PORT_OFFSET);
            self.proxies.insert(id, Proxy::start(address, target).await.unwrap());
        }
    }

    /// Returns the proxy in front of a replica.
    pub(super) fn proxy(&mut self, id: u64) -> &mut Proxy {
        self.proxies.get_mut(&id).expect("the cluster has proxies")
    }

    pub(super) fn settings(&self, id: u64) -> NodeSettings {
        let address = |other: u64| {
            let by = if other == id && self.moved_replica == Some(id) { MOVED_PORT_OFFSET } else { self.moved_by };
            SocketAddr::from(([127, 0, 0, 1], self.first_port + by + u16::try_from(other).unwrap()))
        };
        let own = u16::try_from(id).unwrap();
        let listed = |other: u64| {
            let address = self.proxies.get(&other).map_or_else(|| address(other), |proxy| proxy.address);
            if self.listed_by_name && other != id {
                format!("localhost:{}", address.port())
            } else {
                address.to_string()
            }
        };

        let peers = (1..=self.size).map(|id| (ReplicaId(id), listed(id))).collect();
        let mut settings = NodeSettings::new(self.data_dir(id), Some(ReplicaId(id)), peers, address(id));
        settings.client_advertise = format!("client-{id}:{}", 1 + address(id).port() - self.first_port - own);
        settings.snapshot_threshold = self.snapshot_threshold;
        settings.log_keep = self.snapshot_threshold / 5;
        settings.disk_reserve_bytes = 1;
        settings.timing = self.timing;
        if let Some(proxy) = self.proxies.get(&id) {
            settings.peer_advertise = proxy.address.to_string();
        }
        settings
    }

    pub(super) fn data_dir(&self, id: u64) -> PathBuf {
        self.root.join(format!("replica-{id}"))
    }

    /// Returns a future that starts the replica `id`.
    pub(super) fn starting(&mut self, id: u64) -> impl Future<Output = Result<Node, StartError>> + use<> {
        let recorder = Arc::new(Recorder::default());
        self.recorders.insert(id, Arc::clone(&recorder));
        let progress = recorder.progress.clone();
        let hooks = Hooks { sink: Arc::clone(&recorder) as _, relay: recorder, progress };
        crate::start_node(self.settings(id), hooks)
    }

    /// Waits until a starting replica has decided to wait, for a reason that contains `reason`.
    pub(super) async fn until_waiting(&self, id: u64, reason: &str) {
        let progress = &self.recorders[&id].progress;
        eventually(reason, || progress.borrow().contains(reason)).await;
    }

    /// Starts the given replicas concurrently and waits until all of them are running.
    pub(super) async fn start(&mut self, ids: &[u64]) {
        let starts: Vec<_> = ids.iter().map(|id| (*id, tokio::spawn(self.starting(*id)))).collect();
        for (id, start) in starts {
            let node = tokio::time::timeout(TEST_TIMEOUT, start).await.unwrap().unwrap().unwrap();
            self.nodes.insert(id, node);
        }
    }

    /// Prepares an additional replica that can be started and added. Returns its id and member record.
    pub(super) fn newcomer(&mut self) -> (u64, Member) {
        self.size += 1;
        let id = self.size;
        let store_id = DataDir::open(&self.data_dir(id), Some(id)).unwrap().identity.store;
        let settings = self.settings(id);
        (id, Member { peer: settings.peer_listen.to_string(), client: settings.client_advertise, store_id })
    }

    /// Starts an additional replica, makes it a voter, and returns its id.
    pub(super) async fn join(&mut self) -> u64 {
        let (id, member) = self.newcomer();
        let starting = tokio::spawn(self.starting(id));
        self.retry_on_leader(async |raft| raft.add_learner(id, member.clone(), true).await).await;
        let voters: BTreeSet<_> = (1..=id).collect();
        self.retry_on_leader(async |raft| raft.change_membership(voters.clone(), false).await).await;
        let node = tokio::time::timeout(TEST_TIMEOUT, starting).await.unwrap().unwrap().unwrap();
        self.nodes.insert(id, node);
        id
    }

    /// Runs `ask` on the leader, retrying on errors. On a busy machine, the leader may not have heard from its
    /// followers in time.
    pub(super) async fn retry_on_leader<T, E: Display>(&self, ask: impl AsyncFn(&Raft) -> Result<T, E>) -> T {
        let deadline = Instant::now() + TEST_TIMEOUT;
        loop {
            let leader = self.nodes[&self.leader().await].clone();
            match ask(leader.raft()).await {
                Ok(answer) => return answer,
                Err(error) => assert!(Instant::now() < deadline, "the leader refuses: {error}"),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Stops a replica without transferring leadership, and waits until its files are closed.
    pub(super) async fn kill(&mut self, id: u64) {
        let node = self.nodes.remove(&id).unwrap();
        node.shutdown().await;
        let inner = Arc::downgrade(&node.inner);
        let state = Arc::downgrade(&node.inner.shared);
        drop(node);
        eventually("the replica's last task ends", || inner.strong_count() == 0).await;
        eventually("its last rows are written", || state.strong_count() == 0).await;
        let log = self.data_dir(id).join("replica/log");
        eventually("its log is closed", || LogStore::open(&log, &LogOptions::default()).is_ok()).await;
    }

    /// Waits until all running replicas agree on one active leader, and returns its id.
    pub(super) async fn leader(&self) -> u64 {
        let mut found = 0;
        eventually("all agree on a leader that leads", || {
            let views: Vec<_> = self.nodes.iter().map(|(id, node)| (*id, node.leadership().borrow().clone())).collect();
            let leading: Vec<_> = views.iter().filter(|(_, view)| view.leads).map(|(id, _)| *id).collect();
            found = leading.first().copied().unwrap_or(0);
            leading.len() == 1
                && views.iter().all(|(_, view)| view.leader.as_ref().is_some_and(|leader| leader.id.0 == found))
        })
        .await;
        found
    }

    /// Returns the id of a running follower.
    pub(super) async fn follower(&self) -> u64 {
        let leader = self.leader().await;
        *self.nodes.keys().find(|id| **id != leader).expect("a replica other than the leader is running")
    }

    /// Waits until all running replicas have applied `revision` and have the same digest there.
    pub(super) async fn wait_for_agreement(&self, revision: Revision) {
        let mut statuses = BTreeMap::new();
        let agreed = holds_within_timeout(|| {
            statuses = self.nodes.iter().map(|(id, node)| (*id, node.status().own)).collect();
            let first = statuses.values().next().unwrap();
            statuses.values().all(|own| own.applied >= revision.0)
                && statuses.values().all(|own| own.applied == first.applied && own.digest == first.digest)
        })
        .await;
        assert!(agreed, "the replicas did not agree on an entry and digest at or after {revision}: {statuses:#?}");
    }
}

/// Polls until `condition` holds.
pub(super) async fn eventually(what: &str, condition: impl FnMut() -> bool) {
    assert!(holds_within_timeout(condition).await, "timed out: {what}");
}

/// Polls `condition`, and returns `true` if it holds before the test timeout.
async fn holds_within_timeout(mut condition: impl FnMut() -> bool) -> bool {
    let deadline = Instant::now() + TEST_TIMEOUT;
    while !condition() {
        if Instant::now() > deadline {
            return false;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    true
}

/// Proposes one command and returns its result.
pub(super) async fn propose(node: &Node, command: Command) -> Proposed {
    let deadline = Instant::now() + Duration::from_secs(10);
    node.propose(vec![Request::unmarked(command)], deadline).await.remove(0)
}

/// Proposes `command` repeatedly until it is committed. Use this in tests that only need log entries.
pub(super) async fn commit(node: &Node, command: Command) -> Committed {
    let deadline = Instant::now() + TEST_TIMEOUT;
    loop {
        match propose(node, command.clone()).await {
            Ok(committed) => return committed,
            Err(error) => assert!(Instant::now() < deadline, "never committed: {error}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
