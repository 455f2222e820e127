//! Handles one acquire call: validates it, waits if it was queued, and builds the response.
//!
//! ```text
//!   validate ──command──> the registry ──> [queued: wait] ──> response
//! ```
//!
//! The caller proposes the command, either alone or in a batch.

use std::sync::Arc;
use std::time::{Duration, Instant};

use prost::Message as _;
use remuda_registry::lease::Renewal;
use remuda_registry::limits::{ENTERED_JOBS_LEVEL, HOLDERS_LEVEL};
use remuda_registry::outcome::Grant;
use remuda_registry::refusal::Refusal;
use remuda_registry::selector::{Labels, Selector};
use remuda_registry::{
    Command, Identity, LogTime, Millis, Outcome, PoolId, Request as Proposal, RequestId, RequestMark, Revision, State,
};
use remuda_wire::convert::lease::{NO_SECRET, acquire_from_proto, granted_lease_to_proto, with_worker_and_agent};
use remuda_wire::convert::pool::worker_counts_to_proto;
use remuda_wire::convert::request::{build_registry_request, format_request_id};
use remuda_wire::waiting::{WHY_FACT, explain_wait};
use remuda_wire::{reasons, v1};

use crate::access::{self, About, Share};
use crate::failure::Failure;
use crate::hub::Key;
use crate::replica::{Replica, WriteResult};
use crate::tasks::renewals;
use crate::tasks::waiting_calls::ACCOUNT_CHECK_INTERVAL;

/// A validated acquire call.
pub(super) struct AcquireCall {
    pool: PoolId,
    wanted: WantedWorkers,
    labels: Labels,
    holder: Arc<str>,
    started_at: Instant,
    waited: bool,
    /// A copy of the proposal, marked as a retry. It is set if the call may wait, because the final outcome may have to
    /// be fetched by proposing again.
    retry: Option<Box<Proposal>>,
    /// Whether the call is identified by its job, because the client sent neither a request ID nor a secret.
    is_by_job: bool,
    /// This call's share of the account's quota of waiting acquires on this replica.
    _share: Option<Share>,
}

/// The workers that an acquire asks for, which are kept to explain a failure.
struct WantedWorkers {
    name: Option<Arc<str>>,
    selector: Selector,
    count: u32,
}

/// The cluster's current logical time and the lease renewal interval, which are read once for all leases in a batch of
/// responses.
pub(super) struct LeaseTimes {
    now: LogTime,
    fair_interval: Millis,
}

/// The state of a queued acquire.
enum QueuedAcquireState {
    Waiting,
    Granted(WriteResult),
    /// The queued acquire was granted a lease, but that lease has already ended.
    LeaseEnded,
}

impl LeaseTimes {
    /// Reads the cluster's current logical time and the lease renewal interval from the replica's state.
    pub(super) fn read(replica: &Replica) -> Self {
        replica
            .node
            .read(|state| Self { now: replica.node.log_time(state), fair_interval: renewals::fair_interval(state) })
    }
}

/// Returns the mark of an acquire that has neither a request ID nor a secret. The same request by the same account
/// always gets the same ID.
fn mark_for_job(request: &v1::AcquireWorkerRequest) -> RequestMark {
    let account = access::caller().account().map(|caller| caller.account.to_string()).unwrap_or_default();
    let identity = format!("{:?}", [&account, &request.pool, &request.selector, &request.job_id]);
    let id = RequestId::of_job(blake3::hash(identity.as_bytes()));
    RequestMark { id, identity: Identity([0; 16]), not_after: LogTime(0), retry: false, answered_below: 0 }
}

