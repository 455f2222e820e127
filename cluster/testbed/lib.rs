//! Runs clusters on the local machine for tests, demos, benchmarks and the chaos harness.
//!
//! Use [`Dev`] if any working cluster will do. Use [`ReplicaSet`] to stop, partition, move or upgrade single replicas.
//!
//! The crate does not depend on the product's code. It writes settings as text, so it can start earlier releases too.

mod cancelled_calls;
pub mod child;
mod dev;
mod directory;
mod failover;
mod failpoints;
pub mod http;
mod links;
mod ports;
mod process;
mod proxy;
mod random;
mod replica_set;
pub mod settings;
pub mod wait;

pub use cancelled_calls::responds_after_cancelled_calls;
pub use dev::Dev;
pub use directory::{Directory, log_tail};
pub use failover::Fault;
pub use links::{Flow, Links};
pub use ports::Ports;
pub use process::Process;
pub use proxy::Proxy;
pub use random::split_mix;
pub use replica_set::{ReplicaOptions, ReplicaSet};
