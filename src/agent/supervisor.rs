//! Runs each of a lease's executions under its own supervisor process, and communicates with it through the lease's
//! directory.
//!
//! The supervisor is a separate executable (see `sandbox::Launcher`). Once it has claimed a job, it shares only files
//! with the agent, so either can die or be replaced without affecting the other. Output, exit status, input and signals
//! all pass through the directory. An entered command instead has its caller's own streams (see `caller_connection`).
//!
//! ```text
//! leases/<epoch>/  spec.json   what to run; written by the agent before it starts the supervisor
//!                  lease.json  the supervisor's record; written by the supervisor before it starts the job
//!                  exit.json   how the job ended
//!                  stop        the lease has ended, and nothing more may start
//!                  interrupted the host or the agent shut down while the job was running
//!                  teardown.json       the processes that have been asked to end, and their deadline
//!                  over        the supervisor exited with none of its job's processes left
//!                  *.slot, *.ready   space reserved for later records, in case the job fills the disk
//!                  *.spare     space reserved for the job's final output
//!                  control     a FIFO; each byte is a signal number, 0 for "check again", or "close this output"
//!                  in.read     the job has read some of its input; in.end: no more input will come
//!                  echo.off    the command's terminal does not echo its input
//!                  out, err, in    streams (see spool)      work, home, run, tmp, var-tmp    the job's directories
//!                  order       a stream that says how out and err were interleaved
//!                  detached.json   the lease's secret, if the agent renews and returns the lease
//!                  results.json    the files to keep for a client; ended: they are being collected
//!                  usage.json  the job's CPU time and peak memory, once a command has run for a second
//!                  rooms.json, namespaces      what later executions share with the first
//! ```
//!
//! These are the records of the lease's main command. An execution with an ID has its own directory of records (see
//! `executions`), but `stop` and the job's directories are shared. `stop` and `lease.json` are written while holding
//! the lock on the lease's directory.
//!
//! Callers must check that the client holds the lease.
//!
//! # Invariants
//!
//! * An execution is started once, however often it is requested.
//! * Once `stop` has been written, each of the lease's executions either has a record or will never start.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::Write;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use std::{fs, io};

use remuda_wire::agent::v1::ExitStatus;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe;

use crate::failpoint;
use crate::host::{LeasePaths, MARK};
use crate::os::process::Id;
use crate::os::{orphans, process, record, signals};
use crate::sandbox::root::LeaseRootFs;
use crate::sandbox::{Caller, Containment, HelperTask, RootSpec, private_network};

mod caller_connection;
mod changes;
mod claim;
mod close_lease;
pub(crate) mod commands;
mod consumer;
mod deadlines;
pub(crate) mod executions;
pub(crate) mod finished;
mod follower;
mod input;
mod interruption;
mod order;
mod out_of_memory;
mod package_managers;
mod pumps;
mod sccache;
mod search_path;
mod serve;
mod spare;
mod spec;
mod spool;
mod streams;
mod teardown;
mod terminal;
pub(crate) mod usage;

use spec::ExecutionSpec;

pub(crate) use changes::Changes;
pub(crate) use close_lease::{close_lease, is_lease_closed, mark_lease_ended};
pub(crate) use deadlines::MIN_GRACE_PERIOD;
pub(crate) use deadlines::TimeLimit;
pub(crate) use executions::remove_output;
pub(crate) use interruption::mark_running_commands_interrupted;
pub(crate) use out_of_memory::OutOfMemory;
pub(crate) use search_path::accessible_search_path;
pub(crate) use serve::supervise;
pub(crate) use spec::HelperWork;
#[cfg(test)]
pub(crate) use spec::write_spec_for_test;
pub(crate) use spec::{
    chown_extra_directories, configured_environment, extra_directories, forget_shared_namespaces,
    has_prepared_execution,
};
pub(crate) use spool::Chunk;
#[cfg(test)]
pub(crate) use streams::read_output;
pub(crate) use streams::{Reader, Stream, close_output, has_read_input, input_has_ended, output_len, write_input};
pub(crate) use teardown::Teardown;
pub(crate) use terminal::hang_up_terminal;
pub(crate) use terminal::{TerminalSize, hides_input, resize_terminal};

