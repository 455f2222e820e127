//! The limit of a job's memory, by the memory controller of cgroup v2, or of v1 where the host still has it there.
//!
//! ```text
//!   v2   <lease's group>/job/memory.max
//!   v1   <mount>/<agent's group>/remuda-<instance>/<pool.worker>/memory.limit_in_bytes      stays from job to job
//! ```
//!
//! Swap counts too: else a job above its limit slows the host down in place of ending.
//!
//! Never here: counting who was killed, see `host::oom`.

use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};

use super::cgroup::Cgroup;
use super::{kernel, mounts};

/// A limit, and where it is set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemoryLimit {
    pub(crate) bytes: u64,
    /// The worker's group of v1; none with v2.
    pub(crate) v1: Option<PathBuf>,
}

impl MemoryLimit {
    /// Sets it for what is started in the group `job`. With v1 this process comes under it too, and so its children.
    pub(crate) fn set(&self, job: Option<&Cgroup>) -> io::Result<()> {
        let named = |error: io::Error| io::Error::new(error.kind(), format!("job_memory_bytes: {error}"));
        let bytes = self.bytes.to_string();
        let Some(group) = &self.v1 else {
            let job = job.ok_or_else(|| named(io::Error::other("the job has no cgroup")))?.path();
            fs::write(job.join("memory.max"), bytes).map_err(named)?;
            // Absent without swap.
            let _ = fs::write(job.join("memory.swap.max"), "0");
            return Ok(());
        };
        fs::create_dir_all(group).map_err(named)?;
        // That of memory and swap together is never below the other.
        let with_swap = |bytes: &str| drop(fs::write(group.join("memory.memsw.limit_in_bytes"), bytes));
        with_swap("-1");
        fs::write(group.join("memory.limit_in_bytes"), &bytes).map_err(named)?;
        with_swap(&bytes);
        Cgroup::at(group.clone()).enter().map_err(named)
    }
}

/// This process's group of the memory controller, where that is one of v1.
pub(crate) fn own_v1_group() -> Option<PathBuf> {
    let groups = kernel::text("/proc/self/cgroup").ok()?;
    let own = Path::new(groups.lines().find_map(|line| line.split_once(":memory:"))?.1);
    let mounts = mounts::read().ok()?.into_iter().filter(|mount| mount.kind == b"cgroup");
    let mut groups = mounts.filter_map(|mount| Some(mount.point.join(own.strip_prefix(&mount.root).ok()?)));
    groups.find(|group| group.join("memory.limit_in_bytes").exists())
}
