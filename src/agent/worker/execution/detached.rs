//! Manages detached jobs, which run without a connected client. The agent acts as their lease holder: it renews the
//! lease, collects the results and returns the worker.
//!
//! The lease's secret is saved in the lease's directory so that a restarted agent can continue, and is deleted with
//! that directory.
//!
//! A cluster that does not know the agent or the worker cannot end the lease. It may be an empty one that a restore
//! will replace, so the agent keeps trying.

use std::io;
use std::time::{Duration, Instant};

use remuda_wire::agent::v1::file_copy::Direction;
use remuda_wire::agent::v1::{ExecuteRequest, FileCopy, LeaseProof, NamedExecution, SentResults};
use remuda_wire::reasons::{POOL_NOT_FOUND, WORKER_NOT_FOUND};
use remuda_wire::v1::{JobOutcome, RenewLeasesRequest, Renewal, ReturnWorkerRequest};
use tonic::Code;

use super::{Executions, execution_state};
use crate::cleanup;
use crate::host::LeasePaths;
use crate::os::record;
use crate::supervisor::commands::{DETACHED_JOB_FILE, DetachedJob, RESULTS_EXECUTION_ID};
use crate::supervisor::{Changes, ExecutionState, Exit, supervisor_record};
use crate::worker::link::{BACKOFF, REFUSED, duration};

mod limits {
    use std::time::Duration;

    /// The time to live requested for the lease, which is how long it survives while the agent is down.
    pub(super) const LEASE_TTL: prost_types::Duration = prost_types::Duration { seconds: 600, nanos: 0 };
    /// The minimum and maximum interval between two renewals.
    pub(super) const RENEW_INTERVAL_BOUNDS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(30)];
    /// How long to wait for the client to retry a command whose start was interrupted.
    pub(super) const START_TIMEOUT: Duration = Duration::from_secs(60);
    /// How long to wait for the program to be executed after its supervisor has started.
    pub(super) const SPAWN_TIMEOUT: Duration = Duration::from_secs(5);
    /// The minimum interval between two checks of a running job. Without it, every write of output would trigger a
    /// check.
    pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);
}

impl Executions {
    /// Starts to manage the lease of a detached job, unless the agent already does. The caller must hold the worker's
    /// `gate` lock, which keeps cleaning from starting.
    pub(super) fn adopt_detached_job(&self, lease: &LeasePaths, detached_job: DetachedJob) -> io::Result<()> {
        let file = lease.folder().join(DETACHED_JOB_FILE);
        if !file.try_exists()? {
            // No sync is needed. After a power failure the job is lost and its lease expires.
            record::write_unsynced(&file, &detached_job)?;
            self.spawn_lease_holder(lease.clone(), detached_job);
        }
        Ok(())
    }

    /// Resumes managing the lease if an earlier agent process recorded it as detached.
    pub(super) fn resume_detached_job(&self, lease: &LeasePaths) {
        if let Some(detached_job) = DetachedJob::read(lease) {
            self.spawn_lease_holder(lease.clone(), detached_job);
        }
    }

    fn spawn_lease_holder(&self, lease: LeasePaths, detached_job: DetachedJob) {
        let service = self.clone();
        self.workers.context().tasks.spawn(async move {
            service.stop.run_until_cancelled(service.hold_lease(&lease, detached_job)).await;
        });
    }

