//! Starts a node: folder, peer port, its role in the cluster, Raft.
//!
//! ```text
//!   take the folder ── serve Identify ── open log and state, find its role (`role`) ── build Raft ── serve all ── run
//! ```
//!
//! Invariants
//! * Nothing but `Identify` is answered before Raft is built, and Raft is not built before this replica knows that it
//!   may be.
//!
//! Never here: clients' ports.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use openraft::Config;
use remuda_transport::{CANCELLED_CALLS, Door};
use remuda_wire::raft::v1::peer_service_server::PeerServiceServer;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio_util::task::TaskTracker;

use super::Raft;
use super::batch::Batcher;
use super::bootstrap::Founders;
use super::clock::Clock;
use super::data_dir::{DataDir, DataDirError};
use super::introduction::Introduction;
use super::members::reconciler::{self, Reconciler};
use super::net::addresses::{self, PeerAddresses};
use super::net::caller::Parties;
use super::net::channel::{Channels, MESSAGE_BYTES_MAX};
use super::net::client::Network;
use super::net::proposals::Proposals;
use super::net::service::Service;
use super::net::stream::StallTimeout;
use super::node::{Inner, Node, Slot};
use super::purge::PurgePolicy;
use super::quorum::Answers;
use super::read::{ReadIndex, ask_quorum};
use super::role::{OpenData, RoleResolver, blocking};
use super::settings::{NodeSettings, openraft_config};
use super::state::StateMachine;
use super::state::shared::{Mark, cluster_of};
use super::types::ReplicaId;
use super::view::{Leadership, RelaySink, Sink, StopReason};
use super::wall_clocks::WallClocks;
use super::{driver, failover, read};
use crate::failpoint;

/// Time between two pings on a silent connection, which is dropped if it is dead.
const PING_EVERY: Duration = Duration::from_secs(30);

/// What the node calls.
#[derive(Clone)]
pub struct Hooks {
    /// Gets applied entries.
    pub sink: Arc<dyn Sink>,
    /// Gets what followers relay.
    pub relay: Arc<dyn RelaySink>,
    /// Shows what the start waits for.
    pub progress: watch::Sender<String>,
}

/// Why a replica did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data folder cannot be used.
    #[error(transparent)]
    Folder(#[from] DataDirError),
    /// The log does not open.
    #[error(transparent)]
    Log(#[from] super::log::OpenError),
    /// The state does not open.
    #[error("cannot open the state database: {0}")]
    State(io::Error),
    /// The peer port cannot be used.
    #[error("cannot listen on {address} (listen.peer): {error}")]
    Listen {
        /// Which.
        address: SocketAddr,
        /// Why.
        error: io::Error,
    },
    /// Another process has the same data.
    #[error(
        "REPLICA_DUPLICATED: replica {replica} is running at {endpoint} with the same data. One of the two data folders is a \
         copy of the other, and both would vote"
    )]
    Duplicated {
        /// This replica.
        replica: ReplicaId,
        /// Where the other process is.
        endpoint: String,
    },
    /// The cluster went on without this replica.
    #[error("REPLICA_REMOVED: {0}. At its next start it sets its data aside, and waits until it is added")]
    Removed(String),
    /// The settings do not fit together.
    #[error("settings: {0}")]
    Settings(String),
    /// openraft does not start.
    #[error("cannot start Raft: {0}")]
    Raft(String),
}

