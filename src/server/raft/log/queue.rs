//! What the log is asked to do, in order, on its way to the writer thread.
//!
//! openraft's core submits and goes on; the writer takes all that has gathered at once. While one sync runs the next batch
//! fills, so batches grow with the load by themselves, without a timer. The queue also knows since when it waits: the stall
//! guard asks it.
//!
//! What waits is bounded: openraft's core, the only one who appends, waits for room before it hands over more. That cannot
//! deadlock, since the writer makes room by itself, and it is what should happen: a leader whose disk does not follow
//! stops taking on proposals and, past the election timeout, stops leading; a follower stops taking on its leader's. The
//! other requests are few and small, and follow from appends; they are counted and never wait.
//!
//! Invariants
//! * Requests leave in the order in which they came.
//! * `stalled_for` is `None` exactly when no request is queued or being written.
//!
//! Never here: IO, deciding what belongs into one batch beyond its size.

use std::collections::VecDeque;
use std::io;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use tokio::sync::{Notify, oneshot};

use super::chain::EncodedEntries;
use crate::raft::types::{IoFlushed, LogId, Vote};

mod limits {
    /// Bytes that may wait or be written before the next append waits: eight of the writer's batches, more than any disk
    /// syncs before an election, and little beside the tail, which holds the same entries.
    pub(super) const BYTES: usize = 32 << 20;
    /// What a request costs beside its entries.
    pub(super) const REQUEST_BYTES: usize = 256;
}

/// Answered once what was asked is on disk.
pub(super) type Done = oneshot::Sender<Result<(), io::Error>>;

/// One request to the writer.
pub(super) enum Request {
    /// Write entries behind the last ones; `flushed` is called once they are synced.
    Append { entries: EncodedEntries, commands: u64, generation: u64, flushed: IoFlushed },
    /// Write the vote and sync.
    Vote { vote: Vote, done: Done },
    /// Drop what follows this id (the last entry that stays, or the last purged one).
    Truncate(Option<LogId>),
    /// Drop everything up to and including this id.
    Purge(LogId),
    /// Write nothing; sync what came before.
    Sync(Done),
}

impl Request {
    fn size(&self) -> usize {
        match self {
            Request::Append { entries, .. } => entries.size(),
            Request::Vote { .. } | Request::Truncate(_) | Request::Purge(_) | Request::Sync(_) => 0,
        }
    }
}

/// What the writer takes at once.
#[derive(Default)]
pub(super) struct PendingWrites {
    /// In the order in which they came.
    pub(super) requests: Vec<Request>,
    /// The newest commit index that was noted, if one was since the last time.
    pub(super) committed: Option<Option<LogId>>,
}

/// How far the writer has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    /// Requests submitted since the log was opened.
    pub submitted: u64,
    /// Requests finished since then.
    pub done: u64,
}

#[derive(Default)]
pub(super) struct Queue {
    state: Mutex<State>,
    filled: Condvar,
    freed: Notify,
}

struct State {
    requests: VecDeque<Request>,
    /// Noted, and not taken yet.
    committed: Option<Option<LogId>>,
    submitted: u64,
    done: u64,
    /// Of requests that are not finished.
    bytes: usize,
    /// Of those among them that the writer has taken.
    taken_bytes: usize,
    /// The number of the last truncation.
    truncation: u64,
    /// When the last batch was finished, or when work came after none was left.
    since: Instant,
    closed: bool,
    /// A test lets the process "die": nothing leaves the queue any more.
    #[cfg(test)]
    lost: bool,
}

impl Default for State {
    fn default() -> State {
        State {
            requests: VecDeque::new(),
            committed: None,
            submitted: 0,
            done: 0,
            bytes: 0,
            taken_bytes: 0,
            truncation: 0,
            since: Instant::now(),
            closed: false,
            #[cfg(test)]
            lost: false,
        }
    }
}

impl Queue {
    /// Puts `request` at the end.
    pub(super) fn push(&self, request: Request) {
        let mut state = self.state.lock();
        if state.submitted == state.done {
            state.since = Instant::now();
        }
        state.submitted += 1;
        state.bytes += request.size() + limits::REQUEST_BYTES;
        if matches!(request, Request::Truncate(_)) {
            state.truncation = state.submitted;
        }
        state.requests.push_back(request);
        drop(state);
        self.filled.notify_one();
    }

    /// Has the commit index written with whatever is written next. It follows each entry and is not awaited: a write of its
    /// own would wake the writer once more for each.
    pub(super) fn note_committed(&self, committed: Option<LogId>) {
        self.state.lock().committed = Some(committed);
    }

    /// Waits until an append may be put at the end. For one caller at a time.
    pub(super) async fn room(&self) {
        while !self.has_room() {
            // A notice given between the look and here is kept for this wait.
            self.freed.notified().await;
        }
    }

    fn has_room(&self) -> bool {
        let state = self.state.lock();
        state.closed || state.bytes < limits::BYTES
    }

    /// Puts a request at the end and waits for its answer.
    pub(super) async fn ask(&self, request: impl FnOnce(Done) -> Request) -> Result<(), io::Error> {
        let (done, answer) = oneshot::channel();
        self.push(request(done));
        answer.await.map_err(|_| io::Error::other("the log is closing"))?
    }

