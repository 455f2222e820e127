//! Streams of events, assignments and committed commands.
//!
//! ```text
//!   apply ──> Publisher ──> Hub ──────> events, assignments ─┐
//!                 └───────> Ledger ───> /log ────────────────┴── pulled by the transport when the client can take more
//! ```
//!
//! The streams are pull-based, so a client that stops reading costs only the memory for its cursor.

pub mod assignments;
pub mod events;
pub mod ledger;
pub mod past;
pub mod publisher;
pub mod resume;
pub mod routine;
