//! Taking a worker: at once, or by waiting in the pool's queue through whatever happens to replicas meanwhile.
//!
//! A waiting acquire is one request under one id. The library sends it again, to any replica that answers, and the replica
//! finds the waiter or the grant by that id. A grant made to a waiter must be claimed by a renewal, which is done here
//! before the lease is returned.
//!
//! ```text
//!   send ──lease──> claim (renew) ──> Lease
//!    ├─ no answer ───────> the same id elsewhere        ┐ while there is time left; then, and when the
//!    ├─ WAITER_DROPPED ──> a new id                     ├ future is dropped: CancelAcquire, so that no
//!    └─ QUEUE_FULL ──────> a new id after a pause       ┘ unused lease is left
//! ```
//!
//! Never here: keeping the lease, see `lease/`.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use remuda_wire::v1;
use tonic::Code;

use crate::client::Client;
use crate::clock::deadline;
use crate::error::{Error, Outcome, reason};
use crate::lease::{Lease, LeaseKey, Secret, to_proto};
use crate::name::{JobId, WorkerId};
use crate::requests::{self, Ticket};
use crate::retry::{Patience, is_transient};

/// Bounds of acquiring.
mod limits {
    use std::time::Duration;

    /// Added to the wait for the call's deadline: the way there and back, and one election.
    pub(super) const BEYOND_WAIT: Duration = Duration::from_secs(5);
    /// For the cancel that follows an acquire which was given up.
    pub(super) const CANCEL: Duration = Duration::from_secs(10);
    /// Between two tries at a full queue, unless the cluster asks for another pause.
    pub(super) const QUEUE_FULL: Duration = Duration::from_millis(500);
    /// How often an acquire that does not wait is made, where the cluster finds it too old.
    pub(super) const ANEW: u32 = 2;
}

/// A request for a worker.
#[derive(Debug, Clone)]
pub struct Acquire {
    /// Resource name of the pool, `pools/{pool}`; or that of a worker, `pools/{pool}/workers/{worker}`, for this very one.
    pub pool: String,
    /// The job that will hold the worker; an id of your choice.
    pub job: JobId,
    /// Labels of the job; the pool's `faults.job_key` names the one that groups jobs.
    pub job_labels: HashMap<String, String>,
    /// Labels that the worker must have, in Kubernetes selector syntax; empty accepts any worker.
    pub selector: String,
    /// How long the lease lasts without renewal, 1 s to 24 h; by default the pool's `lease.ttl`.
    pub ttl: Option<Duration>,
    /// How long to wait for a free worker, at most 24 h; zero fails at once if none is free.
    pub wait: Duration,
    /// Priority in the queue, higher first; capped at the pool's `priority_max`.
    pub priority: u32,
}

impl Acquire {
    /// Requests any free worker of `pool` for `job`, without waiting.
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

    /// Accepts only workers with these labels, such as `os=linux,!gpu`.
    #[must_use]
    pub fn selector(mut self, selector: impl Into<String>) -> Self {
        self.selector = selector.into();
        self
    }

    /// Adds a label of the job. The value of the label that the pool's `faults.job_key` names is the job key.
    #[must_use]
    pub fn label(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.job_labels.insert(key.into(), value.into());
        self
    }

    /// All of it but who asks.
    fn request(&self, wait: Duration, count: u32) -> Result<v1::AcquireWorkerRequest, Error> {
        let wait = (!wait.is_zero()).then(|| to_proto("wait", wait)).transpose()?;
        Ok(v1::AcquireWorkerRequest {
            pool: self.pool.clone(),
            job_id: self.job.to_string(),
            job_labels: self.job_labels.clone(),
            selector: self.selector.clone(),
            ttl: self.ttl.map(|ttl| to_proto("ttl", ttl)).transpose()?,
            wait,
            priority: self.priority,
            count: if count > 1 { count } else { 0 },
            ..Default::default()
        })
    }
}

