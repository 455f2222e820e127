//! Applies the commands that acquire workers, and that cancel or expire waiting acquires.
//!
//! An acquire gets a free worker immediately or joins a queue. A worker that looks idle may still be unavailable: it
//! may be cordoned (Ready rather than Available), its labels or name may not match, a limit may hold the job back, or
//! an earlier acquire may be ahead. An acquire for several workers gets them all at once, and matching workers are
//! reserved for it until then.
//!
//! # Invariants
//!
//! * An acquire queues behind the grants that are pending in its pool.
//! * A waiter ends exactly once, and the outcome of its request records how.

use std::sync::Arc;

use crate::command::AcquireWorker;
use crate::event::{EventKind, WaiterEnd};
use crate::frame::RequestMark;
use crate::id::{RequestId, Token, WaiterId, WorkerId};
use crate::limits;
use crate::model::job::REPLACES_LEASE_LABEL;
use crate::model::pool::{PoolSpec, bounds};
use crate::model::request::{OutcomeRow, Record};
use crate::model::worker::Cause;
use crate::outcome::{Outcome, PriorState};
use crate::refusal::Refusal;
use crate::scheduling::selector::labels_to_arc;
use crate::scheduling::waiter::{Place, QueueKey, Waiter, rank};
use crate::time::{LogTime, Millis};
use crate::violation::Violations;

use super::entry::Entry;
use super::grants::LeaseHolder;
use super::leases::LeaseEndDetails;

/// The reason why a queued acquire request ends without getting a worker.
pub(super) enum WaiterEndReason {
    Cancelled,
    Dropped,
    Expired,
    PoolDeleted,
    KeyBlocked(Box<Refusal>),
}

