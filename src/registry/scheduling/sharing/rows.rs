//! Keeps a pool's fair-sharing index in sync with its leases and queued requests. Also maintains the stored tables of
//! how long teams have waited and of the preemptions in progress:
//!
//! * `Since` holds each line's `since` time under the ID of its first waiter, and moves it when the first waiter
//!   changes.
//! * `Asked` holds the waiter for which a worker is being freed, from the preemption until the worker is clean or the
//!   waiter is gone.

use std::sync::Arc;

use super::index::FairShareIndex;
use super::{MAKE_WAY_ACTOR, Sharing, TeamJobGroup};
use crate::id::{PoolId, Token, WaiterId, WorkerId};
use crate::model::worker::{StateKind, Worker};
use crate::scheduling::selector::Labels;
use crate::scheduling::waiter::{QueueKey, Waiter};
use crate::store::index::PoolIndex;
use crate::store::state::State;
use crate::time::LogTime;

/// The fields of a worker's job that the fair-sharing index depends on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LeaseSharingFields {
    class: u32,
    /// The epoch of the job's lease, or `None` if the job has lost it and counts only toward the limits.
    epoch: Option<Token>,
    job_labels: Arc<Labels>,
}

impl LeaseSharingFields {
    pub(crate) fn from_worker(worker: &Worker) -> Option<Self> {
        let job_labels = worker.lease().map(|lease| &lease.job_labels).or(worker.extensions().stopping_job.as_ref())?;
        Some(Self { class: worker.class, epoch: worker.lease().map(|it| it.epoch), job_labels: job_labels.clone() })
    }

    /// Adds the job to the counts (`delta` = 1) or removes it (`delta` = -1). Returns `true` if any limit applies.
    fn count(&self, share: &mut FairShareIndex, worker_labels: &Labels, delta: i64) -> bool {
        if self.epoch.is_some() {
            share.adjust_lease_count(self.class, worker_labels, &self.job_labels, delta);
        }
        share.adjust_limit_counts(&self.job_labels, delta)
    }
}

impl Worker {
    /// Returns `true` if the worker's job is being preempted.
    pub(crate) fn is_making_way(&self) -> bool {
        self.drain.as_ref().is_some_and(|drain| &*drain.audit.actor == MAKE_WAY_ACTOR)
    }

    /// Returns `true` if the worker is expected to become available again after its lease.
    fn will_return_to_service(&self) -> bool {
        self.cordon.is_none() && self.pending_move.is_none() && self.session.is_some()
    }

    /// Returns `true` if a queued request for which this worker was preempted can still expect to get it.
    pub(crate) fn is_being_freed(&self) -> bool {
        self.will_return_to_service() && (self.drain.is_some() || self.state.kind() == StateKind::Cleaning)
    }
}

impl State {
    /// Updates the fair-sharing index after a worker has changed. `before` describes the lease that the worker had
    /// until then, if any. Call this before updating the other indexes, since they may remove the record of the
    /// worker's old labels.
    pub(crate) fn update_sharing_index_for_worker(&mut self, id: &WorkerId, before: Option<LeaseSharingFields>) {
        let Some(share) = self.index.shares.get_mut(&id.pool) else { return };
        let worker = self.workers.get(id).expect("only workers that exist are changed");
        let after = LeaseSharingFields::from_worker(worker);
        let classes = &self.index.pools[&id.pool].classes;
        // The reservations of a multi-worker acquire can depend on any worker.
        let mut may_serve = share.several > 0;
        if before != after {
            if let Some(job) = &before {
                may_serve |= job.count(share, &classes[&job.class].labels, -1);
                job.epoch.into_iter().for_each(|it| share.update_preemptible_lease(job.class, it, &id.name, None));
            }
            if let Some(job) = &after {
                job.count(share, &classes[&job.class].labels, 1);
            }
        }
        if may_serve {
            self.pools_to_serve.insert(id.pool.clone());
        }
        if share.sharing.make_way.is_some() {
            let asked_for = self.asked.get(id).copied().filter(|_| worker.is_being_freed());
            self.set_preempted_for(id, asked_for);
        }
    }

    /// Sets or clears the queued request for which a worker is being freed.
    pub(crate) fn set_preempted_for(&mut self, id: &WorkerId, to: Option<WaiterId>) {
        let share = self.index.shares.get_mut(&id.pool).expect("the caller has checked that the pool is shared");
        if self.asked.get(id).copied() != to {
            let before = self.asked.remove(id);
            for (waiter, insert) in [(before, false), (to, true)] {
                let Some(waiter) = waiter else { continue };
                let count = self.counts.get(&waiter).copied().unwrap_or(1);
                let row = self.waiters.get(&waiter).expect("workers are only preempted for queued requests");
                share.update_promised_worker(row, count, &id.name, insert);
            }
            to.into_iter().for_each(|waiter| self.asked.put(id.clone(), waiter));
        }
        update_preemptible_lease(share, self.workers.get(id).expect("the caller has found the worker"), to.is_some());
    }

