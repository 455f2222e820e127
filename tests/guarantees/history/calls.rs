//! Calls and their responses, as the caller saw them.
//!
//! Each attempt of a request is a separate op. Attempts belong to the same request if they share a request id or a
//! fencing token. These types import nothing from the product.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::Condition;

/// The request that a caller sent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Call {
    /// A request to lease a worker for a job.
    Acquire {
        /// The pool to lease from.
        pool: String,
        /// The job's id, which no other request uses.
        job: String,
        /// How long the request may wait for a free worker, in milliseconds.
        wait_ms: u64,
        /// Whether the request has no selector, so that any worker in the pool would do.
        any: bool,
    },
    /// A request to cancel an acquire.
    Cancel {
        /// The request id of the acquire to cancel.
        acquire: String,
    },
    /// A request to renew a lease.
    Renew {
        /// The leased worker.
        worker: String,
        /// The epoch of the lease.
        epoch: u64,
    },
    /// A request to return a worker.
    Return {
        /// The leased worker.
        worker: String,
        /// The job that holds the lease.
        job: String,
        /// The epoch of the lease.
        epoch: u64,
        /// Whether the holder declared the worker broken or not reusable.
        #[serde(default)]
        declared: bool,
    },
    /// An agent's request to open a session.
    Open {
        /// The id of the agent.
        agent: String,
        /// The agent's incarnation number.
        incarnation: u64,
    },
    /// An agent's report of a cleaning run.
    Report {
        /// The worker that was cleaned.
        worker: String,
        /// The token of the cleaning run.
        run: u64,
        /// The session under which the agent sends the report.
        session: u64,
        /// Whether the agent found the worker clean and healthy.
        clean: bool,
        /// Whether the job declared, through a file in its directory, that the worker is broken or not reusable.
        #[serde(default)]
        declared: bool,
    },
    /// An operator action on a worker.
    Operate {
        /// The worker to act on.
        worker: String,
        /// The name of the action, such as `cordon`.
        verb: String,
    },
    /// A request to read a worker's state.
    Read {
        /// The worker to read.
        worker: String,
        /// Whether the caller accepts a stale response.
        stale: bool,
    },
}

/// The result of a successful call, according to its response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Effect {
    /// The call succeeded and has no further result.
    Done,
    /// A lease was granted.
    Granted {
        /// The leased worker.
        worker: String,
        /// The epoch of the new lease.
        epoch: u64,
    },
    /// A return was started.
    Returned {
        /// The token that identifies the return.
        return_id: u64,
    },
    /// A session was opened.
    Opened {
        /// The id of the new session.
        session: u64,
    },
    /// The registry evaluated a cleaning report.
    Judged {
        /// Whether the worker was accepted as clean and healthy.
        accepted: bool,
    },
    /// A worker's state was read.
    Seen {
        /// The state of the worker.
        state: Condition,
        /// The worker's newest epoch or run token.
        token: u64,
    },
    /// The requested worker did not exist.
    Missing,
}

/// The outcome of a call, as its caller saw it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// The call succeeded.
    Ok {
        /// The revision at which the write was committed or the read was served.
        revision: u64,
        /// The result of the call.
        effect: Effect,
    },
    /// The cluster refused the call deterministically, so it had no effect.
    Refused {
        /// The revision at which the call was refused, if the response named one.
        revision: Option<u64>,
        /// The machine-readable error reason.
        reason: String,
        /// The token, session or incarnation that superseded the caller's.
        superseded_by: Option<u64>,
    },
    /// The call failed with an error that guarantees that it had no effect.
    Absent {
        /// The machine-readable error reason.
        reason: String,
    },
    /// The call may or may not have taken effect. Either the error said so, or there was no response.
    Unknown {
        /// The machine-readable error reason.
        reason: String,
    },
}

/// One attempt of a call, from sending the request to receiving the response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Op {
    /// The id of this op, which is unique within the history.
    pub id: u64,
    /// The name of the caller.
    pub process: String,
    /// The time at which the request was sent.
    pub invoked_at: u64,
    /// The time at which the response arrived. If none did, this is `None` and the answer is [`Answer::Unknown`].
    pub returned_at: Option<u64>,
    /// The request id, which all attempts of the same request share.
    pub request_id: Option<String>,
    /// The number of this attempt, starting at 1. Each attempt is a separate op.
    pub attempt: u32,
    /// The log time after which the request must not be executed.
    pub not_after: Option<u64>,
    /// The id of the replica that responded, or zero if none did.
    pub served_by: u64,
    /// The request that was sent.
    pub call: Call,
    /// The outcome of the call.
    pub answer: Answer,
}

impl Op {
    /// Returns the revision and effect of a successful call, or `None` if the call failed.
    pub fn success(&self) -> Option<(u64, &Effect)> {
        match &self.answer {
            Answer::Ok { revision, effect } => Some((*revision, effect)),
            Answer::Refused { .. } | Answer::Absent { .. } | Answer::Unknown { .. } => None,
        }
    }

    /// Returns a key that all attempts of the same request share: its request id, or a key built from its fencing
    /// token. Returns `None` if the call has neither.
    pub fn request(&self) -> Option<Cow<'_, str>> {
        if let Some(id) = &self.request_id {
            return Some(Cow::Borrowed(id));
        }
        match &self.call {
            Call::Open { agent, incarnation } => Some(Cow::Owned(format!("open {agent} {incarnation}"))),
            Call::Report { worker, run, session, .. } => Some(Cow::Owned(format!("report {worker} {run} {session}"))),
            Call::Acquire { .. }
            | Call::Cancel { .. }
            | Call::Renew { .. }
            | Call::Return { .. }
            | Call::Operate { .. }
            | Call::Read { .. } => None,
        }
    }

    /// Returns `true` if the call is a write rather than a read.
    pub fn writes(&self) -> bool {
        !matches!(self.call, Call::Read { .. })
    }
}
