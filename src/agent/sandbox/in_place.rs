//! Work of the helper's own in a job's place: with the job's user, rights, group and view, and without a program.
//!
//! A job's root may have none of the libraries that the helper is loaded with. So a process of it is there before the view is made,
//! and goes to its place afterwards.
//!
//! ```text
//!   init ──spawn──> helper, which waits           init makes the view
//!        ──spec and pipes──> helper: enters the view, becomes the job's user, works
//! ```
//!
//! Invariants
//! * The helper has given up all that a job does not have before it looks at anything of the job's.
//!
//! Never here: the work.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Stdio};

use super::job_process::{JobPipes, ProcessSpec};
use super::{channel, privileges, shared};
use crate::os::process::{self, Id};
use crate::sandbox::{HelperTask, Launcher};
use crate::transfer::RESULTS_LIMIT_VARIABLE;

/// The variables that the helper itself has: for copies, and by which cleaning knows it.
const HEEDED: [&str; 4] = ["HOME", "REMUDA_EPOCH", "REMUDA_LEASE_MARK", RESULTS_LIMIT_VARIABLE];

/// A process of the helper that waits for its place.
pub(super) struct WaitingHelper {
    child: Child,
    line: OwnedFd,
    /// Who makes the view, by its number outside.
    init: Id,
}

impl WaitingHelper {
    /// Starts it. To be called by the job's first process before it enters anything.
    pub(super) fn start(spec: &ProcessSpec) -> io::Result<Self> {
        let (line, theirs) = channel::pair()?;
        let mut command = Launcher::again().command(&HelperTask::InPlace {})?;
        // It begins with the agent's rights, so that it must not heed what the caller gives, such as LD_PRELOAD.
        command.env_clear().envs(spec.env.iter().filter(|(name, _)| HEEDED.contains(&name.as_str())));
        if !spec.terminal {
            command.process_group(0);
        }
        command.stdin(Stdio::from(theirs)).stdout(Stdio::null()).stderr(Stdio::inherit());
        Ok(Self { child: command.spawn()?, line, init: own_outside()? })
    }

    /// Has it go to its place, which is ready.
    pub(super) fn begin(self, spec: &ProcessSpec, pipes: &JobPipes) -> io::Result<Child> {
        if let Some(uid) = spec.containment.user() {
            pipes.hand_over(uid)?;
        }
        channel::send_spec(&self.line, &ProcessSpec { joins: Some(self.init), ..spec.clone() }, pipes)?;
        Ok(self.child)
    }
}

/// This process as the host knows it, whose /proc is still there. The process itself knows its number inside.
fn own_outside() -> io::Result<Id> {
    let unknown = || io::Error::other("/proc does not show this process");
    let pid = std::fs::read_link("/proc/self")?;
    let pid = pid.to_str().and_then(|pid| pid.parse().ok()).ok_or_else(unknown)?;
    Ok(process::read(pid)?.ok_or_else(unknown)?.id)
}

/// Waits for the place, and goes there. Gives what is to be done.
pub(crate) fn take_place() -> io::Result<ProcessSpec> {
    let (spec, pipes) = channel::receive_spec(rustix::stdio::stdin())?;
    // What follows may fail, which the caller is to see.
    rustix::stdio::dup2_stderr(&pipes.stderr)?;
    let nothing = File::open("/dev/null")?;
    if let Some((job, _)) = spec.groups() {
        job.enter()?;
    }
    if let Some(root) = &spec.containment.root {
        root.enter()?;
    } else {
        spec.joins.map(shared::enter_view).transpose()?;
        privileges::give_up(&spec.containment)?;
    }
    if let Some(uid) = spec.containment.user() {
        privileges::become_user(uid, &spec.containment.groups)?;
    }
    std::env::set_current_dir(&spec.work)?;
    match &pipes.stdin {
        Some(stdin) => rustix::stdio::dup2_stdin(stdin)?,
        None => rustix::stdio::dup2_stdin(&nothing)?,
    }
    rustix::stdio::dup2_stdout(&pipes.stdout)?;
    Ok(spec)
}
