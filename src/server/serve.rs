//! Serves the gRPC services on the client port and on the local Unix socket.
//!
//! This module has its own accept loop, because tonic's shutdown would wait indefinitely for an idle client. This loop
//! asks connections to finish and drops them at a deadline.

use std::fs::{File, Permissions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hyper::rt::Executor as _;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::server::graceful::GracefulShutdown;
use hyper_util::service::TowerToHyperService;
use remuda_daemon::io_errors::ignore_not_found;
use remuda_transport::{Acceptor, CANCELLED_CALLS, CoalescedWrites, Connection, JointTasks};
use remuda_wire::FILE_DESCRIPTOR_SET;
use remuda_wire::v1::access_service_server::AccessServiceServer;
use remuda_wire::v1::agent_service_server::AgentServiceServer;
use remuda_wire::v1::callback_service_server::CallbackServiceServer;
use remuda_wire::v1::cluster_service_server::ClusterServiceServer;
use remuda_wire::v1::event_service_server::EventServiceServer;
use remuda_wire::v1::host_service_server::HostServiceServer;
use remuda_wire::v1::job_service_server::JobServiceServer;
use remuda_wire::v1::lease_service_server::LeaseServiceServer;
use remuda_wire::v1::pool_service_server::PoolServiceServer;
use remuda_wire::v1::relay_service_server::RelayServiceServer;
use remuda_wire::v1::worker_service_server::WorkerServiceServer;
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tonic::service::Routes;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;
use tower::util::MapResponse;

use crate::access::{LocalUser, Newcomers, Origin};
use crate::health::readiness::is_ready;
use crate::replica::Replica;
use crate::service::access::AccessService;
use crate::service::agent::AgentService;
use crate::service::callback::CallbackService;
use crate::service::cluster::ClusterService;
use crate::service::event::EventService;
use crate::service::host::HostService;
use crate::service::job::JobService;
use crate::service::lease::LeaseService;
use crate::service::middleware::{CallMiddleware, Party};
use crate::service::pool::PoolService;
use crate::service::relay::RelayService;
use crate::service::worker::WorkerService;
use crate::transport::connection_limit::Refusals;
use crate::util::ticks;
use replica_list::ReplicaList;

mod replica_list;

/// Limits and timeouts of the client port.
mod limits {
    use std::time::Duration;

    /// The maximum number of concurrent calls on one connection.
    pub(super) const MAX_STREAMS: u32 = 1_024;
    /// The number of open calls on a connection at which its writes are coalesced. With fewer calls, another response
    /// is unlikely to be ready soon enough to be worth waiting for.
    pub(super) const MIN_CALLS_TO_COALESCE_WRITES: usize = 8;
    /// The interval between keepalive pings on an idle connection.
    pub(super) const PING_INTERVAL: Duration = Duration::from_secs(30);
    /// The time after which a connection is dropped if it has not responded to a ping.
    pub(super) const PING_TIMEOUT: Duration = Duration::from_secs(10);
    /// How long shutdown waits for client connections to close. A limit is needed because a connection that never made
    /// a call does not close by itself. It is short because waiting calls have already ended, and the log needs the
    /// rest of the 15 s shutdown deadline.
    pub(super) const DRAIN_TIMEOUT: Duration = Duration::from_secs(4);
    /// The delay after `accept` fails, for example because too many files are open.
    pub(super) const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
    /// The timeout for the first byte of a connection. gRPC clients send it immediately, but a port check may never
    /// send one.
    pub(super) const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(10);
    /// The interval at which the gRPC health status is updated from the readiness checks.
    pub(super) const HEALTH_UPDATE_INTERVAL: Duration = Duration::from_millis(500);
}

/// The file name of the local admin socket in the replica's data directory.
pub const SOCKET: &str = "admin.sock";

/// The service names reported through the gRPC health protocol. The empty name stands for the whole server.
const HEALTH_SERVICE_NAMES: [&str; 13] = [
    "",
    "remuda-readiness",
    "remuda.v1.PoolService",
    "remuda.v1.WorkerService",
    "remuda.v1.LeaseService",
    "remuda.v1.EventService",
    "remuda.v1.AgentService",
    "remuda.v1.ClusterService",
    "remuda.v1.AccessService",
    "remuda.v1.HostService",
    "remuda.v1.JobService",
    "remuda.v1.RelayService",
    "remuda.v1.CallbackService",
];

/// Keeps the gRPC health status in sync with the replica's readiness until the replica closes.
pub(crate) async fn report_health(reporter: HealthReporter, replica: Arc<Replica>) {
    reporter.set_service_status("remuda-liveness", ServingStatus::Serving).await;
    let mut reported = None;
    let mut ticks = ticks::aligned_interval(limits::HEALTH_UPDATE_INTERVAL);
    while !replica.closing.is_cancelled() {
        let serving = is_ready(&replica.health.readiness());
        if reported != Some(serving) {
            set_health(&reporter, serving).await;
            reported = Some(serving);
        }
        tokio::select! {
            _ = ticks.tick() => {}
            () = replica.closing.cancelled() => {}
        }
    }
}

/// Sets the gRPC health status of all services to serving or not serving.
pub(crate) async fn set_health(reporter: &HealthReporter, serving: bool) {
    let status = if serving { ServingStatus::Serving } else { ServingStatus::NotServing };
    for service in HEALTH_SERVICE_NAMES {
        reporter.set_service_status(service, status).await;
    }
}

/// Builds the routes for all of a replica's gRPC services, along with the health reporter.
///
/// # Errors
/// Fails if the reflection service cannot be built from the protobuf descriptors.
pub fn routes(replica: &Arc<Replica>) -> Result<(Routes, HealthReporter), tonic_reflection::server::Error> {
    let (reporter, health) = tonic_health::server::health_reporter();
    let callbacks = CallbackServiceServer::new(CallbackService::new(replica.clone()));
    let mut routes = Routes::new(health)
        .add_service(callbacks.max_decoding_message_size(remuda_transport::paced::MAX_FRAME_BYTES))
        .add_service(PoolServiceServer::new(PoolService::new(replica.clone())))
        .add_service(WorkerServiceServer::new(WorkerService::new(replica.clone())))
        .add_service(LeaseServiceServer::new(LeaseService::new(replica.clone())))
        .add_service(EventServiceServer::new(EventService::new(replica.clone())))
        .add_service(AgentServiceServer::new(AgentService::new(replica.clone())))
        .add_service(ClusterServiceServer::new(ClusterService::new(replica.clone())))
        .add_service(AccessServiceServer::new(AccessService::new(replica.clone())))
        .add_service(HostServiceServer::new(HostService::new(replica.clone())))
        .add_service(JobServiceServer::new(JobService::new(replica.clone())))
        .add_service(RelayServiceServer::new(RelayService::new(replica.clone())));

    if replica.settings.reflection {
        let builder = || {
            tonic_reflection::server::Builder::configure()
                .register_encoded_file_descriptor_set(FILE_DESCRIPTOR_SET)
                // Tools look up the types of an error's details through reflection too.
                .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
                .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        };
        routes = routes.add_service(builder().build_v1()?).add_service(builder().build_v1alpha()?);
    }
    Ok((routes.prepare(), reporter))
}

/// Returns the HTTP/2 server configuration for one connection. `tasks` is the executor that runs the connection's
/// calls.
fn http2_builder(tasks: &JointTasks) -> Builder<JointTasks> {
    let mut builder = Builder::new(tasks.clone()).http2_only();
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(limits::PING_INTERVAL)
        .keep_alive_timeout(limits::PING_TIMEOUT)
        .max_concurrent_streams(limits::MAX_STREAMS)
        .max_pending_accept_reset_streams(CANCELLED_CALLS);
    builder
}

/// Accepts connections until the replica closes, then waits a short time for them to finish.
pub async fn serve(listener: TcpListener, routes: Routes, replica: Arc<Replica>) {
    let replica_list = ReplicaList::start(replica.clone());
    let routes = MapResponse::new(routes, move |response| replica_list.add_to(response));

    let graceful = GracefulShutdown::new();
    let connections = replica.metrics.connections();
    connections.derive_limit();
    let refusals = Refusals::new();
    let newcomers = Arc::<Newcomers>::default();
    loop {
        let (stream, address) = tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(limits::ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            },
            () = replica.closing.cancelled() => break,
        };
        // A client moves to another replica as soon as its connection is closed. In the listen queue it would time out.
        let Some(counted) = connections.admit(|| newcomers.evict_oldest()).await else {
            refusals.refuse(stream, replica.node.transport().clients.clone(), connections.limit());
            continue;
        };
        // A port for both families reports IPv4 clients with IPv6 addresses.
        let address = std::net::SocketAddr::new(address.ip().to_canonical(), address.port());
        let origin = Origin::Port(address, LocalUser::find(address, stream.local_addr()));
        let party = Party::new(origin, (!replica.access.trusts(origin)).then(|| newcomers.enter()));
        let service = CallMiddleware::for_connection(routes.clone(), replica.clone(), party.clone());
        let service = TowerToHyperService::new(service);
        let tasks = JointTasks::default();
        let watcher = graceful.watcher();
        let replica = replica.clone();
        let builder = http2_builder(&tasks);
        tasks.execute(async move {
            let _counted = counted;
            let established = tokio::select! {
                established = handshake(replica.node.transport().clients.clone(), stream) => established,
                () = replica.closing.cancelled() => None,
                () = party.turned_out() => None,
            };
            let Some(connection) = established else { return };
            let caller = party.clone();
            let connection = TokioIo::new(CoalescedWrites::new(connection, move || {
                caller.open_calls() >= limits::MIN_CALLS_TO_COALESCE_WRITES
            }));
            let served = builder.serve_connection(connection, service).into_owned();
            let ended = tokio::select! {
                ended = watcher.watch(served) => ended,
                () = party.turned_out() => Ok(()),
            };
            if let Err(error) = ended {
                tracing::debug!(%error, "a connection ended");
            }
        });
    }
    drop(listener);
    if tokio::time::timeout(limits::DRAIN_TIMEOUT, graceful.shutdown()).await.is_err() {
        tracing::info!("dropping connections that did not finish in time");
    }
}

