//! Connects the peer port to the callbacks of agents.

use std::sync::Arc;

use remuda_registry::{AgentId, ReplicaId};
use remuda_wire::convert::agent::parse_agent_id;
use remuda_wire::raft::v1::{RequestCallbackRequest, RequestCallbackResponse};
use remuda_wire::v1::CallbackRequest;
use tokio::runtime::Handle;
use tonic::Status;

use super::channel::Purpose;
use crate::callbacks::{Callbacks, forward};
use crate::raft::node::Node;
use crate::util::bounded_listener::DivertedConnection;

/// The replica's callbacks, and the runtime that copies their data.
pub(in crate::raft) struct CallbackHandler {
    callbacks: Arc<Callbacks>,
    runtime: Handle,
}

impl Node {
    /// Lets other replicas request and forward callbacks. Forwarded ones run on the caller's runtime.
    pub(crate) fn serve_callbacks(&self, callbacks: Arc<Callbacks>) {
        self.inner.callbacks.get_or_init(|| CallbackHandler { callbacks, runtime: Handle::current() });
    }

    /// Returns the ids of all members, including learners and this replica.
    pub(crate) fn member_ids(&self) -> Vec<ReplicaId> {
        self.parties().admitted().into_iter().map(|(id, _)| ReplicaId(id)).collect()
    }

    /// Returns the address of a member's peer port.
    pub(crate) fn member_address(&self, id: ReplicaId) -> Option<String> {
        self.parties().member(id.0).map(|member| member.peer)
    }

    /// Asks the member `id` to pass `request` to the agent. Returns `true` if it has done so.
    pub(crate) async fn request_callback(&self, id: ReplicaId, agent: &AgentId, request: &CallbackRequest) -> bool {
        if id == self.replica_id() {
            return self.deliver_callback(agent, request);
        }

        let Ok((address, caller)) = self.peer_address(id.0) else { return false };
        let Ok(mut client) = self.channels().client(&address, Purpose::Node) else { return false };
        let request = RequestCallbackRequest {
            caller: Some(caller),
            agent_id: agent.to_string(),
            callback: Some(request.clone()),
        };
        client.request_callback(request).await.is_ok_and(|response| response.get_ref().delivered)
    }

    pub(super) fn handle_callback_request(
        &self,
        request: RequestCallbackRequest,
    ) -> Result<RequestCallbackResponse, Status> {
        let agent = parse_agent_id(&request.agent_id).map_err(Status::invalid_argument)?;
        let callback = request.callback.ok_or_else(|| Status::invalid_argument("the request has no callback"))?;
        Ok(RequestCallbackResponse { delivered: self.deliver_callback(&agent, &callback) })
    }

    fn deliver_callback(&self, agent: &AgentId, request: &CallbackRequest) -> bool {
        self.inner.callbacks.get().is_some_and(|handler| handler.callbacks.deliver(agent, request))
    }

    pub(super) fn accept_forwarded_callback(&self, connection: DivertedConnection) {
        let Some(handler) = self.inner.callbacks.get() else { return };
        let callbacks = Arc::clone(&handler.callbacks);

        // The forwarding replica reports any error to the agent.
        handler.runtime.spawn(async move { forward::serve(&callbacks, Box::new(connection.await?)).await });
    }
}
