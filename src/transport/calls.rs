//! Many calls over one gRPC stream (multiplexing): the caller's half. Clients and agents use it towards replicas, and followers
//! towards their leader.
//!
//! A gRPC call costs both sides several times as much as a small request in it. So calls go into a queue. Whenever the connection
//! can send, it takes the whole queue as one message, and messages grow with the load. Answers are matched to calls by tag.
//!
//! ```text
//!   call ──tag──> queue ──all that has gathered──> message ──> server
//!     ^                                                          │
//!     └───────── by tag ──────── answers <─── messages <─────────┘
//! ```
//!
//! Invariants
//! * Every call ends once: with its answer, or with the stream.
//! * A call that is [`Unanswered::Unsent`] had no effect, and will have none. One that was sent may have one, whatever ended the
//!   stream.
//!
//! Never here: what a call means; retries.

pub mod server;

use std::collections::{HashMap, VecDeque};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::{Stream, StreamExt as _};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tonic::{Code, Status};

/// Bytes of calls or answers at which a message is full: a quarter of what a replica takes. A larger call goes alone.
pub const MESSAGE_BYTES: usize = 1 << 20;

/// How a stream gathers its calls, and when it ends.
#[derive(Debug, Clone, Copy)]
pub struct Rules {
    /// The most calls in one message.
    pub calls: usize,
    /// With so many calls in flight the sender yields once before it builds a message, so that callers who were woken by the last
    /// answers can add theirs. Else tokio runs the sender right after the first of them, and each call is a message.
    pub crowd: usize,
    /// The stream is closed after this time without a call.
    pub idle: Option<Duration>,
}

/// Why a call has no answer.
#[derive(Debug, Clone)]
pub enum Unanswered {
    /// The server has no such stream. Nothing was done.
    Unserved,
    /// The stream ended, for this reason, before the call was sent.
    Unsent(Status),
    /// The call was sent, and then the stream ended.
    Lost(Status),
}

/// What becomes of a call. Dropping it before the call is sent takes the call back.
pub type Answer<A> = oneshot::Receiver<Result<A, Unanswered>>;

/// The state of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// Calls can be made.
    Open,
    /// It is over.
    Ended,
    /// There never was one: the server has no such stream.
    Unserved,
}

/// A stream of calls `C` with answers `A`. After this is dropped it ends with its last answer.
pub struct CallStream<C, A>(Arc<Mutex<Shared<C, A>>>);

/// The messages to be sent, each a batch of calls.
pub struct Batches<C, A>(Arc<Mutex<Shared<C, A>>>);

struct Shared<C, A> {
    rules: Rules,
    /// Who waits for an answer, by tag.
    callers: HashMap<u64, oneshot::Sender<Result<A, Unanswered>>>,
    /// Calls that are not sent yet, with their tags and sizes.
    queue: VecDeque<(u64, C, usize)>,
    last_tag: u64,
    /// Woken when there is something to send.
    sender: Option<Waker>,
    /// The sender has yielded since the queue was empty.
    yielded: bool,
    /// There will be no more calls.
    closed: bool,
    /// Once it has ended: what a call that was not sent is told.
    ended: Option<Unanswered>,
}

impl<C: Send + 'static, A: Send + 'static> CallStream<C, A> {
    /// A stream that `open` makes: it sends the batches, and yields the answers of each message with their tags. Needs a tokio runtime.
    pub fn open<F, S>(rules: Rules, open: impl FnOnce(Batches<C, A>) -> F) -> Self
    where
        F: Future<Output = Result<S, Status>> + Send + 'static,
        S: Stream<Item = Result<Vec<(u64, A)>, Status>> + Send + Unpin,
    {
        let (callers, queue, last_tag, sender, yielded, closed, ended) = Default::default();
        let shared = Arc::new(Mutex::new(Shared { rules, callers, queue, last_tag, sender, yielded, closed, ended }));
        let opening = open(Batches(Arc::clone(&shared)));
        // Made here: a runtime that ends at once drops the task before it has begun.
        let why = Unanswered::Unsent(Status::unavailable("the runtime that carried the stream was shut down"));
        let mut end = End { shared: Arc::clone(&shared), why };
        tokio::spawn(async move {
            end.why = match opening.await {
                Ok(answers) => Unanswered::Unsent(hand_out(answers, &end.shared, rules.idle).await),
                // Only here: once a stream is open, this code says nothing of what was done on it.
                Err(status) if status.code() == Code::Unimplemented => Unanswered::Unserved,
                Err(status) => Unanswered::Unsent(status),
            };
            drop(end);
        });
        Self(shared)
    }