impl StartError {
    /// Whether what the replica has stored is damaged.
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
    /// Starts a replica and returns once it is a member of a cluster that exists. Waits for its peers as long as it
    /// takes; dropping the future ends the start. `marks` gets this replica's digests. `start_guards` is called before
    /// Raft runs, since the start writes to the log and applies entries.
    ///
    /// # Errors
    /// [`StartError`]. The process should then end.
    pub async fn start(
        settings: NodeSettings,
        hooks: Hooks,
        marks: mpsc::UnboundedSender<Mark>,
        start_guards: impl FnOnce(&Node) -> io::Result<()> + Send,
    ) -> Result<Node, StartError> {
        let address = settings.peer_listen;
        let listener = TcpListener::bind(address).await.map_err(|error| StartError::Listen { address, error })?;
        let config = openraft_config(&settings).map_err(|error| StartError::Settings(error.to_string()))?;
        let folder = take_folder(&settings).await?;
        let me = Arc::new(ArcSwap::from_pointee(Introduction {
            identity: folder.identity,
            cluster: String::new(),
            empty: false,
            removed: false,
            peer: settings.peer_advertise.clone(),
            client: settings.client_advertise.clone(),
            process: rand::random(),
            founds_alone: false,
        }));
        let slot = Slot::default();
        let (stop_serving, stopping) = mpsc::channel(1);
        let service = Service::new(Arc::clone(&me), Arc::clone(&slot));
        let server = Server { stop: Some(stop_serving.clone()) };
        tokio::spawn(serve(listener, settings.transport.peers.clone(), service, stopping));
        let channels = Arc::new(Channels::new(settings.transport.dialer.clone()));
        let founders = founders(&settings);
        let run_discovery = RoleResolver {
            settings: &settings,
            hooks: &hooks,
            marks: &marks,
            founders: &founders,
            me: &me,
            channels: &channels,
        };
        let (opened, members) = run_discovery.find_role(folder).await?;
        let founds_alone = founders.found_alone(opened.folder.identity.replica);
        let me = Arc::new(Introduction { founds_alone, ..Introduction::clone(&me.load()) });
        let parties = Arc::new(Parties::new(me.identity, PeerAddresses::new(&me, founders.endpoints)));
        let ends = (stop_serving, Arc::clone(&slot));
        let node = build(&settings, &hooks, opened, Arc::new(config), (parties, channels), ends, me).await?;
        start_guards(&node).map_err(|error| StartError::Raft(format!("cannot start a thread: {error}")))?;
        node.raft().run();
        node.learn_members().await?;
        *slot.write() = Some(node.clone());
        server.keep();
        tokio::spawn(driver::run(node.clone()));
        tokio::spawn(failover::run(node.clone(), settings.timing));
        tokio::spawn(addresses::run_discovery(node.clone()));
        tokio::spawn(reconciler::run(node.clone()));
        if let Some(members) = members {
            failpoint::hit("bootstrap.before_initialize");
            tracing::info!(?members, "creating the cluster");
            node.raft().initialize(members).await.map_err(|error| StartError::Raft(error.to_string()))?;
        }
        node.await_cluster(&hooks.progress).await?;
        Ok(node)
    }

    /// Reads the members, whose calls this replica answers, from the log: the state on disk may be older.
    async fn learn_members(&self) -> Result<(), StartError> {
        let effective = self.raft().with_raft_state(|state| state.membership_state.effective().membership().clone());
        let effective = effective.await.map_err(|error| StartError::Raft(error.to_string()))?;
        self.parties().learn(self.cluster_id(), effective);
        Ok(())
    }

