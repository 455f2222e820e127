//! Streams of events, assignments and committed commands.
//!
//! ```text
//!   apply ──> Publisher ──> Hub ──────> events, assignments ─┐
//!                 └───────> Ledger ───> /log ────────────────┴── pulled by the transport when the client can take more
//! ```
//!
//! The streams are pull-based, so a client that stops reading costs only its cursor and what the transport has already
//! taken. For event watches, the latter counts against the account's quota.

pub(crate) mod assignments;
pub(crate) mod events;
pub(crate) mod ledger;
pub(crate) mod past;
pub(crate) mod publisher;
pub(crate) mod resume;
pub(crate) mod routine;
mod unsent;
