//! Permanently drops privileges and sets resource limits before a job is executed.
//!
//! The process that spawns the job drops them, since no code can run between fork and exec, and that process no longer
//! needs them. The user itself is changed as part of the spawn.
//!
//! # Invariants
//!
//! * After [`drop_privileges`], no program that this process executes can gain a privilege that it does not have. For
//!   an entered job, it can gain only those that its caller can.

use std::{fs, io};

use rustix::fs::{Gid, Mode, Uid};
use rustix::io::Errno;
use rustix::process::{Resource, Rlimit};
use rustix::thread::{CapabilitySet, UnshareFlags};

use super::job_defaults::MIN_PROCESS_LIMIT;
use super::job_process::Containment;
use super::keyrings;

/// The umask that jobs start with. It is the same on every host, however the agent was started.
pub(crate) const UMASK: Mode = Mode::WGRP.union(Mode::WOTH);

/// Sets the umask and limits that this process's children inherit. If `containment.privileges` is set, also permanently
/// prevents them from gaining privileges. An entered job gets the limits of its caller instead.
pub(crate) fn drop_privileges(containment: &Containment) -> io::Result<()> {
    if let Some(caller) = &containment.caller {
        return caller.apply_limits();
    }

    // This is true if the job will run as a dedicated user.
    let own_user = containment.uid.is_some();
    rustix::process::umask(UMASK);
    disable_core_dumps()?;
    if own_user {
        // The kernel counts processes per user, so the limit only makes sense for a dedicated user.
        set_limit(Resource::Nproc, containment.processes.unwrap_or(MIN_PROCESS_LIMIT))?;
    }
    if containment.privileges {
        rustix::thread::set_no_new_privs(true)?;
        rustix::thread::clear_ambient_capability_set()?;
        drop_capabilities(own_user)?;
    }
    if containment.keyrings { keyrings::block_keyring_calls() } else { Ok(()) }
}

/// Disables core dumps. The job may re-enable them if they go to its working directory, but not if they go to a host
/// location that cleaning does not cover.
pub(super) fn disable_core_dumps() -> io::Result<()> {
    let pattern = crate::os::kernel::read_text("/proc/sys/kernel/core_pattern").unwrap_or_else(|_| "/".to_owned());
    if pattern.starts_with(['/', '|']) {
        return set_limit(Resource::Core, 0);
    }
    let maximum = rustix::process::getrlimit(Resource::Core).maximum;
    Ok(rustix::process::setrlimit(Resource::Core, Rlimit { current: Some(0), maximum })?)
}

/// Switches this thread, and anything that it spawns, to this user and these supplementary groups, dropping all its
/// privileges.
pub(crate) fn become_user(uid: u32, groups: &[u32]) -> io::Result<()> {
    set_thread_identity(uid, uid, groups)
}

/// Switches this thread like [`become_user`], for a user whose primary group is `gid`.
pub(super) fn set_thread_identity(uid: u32, gid: u32, groups: &[u32]) -> io::Result<()> {
    let supplementary: Vec<Gid> = groups.iter().map(|group| Gid::from_raw(*group)).collect();
    let user = Uid::from_raw(uid);
    let group = Gid::from_raw(gid);
    let result = rustix::thread::set_thread_groups(&supplementary)
        .and_then(|()| rustix::thread::set_thread_res_gid(group, group, group))
        .and_then(|()| rustix::thread::set_thread_res_uid(user, user, user));
    // Wrap the OS error, which would otherwise be mistaken for a failure of the job's command.
    result.map_err(|error| io::Error::other(format!("user {uid} with groups {groups:?}: {error}")))
}

fn set_limit(resource: Resource, limit: u64) -> io::Result<()> {
    // Keep the host's limit if it is stricter.
    let limit = rustix::process::getrlimit(resource).maximum.map_or(limit, |maximum| maximum.min(limit));
    Ok(rustix::process::setrlimit(resource, Rlimit { current: Some(limit), maximum: Some(limit) })?)
}

/// Removes all capabilities from programs executed later. This process keeps its own until it changes user.
pub(super) fn drop_capabilities(own_user: bool) -> io::Result<()> {
    let mut sets = rustix::thread::capabilities(None)?;
    if !sets.inheritable.is_empty() {
        sets.inheritable = CapabilitySet::empty();
        rustix::thread::set_capabilities(None, sets)?;
    }
    if own_user {
        // Stop at the first capability number that this kernel does not know.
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

/// Moves this process into a new user namespace, in which it keeps its IDs and has all capabilities.
pub(super) fn enter_new_user_namespace() -> io::Result<()> {
    let (user, group) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
    super::unshare(UnshareFlags::NEWUSER)?;
    fs::write("/proc/self/setgroups", "deny")?;
    fs::write("/proc/self/uid_map", format!("{user} {user} 1"))?;
    fs::write("/proc/self/gid_map", format!("{group} {group} 1"))
}

/// Lets the next executed program keep those of the `wanted` capabilities that this process has in its user namespace.
pub(super) fn keep_capabilities_on_exec(wanted: CapabilitySet) -> io::Result<()> {
    let mut sets = rustix::thread::capabilities(None)?;
    sets.inheritable = sets.permitted;
    rustix::thread::set_capabilities(None, sets)?;
    let all = (0..u64::BITS).map(|number| CapabilitySet::from_bits_retain(1 << number));
    for capability in all.filter(|capability| (sets.permitted & wanted).contains(*capability)) {
        rustix::thread::configure_capability_in_ambient_set(capability, true)?;
    }
    Ok(())
}
