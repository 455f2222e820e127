//! What operators have asked for of a worker and is still to come, since it is leased or being cleaned.
//!
//! Invariants
//! * A drain stands only while its worker is Busy, and under a cordon unless its job makes way;
//!   what a drain wants next is taken back with it.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::time::LogTime;

/// What an operator wants after the lease or the cleaning, instead of Ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Then {
    /// Rest in Ready (a drain's default).
    Ready,
    /// Go to Maintenance(Operator).
    Maintenance,
    /// Go to Retired(Operator).
    Retired,
    /// Stop the job only, then Maintenance(Held).
    Held,
}

/// Who asked for an operation, when and why.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditInfo {
    /// Who asked.
    pub actor: Arc<str>,
    /// Why, in their words.
    pub reason: Arc<str>,
    /// When.
    pub at: LogTime,
}

/// Cordon, deadline and what comes after.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drain {
    /// The lease ends here; renewals never pass it. Not before what was granted to its holder, unless it is to end now.
    pub deadline: LogTime,
    /// By whom and why.
    pub audit: AuditInfo,
}

/// Which operation a pending move belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum MoveOrigin {
    /// One of its own.
    Operator,
    /// A drain, with which it is taken back.
    Drain,
}

/// Where a worker goes instead of Ready.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingMove {
    /// The state.
    pub then: Then,
    /// What it belongs to.
    pub by: MoveOrigin,
    /// By whom and why.
    pub audit: AuditInfo,
}