impl Entry<'_> {
    /// Leases one worker or, if `several` is set, that many workers atomically. Queues the request if it cannot be
    /// granted yet and is willing to wait. `mark` holds the request ID by which retries are recognized.
    pub(super) fn acquire(
        &mut self,
        acquire: &AcquireWorker,
        several: Option<u32>,
        mark: Option<&RequestMark>,
    ) -> Result<Outcome, Refusal> {
        self.require_feature_level(several.map_or(0, |_| limits::COUNT_LEVEL))?;
        let pool = self.pool(&acquire.pool)?;
        validate_acquire(acquire, self.state.feature_level())?;
        several.map_or(Ok(()), |count| validate_worker_count(acquire, count))?;

        let count = several.unwrap_or(1);
        let pending = pool.grants_pending;
        let spec = pool.spec.clone();
        let replaced = acquire.job_labels.get(REPLACES_LEASE_LABEL).and_then(|epoch| epoch.parse().ok());
        self.check_job_id(&acquire.pool, &acquire.job, &acquire.job_labels, replaced.map(Token))?;
        self.check_job_key(&acquire.pool, &acquire.job_labels)?;
        let place = self.queue_position(acquire, &spec);
        let held_back = self.check_sharing_limits(acquire, count, place)?;

        let requester = (spec.placement.sharing.makes_way(&acquire.job_labels), place);
        let free =
            if pending || held_back.is_some() { None } else { self.choose_workers(acquire, count, requester, &spec) };
        if let Some(workers) = free {
            // The outcome of a multi-worker acquire is kept for a fixed time, rather than until its leases are renewed.
            let mark = mark.filter(|_| count == 1);
            let mut grants = workers.iter().map(|worker| {
                let epoch = self.grant(worker, holder_for_acquire(acquire, &spec, mark));
                self.state.grant(worker, epoch).expect("the lease was just granted")
            });
            return Ok(match count {
                1 => Outcome::Granted(grants.next().expect("one worker was granted")),
                _ => Outcome::GrantedAll(grants.collect()),
            });
        }

        let key: QueueKey = ((acquire.name.clone(), Arc::new(acquire.selector.clone())), count);
        held_back.filter(|_| acquire.wait == Millis(0)).map_or(Ok(()), Err)?;
        self.check_can_queue(acquire, &key)?;
        Ok(self.enqueue_waiter(acquire, place, key, holder_for_acquire(acquire, &spec, mark)))
    }

    /// Returns the queue position of an acquire request that arrives now. The position depends on the arrival time and
    /// the priority, and requests that are already waiting win ties.
    fn queue_position(&self, acquire: &AcquireWorker, spec: &PoolSpec) -> Place {
        (rank(self.now(), acquire.priority.min(spec.priority_max)), WaiterId(u64::MAX))
    }

    /// Refuses an acquire request that does not want to wait, or that would exceed the pool's queue limits.
    fn check_can_queue(&self, acquire: &AcquireWorker, key: &QueueKey) -> Result<(), Refusal> {
        let pool = acquire.pool.clone();
        let index = self.state.index.pools.get(&pool).expect("every pool has an index");
        if acquire.wait == Millis(0) {
            let selector = acquire.selector.to_string();
            return Err(Refusal::NoAvailableWorker { pool, selector, waiting: index.waiting });
        }

        self.check_queue_limits(acquire, index, key)
    }

    fn enqueue_waiter(
        &mut self,
        acquire: &AcquireWorker,
        (rank, _): Place,
        (key, count): QueueKey,
        holder: LeaseHolder,
    ) -> Outcome {
        let waiter = WaiterId(self.state.issue_fencing_token().0);
        let expires_at = self.now() + acquire.wait;
        let request = holder.request.clone();
        let row = Waiter {
            id: waiter,
            pool: acquire.pool.clone(),
            key,
            job: holder.job,
            job_labels: holder.job_labels,
            holder: holder.holder,
            secret: holder.secret,
            ttl: holder.ttl,
            rank,
            queued_at: self.now(),
            expires_at,
            request: holder.request,
            extensions: Default::default(),
        };
        self.state.add_waiter(row, count);

        let pool = acquire.pool.clone();
        self.emit_event(EventKind::WaiterQueued { pool, waiter, job: acquire.job.clone(), request });
        Outcome::Queued { waiter, expires_at }
    }

    /// Ends a queued request without granting it a worker.
    pub(super) fn end_waiter(&mut self, id: WaiterId, ending: WaiterEndReason) {
        let waiter = self.state.remove_waiter(id);
        let (end, record) = match ending {
            WaiterEndReason::Cancelled => (WaiterEnd::Cancelled, Record::Cancelled),
            WaiterEndReason::Dropped => (WaiterEnd::Dropped, Record::Dropped),
            WaiterEndReason::Expired => (WaiterEnd::Expired, Record::Expired),
            WaiterEndReason::PoolDeleted => (WaiterEnd::PoolDeleted, Record::PoolGone { pool: waiter.pool.clone() }),
            WaiterEndReason::KeyBlocked(refusal) => (WaiterEnd::JobKeyFenced, Record::JobKeyBlocked { refusal }),
        };
        if let Some(request) = &waiter.request {
            self.update_outcome(request, record, self.now() + limits::REQUEST_LINGER);
        }
        let waited = self.now().since(waiter.queued_at);
        self.emit_event(EventKind::WaiterEnded { pool: waiter.pool, waiter: id, request: waiter.request, end, waited });
    }

    /// Ends a queued acquire request without granting it a worker. If it wanted several workers, those reserved for it
    /// so far become available to other queued requests.
    fn end_waiter_and_free_reserved(&mut self, id: WaiterId, ending: WaiterEndReason) {
        let kept = self.state.waiters.get(&id).filter(|_| self.state.requested_worker_count(id) > 1);
        let pool = kept.map(|waiter| waiter.pool.clone());
        self.end_waiter(id, ending);
        if let Some(pool) = pool {
            self.release_reserved_workers(&pool);
        }
    }

    pub(super) fn drop_waiter(&mut self, id: WaiterId) -> Result<Outcome, Refusal> {
        self.state.waiters.get(&id).ok_or(Refusal::WaiterNotFound { waiter: id })?;
        self.end_waiter_and_free_reserved(id, WaiterEndReason::Dropped);
        Ok(Outcome::WaiterEnded { waiter: id })
    }

    pub(super) fn cancel_waiter(&mut self, id: WaiterId) -> Result<Outcome, Refusal> {
        self.state.waiters.get(&id).ok_or(Refusal::WaiterNotFound { waiter: id })?;
        self.end_waiter_and_free_reserved(id, WaiterEndReason::Cancelled);
        Ok(Outcome::WaiterEnded { waiter: id })
    }

    pub(super) fn expire_waiter(&mut self, id: WaiterId) -> Result<Outcome, Refusal> {
        let waiter = self.state.waiters.get(&id).ok_or(Refusal::WaiterNotFound { waiter: id })?;
        self.check_deadline_passed(waiter.expires_at)?;
        self.record_expired_wait(id);
        self.end_waiter_and_free_reserved(id, WaiterEndReason::Expired);
        Ok(Outcome::WaiterEnded { waiter: id })
    }

    pub(super) fn cancel_acquire(&mut self, request: &RequestId, not_after: LogTime) -> Result<Outcome, Refusal> {
        self.check_request_window(request, not_after)?;

        let row = self.state.outcome(request).filter(|row| row.lives_until >= self.now());
        let was = match row.map(|row| row.record.clone()) {
            None if self.is_acknowledged(request) || not_after < self.now() => PriorState::Over,
            None => {
                self.check_outcome_capacity(request, 0)?;
                let lives_until = not_after.max(self.now() + limits::REQUEST_LINGER);
                let record = Record::Cancelled;
                let row = OutcomeRow { identity: None, not_after, lives_until, record, revision: self.moment.revision };
                self.state.put_outcome(request, row);
                PriorState::Unseen
            }
            Some(Record::Waiting { waiter }) => {
                self.end_waiter_and_free_reserved(waiter, WaiterEndReason::Cancelled);
                PriorState::Waiting
            }
            Some(Record::GrantedAll { leases }) => self.cancel_granted_leases(request, leases),
            Some(Record::Granted { worker, epoch }) => {
                let lease = self.state.workers.get(&worker).and_then(|worker| worker.lease());
                match lease.filter(|lease| lease.epoch == epoch).map(|lease| lease.renewed_at) {
                    None => PriorState::Over,
                    Some(Some(_)) => PriorState::Held { worker, epoch },
                    Some(None) => {
                        self.end_lease(&worker, Cause::Returned, LeaseEndDetails::by_holder());
                        self.update_outcome(request, Record::Cancelled, self.now() + limits::REQUEST_LINGER);
                        PriorState::Unclaimed { worker }
                    }
                }
            }
            Some(_) => PriorState::Over,
        };
        Ok(Outcome::AcquireCancelled { was })
    }

    /// Cancels a granted multi-worker acquire by ending those of its leases that were never renewed.
    fn cancel_granted_leases(&mut self, request: &RequestId, leases: Vec<(WorkerId, Token)>) -> PriorState {
        let mut held = None;
        let mut unclaimed = None;
        for (worker, epoch) in leases {
            let lease = self.state.workers.get(&worker).and_then(|worker| worker.lease());
            match lease.filter(|lease| lease.epoch == epoch).map(|lease| lease.renewed_at) {
                None => {}
                Some(Some(_)) => held = Some(PriorState::Held { worker, epoch }),
                Some(None) => {
                    self.end_lease(&worker, Cause::Returned, LeaseEndDetails::by_holder());
                    unclaimed.get_or_insert(PriorState::Unclaimed { worker });
                }
            }
        }
        if held.is_none() && unclaimed.is_some() {
            self.update_outcome(request, Record::Cancelled, self.now() + limits::REQUEST_LINGER);
        }
        held.or(unclaimed).unwrap_or(PriorState::Over)
    }
}

