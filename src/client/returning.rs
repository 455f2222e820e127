//! Returns a worker to its pool: ends the lease, and waits for the result of the cleaning.
//!
//! The return is committed by the time `ReturnWorker` responds, and from then on it proceeds without the client. A
//! client that missed every response can still find it as the worker's latest return.

mod by_job;

use std::time::{Duration, Instant};

use remuda_wire::reasons;
use remuda_wire::state_reasons;
use remuda_wire::v1::{self, JobOutcome, r#return::Result as Ended};

use crate::client::Client;
use crate::clock::deadline_after;
use crate::error::{Error, Outcome};
use crate::lease::{LeaseKey, duration_to_proto};
use crate::name::{JobId, WorkerId};
use crate::retry::{CallOptions, CallResponse};
pub use by_job::{ReturnOptions, ReturnedWorker};

/// Timeouts for returning a worker.
mod limits {
    use std::time::Duration;

    /// The timeout for the write that ends a lease and starts returning its worker. It is longer than for other calls,
    /// because a worker that is not returned stays unavailable until its lease expires.
    pub(super) const RETURN_COMMIT_TIMEOUT: Duration = Duration::from_secs(30);
    /// How long [`Client::return_worker_to_pool`](super::Client::return_worker_to_pool) waits for the cleaning. This
    /// covers a pool's default number of cleaning attempts and the delays between them.
    pub(super) const CLEANING_TIMEOUT: Duration = Duration::from_secs(5 * 60);
    /// The longest wait of one `GetReturn` call. It is short so that the client soon moves on from a replica that has
    /// lost its leader.
    pub(super) const MAX_RETURN_POLL_WAIT: Duration = Duration::from_secs(20);
}

/// The error returned when a worker could not be returned to its pool.
#[derive(Debug, Clone, thiserror::Error)]
pub enum WorkerReturnError {
    /// This client holds no lease of the worker for the given job. [`Client::return_worker_by_job`] can return a worker
    /// without holding its lease.
    #[error("this client holds no lease of {worker} for job {job}")]
    NotHeld {
        /// The worker that the caller tried to return.
        worker: WorkerId,
        /// The job that the caller named as the holder.
        job: JobId,
    },
    /// The lease had already ended, or another job holds the worker. The call had no effect.
    #[error("the lease is no longer valid: {0}")]
    Stale(Error),
    /// The worker did not pass its cleaning or health checks, and is now in the Maintenance state.
    #[error("{return_name} ended in Maintenance: {}", state_reasons::with(.reason, .evidence))]
    Maintenance {
        /// The resource name of the return operation, `pools/{pool}/workers/{worker}/returns/{return}`.
        return_name: String,
        /// The machine-readable reason for which the worker is in Maintenance.
        reason: String,
        /// A description of what the checks observed.
        evidence: String,
    },
    /// The worker's agent stopped responding. When it reconnects, the worker is cleaned before it is leased again.
    #[error("{return_name} ended because the worker's agent was lost")]
    Lost {
        /// The resource name of the return operation, `pools/{pool}/workers/{worker}/returns/{return}`.
        return_name: String,
    },
    /// The worker was not returned and cleaned before the timeout. If the cluster has committed the request, it
    /// finishes the return without this client.
    #[error("{return_name} did not end in time: {last}")]
    Unfinished {
        /// The resource name of the operation that takes the worker back and cleans it. If `committed` is `false`, this
        /// is the worker's name instead; look up the latest such operation of that worker.
        return_name: String,
        /// Whether the cluster is known to have committed the request to give the worker back, which ends the lease.
        committed: bool,
        /// The last error that occurred before the client gave up.
        last: Error,
    },
    /// The cluster refused the request to return the worker.
    #[error(transparent)]
    Refused(Error),
}

/// How a job ended, as reported by [`Client::begin_return`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum JobReport {
    /// The job ran, and ended with this outcome and exit status. Use 128 + n for a job that was killed by signal n.
    ///
    /// The pool's `faults.exit_codes` setting can map the status to an outcome. A status above 255, as on Windows, is
    /// recorded as a failure, without its number.
    Ran(JobOutcome, Option<u32>),
    /// Nothing was started. The lease counts as neither a success nor a failure of the worker, and the job is listed as
    /// stopped.
    NotStarted,
    /// Nothing was started, because the agent did not respond. The pool counts a job that failed to start.
    AgentUnreachable,
}

impl From<JobOutcome> for JobReport {
    fn from(outcome: JobOutcome) -> Self {
        Self::Ran(outcome, None)
    }
}

