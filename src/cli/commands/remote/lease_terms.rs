//! Applies the pool settings that matter to a job's caller: the maximum lease duration, the grace period for stopping,
//! and whether caches are kept.
//!
//! # Invariants
//!
//! * The settings are only fetched when needed. A one-second job without a project causes no extra call.

use std::convert::Infallible;
use std::time::Duration;

use remuda_client::{Client, Error, LeaseKey, WorkerId, WorkerReturnError};
use remuda_wire::reasons;
use remuda_wire::v1::{GetJobRequest, GetPoolRequest, Job, LeaseSettings, PoolSpec, job::State};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::error::Failure;
use crate::output::streams::{print_note, print_note_in_background};

mod limits {
    use std::time::Duration;

    /// The minimum time that a job gets to exit after a signal. The pool's `lease.stop_grace` applies if it is longer.
    pub(crate) const MIN_GRACE_PERIOD: Duration = Duration::from_secs(5);
    /// How long a job must run before the pool's maximum lease duration is fetched, so that short jobs never cause that
    /// call.
    pub(crate) const LEASE_LIMIT_FETCH_DELAY: Duration = Duration::from_secs(2);
    /// How long before the lease reaches its maximum duration (`lease.max`) the user is warned. For short leases, the
    /// warning comes when a tenth of the time is left instead.
    pub(crate) const EXPIRY_WARNING_LEAD_TIME: Duration = Duration::from_secs(15 * 60);
    /// The allowance for clock differences when deciding whether a lease ended because it reached its maximum duration.
    pub(crate) const CLOCK_SKEW_TOLERANCE: Duration = Duration::from_secs(2);
    /// How long to wait for a returned worker to be cleaned, so that the next job can reuse its caches. Cleaning takes
    /// about a tenth of this unless the pool runs custom hooks.
    pub(crate) const CACHED_WORKER_CLEANING_TIMEOUT: Duration = Duration::from_secs(1);
    /// The timeout for one request to the cluster.
    pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
}

/// The pool settings that govern a newly granted lease, fetched on demand.
#[derive(Debug)]
pub(crate) struct LeaseTerms {
    client: Client,
    pool: String,
    began: Instant,
    /// The lease of a job whose `--fetch` files have not been fetched yet.
    pub(crate) unfetched_job: Option<LeaseKey>,
}

impl LeaseTerms {
    pub(crate) fn new(client: &Client, worker: &WorkerId) -> Self {
        Self { client: client.clone(), pool: worker.pool().to_owned(), began: Instant::now(), unfetched_job: None }
    }

    /// Fetches the pool's settings. Returns `None` if the cluster is unreachable or the caller may not read them.
    pub(crate) async fn fetch_pool_spec(&self) -> Option<PoolSpec> {
        let request = GetPoolRequest { name: self.pool.clone(), read: None };
        timeout(limits::REQUEST_TIMEOUT, self.client.request(request)).await.ok()?.ok()?.pool?.spec
    }

    async fn fetch_lease_settings(&self) -> Option<LeaseSettings> {
        self.fetch_pool_spec().await?.lease
    }

    /// Waits briefly for a worker to be cleaned after its job, if the pool keeps caches. Otherwise a script's next job
    /// would get another worker, without the caches. `name` is the resource name of the record that tracks the
    /// cleaning.
    pub(crate) async fn wait_for_cleaning_if_cached(self, name: &str) {
        let wait = async {
            if self.fetch_pool_spec().await.is_some_and(|spec| spec.cache_bytes > 0) {
                // The outcome of cleaning does not affect this job.
                let _ = self.client.wait_return(name, limits::CACHED_WORKER_CLEANING_TIMEOUT).await;
            }
        };
        let _ = timeout(limits::CACHED_WORKER_CLEANING_TIMEOUT, wait).await;
    }

    /// Sleeps for the grace period that a job gets to exit after a signal.
    pub(crate) async fn sleep_for_grace_period(self) {
        let began = Instant::now();
        let (lease, ()) = tokio::join!(self.fetch_lease_settings(), sleep(limits::MIN_GRACE_PERIOD));
        let grace = duration_from_proto(lease.and_then(|lease| lease.stop_grace));
        if grace > limits::MIN_GRACE_PERIOD {
            let grace = humantime::format_duration(grace);
            print_note(format_args!(
                "remuda: the pool's lease.stop_grace gives the job {grace} to end; a second signal stops waiting"
            ));
        }
        sleep_until(began + grace).await;
    }