mod limits {
    use std::time::Duration;

    /// The number of segments that each output stream is split into. This keeps the file count low while exceeding the
    /// size limit only slightly.
    pub(super) const OUTPUT_SEGMENTS: u64 = 8;
    /// The maximum amount of input that the job has not read yet. Beyond this, the writer must wait.
    pub(super) const MAX_UNREAD_INPUT_BYTES: u64 = 16 << 20;
    /// The time allowed for a new supervisor process to record that it is responsible for its job.
    pub(super) const START_TIMEOUT: Duration = Duration::from_secs(10);
    /// The timeout for locking the files that store a command's input or output. Such locks are held only briefly,
    /// unless the job itself locks the files.
    pub(super) const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
    /// The shortest interval for polling an execution's files.
    pub(super) const MIN_POLL_INTERVAL: Duration = Duration::from_millis(1);
    /// The longest interval for polling an execution's files.
    pub(super) const MAX_POLL_INTERVAL: Duration = Duration::from_millis(25);
}

/// The specification of a command to run under a lease.
#[derive(Debug, Clone, Default)]
pub(crate) struct JobSpec {
    /// The job's ID.
    pub job: String,
    /// The command and its arguments, run without a shell.
    pub command: Vec<String>,
    /// A task for the agent's helper program, such as a file copy, to run instead of executing the command directly. If
    /// set, the arguments are encoded by `transfer::encode_argument`.
    pub helper: Option<HelperWork>,
    /// The directory in which the command starts, relative to the job's working directory.
    pub folder: String,
    /// Additional environment variables. Variables that are reserved for the agent are ignored.
    pub env: BTreeMap<String, String>,
    /// Whether the client will write input. Otherwise, standard input is empty.
    pub input: bool,
    /// Whether to redirect standard error to standard output.
    pub merge_output: bool,
    /// The size of the terminal to run the command on, or `None` to use pipes.
    pub terminal: Option<TerminalSize>,
    /// Whether standard input is a pipe although the command has a terminal.
    pub piped_input: bool,
    /// A digest of the request, used to recognize a retry of an execution with an ID.
    pub digest: String,
    /// The extra directories that the pool lets the job write to, as written in the pool's settings.
    pub folders: Vec<String>,
    /// The name of the cache to give the lease, or an empty string for none.
    pub cache: String,
    /// Whether to start with an empty cache.
    pub no_cache: bool,
    /// The options of a project sync, if the command is one.
    pub project: remuda_wire::agent::v1::ReceivedProject,
    /// The fresh root file system in which to run the lease's commands. It is ignored if an earlier command of the
    /// lease has started without one.
    pub root: Option<RootSpec>,
    /// The isolation that the pool demands.
    pub isolation: remuda_wire::v1::JobIsolation,
    /// The keeper of the worker's private network, or `None` to use the host's.
    pub network: Option<Id>,
    /// The SHA-256 hash of the lease's secret.
    pub secret_sha256: Vec<u8>,
    /// The value of `REMUDA_VISIT`, which identifies the command's processes if it is run by a visitor: an account that
    /// may access the job without holding its lease.
    pub visit: Option<String>,
    /// How long the command may run, or `None` if only its lease limits it.
    pub time_limit: Option<TimeLimit>,
    /// The time that the pool gives a job to end after a signal.
    pub stop_grace: Duration,
    /// Whether the command ends with its main process, without waiting for the output of the others.
    pub skips_late_output: bool,
    /// The caller of `remuda enter`, if the command is entered. `command` and `env` are then encoded by
    /// `transfer::encode_argument`.
    pub entered: Option<EnteredBy>,
}

