//! The worker's side of a file copy. The agent runs it in a helper process, in place of a job's command.
//!
//! The copy stream is on standard input or output. Standard error gets one line for each file that was not copied.

use std::ffi::{OsStr, OsString};
use std::io::{self, BufReader, ErrorKind, Read};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, UNIX_EPOCH};

use percent_encoding::{AsciiSet, CONTROLS, percent_decode, percent_encode};
use remuda_daemon::log;
use remuda_wire::agent::v1::ProjectOrigin;
use rustix::event::{PollFd, PollFlags};
use rustix::io::retry_on_intr;
use serde::{Deserialize, Serialize};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use super::{Report, Sender, Target, limits, pattern, project, receive};

/// The environment variable that limits the compressed size, in bytes, of the result files that a host keeps.
pub const RESULTS_LIMIT_VARIABLE: &str = "REMUDA_RESULTS_BYTES";
/// The environment variable that says when the job started, in nanoseconds since the Unix epoch. Older result files are
/// left over from other jobs.
pub const JOB_START_VARIABLE: &str = "REMUDA_JOB_START_NANOS";
/// The environment variable with the name of the job's cache.
pub const CACHE_VARIABLE: &str = "REMUDA_CACHE_NAME";
/// The environment variable with the two fields of a `ProjectOrigin`, separated by a space. It is empty unless the
/// working directory comes from an earlier job, and no command has run in it.
pub const ORIGIN_VARIABLE: &str = "REMUDA_PROJECT_ORIGIN";

/// The kind and direction of a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Task {
    /// Sends files from the worker.
    Send,
    /// Receives files on the worker.
    Receive {
        /// Whether the destination must be a directory.
        into_folder: bool,
    },
    /// Receives the client's project directory into the job's working directory on the worker.
    Project,
    /// Sends the files that the client requested with `--fetch` from the worker.
    Results,
}

/// Percent-encodes arbitrary bytes, so that they can be stored as a command argument in JSON.
pub fn encode_argument(argument: &[u8]) -> String {
    const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');
    percent_encode(argument, ESCAPED).to_string()
}

/// Decodes an argument that was encoded by [`encode_argument`].
pub fn decode_argument(text: &OsStr) -> OsString {
    OsString::from_vec(percent_decode(text.as_bytes()).collect())
}

/// Runs a copy task. `paths` are the sources when sending, or the single destination when receiving. Exits with status
/// 1 if any file was not copied.
pub fn run(task: Task, paths: &[OsString]) -> ExitCode {
    let mut report = Report::new(|line| log::say(&line));
    let result = match task {
        Task::Send => send(paths, &mut report),
        Task::Receive { into_folder } => receive_files(paths, into_folder, &mut report),
        Task::Project => InterruptibleStdin::new()
            .and_then(|input| project::receive(&project_location(), input, raw_stdout()?, &mut report)),
        Task::Results => {
            let limit = std::env::var(RESULTS_LIMIT_VARIABLE).ok().and_then(|bytes| bytes.parse().ok());
            let nanos = std::env::var(JOB_START_VARIABLE).ok().and_then(|nanos| nanos.parse().ok());
            let job_start = UNIX_EPOCH + Duration::from_nanos(nanos.unwrap_or(0));
            raw_stdout()
                .and_then(|to| project::send_results(&project_location(), job_start, paths, limit, to, &mut report))
        }
    };
    if let Err(error) = &result
        && error.kind() != ErrorKind::BrokenPipe
    {
        log::say(&error.to_string());
    }
    ExitCode::from(u8::from(result.is_err() || report.failures() > 0))
}

fn send(paths: &[OsString], report: &mut Report) -> io::Result<()> {
    let mut sender = Sender::new(raw_stdout()?, report);
    for path in paths {
        let path = expand_home(path);
        let found = pattern::expand_glob(&path);
        for path in if found.is_empty() { vec![path] } else { found } {
            sender.send(&path)?;
        }
    }
    sender.finish()
}

fn receive_files(paths: &[OsString], into_folder: bool, report: &mut Report) -> io::Result<()> {
    let path = expand_home(paths.first().map_or(OsStr::new("."), OsString::as_os_str));
    let input = BufReader::with_capacity(limits::MAX_DATA_CHUNK_BYTES, InterruptibleStdin::new()?);
    receive(&Target { path, into_folder, confined: true }, input, report)
}

/// Returns the location of the current job's project, and what the agent knows about it.
fn project_location() -> project::ProjectLocation {
    let variable = |name| std::env::var(name).unwrap_or_default();
    let origin = variable(ORIGIN_VARIABLE).split_once(' ').map(|(lease, is_shared)| ProjectOrigin {
        lease: lease.parse().unwrap_or_default(),
        has_shared_caches: is_shared != "false",
    });
    project::ProjectLocation {
        folder: ".".into(),
        list: expand_home(OsStr::new("~/.cache/remuda/project")),
        lease: variable("REMUDA_EPOCH").parse().unwrap_or_default(),
        cache: variable(CACHE_VARIABLE),
        origin,
    }
}

/// Returns standard output as a file, bypassing line buffering.
fn raw_stdout() -> io::Result<std::fs::File> {
    let stdout = rustix::stdio::stdout();
    crate::enlarge_pipe(stdout, limits::PIPE_BUFFER_BYTES);
    Ok(stdout.try_clone_to_owned()?.into())
}

/// Expands a leading `~` to the job's home directory, as a shell would.
fn expand_home(path: &OsStr) -> PathBuf {
    let rest = match path.as_bytes() {
        b"~" => Some(&b""[..]),
        bytes => bytes.strip_prefix(b"~/"),
    };
    match (rest, std::env::var_os("HOME")) {
        (Some(rest), Some(home)) => Path::new(&home).join(OsStr::from_bytes(rest)),
        _ => path.into(),
    }
}

/// A reader of standard input that fails when a termination signal arrives, so that the partial copy is removed before
/// the process exits.
struct InterruptibleStdin {
    /// A pipe that becomes readable when SIGINT, SIGTERM or SIGHUP arrives.
    interrupt_pipe: io::PipeReader,
}

impl InterruptibleStdin {
    fn new() -> io::Result<Self> {
        let (interrupt_pipe, writer) = io::pipe()?;
        for signal in [SIGINT, SIGTERM, SIGHUP] {
            signal_hook::low_level::pipe::register(signal, writer.try_clone()?)?;
        }
        crate::enlarge_pipe(rustix::stdio::stdin(), limits::PIPE_BUFFER_BYTES);
        Ok(Self { interrupt_pipe })
    }
}

impl Read for InterruptibleStdin {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        let stdin = rustix::stdio::stdin();
        let mut ends = [PollFd::new(&stdin, PollFlags::IN), PollFd::new(&self.interrupt_pipe, PollFlags::IN)];
        retry_on_intr(|| rustix::event::poll(&mut ends, None))?;
        if !ends[1].revents().is_empty() {
            return Err(io::Error::other("the copy was interrupted, so nothing was changed"));
        }
        Ok(retry_on_intr(|| rustix::io::read(stdin, &mut *to))?)
    }
}
