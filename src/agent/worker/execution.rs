//! The gRPC `ExecutionService`, through which a lease holder starts commands and attaches to them, possibly again from
//! another client.
//!
//! Each command runs under its own supervisor, and its input, output and exit status are files in the lease's
//! directory. The service is therefore stateless. It authorizes the caller and moves bytes between the caller and those
//! files.
//!
//! ```text
//!   epoch of the open lease ─────> does the secret's SHA-256 match? ──> served
//!   epoch below the latest seen ─> STALE_LEASE, naming the newer token
//!   epoch above the latest seen ─> wait up to 5 s for the watch to deliver it
//!                                  └─ then ask with a linearizable GetLease. Same epoch: UNAVAILABLE (the watch is
//!                                     behind). Different epoch: STALE_LEASE.
//! ```
//!
//! # Invariants
//!
//! * A job starts only while its lease is open, and only after the worker's state machine has admitted it and synced
//!   that to disk.
//! * A request is served only if its secret matches the lease's hash or belongs to a visit (see `visits`).

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use prost::Message as _;
use remuda_wire::agent::v1::execution_service_server::ExecutionService;
use remuda_wire::agent::v1::{
    AttachExecutionRequest, AttachExecutionResponse, ExecuteRequest, ExecuteResponse, ExitStatus, GetExecutionRequest,
    GetExecutionResponse, LeaseProof, OutOfMemory, PrepareRootRequest, PrepareRootResponse, RemoveOutputRequest,
    RemoveOutputResponse, ResizeTerminalRequest, ResizeTerminalResponse, SignalExecutionRequest,
    SignalExecutionResponse, WriteInputRequest, WriteInputResponse, attach_execution_response::Part,
    file_copy::Direction,
};
use sha2::{Digest as _, Sha256};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status};

use crate::host::{Host, LeasePaths};
use crate::supervisor::commands::DetachedJob;
use crate::supervisor::{
    ExecutionState, Exit, HelperWork, JobSpec, StartError, StartOutcome, Stream, TerminalSize, executions,
};
use crate::transfer::{self, Task};
use crate::worker::state::{AssignedLease, Facts, JobFact, JobVerdict};
use crate::worker::{WorkerHandle, Workers, start_job};
use crate::{failpoint, supervisor};

mod check;
mod detached;
mod grant;
mod input;
mod logs;
mod output;
mod refusal;
mod root;
#[cfg(test)]
mod tests;
mod visits;

use check::ExecutionRef;
use input::InputWriteResult;
use output::send_output;
use refusal::{internal_error, refusal_error};
pub(super) use root::RootPreparation;
use visits::{Visit, Visits};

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
    /// The maximum length of a registry's user name or password. Some clouds use tokens of several kilobytes.
    pub(super) const MAX_LOGIN_BYTES: usize = 16 << 10;
    /// The maximum size of one chunk of input, in bytes.
    pub(super) const MAX_INPUT_BYTES: usize = 1 << 20;
}

/// The implementation of the agent's execution and output services.
#[derive(Clone)]
pub struct Executions {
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

/// An execution that the caller is authorized to access.
struct AuthorizedExecution {
    execution: LeasePaths,
    /// The temporary access (visit) that the cluster granted to the caller, or `None` if the caller holds the lease.
    visit: Option<Arc<Visit>>,
}

/// Returns `true` if the lease's job was started and its exit status will never be known, for example because the host
/// rebooted.
///
/// A job is lost if the host rebooted, its directory is gone, or its supervisor died without recording an exit status.
/// A job that never started, is running or has a recorded status is not lost. Named executions count as lost after a
/// reboot.
pub fn job_lost(facts: &Facts, lease: &LeasePaths, boot_id: &str) -> io::Result<bool> {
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
        let absent = || refusal_error(Code::NotFound, "WORKER_NOT_FOUND", message, &[("worker", &proof.worker)]);
        self.workers.handle(&proof.worker).ok_or_else(absent)
    }

    /// Returns the paths of an execution, or of the lease's main command if `id` is `None`.
    fn lease(&self, worker: &str, epoch: u64, id: Option<&str>) -> Result<LeasePaths, Status> {
        let roots = self.host.roots(worker).map_err(|error| internal_error(&error))?;
        Ok(roots.lease(epoch).execution(id))
    }

