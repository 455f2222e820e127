//! Describes how to start a job: its command, pipes and containment.
//!
//! A supervisor derives this from the spec that the agent wrote, and passes it to the init process of the job's
//! namespaces.

use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;

use rustix::fs::{FileType, Gid, Mode, Uid};
use serde::{Deserialize, Serialize};

use super::caller::Caller;
use super::root::LeaseRootFs;
use super::view::FilesystemView;
use crate::os::cpus::CpuLimit;
use crate::os::memory_limit::MemoryLimit;
use crate::os::process::Id;
use crate::transfer::decode_argument;

/// The isolation settings for a job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Containment {
    /// The job's user and group ID, or `None` to run as the agent's user.
    pub(crate) uid: Option<u32>,
    /// Whether the job is prevented from gaining new privileges.
    pub(crate) privileges: bool,
    /// Whether the job is denied access to the kernel's keyrings. This requires `privileges`.
    #[serde(default)]
    pub(crate) keyrings: bool,
    /// The job's view of the host's file system, or `None` if it has no namespaces of its own.
    pub(crate) view: Option<FilesystemView>,
    /// The paths that a job without a view may write to, or `None` if only permissions restrict it.
    #[serde(default)]
    pub(crate) writable: Option<Vec<PathBuf>>,
    /// The process that keeps the job's private network (see `private_network`), or `None` if it uses the host's.
    #[serde(default)]
    pub(crate) network: Option<Id>,
    /// The supplementary groups of the job's user, if that is not the agent's user.
    #[serde(default)]
    pub(crate) groups: Vec<u32>,
    /// The limit on processes and threads, which applies if the job has a dedicated user. `None` selects the lowest
    /// default limit, `MIN_PROCESS_LIMIT`.
    #[serde(default)]
    pub(crate) processes: Option<u64>,
    /// The job's memory limit, or `None` for no limit.
    #[serde(default)]
    pub(crate) memory: Option<MemoryLimit>,
    /// The job's CPUs, or `None` if it may use all.
    #[serde(default)]
    pub(crate) cpus: Option<CpuLimit>,
    /// The fresh root file system in which the job runs, if any. It replaces the settings for the user, privileges and
    /// file system view.
    #[serde(default)]
    pub(crate) root: Option<Box<LeaseRootFs>>,
    /// The caller of `remuda enter`, if the job was entered. It replaces the settings for the user and privileges.
    #[serde(default)]
    pub(crate) caller: Option<Box<Caller>>,
}

impl Containment {
    /// Returns the user to spawn the job as, or `None` to inherit the spawning process's user.
    pub(super) fn user(&self) -> Option<u32> {
        self.uid.filter(|_| self.root.is_none())
    }
}

/// Everything needed to start a job's process.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct ProcessSpec {
    /// The command. For an entered job, it and `env` are encoded by `transfer::encode_argument`.
    pub(crate) command: Vec<String>,
    pub(crate) env: std::collections::BTreeMap<String, String>,
    pub(crate) work: PathBuf,
    /// The lease's cgroup, which has one child for the job and one for its supervisor.
    pub(crate) group: Option<PathBuf>,
    pub(crate) containment: Containment,
    /// Whether the job's streams are a terminal, at which it should start a session.
    pub(crate) terminal: bool,
    /// Whether the command is a task that is built into the agent's helper program, such as a file copy (see
    /// `builtin_tasks`).
    #[serde(default)]
    pub(crate) is_own: bool,
    /// The file through which the lease's commands share their namespaces (see `shared`), or `None` if they do not.
    pub(crate) shared: Option<PathBuf>,
    /// The init process of the existing namespaces to join, if any.
    pub(crate) joins: Option<Id>,
}

impl ProcessSpec {
    /// Returns the command and its environment, as the kernel gets them.
    pub(super) fn command_and_env(&self) -> (Vec<OsString>, Vec<(OsString, OsString)>) {
        let is_encoded = self.containment.caller.is_some();
        let decode = |text: &String| if is_encoded { decode_argument(text.as_ref()) } else { text.into() };
        let env = self.env.iter().map(|(name, value)| (decode(name), decode(value)));
        (self.command.iter().map(decode).collect(), env.collect())
    }
}

/// The job's ends of its standard streams. `stdin` is `None` if the job has no input.
#[derive(Debug)]
pub(crate) struct JobPipes {
    pub(crate) stdin: Option<OwnedFd>,
    pub(crate) stdout: OwnedFd,
    pub(crate) stderr: OwnedFd,
}

impl JobPipes {
    /// Makes the job's user the owner of the pipes or terminal. Opening /dev/stdout reopens the pipe, which only its
    /// owner may do.
    pub(super) fn set_owner(&self, uid: u32) -> io::Result<()> {
        self.for_each_private_stream(|end| rustix::fs::fchown(end, Some(Uid::from_raw(uid)), Some(Gid::from_raw(uid))))
    }

    /// Lets every user in the job's fresh root file system reopen the pipes, as in `su postgres -c 'echo >
    /// /dev/stderr'`. Only processes that already hold the pipes can reach them.
    pub(super) fn allow_all_users(&self) -> io::Result<()> {
        self.for_each_private_stream(|end| {
            if rustix::termios::isatty(end) { Ok(()) } else { rustix::fs::fchmod(end, Mode::from_raw_mode(0o666)) }
        })
    }

    fn for_each_private_stream(&self, change: impl Fn(&OwnedFd) -> rustix::io::Result<()>) -> io::Result<()> {
        for end in self.stdin.iter().chain([&self.stdout, &self.stderr]) {
            // Other files, such as /dev/null, are shared with the rest of the host.
            let is_pipe = FileType::from_raw_mode(rustix::fs::fstat(end)?.st_mode) == FileType::Fifo;
            if is_pipe || rustix::termios::isatty(end) {
                change(end)?;
            }
        }
        Ok(())
    }
}

/// The reason that a job could not be started.
#[derive(Debug)]
pub(crate) enum SpawnError {
    /// The job's command could not be executed.
    Command(io::Error),
    /// The program exists, but its interpreter or dynamic loader does not. The text continues a sentence after the
    /// program's name.
    MissingInterpreter(String),
    /// The job's sandbox could not be set up.
    Containment(io::Error),
}
