//! What a job is started with: its command, its pipes and its containment.
//!
//! A supervisor has it from the spec that the agent wrote, and hands it on to the first process of the job's namespaces.
//!
//! Never here: starting anything.

use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;

use rustix::fs::{FileType, Gid, Mode, Uid};
use serde::{Deserialize, Serialize};

use super::root::RootPlace;
use super::view::View;
use crate::os::memory_limit::MemoryLimit;
use crate::os::process::Id;

/// How a job is contained.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Containment {
    /// Its user's and its group's number; none for the agent's own.
    pub(crate) uid: Option<u32>,
    /// Whether the way to rights that it does not have is closed.
    pub(crate) privileges: bool,
    /// Whether the kernel's keyrings are out of its reach; only where privileges are closed, too.
    #[serde(default)]
    pub(crate) keyrings: bool,
    /// What it sees of the host, in namespaces of its own; none for none.
    pub(crate) view: Option<View>,
    /// Further groups of its user, where that is not the agent's.
    #[serde(default)]
    pub(crate) groups: Vec<u32>,
    /// Processes and threads that its user may have, where that is not the agent's; none for what the smallest host gives.
    #[serde(default)]
    pub(crate) processes: Option<u64>,
    /// The memory that it may have; none for the host's.
    #[serde(default)]
    pub(crate) memory: Option<MemoryLimit>,
    /// Its fresh root, which stands in for user, rights and view.
    #[serde(default)]
    pub(crate) root: Option<Box<RootPlace>>,
}

impl Containment {
    /// The user that the job is started with; none for that of who starts it.
    pub(super) fn user(&self) -> Option<u32> {
        self.uid.filter(|_| self.root.is_none())
    }
}

/// What is to be started.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct ProcessSpec {
    pub(crate) command: Vec<String>,
    pub(crate) env: std::collections::BTreeMap<String, String>,
    pub(crate) work: PathBuf,
    /// The lease's group, in which there are one for the job and one for who watches it.
    pub(crate) group: Option<PathBuf>,
    pub(crate) containment: Containment,
    /// Whether its pipes are a terminal, at which it is to begin a session.
    pub(crate) terminal: bool,
    /// Whether the command is work of the helper's own (see `in_place`).
    #[serde(default)]
    pub(crate) is_own: bool,
    /// The file by which the lease's executions share their namespaces (see `shared`); none where there are no others.
    pub(crate) shared: Option<PathBuf>,
    /// The first process of the namespaces that it is to enter, where these are there.
    pub(crate) joins: Option<Id>,
}

/// A job's ends of its pipes; without one for input it has none.
#[derive(Debug)]
pub(crate) struct JobPipes {
    pub(crate) stdin: Option<OwnedFd>,
    pub(crate) stdout: OwnedFd,
    pub(crate) stderr: OwnedFd,
}

impl JobPipes {
    /// Gives the pipes to the job's user: who opens /dev/stdout opens the pipe anew, and that only its owner may. So it is with
    /// a terminal, by its name.
    pub(super) fn hand_over(&self, uid: u32) -> io::Result<()> {
        self.each_own(|end| rustix::fs::fchown(end, Some(Uid::from_raw(uid)), Some(Gid::from_raw(uid))))
    }

    /// Lets every user of a fresh root open the pipes anew: `su postgres -c 'echo > /dev/stderr'`. Only a process that has them
    /// finds them.
    pub(super) fn open_to_all(&self) -> io::Result<()> {
        self.each_own(|end| {
            if rustix::termios::isatty(end) { Ok(()) } else { rustix::fs::fchmod(end, Mode::from_raw_mode(0o666)) }
        })
    }

    fn each_own(&self, change: impl Fn(&OwnedFd) -> rustix::io::Result<()>) -> io::Result<()> {
        for end in self.stdin.iter().chain([&self.stdout, &self.stderr]) {
            // Anything else, such as /dev/null, is not the job's alone.
            let is_pipe = FileType::from_raw_mode(rustix::fs::fstat(end)?.st_mode) == FileType::Fifo;
            if is_pipe || rustix::termios::isatty(end) {
                change(end)?;
            }
        }
        Ok(())
    }
}

/// Why a job was not started.
#[derive(Debug)]
pub(crate) enum SpawnError {
    /// Its command could not be executed.
    Command(io::Error),
    /// The program exists, but its interpreter or dynamic loader does not. The text continues a sentence after the program's name.
    MissingInterpreter(String),
    /// What it was to run in could not be made.
    Containment(io::Error),
}
