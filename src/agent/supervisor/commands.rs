//! Gives read-only access to a job's commands and output, both during its lease and afterwards from the host's archive.
//!
//! Output moves to the archive one segment at a time. A reader checks the lease's directory first and the archive
//! second, so it misses nothing. `host::archive` decides how much is kept.
//!
//! # Invariants
//!
//! * Nothing here takes a lock that a job waits for.
//! * A job's environment and terminal output are never archived or returned.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use super::order::{self, ORDER_STREAM, StreamSwitch};
use super::spec::ExecutionSpec;
use super::usage::Usage;
use super::{Chunk, ExecutionState, Exit, HelperWork, Stream, execution_state, executions, spool, supervisor_record};
use crate::host::archive::{self, RECORD_FILE, RetentionInfo};
use crate::host::{LeasePaths, WorkerPaths};
use crate::os::record;
use crate::transfer::{self, Task};

/// The prefix of the IDs of commands that are run by visitors, which are accounts that the cluster lets access a job
/// without holding its lease.
pub(crate) const VISITOR_COMMAND_ID_PREFIX: &str = "visit-";
/// The execution ID of the file copy that collects the result files of a job.
pub(crate) const RESULTS_EXECUTION_ID: &str = "remuda-results";
/// The file in a lease's directory that marks the job as detached, meaning that the agent has taken over the lease.
pub(crate) const DETACHED_JOB_FILE: &str = "detached.json";
/// The file in a lease's directory that names the results of a job with a client, until that client has fetched them.
pub(crate) const UNFETCHED_RESULTS_FILE: &str = "results.json";

mod limits {
    /// The maximum number of commands with IDs to list and archive per job. The most recent ones are kept.
    pub(super) const MAX_LISTED_COMMANDS: usize = 100;
    /// The maximum number of bytes kept of each command's arguments.
    pub(super) const MAX_ARGUMENT_BYTES: usize = 4 << 10;
    /// The estimated disk usage of a directory or small file.
    pub(super) const DISK_BLOCK_BYTES: u64 = 4 << 10;
}

/// The contents of `detached.json`, with everything that the agent needs to renew a detached job's lease and collect
/// its results without a client. [`UNFETCHED_RESULTS_FILE`] has the same form.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct DetachedJob {
    pub(crate) job: String,
    pub(crate) secret: Vec<u8>,
    /// The paths and patterns of the result files that the client requested with `--fetch`.
    pub(crate) results: Vec<Vec<u8>>,
}

impl DetachedJob {
    /// Reads the lease's record. Returns `None` if the job is not detached or the record cannot be read.
    pub(crate) fn read(lease: &LeasePaths) -> Option<Self> {
        record::read(&lease.folder().join(DETACHED_JOB_FILE)).ok().flatten()
    }

    /// Reads the record of a job that is detached, or whose client has not fetched its results.
    pub(crate) fn read_any(lease: &LeasePaths) -> Option<Self> {
        Self::read(lease).or_else(|| record::read(&lease.folder().join(UNFETCHED_RESULTS_FILE)).ok().flatten())
    }
}

/// A summary of a job and its commands, archived as `job.json`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct JobRecord {
    worker: String,
    pub(crate) job: String,
    /// The SHA-256 hash of the lease's secret, which authorizes its holder to read the output.
    pub(crate) secret_sha256: Vec<u8>,
    /// The job's commands, in the order in which they started.
    pub(crate) commands: Vec<CommandRecord>,
    /// The name and digest of the job's container image, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) image: Option<String>,
    /// The resources that the job has used. Records from older releases have no measurements.
    #[serde(default)]
    pub(crate) usage: Usage,
    #[serde(flatten)]
    weight: RetentionInfo,
    /// Whether this record was read from the archive.
    #[serde(skip)]
    pub(crate) is_archived: bool,
}

/// A summary of one of a job's commands.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CommandRecord {
    /// The execution ID, or `None` for the lease's main command.
    pub(crate) id: Option<String>,
    /// The command and its arguments. For the copy of a detached job's result files, these are the untruncated paths as
    /// encoded by `transfer::encode_argument`.
    pub(crate) words: Vec<String>,
    pub(crate) started_unix_ms: u64,
    pub(crate) running: bool,
    pub(crate) exit: Option<Exit>,
    /// The lengths of standard output and standard error.
    pub(crate) bytes: [u64; 2],
    pub(crate) readable: bool,
    pub(crate) is_results: bool,
}