    /// Recovers after an agent restart: ends the commands of callers with temporary access (visitors), which nobody
    /// monitors any more, and resumes renewing the leases of detached jobs.
    pub(crate) async fn resume(&self) {
        for handle in self.workers.handles() {
            // If the worker's directory cannot be read, there is nothing to resume. Its next cleaning run reports the
            // problem.
            let Ok(roots) = self.host.roots(&handle.name) else { continue };
            for epoch in roots.epochs().unwrap_or_default() {
                self.kill_commands(&handle.name, epoch, supervisor::commands::VISITOR_COMMAND_ID_PREFIX).await;
                self.resume_detached_job(&roots.lease(epoch));
            }
        }
    }

    /// Checks that the caller holds this lease or was granted temporary access to its job, and returns the execution
    /// that the request refers to.
    async fn authorize(
        &self,
        ExecutionRef { proof, id }: ExecutionRef<'_>,
        assigned: &AssignedLease,
    ) -> Result<AuthorizedExecution, Status> {
        let visit = self.verify_visitor_access(proof).await?;
        let visitor_id = match &visit {
            Some(visit) => Some(visit.execution_id(id)?),
            None => check_secret(proof, &assigned.secret_sha256).map(|()| None)?,
        };
        Ok(AuthorizedExecution {
            execution: self.lease(&proof.worker, proof.epoch, visitor_id.as_deref().or(id))?,
            visit,
        })
    }

    /// Checks that the caller may access a command of the worker's currently active lease.
    async fn authorize_active_lease(
        &self,
        execution_ref: ExecutionRef<'_>,
    ) -> Result<(&WorkerHandle, AssignedLease, AuthorizedExecution), Status> {
        let handle = self.handle(execution_ref.proof)?;
        let assigned = grant::wait_for_lease(&self.workers, handle, execution_ref.proof).await?;
        let reached = self.authorize(execution_ref, &assigned).await?;
        if assigned.interrupted {
            return Err(job_interrupted_error(execution_ref.proof));
        }
        Ok((handle, assigned, reached))
    }

    /// Checks that the caller may access a command of the worker's currently active lease, and that the command has
    /// been started.
    async fn authorize_started_execution(&self, execution_ref: ExecutionRef<'_>) -> Result<LeasePaths, Status> {
        let (.., AuthorizedExecution { execution, .. }) = self.authorize_active_lease(execution_ref).await?;
        if execution_state(&execution).await? == ExecutionState::None {
            return Err(not_found_error(execution_ref.proof));
        }
        Ok(execution)
    }

    /// Checks that the caller may read a command of the worker's active lease or of its most recent one, whose output
    /// may still exist.
    async fn authorize_read(&self, execution_ref: ExecutionRef<'_>) -> Result<AuthorizedExecution, Status> {
        let handle = self.handle(execution_ref.proof)?;
        let last = handle.status().borrow().last.clone().filter(|last| last.epoch == execution_ref.proof.epoch);
        let assigned = match last {
            Some(assigned) => assigned,
            None => grant::wait_for_lease(&self.workers, handle, execution_ref.proof).await?,
        };
        self.authorize(execution_ref, &assigned).await
    }

    /// Asks the worker's state machine whether a command may start. The caller must hold the lock from
    /// [`WorkerHandle::gate`], which keeps cleaning from starting.
    async fn admit(&self, handle: &WorkerHandle, lease: &LeasePaths, digest: &str) -> Result<JobVerdict, Status> {
        let epoch = lease.epoch();
        let boot_id = self.boot_id.clone();
        let facts = handle.status().borrow().facts.clone();
        if lease.execution_id().is_none() {
            if job_lost(&facts, lease, &boot_id).map_err(|error| internal_error(&error))? {
                return Ok(JobVerdict::Interrupted);
            }
            // Create the directory before recording the job, so that a missing directory always means a lost job.
            std::fs::create_dir_all(lease.folder()).map_err(|error| internal_error(&error))?;
            return Ok(handle.admit_job(JobFact { epoch, boot_id, digest: digest.to_owned() }).await);
        }
        // Further commands may inspect a job whose supervisor was killed, but not a job that was lost in a reboot.
        if facts.job.is_some_and(|job| job.epoch == epoch && job.boot_id != boot_id) {
            return Ok(JobVerdict::Interrupted);
        }
        match executions::request_digest(lease).map_err(|error| internal_error(&error))? {
            Some(known) if known != digest => return Ok(JobVerdict::Another),
            None if executions::list_executions(lease).len() > limits::MAX_EXECUTIONS => {
                let message =
                    format!("{} commands were started under this lease, which is the limit", limits::MAX_EXECUTIONS);
                return Err(refusal_error(Code::ResourceExhausted, "TOO_MANY_EXECUTIONS", &message, &[]));
            }
            Some(_) | None => {}
        }
        Ok(handle.admit_execution(epoch, boot_id).await)
    }

