//! Operator actions that are pending because the worker is leased or being cleaned.
//!
//! # Invariants
//!
//! * A drain exists only while its worker is Busy, and comes with a cordon unless it is a preemption.
//! * Cancelling a drain also cancels the move that it requested.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::time::LogTime;

/// The state that an operator wants a worker to enter after its lease and cleaning.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, strum::Display)]
pub enum TargetState {
    /// The worker stays in Ready, which is the default for a drain.
    Ready,
    /// The worker goes to Maintenance with the reason `Operator`.
    Maintenance,
    /// The worker is retired, with the reason `Operator` unless its agent requested it.
    Retired,
    /// The job is stopped without a cleaning, and the worker goes to Maintenance with the reason `Held`.
    Held,
}

/// The record of who requested an operator action, when and why.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditInfo {
    /// The name of the operator.
    pub actor: Arc<str>,
    /// The reason that the operator gave.
    pub reason: Arc<str>,
    /// The time of the request.
    pub at: LogTime,
}

impl AuditInfo {
    /// Returns a record without an actor or a reason.
    pub(crate) fn blank(at: LogTime) -> Self {
        Self { actor: Arc::default(), reason: Arc::default(), at }
    }
}

/// A drain in progress, which ends a worker's lease at a deadline.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drain {
    /// The time at which the lease is ended, which no renewal can extend. It precedes the deadline granted to the
    /// holder only for an immediate drain.
    pub deadline: LogTime,
    /// The actor that started the drain, and the reason.
    pub audit: AuditInfo,
}

/// The kind of action that scheduled a state change for after the worker's lease and cleaning.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, strum::Display)]
pub enum MoveOrigin {
    /// An operator requested the state change directly.
    Operator,
    /// A drain requested the state change, which is cancelled if the drain is.
    Drain,
    /// The worker's agent is giving the worker up. This is cancelled if the agent registers the worker again.
    Agent,
}

/// An operator's request for a worker to enter another state instead of Ready.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingMove {
    /// The requested state.
    pub then: TargetState,
    /// The kind of action that requested the move.
    pub by: MoveOrigin,
    /// The operator who requested the move, and the reason.
    pub audit: AuditInfo,
}
