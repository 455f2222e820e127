//! Request ids, which make every write safe to retry.
//!
//! An id has the form `<client id>/<sequence number>`. The cluster stores the response for each id until the client
//! acknowledges it through `answered_below`, which is the lowest sequence number still open. A [`RequestTicket`] keeps
//! its number open until it is dropped.
//!
//! The cluster stores a limited number of responses per client, so the client does not open a number that is too far
//! above the lowest open one. A request that may wait for a long time gets an id outside the sequence instead, and its
//! response expires on its own.
//!
//! # Invariants
//! * A call's `answered_below` never exceeds the sequence number of a live ticket.
//! * The range from the lowest open sequence number to the highest is smaller than the number of responses that the
//!   cluster stores per client.
//! * A ticket's `not_after` never changes, because it is part of the request's identity.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use remuda_wire::v1::RequestOptions;
use tokio::sync::Notify;

use crate::clock::saturating_millis;

/// Limits for request ids.
pub(crate) mod limits {
    use std::time::Duration;

    /// How long after its creation a request may still be executed. This is much longer than a call is retried, and
    /// much shorter than the ten minutes that the cluster allows.
    pub(crate) const REQUEST_LIFETIME: Duration = Duration::from_secs(60);
    /// The maximum difference between the sequence numbers of the oldest unfinished request and a new one. It is below
    /// the 4,096 responses per client that the cluster stores for retries.
    pub(crate) const MAX_SEQUENCE_SPAN: u64 = 4_000;
    /// The length of the random client id that begins each request id. With a `/` and 19 digits, it fits the 36
    /// characters that a request id may have.
    pub(crate) const CLIENT_ID_CHARS: usize = 16;
}

/// Allocates the request ids of one client.
#[derive(Debug)]
pub(crate) struct RequestIdAllocator {
    client_id: String,
    open: Mutex<SequenceState>,
    /// Wakes requests that are waiting for a sequence number because older requests are still unfinished. It is
    /// notified once for each number that becomes available.
    closed: Notify,
}

#[derive(Debug)]
struct SequenceState {
    next: u64,
    open: BTreeSet<u64>,
    /// Whether any request has had to wait for the oldest unfinished request to end before getting a sequence number.
    has_waiters: bool,
    /// The number of request ids that have been allocated to long-waiting requests, which do not use sequence numbers.
    separate: u64,
}

impl SequenceState {
    fn lowest_unfinished_sequence(&self) -> u64 {
        self.open.first().copied().unwrap_or(self.next)
    }

    /// Allocates the next sequence number and marks it as unfinished. Returns `None` if it would be too far ahead of
    /// the oldest unfinished request.
    fn allocate_sequence_number(&mut self) -> Option<u64> {
        let sequence = self.next;
        if sequence - self.lowest_unfinished_sequence() >= limits::MAX_SEQUENCE_SPAN {
            self.has_waiters = true;
            return None;
        }
        self.next += 1;
        self.open.insert(sequence);
        Some(sequence)
    }
}

impl RequestIdAllocator {
    /// Creates an allocator with a new random client id.
    pub(crate) fn new() -> Arc<Self> {
        let mut client_id = uuid::Uuid::new_v4().simple().to_string();
        client_id.truncate(limits::CLIENT_ID_CHARS);
        let open = SequenceState { next: 1, open: BTreeSet::new(), has_waiters: false, separate: 0 };
        Arc::new(Self { client_id, open: Mutex::new(open), closed: Notify::new() })
    }

    /// Allocates a request id with the next sequence number. `now_ms` is the time on the cluster's clock, and the
    /// request expires `lifetime` later. Waits if the oldest unfinished request is too far behind.
    pub(crate) async fn allocate_request_ticket(self: &Arc<Self>, now_ms: u64, lifetime: Duration) -> RequestTicket {
        let sequence = loop {
            let begun = self.open.lock().allocate_sequence_number();
            match begun {
                Some(sequence) => break sequence,
                // `Notify` stores a permit, so a number that closes after the check above is not missed.
                None => self.closed.notified().await,
            }
        };
        self.new_ticket(RequestNumber::Sequenced(sequence), now_ms, lifetime)
    }

    /// Allocates a request id without a sequence number, for a request that may wait for a long time and would hold up
    /// later ones. `now_ms` is the time on the cluster's clock, and the request expires `lifetime` later.
    pub(crate) fn allocate_unsequenced_ticket(self: &Arc<Self>, now_ms: u64, lifetime: Duration) -> RequestTicket {
        let number = {
            let mut open = self.open.lock();
            open.separate += 1;
            open.separate
        };
        self.new_ticket(RequestNumber::Separate(number), now_ms, lifetime)
    }

    fn new_ticket(self: &Arc<Self>, id_number: RequestNumber, now_ms: u64, lifetime: Duration) -> RequestTicket {
        RequestTicket {
            requests: Arc::clone(self),
            id_number,
            not_after_ms: now_ms.saturating_add(saturating_millis(lifetime)),
        }
    }

    fn finish_sequence_number(&self, sequence: u64) {
        let (room, has_waiters) = {
            let mut open = self.open.lock();
            let before = open.lowest_unfinished_sequence();
            open.open.remove(&sequence);
            (open.lowest_unfinished_sequence() - before, open.has_waiters)
        };
        if has_waiters {
            // Wake only as many waiters as there is room for. The others would just have to wait again.
            (0..room).for_each(|_| self.closed.notify_one());
        }
    }
}

