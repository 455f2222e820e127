//! The supervisor's side of a job in namespaces: starts their first process, and speaks with it.
//!
//! A user other than root may make them inside a user namespace, in which it keeps its own number and gets the rights to
//! make the others; these are passed on to the first process as ambient ones, and no further.
//!
//! Where an execution of the same lease runs, its namespaces are entered, and the process that is started is not their first.
//!
//! Invariants
//! * The first process is this one's child, and the first one that this process starts.
//!
//! Never here: what happens inside.

use std::os::fd::OwnedFd;
use std::process::{Command, Stdio};
use std::{fs, io};

use remuda_daemon::log;
use rustix::process::{Pid, Signal, WaitOptions};
use rustix::thread::{CapabilitySet, UnshareFlags};
use tokio::io::Interest;
use tokio::net::UnixStream;

use super::channel::InitMessage;
use super::job_process::{JobPipes, ProcessSpec, SpawnError};
use super::shared::{NamespaceHold, SharedNamespaces};
use super::{channel, shared, trial};
use crate::os::process::Id;
use crate::os::{kernel, process};
use crate::sandbox::{HelperTask, Launcher};

/// The first process of a job's namespaces.
#[derive(Debug)]
pub(crate) struct NamespaceInit {
    /// Its number, as this process sees it.
    pub(crate) pid: Pid,
    line: Line,
    /// Keeps the namespaces of another execution for as long as this one is in them.
    hold: Option<NamespaceHold>,
}

#[derive(Debug)]
enum Line {
    Waiting(OwnedFd),
    Served(UnixStream),
}

impl NamespaceInit {
    /// Makes the namespaces and starts the job in them; returns when it runs, or is known not to.
    pub(super) fn start(spec: &ProcessSpec, pipes: JobPipes) -> Result<Self, SpawnError> {
        let hold = spec.shared.as_deref().map(|path| SharedNamespaces::open(path).and_then(SharedNamespaces::hold));
        let hold = hold.transpose().map_err(SpawnError::Containment)?;
        let joins = hold.as_ref().map_or(spec.joins, |hold| hold.joined);
        let spec = ProcessSpec { joins, ..spec.clone() };
        let (pid, line) = spawn_init(&spec, pipes).map_err(SpawnError::Containment)?;
        let message = channel::receive_message(&line);
        if let Ok(Some(InitMessage::Started)) = message {
            if let (Some(hold), None) = (&hold, joins)
                && let Ok(Some(first)) = process::read(pid.as_raw_nonzero().get())
            {
                hold.name(first.id);
            }
            return Ok(Self { pid, line: Line::Waiting(line), hold: hold.filter(|_| joins.is_some()) });
        }
        // It ends at the end of its line, if nobody holds its namespaces, and is reaped here, before this process ends.
        drop((line, hold));
        let was_killed = ends_killed(pid);
        Err(refusal(message.map_err(SpawnError::Containment)?, was_killed))
    }

    /// The first process and the job's, as the host knows them.
    pub(crate) fn ids(&self) -> io::Result<(Option<Id>, Option<Id>)> {
        let id = |pid| Ok::<_, io::Error>(process::read(pid)?.map(|process| process.id));
        let own = self.pid.as_raw_nonzero().get();
        // Listed by the thread that started them. Where the kernel has no such list the job is known as a descendant.
        let threads = fs::read_dir(format!("/proc/{own}/task")).into_iter().flatten().flatten();
        let mut children = threads.filter_map(|thread| kernel::text(thread.path().join("children")).ok());
        let job = children.find_map(|children| children.split_whitespace().next()?.parse().ok());
        Ok((id(own)?, job.map(id).transpose()?.flatten()))
    }

    /// Lets the line be waited for; inside a runtime.
    pub(crate) fn serve(self) -> io::Result<Self> {
        let line = match self.line {
            Line::Waiting(line) => Line::Served(channel::into_stream(line)?),
            served @ Line::Served(_) => served,
        };
        Ok(Self { pid: self.pid, line, hold: self.hold })
    }

    /// The next message; waits for ever once the line is at its end.
    pub(crate) async fn next_message(&self) -> Option<InitMessage> {
        let Line::Served(line) = &self.line else { return std::future::pending().await };
        loop {
            if line.readable().await.is_err() {
                return std::future::pending().await;
            }
            match line.try_io(Interest::READABLE, || channel::receive_message(line)) {
                Ok(Some(message)) => return Some(message),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                // Its end is seen as a child's.
                Ok(None) | Err(_) => return std::future::pending().await,
            }
        }
    }

    /// What was sent and not received yet, without waiting.
    pub(crate) fn last_message(&self) -> Option<InitMessage> {
        match &self.line {
            Line::Served(line) => channel::receive_message(line).ok().flatten(),
            Line::Waiting(_) => None,
        }
    }

    /// Sends a signal to the job; one that has ended needs none.
    pub(crate) fn signal(&self, number: u8) {
        let sent = match &self.line {
            Line::Served(line) => channel::send_signal(line, number),
            Line::Waiting(line) => channel::send_signal(line, number),
        };
        if let Err(error) = sent {
            log::say(&format!("signal {number} is lost: {error}"));
        }
    }
}

