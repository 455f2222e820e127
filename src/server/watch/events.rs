//! The `WatchEvents` stream. It first sends the current state of the workers if requested, then older events from
//! storage, and then recent events from memory.
//!
//! ```text
//!   [send_initial: workers at one revision] ──> [rows: older events] ──> [ring] <──> wait for an event
//! ```
//!
//! The ring may still hold events whose rows have been trimmed, so `REVISION_COMPACTED` is returned only if neither has
//! them.
//!
//! While an account's unsent bytes exceed its quota, each of its watches sends one small chunk at a time. A watch that
//! is not read then costs a few kilobytes, and the others continue.
//!
//! # Invariants
//! * Revisions never decrease, a revision's events are sent consecutively, and no revision between two sent ones is
//!   skipped. Only the last message of a revision carries a resume token, and no token points beyond `until`.
//! * Whether a watcher receives an event depends only on the event, so a resumed stream shows the same as a live one.
//! * If the next revision is no longer retained, the stream ends with `REVISION_COMPACTED`.
//! * A stream keeps no message after it has returned a chunk, so the quota covers all that it has left unsent.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message as _;
use remuda_registry::account::Scope;
use remuda_registry::selector::Selector;
use remuda_registry::{Event, Revision, row};
use remuda_wire::convert::event::{event_to_proto, pool_of_event};
use remuda_wire::mask::ReadMask;
use remuda_wire::name::Parent;
use remuda_wire::{reasons, v1};
use tokio_util::task::AbortOnDropHandle;

use super::resume;
use super::unsent::UnsentChunks;
use crate::access::{self, About, UNSENT_BYTES_QUOTA};
use crate::failure::Failure;
use crate::hub::{Batch, Interest, NextEvent, RecentEvents, is_in_scope};
use crate::lists::worker_list::WorkerList;
use crate::raft::Rows;
use crate::replica::Replica;
use crate::util::message_budget::{MAX_RESPONSE_BYTES, MessageBudget};

/// Limits for event streams.
mod limits {
    /// The maximum number of revisions whose events are read from the in-memory buffer at a time.
    pub(super) const REVISIONS_PER_BUFFER_READ: usize = 256;
    /// The number of revisions read from storage at a time. Each may have thousands of events.
    pub(super) const REVISIONS_PER_SCAN: usize = 16;
    /// The number of unsent events at which a stream stops reading further revisions.
    pub(super) const MAX_UNSENT_EVENTS: usize = 64;
    /// The maximum number of workers per message when a stream starts by sending their current state.
    pub(super) const INITIAL_WORKERS_PER_MESSAGE: usize = 200;
    /// The size of the events in a message while the account has too many unsent bytes.
    pub(super) const SLOWED_MESSAGE_BYTES: usize = 4 << 10;
    /// The number of workers in a message while the account has too many unsent bytes.
    pub(super) const SLOWED_WORKERS_PER_MESSAGE: usize = 4;
}

/// The filters and options of an event stream.
#[derive(Debug, Clone)]
pub(crate) struct WatchOptions {
    /// The pool or worker to which the stream is restricted.
    pub parent: Parent,
    /// The selector that a worker's labels must match.
    pub selector: Selector,
    /// The first revision to send.
    pub next: Revision,
    /// Whether to start by sending the current state of all matching workers.
    pub initial: bool,
    /// How long the stream may be idle before it sends a message that only reports the revision that it has reached.
    pub progress: Duration,
    /// The last revision to send, or `None` to continue indefinitely.
    pub until: Option<Revision>,
}

/// The stream of events for one watcher.
pub(crate) struct EventStream {
    replica: Arc<Replica>,
    options: WatchOptions,
    /// The pools that the watcher may see.
    scope: Scope,
    /// The subscription that wakes this stream for its next event. It is set while the stream has read all published
    /// revisions.
    idle: Option<NextEvent>,
    initial: Option<(Rows, Vec<u8>)>,
    rows: Option<Rows>,
    ready: VecDeque<v1::WatchEventsResponse>,
    unsent: UnsentChunks,
    /// Whether the account's quota of unsent bytes has ever slowed this stream.
    was_slowed: bool,
    /// The revision that has been read only in part, and the ordinal of its first unread event.
    partly_read: Option<(Revision, u32)>,
    /// The last revision that has been read completely.
    last_read: Revision,
    /// The last revision that has been sent completely.
    sent: Revision,
    last_message: Instant,
    live: bool,
    finished: bool,
}