    /// Adds a queued request to the fair-sharing index, or removes it if `insert` is false. When adding, update the
    /// other indexes first. When removing, call this before the request's row is deleted.
    pub(crate) fn update_sharing_index_for_waiter(&mut self, pool: &PoolId, id: WaiterId, insert: bool) {
        let Some(share) = self.index.shares.get(pool) else { return };
        for name in share.workers_being_freed_for(id).cloned().collect::<Vec<_>>() {
            // The preempted job still ends, since it has been told to. Its worker can be promised to the next waiter.
            self.set_preempted_for(&WorkerId { pool: pool.clone(), name }, None);
        }
        let count = self.requested_worker_count(id);
        let waiter = self.waiters.get(&id).expect("the caller has found the waiter");
        let share = self.index.shares.get_mut(pool).expect("the entry was just found in this collection");
        let (before, after) = share.update_waiter(&self.index.pools[pool], waiter, count, insert);
        if share.several > 0 || count > 1 {
            self.pools_to_serve.insert(pool.clone());
        }
        if before != after
            && let Some((since, first)) = before.and_then(|first| self.since.remove(&first)).zip(after)
        {
            self.since.put(first, since);
        }
    }

    /// Makes the requests of `party` (a team's preemptible or non-preemptible jobs) in queue `key` count as having
    /// arrived no earlier than `since`, and stores that time. Does nothing if the party has no request there.
    pub(crate) fn set_waiting_since(&mut self, pool: &PoolId, party: &TeamJobGroup, key: &QueueKey, since: LogTime) {
        if let Some(first) =
            self.index.shares.get_mut(pool).and_then(|share| share.set_waiting_since(party, key, since))
        {
            self.since.put(first, since);
        }
    }

    /// Rebuilds a pool's fair-sharing index under its current settings.
    pub(crate) fn rebuild_sharing_index(&mut self, pool: &PoolId) {
        if let Some(old) = self.index.shares.remove(pool) {
            for (_, first) in old.first_waiters() {
                self.since.remove(&first);
            }
            for (_, name) in old.asked {
                self.asked.remove(&WorkerId { pool: pool.clone(), name });
            }
        }
        let sharing = self.pools.get(pool).map(|pool| &pool.spec.placement.sharing).filter(|sharing| sharing.is_set());
        if let Some(sharing) = sharing {
            let share = self.build_sharing_index(pool, &self.index.pools[pool], sharing);
            self.index.shares.insert(pool.clone(), share);
        }
    }

    /// Builds the fair-sharing index of a pool from its rows.
    pub(crate) fn build_sharing_index(&self, pool: &PoolId, index: &PoolIndex, sharing: &Sharing) -> FairShareIndex {
        let mut share = FairShareIndex::new(sharing);
        let first = WorkerId { pool: pool.clone(), name: Arc::default() };
        for (id, worker) in self.workers.range(first..).take_while(|(id, _)| id.pool == *pool) {
            let asked_for = self.asked.get(id);
            share.asked.extend(asked_for.map(|waiter| (*waiter, id.name.clone())));
            if let Some(job) = LeaseSharingFields::from_worker(worker) {
                job.count(&mut share, &index.classes[&worker.class].labels, 1);
                update_preemptible_lease(&mut share, worker, asked_for.is_some());
            }
        }

        let waiters = || {
            let places =
                index.wait_queues.iter().flat_map(|(key, queue)| queue.waiters.iter().map(move |at| (key, at)));
            places.filter_map(|(key, (_, id))| -> Option<(_, &Waiter)> { Some((key, self.waiters.get(id)?)) })
        };
        for (key, waiter) in waiters() {
            share.update_waiter(index, waiter, key.1, true);
        }
        for (key, waiter) in waiters() {
            if let Some(since) = self.since.get(&waiter.id) {
                share.set_waiting_since(&sharing.party(&waiter.job_labels), key, *since);
            }
        }
        share
    }
}

/// Updates whether the fair-sharing index lists this worker's lease as one that can be preempted. `is_taken` says that
/// the worker is already being freed for a queued request, which excludes it.
fn update_preemptible_lease(share: &mut FairShareIndex, worker: &Worker, is_taken: bool) {
    let Some(lease) = worker.lease().filter(|_| share.sharing.make_way.is_some()) else { return };
    let leaving = worker.drain.is_some();
    let is_unclaimed = worker.will_return_to_service() && !is_taken;
    let is_preemptible = is_unclaimed && (leaving || share.sharing.makes_way(&lease.job_labels));
    share.update_preemptible_lease(worker.class, lease.epoch, &worker.id.name, is_preemptible.then_some(leaving));
}
