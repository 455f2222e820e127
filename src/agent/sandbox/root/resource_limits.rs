//! Sets the resource limits of a fresh root file system.
//!
//! Start scripts and container engines raise hard limits, which the root user of a user namespace may not do. The usual
//! ones are therefore lifted before a process enters the root. The number of processes stays bounded, because the
//! kernel also applies the limits that a user namespace was created with, to all of its users together.

use std::io;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::sandbox::privileges;

/// The limit on open files that Docker's start script requests. The kernel does not accept an unlimited number.
const MAX_OPEN_FILES: u64 = 1 << 20;

/// Lifts the hard limits on open files, processes and locked memory, as far as the host allows. The soft limits stay.
pub(super) fn lift_hard_limits() {
    for (resource, maximum) in
        [(Resource::Nofile, Some(MAX_OPEN_FILES)), (Resource::Nproc, None), (Resource::Memlock, None)]
    {
        let limit = getrlimit(resource);
        if limit.maximum.is_some_and(|now| maximum.is_none_or(|wanted| now < wanted)) {
            let _ = setrlimit(resource, Rlimit { maximum, ..limit });
        }
    }
}

/// Sets this process's limits on processes and locked memory before it creates a user namespace. The kernel applies the
/// creator's soft limits to the namespace as a whole.
pub(super) fn set_namespace_limits(processes: u64) -> io::Result<()> {
    // Do this first, so that a stricter hard limit of the agent still counts.
    set_soft_process_limit(processes)?;
    lift_hard_limits();
    let maximum = getrlimit(Resource::Memlock).maximum;
    Ok(setrlimit(Resource::Memlock, Rlimit { current: maximum, maximum })?)
}

/// Sets the umask and the soft limits with which a process in a fresh root file system starts.
pub(super) fn set_job_limits(processes: u64) -> io::Result<()> {
    rustix::process::umask(privileges::UMASK);
    privileges::disable_core_dumps()?;
    set_soft_process_limit(processes)
}

fn set_soft_process_limit(processes: u64) -> io::Result<()> {
    let maximum = getrlimit(Resource::Nproc).maximum;
    let current = Some(maximum.map_or(processes, |maximum| maximum.min(processes)));
    Ok(setrlimit(Resource::Nproc, Rlimit { current, maximum })?)
}
