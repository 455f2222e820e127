//! Low-level access to the Linux kernel: processes, cgroups, mounts and files.
//!
//! This layer knows nothing about workers or leases, which belong in `host`.

pub(crate) mod cgroup;
pub(crate) mod cpus;
pub(crate) mod file_lock;
pub(crate) mod inherited;
pub(crate) mod inotify;
pub(crate) mod kernel;
pub(crate) mod memory_limit;
pub(crate) mod mounts;
pub(crate) mod open;
pub(crate) mod orphans;
pub(crate) mod packages;
pub(crate) mod process;
pub(crate) mod process_exit;
pub(crate) mod record;
pub(crate) mod signals;
pub(crate) mod subreaper;
pub(crate) mod syscalls;
