//! Chooses workers for acquire requests and leases them.
//!
//! The choice uses the ordered set of free workers in each label class, and the ordered set of the best free worker of
//! every class. It never scans all workers or waiters. A freed worker is offered only to the heads of the queues that
//! match its class. Shared pools order their waiters differently; see `shared_pools.rs`.
//!
//! An acquire for several workers reserves matching workers while it is first in the queue. The reservations are
//! released when the acquire ends, or when the pool cannot satisfy it because too few workers are free, leased or being
//! cleaned.
//!
//! # Invariants
//!
//! * One log entry grants at most [`GRANTS_PER_ENTRY_MAX`](crate::limits::GRANTS_PER_ENTRY_MAX) workers to waiters. The
//!   remaining grants are marked as pending in the pool, and new acquires queue behind them.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::command::AcquireWorker;
use crate::event::{EventKind, WaiterEnd};
use crate::id::{JobId, PoolId, RequestId, SecretHash, Token, WaiterId, WorkerId};
use crate::limits;
use crate::model::lease::Lease;
use crate::model::pool::{PoolSpec, bounds};
use crate::model::request::Record;
use crate::model::worker::{Offer, StateKind, Step, WorkerState};
use crate::outcome::Outcome;
use crate::refusal::Refusal;
use crate::scheduling::affinity::{CacheId, PREVIOUS_WORKER_LABEL, WARM, cache_name};
use crate::scheduling::cache_resets::RESET_CACHES_LABEL;
use crate::scheduling::selector::{Labels, Selector};
use crate::scheduling::sharing::FairShareRank;
use crate::scheduling::waiter::{Place, QueueKey, Waiter};
use crate::store::index::{ClassSet, PoolIndex, WaitQueue};
use crate::store::state::State;
use crate::time::{LogTime, Millis};

use super::acquire::WaiterEndReason;
use super::entry::{Entry, TransitionDetail};

/// About how many entries of a pool's best free workers can be tested in the time that it takes to look up one class.
const STEPS_PER_CLASS_LOOKUP: usize = 4;

/// Whether the requesting job is preemptible, and its position in the queue.
type RequesterPriority = (bool, Place);

/// The job and client to which a worker is granted, with the terms of the lease.
pub(super) struct LeaseHolder {
    pub(super) job: JobId,
    pub(super) job_labels: Arc<Labels>,
    pub(super) holder: Arc<str>,
    pub(super) secret: SecretHash,
    pub(super) ttl: Millis,
    pub(super) request: Option<RequestId>,
    /// Whether the lease is granted in direct response to the acquire request. If the request had to wait instead, the
    /// client must claim the lease by renewing it.
    pub(super) immediate: bool,
}

