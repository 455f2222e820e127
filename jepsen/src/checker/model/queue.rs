//! Models a pool's queue of waiting acquires, ordered by priority and arrival time.
//!
//! Each priority level counts as having waited 30 seconds longer, so low-priority acquires cannot starve.

use crate::checker::interned_history::Wants;
use crate::checker::interner::Id;
use crate::plan::pools::PRIORITY_MAX;

/// The head start that each priority level gives, in milliseconds of log time.
const PRIORITY_HEAD_START_MS: u64 = 30_000;

/// An acquire that is waiting for a worker.
#[derive(Debug)]
struct Waiting {
    job: Id,
    /// The zone and priority that the acquire asked for, or `None` if its requirements are unknown.
    wants: Option<Wants>,
    /// The position in the queue. Lower ranks go first, and ties are broken by arrival.
    rank: u64,
}

/// The waiting acquires of one pool.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    waiting: Vec<Waiting>,
    /// The job that was just granted a worker while others waited, until the event that ends its wait.
    open: Option<Id>,
    /// The number of waiters granted a worker in the current revision.
    pub(crate) granted: u32,
}

impl Queue {
    /// Adds an acquire that starts waiting at the log time `now`.
    pub(crate) fn push(&mut self, job: Id, wants: Option<Wants>, now: u64) {
        let priority = wants.unwrap_or_default().priority.min(PRIORITY_MAX);
        let rank = now + u64::from(PRIORITY_MAX - priority) * PRIORITY_HEAD_START_MS;
        self.waiting.push(Waiting { job, wants, rank });
    }

    /// Returns the first waiting job whose zone satisfies `fits`.
    pub(crate) fn first(&self, fits: impl Fn(Option<usize>) -> bool) -> Option<Id> {
        let candidates = self.waiting.iter().filter(|waiting| waiting.wants.is_some_and(|wants| fits(wants.zone)));
        candidates.min_by_key(|waiting| waiting.rank).map(|waiting| waiting.job)
    }

    /// Returns `true` if `job` is waiting.
    pub(crate) fn has(&self, job: Id) -> bool {
        self.waiting.iter().any(|waiting| waiting.job == job)
    }

    /// Records that `job` was granted a worker while acquires were waiting.
    pub(crate) fn open_grant(&mut self, job: Id) {
        self.open = Some(job);
    }

    /// Removes a job from the queue. Returns `true` if it was waiting.
    pub(crate) fn end(&mut self, job: Id) -> bool {
        if self.open == Some(job) {
            self.open = None;
            self.granted += 1;
        }
        let index = self.waiting.iter().position(|waiting| waiting.job == job);
        index.map(|index| self.waiting.remove(index)).is_some()
    }

    /// Takes the job that was granted a worker without having been a waiter, which means that it jumped the queue.
    pub(crate) fn take_unmatched_grant(&mut self) -> Option<Id> {
        self.open.take()
    }
}
