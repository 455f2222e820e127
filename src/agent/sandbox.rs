//! Isolates jobs, so that their leftovers stay where cleaning finds them and away from other users.
//!
//! There are three layers, and a host may lack any of them (see `host::capability`):
//!
//! * A dedicated user per worker, so that anything a job creates outside its directories has an identifiable owner.
//! * Privileges that are dropped permanently.
//! * Mount, pid and IPC namespaces per job, in which the host is read-only and most leftovers disappear with the job's
//!   last process. Such a job also gets its worker's private network.
//!
//! ```text
//!   supervisor ─────────────spawn──────────> job           without namespaces
//!   supervisor ──spawn──> init ──spawn─────> job           init is the first process of the namespaces (see `init`)
//! ```
//!
//! Running code between fork and exec would be unsafe, so each process changes its own state and then executes the next
//! one. Later executions of a lease join the namespaces of the first (see `shared`).
//!
//! A job with a fresh root uses none of these layers. It runs as root in its lease's own namespaces (see `root`).
//! An entered job uses only the last. It runs as the user who called `remuda enter` (see `caller`).
//!
//! # Invariants
//!
//! * A job starts with all the containment in its spec, or not at all. Any fallback is decided and reported beforehand
//!   (see `trial`).
//! * Nothing here follows a symlink that a job could have created.

use std::ffi::OsStr;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use remuda_daemon::log;
use rustix::fs::{Gid, Mode, OFlags, Uid};
use rustix::thread::UnshareFlags;

use crate::os::cgroup::Cgroup;

mod builtin_tasks;
mod caller;
mod channel;
mod init;
mod init_process;
pub(crate) mod interpreter;
mod job_defaults;
mod job_process;
pub(crate) mod keyrings;
pub(crate) mod kill_user;
mod launcher;
pub(crate) mod private_network;
pub(crate) mod privileges;
pub(crate) mod root;
mod shared;
mod shares;
#[cfg(test)]
mod tests;
pub(crate) mod trial;
pub(crate) mod user_names;
pub(crate) mod view;

pub(crate) use builtin_tasks::wait_and_enter_sandbox;
pub(crate) use caller::Caller;
pub(crate) use channel::InitMessage;
pub(crate) use init::init_process_main;
pub(crate) use init_process::NamespaceInit;
pub(crate) use job_defaults::{JobDefaults, WorkerMetadata};
pub(crate) use job_process::{Containment, JobPipes, ProcessSpec, SpawnError};
pub use launcher::HIDDEN;
pub(crate) use launcher::Launcher;
pub(crate) use launcher::{
    DEFAULT_OUTPUT_BYTES, EXIT_NOT_EXECUTABLE, EXIT_NOT_FOUND, EXIT_WORKER_FAILED, HelperTask, SOURCES_HASH,
};
pub(crate) use root::RootSpec;
pub(crate) use shares::{Share, Shares};
pub(crate) use view::FilesystemView;

/// A handle to a job that has started.
#[derive(Debug)]
pub(crate) enum SpawnedJob {
    /// The job is a direct child of this process.
    Direct(Child),
    /// The job is a child of an init process that this process started.
    Namespaced(NamespaceInit),
}

impl ProcessSpec {
    /// Returns the cgroups of the job and of its supervisor.
    fn groups(&self) -> Option<(Cgroup, Cgroup)> {
        let lease = Cgroup::at(self.group.clone().filter(|_| self.containment.root.is_none())?);
        Some((lease.child("job"), lease.child("self")))
    }

    /// Spawns the job as its user, in its working directory and in this process's cgroup.
    fn spawn(&self, pipes: JobPipes) -> io::Result<Child> {
        let not_found = || io::Error::from(rustix::io::Errno::NOENT);
        let (words, env) = self.command_and_env();
        let (program, arguments) = words.split_first().ok_or_else(not_found)?;
        let uid = self.containment.user();
        if let Some(uid) = uid {
            pipes.set_owner(uid)?;
        }

        let mut command = if self.terminal {
            // The helper starts a session, which also creates a process group.
            Launcher::reexecuting_current_process().command_with_terminal(&self.command)?
        } else {
            let mut command = Command::new(program);
            command.args(arguments).process_group(0);
            command
        };
        command.env_clear().envs(env).current_dir(&self.work);
        command.stdin(pipes.stdin.map_or_else(Stdio::null, Stdio::from));
        command.stdout(Stdio::from(pipes.stdout)).stderr(Stdio::from(pipes.stderr));

        if let Some(caller) = &self.containment.caller {
            // Setting the group ID makes the standard library use `execvp`, which also runs a script without `#!`.
            return caller.impersonate(|| command.gid(rustix::process::getegid().as_raw()).spawn());
        }
        let Some(uid) = uid else { return command.spawn() };
        command.uid(uid).gid(uid);
        if self.containment.groups.is_empty() && self.containment.writable.is_none() {
            // The standard library clears the supplementary groups when it changes the user.
            return command.spawn();
        }

        // Supplementary groups are only kept if the spawning thread already has the job's user. Linux tracks
        // credentials and Landlock's rules per thread, and children inherit them.
        let spawned = std::thread::scope(|scope| {
            let become_and_spawn = || {
                self.containment.writable.as_deref().map_or(Ok(()), view::read_only::restrict_writes)?;
                privileges::become_user(uid, &self.containment.groups).and_then(|()| command.spawn())
            };
            scope.spawn(become_and_spawn).join()
        });
        spawned.unwrap_or_else(|_| Err(io::Error::other("the thread that starts the job panicked")))
    }

