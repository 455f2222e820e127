//! Calls a replica back when it asks for a connection to this agent, so that the host needs no open port.
//!
//! Each request gets a TCP connection of its own. A slow reader therefore stalls only itself, and heartbeats never
//! share a socket with a job's data.

use std::collections::HashMap;
use std::future::ready;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures_util::future::{join_all, try_join_all};
use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use remuda_client::{CallOptions, Client, Error, HasHeader, with_access_token};
use remuda_transport::paced::{Frame, FrameLink};
use remuda_transport::{Acceptor, ByteStream};
use remuda_wire::v1::callback_service_client::CallbackServiceClient;
use remuda_wire::v1::{AnswerCallbackRequest, CallbackRequest, ResponseHeader};
use tokio::sync::mpsc;
use tonic::transport::Channel;
use tonic::{Response, Status};

use super::Link;
use super::route_check::RouteCheck;

/// The timeout for calling back. It ends just before the tickets expire, so that the agent knows why a check of its
/// route has failed.
const CALL_TIMEOUT: Duration = Duration::from_millis(7_500);
/// The number of connections on which a ticket is presented. A load balancer may choose a faulty replica repeatedly.
const MAX_ATTEMPTS: u32 = 10;
/// The number of tickets in a request that only checks the route.
const TICKETS_OF_CHECK: usize = 1;
/// How long a request is remembered, so that its repetitions are ignored.
const DUPLICATE_WINDOW: Duration = Duration::from_secs(10);

/// Turns requests to call back into connections for the agent's gRPC server.
#[derive(Debug)]
pub(super) struct Callbacks {
    client: Client,
    pub(super) agent: String,
    pub(super) route: RouteCheck,
    acceptor: Acceptor,
    connections: mpsc::Sender<Box<dyn ByteStream>>,
    /// The times at which recent requests first arrived, by their tickets.
    seen: Mutex<HashMap<Vec<Vec<u8>>, Instant>>,
}

/// A call whose ticket a replica has accepted.
struct OpenCall(FrameLink);

impl HasHeader for OpenCall {
    fn header(&self) -> Option<&ResponseHeader> {
        None
    }
}

impl Link {
    /// Makes the agent with the id `agent` call back on request. Returns the connections after their TLS handshakes.
    /// `has_port` says whether clients may also connect to the agent directly.
    pub(crate) fn enable_callbacks(
        &self,
        agent: &str,
        acceptor: Acceptor,
        has_port: bool,
    ) -> mpsc::Receiver<Box<dyn ByteStream>> {
        let (connections, receiver) = mpsc::channel(1);
        let client = self.client.clone();
        let route = RouteCheck::new(has_port);
        let callbacks =
            Callbacks { client, agent: agent.to_owned(), route, acceptor, connections, seen: Mutex::default() };
        self.callbacks.get_or_init(|| Arc::new(callbacks));
        receiver
    }

    /// Calls back in the background for each new request. Does nothing unless callbacks are enabled.
    pub(in crate::worker) fn answer_callbacks(&self, requests: &[CallbackRequest]) {
        let Some(callbacks) = self.callbacks.get().filter(|_| !requests.is_empty()) else { return };
        let now = Instant::now();
        let mut seen = callbacks.seen.lock();
        seen.retain(|_, at| now - *at < DUPLICATE_WINDOW);

        for request in requests {
            if seen.insert(request.tickets.clone(), now).is_none() {
                tokio::spawn(Arc::clone(callbacks).answer(request.clone()));
            }
        }
    }
}

impl Callbacks {
    async fn answer(self: Arc<Self>, request: CallbackRequest) {
        let first_connection = OnceLock::new();
        let calls = request.tickets.iter().map(|ticket| self.call(&request, ticket, &first_connection));

        match try_join_all(calls).await {
            Ok(links) => drop(join_all(links.into_iter().map(|link| self.serve(link))).await),
            Err(error) => {
                tracing::warn!(replica = request.replica_id, %error, "cannot call a replica back");
                self.route.record_failed_callback(&error, request.tickets.len() > TICKETS_OF_CHECK);
            }
        }
    }

    /// Presents one of the request's tickets until a replica accepts it. The tickets share the connection of their
    /// first attempt. Each is retried on its own, because a ticket that was accepted cannot be used again.
    async fn call(
        &self,
        request: &CallbackRequest,
        ticket: &[u8],
        first_connection: &OnceLock<Channel>,
    ) -> Result<FrameLink, Error> {
        let endpoints = self.client.endpoints();
        let is_issuer = |url: &String| url.split_once("://").is_some_and(|(_, it)| it == request.replica_endpoint);
        let first = endpoints.urls().into_iter().find(is_issuer);
        let options = CallOptions { first, attempts: MAX_ATTEMPTS, ..CallOptions::once(CALL_TIMEOUT) };

        let called = self.client.call(&options, |attempt| {
            let connect = || endpoints.dedicated_connection(&attempt.url).unwrap_or(attempt.channel);
            let channel = if attempt.number == 1 { first_connection.get_or_init(connect).clone() } else { connect() };
            async { Ok(Response::new(OpenCall(self.present(channel, request.replica_id, ticket).await?))) }
        });
        Ok(called.await?.answer.0)
    }

    /// Opens the call for one ticket, and waits until the replica has accepted it.
    async fn present(&self, channel: Channel, replica_id: u64, ticket: &[u8]) -> Result<FrameLink, Status> {
        let agent_id = self.agent.clone();
        let opening = AnswerCallbackRequest { agent_id, ticket: ticket.to_vec(), replica_id, ..Default::default() };
        let (outgoing, frames) = FrameLink::queue();

        let request = with_access_token(requests(opening, frames));
        let mut responses = CallbackServiceClient::new(channel).answer_callback(request).await?.into_inner();
        responses.message().await?.ok_or_else(|| Status::unavailable("the replica ended the stream"))?;

        let responses = responses.scan((), |(), response| ready(response.ok()));
        let incoming = responses.map(|response| Frame { data: response.data, consumed: response.consumed });
        Ok(FrameLink::new(incoming.boxed(), outgoing))
    }

    async fn serve(&self, link: FrameLink) {
        match self.acceptor.handshake_over(link.into_connection()).await {
            // This fails only while the agent is stopping.
            Ok(connection) => drop(self.connections.send(connection).await),
            // A replica closes the client's connection unused if the agent rejects the client's proof.
            Err(error) => tracing::debug!(%error, "a callback ended before its TLS handshake"),
        }
    }
}

/// Returns the messages of a call that starts with `opening` and then carries `frames`.
fn requests(
    opening: AnswerCallbackRequest,
    frames: stream::BoxStream<'static, Frame>,
) -> impl futures_util::Stream<Item = AnswerCallbackRequest> + Send + 'static {
    let rest = frames.map(|Frame { data, consumed }| AnswerCallbackRequest { data, consumed, ..Default::default() });
    stream::iter([opening]).chain(rest)
}
