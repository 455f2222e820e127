//! Detects what a job left on its host, by comparing the host with its state before the job.
//!
//! ```text
//!   before a job: snapshot ──> baseline ──┐
//!   at its return:            snapshot ───┴──> differences ──> attribution ──> residue
//! ```
//!
//! Removing residue is the responsibility of `cleanup`.

mod activity;
mod attribution;
pub(crate) mod baseline;
mod daemons;
mod disk;
mod guarded;
pub(crate) mod ipc_objects;
pub(crate) mod listeners;
pub(crate) mod operator_changes;
pub(crate) mod reported;
mod shared_directories;
mod snapshot;
mod timers;
mod units;

pub(crate) use snapshot::SnapshotScope;
