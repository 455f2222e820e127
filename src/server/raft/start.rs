//! Starts a Raft node: locks the data directory, opens the peer port, determines the replica's role and runs Raft.
//!
//! ```text
//!   lock the directory ─ serve Identify ─ open log and state, find the role (`role`) ─ build Raft ─ serve all ─ run
//! ```
//!
//! # Invariants
//! * Only `Identify` is served before Raft is built, and Raft is built only once this replica knows that it may take
//!   part.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use futures_util::Stream;
use openraft::Config;
use remuda_transport::{Acceptor, ByteStream, CANCELLED_CALLS};
use remuda_wire::raft::v1::peer_service_server::PeerServiceServer;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio_util::task::TaskTracker;
use tonic::transport::server::Connected;

use super::Raft;
use super::batch::Batcher;
use super::bootstrap::Founders;
use super::clock::Clock;
use super::data_dir::{DataDir, DataDirError};
use super::failover::LeaderLink;
use super::introduction::Introduction;
use super::members::reconciler::{self, Reconciler};
use super::net::addresses::{self, PeerAddresses};
use super::net::caller::Parties;
use super::net::channel::{Channels, HTTP2_WINDOW_BYTES, MESSAGE_BYTES_MAX};
use super::net::client::Network;
use super::net::proposal_client::Proposals;
use super::net::service::Service;
use super::net::stream::StallTimeout;
use super::node::{Inner, Node, NodeSlot};
use super::purge::PurgePolicy;
use super::quorum::Answers;
use super::read::{ReadIndex, ask_quorum};
use super::role::{OpenedDataDir, RoleResolver, blocking};
use super::settings::{NodeSettings, openraft_config};
use super::state::StateMachine;
use super::state::shared::{Mark, cluster_of};
use super::types::ReplicaId;
use super::view::{Leadership, RelaySink, Sink, StopReason};
use super::wall_clocks::WallClocks;
use super::{driver, failover, read, trim};
use crate::failpoint;
use crate::util::bounded_listener::{self, Port};

/// The interval between keepalive pings on an idle peer connection. A connection that does not respond is closed.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);

/// The callbacks through which the node informs the rest of the server.
#[derive(Clone)]
pub struct Hooks {
    /// Receives each applied entry.
    pub sink: Arc<dyn Sink>,
    /// Receives the agent heartbeats and the lists of waiting acquire calls that followers relay to the leader.
    pub relay: Arc<dyn RelaySink>,
    /// Receives a description of what the startup is currently waiting for.
    pub progress: watch::Sender<String>,
}

/// An error from starting a replica.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory cannot be used.
    #[error(transparent)]
    Folder(#[from] DataDirError),
    /// The Raft log cannot be opened.
    #[error(transparent)]
    Log(#[from] super::log::OpenError),
    /// The state database cannot be opened.
    #[error("cannot open the state database: {0}")]
    State(io::Error),
    /// The replica cannot listen on its peer port.
    #[error("cannot listen on {address} (listen.peer): {error}")]
    Listen {
        /// The address that could not be bound.
        address: SocketAddr,
        /// The underlying error.
        error: io::Error,
    },
    /// Another process is running with a copy of this replica's data.
    #[error(
        "REPLICA_DUPLICATED: replica {replica} is running at {endpoint} with the same data. One of the two data \
         directories is a copy of the other, and both would vote"
    )]
    Duplicated {
        /// This replica's id.
        replica: ReplicaId,
        /// The peer endpoint of the other process.
        endpoint: String,
    },
    /// This replica has been removed from the cluster.
    #[error(
        "REPLICA_REMOVED: {0}. At its next start, this replica moves its data aside and waits until it is added again"
    )]
    Removed(String),
    /// The Raft settings are inconsistent.
    #[error("settings: {0}")]
    Settings(String),
    /// openraft failed to start.
    #[error("cannot start Raft: {0}")]
    Raft(String),
}

impl StartError {
    /// Returns `true` if the replica's stored data is damaged.
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Folder(error) => matches!(error, DataDirError::Damaged(_)),
            Self::Log(error) => error.is_damage(),
            Self::State(error) => error.kind() == io::ErrorKind::InvalidData,
            _ => false,
        }
    }
}