/// The caller of `remuda enter`, and its connection, from which the supervisor takes the command's standard streams.
#[derive(Debug, Clone)]
pub(crate) struct EnteredBy {
    pub caller: Caller,
    pub connection: Arc<UnixStream>,
}

/// The environment variable that identifies the processes started by a visitor, which is an account that may access a
/// job without holding its lease.
pub(crate) const VISITOR_PROCESS_ENV_VARIABLE: &str = "REMUDA_VISIT";

/// The result of a successful request to start a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StartOutcome {
    /// The job was started.
    New,
    /// The execution had already been started.
    Existing,
}

/// The reason that a job could not be started.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    /// The lease has ended, so nothing more can start under it.
    #[error("the lease has ended")]
    Stopped,
    /// An operating system call failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The state of one of the commands (executions) under a lease.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum ExecutionState {
    /// The execution has not been started.
    None,
    /// The execution is running.
    Running {
        /// The time at which the execution started.
        since: SystemTime,
    },
    /// The execution has ended, and its exit status was recorded.
    Ended(Exit),
    /// The execution was started, but has no usable exit status. Either the status will never be known, or a shutdown
    /// of the host or agent interrupted the command.
    Lost {
        /// The reason that the exit status was lost.
        why: String,
    },
}

/// The exit status and statistics of a finished command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Exit {
    /// The exit code, which is 125, 126 or 127 if the command could not be started.
    pub code: i32,
    /// The signal that killed the command, or zero if it exited normally.
    pub signal: i32,
    /// The reason that the command could not be started, or an empty string if it was. It starts with `NOT_FOUND` or
    /// `NOT_EXECUTABLE` where one of those applies.
    pub failure: String,
    /// How long the command ran.
    pub took: Duration,
    /// The total number of bytes written to standard output.
    pub stdout_bytes: u64,
    /// The total number of bytes written to standard error.
    pub stderr_bytes: u64,
    /// The number of bytes read from standard input, if the supervisor reports it.
    #[serde(default)]
    pub stdin_bytes: Option<u64>,
    /// The job's processes that the kernel killed for lack of memory while the command ran, if any.
    #[serde(default)]
    pub out_of_memory: Option<OutOfMemory>,
    /// The CPU time of the whole job when the command ended, or of the command alone if the job has no cgroup.
    #[serde(default)]
    pub cpu_time: Option<Duration>,
    /// Whether a background process still had the command's output open when the supervisor stopped waiting for it.
    #[serde(default)]
    pub output_left_open: bool,
    /// The command's timeout, if it was stopped for exceeding it.
    #[serde(default)]
    pub exceeded_timeout: Option<Duration>,
    /// Whether the lease had ended when the main process exited, if the supervisor reports it.
    #[serde(default)]
    pub stopped: Option<bool>,
}

impl Exit {
    /// Returns the status that a shell would report.
    pub(crate) fn shell_status(&self) -> u32 {
        (if self.signal == 0 { self.code } else { 128 + self.signal }).cast_unsigned() & 0xff
    }

    pub(crate) fn to_proto(&self) -> ExitStatus {
        let out_of_memory = self.out_of_memory.map(|oom| remuda_wire::agent::v1::OutOfMemory {
            kills: oom.kills,
            limit_bytes: oom.limit_bytes.unwrap_or(0),
        });
        ExitStatus {
            code: self.code,
            signal: self.signal,
            failure: self.failure.clone(),
            took: self.took.min(Duration::from_secs(1 << 40)).try_into().ok(),
            stdin_bytes: self.stdin_bytes,
            out_of_memory,
            output_left_open: self.output_left_open,
            exceeded_timeout: self.exceeded_timeout.and_then(|timeout| timeout.try_into().ok()),
            stopped: self.stopped,
        }
    }
}

