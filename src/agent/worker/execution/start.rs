//! Starts a command once the worker's state machine has admitted it, and recognizes retries of the same request.

use std::io;
use std::time::Duration;

use futures_util::future::BoxFuture;
use prost::Message as _;
use remuda_wire::agent::v1::file_copy::Direction;
use remuda_wire::agent::v1::{ExecuteRequest, ReceivedProject};
use remuda_wire::reasons;
use tonic::Status;
use tracing::Instrument as _;

use super::authorize::AuthorizedExecution;
use super::check::ExecutionRef;
use super::refusal::{already_exists_error, internal_error, job_interrupted_error, refusal_error};
use super::{
    Executions, check, detached, entered, grant, job_lost, limits, refusal, root, terminal_size_from_proto, visits,
};
use crate::host::LeasePaths;
use crate::os::record;
use crate::processes::spawn_blocking_in_span;
use crate::supervisor::commands::{DetachedJob, UNFETCHED_RESULTS_FILE};
use crate::supervisor::{HelperWork, JobSpec, StartError, StartOutcome, TimeLimit, executions};
use crate::transfer::Task;
use crate::worker::state::{JobFact, JobVerdict};
use crate::worker::{WorkerHandle, start_job};
use crate::{failpoint, supervisor, transfer};

/// An upper bound for the number of a lease's commands, which saves listing them whenever another one starts.
#[derive(Default)]
pub(in crate::worker) struct CommandCount {
    epoch: u64,
    at_most: usize,
}

impl CommandCount {
    /// Counts a further command of the lease `epoch`. Returns `false` if the lease has reached its limit. `list` returns
    /// the number of its commands on disk, including the main one.
    fn try_add(&mut self, epoch: u64, list: impl FnOnce() -> usize) -> bool {
        // Some of the commands that were counted may not have started.
        if self.epoch != epoch || self.at_most > limits::MAX_EXECUTIONS {
            *self = Self { epoch, at_most: list() };
        }
        self.at_most += 1;
        self.at_most - 1 <= limits::MAX_EXECUTIONS
    }
}

impl Executions {
    /// Asks the worker's state machine whether a command may start. The caller must hold the lock from
    /// [`WorkerHandle::gate`], which keeps cleaning from starting.
    pub(super) async fn admit(
        &self,
        handle: &WorkerHandle,
        lease: &LeasePaths,
        digest: &str,
    ) -> Result<JobVerdict, Status> {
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
            None if !handle.command_count.lock().try_add(epoch, || executions::list_executions(lease).len()) => {
                let message =
                    format!("{} commands were started under this lease, which is the limit", limits::MAX_EXECUTIONS);
                return Err(refusal_error(reasons::TOO_MANY_EXECUTIONS, &message, &[]));
            }
            Some(_) | None => {}
        }
        Ok(handle.admit_execution(epoch, boot_id).await)
    }

    /// Starts a command in a separate task, so that a caller that disconnects cannot leave the job half started.
    pub(super) fn start_in_task(
        &self,
        request: ExecuteRequest,
        skips_late_output: bool,
    ) -> BoxFuture<'static, Result<StartOutcome, Status>> {
        let service = self.clone();
        let start = async move { service.start(request, skips_late_output).await };
        let starting = self.workers.context().tasks.spawn(start.in_current_span());
        Box::pin(async move { starting.await.map_err(|error| internal_error(&io::Error::other(error)))? })
    }

    /// Starts a command if the worker's state machine admits it, unless it has already been started.
    pub(super) async fn start(&self, request: ExecuteRequest, skips_late_output: bool) -> Result<StartOutcome, Status> {
        let ExecutionRef { proof, id } = check::validate_execute(&request)?;
        let proof = proof.clone();
        let id = id.map(str::to_owned);
        if !self.commands {
            return Err(refusal::commands_disabled_error(&proof.worker));
        }
        if self.closing.is_cancelled() {
            return Err(refusal::agent_stopping_error());
        }

        if request.detach.as_ref().is_some_and(|detach| !detach.results.is_empty()) && !self.host.archives_job_output()
        {
            return Err(super::logs::output_not_kept_error(false));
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

        if entered::is_entered(&lease) {
            let message = "this job was started with `remuda enter`, so its commands can only be started that way";
            return Err(refusal_error(reasons::EXECUTION_EXISTS, message, &[("worker", &proof.worker)]));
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

        let job = |results| DetachedJob { job: assigned.job_id.clone(), secret: proof.secret.clone(), results };
        let recorded = match request.detach.clone() {
            Some(detach) => self.adopt_detached_job(&lease, job(detach.results)),
            None if request.results.is_empty() || visit.is_some() => Ok(()),
            None => record::write_unsynced(&lease.folder().join(UNFETCHED_RESULTS_FILE), &job(request.results.clone())),
        };
        recorded.map_err(|error| internal_error(&error))?;

        let (command, helper) = arguments_and_helper_task(&request);
        let root = assigned.root.filter(|_| !supervisor::has_prepared_execution(&lease).unwrap_or(false));
        let pool_root = || root.map(|settings| self.workers.context().cleaner.root(&handle.name, &settings));
        let root = requested_root.map(Ok).or_else(pool_root).transpose();
        let timeout = request.timeout.and_then(|timeout| timeout.try_into().ok());
        let stop_grace = Duration::from_millis(assigned.stop_grace);
        let project = match request.copy.and_then(|copy| copy.direction) {
            Some(Direction::Project(project)) => project,
            _ => ReceivedProject::default(),
        };
        let worker = lease.roots().clone();
        let needs_network = assigned.isolation.enforced && !assigned.isolation.has_fresh_roots;
        let network = move || if needs_network { worker.network_for_job() } else { Ok(None) };
        let network = spawn_blocking_in_span(network).await.map_err(io::Error::other).flatten();
        let spec = JobSpec {
            isolation: assigned.isolation,
            network: network.map_err(|error| internal_error(&error))?,
            project,
            time_limit: timeout.map(|timeout| TimeLimit { timeout, stop_grace }),
            stop_grace,
            root: root.map_err(|error| internal_error(&error))?,
            skips_late_output,
            digest,
            terminal: request.terminal.map(terminal_size_from_proto),
            job: assigned.job_id,
            command,
            helper,
            folder: request.folder,
            env: request.env.into_iter().collect(),
            input: request.input,
            piped_input: request.piped_input && request.input,
            merge_output: request.merge_output,
            folders: assigned.folders,
            cache: assigned.cache,
            no_cache: request.no_cache && visit.is_none(),
            secret_sha256: assigned.secret_sha256,
            visit: visit.map(|visit| visit.mark(&lease)),
            entered: None,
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

/// Returns the command-line arguments for a request, and the built-in task that handles them, such as a file copy. The
/// task is `None` for an ordinary command, which is executed directly.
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

/// Returns a digest of a request, excluding its lease credentials, so that a retry of the same request can be
/// recognized.
pub(super) fn request_digest(request: &ExecuteRequest) -> String {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_listed_only_for_a_new_lease_and_at_the_limit() {
        let mut count = CommandCount::default();
        assert!(count.try_add(7, || 1));
        assert!((1..limits::MAX_EXECUTIONS).all(|_| count.try_add(7, || panic!("the commands were listed again"))));

        assert!(count.try_add(7, || limits::MAX_EXECUTIONS), "one command did not start");
        assert!(!count.try_add(7, || limits::MAX_EXECUTIONS + 1));
        assert!(count.try_add(9, || 1));
        assert!(!CommandCount::default().try_add(7, || limits::MAX_EXECUTIONS + 1), "the agent has restarted");
    }
}