impl Entry<'_> {
    /// Picks the best `count` free workers for an acquire request, or returns `None` if too few match. Skips workers
    /// that are reserved for requests ahead of `place`, this request's position in the queue.
    pub(super) fn choose_workers(
        &mut self,
        acquire: &AcquireWorker,
        count: u32,
        place: RequesterPriority,
        spec: &PoolSpec,
    ) -> Option<Vec<WorkerId>> {
        let AcquireWorker { pool, selector, name, .. } = acquire;
        if let Some(name) = name {
            let id = self.state.intern_worker_id(&WorkerId { pool: pool.clone(), name: name.clone() });
            return self.state.is_free_for(&id, selector, place).then(|| vec![id]);
        }
        if let Some(cache) = CacheId::for_job(self.state, pool, spec, &acquire.job_labels).filter(|_| count == 1) {
            let previous = acquire.job_labels.get(PREVIOUS_WORKER_LABEL);
            let previous = previous.filter(|_| self.has_feature_level(limits::PREVIOUS_WORKER_LEVEL));
            let previous = previous.map(|name| WorkerId { pool: pool.clone(), name: Arc::from(&**name) });
            let previous = previous.filter(|id| self.state.has_cache(id, cache));
            let is_free = |id: &WorkerId| self.state.is_free_for(id, selector, place);
            let warm = previous.into_iter().chain(self.state.workers_with_cache(pool, cache)).find(is_free);
            if let Some(id) = warm {
                return Some(vec![self.state.intern_worker_id(&id)]);
            }
        }
        let classes = self.state.index.pools[pool].labels.matching(selector);
        self.state.free_workers_in_classes(pool, &classes, place, count as usize)
    }

    /// Leases an Available worker to `holder`, making it Busy. Returns the lease's epoch.
    pub(super) fn grant(&mut self, id: &WorkerId, holder: LeaseHolder) -> Token {
        self.state.workers.stored_key_cached(id);
        let spec = self.spec(id);
        let ends_by = self.now() + spec.lease.max;
        let resets_caches =
            holder.job_labels.contains_key(RESET_CACHES_LABEL) && self.has_feature_level(limits::CACHE_RESETS_LEVEL);
        let reset_name = resets_caches.then(|| cache_name(spec, &holder.job_labels)).flatten();
        let epoch = self.state.issue_fencing_token();
        if let Some(name) = reset_name {
            self.state.reset_caches(&id.pool, &name, epoch);
        }
        let cache = CacheId::for_job(self.state, &id.pool, self.spec(id), &holder.job_labels);
        let ttl = self.state.effective_lease_ttl(&id.pool, &holder.job_labels, holder.ttl);
        let first_ttl = if holder.immediate { ttl } else { bounds::CLAIM };

        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        let is_reused = worker.uses > 0;
        let probation = worker.failures().probation > 0;
        let lease = Lease {
            epoch,
            job: holder.job.clone(),
            job_labels: holder.job_labels,
            holder: holder.holder,
            secret: holder.secret,
            request: holder.request,
            granted: self.moment,
            deadline: ends_by.min(self.now() + first_ttl),
            ttl,
            ends_by,
            claimed: holder.immediate,
            renewed_at: None,
            interrupted: false,
            probation,
        };

        let statistics = self.state.statistics.edit(&id.pool).expect("every pool has statistics");
        statistics.leases += 1;
        statistics.leases_reused += u64::from(is_reused);

        let because = cache.filter(|cache| self.state.has_cache(id, *cache)).map(|_| WARM.into());
        let detail =
            TransitionDetail { epoch: Some(epoch), job: Some(holder.job), because, ..TransitionDetail::default() };
        self.transition_worker(id, Step::Acquire, WorkerState::Busy(Box::new(lease)), detail);
        self.state.index_job_ids_of_lease(id, true);
        if let Some(cache) = cache {
            self.state.remember_cache(id, cache);
        }
        epoch
    }

    /// Leases a newly Available worker to the first queued request that matches it. If that request wants several
    /// workers, the worker stays reserved until there are enough.
    pub(super) fn serve_waiter(&mut self, id: &WorkerId) {
        if self.state.index.shares.contains_key(&id.pool) {
            return self.grant_to_first_fair_share_waiter(id);
        }
        while let Some(place) = self.first_waiter_for(id) {
            let count = self.state.requested_worker_count(place.1);
            if count > 1 {
                let waiter = self.state.waiters.get(&place.1).expect("queues list only waiters that exist");
                if self.state.free_workers_for_waiter(&id.pool, &(waiter.key.clone(), count), place).is_some() {
                    // Once this waiter has its workers, any surplus reservations can go to other waiters.
                    self.serve_pool(&id.pool);
                }
                return;
            }
            if self.grants_left == 0 {
                self.state.set_grants_pending(&id.pool, true);
                return;
            }
            if self.grant_workers_to_waiter(std::slice::from_ref(id), place.1, None) {
                return;
            }
        }
    }

    /// Returns the position of the first queued acquire request that the worker matches, or `None` if it matches none.
    fn first_waiter_for(&self, id: &WorkerId) -> Option<Place> {
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        let index = self.state.index.pools.get(&id.pool).expect("every worker has a pool");
        if index.waiting == 0 {
            return None;
        }
        let unnamed = index.queues_for_class(worker.class).filter_map(|queue| index.first_in_queue(queue));
        let named = index.queues_for_worker(&id.name).filter(|(_, queue)| queue.classes.contains(worker.class));
        unnamed.chain(named.filter_map(|(_, queue)| queue.waiters.first().copied())).min()
    }

    /// Leases `workers` to a queued acquire request and returns `true`. If the job's key (the label that groups related
    /// jobs) has been blocked meanwhile, ends the request instead and returns `false`. Both cases count against the
    /// limit on grants per log entry. `turn` is the request's rank if the pool uses fair sharing.
    pub(super) fn grant_workers_to_waiter(
        &mut self,
        workers: &[WorkerId],
        waiter: WaiterId,
        turn: Option<FairShareRank>,
    ) -> bool {
        self.grants_left -= workers.len();
        let Waiter { pool, job_labels, .. } =
            self.state.waiters.get(&waiter).expect("queues list only waiters that exist");
        if let Some(refusal) = self.blocked_job_refusal(pool, job_labels) {
            self.end_waiter(waiter, WaiterEndReason::KeyBlocked(Box::new(refusal)));
            return false;
        }

        let count = self.state.requested_worker_count(waiter);
        let waiter = self.state.remove_waiter(waiter);
        let several = workers.len() > 1;
        let mut leases = Vec::with_capacity(workers.len());
        for worker in workers {
            let holder = LeaseHolder {
                job: waiter.job.clone(),
                job_labels: waiter.job_labels.clone(),
                holder: waiter.holder.clone(),
                secret: waiter.secret,
                ttl: waiter.ttl,
                request: waiter.request.clone().filter(|_| !several),
                immediate: false,
            };
            leases.push((worker.clone(), self.grant(worker, holder)));
        }

        let (worker, epoch) = leases.first().expect("a queued request wants at least one worker").clone();
        if let Some(request) = &waiter.request {
            if several {
                self.update_outcome(request, Record::GrantedAll { leases }, self.now() + limits::REQUEST_LINGER);
            } else {
                self.update_outcome(request, Record::Granted { worker: worker.clone(), epoch }, LogTime::MAX);
            }
        }

        let waited = self.now().since(waiter.queued_at);
        let end = match turn {
            Some(turn) => WaiterEnd::Served {
                worker,
                epoch,
                grounds: Box::new(self.record_fair_share_turn(&waiter, count, turn)),
            },
            None => WaiterEnd::Granted { worker, epoch },
        };
        self.emit_event(EventKind::WaiterEnded {
            pool: waiter.pool,
            waiter: waiter.id,
            request: waiter.request,
            end,
            waited,
        });
        true
    }

    /// Leases a pool's free workers to its queued requests, after a request for several workers has left the queue and
    /// no longer reserves them.
    pub(super) fn release_reserved_workers(&mut self, pool: &PoolId) {
        if self.state.has_reserved_workers(pool) {
            self.serve_pool(pool);
        }
    }

    /// Frees the workers that are reserved for a queued multi-worker request, if the pool can no longer satisfy that
    /// request now that worker `id` has left service. Other requests get them in the next log entry, since this entry
    /// may take more workers out of service.
    pub(super) fn release_unsatisfiable(&mut self, id: &WorkerId) {
        if !self.state.has_multi_worker_waiters() || !self.state.has_reserved_workers(&id.pool) {
            return;
        }
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        let index = self.state.index.pools.get(&id.pool).expect("every worker has a pool");
        if index.queues_for_class(worker.class).any(|queue| index.is_one_worker_short(queue)) {
            self.state.set_grants_pending(&id.pool, true);
        }
    }

    /// Releases the reservations of any multi-worker acquire that can no longer be satisfied because a worker's labels
    /// changed.
    pub(super) fn release_reservations_after_relabel(&mut self, pool: &PoolId) {
        if !self.state.has_multi_worker_waiters() || !self.state.has_reserved_workers(pool) {
            return;
        }
        let index = self.state.index.pools.get(pool).expect("every worker has a pool");
        if index.wait_queues.iter().any(|queue| index.is_one_worker_short(queue)) {
            self.state.set_grants_pending(pool, true);
        }
    }

    /// Leases free workers to the queued requests that an earlier log entry left unserved because it reached its limit
    /// on grants.
    pub(super) fn make_pending_grants(&mut self, pool: &PoolId) -> Result<Outcome, Refusal> {
        if !self.pool(pool)?.grants_pending {
            return Err(Refusal::NothingOwed);
        }
        let (granted, more) = self.serve_pool(pool);
        Ok(Outcome::GrantsMade { granted, more })
    }

    /// Leases a pool's free workers to its queued requests in order. Returns the number of requests served, and whether
    /// more remain to be served in a later log entry.
    pub(super) fn serve_pool(&mut self, pool: &PoolId) -> (u32, bool) {
        let is_shared = self.state.index.shares.contains_key(pool);
        let (granted, more) =
            if is_shared { self.grant_in_fair_share_order(pool) } else { self.grant_in_queue_order(pool) };
        self.state.set_grants_pending(pool, more);
        (granted, more)
    }

    fn grant_in_queue_order(&mut self, pool: &PoolId) -> (u32, bool) {
        let index = self.state.index.pools.get(pool).expect("every pool has an index");
        let head = |(key, queue): (&QueueKey, &WaitQueue)| Some((*queue.waiters.first()?, key.clone()));
        let mut heads: BTreeSet<_> = index.wait_queues.iter().filter_map(head).collect();
        let mut granted = 0;
        while self.grants_left > 0
            && let Some((place, key)) = heads.pop_first()
        {
            let Some(workers) = self.state.free_workers_for_waiter(pool, &key, place) else { continue };
            if workers.len() > self.grants_left {
                heads.insert((place, key));
                break;
            }
            granted += u32::from(self.grant_workers_to_waiter(&workers, place.1, None));
            let index = self.state.index.pools.get(pool).expect("every pool has an index");
            if let Some(next) = index.wait_queues.get(&key).and_then(|queue| queue.waiters.first()) {
                heads.insert((*next, key));
            }
        }
        (granted, heads.into_iter().any(|(place, key)| self.state.free_workers_for_waiter(pool, &key, place).is_some()))
    }
}