    /// Starts a command in a separate task, so that a caller that disconnects cannot leave the job half started.
    fn start_in_task(&self, request: ExecuteRequest) -> BoxFuture<'static, Result<StartOutcome, Status>> {
        let service = self.clone();
        let starting = self.workers.context().tasks.spawn(async move { service.start(request).await });
        Box::pin(async move { starting.await.map_err(|error| internal_error(&io::Error::other(error)))? })
    }

    /// Starts a command if the worker's state machine admits it, unless it has already been started.
    async fn start(&self, request: ExecuteRequest) -> Result<StartOutcome, Status> {
        let ExecutionRef { proof, id } = check::validate_execute(&request)?;
        let proof = proof.clone();
        let id = id.map(str::to_owned);
        if !self.commands {
            return Err(refusal::commands_disabled_error(&proof.worker));
        }
        if self.closing.is_cancelled() {
            return Err(refusal::agent_stopping_error());
        }
        let execution_ref = ExecutionRef { proof: &proof, id: id.as_deref() };
        let (handle, assigned, AuthorizedExecution { execution: lease, visit }) =
            self.authorize_active_lease(execution_ref).await?;
        let digest = request_digest(&request);
        // A root that is being prepared holds the gate, so refuse the command without waiting for it.
        root::requested_root(&lease)?;
        let _gate = handle.gate().await;
        // Check again under the gate. At shutdown, the agent waits for starts that hold the gate and would miss any
        // later one.
        if self.closing.is_cancelled() {
            return Err(refusal::agent_stopping_error());
        }
        if visit.as_ref().is_some_and(|visit| visit.ended.is_cancelled()) {
            return Err(visits::visit_ended_error());
        }
        let requested_root = root::requested_root(&lease)?;
        match self.admit(handle, &lease, &digest).await? {
            // The agent may have crashed after recording the job but before starting it. The supervisor prevents a
            // double start.
            JobVerdict::Admitted | JobVerdict::Begun => {}
            JobVerdict::Another => return Err(already_exists_error(&proof, id.as_deref())),
            JobVerdict::Interrupted => return Err(job_interrupted_error(&proof)),
            JobVerdict::Stale { seen } => return Err(grant::stale_epoch_error(&proof, seen)),
            JobVerdict::NotYet => return Err(grant::lease_not_seen_yet_error(&proof)),
        }
        failpoint::hit("agent.job.after_admitted");
        if let Some(detach) = request.detach.clone() {
            let detached_job =
                DetachedJob { job: assigned.job_id.clone(), secret: proof.secret.clone(), results: detach.results };
            self.adopt_detached_job(&lease, detached_job).map_err(|error| internal_error(&error))?;
        }
        let (command, helper) = arguments_and_helper_task(&request);
        let root = assigned.root.filter(|_| !supervisor::has_prepared_execution(&lease).unwrap_or(false));
        let pool_root = || root.map(|settings| self.workers.context().cleaner.root(&handle.name, &settings));
        let root = requested_root.map(Ok).or_else(pool_root).transpose();
        let spec = JobSpec {
            root: root.map_err(|error| internal_error(&error))?,
            digest,
            terminal: request.terminal.map(terminal_size_from_proto),
            job: assigned.job_id,
            command,
            helper,
            folder: request.folder,
            env: request.env.into_iter().collect(),
            input: request.input,
            merge_output: request.merge_output,
            folders: assigned.folders,
            cache: assigned.cache,
            no_cache: request.no_cache && visit.is_none(),
            secret_sha256: assigned.secret_sha256,
            visit: visit.map(|visit| visit.mark(&lease)),
        };
        match start_job(&lease, &spec).await {
            Ok(started) => {
                if request.detach.is_some() {
                    detached::wait_until_spawned(&lease).await;
                }
                Ok(started)
            }
            Err(StartError::Stopped) => Err(grant::stale_epoch_error(&proof, assigned.epoch)),
            Err(StartError::Io(error)) => Err(internal_error(&error)),
        }
    }
}

