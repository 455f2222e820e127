//! Serves `remuda enter`, which starts a command inside a lease for a process on this host. The agent then keeps the
//! lease alive, and returns the worker when the job ends.
//!
//! ```text
//!   ticket ──> identify the caller ──> entered.json ──> tell the cluster ──> supervisor ──> tell the cluster
//! ```
//!
//! Each command is an execution with a marker file. Every report is derived from the files of all of them, so a
//! restarted agent simply continues.
//!
//! # Invariants
//!
//! * The cluster knows of a command before it starts, so a job that reports its own completion is not killed.
//! * A lease has at most one command without `--keep`.

use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use anyhow::{Context as _, bail, ensure};
use remuda_wire::agent::v1::{EnterRequest, EnterResponse, LeaseProof};
use remuda_wire::v1::ReportEnteredJobRequest;
use remuda_wire::{enter, reasons};
use serde::{Deserialize, Serialize};
use tokio::net::unix::UCred;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::detached::wait_for_exit;
use super::{Executions, grant};
use crate::host::LeasePaths;
use crate::os::record;
use crate::sandbox::Caller;
use crate::supervisor::{self, EnteredBy, ExecutionState, JobSpec, executions};
use crate::transfer::encode_argument;
use crate::worker::link::REFUSED;
use crate::worker::state::{AssignedLease, JobVerdict};
use crate::worker::{WorkerHandle, start_job};

/// The marker in the directory of an entered command.
const MARKER_FILE: &str = "entered.json";
/// The file that says that an entered command will never start.
const ABANDONED_FILE: &str = "abandoned";

mod limits {
    use std::time::Duration;

    /// How many requests are read at a time. Their callers are not authorized yet.
    pub(super) const MAX_UNREAD_REQUESTS: usize = 16;
    /// How long a caller may take to send its request.
    pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
    /// How long a command waits to start while the cluster is unavailable.
    pub(super) const START_TIMEOUT: Duration = Duration::from_secs(60);
    /// The time between two reports of a running command, each of which extends the lease by ten minutes.
    pub(super) const REPORT_INTERVAL: Duration = Duration::from_secs(30);
    /// The time between two attempts to open the socket, which the previous agent process may still hold.
    pub(super) const RETRY_DELAY: Duration = Duration::from_millis(200);
}

/// The contents of [`MARKER_FILE`].
#[derive(Debug, Serialize, Deserialize)]
struct Marker {
    keep: bool,
    boot_id: String,
}

/// The commands that have entered a lease. Those that have ended are only counted, so that each further command costs
/// the same.
#[derive(Default)]
pub(in crate::worker) struct EnteredCommands {
    epoch: u64,
    /// The commands that must be inspected for each report, oldest first.
    listed: Vec<(LeasePaths, Marker)>,
    /// The number of the other commands, which had `--keep` and have an exit status.
    ended: u32,
    failed: u32,
    /// The ID and the status of the last of those that failed.
    last_failure: Option<(String, u32)>,
    /// Whether any command entered before the host's last reboot.
    has_rebooted: bool,
}

impl EnteredCommands {
    /// Returns the commands of `lease`, reading them from disk if these belong to another one.
    fn of(&mut self, lease: &LeasePaths) -> &mut Self {
        if self.epoch != lease.epoch() {
            *self = Self { epoch: lease.epoch(), listed: entered_commands(lease), ..Self::default() };
        }
        self
    }

    fn count(&self) -> u32 {
        self.ended.saturating_add(u32::try_from(self.listed.len()).unwrap_or(u32::MAX))
    }

    /// Returns `true` if a command without `--keep` has started or may still start.
    fn has_last_command(&self) -> bool {
        self.listed.iter().any(|(command, marker)| !marker.keep && !is_abandoned(command))
    }

    /// Writes the marker of the lease's next command.
    fn add(&mut self, command: &LeasePaths, marker: Marker) -> io::Result<()> {
        remuda_daemon::files::make_private_folder(&command.records())?;
        record::write_unsynced(&command.records().join(MARKER_FILE), &marker)?;
        self.listed.push((command.clone(), marker));
        Ok(())
    }

