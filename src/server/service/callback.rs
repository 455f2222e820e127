//! Implements the gRPC `CallbackService`, which accepts the connections that replicas have asked agents to open.

use std::fmt::Display;
use std::future::ready;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::stream::{self, BoxStream, StreamExt as _};
use remuda_registry::{AgentId, ReplicaId};
use remuda_transport::paced::{Frame, FrameLink};
use remuda_wire::convert::Violations;
use remuda_wire::convert::agent::parse_agent_id;
use remuda_wire::reasons;
use remuda_wire::v1::{self, AnswerCallbackRequest, AnswerCallbackResponse};
use tonic::{Status, Streaming};

use super::call::calls;
use super::middleware::Deadline;
use super::relay::route::{AgentRoute, is_routable};
use super::relay::{read_first_request, until_access_ends};
use crate::access::{self, About};
use crate::callbacks::{Ticket, forward};
use crate::failure::Failure;
use crate::replica::Replica;
use crate::util::method::method;

type Requests = Streaming<AnswerCallbackRequest>;
type Responses = BoxStream<'static, Result<AnswerCallbackResponse, Status>>;

/// The gRPC service that agents call back.
pub(crate) struct CallbackService {
    replica: Arc<Replica>,
}

impl v1::callback_service_server::CallbackService for CallbackService {
    type AnswerCallbackStream = Responses;

    method!(CallbackService, answer_callback, Requests, Responses, |service, request| {
        let deadline = Deadline::of(&request, Duration::ZERO);
        service.replica.respond(service.accept(request.into_inner(), deadline).await)
    });

    calls!(CallbackService, |service, request, deadline| {
        check_agent_route(CheckAgentRouteRequest) -> CheckAgentRouteResponse = service.check_route(request, deadline);
    });
}

impl CallbackService {
    pub(crate) fn new(replica: Arc<Replica>) -> Self {
        Self { replica }
    }

    async fn accept(&self, mut requests: Requests, deadline: Instant) -> Result<Responses, Failure> {
        let replica = &self.replica;
        let (agent, ticket, issuer) = parse_opening(&read_first_request(&mut requests, deadline).await?)?;
        access::check_agent(&replica.node, &agent)?;

        let (outgoing, to_agent) = FrameLink::queue();
        let link = FrameLink::new(self.frames_while_authorized(requests), outgoing);
        if issuer != replica.node.replica_id() {
            self.forward(issuer, &agent, ticket, link).await?;
        } else if !replica.callbacks.redeem(agent, ticket, link) {
            return Err(unknown_ticket());
        }

        let opened = AnswerCallbackResponse { header: Some(self.header()), ..Default::default() };
        let rest = to_agent.map(|Frame { data, consumed }| AnswerCallbackResponse { header: None, data, consumed });
        Ok(stream::iter([opened]).chain(rest).map(Ok).boxed())
    }

    /// Returns the agent's frames. They end when the agent loses its account or this replica stops.
    fn frames_while_authorized(&self, requests: Requests) -> BoxStream<'static, Frame> {
        let replica = Arc::clone(&self.replica);
        let caller = access::caller();
        let ended = async move {
            replica.closing.run_until_cancelled(until_access_ends(&replica, &caller, About::None)).await;
        };

        let requests = requests.scan((), |(), request| ready(request.ok()));
        requests.map(|request| Frame { data: request.data, consumed: request.consumed }).take_until(ended).boxed()
    }

    /// Passes a callback on to the replica that issued its ticket.
    async fn forward(
        &self,
        issuer: ReplicaId,
        agent: &AgentId,
        ticket: Ticket,
        link: FrameLink,
    ) -> Result<(), Failure> {
        let node = &self.replica.node;
        let address = node.member_address(issuer).ok_or_else(unknown_ticket)?;
        let permit = self.replica.relay_limits.take(None)?;
        let unreachable = |why: &dyn Display| {
            Failure::new(reasons::PEER_UNREACHABLE, format!("cannot forward the callback to {address}: {why}"))
        };

        // The ticket expires within seconds, so the agent must not wait here for a link that is known to be broken.
        self.replica.check_contact()?;
        if node.unreachable_members().contains(&issuer.0) {
            return Err(unreachable(&"it has not responded recently"));
        }

        let opened = forward::open(&address, node.transport().dialer.as_ref(), agent, ticket).await;
        let opened = opened.map_err(|error| unreachable(&error))?;
        let connection = opened.ok_or_else(unknown_ticket)?;

        tokio::spawn(async move {
            forward::copy_frames(link, connection).await;
            drop(permit);
        });
        Ok(())
    }

    async fn check_route(
        &self,
        request: v1::CheckAgentRouteRequest,
        deadline: Instant,
    ) -> Result<v1::CheckAgentRouteResponse, Failure> {
        let replica = &self.replica;
        let mut found = Violations::default();
        let agent = found.take("agent_id", parse_agent_id(&request.agent_id));
        let agent = found.finish(agent)?;
        replica.node.read_index(deadline).await?;
        access::check_agent(&replica.node, &agent)?;

        let _permit = replica.relay_limits.take(None)?;
        let route = AgentRoute::find(replica, &agent)?;
        route.check_can_relay()?;
        let [connection] = route.open(replica, is_routable).await?;
        route.secure(connection).await?;

        let address = if route.uses_callbacks() { String::new() } else { route.address().to_owned() };
        Ok(v1::CheckAgentRouteResponse { header: Some(self.header()), address })
    }

    fn header(&self) -> v1::ResponseHeader {
        let revision = self.replica.node.applied().borrow().revision;
        self.replica.header(revision, false)
    }
}

/// Validates the first message of a callback. Returns the agent, its ticket and the replica that issued the ticket.
fn parse_opening(first: &AnswerCallbackRequest) -> Result<(AgentId, Ticket, ReplicaId), Violations> {
    let mut found = Violations::default();
    let agent = found.take("agent_id", parse_agent_id(&first.agent_id));
    let ticket = Ticket::try_from(&first.ticket[..]).ok();
    found.require(ticket.is_some(), "ticket", "must have 32 bytes");
    found.require(first.replica_id > 0, "replica_id", "must be set");
    found.require(first.data.is_empty(), "data", "must be empty in the first message");
    found.require(first.consumed == 0, "consumed", "must be zero in the first message");

    let (agent, ticket) = found.finish(agent.zip(ticket))?;
    Ok((agent, ticket, ReplicaId(first.replica_id)))
}

fn unknown_ticket() -> Failure {
    Failure::new(reasons::TICKET_UNKNOWN, "the ticket has been used, has expired or is for another agent")
}