    /// Waits until the bootstrap command is applied here.
    async fn await_cluster(&self, progress: &watch::Sender<String>) -> Result<(), StartError> {
        progress.send_replace("waiting for the cluster's first entries".to_owned());
        let mut applied = self.applied();
        while self.read_blocking(|state| state.cluster().is_none()) {
            tokio::select! {
                // The sender lives as long as the node, which is held here.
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

/// Ends the peer port when a start fails or is dropped.
struct Server {
    stop: Option<mpsc::Sender<()>>,
}

impl Server {
    fn keep(mut self) {
        self.stop = None;
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Some(stop) = &self.stop {
            // It may have ended by itself.
            let _ = stop.try_send(());
        }
    }
}

async fn take_folder(settings: &NodeSettings) -> Result<DataDir, StartError> {
    let (data_dir, configured) = (settings.data_dir.clone(), settings.replica_id.map(|id| id.0));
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

async fn build(
    settings: &NodeSettings,
    hooks: &Hooks,
    opened: OpenData,
    config: Arc<Config>,
    (parties, channels): (Arc<Parties>, Arc<Channels>),
    (stop_serving, slot): (mpsc::Sender<()>, Slot),
    introduction: Arc<Introduction>,
) -> Result<Node, StartError> {
    let identity = opened.folder.identity;
    let cluster = opened.shared.read(cluster_of);
    parties.learn(cluster, opened.shared.membership());
    let clock = Arc::new(Clock::new(settings.timing.election_max));
    let metrics = opened.shared.metrics().clone();
    let stall = StallTimeout { after: settings.timing.election_max * 2, count: metrics.append_stalls.clone() };
    let answers = Arc::new(Answers::default());
    let purge = Arc::new(PurgePolicy::new(settings.log_keep));
    let network = Network {
        channels: Arc::clone(&channels),
        parties: Arc::clone(&parties),
        clock: Arc::clone(&clock),
        answers: Arc::clone(&answers),
        rebuild: Arc::clone(&opened.shared.rebuild),
        purge: Arc::clone(&purge),
        stall,
        pending: metrics.pending.clone(),
    };
    let handle = opened.log.handle();
    let machine = StateMachine::new(Arc::clone(&opened.shared), handle.clone());
    let raft = Raft::build(identity.replica, config, network, opened.log, machine).await;
    let raft = raft.map_err(|error| StartError::Raft(error.to_string()))?;
    let asked = (raft.clone(), Arc::clone(&answers));
    let quorum_confirmations = ReadIndex::start(move || {
        let (raft, answers) = asked.clone();
        Box::pin(async move { ask_quorum(&raft, &answers).await })
    });
    let inner = Inner {
        batcher: Batcher::start(raft.clone(), Arc::clone(&clock), metrics),
        raft,
        shared: opened.shared,
        log: handle,
        purge,
        clock,
        wall_clocks: WallClocks::new(identity.replica),
        stalled_ms: AtomicU64::new(0),
        answers,
        leader_link: Arc::default(),
        parties,
        channels,
        proposals: Proposals::default(),
        transport: settings.transport.clone(),
        introduction,
        reconciler: Reconciler::default(),
        quorum_confirmations,
        reads: OnceLock::new(),
        cluster: OnceLock::new(),
        relay: Arc::clone(&hooks.relay),
        leadership: watch::Sender::new(Leadership::default()),
        stop: watch::Sender::new(None),
        stop_serving,
        slot,
        host: OnceLock::new(),
        peer_calls: TaskTracker::new(),
        folder: opened.folder,
    };
    let node = Node { inner: Arc::new(inner) };
    let weak = Arc::downgrade(&node.inner);
    let reads = ReadIndex::start(move || {
        let inner = weak.upgrade();
        Box::pin(async move {
            let inner = inner.ok_or(super::ReadError::Stopping)?;
            Node { inner }.ask_leader(read::CONFIRMATION_TIMEOUT).await
        })
    });
    assert!(node.inner.reads.set(reads).is_ok(), "set here only");
    Ok(node)
}

pub(super) async fn serve(listener: TcpListener, door: Door, service: Service, mut stopping: mpsc::Receiver<()>) {
    let service = PeerServiceServer::new(service)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let server = tonic::transport::Server::builder()
        .initial_stream_window_size(4 << 20)
        .initial_connection_window_size(8 << 20)
        .http2_keepalive_interval(Some(PING_EVERY))
        .http2_max_pending_accept_reset_streams(Some(CANCELLED_CALLS))
        .add_service(service)
        .serve_with_incoming_shutdown(remuda_transport::incoming(listener, door), async move {
            stopping.recv().await;
        });
    // Raft has stopped by then, and every append stream with it, so connections end quickly.
    if let Err(error) = server.await {
        tracing::error!(%error, "the peer port failed");
    }
}
