//! Runs tasks that are built into the agent's helper program, such as file copies, inside a job's sandbox, with the
//! job's user, privileges, cgroup and file system view, without executing a new program.
//!
//! A job's root may lack the libraries that the helper needs. The helper process is therefore started before the view
//! is set up, and enters the sandbox afterwards.
//!
//! ```text
//!   init ──spawn──> helper, which waits           init sets up the view
//!        ──spec and pipes──> helper: enters the view, becomes the job's user, runs the task
//! ```
//!
//! # Invariants
//!
//! * The helper drops every privilege that the job lacks before it touches any of the job's files.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Stdio};

use super::job_process::{JobPipes, ProcessSpec};
use super::{channel, privileges, shared};
use crate::os::process::{self, Id};
use crate::sandbox::{HelperTask, Launcher};
use crate::transfer::{CACHE_VARIABLE, JOB_START_VARIABLE, ORIGIN_VARIABLE, RESULTS_LIMIT_VARIABLE};

/// The environment variables passed to the helper process: those that file copies need, and those that name its
/// lease.
const HELPER_ENV_VARIABLES: [&str; 7] = [
    "HOME",
    "REMUDA_EPOCH",
    "REMUDA_LEASE_MARK",
    CACHE_VARIABLE,
    JOB_START_VARIABLE,
    ORIGIN_VARIABLE,
    RESULTS_LIMIT_VARIABLE,
];

/// A helper process that is waiting to enter a job's sandbox.
pub(super) struct WaitingHelperProcess {
    child: Child,
    socket: OwnedFd,
    /// The init process that sets up the job's view of the file system, with its pid as seen from the host.
    init: Id,
}

impl WaitingHelperProcess {
    /// Starts the helper process that will run a built-in task, such as a file copy. The job's init process must call
    /// this before it enters the sandbox.
    pub(super) fn start(spec: &ProcessSpec) -> io::Result<Self> {
        let (socket, theirs) = channel::socket_pair()?;
        let mut command = Launcher::reexecuting_current_process().command(&HelperTask::InPlace {})?;
        // The helper starts with the agent's privileges, so it must not get caller-supplied variables such as
        // LD_PRELOAD.
        command.env_clear().envs(spec.env.iter().filter(|(name, _)| HELPER_ENV_VARIABLES.contains(&name.as_str())));
        if !spec.terminal {
            command.process_group(0);
        }
        command.stdin(Stdio::from(theirs)).stdout(Stdio::null()).stderr(Stdio::inherit());
        Ok(Self { child: command.spawn()?, socket, init: own_process_id_on_host()? })
    }

    /// Tells the helper process to enter the sandbox, which must be ready.
    pub(super) fn enter_sandbox(self, spec: &ProcessSpec, pipes: &JobPipes) -> io::Result<Child> {
        if let Some(uid) = spec.containment.user() {
            pipes.set_owner(uid)?;
        }
        channel::send_process_spec(&self.socket, &ProcessSpec { joins: Some(self.init), ..spec.clone() }, pipes)?;
        Ok(self.child)
    }
}

/// Returns this process's ID as the host sees it, using the host's /proc, which is still mounted. `getpid` would return
/// the pid inside the namespace.
fn own_process_id_on_host() -> io::Result<Id> {
    let unknown = || io::Error::other("/proc does not show this process");
    let pid = std::fs::read_link("/proc/self")?;
    let pid = pid.to_str().and_then(|pid| pid.parse().ok()).ok_or_else(unknown)?;
    Ok(process::read(pid)?.ok_or_else(unknown)?.id)
}

/// Waits until the job's sandbox is ready and enters it. Returns the spec of the task to run.
pub(crate) fn wait_and_enter_sandbox() -> io::Result<ProcessSpec> {
    let (spec, pipes) = channel::receive_process_spec(rustix::stdio::stdin())?;
    // Redirect stderr first, so that the caller sees any errors from the steps below.
    rustix::stdio::dup2_stderr(&pipes.stderr)?;
    let dev_null = File::open("/dev/null")?;

    if let Some((job, _)) = spec.groups() {
        job.enter()?;
    }
    if let Some(root) = &spec.containment.root {
        root.enter()?;
    } else {
        spec.joins.map(shared::enter_mount_and_ipc_namespaces).transpose()?;
        privileges::drop_privileges(&spec.containment)?;
    }
    if let Some(uid) = spec.containment.user() {
        privileges::become_user(uid, &spec.containment.groups)?;
    }

    std::env::set_current_dir(&spec.work)?;
    match &pipes.stdin {
        Some(stdin) => rustix::stdio::dup2_stdin(stdin)?,
        None => rustix::stdio::dup2_stdin(&dev_null)?,
    }
    rustix::stdio::dup2_stdout(&pipes.stdout)?;
    Ok(spec)
}
