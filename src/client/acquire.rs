//! Acquires workers, either immediately or by waiting in the pool's queue.
//!
//! A waiting acquire survives replica failures because it keeps one request id. The library resends the request to any
//! replica that responds, and that replica finds the waiter or the grant by the id. A lease that was granted to a
//! waiter must be claimed with a renewal, which this module does before it returns the lease. Later renewals are
//! handled in `lease/`.
//!
//! ```text
//!   send ──lease──> claim (renew) ──> Lease
//!    ├─ no response ─────> the same id at another replica
//!    ├─ WAITER_DROPPED ──> a new id
//!    └─ QUEUE_FULL ──────> a new id after a delay
//! ```
//!
//! When the wait runs out or the future is dropped, the library sends `CancelAcquire` so that no unused lease is left
//! behind.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use remuda_wire::reasons;
use remuda_wire::v1;
use remuda_wire::waiting::WHY_FACT;
use tonic::Code;

use crate::client::Client;
use crate::clock::deadline_after;
use crate::error::{Error, Outcome, reason};
use crate::lease::{Lease, LeaseKey, Secret, duration_to_proto};
use crate::name::{JobId, WorkerId};
use crate::requests::{self, RequestTicket};
use crate::retry::{CallOptions, LIMITS_LOG_TARGET};
use crate::returning::JobReport;

/// Timeouts and retry limits for acquires.
mod limits {
    use std::time::Duration;

    /// The minimum timeout for an acquire request that waits in the pool's queue, however short its wait. It covers a
    /// round trip and one leader election.
    pub(super) const MIN_WAITING_ACQUIRE_TIMEOUT: Duration = Duration::from_secs(5);
    /// The timeout for cancelling an abandoned acquire.
    pub(super) const CANCEL_TIMEOUT: Duration = Duration::from_secs(10);
    /// The delay before retrying when the queue is full, unless the cluster suggests a different delay.
    pub(super) const QUEUE_FULL_RETRY_DELAY: Duration = Duration::from_millis(500);
    /// The maximum number of times that a non-waiting acquire is sent, each time with a new request id, if the cluster
    /// rejects it as mistimed (`REQUEST_TOO_OLD` or `WINDOW_TOO_LONG`).
    pub(super) const MAX_EXPIRED_REQUEST_ATTEMPTS: u32 = 2;
}

/// The parameters of a request to lease a worker. Pass it to [`Client::acquire`].
#[derive(Debug, Clone)]
pub struct Acquire {
    /// The resource name of the pool to lease from, `pools/{pool}`. To lease one specific worker, give its name
    /// instead: `pools/{pool}/workers/{worker}`.
    pub pool: String,
    /// The id of the job that will hold the worker. The caller chooses this id.
    pub job: JobId,
    /// The key-value labels of the job. The label named by the pool's `faults.job_key` setting groups related jobs.
    pub job_labels: HashMap<String, String>,
    /// The labels that the worker must have, in Kubernetes selector syntax. An empty selector matches any worker.
    pub selector: String,
    /// How long the lease lasts without a renewal, from 1 second to 24 hours. Defaults to the pool's `lease.ttl`
    /// setting.
    pub ttl: Option<Duration>,
    /// How long to wait for a free worker, up to 24 hours. If this is zero, the acquire fails immediately when no
    /// worker is free.
    pub wait: Duration,
    /// The request's priority in the pool's queue. Higher values are served first, and the pool's `priority_max`
    /// setting caps the value.
    pub priority: u32,
}

impl Acquire {
    /// Creates a request that leases any free worker in `pool` to `job`, and fails immediately if none is free.
    pub fn new(pool: impl Into<String>, job: JobId) -> Self {
        Self {
            pool: pool.into(),
            job,
            job_labels: HashMap::new(),
            selector: String::new(),
            ttl: None,
            wait: Duration::ZERO,
            priority: 0,
        }
    }

    /// Sets how long to wait for a free worker.
    #[must_use]
    pub fn wait(mut self, wait: Duration) -> Self {
        self.wait = wait;
        self
    }