/// Serves the local admin socket until the replica closes.
///
/// Only root and the replica's own user may connect. They get full access, since they can read the replica's data
/// anyway. This is how operators create the first account, or a new one after losing all tokens.
pub(crate) async fn serve_socket(socket: UnixListener, routes: Routes, replica: Arc<Replica>) {
    let own_uid = rustix::process::geteuid().as_raw();
    loop {
        let accepted = tokio::select! {
            accepted = socket.accept() => accepted,
            () = replica.closing.cancelled() => return,
        };

        let user = accepted.and_then(|(stream, _)| Ok((stream.peer_cred()?.uid(), stream)));
        let (uid, stream) = match user {
            Ok((uid, stream)) if uid == 0 || uid == own_uid => (uid, stream),
            Ok((uid, _)) => {
                tracing::warn!(target: "remuda::access", uid, "rejected an unauthorized user on the local socket");
                continue;
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection at the local socket");
                tokio::time::sleep(limits::ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };

        let party = Party::new(Origin::Socket { uid }, None);
        let service = CallMiddleware::for_connection(routes.clone(), replica.clone(), party);
        let tasks = JointTasks::default();
        let served = http2_builder(&tasks)
            .serve_connection(TokioIo::new(stream), TowerToHyperService::new(service))
            .into_owned();
        let closing = replica.closing.clone();
        tasks.execute(async move {
            tokio::select! {
                // The result can be ignored, because only this one client is affected.
                _ = served => {}
                () = closing.cancelled() => {}
            }
        });
    }
}

/// Binds the local admin socket in `data_dir`. It binds through `/proc/self/fd`, because socket paths are limited to
/// 107 bytes and the directory's path may be longer.
///
/// # Errors
/// Returns any file system error.
pub(crate) fn bind_socket(data_dir: &Path) -> io::Result<UnixListener> {
    let directory = File::open(data_dir)?;
    let path = PathBuf::from(format!("/proc/self/fd/{}/{SOCKET}", directory.as_raw_fd()));
    // Remove a stale socket that a killed process may have left behind.
    ignore_not_found(std::fs::remove_file(&path))?;
    let socket = UnixListener::bind(&path)?;
    std::fs::set_permissions(&path, Permissions::from_mode(0o600))?;
    Ok(socket)
}

/// Waits for a new connection's first byte and performs the handshake that the port requires. Returns `None` if the
/// connection stays silent or is rejected.
async fn handshake(acceptor: Acceptor, stream: TcpStream) -> Option<Connection> {
    let sends = tokio::time::timeout(limits::FIRST_BYTE_TIMEOUT, stream.peek(&mut [0])).await;
    if !matches!(sends, Ok(Ok(1..))) {
        return None;
    }
    // `Acceptor::take` logs the reason if it rejects the connection.
    acceptor.take(stream).await.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn cancelled_calls_do_not_close_the_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap();
        tokio::spawn(async move {
            let (_reporter, health) = tonic_health::server::health_reporter();
            let service = TowerToHyperService::new(Routes::new(health).prepare());
            let (stream, _) = listener.accept().await.unwrap();
            http2_builder(&JointTasks::default()).serve_connection(TokioIo::new(stream), service).into_owned().await
        });
        assert!(remuda_testbed::responds_after_cancelled_calls(port).await, "the connection has ended");
    }
}
