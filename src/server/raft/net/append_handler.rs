//! The follower's end of an append stream. The leader's end is in `stream`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, Stream, StreamExt, stream};
use openraft::raft::{AppendEntriesRequest, AppendError};
use parking_lot::Mutex;
use remuda_registry::LogTime;
use remuda_wire::raft::v1 as peer;
use tokio::sync::mpsc;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Request, Response, Status, Streaming};

use super::caller::Parties;
use super::fragments::{ACCEPTS_FRAGMENTS, Fragments};
use super::frame;
use super::history::OwnHistory;
use super::service::decode_error;
use crate::failpoint;
use crate::raft::failover::{LeaderLink, OpenStream};
use crate::raft::node::{Node, WeakNode};
use crate::raft::types::{TypeConfig, term_of};
use crate::raft::view::StopReason;

type AppendRequest = AppendEntriesRequest<TypeConfig>;

/// Passes the leader's append requests to openraft, and returns the stream of responses. `call` is a token that makes
/// shutdown wait, and is held until the stream ends.
pub(super) fn serve(
    node: &Node,
    request: Request<Streaming<peer::AppendRequest>>,
    call: TaskTrackerToken,
) -> Response<BoxStream<'static, Result<peer::AppendResponse, Status>>> {
    let (fragment_received, mut received_fragments) = mpsc::channel(1);
    let incoming = AppendRequests::new(node, request, fragment_received);
    let accepted = Arc::clone(&incoming.received);
    let failed = Arc::clone(&incoming.failed);
    let clock = Arc::clone(node.clock_handle());
    let leader_link = Arc::clone(&node.inner.leader_link);

    let results = node.raft().stream_append(incoming.into_stream()).map(move |result| {
        let _ = &call;
        let result = result.map_err(|fatal| Status::unavailable(format!("the replica has stopped: {fatal}")))?;

        let message = accepted.lock().pop_front();
        if let Some(message) = message.filter(|_| !matches!(result, Err(AppendError::HigherVote(_)))) {
            clock.record_contact(message.at, message.quorum_age, message.term, message.log_time);
            leader_link.record_latency(message.at.elapsed());
        }

        let conflict_hint = match &result {
            Err(AppendError::Conflict { hint: Some(hint), .. }) => frame::put_conflict_hint(hint),
            _ => Bytes::new(),
        };
        let body = frame::put_appended(&result.map_err(Into::into));
        let cannot_reach_leader = leader_link.cannot_reach_leader();
        Ok(peer::AppendResponse { body, conflict_hint, cannot_reach_leader, ..Default::default() })
    });
    let failure = stream::once(async move { failed.lock().take() }).filter_map(|failed| async { failed.map(Err) });
    let mut results = results.chain(failure).boxed();

    let responses = stream::poll_fn(move |context| match received_fragments.poll_recv(context) {
        Poll::Ready(Some(())) => {
            Poll::Ready(Some(Ok(peer::AppendResponse { confirms_fragment: true, ..Default::default() })))
        }
        Poll::Ready(None) | Poll::Pending => results.poll_next_unpin(context),
    });
    let mut response = Response::new(responses.boxed());
    response.metadata_mut().insert(ACCEPTS_FRAGMENTS, MetadataValue::from_static("1"));
    response
}

/// Removes the commit index from an append request if the committed entry is from a later term than the one in which
/// the request was sent.
///
/// A leader of release 0.2.0 or earlier that has lost and regained its leadership may send such a request, because it
/// reads the two values at different times. The follower might still hold an entry at that index that the later term
/// overwrote, and would apply it. Requests from the later term deliver the commit index again.
fn strip_later_term_commit(mut request: AppendRequest) -> AppendRequest {
    request.leader_commit.take_if(|commit| term_of(commit) > request.vote.leader_id.term);
    request
}

/// The timing information from an append message, kept until openraft has accepted its request.
struct AppendTiming {
    at: Instant,
    quorum_age: Duration,
    term: u64,
    log_time: LogTime,
}

