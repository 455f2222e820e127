//! The leader's handling of proposals that followers forward, either singly or over a stream. The follower's end is in
//! `proposal_client`.
//!
//! # Invariants
//! * A forwarded proposal is proposed or rejected here. It is never forwarded again.
//! * The caller's membership is checked for each message, because it may have been removed since the stream was opened.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{FutureExt, Stream};
use prost::Message as _;
use remuda_registry::SecretHash;
use remuda_transport::calls::server::{CallAnswers, Counted, Handler, serve};
use remuda_wire::raft::v1 as peer;
use tonic::{Status, Streaming};

use super::proposal_response;
use crate::raft::node::Node;
use crate::raft::propose::Proposer;

/// The longest timeout that a peer may request. It exceeds a client's longest wait, which is one hour.
const MAX_PEER_TIMEOUT: Duration = Duration::from_secs(2 * 3_600);

/// Converts the timeout of a peer's call to a deadline, at most [`MAX_PEER_TIMEOUT`] from now.
pub(super) fn deadline_from_timeout(timeout_ms: u64) -> Instant {
    Instant::now() + Duration::from_millis(timeout_ms).min(MAX_PEER_TIMEOUT)
}

/// Proposes the batch of commands that a follower has forwarded, and returns one encoded result for each command.
///
/// # Errors
/// Fails if the proposal is rejected as a whole, in which case nothing was proposed.
pub(super) async fn propose(node: &Node, proposal: &peer::Proposal) -> Result<Vec<Bytes>, Status> {
    let refused = |error: &dyn std::fmt::Display| Status::failed_precondition(error.to_string());
    let deadline = deadline_from_timeout(proposal.timeout_ms);
    node.wait_for_first_entry_of_term(deadline).await;
    let term = node.check_proposer(proposer_of(proposal)?.as_ref()).map_err(|error| refused(&error))?;
    let answers = node.propose_frame(term, &proposal.frame, deadline).await;
    Ok(answers.map_err(|error| refused(&error))?.into_iter().map(proposal_response::encode).collect())
}

/// Returns the account on whose behalf `proposal` is made, if any.
fn proposer_of(proposal: &peer::Proposal) -> Result<Option<Proposer>, Status> {
    if proposal.account.is_empty() {
        return Ok(None);
    }
    let secret = <[u8; 32]>::try_from(&proposal.account_secret_sha256[..]);
    let secret = secret.map_err(|_| Status::invalid_argument("account_secret_sha256 must have 32 bytes"))?;
    Ok(Some(Proposer { account: proposal.account.as_str().into(), secret: SecretHash(secret) }))
}

/// Serves a follower's proposal stream, and returns the stream of responses.
pub(super) fn serve_proposal_stream(
    node: Node,
    messages: Streaming<peer::ProposeAllRequest>,
) -> impl Stream<Item = Result<peer::ProposeAllResponse, Status>> + Send + 'static {
    let stopped = node.stopped().map(|_| Status::unavailable("the replica is stopping"));
    serve(ProposalHandler { node, caller: None }, messages, stopped)
}

struct ProposalHandler {
    node: Node,
    /// The caller's identity, from the first message of the stream.
    caller: Option<peer::Caller>,
}

impl Handler for ProposalHandler {
    /// The maximum number of proposals in flight on one stream. It is unlimited, because the leader's queue already
    /// bounds them.
    const UNDER_WAY_MAX: usize = usize::MAX;
    type Request = Result<peer::ProposeAllRequest, Status>;
    type Answer = peer::ProposalAnswer;
    type Response = peer::ProposeAllResponse;
    type Failure = Status;

    fn start(&mut self, message: Self::Request) -> Result<Counted<Self::Answer>, Option<Status>> {
        let message = message?;
        self.caller = message.caller.or_else(|| self.caller.take());
        self.node.parties().check(self.caller.as_ref())?;
        let started = message.proposals.into_iter().map(|proposal| answer(self.node.clone(), proposal).boxed());
        Ok((started.len(), started.collect()))
    }

    fn size(answer: &Self::Answer) -> usize {
        answer.encoded_len()
    }

    fn response(&self, answers: Vec<Self::Answer>) -> Self::Response {
        peer::ProposeAllResponse { answers }
    }

    fn status(&self, failure: Status) -> Status {
        failure
    }
}

async fn answer(node: Node, proposal: peer::Proposal) -> CallAnswers<peer::ProposalAnswer> {
    let (answers, refused) = match propose(&node, &proposal).await {
        Ok(answers) => (answers, String::new()),
        Err(status) => (Vec::new(), status.message().to_owned()),
    };
    CallAnswers::one(peer::ProposalAnswer { tag: proposal.tag, answers, refused })
}