/// The error reasons which mean that a lease no longer holds its worker.
const STALE_LEASE_REASONS: [&str; 4] =
    [reasons::STALE_LEASE.name, reasons::LEASE_ENDED.name, reasons::WRONG_SECRET.name, reasons::WRONG_STATE.name];

impl Client {
    /// Returns a worker that this client holds for `job`, and waits until the worker has been cleaned and checked.
    ///
    /// `Ok` means that the worker was found clean. It is then Available, already leased to the next job, Ready but
    /// cordoned, or retired because it has reached its pool's limit on uses or age.
    ///
    /// To return a worker that another client acquired, use [`Client::return_worker_by_job`].
    ///
    /// # Errors
    /// See [`WorkerReturnError`] for the ways in which a return can fail.
    pub async fn return_worker_to_pool(&self, worker: &WorkerId, job: &JobId) -> Result<(), WorkerReturnError> {
        let held = self.inner.leases.find(worker, job);
        let Some(held) = held else {
            return Err(WorkerReturnError::NotHeld { worker: worker.clone(), job: job.clone() });
        };
        let return_name = self.begin_return(&held.key, JobOutcome::Success).await?;
        self.finish_return(&return_name, limits::CLEANING_TIMEOUT).await.map(|_| ())
    }

    /// Ends a lease and starts returning its worker, without waiting for the cleaning. The key may come from another
    /// process. `report` is a [`JobOutcome`], or a [`JobReport`] that says more.
    ///
    /// This confirms that the holder has stopped using the worker. The key alone authorizes the call, so it also works
    /// after the client's account was removed.
    ///
    /// Returns the resource name of the return, which can be passed to [`Client::finish_return`].
    ///
    /// # Errors
    /// See [`WorkerReturnError`]. This method does not report cleaning failures.
    pub async fn begin_return(
        &self,
        key: &LeaseKey,
        report: impl Into<JobReport>,
    ) -> Result<String, WorkerReturnError> {
        let request = return_request(key, report.into());
        match self.write_return(request).await {
            Ok(answered) => {
                self.inner.leases.remove(&key.worker, key.epoch, "RETURNED", "the worker was returned");
                Ok(answered.answer.return_name)
            }
            // The cluster stores a limited number of responses. If it has discarded the first one, a retry fails
            // because the lease has ended.
            Err(error) if ended_by_return(&error, &key.job) => {
                self.inner.leases.remove(&key.worker, key.epoch, "RETURNED", "the worker was returned");
                Ok(error.fact("return").unwrap_or_default().to_owned())
            }
            Err(error) if STALE_LEASE_REASONS.contains(&error.reason()) => {
                self.inner.leases.remove(&key.worker, key.epoch, error.reason(), error.message());
                // If the return was resent under a new request id, this error does not tell whether the first request
                // was committed.
                let unknown = error.outcome() == Outcome::Unknown;
                Err(if unknown { commit_unknown_error(&key.worker, error) } else { WorkerReturnError::Stale(error) })
            }
            Err(error) if error.outcome() == Outcome::Unknown => Err(commit_unknown_error(&key.worker, error)),
            Err(error) => Err(WorkerReturnError::Refused(error)),
        }
    }

    /// Sends the request that gives a worker back. If the cluster rejects the access token, sends the request again
    /// with only the lease's secret.
    async fn write_return(
        &self,
        request: v1::ReturnWorkerRequest,
    ) -> Result<CallResponse<v1::ReturnWorkerResponse>, Error> {
        let options = CallOptions::within(limits::RETURN_COMMIT_TIMEOUT);
        let rejection = match self.write_with(options.clone(), request.clone()).await {
            Err(error) if error.is_token_rejected() => error,
            result => return result,
        };

        // This path is rare, so keep its future out of that of every return.
        let error = match Box::pin(self.without_token().write_with(options, request)).await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        let outcome = if rejection.outcome() == Outcome::Unknown { Outcome::Unknown } else { error.outcome() };
        let cause = if error.is_access_denied() { rejection } else { error };
        Err(cause.with_outcome(outcome))
    }