/// Starts the first process, and sends it the job's spec.
fn spawn_init(spec: &ProcessSpec, pipes: JobPipes) -> io::Result<(Pid, OwnedFd)> {
    let (line, theirs) = channel::pair()?;
    let mut command = Launcher::again().command(&HelperTask::Init {})?;
    command.stdin(Stdio::from(theirs)).stdout(Stdio::null()).stderr(Stdio::inherit());
    let entered = spec.joins.map_or_else(new_pids, join_pids);
    entered.map_err(|error| trial::explained("namespaces", &error))?;
    let pid = spawn(&mut command)?;
    drop(command);
    channel::send_spec(&line, spec, &pipes)?;
    Ok((pid, line))
}

/// Why no job runs, by what the first process has said. `was_killed`: it was, as the kernel does for want of memory.
fn refusal(message: Option<InitMessage>, was_killed: bool) -> SpawnError {
    let (words, passes) = match message {
        Some(InitMessage::Refused { errno }) => return SpawnError::Command(io::Error::from_raw_os_error(errno)),
        Some(InitMessage::MissingInterpreter { explanation }) => return SpawnError::MissingInterpreter(explanation),
        Some(InitMessage::Uncontained { words, passes }) => (words, passes),
        Some(InitMessage::Started | InitMessage::Ended { .. } | InitMessage::Childless) | None => {
            ("the namespaces' first process ended".to_owned(), was_killed)
        }
    };
    let kind = if passes { io::ErrorKind::Interrupted } else { io::ErrorKind::Other };
    SpawnError::Containment(io::Error::new(kind, words))
}

/// Waits for a child's end. True if it was killed.
fn ends_killed(pid: Pid) -> bool {
    loop {
        match rustix::process::waitpid(Some(pid), WaitOptions::empty()) {
            Err(rustix::io::Errno::INTR) => {}
            Ok(Some((_, status))) => return status.terminating_signal() == Some(Signal::KILL.as_raw()),
            Ok(None) | Err(_) => return false,
        }
    }
}

fn spawn(command: &mut Command) -> io::Result<Pid> {
    let pid = i32::try_from(command.spawn()?.id()).ok().and_then(Pid::from_raw);
    pid.ok_or_else(|| io::Error::other("a child without a number"))
}

/// What making and entering a view takes.
const RIGHTS: &[CapabilitySet] =
    &[CapabilitySet::SYS_ADMIN, CapabilitySet::DAC_OVERRIDE, CapabilitySet::SETPCAP, CapabilitySet::SYS_CHROOT];

/// From here on children of this process are in a pid namespace of their own.
fn new_pids() -> io::Result<()> {
    let (user, group) = (rustix::process::geteuid(), rustix::process::getegid());
    if user.is_root() {
        return super::unshare(UnshareFlags::NEWPID);
    }
    super::unshare(UnshareFlags::NEWUSER | UnshareFlags::NEWPID)?;
    let (user, group) = (user.as_raw(), group.as_raw());
    fs::write("/proc/self/setgroups", "deny")?;
    fs::write("/proc/self/uid_map", format!("{user} {user} 1"))?;
    fs::write("/proc/self/gid_map", format!("{group} {group} 1"))?;
    pass_on_rights(RIGHTS)
}

/// From here on children of this process are in the pid namespace that has this first process.
fn join_pids(first: Id) -> io::Result<()> {
    shared::enter_pids(first)?;
    if rustix::process::geteuid().is_root() {
        return Ok(());
    }
    pass_on_rights(RIGHTS)
}

/// Has the next process that is executed keep these rights over the user namespace.
fn pass_on_rights(rights: &[CapabilitySet]) -> io::Result<()> {
    let mut sets = rustix::thread::capabilities(None)?;
    sets.inheritable = sets.permitted;
    rustix::thread::set_capabilities(None, sets)?;
    for capability in rights {
        rustix::thread::configure_capability_in_ambient_set(*capability, true)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_may_pass_inside_may_pass_outside() {
        let passes = |message, was_killed| match refusal(message, was_killed) {
            SpawnError::Command(error) | SpawnError::Containment(error) => trial::may_pass(&error),
            SpawnError::MissingInterpreter(explanation) => panic!("{explanation}"),
        };
        let (theirs, line) = channel::pair().unwrap();
        for sent in [true, false] {
            // More than a message takes.
            let message = InitMessage::Uncontained { words: "x".repeat(10_000), passes: sent };
            channel::send_message(&theirs, &message).unwrap();
            assert_eq!(passes(channel::receive_message(&line).unwrap(), false), sent);
        }
        let silent = |script: &str| {
            let pid = spawn(Command::new("sh").args(["-c", script])).unwrap();
            passes(None, ends_killed(pid))
        };
        assert!(silent("kill -9 $$"), "as for want of memory");
        assert!(!silent("exit 1") && !silent("kill -15 $$"));
    }
}
