//! Containment: what keeps a job's traces where cleaning finds them, and away from other users.
//!
//! Three layers, each of which the host may lack (see `host::capability`): a user of the worker's own, so that what it does
//! outside its folders has an owner; rights given up for good; and namespaces of the job's own for mounts, processes and
//! IPC, in which most traces end with the job's last process.
//!
//! ```text
//!   supervisor ─────────────spawn──────────> job           without namespaces
//!   supervisor ──spawn──> init ──spawn─────> job           init is the first process of the namespaces (see `init`)
//! ```
//!
//! What must happen between fork and exec would need unsafe code there; each process therefore changes itself, and then
//! executes. Further executions of a lease enter the namespaces of the first (see `shared`).
//!
//! A job with a fresh root has none of the three: it is root in namespaces of its lease's (see `root`).
//!
//! Invariants
//! * A job is started with all of its spec's containment, or not at all: falling back is decided before, and reported.
//! * Nothing here follows a symlink that a job could have made.
//!
//! Never here: records, output; what a host can do is found out in `trial`.

use std::ffi::OsStr;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use remuda_daemon::log;
use rustix::fs::{Gid, Mode, OFlags, Uid};
use rustix::thread::UnshareFlags;

use crate::os::cgroup::Cgroup;

mod channel;
mod in_place;
mod init;
mod init_process;
pub(crate) mod interpreter;
mod job_defaults;
mod job_process;
pub(crate) mod keyrings;
mod launcher;
mod privileges;
pub(crate) mod root;
mod shared;
pub(crate) mod sweep;
#[cfg(test)]
mod tests;
pub(crate) mod trial;
pub(crate) mod user_names;
pub(crate) mod view;

pub(crate) use channel::InitMessage;
pub(crate) use in_place::take_place;
pub(crate) use init::init;
pub(crate) use init_process::NamespaceInit;
pub(crate) use job_defaults::JobDefaults;
pub(crate) use job_process::{Containment, JobPipes, ProcessSpec, SpawnError};
pub use launcher::{HIDDEN, Launcher};
pub(crate) use launcher::{HelperTask, NOT_EXECUTABLE, NOT_FOUND, OUTPUT_BYTES, SOURCES};
pub use root::RootSpec;
pub(crate) use view::View;

/// A job that was started.
#[derive(Debug)]
pub(crate) enum SpawnedJob {
    /// As a child of this process.
    Here(Child),
    /// As a child of this child's.
    Within(NamespaceInit),
}

impl ProcessSpec {
    /// The group of the job, and that of who watches it.
    fn groups(&self) -> Option<(Cgroup, Cgroup)> {
        let lease = Cgroup::at(self.group.clone().filter(|_| self.containment.root.is_none())?);
        Some((lease.child("job"), lease.child("self")))
    }

    /// Spawns the job with its user, in the folder and the group that this process has.
    fn spawn(&self, pipes: JobPipes) -> io::Result<Child> {
        let none = || io::Error::from(rustix::io::Errno::NOENT);
        let (program, arguments) = self.command.split_first().ok_or_else(none)?;
        let uid = self.containment.user();
        if let Some(uid) = uid {
            pipes.hand_over(uid)?;
        }
        let mut command = if self.terminal {
            // It begins a session, and with it a process group.
            Launcher::again().at_terminal(&self.command)?
        } else {
            let mut command = Command::new(program);
            command.args(arguments).process_group(0);
            command
        };
        command.env_clear().envs(&self.env).current_dir(&self.work);
        command.stdin(pipes.stdin.map_or_else(Stdio::null, Stdio::from));
        command.stdout(Stdio::from(pipes.stdout)).stderr(Stdio::from(pipes.stderr));
        let Some(uid) = uid else { return command.spawn() };
        command.uid(uid).gid(uid);
        if self.containment.groups.is_empty() {
            // Groups beyond it are given up with the user, before that of its own is taken.
            return command.spawn();
        }
        // They are kept only if the spawning thread has the user already. Linux has users by thread, and children inherit
        // them.
        let spawned = std::thread::scope(|scope| {
            let become_and_spawn =
                || privileges::become_user(uid, &self.containment.groups).and_then(|()| command.spawn());
            scope.spawn(become_and_spawn).join()
        });
        spawned.unwrap_or_else(|_| Err(io::Error::other("the thread that was to start the job has failed")))
    }