const OUTPUT_STREAMS: [Stream; 2] = [Stream::Stdout, Stream::Stderr];

/// Returns the record of a lease's job, or `None` if it ran no command or nothing was kept.
pub(crate) fn job_record(lease: &LeasePaths) -> io::Result<Option<JobRecord>> {
    if let Some(kept) = archived_job_record(lease) {
        return Ok(Some(kept));
    }
    let live = live_job_record(lease)?;
    // Check the archive again, since the lease's directory may have been removed while we read it.
    Ok(archived_job_record(lease).or(live))
}

fn archived_job_record(lease: &LeasePaths) -> Option<JobRecord> {
    // A power cut may have left the record incomplete.
    let kept: JobRecord = record::read(&archive_directory(&lease.execution(None)).join(RECORD_FILE)).ok()??;
    (kept.worker == lease.roots().worker()).then_some(JobRecord { is_archived: true, ..kept })
}

fn live_job_record(lease: &LeasePaths) -> io::Result<Option<JobRecord>> {
    let mut all = executions::list_executions(lease);
    all.retain(|one| !one.execution_id().is_some_and(|id| id.starts_with(VISITOR_COMMAND_ID_PREFIX)));
    let started =
        |one: &LeasePaths| fs::metadata(one.records().join("spec.json")).and_then(|spec| spec.modified()).ok();
    // Keep the lease's main command first.
    all[1..].sort_by_cached_key(|one| std::cmp::Reverse(started(one)));

    let mut job: Option<JobRecord> = None;
    let mut has_cgroup = false;
    for one in &all {
        let Some(spec) = record::read::<ExecutionSpec>(&one.records().join("spec.json")).ok().flatten() else {
            continue;
        };
        let Some(command) = command_record(one, &spec)? else { continue };

        has_cgroup |= spec.group.is_some();
        let job = job.get_or_insert_with(|| JobRecord {
            usage: Usage::read(&lease.folder(), &spec.containment),
            worker: spec.worker,
            job: spec.job,
            secret_sha256: spec.secret_sha256,
            commands: Vec::new(),
            image: spec.containment.root.and_then(|root| root.spec.image).map(|image| image.pinned_name()),
            weight: RetentionInfo::default(),
            is_archived: false,
        });
        job.commands.push(command);
        if job.commands.len() > limits::MAX_LISTED_COMMANDS {
            break;
        }
    }

    if let Some(job) = &mut job {
        job.commands.sort_by_key(|command| command.started_unix_ms);
        job.usage.include_exits(job.commands.iter().filter_map(|command| command.exit.as_ref()?.cpu_time), has_cgroup);
    }
    Ok(job)
}

/// Summarizes one of a job's commands. Returns `None` if it was never started or is an ordinary file copy.
fn command_record(execution: &LeasePaths, spec: &ExecutionSpec) -> io::Result<Option<CommandRecord>> {
    let is_results =
        execution.execution_id() == Some(RESULTS_EXECUTION_ID) && spec.helper == Some(HelperWork::Copy(Task::Results));
    let lossy = |word: &String| transfer::decode_argument(OsStr::new(word)).to_string_lossy().into_owned();
    let arguments = match &spec.helper {
        None if spec.containment.caller.is_none() => truncate_arguments(spec.command.iter().cloned()),
        None | Some(HelperWork::Command) => truncate_arguments(spec.command.iter().map(lossy)),
        Some(HelperWork::Copy(_)) if is_results => spec.command.clone(),
        Some(HelperWork::Copy(_)) => return Ok(None),
    };

    let (running, exit) = match execution_state(execution)? {
        ExecutionState::None => return Ok(None),
        ExecutionState::Running { .. } => (true, None),
        ExecutionState::Ended(exit) => (false, Some(exit)),
        ExecutionState::Lost { .. } => (false, None),
    };

    let [stdout, stderr] = OUTPUT_STREAMS.map(|stream| spool::end_offset(&stream.path(execution)));
    let on_disk = [stdout?, stderr?];
    let at_end = exit.as_ref().map_or([0; 2], |exit| [exit.stdout_bytes, exit.stderr_bytes]);
    Ok(Some(CommandRecord {
        id: spec.execution.clone(),
        words: arguments,
        started_unix_ms: supervisor_record(execution).ok().flatten().map_or(0, |record| record.since_unix_ms),
        running,
        exit,
        bytes: [on_disk[0].max(at_end[0]), on_disk[1].max(at_end[1])],
        readable: spec.terminal.is_none() && (on_disk != [0; 2] || at_end == [0; 2]),
        is_results,
    }))
}

