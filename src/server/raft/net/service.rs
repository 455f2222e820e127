//! The gRPC service on the peer port, which handles calls from other replicas.
//!
//! `Identify` is served from the start, so that replicas can find each other before Raft runs. All other calls return
//! `UNAVAILABLE` until the node is running, though a vote request waits briefly for that.
//!
//! # Invariants
//! * Every call except `Identify` and `Administer` passes `Parties::check`, or `Parties::check_raft` for Raft's own
//!   calls, before it has any effect. `Administer` only has to name this cluster, because `remuda join` calls it for a
//!   replica that is not a member yet.

use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use openraft::async_runtime::watch::WatchReceiver;
use remuda_registry::ReplicaId;
use remuda_wire::raft::v1 as peer;
use remuda_wire::raft::v1::peer_service_server::PeerService;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tonic::{Response, Status, Streaming};

use super::history::{OwnHistory, add_fingerprint};
use super::proposal_handler::{self, deadline_from_timeout};
use super::{append_handler, frame, snapshot};
use crate::raft::failover::yield_to_rival;
use crate::raft::introduction::{EarlyCallers, Introduction};
use crate::raft::node::{Node, NodeSlot};
use crate::raft::types::{TypeConfig, log_id};
use crate::util::bounded_listener::Diversion;
use crate::util::method::method;

/// How long a vote request waits for a starting replica. This is the default minimum election timeout, after which the
/// candidate asks again.
const VOTE_STARTUP_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval at which a waiting vote request checks whether the replica has started.
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The gRPC service that handles calls from other replicas.
#[derive(Clone)]
pub(crate) struct Service {
    /// The identity that `Identify` reports. It changes while the replica starts.
    introduction: Arc<ArcSwap<Introduction>>,
    slot: NodeSlot,
    early_callers: Arc<EarlyCallers>,
}

impl Service {
    /// Creates the service for calls from other replicas. It serves `Identify` at all times, but the other calls only
    /// while the shared cell `slot` holds a running Raft node.
    pub(in crate::raft) fn new(introduction: Arc<ArcSwap<Introduction>>, slot: NodeSlot) -> Service {
        Service { introduction, slot, early_callers: Arc::default() }
    }

    /// Returns the record of the calls that arrive before the node runs.
    pub(in crate::raft) fn early_callers(&self) -> Arc<EarlyCallers> {
        Arc::clone(&self.early_callers)
    }

    /// Returns the handler for the callbacks that other replicas forward to this one.
    pub(in crate::raft) fn callback_diversion(&self) -> Diversion {
        let slot = Arc::clone(&self.slot);
        Arc::new(move |connection| {
            if let Some(node) = &*slot.read() {
                node.accept_forwarded_callback(connection);
            }
        })
    }

    fn node(&self) -> Result<Node, Status> {
        self.slot.read().clone().ok_or_else(|| {
            self.early_callers.record_member_call();
            Status::unavailable("the replica is starting or stopping")
        })
    }

    /// Returns the node, waiting briefly if the replica is still starting. Replicas that start together receive vote
    /// requests while they are still reading the membership, and a rejected request costs an election timeout.
    async fn wait_for_node(&self) -> Result<Node, Status> {
        let started = Instant::now();
        loop {
            match self.node() {
                Err(_) if started.elapsed() < VOTE_STARTUP_TIMEOUT => tokio::time::sleep(STARTUP_POLL_INTERVAL).await,
                answer => return answer,
            }
        }
    }

    /// Checks that the caller is a member, and returns the node and the caller's id.
    fn authorize_member(&self, caller: Option<&peer::Caller>) -> Result<(Node, u64), Status> {
        let node = self.node()?;
        let from = node.parties().check(caller)?;
        Ok((node, from))
    }

    /// Checks that the caller may send Raft messages, and returns the node and the caller's id.
    fn authorize_raft_caller(&self, caller: Option<&peer::Caller>) -> Result<(Node, u64), Status> {
        let node = self.node()?;
        let from = node.parties().check_raft(caller)?;
        Ok((node, from))
    }
}

type AppendRequestStream = Streaming<peer::AppendRequest>;
type Snapshot = Streaming<peer::InstallSnapshotRequest>;
type ProposalStream = Streaming<peer::ProposeAllRequest>;
type AppendResponseStream = BoxStream<'static, Result<peer::AppendResponse, Status>>;
type ProposalResponseStream = BoxStream<'static, Result<peer::ProposeAllResponse, Status>>;