    /// Queues the call that `call` makes for a tag; with it, its size in bytes.
    ///
    /// # Errors
    /// Those of `call`.
    pub fn send<E>(&self, call: impl FnOnce(u64) -> Result<(C, usize), E>) -> Result<Answer<A>, E> {
        let (caller, answer) = oneshot::channel();
        let mut shared = self.0.lock();
        if let Some(ended) = &shared.ended {
            // Its receiver is in this function.
            let _ = caller.send(Err(ended.clone()));
            return Ok(answer);
        }
        shared.last_tag += 1;
        let tag = shared.last_tag;
        let (call, size) = call(tag)?;
        shared.callers.insert(tag, caller);
        shared.queue.push_back((tag, call, size));
        shared.wake();
        Ok(answer)
    }

    /// Its state.
    pub fn standing(&self) -> Standing {
        match self.0.lock().ended {
            None => Standing::Open,
            Some(Unanswered::Unserved) => Standing::Unserved,
            Some(_) => Standing::Ended,
        }
    }
}

impl<C, A> Drop for CallStream<C, A> {
    fn drop(&mut self) {
        let mut shared = self.0.lock();
        shared.closed = true;
        shared.wake();
    }
}

impl<C, A> Shared<C, A> {
    fn wake(&mut self) {
        if let Some(waker) = self.sender.take() {
            waker.wake();
        }
    }

    /// All calls that have gathered, as far as they fit. Those whose callers have given up are left out: where a server is slow,
    /// their retries would crowd it the more.
    fn next_batch(&mut self) -> Vec<C> {
        let (mut calls, mut bytes) = (Vec::new(), 0);
        while calls.len() < self.rules.calls
            && let Some((tag, call, size)) = self.queue.pop_front()
        {
            if self.callers.get(&tag).is_none_or(oneshot::Sender::is_closed) {
                self.callers.remove(&tag);
            } else if calls.is_empty() || bytes + size <= MESSAGE_BYTES {
                bytes += size;
                calls.push(call);
            } else {
                self.queue.push_front((tag, call, size));
                break;
            }
        }
        calls
    }
}

impl<C, A> Stream for Batches<C, A> {
    type Item = Vec<C>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Vec<C>>> {
        let mut shared = self.0.lock();
        if !shared.yielded && !shared.queue.is_empty() && shared.callers.len() >= shared.rules.crowd {
            shared.yielded = true;
            drop(shared);
            // It has this task woken after all that can run.
            let _ = pin!(tokio::task::yield_now()).poll(cx);
            return Poll::Pending;
        }
        let calls = shared.next_batch();
        if !calls.is_empty() {
            return Poll::Ready(Some(calls));
        }
        shared.yielded = false;
        if shared.closed || shared.ended.is_some() {
            return Poll::Ready(None);
        }
        shared.sender = Some(cx.waker().clone());
        Poll::Pending
    }
}

/// Hands out answers; returns why the stream ended.
async fn hand_out<C, A>(
    mut messages: impl Stream<Item = Result<Vec<(u64, A)>, Status>> + Unpin,
    shared: &Mutex<Shared<C, A>>,
    idle: Option<Duration>,
) -> Status {
    let mut answered = Vec::new();
    loop {
        let message = match idle {
            Some(idle) => tokio::time::timeout(idle, messages.next()).await,
            None => Ok(messages.next().await),
        };
        let mut shared = shared.lock();
        match message {
            Ok(Some(Ok(answers))) => {
                answered.extend(
                    answers.into_iter().filter_map(|(tag, answer)| Some((shared.callers.remove(&tag)?, answer))),
                );
            }
            Ok(Some(Err(status))) => return status,
            Ok(None) => return Status::unavailable("the replica ended the stream"),
            Err(_) if shared.callers.is_empty() => {
                // Under the lock, so that no call is sent on a stream that ends.
                let status = Status::unavailable("nobody needs the stream");
                shared.ended = Some(Unanswered::Unsent(status.clone()));
                return status;
            }
            Err(_) => {}
        }
        drop(shared);
        for (caller, answer) in answered.drain(..) {
            // A caller may have given up.
            let _ = caller.send(Ok(answer));
        }
    }
}

