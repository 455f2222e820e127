//! The program that the agent starts for itself: as a job's supervisor, or to enter a group before a command.
//!
//! What must happen between fork and exec (a session, a group) would need unsafe code there. Instead a program is executed
//! with a hidden first argument, does it as its first act, and goes on or calls exec. It is `remuda-supervisor` where that
//! lies beside this executable, since it starts in a fifth of the time; else this very binary.
//!
//! Invariants
//! * What is started was built from the same sources, also after the files were replaced by an upgrade.
//!
//! Never here: which process may do what.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::sandbox::ProcessSpec;
use crate::transfer::Task;

/// The first argument by which `main` knows that it is to call [`crate::supervisor_main`].
pub const HIDDEN: &str = "__supervise";

/// Which sources this was built from.
pub(crate) const SOURCES: &str = env!("REMUDA_AGENT_SOURCES");

/// What follows an executable's name in that of its supervisor.
const SUPERVISOR: &str = "-supervisor";

/// Ends of commands that could not be started, as shells have them.
pub(crate) const NOT_EXECUTABLE: u8 = 126;
pub(crate) const NOT_FOUND: u8 = 127;

/// Variables that hooks do not get: access to replicas, and what a service manager says to the agent alone. A program that heeds the
/// latter, such as `podman run`, would report to it in the agent's name.
const OF_THE_AGENT: [&str; 8] = [
    "REMUDA_TOKEN",
    "REMUDA_TOKEN_FILE",
    "NOTIFY_SOCKET",
    "WATCHDOG_PID",
    "WATCHDOG_USEC",
    "LISTEN_PID",
    "LISTEN_FDS",
    "LISTEN_FDNAMES",
];

/// What is started, and how.
#[derive(Debug, Clone)]
pub struct Launcher {
    program: Program,
    arguments: Vec<OsString>,
    /// What its supervisors keep of each output stream.
    output_bytes: u64,
}

#[derive(Debug, Clone)]
enum Program {
    At(PathBuf),
    /// Held open, so that it stays what it is.
    Open(Arc<File>),
}

/// What is kept of each output stream by default.
pub(crate) const OUTPUT_BYTES: u64 = 64 << 20;

/// What the new process is to do; its last argument, as JSON.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum HelperTask {
    /// Say whether you were built from these sources.
    Compare { sources: String },
    /// Supervise the job whose records are in this folder, for the lease with that one.
    Supervise { folder: PathBuf, lease: PathBuf },
    /// Be the first process of a job's namespaces; what to start comes through standard input.
    Init {},
    /// Contain yourself as this says, and say whether that is possible.
    Try {
        #[serde(rename = "order")]
        spec: Box<ProcessSpec>,
    },
    /// End all processes of this user.
    Sweep { uid: u32 },
    /// Begin a session, enter a group, and become the command that so many arguments before this one make up.
    Enter { group: Option<PathBuf>, words: usize },
    /// Begin a session at the terminal that standard input is, and become that command.
    AtTerminal { words: usize },
    /// Do that with so many words before this one, each written by `transfer::to_text`. None: become the command.
    AsJob { words: usize, copy: Option<Task> },
    /// Wait for a job's place, and do there what comes through standard input.
    InPlace {},
    /// Make the fresh root of this folder, in this group.
    MakeRoot { folder: PathBuf, group: PathBuf },
    /// Enter a new user namespace, perhaps with a network, and stay until standard input ends.
    HoldNamespaces { network: bool },
    /// Be the first process of the fresh root that is staged in the current folder.
    FirstOfRoot {},
}

impl Launcher {
    /// The supervisor beside this executable, or where there is none of its build the running image, with [`HIDDEN`] as
    /// its first argument.
    pub fn own() -> Self {
        let beside = std::env::current_exe().ok().and_then(Self::beside);
        beside.unwrap_or_else(|| Self::new("/proc/self/exe", [HIDDEN]))
    }