    /// Waits up to `timeout` for a returned worker to be cleaned and checked, and fails unless it was found clean.
    /// `name` is the resource name from [`Client::begin_return`].
    ///
    /// # Errors
    /// See [`WorkerReturnError`] for the ways in which a return can fail.
    pub async fn finish_return(&self, name: &str, timeout: Duration) -> Result<v1::Return, WorkerReturnError> {
        let unfinished = |last| WorkerReturnError::Unfinished { return_name: name.to_owned(), committed: true, last };
        let ret = match self.wait_return(name, timeout).await {
            Ok(ret) => ret,
            Err(e) if e.code() == tonic::Code::NotFound => return Err(WorkerReturnError::Refused(e)),
            Err(e) => return Err(unfinished(e)),
        };
        let return_name = name.to_owned();
        match ret.result() {
            Ended::Accepted | Ended::Retired => Ok(ret),
            Ended::Maintenance => {
                Err(WorkerReturnError::Maintenance { return_name, reason: ret.reason, evidence: ret.evidence })
            }
            Ended::Lost => Err(WorkerReturnError::Lost { return_name }),
            Ended::Unspecified if is_own_deferred_return(name) => Ok(ret),
            Ended::Unspecified => Err(unfinished(still_in_progress_error(name, timeout))),
        }
    }

    /// Waits up to `timeout` for a returned worker to be cleaned and checked, and returns the record of that operation,
    /// which is still unfinished if the time ran out. `name` is the resource name from [`Client::begin_return`].
    ///
    /// # Errors
    /// Returns `RETURN_NOT_FOUND` if there is no such return. Also fails if no replica responds.
    pub async fn wait_return(&self, name: &str, timeout: Duration) -> Result<v1::Return, Error> {
        // A job under `remuda enter` cannot see the end of its own return, which begins when the job exits.
        let until = deadline_after(if is_own_deferred_return(name) { Duration::ZERO } else { timeout });
        let mut min_revision = 0;
        loop {
            let remaining = until.saturating_duration_since(Instant::now());
            let wait = remaining.min(limits::MAX_RETURN_POLL_WAIT);
            let request = v1::GetReturnRequest {
                name: name.to_owned(),
                read: Some(v1::ReadOptions { min_revision, ..Default::default() }),
                wait: (!wait.is_zero()).then(|| duration_to_proto("wait", wait)).transpose()?,
            };
            let answer = self.request_with(CallOptions::waiting(wait), request).await?.answer;
            min_revision = answer.header.as_ref().map_or(min_revision, |h| h.revision.max(min_revision));
            let ret = answer.ret.ok_or_else(|| Error::incomplete_response("return"))?;
            if ret.result() != Ended::Unspecified || Instant::now() >= until {
                return Ok(ret);
            }
        }
    }
}

fn return_request(key: &LeaseKey, report: JobReport) -> v1::ReturnWorkerRequest {
    let (outcome, exit_code) = match report {
        JobReport::Ran(outcome, status) => (outcome, status),
        JobReport::NotStarted => (JobOutcome::Success, None),
        JobReport::AgentUnreachable => (JobOutcome::Failure, None),
    };
    v1::ReturnWorkerRequest {
        worker: key.worker.to_string(),
        job_id: key.job.to_string(),
        epoch: key.epoch,
        secret: key.secret.bytes().to_vec(),
        outcome: outcome.into(),
        exit_code,
        not_started: !matches!(report, JobReport::Ran(..)),
        agent_unreachable: report == JobReport::AgentUnreachable,
        after_exit: enclosing_lease()
            .is_some_and(|(worker, epoch)| worker == key.worker.as_str() && epoch == key.epoch),
        ..Default::default()
    }
}

/// Returns the worker and the epoch of the lease whose job this process is part of.
fn enclosing_lease() -> Option<(String, u64)> {
    Some((std::env::var("REMUDA_WORKER").ok()?, std::env::var("REMUDA_EPOCH").ok()?.parse().ok()?))
}

/// Returns `true` if the return with this name waits for the exit of the job that this process is part of.
#[doc(hidden)]
pub fn is_own_deferred_return(name: &str) -> bool {
    enclosing_lease().is_some_and(|(worker, epoch)| name == format!("{worker}/returns/{epoch}"))
}

/// Returns `true` if `error` says that the lease ended because `job` has already returned the worker.
fn ended_by_return(error: &Error, job: &JobId) -> bool {
    let named = error.fact("return").is_some();
    error.is(reasons::LEASE_ENDED.name)
        && named
        && error.fact("cause") == Some("RETURNED")
        && error.fact("job_id") == Some(job.as_str())
}

/// Builds the error for a request to give `worker` back that the cluster may or may not have committed. `last` is the
/// error of the final attempt.
fn commit_unknown_error(worker: &WorkerId, last: Error) -> WorkerReturnError {
    WorkerReturnError::Unfinished { return_name: worker.to_string(), committed: false, last }
}

fn still_in_progress_error(name: &str, timeout: Duration) -> Error {
    let message = format!("{name} was still in progress after {timeout:?}");
    Error::local(crate::error::reason::DEADLINE_PASSED, tonic::Code::DeadlineExceeded, Outcome::Unknown, message)
}
