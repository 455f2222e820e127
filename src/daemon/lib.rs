//! What replicas and agents have in common: settings in layers, logs, atomic writes, file locks, failpoints for tests,
//! panics that are caught, and text and file names of users.
//!
//! Each process has a schema of its own and a struct that the schema fills.
//!
//! Never here: what a setting is for. Nothing of ours is imported.

pub mod address;
pub mod atomic_file;
pub mod catch_panic;
pub mod escape;
pub mod failpoint;
pub mod files;
pub mod hidden;
pub mod in_place;
pub mod locked_file;
pub mod log;
pub mod parent;
pub mod settings;
