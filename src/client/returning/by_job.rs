//! Returns a worker by its name and its job's id, for callers that do not have the lease's secret.
//!
//! A client that holds the lease, or that is part of its job, sends the lease's epoch. Any other leaves it to the
//! cluster to refuse a job id that could mean several leases.

use std::time::Duration;

use remuda_wire::v1::{self, JobOutcome};

use super::{STALE_LEASE_REASONS, WorkerReturnError, commit_unknown_error, enclosing_lease, limits};
use crate::client::Client;
use crate::error::{Error, Outcome};
use crate::name::{JobId, WorkerId};
use crate::retry::CallOptions;

/// The options of [`Client::return_worker_by_job`].
///
/// By default the job is reported as successful, unless it has a nonzero exit code. The call waits up to five minutes
/// for the worker to be cleaned.
#[derive(Debug, Clone)]
#[must_use]
pub struct ReturnOptions {
    outcome: JobOutcome,
    exit_code: Option<u32>,
    epoch: Option<u64>,
    work_stopped: bool,
    wait: Option<Duration>,
}

impl Default for ReturnOptions {
    fn default() -> Self {
        let wait = Some(limits::CLEANING_TIMEOUT);
        Self { outcome: JobOutcome::Unspecified, exit_code: None, epoch: None, work_stopped: false, wait }
    }
}

impl ReturnOptions {
    /// Sets how the job ended, and whether the worker can be used again.
    pub fn outcome(self, outcome: JobOutcome) -> Self {
        Self { outcome, ..self }
    }

    /// Reports the job's exit code, as in [`JobReport::Ran`](crate::JobReport::Ran).
    pub fn exit_code(self, exit_code: impl Into<Option<u8>>) -> Self {
        self.exit_status(exit_code.into().map(u32::from))
    }

    /// Reports an exit status that may exceed 255, as on Windows.
    pub fn exit_status(self, status: impl Into<Option<u32>>) -> Self {
        Self { exit_code: status.into(), ..self }
    }

    /// Makes the call end only the lease with this epoch (fencing token). Without it, the call fails with
    /// `EPOCH_NEEDED` if the worker has had several jobs with the id within an hour, unless this client holds the
    /// lease.
    pub fn epoch(self, epoch: impl Into<Option<u64>>) -> Self {
        Self { epoch: epoch.into(), ..self }
    }

    /// Pass `true` to confirm that nothing uses the worker any more. This matters for a lease-only worker (one that
    /// runs no commands, such as a database). Without the confirmation, its cleaning waits until the lease holder has
    /// given it back too, or has had time to stop. A client that holds the lease always confirms.
    pub fn work_stopped(self, work_stopped: bool) -> Self {
        Self { work_stopped, ..self }
    }

    /// Sets how long to wait for the worker to be cleaned and checked.
    pub fn wait(self, timeout: Duration) -> Self {
        Self { wait: Some(timeout), ..self }
    }

    /// Makes the call complete as soon as the lease has ended. [`Client::finish_return`] can wait for the result later.
    pub fn no_wait(self) -> Self {
        Self { wait: None, ..self }
    }
}

/// The result of [`Client::return_worker_by_job`].
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct ReturnedWorker {
    /// The resource name of the operation that takes the worker back and cleans it:
    /// `pools/{pool}/workers/{worker}/returns/{return}`.
    pub return_name: String,
    /// The epoch of the lease that was returned.
    pub epoch: u64,
    /// Whether the worker had already been returned, possibly by an attempt of this call whose response was lost.
    pub already_returned: bool,
    /// The record of the successful cleaning, or `None` with [`ReturnOptions::no_wait`].
    pub finished: Option<v1::Return>,
}

impl Client {
    /// Gives the worker that `job` holds back to its pool, without needing the lease's secret. The client's account
    /// must be allowed to stop the job.
    ///
    /// Unless you use [`ReturnOptions::no_wait`], `Ok` means that the worker was found clean. If the job's worker was
    /// already returned, the call reports that return. The name from [`Client::held_by`] is recorded as the actor.
    ///
    /// # Errors
    /// Fails with [`WorkerReturnError::Stale`] if the job was stopped or its lease expired. The error is
    /// [`WorkerReturnError::Refused`] with `JOB_NOT_FOUND` if the worker has not run such a job, and with
    /// `UPGRADE_UNFINISHED` or `UNKNOWN_METHOD` if the cluster is too old. The other variants describe the cleaning.
    pub async fn return_worker_by_job(
        &self,
        worker: &WorkerId,
        job: &JobId,
        options: ReturnOptions,
    ) -> Result<ReturnedWorker, WorkerReturnError> {
        let held = self.inner.leases.find(worker, job).map(|held| held.key.epoch);
        let is_enclosing = |(name, _): &(String, u64)| {
            name == worker.as_str() && std::env::var("REMUDA_JOB").is_ok_and(|it| it == job.as_str())
        };
        let enclosing = || enclosing_lease().filter(is_enclosing).map(|(_, epoch)| epoch);
        let epoch = options.epoch.filter(|epoch| *epoch != 0).or(held).or_else(enclosing);

        let request = v1::ReturnWorkerToPoolRequest {
            worker: worker.to_string(),
            job_id: job.to_string(),
            outcome: options.outcome.into(),
            exit_code: options.exit_code,
            epoch: epoch.unwrap_or(0),
            work_stopped: options.work_stopped || (held.is_some() && held == epoch),
            wait: None,
            actor: self.holder.to_string(),
        };
        let timeouts = CallOptions::within(limits::RETURN_COMMIT_TIMEOUT).with_effect();
        let response = self.request_with(timeouts, request).await.map_err(|error| classify_error(worker, error))?;
        let v1::ReturnWorkerToPoolResponse { return_name, epoch, already_returned, .. } = response.answer;
        self.inner.leases.remove(worker, epoch, "RETURNED", "the worker was returned");

        let finished = match options.wait {
            Some(timeout) => Some(self.finish_return(&return_name, timeout).await?),
            None => None,
        };
        Ok(ReturnedWorker { return_name, epoch, already_returned, finished })
    }
}

fn classify_error(worker: &WorkerId, error: Error) -> WorkerReturnError {
    if error.outcome() == Outcome::Unknown {
        commit_unknown_error(worker, error)
    } else if STALE_LEASE_REASONS.contains(&error.reason()) {
        WorkerReturnError::Stale(error)
    } else {
        WorkerReturnError::Refused(error)
    }
}