    fn describe(&mut self, worker: &str, boot_id: &str) -> ReportEnteredJobRequest {
        let mut report = ReportEnteredJobRequest { worker: worker.to_owned(), epoch: self.epoch, ..Default::default() };
        for (command, marker) in std::mem::take(&mut self.listed) {
            self.has_rebooted |= marker.boot_id != boot_id;
            match supervisor::execution_state(&command) {
                Ok(ExecutionState::Ended(exit)) if !marker.keep => report.exit_code = Some(exit.shell_status()),
                Ok(ExecutionState::Ended(exit)) => {
                    self.count_exit(&command, exit.shell_status());
                    continue;
                }
                Ok(ExecutionState::Lost { .. }) => report.lost = true,
                Ok(ExecutionState::None) => report.ended += u32::from(is_abandoned(&command)),
                // Reporting a job as lost would end it, although it may still be running.
                Ok(ExecutionState::Running { .. }) | Err(_) => {}
            }
            self.listed.push((command, marker));
        }

        report.lost |= self.has_rebooted;
        report.started = self.count();
        report.ended += self.ended;
        report.failed = self.failed;
        report.failed_exit_code = self.last_failure.as_ref().map_or(0, |(_, status)| *status);
        report
    }

    fn count_exit(&mut self, command: &LeasePaths, status: u32) {
        self.ended += 1;
        if status != 0 {
            self.failed += 1;
            let failure = command.execution_id().map(|id| (id.to_owned(), status));
            self.last_failure = self.last_failure.take().max(failure);
        }
    }
}

impl Executions {
    /// Accepts `remuda enter` until the agent stops. `key_sha256` is the hash of the agent's key.
    pub(crate) fn serve_enter(&self, key_sha256: [u8; 32]) {
        let service = self.clone();
        let serve = async move {
            let listener = listen(&service.workers.context().agent).await;
            let unread = Arc::new(Semaphore::new(limits::MAX_UNREAD_REQUESTS));
            while let Ok(permit) = Arc::clone(&unread).acquire_owned().await {
                match listener.accept().await.and_then(|(socket, _)| Ok((socket.peer_cred()?, socket.into_std()?))) {
                    Ok((peer, socket)) => {
                        service.spawn(service.clone().serve_caller(Arc::new(socket), peer, permit, key_sha256));
                    }
                    Err(_) => tokio::time::sleep(limits::RETRY_DELAY).await,
                }
            }
        };
        self.spawn(serve);
    }

    /// Resumes the reports about the commands that entered a lease under an earlier agent process.
    pub(super) fn resume_entered_commands(&self, lease: &LeasePaths) {
        let mut commands = entered_commands(lease);
        let last = commands.pop();
        commands.retain(|(command, _)| !has_ended(command));

        for (command, _) in commands.into_iter().chain(last) {
            if !command.records().join("spec.json").exists() {
                abandon(&command);
            }
            let service = self.clone();
            self.spawn(async move { service.report_until_ended(&command).await });
        }
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.workers.context().tasks.spawn(self.stop.clone().run_until_cancelled_owned(task));
    }

    /// Serves one caller. Its connection stays open until the cluster knows that the command has ended.
    async fn serve_caller(
        self,
        socket: Arc<UnixStream>,
        peer: UCred,
        permit: OwnedSemaphorePermit,
        key_sha256: [u8; 32],
    ) {
        let refuse = |error: String| drop(enter::write_message(&*socket, &EnterResponse { exit: None, error }));

        let mut command = None;
        if let Err(error) = self.start_entered(&socket, peer, permit, &key_sha256, &mut command).await {
            // The supervisor may have started, even though the agent did not hear of it in time.
            if command.as_ref().is_none_or(|it| supervisor::supervisor_record(it).is_ok_and(|it| it.is_none())) {
                command.iter().for_each(abandon);
                refuse(format!("{error:#}"));
            }
        }

        let Some(command) = command else { return };
        self.report_until_ended(&command).await;
        if let Ok(ExecutionState::Lost { why }) = supervisor::execution_state(&command) {
            refuse(format!("the command was lost: {why}"));
        }
    }