impl EventStream {
    /// Opens a stream with the given options. It leaves out the pools that the current caller may not access.
    ///
    /// # Errors
    /// Fails if the stored rows cannot be read.
    pub(crate) async fn open(replica: Arc<Replica>, mut options: WatchOptions) -> Result<Self, Failure> {
        let mut initial = None;
        if options.initial {
            let rows = replica.node.rows().await?;
            options.next = Revision(rows.revision().0 + 1);
            initial = Some((rows, Vec::new()));
        }

        let last_read = Revision(options.next.0.saturating_sub(1));
        let rows = None;
        let ready = VecDeque::new();
        let last_message = Instant::now();
        let live = false;
        let finished = false;
        let scope = replica.node.read(|state| access::caller().scope(state));
        Ok(Self {
            replica,
            options,
            scope,
            idle: None,
            initial,
            rows,
            ready,
            unsent: UnsentChunks::new(),
            was_slowed: false,
            partly_read: None,
            last_read,
            sent: last_read,
            last_message,
            live,
            finished,
        })
    }

    /// Returns the next message, or `None` once the stream has ended.
    pub(crate) async fn next(&mut self) -> Option<Result<v1::WatchEventsResponse, Failure>> {
        if self.finished {
            return None;
        }
        let result = self.wait_for_message().await;
        // The account may have been removed or expired since the watch began.
        match result.and_then(|message| access::check(&self.replica.node, About::None).map(|()| message)) {
            Ok(Some(message)) => {
                self.record_sent(&message);
                Some(Ok(message))
            }
            Ok(None) => {
                self.finished = true;
                None
            }
            Err(failure) => {
                self.finished = true;
                Some(Err(failure.with("last_revision", self.sent)))
            }
        }
    }

    /// Like [`Self::next`], but returns all messages that are ready, encoded for gRPC.
    pub(crate) async fn next_chunk(&mut self) -> Option<Result<Bytes, Failure>> {
        Some(self.next().await?.map(|first| {
            let messages: Vec<_> = [first].into_iter().chain(std::mem::take(&mut self.ready)).collect();
            messages.iter().for_each(|message| self.record_sent(message));
            self.unsent.encode(&self.replica.access, &messages)
        }))
    }

    fn record_sent(&mut self, message: &v1::WatchEventsResponse) {
        self.last_message = Instant::now();
        if !message.more {
            self.sent = Revision(message.header.as_ref().map_or(0, |header| header.revision));
        }
    }

    /// If the account has too many unsent bytes, waits until none of them belong to this stream.
    async fn wait_for_quota(&mut self) -> Result<(), Failure> {
        if !self.replica.access.has_too_many_unsent_bytes() {
            return Ok(());
        }
        if !std::mem::replace(&mut self.was_slowed, true) {
            self.replica.metrics.count_limit_refusal(UNSENT_BYTES_QUOTA.to_owned());
        }
        self.replica.closing.run_until_cancelled(self.unsent.wait_until_sent()).await.ok_or_else(Failure::stopping)
    }

    async fn wait_for_message(&mut self) -> Result<Option<v1::WatchEventsResponse>, Failure> {
        if let Some((rows, after)) = self.initial.take() {
            self.wait_for_quota().await?;
            return self.read_initial_workers(rows, after).await.map(Some);
        }

        loop {
            if let Some(message) = self.ready.pop_front() {
                return Ok(Some(message));
            }

            self.wait_for_quota().await?;
            self.replica.check_contact()?;
            if let Some(idle) = self.idle.take() {
                self.advance_to(idle.skipped_through());
            }
            if self.options.until.is_some_and(|until| self.last_read >= until) {
                self.finished = true;
                return Ok(Some(self.progress_message()));
            }
            if self.read_more_events().await? {
                continue;
            }

            // Subscribe before reporting progress, because the client may take a long time to read that message.
            self.idle = self.replica.hub.next_event(&self.interest(), self.last_read);
            let wait = self.options.progress.saturating_sub(self.last_message.elapsed());
            if wait.is_zero() {
                return Ok(Some(self.progress_message()));
            }

            let Some(idle) = &mut self.idle else { continue };
            let mut head = self.replica.hub.follow();
            let until = self.options.until;
            tokio::select! {
                () = idle.wait() => {}
                // The last revision may have no events.
                _ = head.wait_for(|head| Some(*head) >= until), if until.is_some() => {}
                () = self.replica.waiting_calls.pause_until(Instant::now() + wait) => {}
                () = self.replica.closing.cancelled() => return Err(Failure::stopping()),
            }
        }
    }

    fn interest(&self) -> Interest {
        match &self.options.parent {
            Parent::All => Interest::Scope(self.scope.clone()),
            Parent::Pool(pool) => Interest::Pool(pool.clone()),
            Parent::Worker(worker) => Interest::Pool(worker.pool.clone()),
        }
    }

    /// Returns `true` if the queued messages must be sent before more revisions are read.
    fn has_enough_to_send(&self, is_slowed: bool) -> bool {
        let bytes = || self.ready.iter().map(|message| message.encoded_len()).sum::<usize>();
        self.ready.iter().map(|message| message.events.len()).sum::<usize>() >= limits::MAX_UNSENT_EVENTS
            || (is_slowed && bytes() >= limits::SLOWED_MESSAGE_BYTES)
    }

