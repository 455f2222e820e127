//! Streams of calls to replicas: one for each replica and access token. `remuda_transport::calls` batches the calls.
//!
//! When a stream ends, all unanswered calls fail; their callers decide whether to send them again. A replica of an earlier version
//! knows no streams. The first call to it fails with UNAVAILABLE; after that [`Pipes::to`] returns no stream.
//!
//! Never here: what a call means; trying again.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use parking_lot::Mutex;
use prost::Message;
pub use remuda_transport::calls::Standing;
use remuda_transport::calls::{Batches, CallStream, Rules, Unanswered};
use remuda_wire::v1::{CallFailure, ResponseHeader};
use tonic::codegen::tokio_stream::{Stream, StreamExt as _};
use tonic::transport::Channel;
use tonic::{Code, Response, Status, Streaming};

use crate::error::Unsent;
use crate::token::{Header, carrying, present};

/// Bounds of a stream.
pub mod limits {
    use std::time::Duration;

    /// Calls in one message, as the API has it.
    pub const CALLS: usize = 1_024;
    /// Bytes of calls at which a message is full: a quarter of what a replica takes.
    pub const MESSAGE_BYTES: usize = remuda_transport::calls::MESSAGE_BYTES;
    /// Bytes of one call: what a replica takes as one message, less what stands around it.
    pub const CALL_BYTES: usize = (4 << 20) - (64 << 10);
    /// Bytes of one message with answers: a replica sends a quarter of what gRPC takes by default, or one large answer more.
    pub const ANSWER_BYTES: usize = 16 << 20;
    /// With so many calls unanswered others are likely to follow at once. Fewer gain nothing by waiting for each other.
    pub(super) const CROWD: usize = 8;
    /// After this time a stream is opened again to a replica that knew none: it may run a later version by then.
    pub(super) const UNSERVED_FOR: Duration = Duration::from_secs(60);
}

/// Answers, each with the tag of its call.
pub type Tagged<A> = Vec<(u64, Result<A, Status>)>;

/// A kind of stream: its messages, and how it is opened.
pub trait Calls: Send + Sync + 'static {
    /// One call, with its tag.
    type Call: Message + 'static;
    /// The answer to one.
    type Answer: Send + 'static;
    /// A message of calls.
    type Asked: Send + 'static;
    /// A message of answers.
    type Told: Send + 'static;

    /// A message of these calls.
    fn asked(calls: Vec<Self::Call>) -> Self::Asked;

    /// What a message of answers says: where it was made, and each answer with its tag.
    fn told(message: Self::Told) -> (ResponseHeader, Tagged<Self::Answer>);

    /// Opens a stream on `channel`; [`signed`](crate::signed) puts the access token in.
    fn open(
        channel: Channel,
        asked: Outgoing<Self>,
    ) -> impl Future<Output = Result<Response<Streaming<Self::Told>>, Status>> + Send
    where
        Self: Sized;
}

/// When each was opened, with which access token, and the stream.
type ByUrl<C> = HashMap<String, (Instant, Option<Header>, Arc<Pipe<C>>)>;

/// Streams of one kind, by URL.
pub struct Pipes<C: Calls>(Mutex<ByUrl<C>>);

impl<C: Calls> Default for Pipes<C> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<C: Calls> Pipes<C> {
    /// The stream to `url`, opened on its `channel` where there is none. `None` where the replica knows no streams. For
    /// `hear`, and where to call this, see [`Pipe::open`].
    pub fn to(
        &self,
        url: &str,
        channel: &Channel,
        hear: impl FnOnce() -> Box<dyn Fn(&ResponseHeader) + Send>,
    ) -> Option<Arc<Pipe<C>>> {
        self.or_open(url, || Some(Pipe::open(channel.clone(), hear())))
    }

    /// The stream to `url`, opened by `open` where there is none. `None` also where `open` has none.
    pub(crate) fn or_open(&self, url: &str, open: impl FnOnce() -> Option<Pipe<C>>) -> Option<Arc<Pipe<C>>> {
        let mut pipes = self.0.lock();
        let token = present();
        if let Some((since, opened_with, pipe)) = pipes.get(url) {
            match pipe.standing() {
                Standing::Open if *opened_with == token => return Some(Arc::clone(pipe)),
                Standing::Unserved if since.elapsed() < limits::UNSERVED_FOR => return None,
                Standing::Open | Standing::Unserved | Standing::Ended => {}
            }
        }
        let pipe = Arc::new(open()?);
        pipes.insert(url.to_owned(), (Instant::now(), token, Arc::clone(&pipe)));
        Some(pipe)
    }
}

/// One stream to one replica. After this is dropped it ends with its last answer.
pub struct Pipe<C: Calls>(CallStream<C::Call, Result<C::Answer, Status>>);

/// The calls of a stream on their way: the transport takes a message when it can send one.
pub struct Outgoing<C: Calls>(Batches<C::Call, Result<C::Answer, Status>>);

impl<C: Calls> Pipe<C> {
    /// Opens a stream on `channel`, with the access token of the present task's calls. `hear` is called with the header of each
    /// message of answers. Needs a tokio runtime.
    pub fn open(channel: Channel, hear: Box<dyn Fn(&ResponseHeader) + Send>) -> Self {
        let rules = Rules { calls: limits::CALLS, crowd: limits::CROWD, idle: None };
        Self(CallStream::open(rules, |batches| {
            carrying(present(), async move {
                let messages = C::open(channel, Outgoing(batches)).await?.into_inner();
                Ok(messages.map(move |message| {
                    let (header, answers) = C::told(message?);
                    hear(&header);
                    Ok(answers)
                }))
            })
        }))
    }

    /// Sends the call that `call` makes for a tag, and waits for its answer.
    ///
    /// # Errors
    /// Why the call failed, or how the stream ended.
    pub async fn call(&self, call: impl FnOnce(u64) -> C::Call) -> Result<C::Answer, Status> {
        let answer = self.0.send(|tag| with_size(call(tag)))?;
        match answer.await.map_err(|_| Status::unavailable("the stream ended"))? {
            Ok(answer) => answer,
            // Another attempt mends it.
            Err(Unanswered::Unserved) => Err(Status::unavailable("this replica does not support streams")),
            Err(Unanswered::Unsent(status) | Unanswered::Lost(status)) => Err(status),
        }
    }

    /// How it stands.
    pub fn standing(&self) -> Standing {
        self.0.standing()
    }
}

/// Refuses a call that would end the stream for all.
fn with_size<M: Message>(call: M) -> Result<(M, usize), Status> {
    let size = call.encoded_len();
    if size > limits::CALL_BYTES {
        let message = format!("the call has {size} bytes; at most {} are allowed", limits::CALL_BYTES);
        let mut refused = Status::out_of_range(message);
        refused.set_source(Arc::new(Unsent));
        return Err(refused);
    }
    Ok((call, size))
}

impl<C: Calls> Stream for Outgoing<C> {
    type Item = C::Asked;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<C::Asked>> {
        Pin::new(&mut self.0).poll_next(cx).map(|calls| calls.map(C::asked))
    }
}

/// The status of a call that failed.
pub fn status_of(failure: CallFailure) -> Status {
    Status::with_details(Code::from_i32(failure.code), failure.message, failure.details.into())
}