impl State {
    /// Returns `true` if a request for several workers is waiting in any pool.
    pub(super) fn has_multi_worker_waiters(&self) -> bool {
        self.counts.len() > 0
    }

    /// Returns the number of workers that a queued request wants.
    pub(crate) fn requested_worker_count(&self, waiter: WaiterId) -> u32 {
        self.counts.get(&waiter).copied().unwrap_or(1)
    }

    /// Returns `true` if the pool has both free workers and queued requests, which means that the workers are reserved
    /// or match no queued request.
    pub(super) fn has_reserved_workers(&self, pool: &PoolId) -> bool {
        let index = self.index.pools.get(pool);
        index.is_some_and(|index| index.waiting > 0 && index.counts[StateKind::Available as usize] > 0)
    }

    /// Returns those of `classes` (groups of workers with identical labels) whose free workers a request at queue
    /// position `place` may take. It may not take workers that are reserved for an earlier request that wants several
    /// and is still collecting them.
    fn without_reserved(
        &self,
        pool: &PoolId,
        mut classes: ClassSet,
        (makes_way, place): RequesterPriority,
    ) -> ClassSet {
        if !self.has_multi_worker_waiters() {
            return classes;
        }
        let index = &self.index.pools[pool];
        let share = self.index.shares.get(pool);
        let goes_first = |key: &QueueKey, queue: &WaitQueue| match share {
            None => index.first_in_queue((key, queue)).is_some_and(|first| first < place),
            // In a shared pool the acquire queues behind any eligible waiter, and is served in the same entry if its
            // turn comes first.
            Some(share) => {
                share.has_eligible_waiter(index, key, false)
                    || (makes_way && share.has_eligible_waiter(index, key, true))
            }
        };

        for (key, queue) in index.unnamed_queues() {
            if classes.is_empty() {
                break;
            }
            if !classes.is_disjoint(&queue.classes) && goes_first(key, queue) {
                classes = classes.difference(&queue.classes);
            }
        }
        classes
    }

