//! The gRPC `ExecutionService`, through which a lease holder starts commands and attaches to them, possibly again from
//! another client.
//!
//! Each command runs under its own supervisor, and its input, output and exit status are files in the lease's
//! directory. The service is therefore stateless. It authorizes the caller and moves bytes between the caller and those
//! files.
//!
//! `authorize.rs` checks the caller, `start.rs` starts commands, and `input.rs` and `output.rs` move the bytes.
//!
//! # Invariants
//!
//! * A job starts only while its lease is open, and only after the worker's state machine has admitted it and synced
//!   that to disk.
//! * A request is served only if its secret matches the lease's hash or belongs to a visit (see `visits`).

use std::io;
use std::sync::Arc;
use std::time::Instant;

use remuda_wire::agent::v1::attach_execution_response::Part;
use remuda_wire::agent::v1::execution_service_server::ExecutionService;
use remuda_wire::agent::v1::{
    AttachExecutionRequest, AttachExecutionResponse, ExecuteRequest, ExecuteResponse, GetExecutionRequest,
    GetExecutionResponse, LeaseProof, PrepareRootRequest, PrepareRootResponse, RemoveOutputRequest,
    RemoveOutputResponse, ResizeTerminalRequest, ResizeTerminalResponse, SignalExecutionRequest,
    SignalExecutionResponse, WriteInputRequest, WriteInputResponse,
};
use remuda_wire::reasons;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};
use tracing::Instrument as _;

use crate::host::{Host, LeasePaths};
use crate::processes::spawn_blocking_in_span;
use crate::supervisor;
use crate::supervisor::commands::{RESULTS_EXECUTION_ID, UNFETCHED_RESULTS_FILE};
use crate::supervisor::{ExecutionState, Exit, StartOutcome, Stream, TerminalSize};
use crate::worker::state::Facts;
use crate::worker::{WorkerHandle, Workers};

mod authorize;
mod check;
mod detached;
mod entered;
mod grant;
mod input;
mod logs;
mod output;
mod refusal;
mod root;
mod start;
#[cfg(test)]
mod tests;
mod visits;

use authorize::AuthorizedExecution;
pub(super) use entered::EnteredCommands;
use input::InputWriteResult;
use output::send_output;
use refusal::{internal_error, job_lost_error, not_found_error, refusal_error};
pub(super) use root::RootPreparation;
pub(super) use start::CommandCount;
use visits::Visits;

/// Limits on executions.
mod limits {
    use std::ops::RangeInclusive;
    use std::time::Duration;

    /// The maximum number of commands with IDs per lease. Every search for the lease's processes reads one record per
    /// command.
    pub(super) const MAX_EXECUTIONS: usize = 10_000;
    /// The maximum length of an execution ID, in bytes.
    pub(super) const MAX_EXECUTION_ID_BYTES: usize = 64;
    /// The valid range for a terminal's rows and columns, which the kernel stores in 16 bits.
    pub(super) const TERMINAL_SIZE_RANGE: RangeInclusive<u32> = 1..=65_535;
    /// How long a supervisor may take to exit after the last process of its job.
    pub(super) const SUPERVISOR_EXIT_TIMEOUT: Duration = Duration::from_secs(1);
    /// The number of output messages buffered for a slow reader. Further output stays in the files.
    pub(super) const OUTPUT_BUFFER_MESSAGES: usize = 4;
    /// The maximum size of a command and its environment, in bytes. The operating system's limit is about 2 MiB.
    pub(super) const MAX_COMMAND_BYTES: usize = 1 << 20;
    /// The maximum length of a path in bytes, which is the kernel's limit.
    pub(super) const MAX_PATH_BYTES: usize = 4096;
    /// The maximum length of the user name or password for a container image registry. Some clouds use tokens of
    /// several kilobytes.
    pub(super) const MAX_LOGIN_BYTES: usize = 16 << 10;
    /// The maximum size of one chunk of input, in bytes.
    pub(super) const MAX_INPUT_BYTES: usize = 1 << 20;
}

/// The implementation of the agent's execution and output services.
#[derive(Clone)]
pub(crate) struct Executions {
    /// The agent's workers.
    pub workers: Arc<Workers>,
    /// The host, which locates the lease directories.
    pub host: Arc<Host>,
    /// The host's current boot ID.
    pub boot_id: String,
    /// A token that is cancelled when the agent stops accepting new jobs.
    pub closing: CancellationToken,
    /// A token that is cancelled when the agent stops, which ends all open output streams.
    pub stop: CancellationToken,
    /// The visits that are currently in use. A visit lets an account access a job without holding its lease.
    pub visits: Arc<Visits>,
    /// Whether commands may be started, which includes the helpers that copy files.
    pub commands: bool,
}