    /// Authorizes a caller and starts its command. `command` is set as soon as the cluster may hear of it.
    async fn start_entered(
        &self,
        socket: &Arc<UnixStream>,
        peer: UCred,
        permit: OwnedSemaphorePermit,
        key_sha256: &[u8; 32],
        command: &mut Option<LeasePaths>,
    ) -> anyhow::Result<()> {
        let request = read_request(Arc::clone(socket)).await.context("cannot read the request")?;
        drop(permit);
        let proof = request.lease.clone().unwrap_or_default();
        ensure!(enter::ticket(key_sha256, &proof.worker, proof.epoch) == *proof.secret, "the ticket is not valid");

        let handle = self.handle(&proof).map_err(to_error)?;
        let assigned = grant::wait_for_lease(&self.workers, handle, &proof).await.map_err(to_error)?;
        ensure!(
            assigned.root.is_none(),
            "this pool runs its jobs in fresh roots, so use `remuda run` or `remuda exec`"
        );
        self.host.retry_inconclusive_detection()?;
        let caller = Caller::identify(peer, self.host.capabilities().namespaces)?;

        let command = command.insert(self.add_command(handle, &proof, &assigned, request.keep).await?);
        let reported = tokio::time::timeout(limits::START_TIMEOUT, self.report(command)).await;
        ensure!(reported.context("the cluster is unavailable")?, "the lease has ended");

        let _gate = handle.gate().await;
        self.admit_entered(handle, command).await?;
        let entered = EnteredBy { caller, connection: Arc::clone(socket) };
        start_job(command, &job_spec(&request, assigned, entered)).await?;

        self.workers.context().metrics.job_started();
        tracing::info!(worker = proof.worker, epoch = proof.epoch, id = command.execution_id(), "job entered");
        Ok(())
    }

    /// Creates the directory and the marker of a lease's next command.
    async fn add_command(
        &self,
        handle: &WorkerHandle,
        proof: &LeaseProof,
        assigned: &AssignedLease,
        keep: bool,
    ) -> anyhow::Result<LeasePaths> {
        let _gate = handle.gate().await;
        let lease = self.host.roots(&proof.worker)?.lease(proof.epoch);
        let earlier = handle.entered_commands.lock().of(&lease).count();
        ensure!(!assigned.interrupted, "the job was lost, for example in a reboot, so return its worker");
        ensure!(
            earlier > 0 || !supervisor::has_prepared_execution(&lease)?,
            "this job has already used `remuda exec` or `remuda cp`, which run as another user"
        );
        ensure!(
            keep || !handle.entered_commands.lock().of(&lease).has_last_command(),
            "job {} is already running; use --keep to run a further command next to it",
            assigned.job_id
        );

        let command = lease.execution(Some(&format!("enter-{:05}", earlier + 1)));
        self.admit_entered(handle, &command).await?;
        handle.entered_commands.lock().of(&lease).add(&command, Marker { keep, boot_id: self.boot_id.clone() })?;
        Ok(command)
    }

    /// Asks the worker's state machine whether a command may start. The caller must hold the worker's gate.
    async fn admit_entered(&self, handle: &WorkerHandle, command: &LeasePaths) -> anyhow::Result<()> {
        ensure!(!self.closing.is_cancelled(), "the agent is stopping");
        match self.admit(handle, command, "").await.map_err(to_error)? {
            JobVerdict::Admitted | JobVerdict::Begun => Ok(()),
            JobVerdict::Interrupted => bail!("the job was lost, for example in a reboot, so return its worker"),
            JobVerdict::Another | JobVerdict::Stale { .. } | JobVerdict::NotYet => bail!("the lease has ended"),
        }
    }

    /// Keeps the lease alive while a command runs, and then reports its end.
    async fn report_until_ended(&self, command: &LeasePaths) {
        let keep_alive = async {
            while self.report(command).await {
                tokio::time::sleep(limits::REPORT_INTERVAL).await;
            }
            std::future::pending().await
        };
        if !has_ended(command) {
            tokio::select! {
                _ = wait_for_exit(command) => {}
                () = keep_alive => {}
            }
        }

        if !has_ended(command) {
            abandon(command);
        }
        self.report(command).await;
    }

