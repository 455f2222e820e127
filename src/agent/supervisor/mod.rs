//! Executions of a lease: started under a supervisor of their own, watched and spoken to through the lease's folder.
//!
//! The supervisor is an executable of its own (see `sandbox::Launcher`). Once it has taken a job on, it and the agent share
//! nothing but files, so either may die or be replaced without the other noticing: output and exit status are in the folder,
//! input and signals come through it.
//!
//! ```text
//! leases/<epoch>/  spec.json   what to run; written by the agent before it starts the supervisor
//!                  lease.json  who supervises it; written by the supervisor before it starts the job
//!                  exit.json   how it ended
//!                  stop        the lease is at its end: nothing is started any more
//!                  over        the supervisor ended, with no process of its job left
//!                  *.slot, *.ready   space of records to come: a job that fills the disk cannot prevent them
//!                  *.spare     the same for its last words
//!                  control     a fifo: a byte is a signal's number, 0 for "look again", or "close this output"
//!                  in.read     the job has read some of its input; in.end: there will be no more
//!                  out, err, in    streams (see spool)      work, home, run, tmp, var-tmp    the job's own
//!                  detached.json   the lease's secret, where the agent renews and returns it
//!                  rooms.json, namespaces      what further executions share with the first
//! ```
//! These are the records of the lease's own command. Those of an execution with an id are in a folder of its own (see
//! `executions`), while `stop` and the job's folders are there once. `stop` and `lease.json` are written under the lock of the
//! lease's folder.
//!
//! Invariants
//! * An execution is started once, however often it is asked for.
//! * After `stop` was written, an execution of the lease is either on record or will never start.
//!
//! Never here: whether the caller holds the lease.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant, SystemTime};
use std::{fs, io};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe;

use crate::failpoint;
use crate::host::{LeasePaths, MARK};
use crate::os::process::Id;
use crate::os::{orphans, process, record, signals};
use crate::sandbox::root::RootPlace;
use crate::sandbox::{Containment, HelperTask, RootSpec};

mod changes;
mod claim;
pub(crate) mod commands;
mod consumer;
pub(crate) mod executions;
pub(crate) mod finished;
mod follower;
mod forbid;
mod input;
mod pumps;
mod serve;
mod spare;
mod spec;
mod spool;
mod streams;
mod terminal;

use spec::Spec;

pub use changes::Changes;
pub use executions::remove_output;
pub(crate) use forbid::{forbid, is_forbidden};
pub(crate) use serve::supervise;
pub use spec::HelperWork;
#[cfg(test)]
pub(crate) use spec::lease_with_folders_in_a_test;
pub(crate) use spec::{folders, give_folders, is_prepared, path_for_others};
pub use spool::Chunk;
#[cfg(test)]
pub(crate) use streams::read_output;
pub use streams::{Reader, Stream, close_output, has_read_input, input_has_ended, output_len, write_input};
pub(crate) use terminal::hang_up;
pub use terminal::{TerminalSize, resize_terminal};

mod limits {
    use std::time::Duration;

    /// Output is dropped in so many pieces: few enough files, and little more on disk than the limit.
    pub(super) const OUTPUT_SEGMENTS: u64 = 8;
    /// Input that the job has not read yet; past it the writer must wait.
    pub(super) const INPUT_BEHIND: u64 = 16 << 20;
    /// A supervisor that has not taken the job on by then will not.
    pub(super) const START: Duration = Duration::from_secs(10);
    /// So long a stream's lock is waited for, which others than a job in its own folder have for a moment.
    pub(super) const LOCKED: Duration = Duration::from_secs(5);
    /// How often files are looked at by those who wait for them: first, and at most.
    pub(super) const LOOK_FIRST: Duration = Duration::from_millis(1);
    pub(super) const LOOK_LAST: Duration = Duration::from_millis(25);
}

/// What to run.
#[derive(Debug, Clone, Default)]
pub struct JobSpec {
    /// The job's id.
    pub job: String,
    /// The command and its arguments, run without a shell.
    pub command: Vec<String>,
    /// What the agent's helper does in place of running a command; the words are then written by `transfer::to_text`.
    pub helper: Option<HelperWork>,
    /// Where it begins, from the working folder on.
    pub folder: String,
    /// Environment beside what every job has; what the agent alone sets is passed over in it.
    pub env: BTreeMap<String, String>,
    /// Whether input will be written; else it is empty.
    pub input: bool,
    /// Whether standard error goes where standard output goes.
    pub merge_output: bool,
    /// The size of the terminal that the command runs at, in place of pipes.
    pub terminal: Option<TerminalSize>,
    /// A digest of the request, by which an execution with an id knows the same one.
    pub digest: String,
    /// The pool's further folders, as the pool names them.
    pub folders: Vec<String>,
    /// Whose caches the lease gets; empty for none.
    pub cache: String,
    /// It begins with empty ones.
    pub no_cache: bool,
    /// The fresh root that the lease gets, unless it has begun without.
    pub root: Option<RootSpec>,
    /// SHA-256 of the lease's secret.
    pub secret_sha256: Vec<u8>,
    /// For a visitor's command: what its processes have in the variable `REMUDA_VISIT`.
    pub visit: Option<String>,
}

