//! The gRPC `OutputService`, through which lease holders and other authorized accounts read a job's commands and
//! output, even after its lease has ended.
//!
//! Each call returns one chunk and is authorized separately, so a caller that has lost access gets no more output.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStringExt as _;
use std::time::{Duration, SystemTime};

use remuda_wire::agent::v1::output_service_server::OutputService;
use remuda_wire::agent::v1::{
    JobCommand, JobUsage, LeaseProof, ListCommandsRequest, ListCommandsResponse, OutputChunk, OutputPiece,
    ReadOutputRequest, ReadOutputResponse,
};
use remuda_wire::reasons;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::authorize::check_secret;
use super::refusal::refusal_error;
use super::{Executions, check, grant, record_job_in_span, run_blocking_io, visits};
use crate::host::LeasePaths;
use crate::supervisor::Exit;
use crate::supervisor::commands::{self, CommandRecord, DetachedJob, JobRecord, RESULTS_EXECUTION_ID};
use crate::supervisor::usage::Usage;
use crate::supervisor::{Changes, Chunk, ExecutionState, Stream, execution_state};
use crate::{cleanup, transfer};

/// The maximum number of bytes per stream in one response. Both streams together stay well below gRPC's default limit
/// of 4 MiB.
const MAX_CHUNK_BYTES: usize = 1 << 20;
/// The maximum time for which a call waits for new output.
const MAX_OUTPUT_WAIT: Duration = Duration::from_secs(5);
/// How long a job stays unread after a download that the client will not confirm. The client may have failed to store
/// the results, and its user needs time to notice that and to retry.
const UNCONFIRMED_READ_DELAY: Duration = Duration::from_secs(3_600);

struct FoundJob {
    lease: LeasePaths,
    record: Option<JobRecord>,
    /// Whether no more commands can be added to the job.
    is_complete: bool,
}

impl Executions {
    /// Finds a job. Checks that the caller holds the lease, unless `is_visitor` says that the cluster has granted it
    /// temporary access.
    async fn look_up_job(&self, proof: &LeaseProof, is_visitor: bool) -> Result<FoundJob, Status> {
        let handle = self.handle(proof)?;
        let lease = self.lease(&handle.name, proof.epoch, None)?;
        // Read the status before the commands, so that no command can be missed if the lease is over.
        let status = handle.status().borrow().clone();
        let open = status.lease.filter(|open| open.epoch == proof.epoch);
        let is_over = open.is_none() && status.facts.seen > proof.epoch;
        let job_lease = lease.clone();
        // Cleaning may still add the results of a job. A retired worker is not cleaned again.
        let may_be_cleaned = status.facts.retired.is_none();
        let (awaits_results, job) = run_blocking_io(move || {
            let awaits_results =
                is_over && may_be_cleaned && cleanup::results::job_awaiting_results(&job_lease).is_some();
            Ok((awaits_results, commands::job_record(&job_lease)?))
        })
        .await?;
        if let Some(record) = &job {
            record_job_in_span(&handle.name, &record.job);
        }

        let collects_results = |command: &CommandRecord| command.is_results && command.running;
        let may_add_results = awaits_results || job.iter().flat_map(|job| &job.commands).any(collects_results);
        match (job.as_ref().filter(|job| !job.secret_sha256.is_empty()), open) {
            _ if job.is_none() && is_over => return Err(output_not_kept_error(self.host.archives_job_output())),
            _ if is_visitor => {}
            (Some(job), _) => check_secret(proof, &job.secret_sha256)?,
            (None, Some(open)) => check_secret(proof, &open.secret_sha256)?,
            (None, None) => {
                check_secret(proof, &grant::wait_for_lease(&self.workers, handle, proof).await?.secret_sha256)?
            }
        }
        Ok(FoundJob { lease, record: job, is_complete: is_over && !may_add_results })
    }
}

#[tonic::async_trait]
impl OutputService for Executions {
    #[tracing::instrument(name = "request", level = "error", skip_all, fields(call = "ListCommands", worker, job))]
    async fn list_commands(
        &self,
        request: Request<ListCommandsRequest>,
    ) -> Result<Response<ListCommandsResponse>, Status> {
        let proof = check::validate_execution_ref(request.get_ref().lease.as_ref(), None)?.proof;
        let is_visitor = self.verify_visitor_access(proof).await?.is_some();
        let FoundJob { record: job, is_complete: over, .. } = self.look_up_job(proof, is_visitor).await?;
        let usage = job.as_ref().and_then(|job| usage_to_proto(job.usage));
        let image = job.as_ref().and_then(|job| job.image.clone()).unwrap_or_default();
        let commands = job.into_iter().flat_map(|job| job.commands).map(command_to_proto).collect();
        let discards_output = !self.host.archives_job_output();
        Ok(Response::new(ListCommandsResponse {
            commands,
            over,
            usage,
            image,
            supports_timeout: true,
            discards_output,
        }))
    }

