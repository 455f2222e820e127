//! A connection to an agent that a replica relays, presented as a byte stream.

use std::io;
use std::time::Duration;

use futures_util::future::select;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use prost::bytes::Bytes;
use remuda_transport::{ByteStream, join_chunks};
use remuda_wire::agent::v1::LeaseProof;
use remuda_wire::v1::relay_service_client::RelayServiceClient;
use remuda_wire::v1::{RelayToAgentRequest, ResponseHeader};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::client::Client;
use crate::error::Error;
use crate::retry::{CallOptions, HasHeader};
use crate::token::with_access_token;

/// The timeout for opening a tunnel, which is enough for a callback over a congested link. Pings and probes end an
/// attempt at an unresponsive replica sooner.
const OPEN_TIMEOUT: Duration = Duration::from_secs(15);
/// The number of attempts after which the caller learns why no replica relays the connection.
const MAX_ATTEMPTS: u32 = 7;
/// How long a replica that sends a message every two seconds may be silent.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of requests that may wait to be sent, which lets encryption overlap with sending.
const QUEUED_REQUESTS: usize = 4;

/// An open `RelayToAgent` call. Dropping it closes the connection to the agent.
pub(super) struct Tunnel {
    header: Option<ResponseHeader>,
    pub(super) connection: Box<dyn ByteStream>,
    /// Whether the replica ends the call if the agent stops responding.
    pub(super) is_monitored: bool,
}

/// Asks a replica to relay a connection to the agent of the job that `proof` names.
pub(super) async fn open(client: &Client, proof: &LeaseProof) -> Result<Tunnel, Error> {
    let endpoints = client.endpoints();
    // Start at a random replica. That spreads the traffic, and a retry can find a replica with a route to the agent.
    let timeouts = CallOptions {
        total: OPEN_TIMEOUT,
        attempt: OPEN_TIMEOUT,
        attempts: MAX_ATTEMPTS,
        first: endpoints.any_healthy(),
        ..CallOptions::default()
    };
    let opened = client.call(&timeouts, |attempt| {
        // A stalled tunnel would use up the flow-control window of a shared connection.
        let channel = endpoints.dedicated_connection(&attempt.url).unwrap_or(attempt.channel);
        open_on(channel, proof.clone())
    });
    Ok(opened.await?.answer)
}

async fn open_on(channel: Channel, proof: LeaseProof) -> Result<Response<Tunnel>, Status> {
    let (sender, receiver) = mpsc::channel(QUEUED_REQUESTS);
    let chunks = ReceiverStream::new(receiver).map(|data| RelayToAgentRequest { lease: None, data });
    let opening = RelayToAgentRequest { lease: Some(proof), data: Bytes::new() };
    let request = with_access_token(stream::iter([opening]).chain(chunks));

    let mut responses = RelayServiceClient::new(channel).relay_to_agent(request).await?.into_inner();
    let first = responses.message().await?.ok_or_else(|| Status::unavailable("the replica ended the stream"))?;

    let incoming = responses.map(|next| next.map(|it| it.data).map_err(|status| broken_tunnel_error(status.message())));
    let connection =
        if first.monitored { monitor(incoming.boxed(), sender) } else { join_chunks(incoming.boxed(), sender) };
    Ok(Response::new(Tunnel { header: first.header, connection, is_monitored: first.monitored }))
}

/// Returns a connection that fails if the replica stops sending. Pings would not show that behind a balancer that
/// responds to them itself.
fn monitor(mut responses: BoxStream<'static, io::Result<Bytes>>, requests: mpsc::Sender<Bytes>) -> Box<dyn ByteStream> {
    let (writer, mut written) = mpsc::channel(1);
    let (received, reader) = mpsc::channel(1);

    let send = async move {
        while let Some(chunk) = written.recv().await
            && requests.send(chunk).await.is_ok()
        {}
    };
    let receive = async move {
        while let Ok(Some(chunk)) = tokio::time::timeout(SILENCE_TIMEOUT, responses.next()).await
            && (chunk.as_ref().is_ok_and(Bytes::is_empty) || received.send(chunk).await.is_ok())
        {}
    };
    tokio::spawn(select(Box::pin(send), Box::pin(receive)));

    join_chunks(ReceiverStream::new(reader).boxed(), writer)
}

impl HasHeader for Tunnel {
    fn header(&self) -> Option<&ResponseHeader> {
        self.header.as_ref()
    }
}

/// Returns the error for a tunnel that has broken. It does not carry the replica's status, which gRPC would mistake for
/// the agent's response to the calls in flight.
fn broken_tunnel_error(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionReset, format!("the connection through the replica ended: {why}"))
}