    /// Returns `true` if the worker is free, matches `selector` and is not reserved for an earlier queued request.
    fn is_free_for(&self, id: &WorkerId, selector: &Selector, place: RequesterPriority) -> bool {
        let Some(worker) = self.workers.get(id) else { return false };
        let free = worker.state.kind() == StateKind::Available && selector.matches(self.labels(worker));
        free && !self.without_reserved(&id.pool, ClassSet::from_iter([worker.class]), place).is_empty()
    }

    /// Returns the best `count` free workers from `classes` (groups of workers with identical labels), or `None` if
    /// there are too few. Skips workers that are reserved for requests ahead of queue position `place`.
    fn free_workers_in_classes(
        &self,
        pool: &PoolId,
        classes: &ClassSet,
        place: RequesterPriority,
        count: usize,
    ) -> Option<Vec<WorkerId>> {
        let (pool, index) = self.index.pools.get_key_value(pool)?;
        let open = self.without_reserved(pool, classes.intersection(&index.free_classes), place);

        // The best `count` workers are in the `count` classes whose best workers come first. The search for those
        // classes gives up once it has cost as much as a scan of the open classes.
        let searched = index.best_free.values().copied().take(open.len() * STEPS_PER_CLASS_LOOKUP);
        let first: Vec<_> = searched.filter(|class| open.contains(*class)).take(count).collect();
        if first.len() == count {
            best_free_workers(pool, index, first.into_iter(), count)
        } else {
            best_free_workers(pool, index, open.iter(), count)
        }
    }