fn truncate_arguments(arguments: impl Iterator<Item = String>) -> Vec<String> {
    let mut kept = Vec::new();
    let mut remaining = limits::MAX_ARGUMENT_BYTES;
    for word in arguments {
        if word.len() >= remaining {
            kept.push(format!("{}…", &word[..word.floor_char_boundary(remaining)]));
            break;
        }
        remaining -= word.len() + 1;
        kept.push(word);
    }
    kept
}

/// Returns the archive directory for a command's output.
fn archive_directory(execution: &LeasePaths) -> PathBuf {
    let job = execution.roots().host().archive().job_directory(execution.epoch());
    execution.execution_id().map_or_else(|| job.clone(), |id| job.join("executions").join(id))
}

/// Reads up to `max` bytes of a command's output, starting at `offset` or at the next byte that still exists.
pub(crate) fn peek_output(
    execution: &LeasePaths,
    stream: Stream,
    offset: u64,
    max: usize,
) -> io::Result<Option<Chunk>> {
    peek_stream(&stream_locations(execution, stream.name()), offset, max)
}

/// Reads up to `max` bytes each of a command's standard output and standard error, starting at `offsets`, like
/// [`peek_output`]. Returns the chunks in the order in which they arrived. The result is only empty if both streams
/// have no further bytes.
pub(crate) fn peek_in_order(execution: &LeasePaths, offsets: [u64; 2], max: usize) -> io::Result<Vec<(Stream, Chunk)>> {
    let peek_stdout = || peek_output(execution, Stream::Stdout, offsets[0], max);
    let mut stdout = peek_stdout()?;
    let stderr = peek_output(execution, Stream::Stderr, offsets[1], max)?;
    if stdout.is_none() && stderr.is_some() {
        // The command may have written to both streams between the two reads.
        stdout = peek_stdout()?;
    }
    Ok(match (stdout, stderr) {
        (Some(stdout), Some(stderr)) => {
            let (switches, has_last_switch) = next_switches(execution, [stdout.offset, stderr.offset])?;
            order::interleave(&[stdout, stderr], &switches, has_last_switch)
        }
        (Some(stdout), None) => vec![(Stream::Stdout, stdout)],
        (None, stderr) => stderr.into_iter().map(|stderr| (Stream::Stderr, stderr)).collect(),
    })
}

/// Reads the next batch of points at which a command's output switched between standard output and standard error.
/// `offsets` are the reader's positions in those two streams. The points are stored in a series of files, and the batch
/// is the first file that extends past `offsets`. The flag is `true` if there is no later file.
fn next_switches(execution: &LeasePaths, offsets: [u64; 2]) -> io::Result<(Vec<StreamSwitch>, bool)> {
    let locations = stream_locations(execution, ORDER_STREAM);
    let mut next = (Vec::new(), true);
    // Search from the end, where a reader that follows the command is.
    for (index, begin) in segment_offsets(&locations)?.into_iter().rev().enumerate() {
        let segment = peek_stream(&locations, begin, order::SEGMENT_BYTES)?.filter(|chunk| chunk.offset == begin);
        let switches = order::decode_switches(&segment.map(|chunk| chunk.data).unwrap_or_default());
        match switches.last() {
            Some(last) if last[0] > offsets[0] || last[1] > offsets[1] => next = (switches, index == 0),
            Some(_) => break,
            None => {}
        }
    }
    Ok(next)
}

