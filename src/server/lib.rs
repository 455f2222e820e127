//! The Remuda server, which runs one replica, from its network listeners down to its Raft log.
//!
//! ```text
//!   client port ──> middleware ──> services ──> Node ──> raft ──> registry::apply ──> rows
//!                                   │  ^                               │
//!                                   │  └────── Hub <──── Publisher <───┘
//!   coordinator, liveness, renewals: propose by themselves           admin port: metrics, health, committed commands
//! ```
//!
//! [`run`] starts the components in the order in which they become useful: first the admin port, then the Raft node,
//! which may have to wait for its peers, and finally the client port. It stops them in reverse order, within a
//! deadline.
//!
//! Rules about workers belong in the registry crate, gRPC status codes in `failure.rs`, and all use of openraft in
//! `raft/`.
//!
//! # Invariants
//! * Imports between modules go in one direction. `service` and `serve` import all the others, and `raft` imports no
//!   module that imports it.

mod access;
mod admin;
mod callbacks;
pub mod config;
mod console;
mod diagnostics;
mod failure;
pub mod health;
pub mod history;
mod hub;
mod lists;
pub mod metrics;
pub mod raft;
mod raft_runtime;
mod replica;
pub mod serve;
mod service;
mod tasks;
pub mod transport;
mod util;
mod verdict;
mod watch;

use remuda_daemon::failpoint;

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use remuda_daemon::notify;
use remuda_registry::{Millis, ReplicaId};
use remuda_transport::{Dialer, TlsError};
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::{mpsc, watch as signal};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic_health::server::HealthReporter;

use crate::config::ServerConfig;
use access::Access;
use admin::Admin;
use console::Console;
use diagnostics::minute_statistics::Minutes;
use health::monitor::HealthMonitor;
use hub::Hub;
use lists::pagination::Pages;
use metrics::Metrics;
use raft::new_cluster::FirstReplica;
use raft::{Hooks, Node, NodeSettings, StartError, StopReason, Timing};
use raft_runtime::RaftRuntime;
use replica::Replica;
use tasks::backups::Backups;
use tasks::liveness::Liveness;
use tasks::liveness::open_acquires::OpenAcquires;
use tasks::renewals::Renewals;
use transport::Transport;
use watch::publisher::Publisher;

/// The listen backlog of the client port, which matches Tokio's default.
const LISTEN_BACKLOG: u32 = 1_024;
/// The time that the process may need to exit after `shutdown.deadline_ms`, mostly for closing its databases.
const EXIT_ALLOWANCE: Duration = Duration::from_secs(15);