    #[tracing::instrument(name = "request", level = "error", skip_all, fields(call = "ReadOutput", worker, job))]
    async fn read_output(&self, request: Request<ReadOutputRequest>) -> Result<Response<ReadOutputResponse>, Status> {
        let request = request.into_inner();
        let proof = check::validate_execution_ref(request.lease.as_ref(), None)?.proof;
        let visit = self.verify_visitor_access(proof).await?;
        let FoundJob { lease, record: job, .. } = self.look_up_job(proof, visit.is_some()).await?;

        let id = Some(&*request.id).filter(|id| !id.is_empty());
        let commands = job.map(|job| job.commands).unwrap_or_default();
        // Use the ID as a path only if it appears in the job's record.
        let command = commands.iter().find(|command| command.id.as_deref() == id && command.readable);
        let command = command.ok_or_else(|| output_not_kept_error(true))?;
        // If a job has produced none of its files, its output is all that says why.
        let may_have_files = |command: &CommandRecord| {
            command.is_results && (command.running || !transfer::project::is_empty_results_stream(command.bytes[0]))
        };
        let is_last_command = command.is_results == commands.iter().any(may_have_files);

        let execution = lease.execution(id);
        let offsets = [request.stdout_offset, request.stderr_offset];
        let ordered = request.ordered;
        let read_delay = match request.stored {
            Some(true) if is_last_command => Some(Duration::ZERO),
            None if is_last_command => Some(UNCONFIRMED_READ_DELAY),
            _ => None,
        };
        let wait = request.wait.and_then(|wait| Duration::try_from(wait).ok()).unwrap_or_default();
        let changes = command.running.then(|| Changes::of(&execution));
        let deadline = Instant::now() + wait.min(MAX_OUTPUT_WAIT);

        let response = loop {
            let execution = execution.clone();
            let response = run_blocking_io(move || read_next_output(&execution, offsets, ordered, read_delay)).await?;
            let Some(changes) = changes.as_ref().filter(|_| response == ReadOutputResponse::default()) else {
                break response;
            };
            if tokio::time::timeout_at(deadline, changes.next()).await.is_err() || self.stop.is_cancelled() {
                break response;
            }
        };

        if visit.is_some_and(|visit| visit.ended.is_cancelled()) {
            Err(visits::visit_ended_error())
        } else {
            Ok(Response::new(response))
        }
    }
}

/// Reads a command's standard output and standard error from `offsets`, in order of arrival if `ordered` is set.
///
/// Once an ended command has no output left to read, the job counts as read after `read_delay`. Pass `None` to leave
/// the job unread.
fn read_next_output(
    execution: &LeasePaths,
    offsets: [u64; 2],
    ordered: bool,
    read_delay: Option<Duration>,
) -> std::io::Result<ReadOutputResponse> {
    // Check the state before reading. A command that had ended by then has written all of its output.
    let is_running = matches!(execution_state(execution)?, ExecutionState::Running { .. });

    let to_proto = |chunk: Chunk| OutputChunk { offset: chunk.offset, data: chunk.data };
    let mut response = ReadOutputResponse::default();
    if ordered {
        let piece = |(stream, chunk)| match stream {
            Stream::Stdout => OutputPiece { stdout: Some(to_proto(chunk)), stderr: None },
            Stream::Stderr => OutputPiece { stdout: None, stderr: Some(to_proto(chunk)) },
        };
        response.pieces =
            commands::peek_in_order(execution, offsets, MAX_CHUNK_BYTES)?.into_iter().map(piece).collect();
    } else {
        response.stdout = commands::peek_output(execution, Stream::Stdout, offsets[0], MAX_CHUNK_BYTES)?.map(to_proto);
        response.stderr = commands::peek_output(execution, Stream::Stderr, offsets[1], MAX_CHUNK_BYTES)?.map(to_proto);
    }

    response.ended = !is_running && response == ReadOutputResponse::default();
    if let Some(delay) = read_delay.filter(|_| response.ended) {
        mark_read(execution, delay);
    }
    Ok(response)
}

/// Tells the host's archive of finished jobs that a client has read all output of a job's last command. A detached job
/// may not be archived yet. It then counts as read only if no further command or result files will follow.
fn mark_read(execution: &LeasePaths, delay: Duration) {
    let host = execution.roots().host();
    let is_final = DetachedJob::read_any(&execution.execution(None))
        .is_some_and(|job| execution.execution_id() == (!job.results.is_empty()).then_some(RESULTS_EXECUTION_ID));
    host.archive().mark_output_read(execution.epoch(), delay, is_final && host.archives_job_output());
}

fn command_to_proto(command: CommandRecord) -> JobCommand {
    let path = |word: String| transfer::decode_argument(OsStr::new(&word)).into_vec();
    let (arguments, paths) = if command.is_results { (Vec::new(), command.words) } else { (command.words, Vec::new()) };
    JobCommand {
        id: command.id.unwrap_or_default(),
        command: arguments,
        started_at: Some((SystemTime::UNIX_EPOCH + Duration::from_millis(command.started_unix_ms)).into()),
        running: command.running,
        exit: command.exit.as_ref().map(Exit::to_proto),
        stdout_bytes: command.bytes[0],
        stderr_bytes: command.bytes[1],
        readable: command.readable,
        results: paths.into_iter().map(path).collect(),
    }
}

/// Converts a job's usage to its protobuf form. Returns `None` if nothing has been measured.
fn usage_to_proto(usage: Usage) -> Option<JobUsage> {
    Some(JobUsage {
        cpu_time: Some(usage.cpu_time?.try_into().ok()?),
        peak_memory_bytes: usage.peak_memory_bytes,
        cpus: usage.cpus.and_then(|count| count.try_into().ok()).unwrap_or(0),
        memory_limit_bytes: usage.memory_limit_bytes.unwrap_or(0),
    })
}

pub(super) fn output_not_kept_error(archives_output: bool) -> Status {
    let message = match archives_output {
        true => "the job ran no such command, or its output was deleted to make room for later jobs",
        false => {
            "this host keeps no output of ended jobs, because `keep_output_seconds` is 0 or its jobs could read each \
             other's output"
        }
    };
    refusal_error(reasons::OUTPUT_NOT_KEPT, message, &[])
}
