//! A connection to an agent that a replica relays, presented as a byte stream.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use prost::bytes::{Bytes, BytesMut};
use remuda_wire::agent::v1::LeaseProof;
use remuda_wire::v1::relay_service_client::RelayServiceClient;
use remuda_wire::v1::{RelayToAgentRequest, RelayToAgentResponse, ResponseHeader};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;
use tokio_stream::Stream as _;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::PollSender;
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};

use crate::client::Client;
use crate::error::Error;
use crate::retry::{CallOptions, HasHeader};
use crate::token::with_access_token;

/// The timeout for opening a tunnel, which is enough to move on from one unresponsive replica. It is shorter than the
/// timeouts of calls to agents, so that they fail with this more informative error.
const OPEN_TIMEOUT: Duration = Duration::from_secs(6);
/// The timeout for one replica to open a tunnel, which includes its own timeouts for connecting to the agent.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(3_500);
/// The maximum number of bytes in one request.
const MAX_CHUNK_BYTES: usize = 128 << 10;
/// The number of requests that may wait to be sent, which lets encryption overlap with sending.
const QUEUED_REQUESTS: usize = 4;

/// An open `RelayToAgent` call. Dropping it closes the connection to the agent.
pub(super) struct Tunnel {
    header: Option<ResponseHeader>,
    requests: PollSender<RelayToAgentRequest>,
    responses: Streaming<RelayToAgentResponse>,
    /// The part of the last response that has not been read yet.
    unread: Bytes,
}

/// Asks a replica to relay a connection to the agent of the job that `proof` names.
pub(super) async fn open(client: &Client, proof: &LeaseProof) -> Result<Tunnel, Error> {
    let endpoints = client.endpoints();
    // Start at a random replica. That spreads the traffic, and a retry can find a replica with a route to the agent.
    let timeouts = CallOptions {
        total: OPEN_TIMEOUT,
        attempt: ATTEMPT_TIMEOUT,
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
    sender.try_send(RelayToAgentRequest { lease: Some(proof), data: Bytes::new() }).expect("a new channel has room");
    let request = with_access_token(ReceiverStream::new(receiver));
    let mut responses = RelayServiceClient::new(channel).relay_to_agent(request).await?.into_inner();
    let first = responses.message().await?.ok_or_else(|| Status::unavailable("the replica ended the stream"))?;
    Ok(Response::new(Tunnel { header: first.header, requests: PollSender::new(sender), responses, unread: first.data }))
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

impl AsyncRead for Tunnel {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        while self.unread.is_empty() {
            match ready!(Pin::new(&mut self.responses).poll_next(cx)) {
                Some(Ok(response)) => self.unread = response.data,
                Some(Err(status)) => return Poll::Ready(Err(broken_tunnel_error(status.message()))),
                None => return Poll::Ready(Ok(())),
            }
        }
        let length = self.unread.len().min(buffer.remaining());
        buffer.put_slice(&self.unread.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Tunnel {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let closed = |_| broken_tunnel_error("the stream is closed");
        ready!(self.requests.poll_reserve(cx)).map_err(closed)?;
        let length = slices.iter().map(|slice| slice.len()).sum::<usize>().min(MAX_CHUNK_BYTES);
        let mut data = BytesMut::with_capacity(length);
        for slice in slices {
            data.extend_from_slice(&slice[..slice.len().min(length - data.len())]);
        }
        self.requests.send_item(RelayToAgentRequest { lease: None, data: data.freeze() }).map_err(closed)?;
        Poll::Ready(Ok(length))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The replica's connection sends queued requests without being asked.
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.requests.close();
        Poll::Ready(Ok(()))
    }
}