impl PeerService for Service {
    type AppendStream = AppendResponseStream;
    type ProposeAllStream = ProposalResponseStream;

    method!(Service, identify, peer::IdentifyRequest, peer::IdentifyResponse, |service, request| {
        let request = request.into_inner();
        let introduction = service.introduction.load_full();
        let node = service.slot.read().clone();
        let Some(node) = node else {
            service.early_callers.record_endpoint(&request.peer_endpoint);
            return Ok(Response::new(introduction.answer(String::new(), &[], None)));
        };
        let mut standing = None;
        if let Some(caller) = &request.caller {
            node.parties().record_address(caller, &request.peer_endpoint);
            standing = node.confirmed_status_of(caller).await;
        }
        let unconfirmed_standing =
            request.caller.filter(|_| standing.is_none()).and_then(|caller| node.last_known_status_of(&caller));

        let cluster = node.parties().cluster();
        let members = node.parties().members();
        let response = introduction.answer(cluster, &members, standing);
        let replaced_clusters = node.replaced_clusters();
        Ok(Response::new(peer::IdentifyResponse { unconfirmed_standing, replaced_clusters, ..response }))
    });

    method!(Service, append, AppendRequestStream, AppendResponseStream, |service, request| {
        let node = service.node()?;
        Ok(append_handler::serve(&node, request, track_call(&node)?))
    });

    method!(Service, vote, peer::VoteRequest, peer::VoteResponse, |service, request| {
        let request = request.into_inner();
        service.wait_for_node().await?;
        let (node, _) = service.authorize_raft_caller(request.caller.as_ref())?;
        let mut vote_request = frame::take_ask(request.body).map_err(decode_error)?;
        let _call = track_call(&node)?;
        if let Some(authorizing) = &mut vote_request.leadership_transfer_from {
            // The request names only the term of the leader that authorized the transfer, and a term has at most one
            // leader.
            let own = node.read_raft_state(|state| *state.vote_ref()).await;
            let own = own.map_err(|error| Status::unavailable(error.to_string()))?;
            authorizing.leader_id.voted_for = own.leader_id.voted_for;
        }
        let voted = node.raft().vote(vote_request.clone()).await;
        let voted = voted.map_err(|error| Status::unavailable(error.to_string()))?;
        yield_to_rival(&node, &vote_request, &voted);
        Ok(Response::new(peer::VoteResponse { body: frame::put_voted(&voted) }))
    });

