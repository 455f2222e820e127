//! The supervisor's side of a namespaced job: starts the init process and communicates with it.
//!
//! A non-root user can create the namespaces inside a user namespace, where it keeps its uid and gains the necessary
//! capabilities. These are passed to init as ambient capabilities, and no further.
//!
//! If another execution of the same lease is running, init joins its namespaces instead of being their first process.
//!
//! # Invariants
//!
//! * Init is this process's child, and the first one that it starts.

use std::os::fd::OwnedFd;
use std::process::{Command, Stdio};
use std::{fs, io};

use remuda_daemon::log;
use rustix::process::{Pid, Signal, WaitOptions};
use rustix::thread::{CapabilitySet, LinkNameSpaceType, UnshareFlags};
use tokio::io::Interest;
use tokio::net::UnixStream;

use super::channel::InitMessage;
use super::job_process::{JobPipes, ProcessSpec, SpawnError};
use super::shared::{NamespaceLock, SharedNamespaces};
use super::{channel, privileges, shared, trial};
use crate::os::process::Id;
use crate::os::{kernel, process};
use crate::sandbox::{HelperTask, Launcher};

/// The supervisor's handle to the init process of a job's namespaces.
#[derive(Debug)]
pub(crate) struct NamespaceInit {
    /// The init process's pid, as seen by this process.
    pub(crate) pid: Pid,
    socket: InitChannelSocket,
    /// A lock that keeps the namespaces alive while this command is in them, if they are shared with other commands of
    /// the lease.
    hold: Option<NamespaceLock>,
}

#[derive(Debug)]
enum InitChannelSocket {
    Blocking(OwnedFd),
    Async(UnixStream),
}

impl NamespaceInit {
    /// Creates the namespaces and starts the job in them. Returns once the job is running or has failed to start.
    pub(super) fn start(spec: &ProcessSpec, pipes: JobPipes) -> Result<Self, SpawnError> {
        let hold = spec.shared.as_deref().map(|path| SharedNamespaces::open(path).and_then(SharedNamespaces::acquire));
        let hold = hold.transpose().map_err(SpawnError::Containment)?;
        let joins = hold.as_ref().map_or(spec.joins, |hold| hold.joined);
        let spec = ProcessSpec { joins, ..spec.clone() };
        let (pid, socket) = spawn_init(&spec, pipes).map_err(SpawnError::Containment)?;
        let message = channel::receive_message(&socket);
        if let Ok(Some(InitMessage::Started)) = message {
            if let (Some(hold), None) = (&hold, joins)
                && let Ok(Some(first)) = process::read(pid.as_raw_nonzero().get())
            {
                hold.record_init_process(first.id);
            }
            return Ok(Self {
                pid,
                socket: InitChannelSocket::Blocking(socket),
                hold: hold.filter(|_| joins.is_some()),
            });
        }
        // Init exits when the channel closes, unless someone holds its namespaces. Reap it before this process exits.
        drop((socket, hold));
        let was_killed = wait_and_check_sigkill(pid);
        Err(to_spawn_error(message.map_err(SpawnError::Containment)?, was_killed))
    }

    /// Returns the IDs of the init process and the job's main process, as the host sees them.
    pub(crate) fn ids(&self) -> io::Result<(Option<Id>, Option<Id>)> {
        let id = |pid| Ok::<_, io::Error>(process::read(pid)?.map(|process| process.id));
        let own = self.pid.as_raw_nonzero().get();
        // Children are listed under the thread that started them. If the kernel has no such list, the job is still
        // found as a descendant.
        let threads = fs::read_dir(format!("/proc/{own}/task")).into_iter().flatten().flatten();
        let mut children = threads.filter_map(|thread| kernel::read_text(thread.path().join("children")).ok());
        let job = children.find_map(|children| children.split_whitespace().next()?.parse().ok());
        Ok((id(own)?, job.map(id).transpose()?.flatten()))
    }

    /// Makes the channel asynchronous. Must be called within a tokio runtime.
    pub(crate) fn into_async(self) -> io::Result<Self> {
        let socket = match self.socket {
            InitChannelSocket::Blocking(socket) => InitChannelSocket::Async(channel::into_stream(socket)?),
            served @ InitChannelSocket::Async(_) => served,
        };
        Ok(Self { pid: self.pid, socket, hold: self.hold })
    }

    /// Waits for the next message. Never returns once the channel has closed.
    pub(crate) async fn next_message(&self) -> Option<InitMessage> {
        let InitChannelSocket::Async(socket) = &self.socket else { return std::future::pending().await };
        loop {
            if socket.readable().await.is_err() {
                return std::future::pending().await;
            }
            match socket.try_io(Interest::READABLE, || channel::receive_message(socket)) {
                Ok(Some(message)) => return Some(message),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                // Init's exit is detected by reaping it instead.
                Ok(None) | Err(_) => return std::future::pending().await,
            }
        }
    }

    /// Returns a pending message, if there is one, without waiting.
    pub(crate) fn pending_message(&self) -> Option<InitMessage> {
        match &self.socket {
            InitChannelSocket::Async(socket) => channel::receive_message(socket).ok().flatten(),
            InitChannelSocket::Blocking(_) => None,
        }
    }