    /// Reads the events after `last_read` from the ring buffer or from storage. Returns `false` if there are no new
    /// revisions.
    async fn read_more_events(&mut self) -> Result<bool, Failure> {
        let next = Revision(self.last_read.0 + 1);
        let (behind, _) = self.replica.hub.behind(next);
        if self.live && behind > self.replica.settings.watch.lag_messages_max {
            let lag = format!("this watcher is reading too slowly and has fallen {behind} revisions behind");
            return Err(Failure::new(reasons::SLOW_CONSUMER, lag));
        }
        match self.replica.hub.since(next, limits::REVISIONS_PER_BUFFER_READ) {
            RecentEvents::Earlier => {
                self.read_from_storage(next).await?;
                Ok(true)
            }
            RecentEvents::Batches { batches, through } => {
                self.rows = None;
                let progress = through > self.last_read;
                self.live = through >= self.replica.hub.head();

                let is_slowed = self.replica.access.has_too_many_unsent_bytes();
                if batches.iter().all(|batch| self.read_batch(batch, is_slowed)) {
                    self.advance_to(through);
                }
                Ok(progress)
            }
        }
    }

    /// Reads events from storage, starting at the revision `next`.
    async fn read_from_storage(&mut self, next: Revision) -> Result<(), Failure> {
        let rows = match self.rows.take() {
            Some(rows) if rows.revision() >= next => rows,
            Some(_) | None => self.replica.node.rows().await?,
        };
        let until = row::events_key(Revision(rows.revision().0 + 1));
        let scanned = rows.clone();
        let scan = async move { scanned.scan(row::events_key(next), until, limits::REVISIONS_PER_SCAN).await };
        let found = read_in_turn(&self.replica, scan).await?.map_err(Failure::unreadable)?;

        // Check for trimming after the scan. The state is at least as new as the rows, so it covers anything that they
        // lack.
        let trimmed = self.replica.node.read(|state| state.events_trimmed());
        if next <= trimmed {
            let kept = trimmed.0 + 1;
            let failure = Failure::new(
                reasons::REVISION_COMPACTED,
                format!("events before revision {kept} are no longer retained"),
            );
            return Err(failure.with("compact_revision", kept));
        }

        let is_slowed = self.replica.access.has_too_many_unsent_bytes();
        let mut has_room = true;
        for (key, value) in &found {
            let revision = row::events_revision(key)
                .ok_or_else(|| Failure::unreadable("the key of an event row has no revision"))?;
            let events = row::decode_events(value).map_err(Failure::unreadable)?;
            has_room = self.read_batch(&Batch { revision, events: events.into() }, is_slowed);
            if !has_room {
                break;
            }
        }
        if found.len() < limits::REVISIONS_PER_SCAN && has_room {
            self.advance_to(rows.revision());
        }
        self.rows = Some(rows);
        Ok(())
    }

    /// Records that all events up to `revision` have been read. The position is capped at the last revision that the
    /// client asked for, so that a client that resumes from the final token misses no events.
    fn advance_to(&mut self, revision: Revision) {
        let wanted = self.options.until.map_or(revision, |until| until.min(revision));
        self.last_read = self.last_read.max(wanted);
    }

    /// Queues a message with as many of the unread events in `batch` as fit, leaving out those that do not match this
    /// watcher's filters. Returns `false` if the queued messages must be sent before more is read.
    fn read_batch(&mut self, batch: &Batch, is_slowed: bool) -> bool {
        if self.options.until.is_some_and(|until| batch.revision > until) {
            self.advance_to(batch.revision);
            return true;
        }

        let first = self.partly_read.take_if(|(revision, _)| *revision == batch.revision).map_or(0, |(_, at)| at);
        let numbered = (0_u32..).zip(batch.events.iter()).skip(first as usize);
        let fits = numbered.filter(|(_, event)| self.options.includes(event) && is_in_scope(&self.scope, event));
        let events = fits.map(|(ordinal, event)| event_to_proto(batch.revision, ordinal, event));
        let bytes_max = if is_slowed { limits::SLOWED_MESSAGE_BYTES } else { MAX_RESPONSE_BYTES };
        let (events, rest) = take_by_size(events, bytes_max);

        if let Some(ordinal) = rest {
            self.partly_read = Some((batch.revision, ordinal));
            self.advance_to(Revision(batch.revision.0 - 1));
            let (message, resume_token) = (self.message(batch.revision), String::new());
            self.ready.push_back(v1::WatchEventsResponse { events, more: true, resume_token, ..message });
            return false;
        }

        self.advance_to(batch.revision);
        if events.is_empty() {
            return true;
        }
        self.ready.push_back(v1::WatchEventsResponse { events, ..self.message(batch.revision) });
        !self.has_enough_to_send(is_slowed)
    }