/// Ends a stream when it is dropped, which also happens when the runtime ends that carries it.
struct End<C, A> {
    shared: Arc<Mutex<Shared<C, A>>>,
    /// What calls are told that were not sent.
    why: Unanswered,
}

impl<C, A> Drop for End<C, A> {
    fn drop(&mut self) {
        let (callers, first_unsent) = {
            let mut shared = self.shared.lock();
            shared.ended = Some(self.why.clone());
            shared.wake();
            // Calls are sent in the order of their tags.
            let first_unsent = std::mem::take(&mut shared.queue).front().map_or(u64::MAX, |(tag, ..)| *tag);
            (std::mem::take(&mut shared.callers), first_unsent)
        };
        for (tag, caller) in callers {
            let why = match &self.why {
                Unanswered::Unsent(status) if tag < first_unsent => Unanswered::Lost(status.clone()),
                why => why.clone(),
            };
            // A caller may have given up.
            let _ = caller.send(Err(why));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream::BoxStream;

    use super::*;

    /// A call is its tag and a number, and that number is its answer.
    type Numbers = CallStream<(u64, u64), u64>;
    type Messages = BoxStream<'static, Result<Vec<(u64, u64)>, Status>>;

    const RULES: Rules = Rules { calls: 16, crowd: usize::MAX, idle: None };

    fn send(stream: &Numbers, number: u64, size: usize) -> Answer<u64> {
        stream.send(|tag| Ok::<_, ()>(((tag, number), size))).unwrap()
    }

    /// A server that answers each message, its last call first, and notes how many calls it had.
    fn served(rules: Rules, seen: &Arc<Mutex<Vec<usize>>>) -> Numbers {
        let seen = Arc::clone(seen);
        Numbers::open(rules, |batches| async move {
            Ok(batches.map(move |calls| {
                seen.lock().push(calls.len());
                Ok(calls.into_iter().rev().collect())
            }))
        })
    }

    #[tokio::test]
    async fn calls_share_messages_and_each_gets_its_own_answer() {
        let seen = Arc::default();
        let stream = served(RULES, &seen);
        let mut answers: Vec<_> = (0..20).map(|number| send(&stream, number, 1)).collect();
        // Its caller has given up.
        drop(answers.remove(7));
        for (number, answer) in (0..20).filter(|number| *number != 7).zip(answers) {
            assert_eq!(answer.await.unwrap().unwrap(), number);
        }
        assert_eq!(*seen.lock(), [16, 3]);
    }

    #[tokio::test]
    async fn what_was_not_sent_when_the_stream_broke_had_no_effect() {
        let stream = Numbers::open(RULES, |mut batches| async move {
            assert!(batches.next().await.is_some());
            Err::<Messages, _>(Status::unavailable("broken"))
        });
        let [sent, unsent] = [1, 2].map(|number| send(&stream, number, MESSAGE_BYTES / 3 * 2));
        assert!(matches!(sent.await.unwrap(), Err(Unanswered::Lost(why)) if why.message() == "broken"));
        assert!(matches!(unsent.await.unwrap(), Err(Unanswered::Unsent(_))));
        assert!(matches!(send(&stream, 3, 1).await.unwrap(), Err(Unanswered::Unsent(_))));
    }

    #[tokio::test]
    async fn what_was_sent_on_an_open_stream_is_lost_whatever_ends_it() {
        let stream = Numbers::open(RULES, |batches| async move {
            Ok::<Messages, _>(batches.map(|_| Err(Status::unimplemented("no such call"))).boxed())
        });
        assert!(matches!(send(&stream, 1, 1).await.unwrap(), Err(Unanswered::Lost(_))), "it may have been done");
        assert_eq!(stream.standing(), Standing::Ended, "the server has such streams");
    }

    #[tokio::test]
    async fn a_stream_without_calls_is_closed() {
        let stream = served(Rules { idle: Some(Duration::from_millis(1)), ..RULES }, &Arc::default());
        assert_eq!(send(&stream, 1, 1).await.unwrap().unwrap(), 1);
        let closed = async {
            while stream.standing() == Standing::Open {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), closed).await.expect("it stays open");
        assert!(matches!(send(&stream, 2, 1).await.unwrap(), Err(Unanswered::Unsent(_))));
    }
}