    method!(Service, pre_vote, peer::PreVoteRequest, peer::PreVoteResponse, |service, request| {
        let request = request.into_inner();
        let (node, _) = service.authorize_raft_caller(request.caller.as_ref())?;
        let vote_request = frame::take_ask(request.body).map_err(decode_error)?;
        let _call = track_call(&node)?;
        let voted = node.raft().pre_vote(vote_request).await.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Response::new(peer::PreVoteResponse { body: frame::put_voted(&voted) }))
    });

    method!(Service, install_snapshot, Snapshot, peer::InstallSnapshotResponse, |service, request| {
        let mut parts = request.into_inner();
        let head = snapshot::receive_head(&mut parts).await?;
        let (node, from) = service.authorize_raft_caller(head.caller.as_ref())?;
        let vote = frame::take_lone_vote(head.vote.clone()).map_err(decode_error)?;
        let known = node.raft().server_metrics().borrow_watched().vote;
        if known > vote {
            // Tell a deposed leader about the higher vote before it sends the whole snapshot.
            return Ok(Response::new(peer::InstallSnapshotResponse { body: frame::put_lone_vote(&known) }));
        }

        let _receive_guard = node.shared().receiving.try_lock();
        let _receive_guard = _receive_guard.map_err(|_| Status::unavailable("another snapshot is being received"))?;
        tracing::info!(from, %vote, "receiving a snapshot");
        let mut leadership = node.leadership();
        let received = tokio::select! {
            received = snapshot::receive(node.shared(), &head, &mut parts) => received,
            // A failed leader does not end its stream, and its successor may need this replica for a quorum.
            _ = leadership.wait_for(|current| current.term > vote.leader_id.term) => {
                Err(Status::unavailable("the sender is no longer the leader"))
            }
        };
        let received = received.inspect_err(|status| {
            tracing::warn!(from, error = status.message(), "cannot receive a snapshot: the leader will try again");
            node.metrics().snapshot_failures.inc();
        })?;

        let meta = received.meta().clone();
        if let Some((history, id)) = OwnHistory::read(&node, vote, false).await?.zip(meta.last_log_id) {
            history.check_id(&node, id)?;
        }

        let snapshot = openraft::alias::SnapshotOf::<TypeConfig, _> { meta, snapshot: received };
        let _call = track_call(&node)?;
        let installed = node.raft().install_full_snapshot(vote, snapshot).await;
        let installed = installed.map_err(|fatal| Status::unavailable(fatal.to_string()))?;
        Ok(Response::new(peer::InstallSnapshotResponse { body: frame::put_lone_vote(&installed.vote) }))
    });

    method!(Service, transfer_leader, peer::TransferLeaderRequest, peer::TransferLeaderResponse, |service, request| {
        let request = request.into_inner();
        let (node, _) = service.authorize_raft_caller(request.caller.as_ref())?;
        let transfer = frame::take_hand_over(request.body).map_err(decode_error)?;
        let _call = track_call(&node)?;
        let result = node.raft().handle_transfer_leader(transfer).await;
        let result = result.map_err(|fatal| Status::unavailable(fatal.to_string()))?;
        Ok(Response::new(peer::TransferLeaderResponse { body: frame::put_handed(&result) }))
    });

    method!(Service, propose, peer::ProposeRequest, peer::ProposeResponse, |service, request| {
        let peer::ProposeRequest { caller, frame, timeout_ms, account, account_secret_sha256 } = request.into_inner();
        let (node, _) = service.authorize_member(caller.as_ref())?;
        let proposal = peer::Proposal { tag: 0, frame, timeout_ms, account, account_secret_sha256 };
        let answers = proposal_handler::propose(&node, &proposal).await?;
        Ok(Response::new(peer::ProposeResponse { answers }))
    });

    method!(Service, propose_all, ProposalStream, ProposalResponseStream, |service, request| {
        Ok(Response::new(proposal_handler::serve_proposal_stream(service.node()?, request.into_inner()).boxed()))
    });

    method!(Service, read_index, peer::ReadIndexRequest, peer::ReadIndexResponse, |service, request| {
        let request = request.into_inner();
        let (node, _) = service.authorize_member(request.caller.as_ref())?;
        let deadline = deadline_from_timeout(request.timeout_ms);
        let (revision, term) =
            node.confirm_as_leader(deadline).await.map_err(|error| Status::unavailable(error.to_string()))?;

        let mut response = Response::new(peer::ReadIndexResponse { revision: revision.0, term });
        add_fingerprint(node.log(), log_id(term, revision.0), response.metadata_mut()).await;
        Ok(response)
    });

    method!(Service, relay, peer::RelayRequest, peer::RelayResponse, |service, request| {
        let request = request.into_inner();
        let (node, from) = service.authorize_member(request.caller.as_ref())?;
        node.relayed(ReplicaId(from), request).map(Response::new)
    });

    method!(Service, status, peer::StatusRequest, peer::StatusResponse, |service, request| {
        let request = request.into_inner();
        let (node, _) = service.authorize_member(request.caller.as_ref())?;
        node.inner.leader_link.peer_lost_leader(request.lost_leader_term);
        Ok(Response::new(node.own_status()))
    });

    method!(
        Service,
        request_callback,
        peer::RequestCallbackRequest,
        peer::RequestCallbackResponse,
        |service, request| {
            let request = request.into_inner();
            let (node, _) = service.authorize_member(request.caller.as_ref())?;
            node.handle_callback_request(request).map(Response::new)
        }
    );

    method!(Service, administer, peer::AdministerRequest, peer::AdministerResponse, |service, request| {
        let request = request.into_inner();
        let node = service.node()?;
        let cluster = node.cluster_id();
        if request.cluster_id != cluster {
            return Err(Status::failed_precondition(format!("this is cluster {cluster}, not {}", request.cluster_id)));
        }
        let administrator = node.inner.administrator.get();
        let response = administrator.ok_or_else(|| Status::unavailable("the replica is starting"))?(request);
        response.await.map(Response::new)
    });
}

/// Returns a token that delays shutdown until openraft has handled the call. Fails if the replica is already stopping.
fn track_call(node: &Node) -> Result<TaskTrackerToken, Status> {
    node.track_call().ok_or_else(|| Status::unavailable("the replica is stopping"))
}

pub(super) fn decode_error(error: crate::raft::log::encoding::DecodeError) -> Status {
    Status::invalid_argument(error.to_string())
}
