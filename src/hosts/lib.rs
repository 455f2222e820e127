//! The controller of managed hosts, which creates and deletes a pool's machines as an ordinary client of the cluster.
//!
//! ```text
//!   controller.rs ──> provider.rs ──> the provider program ──> machines that run the script of bootstrap.rs
//!     │  └──> the cluster
//!     └── reconciler.rs decides each round, from
//!           plan.rs       which hosts to add and drain
//!           sweep.rs      which machines to delete
//!           inventory.rs  which machines are lost, and whether the listings are plausible
//! ```
//!
//! The reconciler performs no I/O and reads no clock, so `tests/scaling` can run it in simulated time.

mod bootstrap;
mod controller;
mod diagnosis;
mod inventory;
mod machine;
mod plan;
mod provider;
mod reconciler;
mod retry;
mod sweep;

pub use bootstrap::{MachineTemplate, parse_extra_specs};
pub use controller::{Controller, Settings};
pub use machine::{Machine, Status};
pub use provider::Provider;
pub use reconciler::{Action, Listing, Reconciler};

/// Converts a protobuf duration. An absent one compares as less than any other.
fn duration(duration: Option<prost_types::Duration>) -> Option<std::time::Duration> {
    duration?.try_into().ok()
}