    /// Restricts the request to workers whose labels match `selector`, such as `os=linux,!gpu`.
    #[must_use]
    pub fn selector(mut self, selector: impl Into<String>) -> Self {
        self.selector = selector.into();
        self
    }

    /// Adds a key-value label to the job. The label named by the pool's `faults.job_key` setting groups related jobs,
    /// such as the runs of one CI workflow.
    #[must_use]
    pub fn label(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.job_labels.insert(key.into(), value.into());
        self
    }

    /// Builds the protobuf `AcquireWorkerRequest`. The caller still has to fill in the holder's name, the hash of the
    /// lease secret and the request id.
    fn to_proto_request(&self, wait: Duration, count: u32) -> Result<v1::AcquireWorkerRequest, Error> {
        let wait = (!wait.is_zero()).then(|| duration_to_proto("wait", wait)).transpose()?;
        Ok(v1::AcquireWorkerRequest {
            pool: self.pool.clone(),
            job_id: self.job.to_string(),
            job_labels: self.job_labels.clone(),
            selector: self.selector.clone(),
            ttl: self.ttl.map(|ttl| duration_to_proto("ttl", ttl)).transpose()?,
            wait,
            priority: self.priority,
            count: if count > 1 { count } else { 0 },
            ..Default::default()
        })
    }
}

/// The next step after an acquire request that did not produce a lease.
enum AfterFailedAcquire {
    /// Send a request with a new id after this delay.
    RetryAfter(Duration),
    /// Send a request with a new id after a delay, and report this refusal if the queue stays full.
    QueueFull(Error),
    /// Fail the acquire with this error.
    Failed(Error),
}

impl Client {
    /// Leases a worker. The client renews the lease in the background until the worker is returned or the lease is
    /// lost.
    ///
    /// Dropping the future cancels the request, even if the cluster has just granted it.
    ///
    /// # Errors
    /// Returns `NO_AVAILABLE_WORKER` if no worker became free in time, usually with an explanation in the
    /// [fact](Error::fact) `why`, and `QUEUE_FULL` if the request could not enter the pool's queue in that time. Also
    /// fails if the cluster refuses the request, or with a reason such as `UNREACHABLE` if no replica responds.
    pub async fn acquire(&self, acquire: &Acquire) -> Result<Lease, Error> {
        let (lease, _) = self.acquire_one(acquire).await?;
        self.renew_in_background();
        Ok(lease)
    }

    /// Leases `count` workers to one job atomically: the caller gets all of them or none. `count` can be at most 64.
    /// Each lease is renewed and returned independently.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::acquire`], and `UPGRADE_UNFINISHED` until every replica runs a release that
    /// supports this call.
    pub async fn acquire_all(&self, acquire: &Acquire, count: u32) -> Result<Vec<Lease>, Error> {
        if count == 0 {
            // The server would treat a count of zero as one.
            return Ok(Vec::new());
        }
        let granted = self.acquire_without_renewal(acquire, count).await?;
        self.renew_in_background();
        Ok(granted.into_iter().map(|(lease, _)| lease).collect())
    }

    /// Acquires one lease without starting background renewal. Returns the lease handle and the cluster's description
    /// of the lease.
    pub(crate) async fn acquire_one(&self, acquire: &Acquire) -> Result<(Lease, v1::Lease), Error> {
        let granted = self.acquire_without_renewal(acquire, 1).await?;
        granted.into_iter().next().ok_or_else(|| Error::incomplete_response("lease"))
    }

