//! A deterministic simulation of the consensus layer.
//!
//! Real replicas run with their default timeouts, including openraft, tonic, the log's writer, RocksDB and the
//! registry. Each has its own single-threaded runtime, and one thread runs them in turn. Dropping a runtime is a crash,
//! and skipping it is a pause.
//!
//! | Module | Job |
//! |---|---|
//! | `system` | Replaces the clocks and the random numbers of the C library |
//! | `network` | Models TCP connections over links with bandwidth and queues |
//! | `disk` | Delays the log's syncs and the state's blocking work |
//! | `power` | Records every sync, and computes what a power failure leaves of a replica's files |
//! | `cluster` | Starts the replicas and advances time |
//! | `faults` | Breaks and repairs single replicas |
//! | `damage` | Flips bits in data directories, reverts and replaces them, and checks backups |
//! | `durability` | Checks what a power failure before each sync would leave |
//! | `disaster` | Kills all replicas, and creates a new cluster from one |
//! | `operator` | Adds and removes replicas, and transfers leadership |
//! | `clients` | Writes, reads and renews a lease, and checks the safety properties |
//! | `scenarios` | Combines faults, and checks what they cost |
//! | `runner` | Runs each seed in its own process |
//!
//! The product calls into this module where it connects, accepts, starts the log's writer, spawns blocking work and
//! chooses its storage options. Those calls are compiled only into the tests. The watchdog, TLS and the client services
//! do not run.

pub(super) mod clients;
mod cluster;
pub(super) mod damage;
mod disaster;
pub(crate) mod disk;
mod durability;
mod faults;
pub(super) mod network;
mod operator;
pub(crate) mod power;
mod runner;
mod scenarios;
mod system;

use std::time::Duration;

pub(crate) use system::is_running;

/// The number of a simulated machine, counted from 1. For the cluster's initial replicas, it is also the replica id.
type HostId = u64;

const fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}