    async fn read_initial_workers(&mut self, rows: Rows, after: Vec<u8>) -> Result<v1::WatchEventsResponse, Failure> {
        let WatchOptions { parent, selector, .. } = self.options.clone();
        let node = self.replica.node.clone();
        let access = Arc::clone(&self.replica.access);
        let listed = rows.clone();
        let page = async move {
            let mask = ReadMask::default();
            let list = WorkerList { node: &node, parent: &parent, selector: &selector, states: &[], mask: &mask };
            let is_slowed = access.has_too_many_unsent_bytes();
            let size = if is_slowed { limits::SLOWED_WORKERS_PER_MESSAGE } else { limits::INITIAL_WORKERS_PER_MESSAGE };
            list.page(&listed, after, size).await
        };
        let (initial, last) = read_in_turn(&self.replica, page).await??;

        let revision = rows.revision();
        let message = self.message(revision);
        match last {
            Some(last) => self.initial = Some((rows, last)),
            None => {
                let bookmark = v1::WatchEventsResponse { bookmark: true, ..message.clone() };
                self.ready.push_back(bookmark);
            }
        }
        // Initial pages carry no resume token, so a stream that breaks before the bookmark must start over.
        Ok(v1::WatchEventsResponse { initial, resume_token: String::new(), ..message })
    }

    fn progress_message(&self) -> v1::WatchEventsResponse {
        v1::WatchEventsResponse { bookmark: true, ..self.message(self.last_read) }
    }

    fn message(&self, revision: Revision) -> v1::WatchEventsResponse {
        let header = self.replica.header(revision, false);
        let resume_token = resume::token(&header.cluster_id, revision);
        v1::WatchEventsResponse { header: Some(header), resume_token, ..Default::default() }
    }
}

/// Runs `read` once the caller's account is below its limit on concurrent expensive reads. The read gets its own task
/// so that it finishes even if the client stops consuming the stream. Otherwise it would keep its permit and block the
/// account's other reads.
async fn read_in_turn<T: Send + 'static>(
    replica: &Replica,
    read: impl Future<Output = T> + Send + 'static,
) -> Result<T, Failure> {
    let access = Arc::clone(&replica.access);
    let task = tokio::spawn(access::serving(access::caller(), async move {
        let _turn = access.read_turn().await;
        remuda_daemon::catch_panic::CatchPanic::new(read).await
    }));

    let result = AbortOnDropHandle::new(task).await.map_err(|_| Failure::stopping())?;
    result.map_err(|panic| Failure::new(reasons::INTERNAL, panic.to_string()))
}

impl WatchOptions {
    fn includes(&self, event: &Event) -> bool {
        is_below(&self.parent, event) && (self.selector.requirements.is_empty() || event.fits(&self.selector))
    }
}

/// Returns `true` if `event` concerns `parent` or a resource within it.
pub(crate) fn is_below(parent: &Parent, event: &Event) -> bool {
    match parent {
        Parent::All => true,
        Parent::Pool(pool) => pool_of_event(&event.fact) == Some(pool),
        Parent::Worker(worker) => event.fact.worker() == Some(worker),
    }
}

/// Returns the first of `events` that fit into `bytes_max` bytes, but at least one. If any remain, also returns the
/// ordinal of the next.
fn take_by_size(events: impl Iterator<Item = v1::Event>, bytes_max: usize) -> (Vec<v1::Event>, Option<u32>) {
    let mut room = MessageBudget::with_capacity(bytes_max);
    let mut taken = Vec::new();
    for event in events {
        if !room.try_reserve(&event) {
            return (taken, Some(event.ordinal));
        }
        taken.push(event);
    }
    (taken, None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_revision_is_split_and_complete() {
        let event = |ordinal| v1::Event { ordinal, kind: "x".repeat(100), ..Default::default() };
        let lengths = |count, most| {
            let mut parts = Vec::new();
            let mut next = (count > 0).then_some(0);
            while let Some(first) = next {
                let (part, rest) = take_by_size((first..count).map(event), most);
                parts.push(part);
                next = rest;
            }
            let order: Vec<_> = parts.iter().flatten().map(|event| event.ordinal).collect();
            assert_eq!(order, (0..count).collect::<Vec<_>>(), "all events must be present and in order");
            parts.iter().map(Vec::len).collect::<Vec<_>>()
        };
        assert_eq!(lengths(0, 1_000), Vec::<usize>::new());
        assert_eq!(lengths(5, 1_000), [5]);
        assert_eq!(lengths(12, 550), [5, 5, 2], "the first event takes 108 bytes, the others 110");
        assert_eq!(lengths(2, 10), [1, 1], "a single event is never split");
    }
}
