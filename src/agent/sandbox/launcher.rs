//! Launches the agent's helper program, for example as a job's supervisor or to enter a cgroup before running a
//! command.
//!
//! Starting a session or joining a cgroup between fork and exec would need unsafe code. Instead, we execute a helper
//! with a hidden first argument. It does that setup first, and then either continues or calls exec. The helper is
//! `remuda-supervisor` if that is next to this executable, since it starts five times faster, and otherwise this binary
//! itself.
//!
//! # Invariants
//!
//! * The helper is always built from the same sources as the agent, even after an upgrade has replaced the files.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::sandbox::ProcessSpec;
use crate::sandbox::private_network::NetworkSpec;
use crate::transfer::Task;

/// The hidden first argument that makes the executable act as one of the agent's helper processes, by telling `main` to
/// call [`crate::supervisor_main`].
pub const HIDDEN: &str = "__supervise";

/// An identifier of the sources that this binary was built from.
pub(crate) const SOURCES_HASH: &str = env!("REMUDA_AGENT_SOURCES");

/// The suffix that turns the executable's name into its supervisor's.
const SUPERVISOR_SUFFIX: &str = "-supervisor";

/// The exit code for a command whose root or sandbox could not be set up. It may succeed on another worker.
pub(crate) const EXIT_WORKER_FAILED: u8 = 125;
/// The exit code for a command that exists but cannot be executed, following the shell convention.
pub(crate) const EXIT_NOT_EXECUTABLE: u8 = 126;
/// The exit code for a command that was not found, following the shell convention.
pub(crate) const EXIT_NOT_FOUND: u8 = 127;

/// The agent's environment variables that hooks must not inherit: its credentials and its service manager's variables.
/// A program that uses the latter, such as `podman run`, would report to the service manager on the agent's behalf.
const AGENT_ONLY_VARIABLES: [&str; 10] = [
    "REMUDA_AGENT__PROXY",
    "REMUDA_PROXY",
    "REMUDA_TOKEN",
    "REMUDA_TOKEN_FILE",
    "NOTIFY_SOCKET",
    "WATCHDOG_PID",
    "WATCHDOG_USEC",
    "LISTEN_PID",
    "LISTEN_FDS",
    "LISTEN_FDNAMES",
];

/// Builds the commands that start the agent's helper program.
#[derive(Debug, Clone)]
pub(crate) struct Launcher {
    program: HelperProgram,
    arguments: Vec<OsString>,
    /// The number of bytes of each output stream that supervisors keep.
    output_bytes: u64,
}

#[derive(Debug, Clone)]
enum HelperProgram {
    At(PathBuf),
    /// An executable that is held open, so that replacing the file does not affect it.
    Open(Arc<File>),
}

/// The default number of bytes kept of each output stream.
pub(crate) const DEFAULT_OUTPUT_BYTES: u64 = 64 << 20;

/// The task for a helper process, passed as JSON in its last argument.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum HelperTask {
    /// Exit successfully if the helper was built from the sources with this hash.
    Compare { sources: String },
    /// Supervise a job. `folder` holds its records, and `lease` is its lease's directory.
    Supervise { folder: PathBuf, lease: PathBuf },
    /// Run as the init process of a job's namespaces. The job's spec arrives on standard input.
    Init {},
    /// Try to apply these isolation settings, and report whether it works.
    Try {
        #[serde(rename = "order")]
        spec: Box<ProcessSpec>,
    },
    /// Kill all processes of this user.
    Sweep { uid: u32 },
    /// Start a session, enter the cgroup `group`, and execute a command. The command precedes this task on the helper's
    /// command line, and `words` is the number of arguments that it occupies.
    ///
    /// If `subreaper_record` is set, the helper instead records itself there and runs the command as its child.
    Enter { group: Option<PathBuf>, subreaper_record: Option<PathBuf>, words: usize },
    /// Start a session on the terminal at standard output, and execute a command. The command precedes this task on the
    /// helper's command line, and `words` is the number of arguments that it occupies.
    AtTerminal { words: usize },
    /// Copy files inside the job's sandbox as `copy` describes, or execute a command there if `copy` is `None`. The
    /// arguments precede this task on the helper's command line, and `words` is their number. Each is encoded by
    /// `transfer::encode_argument`.
    AsJob { words: usize, copy: Option<Task> },
    /// Wait for a job's sandbox, enter it, and run the task that arrives on standard input.
    InPlace {},
    /// Create the fresh root file system described in this directory, in this cgroup.
    MakeRoot { folder: PathBuf, group: PathBuf },
    /// Create a user namespace, and keep it alive until standard input closes. It belongs to the user `owner`, and
    /// `processes` is its process limit. If `network` is set, also create a network namespace.
    HoldNamespaces { owner: u32, processes: u64, network: bool },
    /// Keep a private network for a worker's jobs.
    KeepNetwork(NetworkSpec),
    /// Run as the init process of the fresh root file system whose mounts are prepared in the current directory.
    FirstOfRoot {},
    /// Unpack the image layer on standard input, as described in this directory.
    UnpackLayer { directory: PathBuf },
    /// Enter this user namespace and the overlay in the current directory, and apply the layer on standard input to it.
    ExtractLayer { user_namespace: PathBuf },
}

impl Launcher {
    /// Returns the default launcher for the agent's helper processes. It runs the supervisor program in this
    /// executable's directory if that is from the same build, and otherwise this executable. Either gets [`HIDDEN`] as
    /// its first argument.
    pub(crate) fn own() -> Self {
        let find_sibling_supervisor = std::env::current_exe().ok().and_then(Self::find_sibling_supervisor);
        find_sibling_supervisor.unwrap_or_else(|| Self::new("/proc/self/exe", [HIDDEN]))
    }