/// Validates and decodes the requests of one append stream. The stream ends at an invalid request, and also when the
/// node stops, because the leader would otherwise keep it open.
struct AppendRequests {
    node: WeakNode,
    /// The headers of the stream, until its first request has been checked.
    headers: Option<MetadataMap>,
    own_history: Option<OwnHistory>,
    parties: Arc<Parties>,
    stopped: BoxFuture<'static, StopReason>,
    messages: Streaming<peer::AppendRequest>,
    first: bool,
    fragments: Fragments,
    fragment_received: mpsc::Sender<()>,
    leader_link: Arc<LeaderLink>,
    /// The guard that counts this stream as an open connection from the leader. It is set by the first request, which
    /// names the leader's term.
    open: Option<OpenStream>,
    received: Arc<Mutex<VecDeque<AppendTiming>>>,
    failed: Arc<Mutex<Option<Status>>>,
}

impl AppendRequests {
    fn new(
        node: &Node,
        request: Request<Streaming<peer::AppendRequest>>,
        fragment_received: mpsc::Sender<()>,
    ) -> AppendRequests {
        let (headers, _, messages) = request.into_parts();
        let parties = node.parties_handle();
        let stopped = node.stopped().boxed();
        AppendRequests {
            node: node.downgrade(),
            headers: Some(headers),
            own_history: None,
            parties,
            stopped,
            messages,
            first: true,
            fragments: Fragments::default(),
            fragment_received,
            leader_link: Arc::clone(&node.inner.leader_link),
            open: None,
            received: Arc::default(),
            failed: Arc::default(),
        }
    }

    fn into_stream(self) -> impl Stream<Item = AppendRequest> + Send + 'static {
        stream::unfold(self, |mut incoming| async move {
            match incoming.next().await {
                Ok(request) => request.map(|request| (request, incoming)),
                Err(status) => {
                    *incoming.failed.lock() = Some(status);
                    None
                }
            }
        })
    }

    async fn next(&mut self) -> Result<Option<AppendRequest>, Status> {
        let message = loop {
            let message = tokio::select! {
                message = self.messages.message() => message?,
                _ = &mut self.stopped => return Err(Status::unavailable("the replica is stopping")),
            };
            let Some(message) = message else { return Ok(None) };
            if std::mem::take(&mut self.first) {
                self.parties.check_raft(message.caller.as_ref())?;
            }
            if message.link_is_busy {
                self.leader_link.record_busy_link();
            }

            let Some(message) = self.fragments.join(message)? else {
                // If the channel is full, the confirmation that is waiting there stands for this fragment too.
                let _ = self.fragment_received.try_send(());
                continue;
            };

            // This failpoint drops a request without responding to it.
            if !failpoint::fails("net.append.swallow") {
                break message;
            }
        };

        let request = strip_later_term_commit(frame::take_append(message.body).map_err(decode_error)?);
        let stream = self.open.get_or_insert_with(|| self.leader_link.open_stream(request.vote.leader_id.term));
        stream.message_received(Duration::from_millis(message.commit_stall_ms));

        let received_at = Instant::now();
        let quorum_age = Duration::from_millis(message.quorum_age_ms);
        self.check_history(&request, quorum_age).await?;
        if !request.entries.is_empty() {
            self.leader_link.wait_until_entries_pass(request.vote.leader_id.term).await;
        }

        self.received.lock().push_back(AppendTiming {
            at: Instant::now(),
            quorum_age: quorum_age + received_at.elapsed(),
            term: request.vote.leader_id.term,
            log_time: LogTime(message.log_time_ms),
        });
        Ok(Some(request))
    }

    /// Fails, and stops the replica, if `request` contradicts this replica's log.
    async fn check_history(&mut self, request: &AppendRequest, quorum_age: Duration) -> Result<(), Status> {
        let node = self.node.upgrade().ok_or_else(|| Status::unavailable("the replica is stopping"))?;
        if let Some(headers) = self.headers.take() {
            self.own_history = OwnHistory::read(&node, request.vote, quorum_age < node.clock().lease()).await?;
            if let Some((history, previous)) = self.own_history.zip(request.prev_log_id) {
                history.check_start(&node, previous, &headers).await?;
            }
        }

        match self.own_history {
            Some(history) => history.check_append(&node, request).await,
            None => Ok(()),
        }
    }
}