    #[tracing::instrument(
        name = "detached",
        level = "error",
        skip_all,
        fields(worker = lease.roots().worker(), job = job)
    )]
    async fn hold_lease(&self, lease: &LeasePaths, DetachedJob { job, secret, results }: DetachedJob) {
        let worker = lease.roots().worker().to_owned();
        let epoch = lease.epoch();
        let proof = LeaseProof { worker: worker.clone(), epoch, secret: secret.clone(), granted_revision: 0 };

        let finished = async {
            let Some(exit) = wait_for_exit(lease).await else {
                self.wait_until_loss_is_reported().await;
                return None;
            };
            if !results.is_empty() {
                self.collect_results(lease, &proof, results).await;
            }
            Some(exit)
        };
        let exit = tokio::select! {
            exit = finished => exit,
            is_interrupted = self.renew(&proof) => if is_interrupted { None } else { return },
        };

        let exit_code = exit.as_ref().map(Exit::shell_status);
        let outcome = if exit_code == Some(0) { JobOutcome::Success } else { JobOutcome::Failure }.into();
        let request =
            ReturnWorkerRequest { worker, job_id: job, epoch, secret, outcome, exit_code, ..Default::default() };

        let mut backoff = REFUSED;
        while let Err(error) = self.workers.context().link.ask(&request).await {
            let is_unknown = error.code() == Code::Unauthenticated
                || error.is(WORKER_NOT_FOUND.name)
                || error.is(POOL_NOT_FOUND.name);
            if is_unknown && lease.folder().exists() {
                tokio::time::sleep(backoff.pause()).await;
                continue;
            }

            return tracing::debug!(
                worker = request.worker,
                epoch,
                %error,
                "cannot return the worker of a detached job; its lease has already ended"
            );
        }
    }

    /// Waits until the agent has told the cluster which jobs were lost, which it does when it opens its first session.
    /// Ending a lost job's lease earlier would record the job as failed. Never completes if the agent is shutting down,
    /// so that the next agent process ends the lease.
    async fn wait_until_loss_is_reported(&self) {
        if self.closing.is_cancelled() {
            return std::future::pending().await;
        }

        let mut watched = self.workers.context().watched_revision.subscribe();
        drop(watched.wait_for(|revision| *revision > 0).await);
    }

    /// Keeps renewing a detached job's lease until the cluster refuses a renewal. Returns `true` if the reason is that
    /// the job was lost, in which case the caller must still give the worker back to its pool.
    async fn renew(&self, proof: &LeaseProof) -> bool {
        let LeaseProof { worker, epoch, secret, .. } = proof.clone();
        let request =
            RenewLeasesRequest { renewals: vec![Renewal { worker, epoch, secret, ttl: Some(limits::LEASE_TTL) }] };
        let mut backoff = REFUSED;
        loop {
            let response = self.workers.context().link.ask(&request).await;
            let result = response.ok().and_then(|mut response| response.results.pop());
            let Some(result) = result.filter(|result| result.refused != WORKER_NOT_FOUND.name) else {
                tokio::time::sleep(backoff.pause()).await;
                continue;
            };

            if !result.refused.is_empty() {
                return result.interrupted;
            }
            let after = duration(result.renew_after.as_ref()).unwrap_or_default();
            tokio::time::sleep(after.clamp(limits::RENEW_INTERVAL_BOUNDS[0], limits::RENEW_INTERVAL_BOUNDS[1])).await;
        }
    }

    /// Ends a detached job's background processes, and saves the result files at `paths` for later download. The files
    /// are stored as the output of an extra command that runs as the job's user.
    async fn collect_results(&self, lease: &LeasePaths, proof: &LeaseProof, paths: Vec<Vec<u8>>) {
        let execution = lease.execution(Some(RESULTS_EXECUTION_ID));
        if execution_state(&execution).await.is_ok_and(|state| state != ExecutionState::None) {
            // An earlier agent process has already started the copy.
            wait_for_exit(&execution).await;
            return;
        }

        let open = self.handle(proof).ok().and_then(|handle| handle.status().borrow().lease.clone());
        // If the lease has ended or the agent is stopping, the processes have already received SIGTERM.
        if let Some(open) = open.filter(|open| open.epoch == proof.epoch && !self.closing.is_cancelled()) {
            cleanup::results::end_job(lease, Duration::from_millis(open.stop_grace), &self.stop).await;
        }

        let request = ExecuteRequest {
            execution: Some(NamedExecution { lease: Some(proof.clone()), id: RESULTS_EXECUTION_ID.to_owned() }),
            command: vec![RESULTS_EXECUTION_ID.to_owned()],
            copy: Some(FileCopy { direction: Some(Direction::Results(SentResults { paths })) }),
            ..Default::default()
        };

        let skips_late_output = false;
        let mut backoff = BACKOFF;
        loop {
            match self.start_in_task(request.clone(), skips_late_output).await {
                Ok(_) => return drop(wait_for_exit(&execution).await),
                Err(status) if status.code() == Code::Unavailable => tokio::time::sleep(backoff.pause()).await,
                Err(status) => {
                    return tracing::info!(
                        worker = proof.worker,
                        why = status.message(),
                        "leaving a job's results to be collected during cleaning"
                    );
                }
            }
        }
    }
}

/// Waits until a command has been executed or has failed to start, so that the client learns about a missing program
/// before it detaches.
pub(super) async fn wait_until_spawned(execution: &LeasePaths) {
    let is_starting = async || match supervisor_record(execution) {
        Ok(Some(record)) if record.main.is_none() => {
            matches!(execution_state(execution).await, Ok(ExecutionState::Running { .. }))
        }
        _ => false,
    };

    let began = Instant::now();
    while began.elapsed() < limits::SPAWN_TIMEOUT && is_starting().await {
        tokio::time::sleep(limits::POLL_INTERVAL / 10).await;
    }
}

/// Waits for a command to end and returns its exit status, or `None` if it was lost or never started.
pub(super) async fn wait_for_exit(execution: &LeasePaths) -> Option<Exit> {
    let changes = Changes::of(execution);
    let began = Instant::now();
    loop {
        match execution_state(execution).await {
            Ok(ExecutionState::Ended(exit)) => return Some(exit),
            Ok(ExecutionState::Lost { .. }) => return None,
            Ok(ExecutionState::None) if began.elapsed() > limits::START_TIMEOUT => return None,
            Ok(ExecutionState::None | ExecutionState::Running { .. }) | Err(_) => {}
        }
        tokio::join!(changes.next(), tokio::time::sleep(limits::POLL_INTERVAL));
    }
}