impl AcquireCall {
    /// Validates a request. Returns the proposal for the registry, and the call that will handle its result.
    ///
    /// # Errors
    /// Fails with all invalid fields, or with `DISK_LOW` or `TOO_MANY_CALLS`.
    pub(super) fn validate(replica: &Replica, request: &v1::AcquireWorkerRequest) -> Result<(Proposal, Self), Failure> {
        let started_at = Instant::now();
        let acquire = acquire_from_proto(request);
        let facts = acquire.as_ref().ok().map(|acquire| {
            let may_wait = acquire.wait > Millis(0);
            let count = request.count.max(1);
            let wanted = WantedWorkers { name: acquire.name.clone(), selector: acquire.selector.clone(), count };
            (acquire.pool.clone(), wanted, acquire.job_labels.clone(), acquire.holder.clone(), may_wait)
        });

        let command = acquire.map(Box::new).map(|acquire| match request.count {
            0 | 1 => Command::AcquireWorker(acquire),
            count => Command::AcquireWorkers { acquire, count },
        });
        let mut proposal = build_registry_request("AcquireWorker", request.request.as_ref(), command)?;
        let (pool, wanted, mut labels, holder, may_wait) =
            facts.expect("a valid proposal implies a valid acquire request");

        let caller = access::caller();
        let holder = caller.signed(&holder);
        if caller.account().is_some() {
            replica.node.read(|state| caller.set_team(state, &mut labels));
        }

        if request.secret_sha256.is_empty() {
            replica.require_feature_level(ENTERED_JOBS_LEVEL)?;
            proposal.mark = proposal.mark.or_else(|| Some(mark_for_job(request)));
        }
        let is_by_job = proposal.mark.as_ref().is_some_and(|mark| mark.id.is_of_job());

        check_disk_space(replica, &proposal)?;
        let retry = may_wait.then(|| Box::new(marked_as_retry(&proposal)));
        let share = if may_wait { replica.access.take_wait(request.encoded_len())? } else { None };
        Ok((
            proposal,
            Self { pool, wanted, labels, holder, started_at, waited: false, retry, is_by_job, _share: share },
        ))
    }

    /// Returns `true` if the call may wait for a free worker.
    pub(super) fn may_wait(&self) -> bool {
        self.retry.is_some()
    }

    /// Returns `true` if [`Self::wait`] has something to do before `result` can be sent to the client.
    pub(super) fn is_unfinished(&self, result: &Result<WriteResult, Failure>) -> bool {
        self.is_by_job
            || result.as_ref().is_ok_and(|done| match &done.outcome {
                Outcome::Granted(grant) => grant.unclaimed,
                Outcome::GrantedAll(grants) => grants.iter().any(|grant| grant.unclaimed),
                outcome => matches!(outcome, Outcome::Queued { .. }),
            })
    }

    /// Waits until a queued acquire is granted or fails, and claims its leases. An acquire by job renews its lease
    /// instead, because the lease may be about to expire.
    ///
    /// # Errors
    /// Fails if the waiter ended without a worker, or if this replica cannot determine its outcome.
    pub(super) async fn wait(
        &mut self,
        replica: &Replica,
        result: Result<WriteResult, Failure>,
        deadline: Instant,
    ) -> Result<WriteResult, Failure> {
        let mut done = self.wait_in_queue(replica, result, deadline).await?;
        if !self.is_by_job {
            claim(replica, &mut done.outcome, deadline).await?;
            return Ok(done);
        }

        let Outcome::Granted(grant) = &mut done.outcome else { return Ok(done) };
        let is_new = grant.revision == done.revision && !grant.unclaimed;
        if is_new {
            return Ok(done);
        }

        let (worker, epoch) = (grant.worker.clone(), grant.epoch);
        let renewal = Renewal { worker: worker.clone(), epoch, secret: NO_SECRET, ttl: None };
        let (revision, _) = replica.renewals.renew(vec![renewal], deadline).await.map_err(Failure::outcome_unknown)?;
        replica.node.wait_applied(revision, deadline).await.map_err(|_| Failure::deadline(true))?;
        let renewed = replica.node.read(|state| state.grant(&worker, epoch));
        *grant = renewed.ok_or(Refusal::LeaseEnded { worker, epoch, end: None })?;
        Ok(done)
    }

