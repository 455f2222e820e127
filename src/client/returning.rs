//! Bringing a worker back: the commit that ends the lease, and the wait for the receipt.
//!
//! The return is committed when `ReturnWorker` answers; from then on it goes on without the client. A client which lost
//! every answer finds it as the worker's last return.
//!
//! Never here: what makes a worker clean.

use std::time::{Duration, Instant};

use remuda_wire::state_reasons;
use remuda_wire::v1::{self, JobOutcome, r#return::Result as Ended};

use crate::client::Client;
use crate::clock::deadline;
use crate::error::{Error, Outcome};
use crate::lease::{LeaseKey, to_proto};
use crate::name::{JobId, WorkerId};
use crate::retry::Patience;

/// Bounds of returning.
mod limits {
    use std::time::Duration;

    /// For the commit: longer than other calls, since a worker that is not returned stays away until its lease ends.
    pub(super) const COMMIT: Duration = Duration::from_secs(30);
    /// For the receipt, in [`Client::return_worker_to_pool`](super::Client::return_worker_to_pool): all the attempts
    /// that a pool makes by default, with their pauses.
    pub(super) const RECEIPT: Duration = Duration::from_secs(5 * 60);
    /// One question for the receipt; short, so that a replica that lost its leader is left soon.
    pub(super) const QUESTION: Duration = Duration::from_secs(20);
}

/// Why a worker was not returned to its pool.
#[derive(Debug, Clone, thiserror::Error)]
pub enum WorkerReturnError {
    /// This client holds no lease of that worker for that job.
    #[error("this client holds no lease of {worker} for job {job}")]
    NotHeld {
        /// The worker.
        worker: WorkerId,
        /// The job.
        job: JobId,
    },
    /// The lease had ended before, or another job holds the worker. This call returned nothing.
    #[error("the lease is no longer valid: {0}")]
    Stale(Error),
    /// The worker was not found clean and healthy, and is in Maintenance.
    #[error("{return_name} ended in Maintenance: {}", state_reasons::with(.reason, .evidence))]
    Maintenance {
        /// The return.
        return_name: String,
        /// The typed reason.
        reason: String,
        /// What was seen.
        evidence: String,
    },
    /// The worker's agent stopped responding. When it is back, the worker is cleaned before it is leased again.
    #[error("{return_name} ended because the worker's agent was lost")]
    Lost {
        /// The return.
        return_name: String,
    },
    /// The return did not end in time. If it was committed, it continues without this client.
    #[error("{return_name} did not end in time: {last}")]
    Unfinished {
        /// The return; if it is not known whether it was committed, the worker, whose latest return it may be.
        return_name: String,
        /// Whether the return is known to be committed: then the lease has ended.
        committed: bool,
        /// The last error.
        last: Error,
    },
    /// The cluster refused the return.
    #[error(transparent)]
    Refused(Error),
}

/// Reasons by which the cluster says that a lease is not the one that holds the worker.
const STALE: [&str; 4] = ["STALE_LEASE", "LEASE_ENDED", "WRONG_SECRET", "WRONG_STATE"];

impl Client {
    /// Returns a worker that this client holds for a job, and waits until it has been cleaned and checked.
    ///
    /// `Ok` means that the worker was found clean: it is Available, already leased to the next job, Ready under a cordon,
    /// or retired because it has reached its pool's limit of uses or age.
    ///
    /// # Errors
    /// See [`WorkerReturnError`].
    pub async fn return_worker_to_pool(&self, worker: &WorkerId, job: &JobId) -> Result<(), WorkerReturnError> {
        let held = self.inner.leases.find(worker, job);
        let Some(held) = held else {
            return Err(WorkerReturnError::NotHeld { worker: worker.clone(), job: job.clone() });
        };
        let return_name = self.begin_return(&held.key, JobOutcome::Success).await?;
        self.finish_return(&return_name, limits::RECEIPT).await.map(|_| ())
    }

    /// Ends a lease and starts the return, without waiting for the cleaning. Works for any lease whose key is known, also
    /// from another process. Gives the name of the return.
    ///
    /// # Errors
    /// See [`WorkerReturnError`]; errors of the cleaning are not reported here.
    pub async fn begin_return(&self, key: &LeaseKey, outcome: JobOutcome) -> Result<String, WorkerReturnError> {
        self.begin_return_of(key, outcome, None).await
    }

    /// Like [`Client::begin_return`], with the exit status of the job, 128 + n for signal n. The pool's
    /// `faults.exit_codes` can map it to an outcome.
    ///
    /// # Errors
    /// See [`WorkerReturnError`]; errors of the cleaning are not reported here.
    pub async fn begin_return_of(
        &self,
        key: &LeaseKey,
        outcome: JobOutcome,
        exit_code: Option<u8>,
    ) -> Result<String, WorkerReturnError> {
        let exit_code = exit_code.map(u32::from);
        self.send_return(key, v1::ReturnWorkerRequest { exit_code, ..return_request(key, outcome) }).await
    }

    /// Like [`Client::begin_return`], for a worker on which nothing was started. The lease counts neither for nor against the
    /// worker, and the job is listed as stopped. A cluster below feature level 4 records a success.
    ///
    /// # Errors
    /// See [`WorkerReturnError`]; errors of the cleaning are not reported here.
    pub async fn return_unused(&self, key: &LeaseKey) -> Result<String, WorkerReturnError> {
        self.return_unused_or(key, JobOutcome::Success).await
    }

    /// Like [`Client::return_unused`], but a cluster below feature level 4 records `fallback`, which must be `Success` or
    /// `Failure`.
    ///
    /// # Errors
    /// See [`WorkerReturnError`]; errors of the cleaning are not reported here.
    pub async fn return_unused_or(&self, key: &LeaseKey, fallback: JobOutcome) -> Result<String, WorkerReturnError> {
        self.send_return(key, v1::ReturnWorkerRequest { not_started: true, ..return_request(key, fallback) }).await
    }

    async fn send_return(&self, key: &LeaseKey, request: v1::ReturnWorkerRequest) -> Result<String, WorkerReturnError> {
        match self.write_with(Patience::within(limits::COMMIT), request).await {
            Ok(answered) => {
                self.inner.leases.remove(&key.worker, key.epoch, "RETURNED", "the worker was returned");
                Ok(answered.answer.return_name)
            }
            // The first answer is kept with a bounded number of others; without it a retry gets the end of the lease as an error.
            Err(error) if ended_by_return(&error, &key.job) => {
                self.inner.leases.remove(&key.worker, key.epoch, "RETURNED", "the worker was returned");
                Ok(error.fact("return").unwrap_or_default().to_owned())
            }
            Err(error) if STALE.contains(&error.reason()) => {
                self.inner.leases.remove(&key.worker, key.epoch, error.reason(), error.message());
                // Of a return that was made anew it does not say whether the first one was committed.
                let unknown = error.outcome() == Outcome::Unknown;
                Err(if unknown { uncommitted(key, error) } else { WorkerReturnError::Stale(error) })
            }
            Err(error) if error.outcome() == Outcome::Unknown => Err(uncommitted(key, error)),
            Err(error) => Err(WorkerReturnError::Refused(error)),
        }
    }

    /// Waits at most `patience` until a return has ended, and fails unless the worker was found clean.
    ///
    /// # Errors
    /// See [`WorkerReturnError`].
    pub async fn finish_return(&self, name: &str, patience: Duration) -> Result<v1::Return, WorkerReturnError> {
        let unfinished = |last| WorkerReturnError::Unfinished { return_name: name.to_owned(), committed: true, last };
        let ret = match self.wait_return(name, patience).await {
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
            Ended::Unspecified => Err(unfinished(still_open(name, patience))),
        }
    }

    /// Reads a return once it has ended, or as it is after `patience`.
    ///
    /// # Errors
    /// `RETURN_NOT_FOUND`, or that no replica answered.
    pub async fn wait_return(&self, name: &str, patience: Duration) -> Result<v1::Return, Error> {
        let until = deadline(patience);
        let mut min_revision = 0;
        loop {
            let left = until.saturating_duration_since(Instant::now());
            let wait = left.min(limits::QUESTION);
            let request = v1::GetReturnRequest {
                name: name.to_owned(),
                read: Some(v1::ReadOptions { min_revision, ..Default::default() }),
                wait: (!wait.is_zero()).then(|| to_proto("wait", wait)).transpose()?,
            };
            let answer = self.ask_with(Patience::waiting(wait), request).await?.answer;
            min_revision = answer.header.as_ref().map_or(min_revision, |h| h.revision.max(min_revision));
            let ret = answer.ret.ok_or_else(|| Error::incomplete_response("return"))?;
            if ret.result() != Ended::Unspecified || Instant::now() >= until {
                return Ok(ret);
            }
        }
    }
}

fn return_request(key: &LeaseKey, outcome: JobOutcome) -> v1::ReturnWorkerRequest {
    v1::ReturnWorkerRequest {
        worker: key.worker.to_string(),
        job_id: key.job.to_string(),
        epoch: key.epoch,
        secret: key.secret.bytes().to_vec(),
        outcome: outcome.into(),
        ..Default::default()
    }
}

/// Whether a refused return says that this very return has been made.
fn ended_by_return(error: &Error, job: &JobId) -> bool {
    let named = error.fact("return").is_some();
    error.is("LEASE_ENDED")
        && named
        && error.fact("cause") == Some("RETURNED")
        && error.fact("job_id") == Some(job.as_str())
}

/// A return of which nobody knows whether it was committed.
fn uncommitted(key: &LeaseKey, last: Error) -> WorkerReturnError {
    WorkerReturnError::Unfinished { return_name: key.worker.to_string(), committed: false, last }
}

fn still_open(name: &str, patience: Duration) -> Error {
    let message = format!("{name} was still in progress after {patience:?}");
    Error::own(crate::error::reason::DEADLINE_PASSED, tonic::Code::DeadlineExceeded, Outcome::Unknown, message)
}