impl Node {
    /// Starts a replica and returns once it is a member of a bootstrapped cluster. It waits for its peers indefinitely,
    /// and dropping the future cancels the start.
    ///
    /// `marks` receives this replica's state digests. `start_guards` is called before Raft runs, because the startup
    /// itself writes to the log and applies entries.
    ///
    /// # Errors
    /// Returns [`StartError`], after which the process should exit.
    pub async fn start(
        settings: NodeSettings,
        hooks: Hooks,
        marks: mpsc::UnboundedSender<Mark>,
        start_guards: impl FnOnce(&Node) -> io::Result<()> + Send,
    ) -> Result<Node, StartError> {
        let address = settings.peer_listen;
        let listener = TcpListener::bind(address).await.map_err(|error| StartError::Listen { address, error })?;
        let config = openraft_config(&settings).map_err(|error| StartError::Settings(error.to_string()))?;
        let folder = open_data_dir(&settings).await?;

        // Serve `Identify` before the role is known, because starting replicas need each other's responses to decide.
        let me = Arc::new(ArcSwap::from_pointee(Introduction {
            identity: folder.identity,
            cluster: String::new(),
            empty: false,
            removed: false,
            peer: settings.peer_advertise.clone(),
            client: settings.client_advertise.clone(),
            process: rand::random(),
            founds_alone: false,
            requires_accounts: settings.requires_accounts,
            replaced_clusters: Vec::new(),
            history_files: settings.history_files.clone(),
        }));
        let slot = NodeSlot::default();
        let (stop_serving, stopping) = mpsc::channel(1);
        let service = Service::new(Arc::clone(&me), Arc::clone(&slot));
        let callers = service.early_callers();
        let server = PeerServerGuard { stop: Some(stop_serving.clone()) };
        tokio::spawn(serve(listener, settings.transport.peers.clone(), service, stopping));

        let channels = Arc::new(Channels::new(settings.transport.dialer.clone()));
        let founders = founders(&settings);
        let resolver = RoleResolver {
            settings: &settings,
            hooks: &hooks,
            marks: &marks,
            founders: &founders,
            me: &me,
            channels: &channels,
            callers: &callers,
        };
        let (opened, members, answers) = resolver.find_role(folder).await?;

        let founds_alone = founders.found_alone(opened.folder.identity.replica);
        let me = Arc::new(Introduction { founds_alone, ..Introduction::clone(&me.load()) });
        let parties = Arc::new(Parties::new(me.identity, PeerAddresses::new(&me, founders.endpoints)));
        let ends = (stop_serving, Arc::clone(&slot));
        let node = build_node(&settings, &hooks, opened, Arc::new(config), (parties, channels), ends, me).await?;
        start_guards(&node).map_err(|error| StartError::Raft(format!("cannot start a thread: {error}")))?;

        node.raft().run();
        node.load_members_from_log().await?;
        node.record_access_settings(&answers);
        *slot.write() = Some(node.clone());
        server.disarm();

        tokio::spawn(driver::run(node.clone()));
        tokio::spawn(trim::run(node.clone(), settings.clone()));
        tokio::spawn(failover::run(node.clone()));
        tokio::spawn(addresses::run_discovery(node.clone()));
        tokio::spawn(reconciler::run(node.clone()));

        if let Some(members) = members {
            failpoint::hit("bootstrap.before_initialize");
            tracing::info!(?members, "creating the cluster");
            node.raft().initialize(members).await.map_err(|error| StartError::Raft(error.to_string()))?;
        }
        node.wait_for_cluster_id(&hooks.progress).await?;
        Ok(node)
    }

    /// Loads the cluster's membership, which determines whose peer calls this replica accepts. It is taken from the
    /// Raft log, because the state database may hold an older one.
    async fn load_members_from_log(&self) -> Result<(), StartError> {
        let effective = self.read_raft_state(|state| state.membership_state.effective().membership().clone());
        let effective = effective.await.map_err(|error| StartError::Raft(error.to_string()))?;
        self.parties().learn(self.cluster_id(), effective);
        Ok(())
    }

    /// Waits until this replica has applied the bootstrap command.
    async fn wait_for_cluster_id(&self, progress: &watch::Sender<String>) -> Result<(), StartError> {
        progress.send_replace("waiting for the cluster's first entries".to_owned());
        let mut applied = self.applied();
        while self.read_blocking(|state| state.cluster().is_none()) {
            tokio::select! {
                // This cannot fail, because the sender lives as long as the node.
                _ = applied.changed() => {}
                reason = self.stopped() => return Err(match reason {
                    StopReason::Removed(reason) => StartError::Removed(reason),
                    other => StartError::Raft(format!("{other:?}")),
                }),
            }
        }
        progress.send_replace(String::new());
        Ok(())
    }
}

/// A guard that shuts down the peer service if the start fails or is cancelled.
struct PeerServerGuard {
    stop: Option<mpsc::Sender<()>>,
}

impl PeerServerGuard {
    fn disarm(mut self) {
        self.stop = None;
    }
}

impl Drop for PeerServerGuard {
    fn drop(&mut self) {
        if let Some(stop) = &self.stop {
            // The server may already have exited.
            let _ = stop.try_send(());
        }
    }
}

async fn open_data_dir(settings: &NodeSettings) -> Result<DataDir, StartError> {
    let data_dir = settings.data_dir.clone();
    let configured = settings.replica_id.map(|id| id.0);
    blocking(move || DataDir::open(&data_dir, configured).map_err(StartError::from)).await
}

fn founders(settings: &NodeSettings) -> Founders {
    let mut endpoints = settings.peers.iter();
    let by_address = endpoints.find(|(_, endpoint)| **endpoint == settings.peer_advertise).map(|(id, _)| *id);
    Founders {
        endpoints: settings.peers.iter().map(|(id, endpoint)| (id.0, endpoint.clone())).collect(),
        own: settings.replica_id.or(by_address).map(|id| id.0),
        may_found: settings.may_found,
    }
}