/// Builds the lease holder and lease terms for an acquire request, assuming that it is granted immediately.
fn holder_for_acquire(acquire: &AcquireWorker, spec: &PoolSpec, mark: Option<&RequestMark>) -> LeaseHolder {
    LeaseHolder {
        job: acquire.job.clone(),
        job_labels: labels_to_arc(&acquire.job_labels),
        holder: acquire.holder.clone(),
        secret: acquire.secret,
        ttl: acquire.ttl.unwrap_or(spec.lease.ttl).min(spec.lease.max),
        request: mark.map(|mark| mark.id.clone()),
        immediate: true,
    }
}

/// Validates the worker count of a multi-worker acquire.
fn validate_worker_count(acquire: &AcquireWorker, count: u32) -> Result<(), Refusal> {
    let mut violations = Violations::default();
    if !(2..=limits::COUNT_MAX).contains(&count) {
        violations.add("count", format!("must be between 2 and {}", limits::COUNT_MAX));
    }
    if acquire.name.is_some() {
        violations.add("name", "must not be set when acquiring more than one worker");
    }
    violations.into_result()
}

/// Validates the fields of an acquire request.
fn validate_acquire(acquire: &AcquireWorker, level: u32) -> Result<(), Refusal> {
    let mut violations = Violations::default();
    violations.check_name("job", acquire.job.as_str(), limits::ID_BYTES_MAX);
    let name = acquire.name.as_ref().map_or(0, |name| name.len());
    violations.check_at_most("name", name, limits::NAME_BYTES_MAX);
    violations.check_at_most("holder", acquire.holder.len(), limits::ID_BYTES_MAX);
    // Allow one extra label, because the replica adds the team label to those that the caller sets.
    let labels = limits::LABELS_MAX + usize::from(level >= limits::CACHES_LEVEL);
    violations.check_at_most("job_labels", acquire.job_labels.len(), labels);
    violations.check_at_most("selector", acquire.selector.requirements.len(), limits::SELECTOR_REQUIREMENTS_MAX);
    let wait = if level < limits::LONG_WAIT_LEVEL { limits::SHORT_WAIT_MAX } else { limits::WAIT_MAX };
    violations.check_at_most("wait", acquire.wait.0, wait.0);
    if acquire.ttl.is_some_and(|ttl| ttl < bounds::LEASE_TTL_MIN || ttl > bounds::LEASE_TTL_MAX) {
        violations.add("ttl", format!("must be between {} and {}", bounds::LEASE_TTL_MIN, bounds::LEASE_TTL_MAX));
    }
    violations.into_result()
}