#[tonic::async_trait]
impl ExecutionService for Executions {
    async fn execute(&self, request: Request<ExecuteRequest>) -> Result<Response<ExecuteResponse>, Status> {
        let request = request.into_inner();
        let named = request.execution.as_ref();
        let lease = request.lease.as_ref().or_else(|| named.and_then(|named| named.lease.as_ref()));
        let (worker, epoch) = lease.map(|l| (l.worker.clone(), l.epoch)).unwrap_or_default();
        let id = named.map(|named| named.id.clone()).unwrap_or_default();
        let detached = request.detach.is_some();
        let keeps_output = self.host.archives_job_output();
        let attached = self.start_in_task(request).await? == StartOutcome::Existing;
        if !attached {
            self.workers.context().metrics.job_started();
            tracing::info!(worker, epoch, id, "job started");
        }
        Ok(Response::new(ExecuteResponse { attached, copies: true, detached, keeps_output }))
    }

    type AttachExecutionStream = ReceiverStream<Result<AttachExecutionResponse, Status>>;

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
        tokio::spawn(async move {
            let visit_ended = visit.as_ref().map_or_else(CancellationToken::new, |visit| visit.ended.clone());
            let sent = tokio::select! {
                biased;
                () = visit_ended.cancelled() => Err(visits::visit_ended_error()),
                sent = send_output(&lease, request.stdout_offset, request.stderr_offset, &parts) => sent,
                () = parts.closed() => return,
                () = stop.cancelled() => Err(refusal::agent_stopping_error()),
            };
            let last = match sent {
                Ok(Some(exit)) => Ok(AttachExecutionResponse { part: Some(Part::Exit(exit)) }),
                Ok(None) => Err(not_found_error(&proof)),
                Err(status) => Err(status),
            };
            // Sending fails only if the reader has disconnected.
            let _ = parts.send(last).await;
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn write_input(&self, request: Request<WriteInputRequest>) -> Result<Response<WriteInputResponse>, Status> {
        let request = Arc::new(request.into_inner());
        let deadline = Instant::now() + input::WRITE_TIMEOUT;
        let mut poll_interval = input::MIN_POLL_INTERVAL;
        loop {
            // Authorize on every iteration, because the lease may end while the call waits for the job to read.
            let execution_ref = check::validate_input(&request)?;
            let proof = execution_ref.proof;
            let lease = self.authorize_active_lease(execution_ref).await?.2.execution;
            let offered = Arc::clone(&request);
            let offered = run_blocking_io(move || input::try_write_input(&lease, &offered)).await?;
            let InputWriteResult { response, should_wait } = offered.ok_or_else(|| not_found_error(proof))?;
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

    async fn signal_execution(
        &self,
        request: Request<SignalExecutionRequest>,
    ) -> Result<Response<SignalExecutionResponse>, Status> {
        let request = request.into_inner();
        let lease = self.authorize_started_execution(check::validate_signal(&request)?).await?;
        // Signalling a command that has already ended is not an error.
        run_blocking_io(move || {
            if request.close_stdout {
                supervisor::close_output(&lease, Stream::Stdout)?;
            }
            if request.close_stderr {
                supervisor::close_output(&lease, Stream::Stderr)?;
            }
            if !request.close_stdout && !request.close_stderr {
                supervisor::signal(&lease, request.signal)?;
            }
            Ok(())
        })
        .await?;
        Ok(Response::new(SignalExecutionResponse {}))
    }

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
            exit: exit.as_ref().map(exit_to_proto),
            stdout_bytes: stdout.max(at_end.0),
            stderr_bytes: stderr.max(at_end.1),
        }))
    }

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

    async fn prepare_root(
        &self,
        request: Request<PrepareRootRequest>,
    ) -> Result<Response<PrepareRootResponse>, Status> {
        self.serve_prepare_root(request.into_inner()).await.map(Response::new)
    }