/// What follows a request that brought no lease.
enum Next {
    /// A request with a new id, after this long.
    Again(Duration),
    /// The acquire fails.
    Failed(Error),
}

impl Client {
    /// Leases a worker. The lease is renewed in the background until the worker is returned or the lease is lost.
    ///
    /// Dropping the future cancels the request, including a grant that was on its way.
    ///
    /// # Errors
    /// `NO_AVAILABLE_WORKER` if no worker became free in time; otherwise the refusal of the cluster, or `UNREACHABLE` and
    /// the like if no replica answered.
    pub async fn acquire(&self, acquire: &Acquire) -> Result<Lease, Error> {
        let (lease, _) = self.acquire_one(acquire).await?;
        self.renew_in_background();
        Ok(lease)
    }

    /// Leases several workers to one job, at most 64: all at once, or none. Each lease is renewed and returned by itself.
    ///
    /// # Errors
    /// As [`Client::acquire`], and `UPGRADE_UNFINISHED` until all replicas have a release that can do it.
    pub async fn acquire_all(&self, acquire: &Acquire, count: u32) -> Result<Vec<Lease>, Error> {
        if count == 0 {
            // In a request it stands for one.
            return Ok(Vec::new());
        }
        let granted = self.acquire_granted(acquire, count).await?;
        self.renew_in_background();
        Ok(granted.into_iter().map(|(lease, _)| lease).collect())
    }

    /// One lease, and how the cluster described it. Nobody renews it yet.
    pub(crate) async fn acquire_one(&self, acquire: &Acquire) -> Result<(Lease, v1::Lease), Error> {
        let granted = self.acquire_granted(acquire, 1).await?;
        granted.into_iter().next().ok_or_else(|| Error::bad_answer("lease"))
    }

    /// The leases, and how the cluster described each. Nobody renews them yet.
    pub(crate) async fn acquire_granted(
        &self,
        acquire: &Acquire,
        count: u32,
    ) -> Result<Vec<(Lease, v1::Lease)>, Error> {
        // Checked here, since later only the rest of it is sent.
        to_proto("wait", acquire.wait)?;
        let until = deadline(acquire.wait);
        let mut made = 0;
        loop {
            made += 1;
            let left = until.saturating_duration_since(Instant::now());
            match self.acquire_once(acquire, count, left).await {
                Ok(granted) => return Ok(granted),
                Err(Next::Failed(error)) if error.was_too_old() && made < limits::ANEW => {}
                Err(Next::Failed(error)) => return Err(error),
                Err(Next::Again(pause)) => {
                    let left = until.saturating_duration_since(Instant::now());
                    if left.is_zero() {
                        return Err(no_worker(acquire));
                    }
                    tokio::time::sleep(pause.min(left)).await;
                }
            }
        }
    }

    /// Leases a worker without renewing the lease in the background: the caller renews it with [`Client::renew`]. Also
    /// returns the lease as the cluster described it. Nothing is awaited after the grant, so that cancellation cannot lose it.
    ///
    /// # Errors
    /// As [`Client::acquire`].
    pub async fn acquire_unheld(&self, acquire: &Acquire) -> Result<(LeaseKey, v1::Lease), Error> {
        let (lease, granted) = self.acquire_one(acquire).await?;
        let key = lease.key().clone();
        self.let_go(&lease);
        Ok((key, granted))
    }

    /// Reads the current lease of a worker.
    ///
    /// # Errors
    /// `LEASE_NOT_FOUND` if the worker is not leased, or that no replica answered.
    pub async fn lease(&self, worker: &WorkerId) -> Result<v1::Lease, Error> {
        let request = v1::GetLeaseRequest { worker: worker.to_string(), read: None };
        self.ask(request).await?.lease.ok_or_else(|| Error::bad_answer("lease"))
    }