/// The request id of one write. It lives from before the first attempt until the write is answered or abandoned.
#[derive(Debug)]
pub(crate) struct RequestTicket {
    requests: Arc<RequestIdAllocator>,
    id_number: RequestNumber,
    not_after_ms: u64,
}

/// The numeric part of a request id.
#[derive(Debug, Clone, Copy)]
enum RequestNumber {
    /// A sequence number. The client acknowledges the responses to these requests in order, so that the cluster can
    /// discard them.
    Sequenced(u64),
    /// A number from a separate counter, for a request that may wait for so long that it would hold up the
    /// acknowledgement of later requests.
    Separate(u64),
}

impl RequestTicket {
    /// Returns the request id as it is sent to the cluster.
    pub(crate) fn request_id(&self) -> String {
        match self.id_number {
            RequestNumber::Sequenced(sequence) => format!("{}/{sequence}", self.requests.client_id),
            // An id without a `/` is not part of the sequence.
            RequestNumber::Separate(number) => format!("{}-{number}", self.requests.client_id),
        }
    }

    /// Returns the time after which the cluster rejects the request, in milliseconds on the cluster's clock.
    pub(crate) fn not_after_ms(&self) -> u64 {
        self.not_after_ms
    }

    /// Returns the request options to send with the given attempt. Attempts are numbered from 1.
    pub(crate) fn options(&self, attempt: u32) -> RequestOptions {
        assert!(attempt > 0, "attempts are counted from 1; zero would count as a retry");
        RequestOptions {
            request_id: self.request_id(),
            not_after_ms: self.not_after_ms,
            attempt,
            answered_below: match self.id_number {
                RequestNumber::Sequenced(_) => self.requests.open.lock().lowest_unfinished_sequence(),
                RequestNumber::Separate(_) => 0,
            },
        }
    }
}

impl Drop for RequestTicket {
    fn drop(&mut self) {
        if let RequestNumber::Sequenced(sequence) = self.id_number {
            self.requests.finish_sequence_number(sequence);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn ids_are_short_enough_and_grow_by_one() {
        let requests = RequestIdAllocator::new();
        let a = requests.allocate_request_ticket(5, limits::REQUEST_LIFETIME).await;
        let b = requests.allocate_request_ticket(5, limits::REQUEST_LIFETIME).await;
        let sequence = |t: &RequestTicket| t.request_id().split_once('/').map(|(_, s)| s.to_owned());
        assert_eq!((sequence(&a).as_deref(), sequence(&b).as_deref()), (Some("1"), Some("2")));
        assert_eq!(a.not_after_ms(), 60_005);
        for id_number in
            [RequestNumber::Sequenced(9_999_999_999_999_999_999), RequestNumber::Separate(9_999_999_999_999_999_999)]
        {
            let longest = RequestTicket { requests: RequestIdAllocator::new(), id_number, not_after_ms: 0 };
            assert!(longest.request_id().len() <= 36, "{}", longest.request_id());
        }
    }

    #[tokio::test]
    async fn a_retry_repeats_id_and_not_after() {
        let requests = RequestIdAllocator::new();
        for ticket in [
            requests.allocate_request_ticket(7, limits::REQUEST_LIFETIME).await,
            requests.allocate_unsequenced_ticket(7, limits::REQUEST_LIFETIME),
        ] {
            let first = ticket.options(1);
            let second = ticket.options(2);
            assert_eq!((&first.request_id, first.not_after_ms), (&second.request_id, second.not_after_ms));
            assert_eq!((first.attempt, second.attempt), (1, 2));
        }
    }

    #[tokio::test]
    async fn answered_below_tracks_the_oldest_sequenced_request_only() {
        let requests = RequestIdAllocator::new();
        let separate = requests.allocate_unsequenced_ticket(0, limits::REQUEST_LIFETIME);
        let a = requests.allocate_request_ticket(0, limits::REQUEST_LIFETIME).await;
        let b = requests.allocate_request_ticket(0, limits::REQUEST_LIFETIME).await;
        assert_eq!((separate.options(1).answered_below, b.options(1).answered_below), (0, 1));
        drop(a);
        assert_eq!(b.options(2).answered_below, 2);
        drop(b);
        let c = requests.allocate_request_ticket(0, limits::REQUEST_LIFETIME).await;
        assert_eq!(c.options(1).answered_below, 3);
    }

    #[tokio::test]
    async fn request_waits_when_the_sequence_span_is_full() {
        let requests = RequestIdAllocator::new();
        let oldest = requests.allocate_request_ticket(0, limits::REQUEST_LIFETIME).await;
        for _ in 1..limits::MAX_SEQUENCE_SPAN {
            requests.allocate_request_ticket(0, limits::REQUEST_LIFETIME).await;
        }
        let next = {
            let requests = Arc::clone(&requests);
            tokio::spawn(
                async move { requests.allocate_request_ticket(0, limits::REQUEST_LIFETIME).await.request_id() },
            )
        };
        // Both tasks run on this thread, so the other task is already waiting once the flag is set.
        while !requests.open.lock().has_waiters {
            tokio::task::yield_now().await;
        }
        assert!(!next.is_finished(), "the request must wait, to limit the responses that the cluster stores");
        drop(oldest);
        let expected = format!("{}/{}", requests.client_id, limits::MAX_SEQUENCE_SPAN + 1);
        assert_eq!(next.await.unwrap(), expected);
    }
}