    async fn remove_output(
        &self,
        request: Request<RemoveOutputRequest>,
    ) -> Result<Response<RemoveOutputResponse>, Status> {
        let request = request.into_inner();
        let execution_ref = check::validate_named_execution(request.execution.as_ref())?;
        let lease = self.authorize_read(execution_ref).await?.execution;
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

/// Returns the arguments for a request and the task of the helper program that handles them, such as a file copy, or
/// `None` if the command is executed directly.
fn arguments_and_helper_task(request: &ExecuteRequest) -> (Vec<String>, Option<HelperWork>) {
    let texts = |arguments: &[Vec<u8>]| arguments.iter().map(|word| transfer::encode_argument(word)).collect();
    match request.copy.as_ref().and_then(|copy| copy.direction.as_ref()) {
        Some(Direction::Send(files)) => (texts(&files.paths), Some(HelperWork::Copy(Task::Send))),
        Some(Direction::Receive(files)) => {
            let task = Task::Receive { into_folder: files.into_folder };
            (texts(std::slice::from_ref(&files.path)), Some(HelperWork::Copy(task)))
        }
        Some(Direction::Project(_)) => (Vec::new(), Some(HelperWork::Copy(Task::Project))),
        Some(Direction::Results(files)) => (texts(&files.paths), Some(HelperWork::Copy(Task::Results))),
        None if !request.command_bytes.is_empty() => (texts(&request.command_bytes), Some(HelperWork::Command)),
        None => (request.command.clone(), None),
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
    match tokio::task::spawn_blocking(work).await {
        Ok(Ok(done)) => Ok(done),
        Ok(Err(error)) => Err(internal_error(&error)),
        Err(error) => Err(internal_error(&io::Error::other(error))),
    }
}

fn exit_to_proto(exit: &Exit) -> ExitStatus {
    let took = prost_types::Duration::try_from(exit.took.min(Duration::from_secs(1 << 40)));
    let code = exit.code;
    let signal = exit.signal;
    let failure = exit.failure.clone();
    let out_of_memory =
        exit.out_of_memory.map(|oom| OutOfMemory { kills: oom.kills, limit_bytes: oom.limit_bytes.unwrap_or(0) });
    ExitStatus { code, signal, failure, took: took.ok(), stdin_bytes: exit.stdin_bytes, out_of_memory }
}

fn check_secret(proof: &LeaseProof, secret_sha256: &[u8]) -> Result<(), Status> {
    let hash: [u8; 32] = Sha256::digest(&proof.secret).into();
    if hash[..] == *secret_sha256 {
        return Ok(());
    }
    let message = "the secret does not belong to this lease";
    Err(refusal_error(Code::PermissionDenied, "WRONG_SECRET", message, &[("worker", &proof.worker)]))
}

/// Returns a digest of a request, excluding its lease credentials, so that a retry of the same request can be
/// recognized.
fn request_digest(request: &ExecuteRequest) -> String {
    let mut hash = blake3::Hasher::new();
    let mut part = |bytes: &[u8]| {
        hash.update(&(bytes.len() as u64).to_le_bytes());
        hash.update(bytes);
    };
    part(&[u8::from(request.input)]);
    part(&(request.command.len() as u64).to_le_bytes());
    request.command.iter().for_each(|word| part(word.as_bytes()));
    let sorted: std::collections::BTreeMap<_, _> = request.env.iter().collect();
    // Ignore `TERM`, because a client may reattach from a different kind of terminal.
    for (name, value) in sorted.into_iter().filter(|(name, _)| request.terminal.is_none() || name.as_str() != "TERM") {
        part(name.as_bytes());
        part(value.as_bytes());
    }
    if request.merge_output {
        part(b"merge_output");
    }
    if request.terminal.is_some() {
        part(b"terminal");
    }
    if let Some(copy) = &request.copy {
        part(b"copy");
        part(&copy.encode_to_vec());
    }
    request.command_bytes.iter().for_each(|word| part(word));
    if !request.folder.is_empty() {
        part(b"folder");
        part(request.folder.as_bytes());
    }
    hash.finalize().to_hex().to_string()
}

fn already_exists_error(proof: &LeaseProof, id: Option<&str>) -> Status {
    let message = match id {
        None => "another job was started under this lease; give further commands an id".to_owned(),
        Some(id) => format!("another command was started as `{id}` under this lease"),
    };
    refusal_error(Code::AlreadyExists, "EXECUTION_EXISTS", &message, &[("worker", &proof.worker)])
}

fn not_found_error(proof: &LeaseProof) -> Status {
    let message = "no such command was started under this lease, or its files have been removed";
    refusal_error(Code::NotFound, "EXECUTION_NOT_FOUND", message, &[("worker", &proof.worker)])
}

fn job_interrupted_error(proof: &LeaseProof) -> Status {
    let message = "the job of this lease was lost: return the worker";
    refusal_error(Code::FailedPrecondition, "INTERRUPTED", message, &[("worker", &proof.worker)])
}

fn job_lost_error(why: &str) -> Status {
    refusal_error(Code::FailedPrecondition, "INTERRUPTED", &format!("the job was lost: {why}"), &[("why", why)])
}
