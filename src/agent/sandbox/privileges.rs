//! What a job's processes may do: rights that are given up for good before the job is executed.
//!
//! They are given up by the process that spawns the job, since nothing can run between fork and exec; that process needs
//! none of them for what it still has to do. The change of user itself is the spawn's.
//!
//! Invariants
//! * After [`give_up`], nothing that this process executes can gain a right that it does not hold.
//!
//! Never here: namespaces.

use std::io;

use rustix::fs::{Gid, Mode, Uid};
use rustix::io::Errno;
use rustix::process::{Resource, Rlimit};
use rustix::thread::CapabilitySet;

use super::job_defaults::LEAST_PROCESSES;
use super::job_process::Containment;
use super::keyrings;

/// What new files of a job are like unless it says otherwise: the same on every host, however the agent was started.
pub(super) const UMASK: Mode = Mode::WGRP.union(Mode::WOTH);

/// Prepares this process, and so what it spawns: umask and limits; with `privileges` given up, for good, also the way to
/// any new one.
pub(crate) fn give_up(containment: &Containment) -> io::Result<()> {
    // The job is about to get a user of its own.
    let own_user = containment.uid.is_some();
    rustix::process::umask(UMASK);
    forbid_cores()?;
    if own_user {
        // Counted by user, so it would mean something else for a user that is shared.
        set_limit(Resource::Nproc, containment.processes.unwrap_or(LEAST_PROCESSES))?;
    }
    if containment.privileges {
        rustix::thread::set_no_new_privs(true)?;
        rustix::thread::clear_ambient_capability_set()?;
        give_up_capabilities(own_user)?;
    }
    if containment.keyrings { keyrings::refuse() } else { Ok(()) }
}

/// Cores are written only if the job asks for it. It may not ask where cores go to a folder of the host's choice, which no
/// step cleans; where they go to the working folder it may.
pub(super) fn forbid_cores() -> io::Result<()> {
    let pattern = crate::os::kernel::text("/proc/sys/kernel/core_pattern").unwrap_or_else(|_| "/".to_owned());
    if pattern.starts_with(['/', '|']) {
        return set_limit(Resource::Core, 0);
    }
    let maximum = rustix::process::getrlimit(Resource::Core).maximum;
    Ok(rustix::process::setrlimit(Resource::Core, Rlimit { current: Some(0), maximum })?)
}

/// Gives this thread, and what it starts, this user with these further groups; it keeps no right of its own.
pub(super) fn become_user(uid: u32, groups: &[u32]) -> io::Result<()> {
    let further: Vec<Gid> = groups.iter().map(|group| Gid::from_raw(*group)).collect();
    let (user, group) = (Uid::from_raw(uid), Gid::from_raw(uid));
    let became = rustix::thread::set_thread_groups(&further)
        .and_then(|()| rustix::thread::set_thread_res_gid(group, group, group))
        .and_then(|()| rustix::thread::set_thread_res_uid(user, user, user));
    // Not the system's own error: that would be the command's.
    became.map_err(|error| io::Error::other(format!("user {uid} with groups {groups:?}: {error}")))
}

/// Lets what this process starts open as many files as Docker's start script asks for: the root of a fresh root cannot raise a limit.
pub(super) fn allow_many_files() {
    const FILES: u64 = 1 << 20;
    let files = rustix::process::getrlimit(Resource::Nofile);
    if files.maximum.is_some_and(|most| most < FILES) {
        let _ = rustix::process::setrlimit(Resource::Nofile, Rlimit { maximum: Some(FILES), ..files });
    }
}

pub(super) fn set_limit(resource: Resource, most: u64) -> io::Result<()> {
    // A host that is stricter stays so.
    let most = rustix::process::getrlimit(resource).maximum.map_or(most, |maximum| maximum.min(most));
    Ok(rustix::process::setrlimit(resource, Rlimit { current: Some(most), maximum: Some(most) })?)
}

/// Takes every capability from what is executed next. This process keeps those it has: a change of user drops them.
fn give_up_capabilities(own_user: bool) -> io::Result<()> {
    let mut sets = rustix::thread::capabilities(None)?;
    if !sets.inheritable.is_empty() {
        sets.inheritable = CapabilitySet::empty();
        rustix::thread::set_capabilities(None, sets)?;
    }
    if own_user {
        // It ends at the first number that this kernel does not know.
        for number in 0..u64::BITS {
            match rustix::thread::remove_capability_from_bounding_set(CapabilitySet::from_bits_retain(1 << number)) {
                Ok(()) => {}
                Err(Errno::INVAL) => break,
                Err(error) => return Err(error.into()),
            }
        }
    }
    Ok(())
}