async fn build_node(
    settings: &NodeSettings,
    hooks: &Hooks,
    opened: OpenedDataDir,
    config: Arc<Config>,
    (parties, channels): (Arc<Parties>, Arc<Channels>),
    (stop_serving, slot): (mpsc::Sender<()>, NodeSlot),
    introduction: Arc<Introduction>,
) -> Result<Node, StartError> {
    let identity = opened.folder.identity;
    let cluster = opened.shared.read(cluster_of);
    parties.learn(cluster, opened.shared.membership());

    let clock = Arc::new(Clock::new(settings.timing.acknowledgement_timeout()));
    let metrics = opened.shared.metrics().clone();
    let stall = StallTimeout { after: clock.lease(), count: metrics.append_stalls.clone() };
    let answers = Arc::new(Answers::default());
    let purge = Arc::new(PurgePolicy::new(settings.log_keep));
    let network = Network {
        channels: Arc::clone(&channels),
        parties: Arc::clone(&parties),
        clock: Arc::clone(&clock),
        answers: Arc::clone(&answers),
        rebuild: Arc::clone(&opened.shared.rebuild),
        purge: Arc::clone(&purge),
        log: opened.log.handle(),
        stall,
        pending: metrics.pending.clone(),
        snapshot_failures: metrics.snapshot_failures.clone(),
    };

    let handle = opened.log.handle();
    let (stored_term, _) = opened.log.promises();
    let machine = StateMachine::new(Arc::clone(&opened.shared), handle.clone());
    let raft = Raft::build(identity.replica, config, network, opened.log, machine).await;
    let raft = raft.map_err(|error| StartError::Raft(error.to_string()))?;

    let confirming = raft.clone();
    let quorum_confirmations = ReadIndex::start(move || {
        let raft = confirming.clone();
        Box::pin(async move { ask_quorum(&raft).await })
    });

    let wall_clocks = Arc::new(WallClocks::new(identity.replica));
    let inner = Inner {
        batcher: Batcher::start(raft.clone(), Arc::clone(&clock), Arc::clone(&wall_clocks), metrics),
        raft,
        shared: opened.shared,
        log: handle,
        purge,
        clock,
        wall_clocks,
        stalled_ms: AtomicU64::new(0),
        answers,
        leader_link: Arc::new(LeaderLink::new(settings.timing.failover_timeout(), stored_term)),
        election_pauses: failover::ElectionPauses::default(),
        parties,
        channels,
        proposals: Proposals::default(),
        transport: settings.transport.clone(),
        introduction,
        reconciler: Reconciler::default(),
        minimum_level: Default::default(),
        quorum_confirmations,
        reads: OnceLock::new(),
        cluster: OnceLock::new(),
        replaced_clusters: OnceLock::new(),
        relay: Arc::clone(&hooks.relay),
        leadership: watch::Sender::new(Leadership::default()),
        stop: watch::Sender::new(None),
        stop_serving,
        slot,
        host: OnceLock::new(),
        administrator: OnceLock::new(),
        callbacks: OnceLock::new(),
        peer_calls: TaskTracker::new(),
        folder: opened.folder,
    };
    let node = Node { inner: Arc::new(inner) };

    // The node owns this `ReadIndex`, so a strong reference would keep the node alive forever.
    let weak = Arc::downgrade(&node.inner);
    let reads = ReadIndex::start(move || {
        let inner = weak.upgrade();
        Box::pin(async move {
            let inner = inner.ok_or(super::ReadError::Stopping)?;
            Node { inner }.fetch_read_revision(read::CONFIRMATION_TIMEOUT).await
        })
    });
    assert!(node.inner.reads.set(reads).is_ok(), "set here only");
    Ok(node)
}

pub(super) async fn serve(listener: TcpListener, acceptor: Acceptor, service: Service, stopping: mpsc::Receiver<()>) {
    #[cfg(test)]
    if super::simulation::is_running() {
        return serve_connections(super::simulation::network::listen(), service, stopping).await;
    }

    let connections = bounded_listener::incoming(listener, acceptor, Port::Peer, Some(service.callback_diversion()));
    serve_connections(connections, service, stopping).await;
}

async fn serve_connections<C: ByteStream + Connected + 'static>(
    connections: impl Stream<Item = io::Result<C>>,
    service: Service,
    mut stopping: mpsc::Receiver<()>,
) {
    let service = PeerServiceServer::new(service)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let server = tonic::transport::Server::builder()
        .initial_stream_window_size(HTTP2_WINDOW_BYTES)
        .initial_connection_window_size(HTTP2_WINDOW_BYTES * 2)
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_max_pending_accept_reset_streams(Some(CANCELLED_CALLS))
        .add_service(service)
        .serve_with_incoming_shutdown(connections, async move {
            stopping.recv().await;
        });
    // Raft and its append streams have stopped before the shutdown signal, so the connections close quickly.
    if let Err(error) = server.await {
        tracing::error!(%error, "the peer port failed");
    }
}