    /// Acquires `count` leases without starting background renewal. Returns each lease handle with the cluster's
    /// description of it.
    pub(crate) async fn acquire_without_renewal(
        &self,
        acquire: &Acquire,
        count: u32,
    ) -> Result<Vec<(Lease, v1::Lease)>, Error> {
        // Validate the full wait here, because each request below carries only the remaining time.
        duration_to_proto("wait", acquire.wait)?;
        let wait_deadline = deadline_after(acquire.wait);
        let mut attempts = 0;
        let mut has_warned = false;

        loop {
            attempts += 1;
            let remaining = wait_deadline.saturating_duration_since(Instant::now());
            match self.acquire_with_one_request_id(acquire, count, remaining).await {
                Ok(granted) => return Ok(granted),
                Err(AfterFailedAcquire::Failed(error))
                    if error.needs_new_request() && attempts < limits::MAX_EXPIRED_REQUEST_ATTEMPTS => {}
                Err(AfterFailedAcquire::Failed(error)) => return Err(error),
                Err(AfterFailedAcquire::QueueFull(error)) => {
                    if !std::mem::replace(&mut has_warned, true) {
                        tracing::warn!(target: LIMITS_LOG_TARGET, "{}; trying again", error.message());
                    }

                    let pause = error.retry_after().unwrap_or(limits::QUEUE_FULL_RETRY_DELAY);
                    tokio::time::sleep_until(deadline_after(pause).min(wait_deadline).into()).await;
                    if Instant::now() >= wait_deadline {
                        // A free worker needs no place in the queue.
                        return match self.acquire_with_one_request_id(acquire, count, Duration::ZERO).await {
                            Err(AfterFailedAcquire::Failed(last)) if !last.is(reason::NO_AVAILABLE_WORKER) => Err(last),
                            result => result.map_err(|_| error),
                        };
                    }
                }
                Err(AfterFailedAcquire::RetryAfter(pause)) => {
                    let remaining = wait_deadline.saturating_duration_since(Instant::now());
                    if remaining.is_zero() {
                        return Err(no_worker_error(acquire));
                    }
                    tokio::time::sleep(pause.min(remaining)).await;
                }
            }
        }
    }

    /// Leases a worker without renewing the lease in the background. The caller must renew it with [`Client::renew`].
    ///
    /// Returns the key of the lease and the cluster's description of it. The method does not await anything after the
    /// grant, so cancelling the future cannot lose the lease.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::acquire`].
    pub async fn acquire_unheld(&self, acquire: &Acquire) -> Result<(LeaseKey, v1::Lease), Error> {
        let (lease, granted) = self.acquire_one(acquire).await?;
        let key = lease.key().clone();
        self.stop_renewing(&lease);
        Ok((key, granted))
    }

    /// Returns the current lease of a worker.
    ///
    /// # Errors
    /// Returns `LEASE_NOT_FOUND` if the worker is not leased. Also fails if no replica responds.
    pub async fn lease(&self, worker: &WorkerId) -> Result<v1::Lease, Error> {
        let request = v1::GetLeaseRequest { worker: worker.to_string(), read: None };
        self.request(request).await?.lease.ok_or_else(|| Error::incomplete_response("lease"))
    }