    /// Sends a signal to the job. A failure is only logged, since a job that has ended needs no signal.
    pub(crate) fn signal(&self, number: u8) {
        let sent = match &self.socket {
            InitChannelSocket::Async(socket) => channel::send_signal(socket, number),
            InitChannelSocket::Blocking(socket) => channel::send_signal(socket, number),
        };
        if let Err(error) = sent {
            log::say(&format!("cannot forward signal {number} to the job: {error}"));
        }
    }
}

/// Starts the init process and sends it the job's spec.
fn spawn_init(spec: &ProcessSpec, pipes: JobPipes) -> io::Result<(Pid, OwnedFd)> {
    let (socket, theirs) = channel::socket_pair()?;
    let mut command = Launcher::reexecuting_current_process().command(&HelperTask::Init {})?;
    command.stdin(Stdio::from(theirs)).stdout(Stdio::null()).stderr(Stdio::inherit());
    let entered = enter_namespaces(spec);
    entered.map_err(|error| trial::with_context("namespaces", &error))?;
    let pid = spawn(&mut command)?;
    drop(command);
    channel::send_process_spec(&socket, spec, &pipes)?;
    Ok((pid, socket))
}

/// Converts a message from the init process of a job's namespaces into the reason that the job did not start.
/// `was_killed` means that the init process got SIGKILL, for example from the OOM killer.
fn to_spawn_error(message: Option<InitMessage>, was_killed: bool) -> SpawnError {
    let (message_text, passes) = match message {
        Some(InitMessage::Refused { errno }) => return SpawnError::Command(io::Error::from_raw_os_error(errno)),
        Some(InitMessage::MissingInterpreter { explanation }) => return SpawnError::MissingInterpreter(explanation),
        Some(InitMessage::Uncontained { words: message_text, passes }) => (message_text, passes),
        Some(InitMessage::Started | InitMessage::Ended { .. } | InitMessage::Childless) | None => {
            ("the init process of the job's namespaces exited before the job started".to_owned(), was_killed)
        }
    };
    let kind = if passes { io::ErrorKind::Interrupted } else { io::ErrorKind::Other };
    SpawnError::Containment(io::Error::new(kind, message_text))
}

/// Waits for a child to exit. Returns `true` if it was killed by SIGKILL.
fn wait_and_check_sigkill(pid: Pid) -> bool {
    loop {
        match rustix::process::waitpid(Some(pid), WaitOptions::empty()) {
            Err(rustix::io::Errno::INTR) => {}
            Ok(Some((_, status))) => return status.terminating_signal() == Some(Signal::KILL.as_raw()),
            Ok(None) | Err(_) => return false,
        }
    }
}

fn spawn(command: &mut Command) -> io::Result<Pid> {
    Ok(Pid::from_child(&command.spawn()?))
}

/// The capabilities needed to set up and enter a job's file system view.
const MOUNT_SETUP_CAPABILITIES: CapabilitySet = CapabilitySet::SYS_ADMIN
    .union(CapabilitySet::DAC_OVERRIDE)
    .union(CapabilitySet::SETPCAP)
    .union(CapabilitySet::SYS_CHROOT);

/// Enters the job's user and network namespaces, and puts this process's future children in its pid namespace.
fn enter_namespaces(spec: &ProcessSpec) -> io::Result<()> {
    let is_root = rustix::process::geteuid().is_root();
    let network = spec.containment.network;
    if !is_root {
        // In either case, this gains the capabilities of the namespace's creator.
        match spec.joins.or(network) {
            Some(owner) => shared::enter_namespace_of(owner, "user", LinkNameSpaceType::User)?,
            None => privileges::enter_new_user_namespace()?,
        }
        privileges::keep_capabilities_on_exec(MOUNT_SETUP_CAPABILITIES)?;
    }

    if let Some(keeper) = network {
        shared::enter_namespace_of(spec.joins.unwrap_or(keeper), "net", LinkNameSpaceType::Network)?;
        // `ping` needs this setting, because a job cannot gain privileges.
        let group = spec.containment.uid.unwrap_or(rustix::process::getegid().as_raw());
        let _ = fs::write("/proc/sys/net/ipv4/ping_group_range", format!("{group} {group}"));
    }
    match spec.joins {
        Some(init) => shared::enter_namespace_of(init, "pid", LinkNameSpaceType::ProcessID),
        None => super::unshare(UnshareFlags::NEWPID),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transient_errors_in_init_stay_transient_in_the_supervisor() {
        let passes = |message, was_killed| match to_spawn_error(message, was_killed) {
            SpawnError::Command(error) | SpawnError::Containment(error) => trial::is_transient_error(&error),
            SpawnError::MissingInterpreter(explanation) => panic!("{explanation}"),
        };
        let (theirs, socket) = channel::socket_pair().unwrap();
        for sent in [true, false] {
            // The text is longer than a message can hold.
            let message = InitMessage::Uncontained { words: "x".repeat(10_000), passes: sent };
            channel::send_message(&theirs, &message).unwrap();
            assert_eq!(passes(channel::receive_message(&socket).unwrap(), false), sent);
        }
        let silent = |script: &str| {
            let pid = spawn(Command::new("sh").args(["-c", script])).unwrap();
            passes(None, wait_and_check_sigkill(pid))
        };
        assert!(silent("kill -9 $$"), "a SIGKILL must be treated like an OOM kill");
        assert!(!silent("exit 1") && !silent("kill -15 $$"));
    }
}