/// Returns the paths of a command's stream in the lease's directory and in the archive.
fn stream_locations(execution: &LeasePaths, name: &str) -> [PathBuf; 2] {
    [execution.records().join(name), archive_directory(execution).join(name)]
}

fn segment_offsets(locations: &[PathBuf; 2]) -> io::Result<BTreeSet<u64>> {
    let mut begins = BTreeSet::new();
    for location in locations {
        begins.extend(spool::segment_offsets(location)?);
    }
    Ok(begins)
}

fn peek_stream(locations: &[PathBuf; 2], offset: u64, max: usize) -> io::Result<Option<Chunk>> {
    let begins = segment_offsets(locations)?;
    let first = begins.range(..=offset).next_back().copied().unwrap_or(0);
    for begin in begins.range(first..) {
        let Some(file) =
            locations.iter().find_map(|location| open_regular_file(&spool::segment_path(location, *begin)))
        else {
            continue;
        };
        let offset = offset.max(*begin);
        let length = file.metadata()?.len();
        let mut data =
            vec![0; usize::try_from((begin + length).saturating_sub(offset)).map_or(max, |left| left.min(max))];
        if !data.is_empty() {
            file.read_exact_at(&mut data, offset - begin)?;
            return Ok(Some(Chunk { offset, data }));
        }
    }
    Ok(None)
}

fn open_regular_file(segment: &Path) -> Option<File> {
    let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
    let file = File::options().read(true).custom_flags(flags).open(segment).ok()?;
    file.metadata().is_ok_and(|found| found.is_file()).then_some(file)
}

/// Moves the commands and output of ended leases into the host's archive, for all lease epochs up to the cleaning run's
/// fencing token `run_token`. Failures are only logged, and the output is then deleted with its lease.
pub(crate) fn archive_jobs(worker_paths: &WorkerPaths, run_token: u64) {
    if !worker_paths.host().archives_job_output() {
        return;
    }
    for epoch in worker_paths.epochs().unwrap_or_default().into_iter().filter(|epoch| *epoch <= run_token) {
        if let Err(error) = archive_job(&worker_paths.lease(epoch)) {
            tracing::warn!(worker = worker_paths.worker(), epoch, %error, "cannot archive a job's output");
        }
    }
}

fn archive_job(lease: &LeasePaths) -> io::Result<()> {
    let Some(mut job) = job_record(lease)? else { return Ok(()) };

    let mut moves = Vec::new();
    let mut inodes = 2;
    let mut bytes = 2 * limits::DISK_BLOCK_BYTES;
    for command in &mut job.commands {
        command.running = false;
        let execution = lease.execution(command.id.as_deref());
        let before = moves.len();
        for name in OUTPUT_STREAMS.map(Stream::name).into_iter().chain([ORDER_STREAM]).filter(|_| command.readable) {
            let [from, to] = stream_locations(&execution, name);
            for begin in spool::segment_offsets(&from)? {
                let found = fs::symlink_metadata(spool::segment_path(&from, begin))?;
                if found.is_file() {
                    (inodes, bytes) = (inodes + 1, bytes + found.blocks() * 512);
                    moves.push((spool::segment_path(&from, begin), spool::segment_path(&to, begin)));
                }
            }
        }
        if command.id.is_some() && moves.len() > before {
            (inodes, bytes) = (inodes + 2, bytes + 2 * limits::DISK_BLOCK_BYTES);
        }
    }

    let unread = DetachedJob::read_any(lease).is_some();
    lease.roots().host().archive().add(lease.epoch(), unread, |directory| {
        // If the record exists, an earlier cleaning run wrote it while all the output was still in place.
        if !job.is_archived {
            let succeeded = |exit: &Exit| exit.code == 0 && exit.signal == 0 && exit.failure.is_empty();
            let failed = job.commands.iter().any(|command| !command.exit.as_ref().is_some_and(succeeded));
            job.weight = RetentionInfo { ended: archive::unix_time_secs(), bytes, inodes, failed };
            record::write_unsynced(&directory.join(RECORD_FILE), &job)?;
        }

        for (from, to) in moves {
            archive::create_private_directory(to.parent().unwrap_or(directory))?;
            fs::rename(from, to)?;
        }
        Ok(job.weight)
    })
}