    /// One request id, from its first send to its end.
    async fn acquire_once(
        &self,
        acquire: &Acquire,
        count: u32,
        wait: Duration,
    ) -> Result<Vec<(Lease, v1::Lease)>, Next> {
        let mut request = acquire.request(wait, count).map_err(Next::Failed)?;
        request.holder = self.holder.to_string();
        let window = requests::limits::WINDOW;
        let ticket = if wait.is_zero() { self.ticket(window).await } else { self.separate_ticket(window).await };
        let ticket = ticket.map_err(Next::Failed)?;
        let secret = Secret::random_of(&self.inner.endpoints.cluster());
        request.secret_sha256 = secret.sha256();
        let mut cancel = CancelOnDrop { client: self.clone(), ticket: Some(ticket), leases: Vec::new() };
        let ticket = cancel.ticket.as_ref().expect("the ticket leaves only when the acquire has ended");
        let patience =
            if wait.is_zero() { Patience::default() } else { Patience::waiting(wait.max(limits::BEYOND_WAIT)) };
        let answered = match self.write_under(ticket, patience, &request).await {
            Ok(answered) => answered.answer,
            Err(error) => return Err(self.gave_up(&mut cancel, acquire, error, wait).await),
        };
        let granted = if answered.leases.is_empty() { answered.lease.into_iter().collect() } else { answered.leases };
        let keys = granted.iter().map(|lease| key_of(acquire, secret.clone(), lease)).collect::<Result<Vec<_>, _>>();
        cancel.leases = keys.map_err(Next::Failed)?.into_iter().map(|key| self.inner.leases.add(key)).collect();
        check_count(&granted, count).map_err(Next::Failed)?;
        if answered.waited || granted.iter().any(|lease| lease.unclaimed) {
            self.renew_held(&cancel.leases).await.map_err(Next::Failed)?;
        }
        cancel.ticket = None;
        let leases = std::mem::take(&mut cancel.leases);
        let Some(ended) = leases.iter().find_map(|lease| lease.standing().ended) else {
            return Ok(leases.into_iter().zip(granted).collect());
        };
        // All or none. Where this future is dropped meanwhile, the others run out.
        let others: Vec<_> = leases.iter().filter(|lease| lease.standing().ended.is_none()).collect();
        others.iter().for_each(|lease| self.let_go(lease));
        for lease in others {
            let _ = self.return_unused(lease.key()).await;
        }
        // The claim came too late: the cluster took the worker back, and the wait goes on.
        Err(if wait.is_zero() {
            Next::Failed(Error::own(&ended.reason, Code::FailedPrecondition, Outcome::Absent, ended.detail))
        } else {
            Next::Again(Duration::ZERO)
        })
    }

    /// What follows an acquire that brought no lease. Where it is not known to have had no effect it is cancelled, so
    /// that it will have none.
    async fn gave_up(&self, cancel: &mut CancelOnDrop, acquire: &Acquire, error: Error, wait: Duration) -> Next {
        if error.outcome() == Outcome::Absent {
            cancel.ticket = None;
            return match error.reason() {
                "WAITER_DROPPED" => Next::Again(Duration::ZERO),
                "WAITER_EXPIRED" => Next::Failed(no_worker(acquire)),
                // No attempt was executed: the request is as good as never made.
                "REQUEST_TOO_OLD" if !wait.is_zero() => Next::Again(Duration::ZERO),
                "QUEUE_FULL" if !wait.is_zero() => Next::Again(error.retry_after().unwrap_or(limits::QUEUE_FULL)),
                _ => Next::Failed(error),
            };
        }
        let Some(ticket) = &cancel.ticket else { return Next::Failed(error) };
        let prior_state = match self.cancel_acquire(ticket).await {
            Ok(prior_state) => prior_state,
            Err(_) => return Next::Failed(error),
        };
        cancel.ticket = None;
        if prior_state == "HELD" {
            // It was granted at once, and the answer was lost. The lease is not renewed and runs out.
            return Next::Failed(error);
        }
        match error.code() {
            Code::DeadlineExceeded | Code::Cancelled if !wait.is_zero() => Next::Failed(no_worker(acquire)),
            _ if waited_in_vain(&error, &prior_state) => Next::Failed(no_worker(acquire)),
            // An outage outlasted the request, not the wait: it can have no effect now, and another takes its place.
            _ if !wait.is_zero() && error.is("REQUEST_TOO_OLD") => Next::Again(Duration::ZERO),
            _ => Next::Failed(error.with_outcome(Outcome::Absent)),
        }
    }

