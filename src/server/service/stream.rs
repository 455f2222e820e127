//! Defines the limits, headers and errors of the call streams that clients and agents open.
//! [`remuda_transport::calls::server`] runs the streams.
//!
//! The calls in one message are proposed together, and their responses are sent together. Dropping a stream does not
//! cancel commands that were already proposed, and a retry returns their results.

use std::sync::Arc;
use std::time::Instant;

use futures_util::FutureExt as _;
use futures_util::stream::BoxStream;
use prost::Message;
use remuda_transport::calls::server::{self, Counted, Handler, Started};
use remuda_wire::convert::Violations;
use remuda_wire::v1;
use tonic::{Status, Streaming};

use super::CALL_TIMEOUT;
use super::middleware::transport_failure;
use crate::failure::Failure;
use crate::replica::Replica;

/// Limits per stream. They are also documented in the protocol definition.
pub(super) mod limits {
    /// The number of in-flight calls at which the stream stops reading messages. It equals both the limit of unary
    /// calls per connection and the number of commands in four full log entries.
    pub(crate) const MAX_IN_FLIGHT_CALLS: usize = 1_024;
    /// The maximum number of calls in one message.
    pub(crate) const MAX_CALLS_PER_MESSAGE: usize = 1_024;
    /// The maximum number of acquire calls on one stream that may wait for a worker. They do not count toward the limit
    /// on calls in flight, because they would otherwise block the calls that give workers back.
    pub(crate) const MAX_WAITING_ACQUIRES: usize = 1_024;
}

/// A handler for one type of gRPC stream that multiplexes many calls, such as lease calls or cleaning reports.
pub(super) trait CallStreamHandler: Send + 'static {
    /// The name of the field of [`Request`](Self::Request) that holds the calls.
    const CALLS_FIELD: &'static str;
    /// The request message, which holds a batch of calls.
    type Request: Send + 'static;
    /// The response to a single call.
    type CallResponse: Message + 'static;
    /// The response message, which holds a batch of call responses.
    type Response: Send + 'static;

    /// Returns the number of calls in `request`.
    fn count(request: &Self::Request) -> usize;

    /// Starts all calls in `request`, and returns futures that produce exactly one response per call. `deadline`
    /// applies to every call except those that ask to wait, such as an acquire that queues for a worker.
    fn start(&self, request: Self::Request, deadline: Instant) -> Started<Self::CallResponse>;

    /// Builds a response message from the responses to individual calls.
    fn response(header: v1::ResponseHeader, answers: Vec<Self::CallResponse>) -> Self::Response;
}

/// Serves a call stream until the client ends it or violates the protocol, or the replica shuts down.
pub(super) fn serve<C: CallStreamHandler>(
    replica: &Arc<Replica>,
    calls: C,
    requests: Streaming<C::Request>,
) -> BoxStream<'static, Result<C::Response, Status>> {
    let closing = replica.closing.clone().cancelled_owned().map(|()| Failure::stopping());
    server::serve(StreamHandler { replica: Arc::clone(replica), calls }, requests, closing)
}

struct StreamHandler<C> {
    replica: Arc<Replica>,
    calls: C,
}

impl<C: CallStreamHandler> Handler for StreamHandler<C> {
    const UNDER_WAY_MAX: usize = limits::MAX_IN_FLIGHT_CALLS;
    type Request = Result<C::Request, Status>;
    type Answer = C::CallResponse;
    type Response = C::Response;
    type Failure = Failure;

    fn start(&mut self, request: Self::Request) -> Result<Counted<Self::Answer>, Option<Failure>> {
        // Any error other than a rejected message means that the client has disconnected.
        let request = request.map_err(|status| transport_failure(&status))?;
        let count = C::count(&request);
        let mut found = Violations::default();
        found.require(
            (1..=limits::MAX_CALLS_PER_MESSAGE).contains(&count),
            C::CALLS_FIELD,
            "must have from 1 to 1024 entries",
        );
        found.finish(Some(())).map_err(Failure::from)?;
        Ok((count, self.calls.start(request, Instant::now() + CALL_TIMEOUT)))
    }

    fn size(answer: &Self::Answer) -> usize {
        answer.encoded_len()
    }

    fn response(&self, answers: Vec<Self::Answer>) -> Self::Response {
        let revision = self.replica.node.applied().borrow().revision;
        C::response(self.replica.header(revision, false), answers)
    }

    fn status(&self, failure: Failure) -> Status {
        self.replica.status(failure)
    }
}
