//! The init process of a job's namespaces, which sets up the file system view, starts the job and reaps zombies.
//!
//! The supervisor starts init by re-executing itself, and stays outside so that the job cannot see its records and
//! streams. When init exits, the kernel kills every process in its pid namespace, so nothing of the job outlives it.
//! Other executions of the lease may share that namespace and must not die with this one, so init keeps running for as
//! long as they do, even without its supervisor.
//!
//! ```text
//!   supervisor ──spec, signals───> init ──spawn──> job ──fork──> ... orphans come back to init
//!        ^────started, ended────────┘
//! ```
//!
//! An init that joins an earlier execution's namespaces is not pid 1 there, but otherwise works the same way.
//!
//! # Invariants
//!
//! * The first process in a set of namespaces exits only when no other execution is in them.
//! * No process of a job outlives its supervisor, since nothing would record it.
//! * The job's exit is reported exactly once.

use std::io;
use std::process::ExitCode;
use std::time::Duration;

use remuda_daemon::log;
use rustix::process::{Pid, WaitOptions};
use tokio::io::Interest;
use tokio::net::UnixStream;
use tokio::signal::unix::{SignalKind, signal};

use super::builtin_tasks::WaitingHelperProcess;
use super::channel::InitMessage;
use super::job_process::{JobPipes, ProcessSpec};
use super::shared::SharedNamespaces;
use super::{channel, privileges, shared, trial, view};
use crate::os::process;
use crate::os::signals::deliver_signal;

/// The first file descriptor after the standard streams.
const FIRST_NON_STDIO_FD: i32 = 3;
/// How often the init process of a job's namespaces checks whether it can exit. It may be waiting for the lease's other
/// commands to leave the namespaces, or for a job without a supervisor to end. Polling is a fallback, because a command
/// wakes the init process when it leaves, unless it is killed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the init process. Standard input is the channel to the supervisor.
pub(crate) fn init_process_main() -> ExitCode {
    // Start a new session, so that a signal to this process group does not hit the supervisor.
    let _ = rustix::process::setsid();
    match run_init() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            log::say(&format!("first process: {error}"));
            ExitCode::FAILURE
        }
    }
}

fn run_init() -> io::Result<()> {
    let socket = rustix::io::fcntl_dupfd_cloexec(rustix::stdio::stdin(), FIRST_NON_STDIO_FD)?;
    rustix::stdio::dup2_stdin(std::fs::File::open("/dev/null")?)?;
    let (spec, pipes) = channel::receive_process_spec(&socket)?;

    let is_first = spec.joins.is_none();
    // Open the file now, before the job's view hides it.
    let shared = spec.shared.as_deref().filter(|_| is_first).map(SharedNamespaces::open).transpose()?;
    if !is_first {
        // Adopt this job's orphans, which would otherwise go to the first execution's init.
        let _ = rustix::process::set_child_subreaper(Some(rustix::process::getpid()));
    }

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    if spec.containment.root.is_some() {
        // In a fresh root, init runs as the job's user. Survive a `kill -TERM -1` from the job, even if that is the
        // first thing it does.
        let _inside = runtime.enter();
        for kind in [SignalKind::hangup(), SignalKind::interrupt(), SignalKind::terminate()] {
            drop(signal(kind)?);
        }
    }

    let (job, upkeep) = match set_up_and_start_job(&spec, pipes) {
        Ok(started) => started,
        Err(message) => return channel::send_message(&socket, &message),
    };
    // If the supervisor is gone, we notice when the channel closes, and then kill the job.
    let _ = channel::send_message(&socket, &InitMessage::Started);

    if let Some(upkeep) = upkeep {
        runtime.spawn(upkeep.run());
    }
    runtime.block_on(async {
        let socket = Some(channel::into_stream(socket)?);
        InitProcessState { socket, job: Some(job), shared }.serve().await
    })
}

