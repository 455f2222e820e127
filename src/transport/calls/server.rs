//! The server side of multiplexing many calls over one gRPC stream. Replicas use it to serve clients, agents and
//! followers.
//!
//! Calls run as futures within the stream, without their own tasks or timers, and make progress only while the
//! transport polls for responses. A caller that does not read its responses therefore stops being read, and dropping
//! the stream drops its waiting calls.
//!
//! ```text
//!   messages ──start──> calls in flight ──> responses ─┐
//!       ^                     └─> waiting calls ───────┴─> all that are ready, in one message
//!       └─ read while the number of calls in flight is below the limit
//! ```
//!
//! # Invariants
//! * A stream ends on its own only after responding to every call that it has read. Its final status therefore applies
//!   only to later calls.

use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, FuturesUnordered};
use futures_util::{FutureExt as _, Stream, StreamExt as _, stream};
use tonic::Status;

use super::MESSAGE_BYTES;

/// The overhead in bytes of one response within a message, for its field tag and length.
const RESPONSE_OVERHEAD_BYTES: usize = 6;

/// Handles the calls of one stream.
pub trait Handler: Send + 'static {
    /// The number of calls in flight at which the stream stops reading messages.
    const UNDER_WAY_MAX: usize;
    /// An incoming message with a batch of calls, or the error from reading one.
    type Request: Send + 'static;
    /// The response to a single call.
    type Answer: Send + 'static;
    /// An outgoing message with a batch of responses.
    type Response: Send + 'static;
    /// The error that ends a stream early.
    type Failure: Send + 'static;

    /// Starts the calls in `request`. Together, the returned futures must respond to each call exactly once.
    ///
    /// # Errors
    /// An error stops the stream from reading further messages. It is `None` if the caller has disconnected.
    fn start(&mut self, request: Self::Request) -> Result<Counted<Self::Answer>, Option<Self::Failure>>;

    /// Returns the encoded size of `answer` in bytes.
    fn size(answer: &Self::Answer) -> usize;

    /// Builds an outgoing message from `answers`.
    fn response(&self, answers: Vec<Self::Answer>) -> Self::Response;

    /// Converts `failure` to the status with which the stream ends.
    fn status(&self, failure: Self::Failure) -> Status;
}

/// The futures of calls that have been started.
pub type Started<A> = Vec<BoxFuture<'static, CallAnswers<A>>>;

/// The number of calls in a message, and their futures.
pub type Counted<A> = (usize, Started<A>);

/// The outcome of a group of calls that were started together.
pub struct CallAnswers<A> {
    /// The responses of the calls that have completed.
    pub answers: Vec<A>,
    /// The futures of long-waiting calls, such as queued acquires. They do not count toward the limit on calls in
    /// flight, because the stream must keep reading the calls that will unblock them.
    pub waiting: Vec<BoxFuture<'static, A>>,
}

impl<A> CallAnswers<A> {
    /// Wraps the response to a single call.
    pub fn one(answer: A) -> Self {
        Self { answers: vec![answer], waiting: Vec::new() }
    }
}

/// Serves a stream until its caller ends it, the handler refuses a message, or `closing` resolves.
pub fn serve<H: Handler>(
    handler: H,
    requests: impl Stream<Item = H::Request> + Send + 'static,
    closing: impl Future<Output = H::Failure> + Send + 'static,
) -> BoxStream<'static, Result<H::Response, Status>> {
    let open = OpenStream {
        handler,
        requests: Some(requests.boxed()),
        closing: closing.boxed(),
        calls: 0,
        in_flight: FuturesUnordered::new(),
        waiting: FuturesUnordered::new(),
        ready: Vec::new(),
        failure: None,
    };
    stream::unfold(open, |mut open| async move { open.next().await.map(|response| (response, open)) }).boxed()
}

struct OpenStream<H: Handler> {
    handler: H,
    /// The incoming messages, or `None` once the stream has stopped reading.
    requests: Option<BoxStream<'static, H::Request>>,
    closing: BoxFuture<'static, H::Failure>,
    /// The number of calls that are being handled by the futures in `in_flight`.
    calls: usize,
    in_flight: FuturesUnordered<BoxFuture<'static, CallAnswers<H::Answer>>>,
    waiting: FuturesUnordered<BoxFuture<'static, H::Answer>>,
    /// The responses that are ready for the next message.
    ready: Vec<H::Answer>,
    /// The reason why the stream stopped reading, unless the caller ended it.
    failure: Option<H::Failure>,
}

impl<H: Handler> OpenStream<H> {
    /// Returns the next message of responses, or `None` at the end of the stream.
    async fn next(&mut self) -> Option<Result<H::Response, Status>> {
        while self.ready.is_empty() {
            let is_open = self.requests.is_some();
            if !is_open && self.in_flight.is_empty() && self.waiting.is_empty() {
                return self.failure.take().map(|failure| Err(self.handler.status(failure)));
            }
            let read = async { self.requests.as_mut()?.next().await };
            tokio::select! {
                biased;
                Some(ended) = self.in_flight.next() => self.collect_responses(ended),
                Some(answer) = self.waiting.next() => self.ready.push(answer),
                request = read, if is_open && self.calls < H::UNDER_WAY_MAX => self.start(request),
                failure = &mut self.closing, if is_open => (self.requests, self.failure) = (None, Some(failure)),
            }
        }
        let answers = self.take_ready_responses();
        Some(Ok(self.handler.response(answers)))
    }