/// Returns `true` if the lease's job was started and its exit status will never be known, for example because the host
/// rebooted.
///
/// A job is lost if the host rebooted, its directory is gone, or its supervisor died without recording an exit status.
/// A job that never started, is running or has a recorded status is not lost. Named executions count as lost after a
/// reboot.
pub(crate) fn job_lost(facts: &Facts, lease: &LeasePaths, boot_id: &str) -> io::Result<bool> {
    let begun = facts.executions.as_ref().filter(|begun| begun.epoch == lease.epoch());
    if begun.is_some_and(|begun| begun.boot_id != boot_id) {
        return Ok(true);
    }
    let Some(job) = facts.job.as_ref().filter(|job| job.epoch == lease.epoch()) else { return Ok(false) };
    Ok(match supervisor::execution_state(lease)? {
        ExecutionState::Running { .. } | ExecutionState::Ended(_) => false,
        ExecutionState::Lost { .. } => true,
        // The directory is created before the job is recorded, so if it is missing, something has removed it.
        ExecutionState::None => job.boot_id != boot_id || !lease.folder().is_dir(),
    })
}

impl Executions {
    fn handle(&self, proof: &LeaseProof) -> Result<&WorkerHandle, Status> {
        let message = "this agent does not serve that worker";
        let absent = || refusal_error(reasons::WORKER_NOT_FOUND, message, &[("worker", &proof.worker)]);
        self.workers.handle(&proof.worker).ok_or_else(absent)
    }

    /// Returns the paths of an execution, or of the lease's main command if `id` is `None`.
    fn lease(&self, worker: &str, epoch: u64, id: Option<&str>) -> Result<LeasePaths, Status> {
        let roots = self.host.roots(worker).map_err(|error| internal_error(&error))?;
        Ok(roots.lease(epoch).execution(id))
    }

    /// Authorizes the caller, and makes one attempt to write the request's data to the command's standard input.
    #[tracing::instrument(name = "request", level = "error", skip_all, fields(call = "WriteInput", worker, job))]
    async fn offer_input(&self, request: &Arc<WriteInputRequest>) -> Result<InputWriteResult, Status> {
        let execution_ref = check::validate_input(request)?;
        let lease = self.authorize_active_lease(execution_ref).await?.2.execution;
        let offered = Arc::clone(request);
        let written = run_blocking_io(move || input::try_write_input(&lease, &offered)).await?;
        written.ok_or_else(|| not_found_error(execution_ref.proof))
    }

    /// Recovers after an agent restart. Kills the commands that were started by callers other than the lease's holder,
    /// because nothing monitors their temporary access any more. Also resumes renewing the leases of detached and
    /// entered jobs.
    pub(crate) async fn resume(&self) {
        for handle in self.workers.handles() {
            // If the worker's directory cannot be read, there is nothing to resume. Its next cleaning run reports the
            // problem.
            let Ok(roots) = self.host.roots(&handle.name) else { continue };
            for epoch in roots.epochs().unwrap_or_default() {
                self.kill_commands(&handle.name, epoch, supervisor::commands::VISITOR_COMMAND_ID_PREFIX).await;
                self.resume_detached_job(&roots.lease(epoch));
                self.resume_entered_commands(&roots.lease(epoch));
            }
        }
    }
}

/// Returns `true` if a command must end with its main process, without waiting for the output of background processes.
/// A client asks for that wait by naming its release. Copies, timed commands and detached ones always get it.
fn skips_late_output(request: &Request<ExecuteRequest>) -> bool {
    let ExecuteRequest { timeout, detach, copy, .. } = request.get_ref();
    let is_plain_command = timeout.is_none() && detach.is_none() && copy.is_none();
    let metadata = request.metadata();
    // The command line and Rust client of 0.5.0 rely on the wait, but name their release only to replicas.
    let uses_tonic = metadata.get("user-agent").is_some_and(|name| name.as_bytes().starts_with(b"tonic/"));
    is_plain_command && !uses_tonic && !metadata.contains_key(remuda_wire::release::HEADER)
}

#[tonic::async_trait]
impl ExecutionService for Executions {
    #[tracing::instrument(name = "request", level = "error", skip_all, fields(call = "Execute", worker, job))]
    async fn execute(&self, request: Request<ExecuteRequest>) -> Result<Response<ExecuteResponse>, Status> {
        let skips_late_output = skips_late_output(&request);
        let request = request.into_inner();
        let named = request.execution.as_ref();
        let lease = request.lease.as_ref().or_else(|| named.and_then(|named| named.lease.as_ref()));
        let (worker, epoch) = lease.map(|l| (l.worker.clone(), l.epoch)).unwrap_or_default();
        let id = named.map(|named| named.id.clone()).unwrap_or_default();
        let detached = request.detach.is_some();
        let keeps_output = self.host.archives_job_output();
        let attached = self.start_in_task(request, skips_late_output).await? == StartOutcome::Existing;
        if !attached {
            self.workers.context().metrics.job_started();
            tracing::info!(worker, epoch, id, "job started");
        }
        Ok(Response::new(ExecuteResponse { attached, copies: true, detached, keeps_output }))
    }

