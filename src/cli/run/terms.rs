//! What a pool grants its jobs, as far as their callers must know: how long a lease lasts at most, how long a job may take to end,
//! and whether caches are kept.
//!
//! Invariants
//! * The cluster is asked only where that matters: a job of a second without a project costs it no call.
//!
//! Never here: ending a job or a lease.

use std::convert::Infallible;
use std::time::Duration;

use remuda_client::{Client, Error, LeaseKey, WorkerId, WorkerReturnError};
use remuda_wire::reasons;
use remuda_wire::v1::{GetJobRequest, GetPoolRequest, LeaseSettings, PoolSpec, job::State};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::failure::Failure;
use crate::streams::note;

mod limits {
    use std::time::Duration;

    /// After a signal a job has this long to end by itself, or as long as its pool lets it take when a worker is cleaned.
    pub(super) const AFTER_SIGNAL: Duration = Duration::from_secs(5);
    /// A job that is over by then learns of no end.
    pub(super) const SHORT: Duration = Duration::from_secs(2);
    /// Somebody is told of the end so long before it, or for short leases in their last tenth.
    pub(super) const NOTICE: Duration = Duration::from_secs(15 * 60);
    /// How much earlier a lease can end by the cluster's clock than by ours.
    pub(super) const CLOCKS: Duration = Duration::from_secs(2);
    /// For a worker with caches to be clean again. Without hooks that takes a tenth of it.
    pub(super) const CACHES: Duration = Duration::from_secs(1);
    /// For one answer of the cluster.
    pub(super) const ASK: Duration = Duration::from_secs(5);
}

/// The terms of a lease that has just begun.
#[derive(Debug)]
pub(super) struct Terms {
    client: Client,
    pool: String,
    began: Instant,
}

impl Terms {
    pub(super) fn of(client: &Client, worker: &WorkerId) -> Self {
        Self { client: client.clone(), pool: worker.pool().to_owned(), began: Instant::now() }
    }

    /// None where the cluster does not say: it is away, or the caller may not ask.
    async fn spec(&self) -> Option<PoolSpec> {
        let request = GetPoolRequest { name: self.pool.clone(), read: None };
        timeout(limits::ASK, self.client.ask(request)).await.ok()?.ok()?.pool?.spec
    }

    async fn ask(&self) -> Option<LeaseSettings> {
        self.spec().await?.lease
    }

    /// Waits a moment for the end of this return, where the pool keeps caches. Else the next line of a script would find the worker
    /// with its caches in cleaning, and get a cold one.
    pub(super) async fn let_caches_return(self, name: &str) {
        let wait = async {
            if self.spec().await.is_some_and(|spec| spec.cache_bytes > 0) {
                // How it ends is not this job's matter.
                let _ = self.client.wait_return(name, limits::CACHES).await;
            }
        };
        let _ = timeout(limits::CACHES, wait).await;
    }

    /// Waits for as long as a job may take to end, from now on.
    pub(super) async fn grace(self) {
        let began = Instant::now();
        let (lease, ()) = tokio::join!(self.ask(), sleep(limits::AFTER_SIGNAL));
        let grace = duration(lease.and_then(|lease| lease.stop_grace));
        if grace > limits::AFTER_SIGNAL {
            let grace = humantime::format_duration(grace);
            note(format_args!(
                "remuda: the pool's lease.stop_grace gives the job {grace} to end; a second signal ends it now"
            ));
        }
        sleep_until(began + grace).await;
    }

    /// Lets a job run under these terms: says in time when it will be ended, and afterwards that this was why.
    pub(super) async fn bind<T>(&self, job: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
        let ended = tokio::select! {
            ended = job => ended,
            never = self.warn_of_end() => match never {},
        };
        self.explain(ended).await
    }

    /// Adds to a failure that these terms have ended the lease, where they have. A return may be the first to learn of that.
    pub(super) async fn explain<T>(&self, ended: Result<T, Failure>) -> Result<T, Failure> {
        let explained = async |error: Error| {
            let message = self.explain_end(error.message().to_owned()).await;
            Error::own(error.reason(), error.code(), error.outcome(), message)
        };
        match ended {
            Err(Failure::JobLost { message, reason }) => {
                Err(Failure::JobLost { message: self.explain_end(message).await, reason })
            }
            // The agent may tell of the end before a renewal does.
            Err(Failure::Call(error)) if error.is(reasons::LEASE_ENDED.name) || error.is(reasons::STALE_LEASE.name) => {
                Err(explained(error).await.into())
            }
            Err(Failure::Return(WorkerReturnError::Stale(error))) => {
                Err(WorkerReturnError::Stale(explained(error).await).into())
            }
            ended => ended,
        }
    }

    /// Says in time when the lease will end, however often it is renewed.
    async fn warn_of_end(&self) -> Infallible {
        sleep(limits::SHORT).await;
        if let Some(max) = self.max().await {
            let notice = (max / 10).min(limits::NOTICE);
            sleep_until(self.began + max.saturating_sub(notice)).await;
            let (left, max) = (humantime::format_duration(whole(notice)), humantime::format_duration(max));
            note(format_args!("remuda: the job will be ended in {left}: {} has lease.max = {max}", self.pool));
        }
        std::future::pending().await
    }

    /// What ended a lease, with the reason that the cluster gave: perhaps it had lasted for as long as one can.
    async fn explain_end(&self, why: String) -> String {
        match self.max().await {
            Some(max) if self.began.elapsed() + limits::CLOCKS >= max => {
                let max = humantime::format_duration(max);
                format!(
                    "{why}. A lease of {} lasts {max} at most, however often it is renewed: see lease.max of the pool",
                    self.pool
                )
            }
            _ => why,
        }
    }

    async fn max(&self) -> Option<Duration> {
        self.ask().await.map(|lease| duration(lease.max)).filter(|max| !max.is_zero())
    }
}

fn duration(said: Option<prost_types::Duration>) -> Duration {
    said.and_then(|said| said.try_into().ok()).unwrap_or_default()
}

/// Seconds are enough for people, unless there are none.
fn whole(time: Duration) -> Duration {
    if time < Duration::from_secs(1) { time } else { Duration::from_secs(time.as_secs()) }
}

/// Why a job has lost its lease, if somebody has stopped it and the cluster says so.
pub(super) async fn stopped(client: &Client, key: &LeaseKey) -> Option<Failure> {
    let request = GetJobRequest { worker: key.worker.to_string(), epoch: key.epoch, read: None };
    let job = timeout(limits::ASK, client.ask(request)).await.ok()?.ok()?.job?;
    let message = remuda_daemon::escape::line(&crate::jobs::describe_ending(&job)).into_owned();
    (job.state() == State::Stopped).then(|| Failure::JobLost { message, reason: reasons::LEASE_ENDED.name.to_owned() })
}