/// The variable by which the processes of a visit are known.
pub(crate) const VISIT_MARK: &str = "REMUDA_VISIT";

/// What came of starting a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartOutcome {
    /// The job was started.
    New,
    /// This lease has an execution already.
    Existing,
}

/// Why a job was not started.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The lease is at its end; nothing is started for it any more.
    #[error("the lease has ended")]
    Stopped,
    /// The system says no.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// How a lease's execution stands.
#[derive(Debug, Clone, PartialEq)]
pub enum ExecutionState {
    /// Nothing was started.
    None,
    /// It runs.
    Running {
        /// Since when.
        since: SystemTime,
    },
    /// It ended, and how is on record.
    Ended(Exit),
    /// It was started, and its end will never be known.
    Lost {
        /// How that is known.
        why: String,
    },
}

/// How a job ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    /// Its status; 126 or 127 when it could not be started.
    pub code: i32,
    /// The signal that ended it; zero for none.
    pub signal: i32,
    /// Why it could not be started, beginning with NOT_FOUND or NOT_EXECUTABLE where it is one of these; else empty.
    pub failure: String,
    /// How long it ran.
    pub took: Duration,
    /// Bytes of standard output in all.
    pub stdout_bytes: u64,
    /// Bytes of standard error in all.
    pub stderr_bytes: u64,
    /// Bytes of standard input that it read, where its supervisor says so.
    #[serde(default)]
    pub stdin_bytes: Option<u64>,
}

/// `lease.json`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SupervisorRecord {
    pub(crate) worker: String,
    pub(crate) epoch: u64,
    /// The execution's id; none for the lease's own command.
    #[serde(default)]
    pub(crate) execution: Option<String>,
    pub(crate) job: String,
    pub(crate) boot_id: String,
    pub(crate) supervisor: Id,
    /// The first process of the job's namespaces, where it has some and was started.
    #[serde(default)]
    pub(crate) init: Option<Id>,
    /// The job's first process, once it was started.
    pub(crate) main: Option<Id>,
    /// Who started the supervisor; its orphans go there.
    #[serde(default)]
    pub(crate) parent: Option<Id>,
    /// When, in milliseconds since 1970.
    pub(crate) since_unix_ms: u64,
    /// Whether it is in a group of its own.
    pub(crate) grouped: bool,
    /// The job's user, where it is not the agent's.
    #[serde(default)]
    pub(crate) uid: Option<u32>,
    /// Whether this supervisor closes output streams on request, and says that input was read; one of an older
    /// release does neither.
    #[serde(default)]
    pub(crate) minds_ends: bool,
}

/// Starts an execution with these further folders, and the lease's first in this root. Returns once its supervisor has taken it on;
/// to be repeated after any failure or crash.
pub(crate) async fn start(
    lease: &LeasePaths,
    job: &JobSpec,
    folders: Vec<PathBuf>,
    root: Option<RootPlace>,
) -> Result<StartOutcome, StartError> {
    let containment = spec::containment(lease, &folders, root)?;
    start_contained(lease, job, folders, containment).await
}

/// Writes the spec, and starts a supervisor that takes it on.
async fn start_contained(
    lease: &LeasePaths,
    job: &JobSpec,
    folders: Vec<PathBuf>,
    containment: Containment,
) -> Result<StartOutcome, StartError> {
    let folder = lease.records();
    if lease.execution_id().is_some() {
        // Without namespaces the job sees the lease's folder, and need not know which executions there are.
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&folder)?;
    }
    make_fifo(&folder.join("control"))?;
    let words = folder.join("supervisor.log");
    let log = record::private(&words)?;
    for made in [lease.folder().join("stop.ready"), folder.join(finished::READY)] {
        reserve_name(&made, &words)?;
    }
    failpoint::hit("agent.start.after_folder");
    // That there was to be a job is among the worker's facts, which survive a power cut.
    record::write_unsynced(&folder.join("spec.json"), &spec::of(lease, job, folders, containment)?)?;

    let task = HelperTask::Supervise { folder: folder.clone(), lease: lease.folder() };
    let mut command = tokio::process::Command::from(lease.roots().host().launcher().command(&task)?);
    command.env(MARK, lease.mark()).current_dir("/");
    let (told, theirs) = io::pipe()?;
    command.stdin(Stdio::null()).stdout(theirs).stderr(log);
    let mut supervisor = orphans::spawn(|| command.spawn(), |child| child.id())?;
    failpoint::hit("agent.start.after_spawn");
    // It has this process's copy of their end.
    drop(command);

    let (mut told, mut is_told) = (pipe::Receiver::from_owned_fd(told.into())?, false);
    let deadline = Instant::now() + limits::START;
    loop {
        let ended = supervisor.try_wait()?;
        match settled(lease)? {
            // The one that took it on need not be ours: an earlier attempt's may have been faster.
            Some(Ok(_)) => return Ok(StartOutcome::New),
            Some(stopped) => return stopped,
            None => {}
        }
        if let Some(status) = ended {
            let words = fs::read_to_string(words).unwrap_or_default();
            return Err(io::Error::other(format!("the supervisor ended ({status}): {}", words.trim())).into());
        }
        if Instant::now() > deadline {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "the supervisor did not start in time").into());
        }
        if is_told {
            // It has ended, or is about to.
            tokio::time::sleep(limits::LOOK_FIRST).await;
        } else {
            is_told = tokio::time::timeout(limits::LOOK_LAST, end_of(&mut told)).await.is_ok();
        }
    }
}

