//! Serves the agent's gRPC services, on its port and on the connections that it opens to call replicas back.

use std::io;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use futures_util::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use remuda_transport::{Acceptor, ByteStream, CANCELLED_CALLS, Fingerprint, Protocol, make};
use remuda_wire::agent::v1::execution_service_server::ExecutionServiceServer;
use remuda_wire::agent::v1::output_service_server::OutputServiceServer;
use remuda_wire::execution_endpoint::{ExecutionEndpoint, OUTBOUND_ONLY_ADDRESS};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

use crate::config::AgentConfig;
use crate::worker::AgentContext;
use crate::worker::execution::Executions;
use crate::worker::session::SessionStatus;
use crate::worker::state_folder::StateFolder;

/// The maximum HTTP/2 frame size in bytes. The default of 16 KiB has too much overhead per frame. Frames cannot be
/// much larger, because a ping queued behind one must be answered within 3 s even on a slow link.
const MAX_FRAME_BYTES: u32 = 128 << 10;
/// The HTTP/2 flow control windows per call and per connection, in bytes. Each holds several chunks of input.
const HTTP2_STREAM_WINDOW_BYTES: u32 = 2 << 20;
const HTTP2_CONNECTION_WINDOW_BYTES: u32 = 4 << 20;

type Connections = BoxStream<'static, io::Result<Box<dyn ByteStream>>>;

/// Opens the port and enables callbacks, as far as `config` asks for them. Returns the connections of both, and the
/// endpoint to advertise.
pub(super) async fn accept_connections(
    config: &AgentConfig,
    context: &AgentContext,
) -> anyhow::Result<(Connections, ExecutionEndpoint)> {
    let (acceptor, certificate) =
        build_connection_acceptor(&context.folder, config.execution_requires_tls(), Protocol::Grpc)?;
    let mut sources: Vec<Connections> = Vec::new();
    let mut address = OUTBOUND_ONLY_ADDRESS.to_owned();

    if let Some(listen) = config.listen_address() {
        let listener = TcpListener::bind(listen).await;
        let listener = listener.with_context(|| format!("cannot listen on {listen} (setting `listen`)"))?;
        if !(config.uses_callbacks() && config.is_behind_local_proxy()) {
            address = config.execution_address(listener.local_addr()?);
        }
        let link = context.link.clone();
        let accepted = remuda_transport::incoming(listener, acceptor.clone());
        let accepted = accepted.inspect_ok(move |_| link.record_direct_connection());
        sources.push(accepted.map_ok(|connection| Box::new(connection) as Box<dyn ByteStream>).boxed());
    }

    if config.uses_callbacks() {
        let callbacks = context.link.enable_callbacks(&context.agent, acceptor, address != OUTBOUND_ONLY_ADDRESS);
        sources.push(ReceiverStream::new(callbacks).map(Ok).boxed());
    }

    Ok((stream::select_all(sources).chain(stream::pending()).boxed(), ExecutionEndpoint { address, certificate }))
}

/// Returns the acceptor for a listener. If `secure` is set, it uses TLS with the agent's certificate, whose fingerprint
/// is also returned.
pub(super) fn build_connection_acceptor(
    state_dir: &StateFolder,
    secure: bool,
    protocol: Protocol,
) -> anyhow::Result<(Acceptor, Option<Fingerprint>)> {
    if !secure {
        return Ok((Acceptor::default(), None));
    }
    let text = state_dir.certificate()?;
    let name = Path::new("the agent's certificate");
    Ok((Acceptor::with_certificate(name, &text, protocol)?, Some(make::fingerprint(name, &text)?)))
}

/// Serves the execution, output, health and reflection services until `stop` is cancelled.
pub(super) fn serve_grpc_services(
    connections: Connections,
    executions: Executions,
    mut session: watch::Receiver<SessionStatus>,
    stop: CancellationToken,
) -> anyhow::Result<tokio::task::JoinHandle<()>> {
    let (reporter, health) = tonic_health::server::health_reporter();
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(remuda_wire::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            .with_service_name("remuda.agent.v1.ExecutionService")
            .with_service_name("grpc.health.v1.Health")
    };

    let serving = tonic::transport::Server::builder()
        .http2_max_pending_accept_reset_streams(Some(CANCELLED_CALLS))
        .http2_keepalive_interval(Some(Duration::from_secs(30)))
        .max_frame_size(MAX_FRAME_BYTES)
        .initial_stream_window_size(HTTP2_STREAM_WINDOW_BYTES)
        .initial_connection_window_size(HTTP2_CONNECTION_WINDOW_BYTES)
        .add_service(health)
        .add_service(reflection().build_v1()?)
        .add_service(reflection().build_v1alpha()?)
        .add_service(OutputServiceServer::new(executions.clone()))
        .add_service(ExecutionServiceServer::new(executions))
        .serve_with_incoming_shutdown(connections, stop.clone().cancelled_owned());

    tokio::spawn(async move {
        loop {
            // Without a session, running executions continue, but the agent is not ready to accept new ones.
            let status = if session.borrow_and_update().is_open() {
                tonic_health::ServingStatus::Serving
            } else {
                tonic_health::ServingStatus::NotServing
            };
            reporter.set_service_status("remuda.agent.v1.ExecutionService", status).await;
            tokio::select! {
                changed = session.changed() => if changed.is_err() { return },
                () = stop.cancelled() => return,
            }
        }
    });

    Ok(tokio::spawn(async move {
        if let Err(error) = serving.await {
            tracing::error!(
                %error,
                "the execution service has failed: restart the agent to run jobs on this host again"
            );
        }
    }))
}
