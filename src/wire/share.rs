//! The keys of the worker annotations in which an agent publishes a worker's share of its host.
//!
//! An annotation is absent if the worker has no such share.

/// The CPUs on which the worker's jobs run, in the kernel's list format, such as `0-3,8-11`.
pub const CPUS: &str = "share/cpus";
/// The memory limit of the worker's jobs, in bytes.
pub const MEMORY_BYTES: &str = "share/memory-bytes";
/// The paths of the worker's devices, separated by commas.
pub const DEVICES: &str = "share/devices";