/// The record of the supervisor process that is responsible for a command, stored as `lease.json`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SupervisorRecord {
    pub(crate) worker: String,
    pub(crate) epoch: u64,
    /// The execution ID, or `None` for the lease's main command.
    #[serde(default)]
    pub(crate) execution: Option<String>,
    pub(crate) job: String,
    pub(crate) boot_id: String,
    pub(crate) supervisor: Id,
    /// The init process of the job's namespaces, once it has started. `None` if the job has no namespaces.
    #[serde(default)]
    pub(crate) init: Option<Id>,
    /// The job's main process, once it has started.
    pub(crate) main: Option<Id>,
    /// The time at which the supervisor took responsibility for the job, in milliseconds since the Unix epoch.
    pub(crate) since_unix_ms: u64,
    /// Whether the job has its own cgroup.
    pub(crate) grouped: bool,
    /// Whether the supervisor has recorded itself as the job's only boundary (see `os::subreaper`). Supervisors from
    /// older releases do not.
    #[serde(default)]
    pub(crate) has_subreaper_record: bool,
    /// The job's user, if that is not the agent's user.
    #[serde(default)]
    pub(crate) uid: Option<u32>,
    /// Whether the supervisor closes output streams on request and reports that input was read. Supervisors from older
    /// releases do neither.
    #[serde(default)]
    pub(crate) minds_ends: bool,
}

/// Starts a command under a lease, with write access to the pool's extra `directories`. The fresh root file system
/// `root` is used if this is the lease's first command.
///
/// Returns once a supervisor has claimed the execution. Safe to retry after a failure or crash.
pub(crate) async fn start(
    lease: &LeasePaths,
    job: &JobSpec,
    directories: Vec<PathBuf>,
    root: Option<LeaseRootFs>,
) -> Result<StartOutcome, StartError> {
    let containment = spec::containment_for_execution(lease, &directories, root, job)?;
    start_with_containment(lease, job, directories, containment).await
}

/// Writes the command's specification to disk and starts a supervisor process to run it.
async fn start_with_containment(
    lease: &LeasePaths,
    job: &JobSpec,
    directories: Vec<PathBuf>,
    containment: Containment,
) -> Result<StartOutcome, StartError> {
    let directory = lease.records();
    if lease.execution_id().is_some() {
        // Keep the directory private, because a job without namespaces can see the lease's directory.
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
    }
    make_fifo(&directory.join("control"))?;
    let log_path = directory.join("supervisor.log");
    let log = record::create_private_file(&log_path)?;
    for made in [lease.folder().join("stop.ready"), directory.join(finished::PREALLOCATED_FINISHED_MARKER)] {
        reserve_marker_file(&made, &log_path)?;
    }
    failpoint::hit("agent.start.after_folder");
    let network = containment.network.map(private_network::hold).transpose()?;
    // No sync is needed: the worker's state, which survives a power cut, already records that a job was starting.
    record::write_unsynced(
        &directory.join("spec.json"),
        &spec::build_execution_spec(lease, job, directories, containment)?,
    )?;

    let task = HelperTask::Supervise { folder: directory.clone(), lease: lease.folder() };
    let mut command = tokio::process::Command::from(lease.roots().host().launcher().command(&task)?);
    command.env(MARK, lease.mark()).current_dir("/");
    let (claim_pipe, theirs) = io::pipe()?;
    let connection = job.entered.as_ref().map(|entered| entered.connection.try_clone()).transpose()?;
    // A supervisor that has no caller keeps the job's network alive by its standard input.
    let stdin = connection.map(OwnedFd::from).or(network.map(OwnedFd::from));
    command.stdin(stdin.map_or_else(Stdio::null, Stdio::from)).stdout(theirs).stderr(log);
    let mut supervisor = orphans::spawn_tracked_child(|| command.spawn(), |child| child.id())?;
    failpoint::hit("agent.start.after_spawn");
    // Drop the command to close our copy of the pipe's write end.
    drop(command);

    let mut claim_pipe = pipe::Receiver::from_owned_fd(claim_pipe.into())?;
    let mut is_pipe_closed = false;
    let deadline = Instant::now() + limits::START_TIMEOUT;
    loop {
        let ended = supervisor.try_wait()?;
        match start_result_if_decided(lease)? {
            // The job may have been claimed by a supervisor from an earlier attempt rather than by ours.
            Some(Ok(_)) => return Ok(StartOutcome::New),
            Some(stopped) => return stopped,
            None => {}
        }
        if let Some(status) = ended {
            let output = fs::read_to_string(log_path).unwrap_or_default();
            return Err(io::Error::other(format!("the supervisor ended ({status}): {}", output.trim())).into());
        }
        if Instant::now() > deadline {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "the supervisor did not start in time").into());
        }
        if is_pipe_closed {
            // The supervisor has exited or is about to.
            tokio::time::sleep(limits::MIN_POLL_INTERVAL).await;
        } else {
            is_pipe_closed =
                tokio::time::timeout(limits::MAX_POLL_INTERVAL, wait_for_eof(&mut claim_pipe)).await.is_ok();
        }
    }
}

