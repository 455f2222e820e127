//! Matches an agent's callbacks with the calls that asked for them.
//!
//! ```text
//!   client ──RelayToAgent──> replica A ──RequestCallback──> the replica with the agent's stream of assignments
//!                              ▲  ▲                                      │ tickets
//!                              │  └─────────────AnswerCallback────────── agent
//!                              └──forward.rs── replica B <──balancer─────┘
//! ```
//!
//! Every replica is asked, so no record of an agent's location can become stale.
//!
//! # Invariants
//! * A ticket works once, only for its agent, and only while the call that asked for it is waiting.
//! * A request contains no secret of a job, because anyone can watch an agent in a cluster without accounts.

pub(crate) mod forward;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use remuda_registry::AgentId;
use remuda_transport::paced::FrameLink;
use remuda_wire::v1::CallbackRequest;
use tokio::sync::{Notify, oneshot};

/// The number of requests that are kept for a stream that the agent is not reading. Their senders repeat them.
const MAX_QUEUED_REQUESTS: usize = 256;

/// The random value by which a callback proves that it was asked for.
pub(crate) type Ticket = [u8; 32];

/// The tickets that this replica has issued, and the agents to which it can deliver requests.
#[derive(Default)]
pub(crate) struct Callbacks {
    waiting: Mutex<HashMap<(AgentId, Ticket), oneshot::Sender<FrameLink>>>,
    /// An agent has several streams while this replica has not noticed that an earlier one is dead.
    mailboxes: Mutex<HashMap<AgentId, Vec<Arc<Mailbox>>>>,
}

#[derive(Default)]
struct Mailbox {
    requests: Mutex<VecDeque<CallbackRequest>>,
    filled: Notify,
}

impl Callbacks {
    /// Creates a ticket for `agent`, which is valid until the result is dropped.
    pub(crate) fn issue(&self, agent: &AgentId) -> IssuedTicket<'_> {
        let key = (agent.clone(), rand::random());
        let (sender, redeemed) = oneshot::channel();
        self.waiting.lock().insert(key.clone(), sender);
        IssuedTicket { callbacks: self, key, redeemed }
    }

    /// Hands `link` to the call that waits for the ticket. Returns `false` if the ticket is not valid for `agent`.
    pub(crate) fn redeem(&self, agent: AgentId, ticket: Ticket, link: FrameLink) -> bool {
        let waiting = self.waiting.lock().remove(&(agent, ticket));
        waiting.is_some_and(|waiting| waiting.send(link).is_ok())
    }

    /// Registers a stream of assignments, on which requests for `agent` are then delivered.
    pub(crate) fn subscribe(self: &Arc<Self>, agent: &AgentId) -> Subscription {
        let mailbox = Arc::<Mailbox>::default();
        self.mailboxes.lock().entry(agent.clone()).or_default().push(Arc::clone(&mailbox));
        Subscription { callbacks: Arc::clone(self), agent: agent.clone(), mailbox }
    }

    /// Queues `request` on each of the agent's streams. Returns `false` if this replica has none.
    pub(crate) fn deliver(&self, agent: &AgentId, request: &CallbackRequest) -> bool {
        let mailboxes = self.mailboxes.lock();
        let Some(mailboxes) = mailboxes.get(agent) else { return false };

        for mailbox in mailboxes {
            let mut requests = mailbox.requests.lock();
            requests.truncate(MAX_QUEUED_REQUESTS - 1);
            requests.push_front(request.clone());
            mailbox.filled.notify_one();
        }
        true
    }
}

/// A ticket whose callback is awaited.
pub(crate) struct IssuedTicket<'a> {
    callbacks: &'a Callbacks,
    key: (AgentId, Ticket),
    pub(crate) redeemed: oneshot::Receiver<FrameLink>,
}

impl IssuedTicket<'_> {
    pub(crate) fn ticket(&self) -> Ticket {
        self.key.1
    }
}

impl Drop for IssuedTicket<'_> {
    fn drop(&mut self) {
        self.callbacks.waiting.lock().remove(&self.key);
    }
}

/// The requests for one stream of assignments.
pub(crate) struct Subscription {
    callbacks: Arc<Callbacks>,
    agent: AgentId,
    mailbox: Arc<Mailbox>,
}

impl Subscription {
    /// Waits until a request may have been queued.
    pub(crate) async fn filled(&self) {
        self.mailbox.filled.notified().await;
    }

    /// Removes and returns the queued requests.
    pub(crate) fn take(&self) -> Vec<CallbackRequest> {
        std::mem::take(&mut *self.mailbox.requests.lock()).into()
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut mailboxes = self.callbacks.mailboxes.lock();
        let Some(own) = mailboxes.get_mut(&self.agent) else { return };

        own.retain(|mailbox| !Arc::ptr_eq(mailbox, &self.mailbox));
        if own.is_empty() {
            mailboxes.remove(&self.agent);
        }
    }
}

#[cfg(test)]
mod tests {
    use remuda_wire::convert::agent::parse_agent_id;

    use super::*;

    fn agent(number: u8) -> AgentId {
        parse_agent_id(&format!("agent-00{number}")).unwrap()
    }

    #[test]
    fn ticket_works_once_for_its_agent_while_it_is_awaited() {
        let callbacks = Callbacks::default();
        let redeem = |number, ticket| {
            let (outgoing, incoming) = FrameLink::queue();
            callbacks.redeem(agent(number), ticket, FrameLink::new(incoming, outgoing))
        };

        let mut issued = callbacks.issue(&agent(1));
        assert!(!redeem(2, issued.ticket()));
        assert!(redeem(1, issued.ticket()));
        assert!(issued.redeemed.try_recv().is_ok());
        assert!(!redeem(1, issued.ticket()));

        let abandoned = callbacks.issue(&agent(1)).ticket();
        assert!(callbacks.waiting.lock().is_empty());
        assert!(!redeem(1, abandoned));
    }

    #[test]
    fn requests_reach_every_stream_of_the_agent_and_are_bounded() {
        let callbacks = Arc::<Callbacks>::default();
        let [stale, current, other] = [1, 1, 2].map(|number| callbacks.subscribe(&agent(number)));
        for _ in 0..MAX_QUEUED_REQUESTS * 2 {
            assert!(callbacks.deliver(&agent(1), &CallbackRequest::default()));
            assert_eq!(current.take().len(), 1);
        }
        assert_eq!((stale.take().len(), other.take().len()), (MAX_QUEUED_REQUESTS, 0));

        drop(stale);
        assert!(callbacks.deliver(&agent(1), &CallbackRequest::default()));
        drop(current);
        assert!(!callbacks.deliver(&agent(1), &CallbackRequest::default()));
    }
}