    /// Sends an acquire under a single request id, and retries it until it is granted, refused or abandoned.
    async fn acquire_with_one_request_id(
        &self,
        acquire: &Acquire,
        count: u32,
        wait: Duration,
    ) -> Result<Vec<(Lease, v1::Lease)>, AfterFailedAcquire> {
        let mut request = acquire.to_proto_request(wait, count).map_err(AfterFailedAcquire::Failed)?;
        request.holder = self.holder.to_string();

        let window = requests::limits::REQUEST_LIFETIME;
        let ticket = if wait.is_zero() {
            self.allocate_request_ticket(window).await
        } else {
            self.allocate_unsequenced_ticket(window).await
        };
        let ticket = ticket.map_err(AfterFailedAcquire::Failed)?;

        let secret = Secret::random_for_cluster(&self.inner.endpoints.cluster_id());
        request.secret_sha256 = secret.sha256();
        let mut cancel = CancelAcquireOnDrop { client: self.clone(), ticket: Some(ticket), leases: Vec::new() };
        let ticket = cancel.ticket.as_ref().expect("the ticket is only removed once the acquire has ended");

        let call_options = if wait.is_zero() {
            CallOptions::default()
        } else {
            CallOptions::waiting(wait.max(limits::MIN_WAITING_ACQUIRE_TIMEOUT))
        };
        let answered = match self.write_with_ticket(ticket, call_options, &request).await {
            Ok(answered) => answered.answer,
            Err(error) => return Err(self.handle_failed_acquire(&mut cancel, acquire, error, wait).await),
        };

        let granted = if answered.leases.is_empty() { answered.lease.into_iter().collect() } else { answered.leases };
        let keys = granted.iter().map(|lease| lease_key(acquire, secret.clone(), lease)).collect::<Result<Vec<_>, _>>();
        cancel.leases =
            keys.map_err(AfterFailedAcquire::Failed)?.into_iter().map(|key| self.inner.leases.add(key)).collect();
        check_granted_count(&granted, count).map_err(AfterFailedAcquire::Failed)?;

        // Until its upgrade is finished, a cluster does not claim the leases that it grants from the queue.
        if granted.iter().any(|lease| lease.unclaimed) {
            self.renew_leases_now(&cancel.leases).await.map_err(AfterFailedAcquire::Failed)?;
        }

        cancel.ticket = None;
        let leases = std::mem::take(&mut cancel.leases);
        let Some(ended) = leases.iter().find_map(|lease| lease.status().ended) else {
            let described = |(lease, granted): (Lease, v1::Lease)| (lease.with_metadata_from(&granted), granted);
            return Ok(leases.into_iter().zip(granted).map(described).collect());
        };

        // One lease has already ended, and the acquire is all-or-nothing, so return the others. If this future is
        // dropped in the meantime, they expire instead.
        let others: Vec<_> = leases.iter().filter(|lease| lease.status().ended.is_none()).collect();
        others.iter().for_each(|lease| self.stop_renewing(lease));
        for lease in others {
            let _ = self.begin_return(lease.key(), JobReport::NotStarted).await;
        }

        // The claim arrived too late and the cluster took the worker back. A waiting acquire continues to wait.
        Err(if wait.is_zero() {
            AfterFailedAcquire::Failed(Error::local(
                &ended.reason,
                Code::FailedPrecondition,
                Outcome::Absent,
                ended.detail,
            ))
        } else {
            AfterFailedAcquire::RetryAfter(Duration::ZERO)
        })
    }

    /// Decides what to do after an acquire request has failed. If the request may still take effect, cancels it first.
    async fn handle_failed_acquire(
        &self,
        cancel: &mut CancelAcquireOnDrop,
        acquire: &Acquire,
        error: Error,
        wait: Duration,
    ) -> AfterFailedAcquire {
        if error.outcome() == Outcome::Absent {
            cancel.ticket = None;
            return match reasons::find(error.reason()) {
                Some(reasons::WAITER_DROPPED) => AfterFailedAcquire::RetryAfter(Duration::ZERO),
                Some(reasons::WAITER_EXPIRED) => {
                    AfterFailedAcquire::Failed(no_worker_error(acquire).with_fact_of(&error, WHY_FACT))
                }
                // The cluster executed none of the attempts, so it is safe to start over.
                Some(reasons::REQUEST_TOO_OLD) if !wait.is_zero() => AfterFailedAcquire::RetryAfter(Duration::ZERO),
                Some(reasons::QUEUE_FULL) if !wait.is_zero() => AfterFailedAcquire::QueueFull(error),
                _ => AfterFailedAcquire::Failed(error),
            };
        }

        let Some(ticket) = &cancel.ticket else { return AfterFailedAcquire::Failed(error) };
        let prior_state = match self.cancel_acquire(ticket).await {
            Ok(prior_state) => prior_state,
            Err(_) => return AfterFailedAcquire::Failed(error),
        };
        cancel.ticket = None;

        if prior_state == "HELD" {
            // The lease was granted immediately, but the response was lost. Nothing renews the lease, so it will
            // expire.
            return AfterFailedAcquire::Failed(error);
        }
        match error.code() {
            Code::DeadlineExceeded | Code::Cancelled if !wait.is_zero() => {
                AfterFailedAcquire::Failed(no_worker_error(acquire))
            }
            _ if timed_out_in_queue(&error, &prior_state) => AfterFailedAcquire::Failed(no_worker_error(acquire)),
            // The request expired during an outage, but there is still time to wait. It has been cancelled, so send a
            // new one.
            _ if !wait.is_zero() && error.is(reasons::REQUEST_TOO_OLD.name) => {
                AfterFailedAcquire::RetryAfter(Duration::ZERO)
            }
            _ => AfterFailedAcquire::Failed(error.with_outcome(Outcome::Absent)),
        }
    }