/// The reason why a replica failed to start or stopped without being asked to.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// A listener could not be bound to its address.
    #[error("cannot listen on {address} (listen.{which}): {source}")]
    Listen {
        /// The name of the listener in the `listen` settings.
        which: &'static str,
        /// The address that could not be bound.
        address: SocketAddr,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// The certificates cannot be used.
    #[error("cannot set up TLS: {0}")]
    Tls(#[from] TlsError),
    /// The Raft runtime's threads could not be spawned.
    #[error("cannot start threads for Raft: {0}")]
    Threads(std::io::Error),
    /// The Raft node failed to start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The gRPC reflection service could not be built.
    #[error("cannot set up gRPC reflection: {0}")]
    Reflection(#[from] tonic_reflection::server::Error),
    /// Raft, the log or the state failed while the replica was running.
    #[error("this replica had to stop: {0}")]
    Failed(String),
}

/// Checks the files that `config` refers to. Changes no file and opens no port, so the replica may be running.
///
/// # Errors
/// Fails if the certificates cannot be used.
pub fn check(config: &ServerConfig) -> Result<(), ServeError> {
    // The replica works without this name if all clients connect through a load balancer.
    if let Err(error) = Transport::open(config)?.check_advertised_name() {
        tracing::warn!("{error}");
    }
    Ok(())
}

/// Runs one replica until `shutdown` is cancelled, then stops it gracefully within the configured deadline.
///
/// # Errors
/// Returns a [`ServeError`] if the replica could not start or had to stop.
pub async fn run(config: ServerConfig, shutdown: CancellationToken) -> Result<(), ServeError> {
    let raft = RaftRuntime::start().map_err(ServeError::Threads)?;
    let result = run_with_raft_runtime(&raft, config, shutdown).await;
    // Wait for the threads even after an error, because RocksDB aborts a process that exits while they still use it.
    raft.shutdown().await;
    result
}

async fn run_with_raft_runtime(
    raft: &RaftRuntime,
    mut config: ServerConfig,
    shutdown: CancellationToken,
) -> Result<(), ServeError> {
    util::descriptors::raise_open_file_limit();
    let clients = reserve_port("client", config.listen.client)?;
    // The configured port may be 0, in which case the operating system has chosen one.
    config.listen.client = clients.local_addr().unwrap_or(config.listen.client);
    let operators = bind("admin", config.listen.admin).await?;
    config.listen.admin = operators.local_addr().unwrap_or(config.listen.admin);

    let transport = Transport::open(&config)?;
    let parts = StartupComponents::new(&config);
    // This guard also stops all tasks on an early return.
    let _closed = parts.closing.clone().drop_guard();

    let acceptor = transport.operators.clone();
    let console = console::router(parts.console.clone());
    let admin = tokio::spawn(admin::serve(operators, acceptor, parts.admin.clone(), console));
    tokio::spawn(transport.clone().keep(parts.closing.clone()));
    tokio::spawn(parts.closing.clone().run_until_cancelled_owned(report_state(parts.admin.clone())));

    let starting = raft.run(start_node(node_settings(&config, transport), parts.hooks()));
    let node = tokio::select! {
        node = starting => node.map_err(|panic| ServeError::Failed(panic.to_string()))??,
        () = shutdown.cancelled() => {
            admin.abort();
            return Ok(());
        }
    };

    history::record(&config.data_dir, &node.cluster_id());
    let shutdown_timeout = Duration::from_millis(config.shutdown.deadline_ms);
    let replica = parts.replica(&node, config);
    let address = replica.settings.listen.client;
    // Let the next start reuse the port even if old connections linger.
    let clients = clients.set_reuseaddr(true).and_then(|()| clients.listen(LISTEN_BACKLOG));
    let clients = clients.map_err(|source| ServeError::Listen { which: "client", address, source })?;
    let (client_port, health) = start_serving(&replica, clients, &parts.console)?;

    let accounts = if replica.access.is_required() { "required" } else { "not required" };
    tracing::info!(replica = node.replica_id().0, client = %replica.settings.client_endpoint(), accounts, "serving");
    if replica.access.is_required() && !node.transport().shuts_peer_port() {
        tracing::warn!(
            port = %replica.settings.listen.peer,
            "anyone who can reach the peer port has full access and needs no account: set `[tls]`, and \
             `insecure` to false"
        );
    }

    let reason = tokio::select! {
        () = shutdown.cancelled() => None,
        reason = node.stopped() => Some(reason),
    };

    notify::extend_timeout(shutdown_timeout + EXIT_ALLOWANCE);
    let stopping = stop_serving(&replica, client_port, &health, reason.is_none());
    if tokio::time::timeout(shutdown_timeout, stopping).await.is_err() {
        tracing::warn!("shutdown.deadline_ms expired: closing the remaining connections");
    }
    admin.abort();

    match reason {
        None | Some(StopReason::Asked) => Ok(()),
        Some(StopReason::Fatal(why) | StopReason::Diverged(why)) => Err(ServeError::Failed(why)),
        Some(StopReason::Removed(why)) => Err(ServeError::Start(StartError::Removed(why))),
    }
}

/// Tells the service manager, such as systemd, when the replica has started. From then on, logs the reason whenever the
/// replica is not ready to serve.
///
/// The startup first reports progress once the ports are bound and the data is open, so that only other replicas can
/// still be missing. Waiting for those would keep a cluster's first replica from starting.
async fn report_state(admin: Arc<Admin>) {
    if admin.progress.clone().changed().await.is_ok() {
        notify::ready();
    }

    let checks = || match admin.replica.get() {
        Some(replica) => replica.health.readiness(),
        None => vec![("start", health::CheckResult::Failed(admin.progress.borrow().clone()))],
    };
    health::readiness_log::report_changes(checks).await;
}

/// Starts the Raft node and the tasks that watch it for stalls, low disk space and diverged state. All tasks run on the
/// caller's runtime, which is the one dedicated to Raft.
async fn start_node(settings: NodeSettings, hooks: Hooks) -> Result<Node, StartError> {
    let (marks, reached) = mpsc::unbounded_channel();
    let data_dir = settings.data_dir.clone();
    let disk_reserve = settings.disk_reserve_bytes;
    let start_guards = move |node: &Node| -> std::io::Result<()> {
        tasks::watchdog::start(node, data_dir, disk_reserve)?;
        tokio::spawn(tasks::digest::run(node.clone(), reached));
        Ok(())
    };
    Node::start(settings, hooks, marks, start_guards).await
}

/// Starts the client port and the background tasks, which run until the replica closes. Returns the client port's task
/// and its health reporter.
fn start_serving(
    replica: &Arc<Replica>,
    clients: TcpListener,
    console: &Console,
) -> Result<(JoinHandle<()>, HealthReporter), ServeError> {
    let Replica { node, liveness, renewals, pages, health: monitor, acquires, waiting_calls, closing, .. } = &**replica;
    let (routes, health) = serve::routes(replica)?;
    console.open(replica.clone(), routes.clone());
    service::leader_calls::serve_peers(replica);
    node.serve_callbacks(replica.callbacks.clone());

    tokio::spawn(closing.clone().run_until_cancelled_owned(node.clone().raise_to_minimum_level()));
    tokio::spawn(liveness.clone().run(node.clone(), closing.clone()));
    tokio::spawn(renewals.clone().run());
    tokio::spawn(tasks::coordinator::run(node.clone(), renewals.clone(), closing.clone()));
    tokio::spawn(pages.clone().sweep(closing.clone()));
    tokio::spawn(replica.backups.clone().run(closing.clone()));
    tokio::spawn(monitor.clone().run(closing.clone()));
    tokio::spawn(waiting_calls.clone().run(monitor.clone(), acquires.clone(), closing.clone()));
    tokio::spawn(serve::report_health(health.clone(), replica.clone()));

    match serve::bind_socket(&replica.settings.data_dir) {
        Ok(socket) => drop(tokio::spawn(serve::serve_socket(socket, routes.clone(), replica.clone()))),
        Err(error) => {
            tracing::warn!(%error, "cannot create the local socket: creating an account will require an admin token")
        }
    }

    Ok((tokio::spawn(serve::serve(clients, routes, replica.clone())), health))
}

/// Shuts down in the order that disturbs clients least. If `hand_over` is true, leadership is transferred before open
/// calls end.
async fn stop_serving(replica: &Replica, client_port: JoinHandle<()>, health: &HealthReporter, hand_over: bool) {
    replica.health.set_stopping();
    serve::set_health(health, false).await;
    if hand_over {
        replica.node.step_down(Duration::from_millis(replica.settings.shutdown.transfer_ms)).await;
    }
    replica.closing.cancel();
    if let Err(error) = client_port.await {
        tracing::warn!(%error, "the client port failed");
    }
    replica.node.shutdown().await;
}

/// The components of a replica that are created before its Raft node starts.
struct StartupComponents {
    metrics: Arc<Metrics>,
    minutes: Arc<Minutes>,
    hub: Arc<Hub>,
    publisher: Arc<Publisher>,
    acquires: Arc<OpenAcquires>,
    liveness: Arc<Liveness>,
    admin: Arc<Admin>,
    console: Arc<Console>,
    progress: signal::Sender<String>,
    closing: CancellationToken,
}

impl StartupComponents {
    fn new(config: &ServerConfig) -> Self {
        let metrics = Arc::new(Metrics::new());
        let hub = Hub::new(config.watch.ring_events);
        let minutes = Minutes::new();
        let publisher = Publisher::new(hub.clone(), metrics.clone(), minutes.clone());
        let acquires = OpenAcquires::new();
        let min = Millis(config.agents.heartbeat_min_ms);
        let max = Millis(config.agents.heartbeat_max_ms);
        let liveness = Liveness::new(min, max, acquires.clone(), metrics.clone());
        let (progress, waits_for) = signal::channel("starting".to_owned());
        let closing = CancellationToken::new();
        let admin = Arc::new(Admin {
            replica: OnceLock::new(),
            progress: waits_for,
            metrics: metrics.clone(),
            publisher: publisher.clone(),
            closing: closing.clone(),
        });
        let console = Console::new(config, admin.clone());
        Self { metrics, minutes, hub, publisher, acquires, liveness, admin, console, progress, closing }
    }

    fn hooks(&self) -> Hooks {
        Hooks { sink: self.publisher.clone(), relay: self.liveness.clone(), progress: self.progress.clone() }
    }

    fn replica(&self, node: &Node, settings: ServerConfig) -> Arc<Replica> {
        self.liveness.attach(node.clone());
        self.metrics.attach(node);
        let backups = Backups::new(node, &settings);
        node.introduce_host(health::host::status_probe(&settings, &backups, self.metrics.connections()));

        let replica = Arc::new(Replica {
            node: node.clone(),
            hub: self.hub.clone(),
            liveness: self.liveness.clone(),
            renewals: Renewals::new(node.clone(), self.metrics.clone(), self.closing.clone()),
            acquires: self.acquires.clone(),
            waiting_calls: Default::default(),
            access: Access::new(node.clone(), &settings),
            pages: Pages::new(node.cluster_id(), node.replica_id()),
            metrics: self.metrics.clone(),
            minutes: self.minutes.clone(),
            refused_agents: self.publisher.refused_agents(),
            unreachable_agents: Arc::default(),
            callbacks: Arc::default(),
            relay_limits: access::RelayLimits::new(self.metrics.relayed_connections()),
            health: HealthMonitor::new(node.clone(), self.metrics.clone(), &settings),
            backups,
            settings,
            closing: self.closing.clone(),
        });

        // This is the only place that sets the replica, so it cannot fail.
        let _ = self.admin.replica.set(replica.clone());
        replica
    }
}

/// Binds a port without listening, so that connections are refused immediately. A replica may wait a long time for its
/// cluster, and clients should try another replica meanwhile.
fn reserve_port(which: &'static str, address: SocketAddr) -> Result<TcpSocket, ServeError> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() };
    let bound = socket.and_then(|socket| {
        // Try without `SO_REUSEADDR` first, since it would let another process take the port before we listen. Fall
        // back to it if old connections still occupy the port.
        if socket.bind(address).is_err() {
            socket.set_reuseaddr(true)?;
            socket.bind(address)?;
        }
        Ok(socket)
    });
    bound.map_err(|source| ServeError::Listen { which, address, source })
}

async fn bind(which: &'static str, address: SocketAddr) -> Result<TcpListener, ServeError> {
    TcpListener::bind(address).await.map_err(|source| ServeError::Listen { which, address, source })
}

/// Describes the configured replica as the first member of a new cluster.
///
/// # Errors
/// Fails if the certificates cannot be used.
pub fn first_replica(config: &ServerConfig) -> Result<FirstReplica, TlsError> {
    let peer = config.peer_endpoint();
    let listed = config.cluster.iter().find(|(_, member)| member.peer == peer).map(|(id, _)| *id);
    Ok(FirstReplica {
        data_dir: config.data_dir.clone(),
        id: config.replica_id.or(listed).unwrap_or(1),
        peer,
        client: config.client_endpoint(),
        listed: config.cluster.values().map(|member| member.peer.clone()).collect(),
        disk_reserve_bytes: config.storage.disk_reserve_bytes,
        lost: None,
        dialer: config.tls.replica().map(|files| Dialer::to_replicas(&files, config.insecure)).transpose()?,
    })
}

fn node_settings(config: &ServerConfig, transport: Transport) -> NodeSettings {
    let peers = config.cluster.iter().map(|(id, member)| (ReplicaId(*id), member.peer.clone())).collect();
    let own = config.replica_id.map(ReplicaId);
    let timing = Timing {
        heartbeat: Duration::from_millis(config.raft.heartbeat_ms),
        election_min: Duration::from_millis(config.raft.election_min_ms),
        election_max: Duration::from_millis(config.raft.election_max_ms),
    };
    NodeSettings {
        may_found: config.bootstrap,
        history_files: history::existing_files(&config.data_dir).map(|file| file.display().to_string()).collect(),
        requires_accounts: config.requires_accounts(),
        peer_advertise: config.peer_endpoint(),
        client_advertise: config.client_endpoint(),
        snapshot_threshold: config.raft.snapshot_entries,
        log_keep: config.raft.log_keep_entries,
        log_max_bytes: config.raft.log_max_bytes,
        disk_reserve_bytes: config.storage.disk_reserve_bytes,
        entry_digests: config.raft.entry_digests,
        timing,
        transport,
        ..NodeSettings::new(config.data_dir.clone(), own, peers, config.listen.peer)
    }
}