    /// Makes sure that an acquire has no effect from now on, unless its lease is held already. Returns its state before.
    async fn cancel_acquire(&self, acquire: &Ticket) -> Result<String, Error> {
        let request = v1::CancelAcquireRequest {
            acquire_request_id: acquire.request_id(),
            acquire_not_after_ms: acquire.not_after_ms(),
            request: None,
        };
        Ok(self.write_with(Patience::within(limits::CANCEL), request).await?.answer.met)
    }
}

fn key_of(acquire: &Acquire, secret: Secret, granted: &v1::Lease) -> Result<LeaseKey, Error> {
    Ok(LeaseKey {
        worker: granted.worker.parse()?,
        job: acquire.job.clone(),
        epoch: granted.epoch,
        secret,
        granted_revision: granted.granted_revision,
        execution_endpoint: granted.execution_endpoint.clone(),
    })
}

/// Refuses fewer leases than were asked for. Dropping the acquire then gives them back.
fn check_count(granted: &[v1::Lease], count: u32) -> Result<(), Error> {
    if granted.is_empty() {
        return Err(Error::bad_answer("lease"));
    }
    if granted.len() >= count as usize {
        return Ok(());
    }
    let message = "the replicas run an earlier release, which leases one worker at a time";
    Err(Error::own("UPGRADE_UNFINISHED", Code::FailedPrecondition, Outcome::Absent, message))
}

/// Whether an acquire stood in the queue until its time was over. If its replica died just before that, the error speaks of the
/// replica, or of an election; the cancel has found the waiter.
fn waited_in_vain(error: &Error, prior_state: &str) -> bool {
    prior_state == "WAITER" && is_transient(error)
}

fn no_worker(acquire: &Acquire) -> Error {
    let message = if acquire.wait.is_zero() {
        format!("no worker of {} is free", acquire.pool)
    } else {
        format!("no worker of {} became free within {:?}", acquire.pool, acquire.wait)
    };
    Error::own(reason::NO_AVAILABLE_WORKER, Code::ResourceExhausted, Outcome::Absent, message)
}

/// Cancels an acquire that is dropped, or fails, before it has ended.
struct CancelOnDrop {
    client: Client,
    ticket: Option<Ticket>,
    /// The leases, where there are any already. The caller never got them, so they must not be renewed in the background.
    leases: Vec<Lease>,
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        let Some(ticket) = self.ticket.take() else { return };
        let client = self.client.clone();
        for lease in &self.leases {
            // Where a renewal came before the cancel, which ends no lease that is held, it runs out.
            client.let_go(lease);
        }
        // Outside a runtime nothing can be sent any more; the waiter is dropped by the cluster after its 10 s.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move {
                if let Err(error) = client.cancel_acquire(&ticket).await {
                    tracing::warn!(request = ticket.request_id(), %error, "could not cancel an abandoned acquire; it may still be granted, and then runs out");
                }
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_waited_to_the_end_is_not_told_of_an_election() {
        let error = |code, reason| Error::own(reason, code, Outcome::Unknown, "");
        let election = error(Code::Unavailable, "NOT_ACCEPTED");
        assert!(waited_in_vain(&election, "WAITER"));
        assert!(!waited_in_vain(&election, "ABSENT"), "it never waited: there was no leader");
        assert!(!waited_in_vain(&error(Code::Unauthenticated, "TOKEN_EXPIRED"), "WAITER"), "it may not wait any more");
    }
}