    /// Waits for work and takes what has gathered, up to `max_requests` and about `max_bytes`; nothing if there is none by
    /// `until`, and `None` once the queue is closed and empty.
    pub(super) fn take(&self, max_requests: usize, max_bytes: usize, until: Option<Instant>) -> Option<PendingWrites> {
        let mut state = self.state.lock();
        #[cfg(test)]
        while state.lost {
            if state.closed {
                return None;
            }
            self.filled.wait(&mut state);
        }
        while state.requests.is_empty() {
            if state.closed {
                let committed = state.committed.take()?;
                return Some(PendingWrites { requests: Vec::new(), committed: Some(committed) });
            }
            let is_late = match until {
                Some(until) => self.filled.wait_until(&mut state, until).timed_out(),
                None => {
                    self.filled.wait(&mut state);
                    false
                }
            };
            #[cfg(test)]
            if state.lost {
                drop(state);
                return self.take(max_requests, max_bytes, until);
            }
            if is_late && state.requests.is_empty() {
                return Some(PendingWrites::default());
            }
        }
        let mut requests = Vec::new();
        let mut bytes = 0;
        while requests.len() < max_requests && bytes < max_bytes {
            let Some(request) = state.requests.pop_front() else { break };
            bytes += request.size();
            requests.push(request);
        }
        state.taken_bytes += bytes + requests.len() * limits::REQUEST_BYTES;
        // Never ahead of the entries that it covers.
        let committed = state.requests.is_empty().then(|| state.committed.take()).flatten();
        Some(PendingWrites { requests, committed })
    }

    /// Notes that the requests taken, which were `count`, are finished.
    pub(super) fn finish(&self, count: usize) {
        let mut state = self.state.lock();
        state.done += count as u64;
        state.bytes -= std::mem::take(&mut state.taken_bytes);
        state.since = Instant::now();
        drop(state);
        self.freed.notify_one();
    }

    /// Lets the writer end after what is queued.
    pub(super) fn close(&self) {
        self.state.lock().closed = true;
        self.filled.notify_all();
        self.freed.notify_one();
    }

    /// What is queued now or later is never written, as if the process had died before the writer came to it.
    #[cfg(test)]
    pub(super) fn lose(&self) {
        self.state.lock().lost = true;
        self.filled.notify_all();
    }

    /// What was queued since [`Queue::lose`] leaves the queue after all.
    #[cfg(test)]
    pub(super) fn find(&self) {
        self.state.lock().lost = false;
        self.filled.notify_all();
    }

    /// Counts of requests.
    pub(super) fn progress(&self) -> Progress {
        let state = self.state.lock();
        Progress { submitted: state.submitted, done: state.done }
    }

    /// Whether a truncation is not finished.
    pub(super) fn truncates(&self) -> bool {
        let state = self.state.lock();
        state.truncation > state.done
    }

    /// For how long requests have been waiting without any being finished; `None` if none waits.
    pub(super) fn stalled_for(&self) -> Option<Duration> {
        let state = self.state.lock();
        (state.submitted > state.done).then(|| state.since.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn takes_all_that_has_gathered_in_order() {
        let queue = Queue::default();
        assert_eq!(queue.stalled_for(), None);
        for index in 0..5 {
            queue.push(Request::Purge(crate::raft::types::log_id(1, index)));
        }
        assert!(queue.stalled_for().is_some());
        let taken = queue.take(3, usize::MAX, None).unwrap().requests;
        let indices: Vec<u64> = taken.iter().map(|r| if let Request::Purge(id) = r { id.index } else { 99 }).collect();
        assert_eq!(indices, [0, 1, 2]);
        queue.finish(3);
        assert_eq!(queue.progress(), Progress { submitted: 5, done: 3 });
        assert!(queue.stalled_for().is_some(), "two are left");
        queue.close();
        assert_eq!(
            queue.take(3, usize::MAX, None).map(|taken| taken.requests.len()),
            Some(2),
            "a closed queue is emptied first"
        );
        queue.finish(2);
        assert!(queue.take(3, usize::MAX, None).is_none());
        assert_eq!(queue.stalled_for(), None);
    }

    #[test]
    fn a_commit_index_waits_for_the_work_before_it_and_is_not_lost() {
        let queue = Queue::default();
        let ids = [1, 2, 3].map(|index| Some(crate::raft::types::log_id(1, index)));
        queue.note_committed(ids[0]);
        assert_eq!(queue.stalled_for(), None, "no caller waits for it");
        queue.note_committed(ids[1]);
        (1..=2).for_each(|index| queue.push(Request::Purge(crate::raft::types::log_id(1, index))));
        for expected in [None, Some(ids[1])] {
            let taken = queue.take(1, usize::MAX, None).unwrap();
            assert_eq!((taken.requests.len(), taken.committed), (1, expected));
            queue.finish(1);
        }
        queue.note_committed(ids[2]);
        queue.close();
        assert_eq!(queue.take(9, usize::MAX, None).unwrap().committed, Some(ids[2]));
        assert!(queue.take(9, usize::MAX, None).is_none());
    }
}