    /// Runs `job`, warning shortly before `lease.max` is reached and explaining the failure if that limit ends the job.
    pub(crate) async fn run_with_expiry_warning<T>(
        &self,
        job: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let result = tokio::select! {
            result = job => result,
            never = self.warn_before_expiry() => match never {},
        };
        self.explain_expiry(result).await
    }

    /// Adds an explanation to the error in `result` if the lease ended because it reached the pool's maximum duration
    /// (`lease.max`). This includes errors from giving the worker back, which may be the first call to notice.
    pub(crate) async fn explain_expiry<T>(&self, result: Result<T, Failure>) -> Result<T, Failure> {
        let explained = async |error: Error| {
            let message = self.append_expiry_note(error.message().to_owned()).await;
            Error::local(error.reason(), error.code(), error.outcome(), message)
        };
        match result {
            Err(Failure::JobLost { message, reason }) => {
                Err(Failure::JobLost { message: self.append_expiry_note(message).await, reason })
            }
            // The agent may report the end of the lease before a renewal does.
            Err(Failure::Call(error)) if error.is(reasons::LEASE_ENDED.name) || error.is(reasons::STALE_LEASE.name) => {
                Err(explained(error).await.into())
            }
            Err(Failure::Return(WorkerReturnError::Stale(error))) => {
                Err(WorkerReturnError::Stale(explained(error).await).into())
            }
            result => result,
        }
    }

    /// Prints a warning shortly before the lease reaches `lease.max`. Never returns.
    async fn warn_before_expiry(&self) -> Infallible {
        sleep(limits::LEASE_LIMIT_FETCH_DELAY).await;
        if let Some(max) = self.max_lease_duration().await {
            let notice = (max / 10).min(limits::EXPIRY_WARNING_LEAD_TIME);
            sleep_until(self.began + max.saturating_sub(notice)).await;
            let left = humantime::format_duration(truncate_to_seconds(notice));
            let max = humantime::format_duration(max);
            let note = format!("remuda: the job will be ended in {left}: {} has lease.max = {max}", self.pool);
            print_note_in_background(note).await;
        }
        std::future::pending().await
    }

    /// Appends a note about `lease.max` to the message `why` if the lease has lasted that long, and says how to get the
    /// job's results.
    async fn append_expiry_note(&self, mut why: String) -> String {
        let max = self.max_lease_duration().await;
        if let Some(max) = max.filter(|max| self.began.elapsed() + limits::CLOCK_SKEW_TOLERANCE >= *max) {
            let (pool, max) = (&self.pool, humantime::format_duration(max));
            why += &format!(
                ". A lease of {pool} lasts {max} at most, however often it is renewed: see the pool's lease.max"
            );
        }
        if let Some(key) = &self.unfetched_job {
            why += &format!(". The job's files were not fetched: try `remuda fetch {}`", key.job);
        }
        why
    }

    async fn max_lease_duration(&self) -> Option<Duration> {
        self.fetch_lease_settings().await.map(|lease| duration_from_proto(lease.max)).filter(|max| !max.is_zero())
    }
}

fn duration_from_proto(value: Option<prost_types::Duration>) -> Duration {
    value.and_then(|value| value.try_into().ok()).unwrap_or_default()
}

/// Truncates a duration to whole seconds for display, unless it is shorter than a second.
fn truncate_to_seconds(time: Duration) -> Duration {
    if time < Duration::from_secs(1) { time } else { Duration::from_secs(time.as_secs()) }
}

/// Fetches the record of a lease's job. Returns `None` if the cluster does not provide it in time.
pub(crate) async fn fetch_job(client: &Client, key: &LeaseKey) -> Option<Job> {
    let request = GetJobRequest { worker: key.worker.to_string(), epoch: key.epoch, read: None };
    timeout(limits::REQUEST_TIMEOUT, client.request(request)).await.ok()?.ok()?.job
}

/// Returns the failure to report if the cluster says that someone stopped the job.
pub(crate) async fn failure_if_job_stopped(client: &Client, key: &LeaseKey) -> Option<Failure> {
    let job = fetch_job(client, key).await?;
    let message = remuda_daemon::escape::line(&crate::commands::jobs::describe_job_ending(&job)).into_owned();
    (job.state() == State::Stopped).then(|| Failure::JobLost { message, reason: reasons::LEASE_ENDED.name.to_owned() })
}
