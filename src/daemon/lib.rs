//! Utilities shared by replicas and agents: layered settings, logging, atomic writes, file locks, failpoints, panic
//! handling, and the handling of user-supplied text and paths.
//!
//! This crate depends on no other Remuda crate and defines no settings itself. Each process declares its own schema and
//! the struct that the schema fills.

pub mod address;
pub mod atomic_file;
pub mod catch_panic;
pub mod display;
pub mod escape;
pub mod failpoint;
pub mod files;
pub mod hidden;
#[cfg(target_os = "linux")]
pub mod in_place;
pub mod io_errors;
pub mod labels;
pub mod locked_file;
pub mod log;
pub mod notify;
pub mod parent;
pub mod settings;