    async fn wait_in_queue(
        &mut self,
        replica: &Replica,
        result: Result<WriteResult, Failure>,
        deadline: Instant,
    ) -> Result<WriteResult, Failure> {
        let Ok(WriteResult { outcome: Outcome::Queued { waiter, .. }, revision }) = result else { return result };
        self.waited = true;

        // Without a wait, only a repeated acquire by job can find itself in the queue.
        let still_queued = || Failure::new(reasons::NO_AVAILABLE_WORKER, "the job is still waiting for a worker");
        let retry = self.retry.as_ref().ok_or_else(still_queued)?;
        let id = retry.mark.as_ref().map(|mark| &mark.id);
        let id = id.ok_or_else(|| Failure::new(reasons::INTERNAL, "a queued acquire has no request id"))?;

        let open = replica.acquires.open(format_request_id(id));
        let inbox = replica.hub.inbox(vec![Key::Waiter(waiter)]);
        replica.node.wait_applied(revision, deadline).await.map_err(|_| Failure::deadline(true))?;

        // The client may have begun its wait at another replica, or before this one restarted.
        let waited =
            replica.node.read(|state| Some(replica.node.log_time(state).since(state.waiter(waiter)?.queued_at)));
        let queued_at = waited.and_then(|waited| Instant::now().checked_sub(Duration::from_millis(waited.0)));
        self.started_at = self.started_at.min(queued_at.unwrap_or(self.started_at));

        loop {
            // The account may have been removed or expired during the wait. In that case nobody keeps the waiter or its
            // lease alive, so they expire too.
            access::check(&replica.node, About::Pool(&self.pool)).map_err(Failure::outcome_unknown)?;
            match queued_acquire_state(replica, id)? {
                QueuedAcquireState::Waiting => {}
                QueuedAcquireState::Granted(granted) => return Ok(granted),
                QueuedAcquireState::LeaseEnded if id.is_of_job() => {
                    return Err(Failure::new(reasons::LEASE_ENDED, "the job got a worker, but its lease has ended"));
                }
                // The registry has recorded the outcome, so a retry returns it.
                QueuedAcquireState::LeaseEnded => {
                    let repeated = replica.propose(Proposal::clone(retry), deadline).await;
                    return repeated.map_err(Failure::outcome_unknown);
                }
            }

            if Instant::now() >= deadline {
                return Err(Failure::deadline(true));
            }
            if !open.is_reported() {
                return Err(Failure::new(
                    reasons::UNATTENDED,
                    "this replica cannot tell the leader that the acquire is still waiting",
                ));
            }
            replica.check_contact().map_err(Failure::outcome_unknown)?;

            tokio::select! {
                _ = inbox.next() => {}
                () = replica.closing.cancelled() => {
                    let why = "this replica is stopping; the acquire keeps its place in the queue";
                    return Err(Failure::new(reasons::SHUTTING_DOWN, why).outcome_unknown());
                }
                () = replica.waiting_calls.pause_until(deadline.min(Instant::now() + ACCOUNT_CHECK_INTERVAL)) => {}
            }
        }
    }

    /// Converts the result of an acquire to the revision at which the lease was granted and the response, without its
    /// header.
    ///
    /// # Errors
    /// Fails with the reason why no worker was granted.
    pub(super) fn into_response(
        self,
        replica: &Replica,
        times: &LeaseTimes,
        result: Result<WriteResult, Failure>,
    ) -> Result<(Revision, v1::AcquireWorkerResponse), Failure> {
        let granted = result.and_then(|WriteResult { revision, outcome }| match outcome {
            Outcome::Granted(grant) => Ok((revision, vec![grant])),
            Outcome::GrantedAll(grants) => Ok((revision, grants)),
            other => Err(Failure::unexpected(&other)),
        });

        let label = granted.as_ref().map_or_else(|failure| failure.reason.name, |_| "GRANTED");
        replica.metrics.count_acquire(&self.pool, label, self.started_at.elapsed());

        let (revision, grants) = granted.map_err(|failure| self.explain_shortage(replica, failure))?;
        let mut leases = replica.node.read(|state| {
            let lease = |grant: &Grant| {
                let renew_in = |remaining| renewals::renew_in(remaining, times.fair_interval);
                let lease = granted_lease_to_proto(grant, &self.labels, &self.holder, times.now, renew_in);
                match state.worker(&grant.worker) {
                    Some(worker) => with_worker_and_agent(lease, state, worker),
                    None => lease,
                }
            };
            grants.iter().map(lease).collect::<Vec<_>>()
        });

        // A single lease is omitted from `leases`, which avoids copying it.
        let lease = if leases.len() == 1 { leases.pop() } else { leases.first().cloned() };
        Ok((revision, v1::AcquireWorkerResponse { header: None, lease, waited: self.waited, leases }))
    }

