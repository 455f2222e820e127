//! Atomically kills every process of a worker's dedicated user.
//!
//! A chain of processes that each fork and exit immediately cannot be killed from a process listing. However, the
//! kernel can signal every process that a user may signal in one operation, which no fork escapes. The set depends on
//! the caller's user, so a helper process switches to the worker's user, drops all other privileges and sends the
//! signal.
//!
//! # Invariants
//!
//! * The process that sends the signal has no privileges over other users' processes.

use std::io;
use std::process::{ExitCode, Stdio};

use remuda_daemon::log;
use rustix::fs::{Gid, Uid};
use rustix::process::{Pid, Signal};
use rustix::thread::{CapabilitySet, CapabilitySets};

use crate::os::orphans;
use crate::sandbox::{HelperTask, Launcher};

/// Kills all processes of `uid`. Returns `false` if the helper failed, for example because one of those processes
/// killed it first.
pub(crate) fn kill_user_processes(launcher: &Launcher, uid: u32) -> io::Result<bool> {
    let mut command = launcher.command(&HelperTask::Sweep { uid })?;
    command.current_dir("/").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let mut helper = orphans::spawn_tracked_child(|| command.spawn(), |child| Some(child.id()))?;
    Ok(helper.wait()?.success())
}

/// Runs the helper task that switches to `uid` and kills all of that user's processes.
pub(crate) fn kill_user_processes_main(uid: u32) -> ExitCode {
    match become_unprivileged_user(uid).and_then(|()| Ok(rustix::process::kill_process_group(Pid::INIT, Signal::KILL)?))
    {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            log::say(&format!("user {uid}: {error}"));
            ExitCode::FAILURE
        }
    }
}

/// Switches this thread to this user and drops all its capabilities.
fn become_unprivileged_user(uid: u32) -> io::Result<()> {
    let user = Uid::from_raw(uid);
    let group = Gid::from_raw(uid);
    rustix::thread::set_thread_groups(&[])?;
    rustix::thread::set_thread_res_gid(group, group, group)?;
    rustix::thread::set_thread_res_uid(user, user, user)?;
    let none = CapabilitySet::empty();
    rustix::thread::set_capabilities(None, CapabilitySets { effective: none, permitted: none, inheritable: none })?;
    // Verify the switch, because with root's privileges the signal would kill every process on the host.
    let has_switched = !user.is_root() && rustix::process::geteuid() == user && rustix::process::getuid() == user;
    if has_switched && rustix::thread::capabilities(None)?.effective.is_empty() {
        Ok(())
    } else {
        Err(io::Error::other("this process still has another user's privileges"))
    }
}