    /// Cancels an acquire request so that it can no longer take effect. A lease that the request has obtained continues
    /// only if the client has already renewed it. Returns the request's state before the cancellation, such as
    /// `WAITER`.
    async fn cancel_acquire(&self, acquire: &RequestTicket) -> Result<String, Error> {
        let request = v1::CancelAcquireRequest {
            acquire_request_id: acquire.request_id(),
            acquire_not_after_ms: acquire.not_after_ms(),
            request: None,
        };
        Ok(self.write_with(CallOptions::within(limits::CANCEL_TIMEOUT), request).await?.answer.met)
    }
}

fn lease_key(acquire: &Acquire, secret: Secret, granted: &v1::Lease) -> Result<LeaseKey, Error> {
    Ok(LeaseKey {
        worker: granted.worker.parse()?,
        job: acquire.job.clone(),
        epoch: granted.epoch,
        secret,
        granted_revision: granted.granted_revision,
        execution_endpoint: granted.execution_endpoint.clone(),
    })
}

/// Fails if the cluster granted fewer leases than requested. Dropping the [`CancelAcquireOnDrop`] guard then gives them
/// back.
fn check_granted_count(granted: &[v1::Lease], count: u32) -> Result<(), Error> {
    if granted.len() < count.max(1) as usize { Err(Error::incomplete_response("lease")) } else { Ok(()) }
}

/// Returns `true` if an acquire request waited in the pool's queue until its time ran out. `prior_state` is the
/// request's state when the client cancelled it. It is needed because `error` alone does not show a timeout if the
/// replica died just before the deadline.
fn timed_out_in_queue(error: &Error, prior_state: &str) -> bool {
    prior_state == "WAITER" && error.is_transient()
}

fn no_worker_error(acquire: &Acquire) -> Error {
    let message = if acquire.wait.is_zero() {
        format!("no worker of {} is free", acquire.pool)
    } else {
        format!("no worker of {} became free within {:?}", acquire.pool, acquire.wait)
    };
    Error::local(reason::NO_AVAILABLE_WORKER, Code::ResourceExhausted, Outcome::Absent, message)
}

/// A guard that cancels an acquire if its future is dropped, or fails, before the acquire completes.
struct CancelAcquireOnDrop {
    client: Client,
    ticket: Option<RequestTicket>,
    /// The leases granted so far. The caller has not received them, so they must not be renewed in the background.
    leases: Vec<Lease>,
}

impl Drop for CancelAcquireOnDrop {
    fn drop(&mut self) {
        let Some(ticket) = self.ticket.take() else { return };
        let client = self.client.clone();
        for lease in &self.leases {
            // Cancelling does not end a lease that a renewal has already claimed. Stop renewing such a lease so that it
            // expires.
            client.stop_renewing(lease);
        }
        // Nothing can be sent without a runtime. In that case the cluster drops the waiter after 10 seconds.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(self.client.inner.cancellations.track_future(async move {
                if let Err(error) = client.cancel_acquire(&ticket).await {
                    tracing::warn!(
                        request = ticket.request_id(),
                        %error,
                        "could not cancel an abandoned acquire; it may still be granted, in which case the lease will \
                         expire"
                    );
                }
            }));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiter_that_times_out_does_not_report_an_election() {
        let error = |code, reason| Error::local(reason, code, Outcome::Unknown, "");
        let election = error(Code::Unavailable, "NOT_ACCEPTED");
        assert!(timed_out_in_queue(&election, "WAITER"));
        assert!(!timed_out_in_queue(&election, "ABSENT"), "without a leader, the request was never queued");
        assert!(
            !timed_out_in_queue(&error(Code::Unauthenticated, "TOKEN_EXPIRED"), "WAITER"),
            "an expired token is not a queue timeout"
        );
    }
}