    fn start(&mut self, request: Option<H::Request>) {
        match request.ok_or(None).and_then(|request| self.handler.start(request)) {
            Ok((calls, started)) => {
                self.calls += calls;
                self.in_flight.extend(started);
            }
            Err(failure) => (self.requests, self.failure) = (None, failure),
        }
    }

    fn collect_responses(&mut self, ended: CallAnswers<H::Answer>) {
        self.calls -= ended.answers.len() + ended.waiting.len();
        self.waiting.extend(ended.waiting);
        if self.ready.is_empty() {
            self.ready = ended.answers;
        } else {
            self.ready.extend(ended.answers);
        }
    }

    /// Takes as many ready responses as fit into one message, but at least one.
    fn take_ready_responses(&mut self) -> Vec<H::Answer> {
        let mut count = 0;
        let mut bytes = 0;
        loop {
            if let Some(answer) = self.ready.get(count) {
                bytes += H::size(answer) + RESPONSE_OVERHEAD_BYTES;
                if bytes > MESSAGE_BYTES && count > 0 {
                    break;
                }
                count += 1;
            } else if let Some(Some(ended)) = self.in_flight.next().now_or_never() {
                self.collect_responses(ended);
            } else if let Some(Some(answer)) = self.waiting.next().now_or_never() {
                self.ready.push(answer);
            } else {
                break;
            }
        }
        let left = self.ready.split_off(count);
        std::mem::replace(&mut self.ready, left)
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::sync::oneshot;

    use super::*;

    /// A test handler whose calls respond with the size that is sent to them. It rejects empty messages.
    struct Sizes;

    impl Handler for Sizes {
        const UNDER_WAY_MAX: usize = 2;
        type Request = Vec<oneshot::Receiver<usize>>;
        type Answer = usize;
        type Response = Vec<usize>;
        type Failure = &'static str;

        fn start(&mut self, calls: Self::Request) -> Result<Counted<usize>, Option<&'static str>> {
            let started = calls.into_iter().map(|call| call.map(|size| CallAnswers::one(size.unwrap())).boxed());
            Some((started.len(), started.collect())).filter(|(calls, _)| *calls > 0).ok_or(Some("empty"))
        }

        fn size(answer: &usize) -> usize {
            *answer
        }

        fn response(&self, answers: Vec<usize>) -> Vec<usize> {
            answers
        }

        fn status(&self, failure: &'static str) -> Status {
            Status::aborted(failure)
        }
    }

    fn answered(size: usize) -> oneshot::Receiver<usize> {
        let (answer, call) = oneshot::channel();
        answer.send(size).unwrap();
        call
    }

    /// Returns the messages that `stream` yields without waiting.
    fn ready_messages(stream: &mut BoxStream<'static, Result<Vec<usize>, Status>>) -> Vec<Result<Vec<usize>, String>> {
        let next = || Some(stream.next().now_or_never()??.map_err(|status| status.message().to_owned()));
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn batches_responses_up_to_the_message_size() {
        let half = MESSAGE_BYTES / 2;
        let large = 2 * MESSAGE_BYTES;
        let calls = [1, half, half, large, 2, 3].map(answered).into();
        let mut stream = serve(Sizes, stream::iter([calls]), pending());
        assert_eq!(ready_messages(&mut stream), [Ok(vec![1, half]), Ok(vec![half]), Ok(vec![large]), Ok(vec![2, 3])]);
    }

    #[test]
    fn stops_reading_while_too_many_calls_are_in_flight() {
        let (first, one) = oneshot::channel();
        let (_second, two) = oneshot::channel();
        let mut stream = serve(Sizes, stream::iter([vec![one, two], vec![answered(3)]]), pending());
        assert_eq!(ready_messages(&mut stream), []);
        first.send(1).unwrap();
        assert_eq!(ready_messages(&mut stream), [Ok(vec![1]), Ok(vec![3])]);
    }

    #[test]
    fn a_stream_ends_after_its_calls_are_answered() {
        for (more, why) in [(vec![vec![], vec![answered(2)]], "empty"), (vec![], "closing")] {
            let (answer, call) = oneshot::channel();
            let requests = stream::iter([vec![call]]).chain(stream::iter(more)).chain(stream::pending());
            let mut stream = serve(Sizes, requests, ready("closing"));
            assert_eq!(ready_messages(&mut stream), []);
            answer.send(1).unwrap();
            assert_eq!(ready_messages(&mut stream), [Ok(vec![1]), Err(why.to_owned())]);
        }
    }
}