/// Waits for the end of a pipe through which nothing else is said.
async fn end_of(pipe: &mut pipe::Receiver) {
    let mut bytes = [0; 256];
    while matches!(pipe.read(&mut bytes).await, Ok(1..)) {}
}

/// Makes a name that is all that a record consists of. It is another one of a file that is there: files are made and removed for
/// each job, and take their time.
fn reserve_name(name: &Path, of: &Path) -> io::Result<()> {
    match fs::hard_link(of, name) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => record::private(name).map(drop),
        _ => Ok(()),
    }
}

/// Whether starting is settled: the lease was stopped, or a supervisor has taken the execution on.
pub(crate) fn settled(lease: &LeasePaths) -> io::Result<Option<Result<StartOutcome, StartError>>> {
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

/// How a lease's execution stands.
pub fn execution_state(lease: &LeasePaths) -> io::Result<ExecutionState> {
    let folder = lease.records();
    let boot = process::boot_id()?;
    // Synced, it has its content in its slot at least.
    let left = || record::read_slot(&folder.join("exit.json"));
    let rebooted = || {
        Ok(left()?
            .map_or_else(|| ExecutionState::Lost { why: "the host was restarted".to_owned() }, ExecutionState::Ended))
    };
    if let Some(exit) = exit(&folder)? {
        return Ok(ExecutionState::Ended(exit));
    }
    // Records come whole. Only of one that was not synced does a power cut leave a part, or nothing.
    let is_part = |error: &io::Error| error.kind() == io::ErrorKind::InvalidData;
    let record = match supervisor_record(lease) {
        Err(error) if is_part(&error) => return rebooted(),
        record => record?,
    };
    let Some(record) = record else {
        return match record::read::<Spec>(&folder.join("spec.json")) {
            Ok(Some(spec)) if spec.boot_id == boot => Ok(ExecutionState::None),
            Ok(None) => Ok(left()?.map_or(ExecutionState::None, ExecutionState::Ended)),
            Err(error) if !is_part(&error) => Err(error),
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
    // It may have ended between the two looks; then its record is there now.
    Ok(match exit(&folder)? {
        Some(exit) => ExecutionState::Ended(exit),
        None => ExecutionState::Lost {
            why: "its supervisor was killed before it could record how the job ended".to_owned(),
        },
    })
}

fn exit(folder: &Path) -> io::Result<Option<Exit>> {
    record::read(&folder.join("exit.json"))
}

/// Starts a lease's job in a containment of the test's choice.
#[cfg(test)]
pub(crate) async fn start_contained_in_a_test(
    lease: &LeasePaths,
    job: &JobSpec,
    containment: Containment,
) -> Result<StartOutcome, StartError> {
    spec::make_rooms(lease, &[])?;
    start_contained(lease, job, Vec::new(), containment).await
}

/// Who supervises an execution, if it was taken on.
pub(crate) fn supervisor_record(lease: &LeasePaths) -> io::Result<Option<SupervisorRecord>> {
    record::read(&lease.records().join("lease.json"))
}

/// Sends a signal to the job's process group. False: it has ended, or was never started.
pub fn signal(lease: &LeasePaths, signal: i32) -> io::Result<bool> {
    match u8::try_from(signal) {
        Ok(number) if is_signal(signal) => poke(lease, number),
        Ok(_) | Err(_) => {
            Err(io::Error::new(io::ErrorKind::InvalidInput, format!("{signal} is not the number of a signal")))
        }
    }
}

/// Whether a job can be sent this signal.
pub fn is_signal(signal: i32) -> bool {
    u8::try_from(signal).is_ok_and(|number| signals::known_signal(number).is_some())
}

/// Writes a byte to the supervisor's fifo. False: no supervisor reads it.
fn poke(lease: &LeasePaths, byte: u8) -> io::Result<bool> {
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
