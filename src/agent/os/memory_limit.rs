//! Limits a job's memory with the cgroup v2 memory controller, or with v1 on hosts that still have the controller
//! there.
//!
//! ```text
//!   v2   <lease's group>/job/memory.max                  in a fresh root, repeated in job/init/memory.max
//!   v1   <mount>/<agent's group>/remuda-<instance>/<pool.worker>/memory.limit_in_bytes      reused across jobs
//! ```
//!
//! Swap counts toward the limit. Otherwise a job over its limit would slow the host down instead of being killed. OOM
//! kills are counted in `host::oom` and `supervisor::out_of_memory`.
//!
//! # Invariants
//!
//! * A supervisor does not stay under its job's limit, because it must survive to record that the job was killed.

use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};

use super::cgroup::{Cgroup, enable_memory_accounting};
use super::{kernel, mounts};

/// A job's memory limit and the cgroup in which to set it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemoryLimit {
    pub(crate) bytes: u64,
    /// The worker's cgroup in the v1 memory hierarchy, or `None` when using v2.
    pub(crate) v1: Option<PathBuf>,
}

impl MemoryLimit {
    /// Sets this memory limit on the `job` cgroup. With cgroup v1 it is set on a separate cgroup instead, which the
    /// process that starts the job must join with [`Self::enter`].
    pub(crate) fn set(&self, job: Option<&Cgroup>) -> io::Result<()> {
        let bytes = self.bytes.to_string();
        let Some(group) = &self.v1 else {
            let job = job
                .ok_or_else(|| {
                    with_context(io::Error::other("cannot limit the job's memory because it has no cgroup"))
                })?
                .path();
            fs::write(job.join("memory.max"), bytes).map_err(with_context)?;
            // This file does not exist on hosts without swap.
            let _ = fs::write(job.join("memory.swap.max"), "0");
            return Ok(());
        };
        fs::create_dir_all(group).map_err(with_context)?;
        // The memory-plus-swap limit may never be below the memory limit, so lift it first.
        let set_swap_limit = |bytes: &str| drop(fs::write(group.join("memory.memsw.limit_in_bytes"), bytes));
        set_swap_limit("-1");
        fs::write(group.join("memory.limit_in_bytes"), &bytes).map_err(with_context)?;
        set_swap_limit(&bytes);
        Ok(())
    }

    /// Sets the memory limit of the `job` cgroup on its `child` too, because runtimes such as the JVM only read the
    /// limit of their own cgroup. `job` itself must have no processes. Does nothing with cgroup v1.
    pub(crate) fn repeat_in_child(&self, job: &Cgroup, child: &Cgroup) {
        if self.v1.is_none() {
            enable_memory_accounting(job.path());
            // The job controls the cgroups below its own, and may have rearranged them. The limit on `job` still holds.
            let _ = self.set(Some(child));
        }
    }

    /// Moves this process into the limited v1 cgroup, which its children inherit. Does nothing with v2.
    pub(crate) fn enter(&self) -> io::Result<()> {
        self.v1.iter().try_for_each(|group| Cgroup::at(group.clone()).enter()).map_err(with_context)
    }

    /// Moves this process from the limited v1 cgroup back to the agent's. Does nothing with v2.
    pub(crate) fn leave(&self) -> io::Result<()> {
        let agents_group = self.v1.as_ref().and_then(|group| group.ancestors().nth(2));
        agents_group.map_or(Ok(()), |group| Cgroup::at(group.to_owned()).enter()).map_err(with_context)
    }
}

fn with_context(error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("job_memory_bytes: {error}"))
}

/// Returns this process's cgroup in the v1 memory hierarchy, or `None` if the host has no such hierarchy.
pub(crate) fn own_v1_memory_cgroup() -> Option<PathBuf> {
    let groups = kernel::read_text("/proc/self/cgroup").ok()?;
    let own = Path::new(groups.lines().find_map(|line| line.split_once(":memory:"))?.1);
    let mounts = mounts::read().ok()?.into_iter().filter(|mount| mount.kind == b"cgroup");
    let mut groups = mounts.filter_map(|mount| Some(mount.point.join(own.strip_prefix(&mount.root).ok()?)));
    groups.find(|group| group.join("memory.limit_in_bytes").exists())
}