    /// Names the missing interpreter or loader, if that is why [`Self::spawn`] failed with `error`.
    fn explain_missing_interpreter(&self, error: &io::Error) -> Option<String> {
        let program = OsStr::new(self.command.first()?);
        let explain = || interpreter::explain(error, program, self.env.get("PATH").map(OsStr::new), &self.work);
        let Some(uid) = self.containment.user() else { return explain() };
        // The job chooses the path, so the file is read with the job's permissions, on a thread that has given up ours.
        let explain_as_job = || privileges::become_user(uid, &self.containment.groups).ok().and_then(|()| explain());
        std::thread::scope(|scope| std::thread::Builder::new().spawn_scoped(scope, explain_as_job).ok()?.join().ok()?)
    }
}

/// Starts a job. Must be called once, from a process that does nothing else.
pub(crate) fn start(spec: &ProcessSpec, pipes: JobPipes) -> Result<SpawnedJob, SpawnError> {
    let containment = &spec.containment;
    if let Some(limit) = &containment.memory {
        let group = containment.root.as_ref().map(|root| &root.group).or(spec.group.as_ref());
        limit.set(group.map(|group| Cgroup::at(group.join("job"))).as_ref()).map_err(SpawnError::Containment)?;
    }
    if let Some(root) = &containment.root {
        pipes.hand_over(root.spec.ids).and_then(|()| pipes.open_to_all()).map_err(SpawnError::Containment)?;
    }
    if containment.view.is_some() || containment.root.is_some() {
        return NamespaceInit::start(spec, pipes).map(SpawnedJob::Within);
    }
    privileges::give_up(containment).map_err(SpawnError::Containment)?;
    // A child begins in its parent's group, and this process has no other thread to be moved along.
    let groups = spec.groups();
    if let Some((job, _)) = &groups {
        job.enter().map_err(SpawnError::Containment)?;
    }
    let child = spec.spawn(pipes);
    if let Some((_, own)) = &groups
        && let Err(error) = own.enter()
    {
        // The job runs or does not, whichever group its supervisor is in.
        log::say(&format!("the supervisor stays in the job's group: {error}"));
    }
    child.map(SpawnedJob::Here).map_err(|error| match error.raw_os_error() {
        Some(_) => {
            spec.explain_missing_interpreter(&error).map_or(SpawnError::Command(error), SpawnError::MissingInterpreter)
        }
        None => SpawnError::Containment(error),
    })
}

/// Gives a folder of the agent's making to a job's user, and keeps all others out of it.
pub(crate) fn hand_over(folder: &Path, uid: Option<u32>) -> io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let opened = rustix::fs::open(folder, flags, Mode::empty())?;
    if let Some(uid) = uid {
        rustix::fs::fchown(&opened, Some(Uid::from_raw(uid)), Some(Gid::from_raw(uid)))?;
    }
    Ok(rustix::fs::fchmod(&opened, Mode::RWXU)?)
}

/// Lets every user pass through a folder of the agent's own, and see nothing of it.
pub(crate) fn enterable(folder: &Path) -> io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let opened = rustix::fs::open(folder, flags, Mode::empty())?;
    Ok(rustix::fs::fchmod(&opened, Mode::RWXU | Mode::XGRP | Mode::XOTH)?)
}

/// Leaves namespaces for new ones.
#[expect(deprecated, reason = "unsafe only for tables of open files, which none of our flags concerns")]
fn unshare(flags: UnshareFlags) -> io::Result<()> {
    assert!(!flags.contains(UnshareFlags::FILES), "see above");
    Ok(rustix::thread::unshare(flags)?)
}
