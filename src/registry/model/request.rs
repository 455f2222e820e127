//! The rows that deduplicate retried requests: one small row per stored response, and one per client library instance.
//!
//! # Invariants
//!
//! * An outcome is deleted according to its own `lives_until`, never together with the lease or return that it refers
//!   to.
//! * An outcome outlives its `not_after` time while its waiter exists or its grant has not been renewed.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::id::{Identity, PoolId, Revision, Token, WaiterId, WorkerId};
use crate::model::worker::StateKind;
use crate::outcome::PriorState;
use crate::refusal::{Refusal, RefusalCode};
use crate::time::LogTime;

/// The stored response to a request, from which retries are answered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutcomeRow {
    /// The hash of the request's contents, or `None` if it was cancelled before it arrived.
    pub identity: Option<Identity>,
    /// The end of the request's retry window. If the request was cancelled before it arrived, this is the time that the
    /// cancellation gave.
    pub not_after: LogTime,
    /// The time until which retries are answered from this row.
    pub lives_until: LogTime,
    /// The stored form of the response.
    pub record: Record,
    /// The position of the log entry that produced the response.
    pub revision: Revision,
}

/// The compact form in which the response to a request is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Record {
    /// The acquire request is waiting.
    Waiting {
        /// The ID of the acquire request in the pool's queue.
        waiter: WaiterId,
    },
    /// The acquire request was granted a worker. Its lease may have ended since.
    Granted {
        /// The granted worker.
        worker: WorkerId,
        /// The epoch (fencing token) of the lease.
        epoch: Token,
    },
    /// The acquire request was cancelled.
    Cancelled,
    /// The acquire request was dropped from the queue, because no replica confirmed that its client was still
    /// connected.
    Dropped,
    /// The acquire request reached its maximum wait time without getting a worker.
    Expired,
    /// The queued request's pool was deleted.
    PoolGone {
        /// The deleted pool.
        pool: PoolId,
    },
    /// The worker was given back, and its cleaning began.
    Returned {
        /// The returned worker.
        worker: WorkerId,
        /// The ID of the return, which tracks the cleaning of the worker for reuse.
        return_id: Token,
    },
    /// A pool was created or updated.
    PoolSaved {
        /// The saved pool.
        pool: PoolId,
        /// The pool's resulting version number (etag).
        generation: u64,
    },
    /// The pool was deleted.
    PoolDeleted {
        /// The deleted pool.
        pool: PoolId,
    },
    /// An operator action was accepted.
    Operated {
        /// The affected worker.
        worker: WorkerId,
        /// The worker's resulting version number (etag).
        generation: u64,
        /// The worker's state after the action.
        state: StateKind,
    },
    /// The job key was unblocked.
    JobKeyUnblocked {
        /// The pool in which the key was blocked.
        pool: PoolId,
        /// The unblocked job key.
        key: Arc<str>,
    },
    /// The probe was resumed.
    ProbeResumed {
        /// The pool that has the probe.
        pool: PoolId,
        /// The name of the probe.
        probe: Arc<str>,
    },
    /// The queued request was refused when its turn came. Its job key (the label that groups related jobs) had been
    /// blocked, because jobs with that key left workers dirty.
    JobKeyBlocked {
        /// The refusal to return to a retry.
        refusal: Box<Refusal>,
    },
    /// An acquire request was cancelled by this request.
    Cancellation {
        /// The state that the acquire request was in when it was cancelled.
        was: PriorState,
    },
    /// The request was refused.
    Refused {
        /// The code of the refusal.
        code: RefusalCode,
        /// The full refusal, which is stored only if it is small and tells the caller the current state of the lease,
        /// worker or etag.
        refusal: Option<Box<Refusal>>,
    },
    /// The acquire request was granted several workers. Their leases may have ended since.
    GrantedAll {
        /// The granted workers, each with the epoch of its lease.
        leases: Vec<(WorkerId, Token)>,
    },
    /// An uncordon or a resume removed obligations.
    Revoked {
        /// The affected worker.
        worker: WorkerId,
        /// The worker's resulting version number (etag).
        generation: u64,
        /// The worker's state after the action.
        state: StateKind,
        /// The obligations that the action removed.
        removed: Vec<crate::model::worker::Obligation>,
    },
}

/// The deduplication state of one client library instance.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ClientRow {
    /// The sequence number below which the client has acknowledged all responses. Such requests are refused.
    pub answered_below: u64,
    /// The time until which the row is kept. No earlier request of the client can be accepted after that.
    pub lives_until: LogTime,
    /// The number of stored responses recorded for the client.
    pub rows: u64,
}

impl ClientRow {
    /// Extends the lifetime of this client record to at least `until`, the expiry time of one of the client's stored
    /// responses. Does nothing if `until` is `LogTime::MAX`, which means that the response has no expiry time.
    pub(crate) fn extend_expiry(&mut self, until: LogTime) {
        if until < LogTime::MAX {
            self.lives_until = self.lives_until.max(until);
        }
    }
}
