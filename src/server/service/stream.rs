//! The streams of calls of clients and agents: their bounds, headers and failures. [`remuda_transport::calls::server`] runs them.
//!
//! The calls of a message are proposed together and answered together. What was proposed goes on when its stream is dropped;
//! a retry gets its answer.
//!
//! Never here: what a call means.

use std::sync::Arc;
use std::time::Instant;

use futures_util::FutureExt as _;
use futures_util::stream::BoxStream;
use prost::Message;
use remuda_transport::calls::server::{self, Counted, Handler, Started};
use remuda_wire::convert::Violations;
use remuda_wire::v1;
use tonic::{Status, Streaming};

use super::PATIENCE;
use super::middleware::transport_failure;
use crate::failure::Failure;
use crate::replica::Replica;

/// Bounds of a stream; the protocol's comments state them.
pub(super) mod limits {
    /// Unanswered calls at which no further message is read: as many as one connection may have open outside streams,
    /// and all that four frames under way can hold.
    pub(crate) const UNANSWERED: usize = 1_024;
    /// Calls in one message.
    pub(crate) const CALLS: usize = 1_024;
    /// Acquires that wait for a worker. They are not among the unanswered: returns must get through to free their workers.
    pub(crate) const WAITING: usize = 1_024;
}

/// The calls of one kind of stream.
pub(super) trait StreamCalls: Send + 'static {
    /// The field of [`Request`](Self::Request) that holds the calls.
    const FIELD: &'static str;
    /// A message of calls.
    type Request: Send + 'static;
    /// The answer to one call.
    type CallAnswer: Message + 'static;
    /// A message of answers.
    type Response: Send + 'static;

    /// How many calls are in a message.
    fn count(request: &Self::Request) -> usize;

    /// Starts all calls of a message. The futures answer each of them once, by `deadline` but for those that wait.
    fn start(&self, request: Self::Request, deadline: Instant) -> Started<Self::CallAnswer>;

    /// A message of these answers.
    fn response(header: v1::ResponseHeader, answers: Vec<Self::CallAnswer>) -> Self::Response;
}

/// Serves a stream of calls until its client ends it, breaks a rule of the stream, or the replica closes.
pub(super) fn serve<C: StreamCalls>(
    replica: &Arc<Replica>,
    calls: C,
    requests: Streaming<C::Request>,
) -> BoxStream<'static, Result<C::Response, Status>> {
    let closing = replica.closing.clone().cancelled_owned().map(|()| Failure::stopping());
    server::serve(Served { replica: Arc::clone(replica), calls }, requests, closing)
}

struct Served<C> {
    replica: Arc<Replica>,
    calls: C,
}

impl<C: StreamCalls> Handler for Served<C> {
    const UNDER_WAY_MAX: usize = limits::UNANSWERED;
    type Request = Result<C::Request, Status>;
    type Answer = C::CallAnswer;
    type Response = C::Response;
    type Failure = Failure;

    fn start(&mut self, request: Self::Request) -> Result<Counted<Self::Answer>, Option<Failure>> {
        // All other errors mean that the client is gone.
        let request = request.map_err(|status| transport_failure(&status))?;
        let (count, mut found) = (C::count(&request), Violations::default());
        found.require((1..=limits::CALLS).contains(&count), C::FIELD, "must have from 1 to 1024 entries");
        found.finish(Some(())).map_err(Failure::from)?;
        Ok((count, self.calls.start(request, Instant::now() + PATIENCE)))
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
