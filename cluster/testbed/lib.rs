//! Ports, settings files and processes for running a cluster on the local machine.
//!
//! Tests, demos, benchmarks and the chaos harness use this crate when they need more control than `remuda dev` offers,
//! such as stopping, moving or upgrading a single replica.
//!
//! The crate does not depend on the product's code. It writes settings as text, so it can start earlier releases too.

pub mod child;
mod dev;
mod directory;
pub mod http;
mod ports;
mod process;
mod random;
pub mod settings;
pub mod wait;

pub use dev::Dev;
pub use directory::{Directory, log_tail};
pub use ports::Ports;
pub use process::Process;
pub use random::split_mix;