    fn find_sibling_supervisor(executable: PathBuf) -> Option<Self> {
        let mut program = executable.into_os_string();
        program.push(SUPERVISOR_SUFFIX);
        let file = File::open(&program).ok()?;
        let launcher = Self::from_program(HelperProgram::Open(Arc::new(file)), [HIDDEN]);
        if launcher.is_built_from(SOURCES_HASH) {
            return Some(launcher);
        }
        tracing::warn!(
            program = %program.display(),
            "ignoring a supervisor from a different build than the agent; jobs will start more slowly"
        );
        None
    }

    fn is_built_from(&self, sources_hash: &str) -> bool {
        self.compare_sources(sources_hash).unwrap_or(false)
    }

    /// Checks that the helper program can be executed, and logs a warning if it is from another build.
    pub(crate) fn check_program(&self) -> io::Result<()> {
        if !self.compare_sources(SOURCES_HASH)? {
            tracing::warn!("the program in `supervisor` is from a different build than the agent, so jobs may fail");
        }
        Ok(())
    }

    /// Runs the helper program. Returns `true` if it was built from the sources with this hash.
    fn compare_sources(&self, sources_hash: &str) -> io::Result<bool> {
        let mut command = self.command(&HelperTask::Compare { sources: sources_hash.to_owned() })?;
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        Ok(command.status()?.success())
    }

    /// Returns a launcher that starts helper processes with this program and these arguments, which must end up calling
    /// [`crate::supervisor_main`]. The task is appended as the last argument.
    pub(crate) fn new(program: impl Into<PathBuf>, arguments: impl IntoIterator<Item = impl Into<OsString>>) -> Self {
        Self::from_program(HelperProgram::At(program.into()), arguments)
    }

    fn from_program(program: HelperProgram, arguments: impl IntoIterator<Item = impl Into<OsString>>) -> Self {
        let arguments = arguments.into_iter().map(Into::into).collect();
        Self { program, arguments, output_bytes: DEFAULT_OUTPUT_BYTES }
    }

    /// Returns a launcher that re-executes this process with the same arguments, except for the task.
    pub(crate) fn reexecuting_current_process() -> Self {
        let mut arguments: Vec<OsString> = std::env::args_os().skip(1).collect();
        arguments.pop();
        Self::new("/proc/self/exe", arguments)
    }

    /// Sets the number of bytes of each output stream that supervisors keep.
    pub(crate) fn keeping(self, output_bytes: u64) -> Self {
        Self { output_bytes, ..self }
    }

    pub(crate) fn output_bytes(&self) -> u64 {
        self.output_bytes
    }

    /// Builds a helper command that starts a session and runs `command` in a cgroup or below a subreaper. Each argument
    /// is passed separately, because the kernel limits one argument to 128 KiB.
    pub(crate) fn command_in_boundary(
        &self,
        group: Option<PathBuf>,
        subreaper_record: Option<PathBuf>,
        command: &[String],
    ) -> io::Result<Command> {
        self.build_command(command, &HelperTask::Enter { group, subreaper_record, words: command.len() })
    }

    /// Builds a helper command that starts a session on the terminal at its standard output and executes `command`.
    pub(super) fn command_with_terminal(&self, command: &[String]) -> io::Result<Command> {
        self.build_command(command, &HelperTask::AtTerminal { words: command.len() })
    }

    /// Builds the command for a helper process that runs as the job's user, in its sandbox. The helper copies files as
    /// `copy` describes, or executes `arguments` as a command if `copy` is `None`. The arguments must be encoded by
    /// `transfer::encode_argument`.
    pub(crate) fn command_in_job_sandbox(&self, arguments: &[String], copy: Option<Task>) -> io::Result<Command> {
        self.build_command(arguments, &HelperTask::AsJob { words: arguments.len(), copy })
    }

    pub(crate) fn command(&self, task: &HelperTask) -> io::Result<Command> {
        self.build_command(&[], task)
    }

    fn build_command(&self, arguments: &[String], task: &HelperTask) -> io::Result<Command> {
        let mut command = self.bare_command();
        command.args(arguments).arg(serde_json::to_string(task).map_err(io::Error::other)?);
        Ok(command)
    }

    /// Builds a command with the launcher's program and arguments, but no task.
    pub(crate) fn bare_command(&self) -> Command {
        let mut command = match &self.program {
            HelperProgram::At(path) => Command::new(path),
            // The child inherits the descriptor until it calls exec.
            HelperProgram::Open(file) => Command::new(format!("/proc/self/fd/{}", file.as_raw_fd())),
        };
        for name in AGENT_ONLY_VARIABLES {
            command.env_remove(name);
        }
        command.args(&self.arguments);
        command
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::fixtures::copy_program;

    #[test]
    fn helper_recognizes_its_own_build() {
        let launcher = crate::host::fixtures::launcher();
        assert!(launcher.is_built_from(SOURCES_HASH));
        assert!(!launcher.is_built_from("others"));
    }

    #[test]
    fn uses_a_sibling_supervisor_only_from_the_same_build() {
        let directory = tempfile::tempdir().unwrap();
        let chosen =
            || Launcher::find_sibling_supervisor(directory.path().join("remuda")).map(|launcher| launcher.program);
        assert!(chosen().is_none(), "the helper does not exist");
        let supervisor = directory.path().join("remuda-supervisor");
        copy_program("/bin/false", &supervisor);
        assert!(chosen().is_none(), "a helper from another build must be ignored");
        copy_program("/bin/true", &supervisor);
        assert!(matches!(chosen(), Some(HelperProgram::Open(_))), "a helper from the same build must be used");
    }
}
