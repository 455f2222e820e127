//! The rows that deduplicate requests: one small row per recorded outcome, and one per client library instance.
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

/// The recorded outcome of a request, from which retries are answered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutcomeRow {
    /// The hash of the request's contents, or `None` if it was cancelled before it arrived.
    pub identity: Option<Identity>,
    /// The request's `not_after` time. If it was cancelled before it arrived, this is the time that the cancellation
    /// gave.
    pub not_after: LogTime,
    /// The time until which retries are answered from this row.
    pub lives_until: LogTime,
    /// The stored form of the response.
    pub record: Record,
    /// The revision of the response.
    pub revision: Revision,
}

/// The compact form in which the response to a request is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Record {
    /// The acquire is waiting.
    Waiting {
        /// The acquire's waiter.
        waiter: WaiterId,
    },
    /// The acquire was granted a worker. Its lease may have ended since.
    Granted {
        /// The granted worker.
        worker: WorkerId,
        /// The epoch of the lease.
        epoch: Token,
    },
    /// The acquire was cancelled.
    Cancelled,
    /// No replica confirmed that the waiter's client was connected.
    Dropped,
    /// The waiter reached its maximum wait time.
    Expired,
    /// The waiter's pool was deleted.
    PoolGone {
        /// The deleted pool.
        pool: PoolId,
    },
    /// A worker's return began.
    Returned {
        /// The returned worker.
        worker: WorkerId,
        /// The ID of the return.
        return_id: Token,
    },
    /// A pool was created or updated.
    PoolSaved {
        /// The saved pool.
        pool: PoolId,
        /// The pool's resulting generation.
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
        /// The worker's resulting generation.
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
    /// The waiter's job key was blocked when its turn came.
    JobKeyBlocked {
        /// The refusal to return to a retry.
        refusal: Box<Refusal>,
    },
    /// An acquire was cancelled by this request.
    Cancellation {
        /// The state that the acquire was in when it was cancelled.
        was: PriorState,
    },
    /// The request was refused.
    Refused {
        /// The code of the refusal.
        code: RefusalCode,
        /// The full refusal, if it is small and tells the caller what superseded it.
        refusal: Option<Box<Refusal>>,
    },
    /// The acquire was granted several workers. Their leases may have ended since.
    GrantedAll {
        /// The granted workers, each with the epoch of its lease.
        leases: Vec<(WorkerId, Token)>,
    },
}

/// The deduplication state of one client library instance.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ClientRow {
    /// The sequence number below which the client has acknowledged all responses. Such requests are refused.
    pub answered_below: u64,
    /// The time until which the row is kept. No earlier request of the client can be accepted after that.
    pub lives_until: LogTime,
    /// The number of outcomes recorded for the client.
    pub rows: u64,
}

impl ClientRow {
    /// Extends the row's life to cover an outcome that expires at `until`, unless that outcome has no expiry time.
    pub(crate) fn extend_expiry(&mut self, until: LogTime) {
        if until < LogTime::MAX {
            self.lives_until = self.lives_until.max(until);
        }
    }
}