/// Sets up the job's sandbox and starts the job. Also returns the upkeep of the view, if this process has built one.
fn set_up_and_start_job(spec: &ProcessSpec, pipes: JobPipes) -> Result<(Pid, Option<view::ViewUpkeep>), InitMessage> {
    let uncontained = |error: io::Error| InitMessage::Uncontained {
        words: error.to_string(),
        passes: trial::is_transient_error(&error),
    };

    let containment = &spec.containment;
    let groups = spec.groups();
    containment.memory.iter().try_for_each(|limit| limit.enter()).map_err(uncontained)?;
    containment.root.iter().try_for_each(|root| root.enter_cgroup()).map_err(uncontained)?;

    // Start the helper early, because a fresh root may lack its libraries. Terminal jobs need it to start their
    // session.
    let needs_helper = if spec.terminal { containment.root.is_some() } else { spec.is_own };
    let helper = needs_helper.then(|| WaitingHelperProcess::start(spec)).transpose().map_err(uncontained)?;

    let mut upkeep = None;
    match (&containment.root, &containment.view, &containment.caller, spec.joins) {
        (Some(root), ..) => root.enter(),
        (None, Some(view), Some(caller), _) => view::enter_callers_view(view, caller, spec),
        (None, Some(_), None, Some(first)) => shared::enter_mount_and_ipc_namespaces(first),
        (None, Some(view), None, None) => view::enter_filesystem_view(view, containment).map(|it| upkeep = Some(it)),
        (None, None, ..) => Ok(()),
    }
    .map_err(uncontained)?;
    if containment.root.is_none() {
        privileges::drop_privileges(containment).map_err(uncontained)?;
    }

    // Enter the job's cgroup so that the child inherits it.
    if let Some((job, _)) = &groups {
        job.enter().map_err(uncontained)?;
    }
    let child = match helper {
        Some(helper) => helper.enter_sandbox(spec, &pipes),
        None => spec.spawn(pipes),
    };
    if let Some((_, own)) = &groups {
        // Failing to leave the job's cgroup does not affect the job.
        let _ = own.enter();
    }

    let child = child.map_err(|error| match error.raw_os_error() {
        Some(errno) => match spec.explain_missing_interpreter(&error) {
            Some(explanation) => InitMessage::MissingInterpreter { explanation },
            None => InitMessage::Refused { errno },
        },
        None => uncontained(error),
    })?;
    Ok((Pid::from_child(&child), upkeep))
}

/// The state of the init process once the job is running.
struct InitProcessState {
    /// The channel to the supervisor, or `None` once the supervisor is gone.
    socket: Option<UnixStream>,
    /// The job's main process, or `None` once it has exited.
    job: Option<Pid>,
    /// The lock file that tracks the lease's other commands in these namespaces. It is only set if this process is the
    /// namespaces' pid 1.
    shared: Option<SharedNamespaces>,
}

impl InitProcessState {
    async fn serve(mut self) -> io::Result<()> {
        let mut children = signal(SignalKind::child())?;
        let mut has_reported_childless = false;
        loop {
            let childless = self.reap()?;
            if self.may_exit(childless) {
                return Ok(());
            }

            if childless && !has_reported_childless {
                // Tell the supervisor, so that it need not wait for the other executions.
                has_reported_childless = true;
                self.notify_supervisor(&InitMessage::Childless);
            }
            if !childless && self.socket.is_none() {
                kill_job();
            }

            tokio::select! {
                _ = children.recv() => {}
                () = tokio::time::sleep(POLL_INTERVAL), if childless || self.socket.is_none() => {}
                number = next_signal(self.socket.as_ref()) => match number {
                    Some(number) => self.forward_signal(number),
                    None => self.socket = None,
                },
            }
        }
    }

    /// Returns `true` if this init process is no longer needed. `childless` says whether all of its children have
    /// exited. If it is pid 1 of its namespaces, its exit kills everything left in them.
    fn may_exit(&self, childless: bool) -> bool {
        match &self.shared {
            Some(shared) => (childless || self.socket.is_none()) && shared.close_if_unused(),
            None => childless,
        }
    }

    /// Reaps exited children. Returns `true` once there are no children left.
    fn reap(&mut self) -> io::Result<bool> {
        loop {
            match rustix::process::wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) if Some(pid) == self.job => {
                    self.job = None;
                    let code = status.exit_status().unwrap_or(0);
                    let signal = status.terminating_signal().unwrap_or(0);
                    self.notify_supervisor(&InitMessage::Ended { code, signal });
                }
                Ok(Some(_)) => {}
                Ok(None) => return Ok(false),
                Err(rustix::io::Errno::CHILD) => return Ok(true),
                Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Sends a message to the supervisor, and treats the supervisor as gone if that fails.
    fn notify_supervisor(&mut self, message: &InitMessage) {
        if self.socket.as_ref().is_some_and(|socket| channel::send_message(socket, message).is_err()) {
            self.socket = None;
        }
    }

    /// Forwards a signal to the job.
    fn forward_signal(&self, number: u8) {
        if let Some(job) = self.job {
            deliver_signal(job, number);
        }
    }
}

/// Kills the job, its descendants and any orphans that this process has adopted.
fn kill_job() {
    if let Err(error) = process::own().and_then(process::kill_process_tree) {
        log::say(&format!("cannot kill the job after its supervisor exited: {error}"));
    }
}

/// Waits for the next signal number, and returns `None` when the supervisor disconnects. Never returns if it has
/// already disconnected.
async fn next_signal(socket: Option<&UnixStream>) -> Option<u8> {
    let Some(socket) = socket else { return std::future::pending().await };
    loop {
        if socket.readable().await.is_err() {
            return None;
        }
        match socket.try_io(Interest::READABLE, || channel::receive_signal(socket)) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            received => return received.ok().flatten(),
        }
    }
}