    /// If `failure` says that an acquire found no free worker, adds an explanation of how many workers match the
    /// request and which states they are in. Other failures are returned unchanged.
    fn explain_shortage(&self, replica: &Replica, failure: Failure) -> Failure {
        if failure.reason != reasons::NO_AVAILABLE_WORKER && failure.reason != reasons::WAITER_EXPIRED {
            return failure;
        }
        let WantedWorkers { name, selector, count } = &self.wanted;
        let (workers, may_be_reserved) = replica.node.read(|state| {
            (
                state.count_matching_workers(&self.pool, name.as_ref(), selector),
                state.has_multi_worker_waiter(&self.pool),
            )
        });
        let fits = worker_counts_to_proto(workers.map(|count| u32::try_from(count).unwrap_or(u32::MAX)));
        let waiter = v1::Waiter {
            worker: name.as_deref().unwrap_or_default().to_owned(),
            selector: selector.typed(),
            count: *count,
            stuck: fits.available + fits.busy + fits.cleaning < *count,
            fits: Some(fits),
            ahead: may_be_reserved.into(),
            ..Default::default()
        };
        failure.with(WHY_FACT, explain_wait(&waiter))
    }
}

/// Gives the unclaimed leases of an outcome their full time to live. A client that is gone has no call that would do
/// this, so its leases soon expire. Below the feature level for this, the client must claim them by renewing.
async fn claim(replica: &Replica, outcome: &mut Outcome, deadline: Instant) -> Result<(), Failure> {
    let grants = match outcome {
        Outcome::Granted(grant) => std::slice::from_mut(grant),
        Outcome::GrantedAll(grants) => grants,
        _ => return Ok(()),
    };
    let leases: Vec<_> = grants.iter().filter(|it| it.unclaimed).map(|it| (it.worker.clone(), it.epoch)).collect();
    if leases.is_empty() || replica.require_feature_level(HOLDERS_LEVEL).is_err() {
        return Ok(());
    }

    let claimed = replica.propose(Proposal::unmarked(Command::ClaimGrants { leases }), deadline).await;
    let revision = claimed.map_err(Failure::outcome_unknown)?.revision;
    replica.node.wait_applied(revision, deadline).await.map_err(|_| Failure::deadline(true))?;

    // A lease that has ended meanwhile stays unclaimed, so the client learns of its end by renewing it.
    replica.node.read(|state| {
        for grant in grants {
            if let Some(current) = state.grant(&grant.worker, grant.epoch) {
                *grant = current;
            }
        }
    });
    Ok(())
}

/// Rejects a new acquire if disk space is low. A retry is allowed if the original request's result is recorded, since
/// it only fetches that result. If this replica has no record of it, the error says that the original request may have
/// taken effect.
fn check_disk_space(replica: &Replica, proposal: &Proposal) -> Result<(), Failure> {
    let Err(low) = replica.check_disk() else { return Ok(()) };
    let is_answered = |state: &State, id: &RequestId| {
        state.outcome(id).is_some_and(|row| !id.is_of_job() || state.first_answer(id, row).is_ok())
    };
    match proposal.mark.as_ref().filter(|mark| mark.retry || mark.id.is_of_job()) {
        Some(mark) if replica.node.read(|state| is_answered(state, &mark.id)) => Ok(()),
        Some(_) => Err(low.outcome_unknown()),
        None => Err(low),
    }
}

/// Returns the state of the queued acquire that the request `id` created.
///
/// # Errors
/// Fails if the waiter ended without a worker.
fn queued_acquire_state(replica: &Replica, id: &RequestId) -> Result<QueuedAcquireState, Failure> {
    let known = replica.node.read(|state| state.outcome(id).map(|row| (row.revision, state.first_answer(id, row))));
    let Some((revision, answer)) = known else { return Ok(QueuedAcquireState::LeaseEnded) };
    let refusal = match answer {
        Ok(Outcome::Queued { .. }) => return Ok(QueuedAcquireState::Waiting),
        Ok(outcome @ (Outcome::Granted(_) | Outcome::GrantedAll(_))) => {
            return Ok(QueuedAcquireState::Granted(WriteResult { revision, outcome }));
        }
        Err(Refusal::LeaseEnded { .. }) => return Ok(QueuedAcquireState::LeaseEnded),
        Ok(_) => Refusal::RequestIdReused { request: id.clone() },
        Err(refusal) => refusal,
    };
    Err(Failure::from(refusal).decided_at(revision))
}

fn marked_as_retry(proposal: &Proposal) -> Proposal {
    let mut proposal = proposal.clone();
    if let Some(mark) = &mut proposal.mark {
        mark.retry = true;
    }
    proposal
}