/// Waits until the other end of a pipe is closed, discarding any data.
async fn wait_for_eof(pipe: &mut pipe::Receiver) {
    let mut bytes = [0; 256];
    while matches!(pipe.read(&mut bytes).await, Ok(1..)) {}
}

/// Creates the marker file `name`, whose contents do not matter. Where possible, it is a hard link to the existing file
/// `link_target`, because creating and deleting a new file for every job is slower.
fn reserve_marker_file(name: &Path, link_target: &Path) -> io::Result<()> {
    match fs::hard_link(link_target, name) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => record::create_private_file(name).map(drop),
        _ => Ok(()),
    }
}

/// Checks whether a request to start a command can be answered without starting anything. Returns `Existing` if the
/// command already has a supervisor process, `Stopped` if the lease has been stopped, and `None` otherwise.
pub(crate) fn start_result_if_decided(lease: &LeasePaths) -> io::Result<Option<Result<StartOutcome, StartError>>> {
    if lease.records().join("lease.json").try_exists()? {
        return Ok(Some(Ok(StartOutcome::Existing)));
    }
    let stopped = lease.folder().join("stop").try_exists()?;
    Ok(stopped.then_some(Err(StartError::Stopped)))
}

fn make_fifo(path: &Path) -> io::Result<()> {
    match rustix::fs::mkfifoat(rustix::fs::CWD, path, Mode::RUSR | Mode::WUSR) {
        Ok(()) | Err(Errno::EXIST) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Returns the state of one of a lease's executions.
pub(crate) fn execution_state(lease: &LeasePaths) -> io::Result<ExecutionState> {
    Ok(match recorded_state(lease)? {
        ExecutionState::Ended(_) if interruption::was_interrupted(&lease.records()) => {
            ExecutionState::Lost { why: "its host or agent was shut down or restarted while it ran".to_owned() }
        }
        state => state,
    })
}

/// Determines the state of one of a lease's commands from the files that its supervisor process wrote.
fn recorded_state(lease: &LeasePaths) -> io::Result<ExecutionState> {
    let directory = lease.records();
    let boot = process::boot_id()?;
    // The exit record is synced, so after a power cut it is at least in its slot.
    let exit_in_slot = || record::read_preallocated_record(&directory.join("exit.json"));
    let rebooted = || {
        Ok(exit_in_slot()?
            .map_or_else(|| ExecutionState::Lost { why: "the host was restarted".to_owned() }, ExecutionState::Ended))
    };

    if let Some(exit) = read_exit_status(&directory)? {
        return Ok(ExecutionState::Ended(exit));
    }

    // Records are written atomically. Only a power cut can leave an unsynced one incomplete or missing.
    let is_incomplete = |error: &io::Error| error.kind() == io::ErrorKind::InvalidData;
    let record = match supervisor_record(lease) {
        Err(error) if is_incomplete(&error) => return rebooted(),
        record => record?,
    };
    let Some(record) = record else {
        return match record::read::<ExecutionSpec>(&directory.join("spec.json")) {
            Ok(Some(spec)) if spec.boot_id == boot => Ok(ExecutionState::None),
            Ok(None) => Ok(exit_in_slot()?.map_or(ExecutionState::None, ExecutionState::Ended)),
            Err(error) if !is_incomplete(&error) => Err(error),
            Ok(Some(_)) | Err(_) => rebooted(),
        };
    };

    if record.boot_id != boot {
        return rebooted();
    }
    if process::is_alive(record.supervisor) {
        return Ok(ExecutionState::Running {
            since: SystemTime::UNIX_EPOCH + Duration::from_millis(record.since_unix_ms),
        });
    }

    // The job may have ended between the two checks, in which case its exit record now exists.
    Ok(match read_exit_status(&directory)? {
        Some(exit) => ExecutionState::Ended(exit),
        None => ExecutionState::Lost {
            why: "its supervisor was killed before it could record how the job ended".to_owned(),
        },
    })
}

fn read_exit_status(directory: &Path) -> io::Result<Option<Exit>> {
    record::read(&directory.join("exit.json"))
}

/// Starts a lease's job with isolation settings chosen by the test.
#[cfg(test)]
pub(crate) async fn start_contained_for_test(
    lease: &LeasePaths,
    job: &JobSpec,
    containment: Containment,
) -> Result<StartOutcome, StartError> {
    spec::create_job_directories(lease, &[], &JobSpec::default())?;
    start_with_containment(lease, job, Vec::new(), containment).await
}

/// Reads the record of a command's supervisor process. Returns `None` if the command has no supervisor yet.
pub(crate) fn supervisor_record(lease: &LeasePaths) -> io::Result<Option<SupervisorRecord>> {
    record::read(&lease.records().join("lease.json"))
}

/// Sends a signal to the job's process group. Returns `false` if the job has ended or was never started.
pub(crate) fn signal(lease: &LeasePaths, signal: i32) -> io::Result<bool> {
    send_control_byte(lease, signal_byte(signal)?)
}

/// Sends a signal like [`signal`], but only to its outermost handlers. Supervisors of earlier releases ignore it.
pub(crate) fn signal_process(lease: &LeasePaths, signal: i32) -> io::Result<bool> {
    send_control_byte(lease, signal_byte(signal)? | signals::PROCESS_ONLY_BIT)
}

fn signal_byte(signal: i32) -> io::Result<u8> {
    match u8::try_from(signal) {
        Ok(number) if is_signal(signal) => Ok(number),
        Ok(_) | Err(_) => {
            Err(io::Error::new(io::ErrorKind::InvalidInput, format!("{signal} is not the number of a signal")))
        }
    }
}

/// Returns `true` if this signal number can be sent to a job.
pub(crate) fn is_signal(signal: i32) -> bool {
    u8::try_from(signal).is_ok_and(|number| signals::signal_from_number(number).is_some())
}

/// Writes a byte to the supervisor's control FIFO. Returns `false` if no supervisor is reading it.
fn send_control_byte(lease: &LeasePaths, byte: u8) -> io::Result<bool> {
    let flags = OFlags::NONBLOCK.bits().cast_signed();
    let fifo = OpenOptions::new().write(true).custom_flags(flags).open(lease.records().join("control"));
    match fifo.and_then(|mut fifo| fifo.write_all(&[byte])) {
        Ok(()) => Ok(true),
        Err(error) if error.raw_os_error() == Some(Errno::NXIO.raw_os_error()) => Ok(false),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::BrokenPipe) => Ok(false),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests;
