//! Raft replication. This is the only module that uses openraft.
//!
//! ```text
//!   propose ──> batch ──> openraft ──> log (own database)        state: apply ──> memory ──> rows ──> sink
//!     │           read ──────┤  └────> state machine ───────────────^
//!     └─ peers <───── net ───┘  (append streams, votes, snapshots, forwarded calls)
//! ```
//!
//! The client-facing gRPC services and the registry's decisions live outside this module.

pub mod batch;
pub mod bootstrap;
pub mod clock;
mod damage;
pub mod data_dir;
mod driver;
mod failover;
mod forward;
pub mod introduction;
pub mod log;
pub mod members;
pub mod metrics;
pub mod net;
pub mod new_cluster;
pub mod node;
pub mod propose;
pub mod purge;
pub mod quorum;
pub mod read;
mod rocksdb_log_scan;
mod role;
pub mod settings;
#[cfg(test)]
pub(crate) mod simulation;
pub mod start;
pub mod state;
#[cfg(test)]
mod tests;
mod transfer;
mod trim;
pub mod types;
mod unfinished_dir;
mod upgrade;
mod view;
mod wall_clocks;

pub(crate) use batch::wall_ms;
pub use clock::Clock;
pub use members::MembershipError;
pub(crate) use node::WeakNode;
pub use node::{HostProbe, Node};
pub use settings::{NodeSettings, Timing};
pub use start::{Hooks, StartError};
pub use state::{Applied, Rows};
pub use view::{
    AppliedEntry, EntryCommands, Leadership, ReadError, RelaySink, Sink, Status, StopReason, TransferError,
};
pub use wall_clocks::OddClocks;

/// The openraft handle, specialized for this server's types and state machine.
pub type Raft = openraft::Raft<types::TypeConfig, state::StateMachine>;