    /// Returns the free workers to lease to the request at position `place`, which heads the wait queue `key`. Returns
    /// `None` if there are too few. This is only for pools without fair sharing.
    pub(crate) fn free_workers_for_waiter(&self, pool: &PoolId, key: &QueueKey, place: Place) -> Option<Vec<WorkerId>> {
        let ((name, selector), count) = key;
        let place = (false, place);
        if let Some(name) = name {
            let id = WorkerId { pool: pool.clone(), name: name.clone() };
            return self.is_free_for(&id, selector, place).then(|| vec![id]);
        }
        let queue = self.index.pools.get(pool)?.wait_queues.get(key)?;
        self.free_workers_in_classes(pool, &queue.classes, place, *count as usize)
    }
}

/// Returns the `count` preferred free workers from these label classes (groups of workers with identical labels), or
/// `None` if there are too few.
pub(super) fn best_free_workers(
    pool: &PoolId,
    index: &PoolIndex,
    classes: impl Iterator<Item = u32>,
    count: usize,
) -> Option<Vec<WorkerId>> {
    let id = |(_, name): &(Offer, Arc<str>)| WorkerId { pool: pool.clone(), name: name.clone() };
    if count == 1 {
        return classes.filter_map(|class| index.classes[&class].free.first()).min().map(|first| vec![id(first)]);
    }
    let mut first: Vec<_> = classes.flat_map(|class| index.classes[&class].free.iter().take(count)).collect();
    if first.len() < count {
        return None;
    }
    if first.len() > count {
        // Each class may have contributed up to `count` candidates.
        first.select_nth_unstable(count);
        first.truncate(count);
    }
    first.sort_unstable();
    Some(first.into_iter().map(id).collect())
}