    /// Tells the cluster the state of a lease's entered commands. Returns `false` if the lease has ended.
    async fn report(&self, lease: &LeasePaths) -> bool {
        let Some(handle) = self.workers.handle(lease.roots().worker()) else { return false };
        let mut backoff = REFUSED;
        // A cluster that does not know the worker may be an empty one that a restore will replace.
        while lease.folder().exists() {
            let report = handle.entered_commands.lock().of(lease).describe(&handle.name, &self.boot_id);
            match self.workers.context().link.ask(&report).await {
                Ok(_) => return true,
                Err(error) if error.is(reasons::LEASE_ENDED.name) => break,
                Err(_) => tokio::time::sleep(backoff.pause()).await,
            }
        }
        false
    }
}

/// Returns `true` if a command has entered this lease.
pub(super) fn is_entered(lease: &LeasePaths) -> bool {
    lease.execution(Some("enter-00001")).records().join(MARKER_FILE).exists()
}

async fn listen(agent_id: &str) -> tokio::net::UnixListener {
    let bind = || {
        let listener = UnixListener::bind_addr(&SocketAddr::from_abstract_name(enter::socket_name(agent_id))?)?;
        listener.set_nonblocking(true)?;
        tokio::net::UnixListener::from_std(listener)
    };

    let mut has_warned = false;
    loop {
        match bind() {
            Ok(listener) => return listener,
            Err(error) if !std::mem::replace(&mut has_warned, true) => {
                tracing::warn!(%error, "cannot open the socket for `remuda enter`: retrying");
            }
            Err(_) => {}
        }
        tokio::time::sleep(limits::RETRY_DELAY).await;
    }
}

async fn read_request(socket: Arc<UnixStream>) -> io::Result<EnterRequest> {
    socket.set_nonblocking(false)?;
    socket.set_read_timeout(Some(limits::REQUEST_TIMEOUT))?;
    tokio::task::spawn_blocking(move || enter::read_message(&*socket)).await?
}

fn job_spec(request: &EnterRequest, assigned: AssignedLease, entered: EnteredBy) -> JobSpec {
    let variable = |entry: &Vec<u8>| {
        let (name, value) = entry.split_at(entry.iter().position(|byte| *byte == b'=')?);
        Some((encode_argument(name), encode_argument(&value[1..])))
    };
    JobSpec {
        job: assigned.job_id,
        command: request.command.iter().map(|word| encode_argument(word)).collect(),
        env: request.env.iter().filter_map(variable).collect(),
        folders: assigned.folders,
        isolation: assigned.isolation,
        secret_sha256: assigned.secret_sha256,
        stop_grace: Duration::from_millis(assigned.stop_grace),
        entered: Some(entered),
        ..JobSpec::default()
    }
}

/// Returns the commands that have entered a lease, oldest first.
fn entered_commands(lease: &LeasePaths) -> Vec<(LeasePaths, Marker)> {
    let marker = |command: &LeasePaths| record::read(&command.records().join(MARKER_FILE)).ok().flatten();
    let all = executions::list_executions(lease).into_iter();
    let mut entered: Vec<_> = all.filter_map(|command| marker(&command).map(|marker| (command, marker))).collect();
    entered.sort_by(|(one, _), (other, _)| one.execution_id().cmp(&other.execution_id()));
    entered
}

fn has_ended(command: &LeasePaths) -> bool {
    match supervisor::execution_state(command) {
        Ok(ExecutionState::Ended(_) | ExecutionState::Lost { .. }) => true,
        Ok(ExecutionState::None) => is_abandoned(command),
        Ok(ExecutionState::Running { .. }) | Err(_) => false,
    }
}

/// Records that a command will never start. A link to the marker needs no free inode.
fn abandon(command: &LeasePaths) {
    let records = command.records();
    // A supervisor that is still starting finds nothing to run. If the link fails, the lease expires.
    let _ = fs::remove_file(records.join("spec.json"));
    let _ = fs::hard_link(records.join(MARKER_FILE), records.join(ABANDONED_FILE));
}

fn is_abandoned(command: &LeasePaths) -> bool {
    command.records().join(ABANDONED_FILE).exists()
}

fn to_error(status: tonic::Status) -> anyhow::Error {
    anyhow::anyhow!("{}", status.message())
}