    fn beside(executable: PathBuf) -> Option<Self> {
        let mut program = executable.into_os_string();
        program.push(SUPERVISOR);
        let file = File::open(&program).ok()?;
        let launcher = Self::starting(Program::Open(Arc::new(file)), [HIDDEN]);
        if launcher.is_built_from(SOURCES) {
            return Some(launcher);
        }
        tracing::warn!(
            program = %program.display(),
            "cannot use this supervisor, which is not of the agent's build: jobs start more slowly"
        );
        None
    }

    fn is_built_from(&self, sources: &str) -> bool {
        let Ok(mut command) = self.command(&HelperTask::Compare { sources: sources.to_owned() }) else { return false };
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        command.status().is_ok_and(|status| status.success())
    }

    /// Another program, or other arguments, by which [`crate::supervisor_main`] is reached; the task follows as the last
    /// one.
    pub fn new(program: impl Into<PathBuf>, arguments: impl IntoIterator<Item = impl Into<OsString>>) -> Self {
        Self::starting(Program::At(program.into()), arguments)
    }

    fn starting(program: Program, arguments: impl IntoIterator<Item = impl Into<OsString>>) -> Self {
        let arguments = arguments.into_iter().map(Into::into).collect();
        Self { program, arguments, output_bytes: OUTPUT_BYTES }
    }

    /// As this process itself was started, but for the task.
    pub(crate) fn again() -> Self {
        let mut arguments: Vec<OsString> = std::env::args_os().skip(1).collect();
        arguments.pop();
        Self::new("/proc/self/exe", arguments)
    }

    /// The same, whose supervisors keep so many bytes of each output stream.
    pub fn keeping(self, output_bytes: u64) -> Self {
        Self { output_bytes, ..self }
    }

    pub(crate) fn output_bytes(&self) -> u64 {
        self.output_bytes
    }

    /// What becomes this command, in a session of its own and in this group. Each word is an argument of its own: the kernel
    /// takes only 128 KiB as one.
    pub(crate) fn entering(&self, group: Option<PathBuf>, command: &[String]) -> io::Result<Command> {
        self.with(command, &HelperTask::Enter { group, words: command.len() })
    }

    /// What becomes this command, in a session of its own at the terminal that it gets as standard input.
    pub(super) fn at_terminal(&self, command: &[String]) -> io::Result<Command> {
        self.with(command, &HelperTask::AtTerminal { words: command.len() })
    }

    /// What does the helper's own work in a job's place, with these words.
    pub(crate) fn as_job(&self, words: &[String], copy: Option<Task>) -> io::Result<Command> {
        self.with(words, &HelperTask::AsJob { words: words.len(), copy })
    }

    pub(crate) fn command(&self, task: &HelperTask) -> io::Result<Command> {
        self.with(&[], task)
    }

    fn with(&self, words: &[String], task: &HelperTask) -> io::Result<Command> {
        let mut command = match &self.program {
            Program::At(path) => Command::new(path),
            // The child has it open, too, until it executes it.
            Program::Open(file) => Command::new(format!("/proc/self/fd/{}", file.as_raw_fd())),
        };
        for name in OF_THE_AGENT {
            command.env_remove(name);
        }
        command.args(&self.arguments).args(words).arg(serde_json::to_string(task).map_err(io::Error::other)?);
        Ok(command)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::trial::copy_program;

    #[test]
    fn a_program_knows_its_own_build() {
        let launcher = crate::host::trial::launcher();
        assert!(launcher.is_built_from(SOURCES));
        assert!(!launcher.is_built_from("others"));
    }

    #[test]
    fn a_supervisor_beside_the_executable_is_taken_if_it_agrees() {
        let folder = tempfile::tempdir().unwrap();
        let taken = || Launcher::beside(folder.path().join("remuda")).map(|launcher| launcher.program);
        assert!(taken().is_none(), "there is none");
        let supervisor = folder.path().join("remuda-supervisor");
        copy_program("/bin/false", &supervisor);
        assert!(taken().is_none(), "another build");
        copy_program("/bin/true", &supervisor);
        assert!(matches!(taken(), Some(Program::Open(_))), "the same build");
    }
}