    /// Names the missing interpreter or loader, if that is why [`Self::spawn`] failed with `error`.
    fn explain_missing_interpreter(&self, error: &io::Error) -> Option<String> {
        let program = OsStr::new(self.command.first()?);
        let explain = || {
            interpreter::explain_missing_interpreter(error, program, self.env.get("PATH").map(OsStr::new), &self.work)
        };
        if let Some(caller) = &self.containment.caller {
            return caller.impersonate(|| Ok(explain())).ok()?;
        }
        let Some(uid) = self.containment.user() else { return explain() };
        // The job chooses the path, so the file is read with the job's permissions, on a thread that has given up ours.
        let explain_as_job = || privileges::become_user(uid, &self.containment.groups).ok().and_then(|()| explain());
        std::thread::scope(|scope| std::thread::Builder::new().spawn_scoped(scope, explain_as_job).ok()?.join().ok()?)
    }
}

/// Starts a job. Call this only once, from a process that does nothing else.
pub(crate) fn start_job_process(spec: &ProcessSpec, pipes: JobPipes) -> Result<SpawnedJob, SpawnError> {
    let containment = &spec.containment;
    let group = containment.root.as_ref().map(|root| &root.group).or(spec.group.as_ref());
    if let Some(limit) = &containment.cpus {
        limit.apply(group.cloned().map(Cgroup::at).as_ref()).map_err(SpawnError::Containment)?;
    }
    if let Some(limit) = &containment.memory {
        limit.set(group.map(|group| Cgroup::at(group.join("job"))).as_ref()).map_err(SpawnError::Containment)?;
    }

    if let Some(root) = &containment.root {
        pipes.set_owner(root.spec.ids).and_then(|()| pipes.allow_all_users()).map_err(SpawnError::Containment)?;
    }
    if containment.view.is_some() || containment.root.is_some() {
        return NamespaceInit::start(spec, pipes).map(SpawnedJob::Namespaced);
    }

    privileges::drop_privileges(containment).map_err(SpawnError::Containment)?;
    // Enter the job's cgroup so that the child inherits it. This process has no other threads that would move too.
    let groups = spec.groups();
    if let Some((job, _)) = &groups {
        job.enter().map_err(SpawnError::Containment)?;
    }
    containment.memory.iter().try_for_each(|limit| limit.enter()).map_err(SpawnError::Containment)?;

    let child = spec.spawn(pipes);
    if let Some(Err(error)) = containment.memory.as_ref().map(|limit| limit.leave()) {
        log::say(&format!("cannot move the supervisor out of the job's memory cgroup: {error}"));
    }
    if let Some((_, own)) = &groups
        && let Err(error) = own.enter()
    {
        // Failing to leave the job's cgroup does not affect the job.
        log::say(&format!("cannot move the supervisor out of the job's cgroup: {error}"));
    }

    child.map(SpawnedJob::Direct).map_err(|error| match error.raw_os_error() {
        Some(_) => {
            spec.explain_missing_interpreter(&error).map_or(SpawnError::Command(error), SpawnError::MissingInterpreter)
        }
        None => SpawnError::Containment(error),
    })
}

/// Gives a directory that the agent created to a job's user, and removes everyone else's access.
pub(crate) fn chown_to_job_user(directory: &Path, uid: Option<u32>) -> io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let opened = rustix::fs::open(directory, flags, Mode::empty())?;
    if let Some(uid) = uid {
        rustix::fs::fchown(&opened, Some(Uid::from_raw(uid)), Some(Gid::from_raw(uid)))?;
    }
    Ok(rustix::fs::fchmod(&opened, Mode::RWXU)?)
}

/// Lets all users traverse one of the agent's directories, but not list it.
pub(crate) fn make_traversable(directory: &Path) -> io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let opened = rustix::fs::open(directory, flags, Mode::empty())?;
    Ok(rustix::fs::fchmod(&opened, Mode::RWXU | Mode::XGRP | Mode::XOTH)?)
}

/// Moves this process into new namespaces.
#[expect(deprecated, reason = "unsafe only for tables of open files, which none of our flags concerns")]
pub(crate) fn unshare(flags: UnshareFlags) -> io::Result<()> {
    assert!(!flags.contains(UnshareFlags::FILES), "see above");
    Ok(rustix::thread::unshare(flags)?)
}
