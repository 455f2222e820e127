//! The Remuda agent, which runs on each worker host. It runs and stops jobs, cleans up after them, checks the host's
//! health and reports to the registry.
//!
//! The modules form layers, which docs/development/architecture.md shows in a diagram.

mod cleanup;
pub mod config;
mod daemon;
mod directories;
#[cfg(test)]
mod fake;
pub mod health;
mod helper;
mod host;
mod images;
pub mod metrics;
mod os;
mod processes;
mod residue;
mod rootfs;
mod sandbox;
mod supervisor;
pub mod worker;

pub use daemon::check::check;
pub use daemon::run;
pub use helper::{helper_main, supervisor_main};
pub use host::isolation::Shortfall;
pub use os::inherited::keep_open_files;
pub use os::orphans::adopt as adopt_orphans;
use remuda_daemon::failpoint;
use remuda_transfer as transfer;
pub use sandbox::HIDDEN;