    type AttachExecutionStream = ReceiverStream<Result<AttachExecutionResponse, Status>>;

    #[tracing::instrument(name = "request", level = "error", skip_all, fields(call = "AttachExecution", worker, job))]
    async fn attach_execution(
        &self,
        request: Request<AttachExecutionRequest>,
    ) -> Result<Response<Self::AttachExecutionStream>, Status> {
        let request = request.into_inner();
        let execution_ref = check::validate_execution_ref(request.lease.as_ref(), request.execution.as_ref())?;
        let AuthorizedExecution { execution: lease, visit } = self.authorize_read(execution_ref).await?;
        if execution_state(&lease).await? == ExecutionState::None {
            return Err(not_found_error(execution_ref.proof));
        }

        let (parts, stream) = mpsc::channel(limits::OUTPUT_BUFFER_MESSAGES);
        let stop = self.stop.clone();
        let proof = execution_ref.proof.clone();
        let send = async move {
            let visit_ended = visit.as_ref().map_or_else(CancellationToken::new, |visit| visit.ended.clone());
            let sent = tokio::select! {
                biased;
                () = visit_ended.cancelled() => Err(visits::visit_ended_error()),
                sent = send_output(&lease, request.stdout_offset, request.stderr_offset, &parts) => sent,
                () = parts.closed() => return,
                () = stop.cancelled() => Err(refusal::agent_stopping_error()),
            };

            let last = match sent {
                Ok(Some(exit)) => Ok(AttachExecutionResponse { part: Some(Part::Exit(exit)), hides_input: None }),
                Ok(None) => Err(not_found_error(&proof)),
                Err(status) => Err(status),
            };
            // Sending fails only if the reader has disconnected.
            let _ = parts.send(last).await;
        };

        tokio::spawn(send.in_current_span());
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn write_input(&self, request: Request<WriteInputRequest>) -> Result<Response<WriteInputResponse>, Status> {
        let request = Arc::new(request.into_inner());
        let deadline = Instant::now() + input::WRITE_TIMEOUT;
        let mut poll_interval = input::MIN_POLL_INTERVAL;
        loop {
            // Authorize on every iteration, because the lease may end while the call waits for the job to read.
            let InputWriteResult { response, should_wait } = self.offer_input(&request).await?;
            if !should_wait || Instant::now() >= deadline {
                return Ok(Response::new(response));
            }
            tokio::select! {
                () = tokio::time::sleep(poll_interval) => {
                    poll_interval = (poll_interval * 2).min(input::MAX_POLL_INTERVAL);
                }
                // The agent is stopping. The client can send the rest to the next agent process.
                () = self.stop.cancelled() => return Ok(Response::new(response)),
            }
        }
    }

    #[tracing::instrument(name = "request", level = "error", skip_all, fields(call = "SignalExecution", worker, job))]
    async fn signal_execution(
        &self,
        request: Request<SignalExecutionRequest>,
    ) -> Result<Response<SignalExecutionResponse>, Status> {
        let request = request.into_inner();
        let lease = self.authorize_started_execution(check::validate_signal(&request)?).await?;
        // Signalling a command that has already ended is not an error.
        run_blocking_io(move || {
            let stops =
                [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT, libc::SIGKILL, libc::SIGTERM].contains(&request.signal);
            if stops && matches!(supervisor::execution_state(&lease)?, ExecutionState::Running { .. }) {
                crate::directories::caches::mark_interrupted(&lease);
            }
            if request.close_stdout {
                supervisor::close_output(&lease, Stream::Stdout)?;
            }
            if request.close_stderr {
                supervisor::close_output(&lease, Stream::Stderr)?;
            }
            if !request.close_stdout && !request.close_stderr {
                let send = if request.process_only { supervisor::signal_process } else { supervisor::signal };
                send(&lease, request.signal)?;
            }
            Ok(())
        })
        .await?;
        Ok(Response::new(SignalExecutionResponse {}))
    }

    #[tracing::instrument(name = "request", level = "error", skip_all, fields(call = "GetExecution", worker, job))]
    async fn get_execution(
        &self,
        request: Request<GetExecutionRequest>,
    ) -> Result<Response<GetExecutionResponse>, Status> {
        let request = request.into_inner();
        let execution_ref = check::validate_execution_ref(request.lease.as_ref(), request.execution.as_ref())?;
        let lease = self.authorize_read(execution_ref).await?.execution;

        let exit = match execution_state(&lease).await? {
            ExecutionState::None => return Err(not_found_error(execution_ref.proof)),
            ExecutionState::Lost { why } => return Err(job_lost_error(&why)),
            ExecutionState::Running { .. } => None,
            ExecutionState::Ended(exit) => Some(exit),
        };

        let lengths = move || {
            let stdout = supervisor::output_len(&lease, Stream::Stdout)?;
            Ok((stdout, supervisor::output_len(&lease, Stream::Stderr)?))
        };
        let (stdout, stderr) = run_blocking_io(lengths).await?;

        // Report the final lengths even if the output has since been removed.
        let at_end = exit.as_ref().map_or((0, 0), |exit| (exit.stdout_bytes, exit.stderr_bytes));
        Ok(Response::new(GetExecutionResponse {
            running: exit.is_none(),
            exit: exit.as_ref().map(Exit::to_proto),
            stdout_bytes: stdout.max(at_end.0),
            stderr_bytes: stderr.max(at_end.1),
        }))
    }

    #[tracing::instrument(name = "request", level = "error", skip_all, fields(call = "ResizeTerminal", worker, job))]
    async fn resize_terminal(
        &self,
        request: Request<ResizeTerminalRequest>,
    ) -> Result<Response<ResizeTerminalResponse>, Status> {
        let request = request.into_inner();
        let lease =
            self.authorize_started_execution(check::validate_resize(request.execution.as_ref(), request.size)?).await?;
        let size = request.size.map(terminal_size_from_proto);
        run_blocking_io(move || size.map_or(Ok(()), |size| supervisor::resize_terminal(&lease, size))).await?;
        Ok(Response::new(ResizeTerminalResponse {}))
    }

    #[tracing::instrument(name = "request", level = "error", skip_all, fields(call = "PrepareRoot", worker, job))]
    async fn prepare_root(
        &self,
        request: Request<PrepareRootRequest>,
    ) -> Result<Response<PrepareRootResponse>, Status> {
        self.serve_prepare_root(request.into_inner()).await.map(Response::new)
    }

    #[tracing::instrument(name = "request", level = "error", skip_all, fields(call = "RemoveOutput", worker, job))]
    async fn remove_output(
        &self,
        request: Request<RemoveOutputRequest>,
    ) -> Result<Response<RemoveOutputResponse>, Status> {
        let request = request.into_inner();
        let execution_ref = check::validate_named_execution(request.execution.as_ref())?;
        let lease = self.authorize_read(execution_ref).await?.execution;
        if lease.execution_id() == Some(RESULTS_EXECUTION_ID) {
            let request = lease.folder().join(UNFETCHED_RESULTS_FILE);
            return Ok(Response::new(RemoveOutputResponse { removed: std::fs::remove_file(request).is_ok() }));
        }

        let deadline = Instant::now() + limits::SUPERVISOR_EXIT_TIMEOUT;
        loop {
            let state = execution_state(&lease).await?;
            if state == ExecutionState::None {
                return Err(not_found_error(execution_ref.proof));
            }
            let execution = lease.clone();
            let removed = run_blocking_io(move || supervisor::remove_output(&execution)).await?;
            // The exit status is recorded just before the supervisor exits, so wait briefly for the supervisor.
            if removed || matches!(state, ExecutionState::Running { .. }) || Instant::now() >= deadline {
                return Ok(Response::new(RemoveOutputResponse { removed }));
            }
            tokio::time::sleep(limits::SUPERVISOR_EXIT_TIMEOUT / 50).await;
        }
    }
}

/// Adds the worker and the job to the current request's tracing span. Does nothing outside a request, as when the agent
/// starts a command itself.
fn record_job_in_span(worker: &str, job: &str) {
    let span = tracing::Span::current();
    if span.metadata().is_some_and(|metadata| metadata.name() == "request") {
        span.record("worker", worker).record("job", job);
    }
}

/// Converts a terminal size that has already been validated.
fn terminal_size_from_proto(size: remuda_wire::agent::v1::TerminalSize) -> TerminalSize {
    let fit = |number: u32| u16::try_from(number).unwrap_or(u16::MAX);
    TerminalSize { rows: fit(size.rows), columns: fit(size.columns) }
}

async fn execution_state(lease: &LeasePaths) -> Result<ExecutionState, Status> {
    let lease = lease.clone();
    run_blocking_io(move || supervisor::execution_state(&lease)).await
}

/// Runs blocking file I/O on a separate thread, and converts its error to a gRPC status.
async fn run_blocking_io<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Status> {
    match spawn_blocking_in_span(work).await {
        Ok(Ok(done)) => Ok(done),
        Ok(Err(error)) => Err(internal_error(&error)),
        Err(error) => Err(internal_error(&io::Error::other(error))),
    }
}
