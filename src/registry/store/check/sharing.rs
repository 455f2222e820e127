//! Checks the invariants of pools with fair sharing.
//!
//! The order of turns is recomputed from the rows alone, waiter by waiter, and compared with the result of the index.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{CheckResult, ensure};
use crate::id::PoolId;
use crate::limits;
use crate::model::worker::Worker;
use crate::scheduling::queue::IN_SERVICE_STATES;
use crate::scheduling::selector::{Labels, Selector};
use crate::scheduling::sharing::{FairShareRank, Sharing};
use crate::scheduling::waiter::{Waiter, rank};
use crate::store::state::State;

/// The workers, queued requests and sharing settings of one pool.
struct PoolRows<'a> {
    state: &'a State,
    sharing: &'a Sharing,
    workers: Vec<&'a Worker>,
    /// The pool's waiters in queue order.
    waiters: Vec<&'a Waiter>,
}

impl State {
    pub(super) fn check_sharing(&self) -> CheckResult {
        ensure(self.pools_to_serve.is_empty(), || "a pool is left unserved".into())?;
        let firsts: Vec<_> = self.index.shares.values().flat_map(|share| share.first_waiters()).collect();
        for (id, _) in self.since.iter() {
            ensure(firsts.iter().any(|(_, first)| first == id), || {
                format!("waiter {id} has a line start time but is not first in its line")
            })?;
        }

        for (id, waiter) in self.asked.iter() {
            let worker = self.workers.get(id);
            let share = self.index.shares.get(&id.pool);
            let waiter = self.waiters.get(waiter).filter(|waiter| waiter.pool == id.pool);
            let (waiter, share) =
                waiter.zip(share).ok_or_else(|| format!("{id} is being preempted for an unknown waiter"))?;
            ensure(worker.is_some_and(Worker::is_being_freed), || {
                format!("{id} is marked as preempted but is not being freed")
            })?;
            let may_ask = !share.sharing.makes_way(&waiter.job_labels);
            let few =
                share.workers_being_freed_for(waiter.id).count() <= self.requested_worker_count(waiter.id) as usize;
            ensure(may_ask && few, || format!("too many jobs make way for waiter {}", waiter.id))?;
        }

        for ((pool, _), _) in self.usage.iter() {
            ensure(self.pools.get(pool).is_some(), || format!("usage is stored for unknown pool {pool}"))?;
        }
        for (pool, _) in self.pools.iter() {
            ensure(self.usage(pool).count() <= limits::TEAMS_PER_POOL_MAX, || format!("{pool} has too many teams"))?;
        }

        self.index
            .shares
            .keys()
            .try_for_each(|pool| self.check_fair_share_order(pool).map_err(|why| format!("pool {pool}: {why}")))
    }

    fn check_fair_share_order(&self, pool: &PoolId) -> CheckResult {
        let index = &self.index.pools[pool];
        let row = self.pools.get(pool).ok_or("it has no row")?;
        if index.waiting == 0 {
            return Ok(());
        }

        let mut waiters: Vec<_> = self.waiters.iter().map(|(_, row)| row).filter(|row| row.pool == *pool).collect();
        waiters.sort_by_key(|waiter| (waiter.rank, waiter.id));
        let workers = self.workers().filter(|worker| worker.id.pool == *pool).collect();
        let rows = PoolRows { state: self, sharing: &row.spec.placement.sharing, workers, waiters };
        let open: Vec<_> = rows.waiters.iter().copied().filter(|waiter| rows.is_eligible(waiter)).collect();

        // Work on a copy, because a query sorts the index. The copy starts with the same cached order.
        let mut share = self.index.shares[pool].clone();
        let late_before = self.log_time() - row.spec.lease.max;
        let mut is_anybody_late = false;
        let mut free: BTreeMap<_, u32> = BTreeMap::new();
        for worker in &rows.workers {
            let first = rows.first_waiter_for(worker, &open, late_before);
            let fits = |key: &&crate::scheduling::waiter::QueueKey| rows.matches_wait_key(&key.0, worker);
            let keys: Vec<_> = index.wait_queues.keys().filter(fits).collect();
            let found = share.first_in_turn(index, &keys, late_before);
            ensure(found == first, || format!("first for {} is {first:?}, not {found:?}", worker.id))?;
            is_anybody_late |= first.is_some_and(|turn| !turn.in_time);
            if let Some(turn) = first.filter(|_| worker.state.kind() == crate::model::worker::StateKind::Available) {
                *free.entry(turn.place.1).or_default() += 1;
            }
        }

        // The passage of time alone can move an overdue waiter ahead of one that has reserved workers. It is served at
        // the pool's next change.
        let excused = row.grants_pending || (is_anybody_late && share.several > 0);
        let unserved = free.iter().find(|(waiter, free)| **free >= self.requested_worker_count(**waiter));
        ensure(excused || unserved.is_none(), || {
            format!("waiter {unserved:?} is waiting although workers are free for it")
        })
    }
}

impl PoolRows<'_> {
    fn matches_wait_key(&self, (name, selector): &crate::scheduling::waiter::WaitKey, worker: &Worker) -> bool {
        name.as_ref().is_none_or(|name| *name == worker.id.name) && selector.matches(self.state.labels(worker))
    }

    fn requested_worker_count(&self, waiter: &Waiter) -> u64 {
        u64::from(self.state.requested_worker_count(waiter.id))
    }

    fn is_satisfiable(&self, waiter: &Waiter) -> bool {
        let coming = |worker: &&&Worker| {
            IN_SERVICE_STATES.contains(&worker.state.kind()) && self.matches_wait_key(&waiter.key, worker)
        };
        self.requested_worker_count(waiter) == 1
            || self.workers.iter().filter(coming).count() as u64 >= self.requested_worker_count(waiter)
    }

    /// Returns `true` if a queued request is eligible: the pool can satisfy it and no limit holds it back.
    fn is_eligible(&self, waiter: &Waiter) -> bool {
        let at = |waiter: &Waiter| (self.sharing.makes_way(&waiter.job_labels), waiter.rank, waiter.id);
        let has_room = |counter| {
            let counts = |labels: &Labels| self.sharing.counters(labels).contains(counter);
            let running = self.workers.iter().filter_map(|worker| Some(&worker.lease()?.job_labels));
            let stopping = self.workers.iter().filter_map(|worker| worker.extensions().stopping_job.as_ref());
            let used = running.chain(stopping).filter(|labels| counts(labels)).count();
            let bound = self.sharing.worker_limit(counter);
            let keepers = self.waiters.iter().filter(|other| {
                (2..=bound).contains(&self.requested_worker_count(other))
                    && counts(&other.job_labels)
                    && self.is_satisfiable(other)
            });
            let keeper = keepers.min_by_key(|other| at(other)).filter(|other| at(other) < at(waiter));
            used as u64
                + keeper.map_or(0, |keeper| self.requested_worker_count(keeper))
                + self.requested_worker_count(waiter)
                <= bound
        };
        self.is_satisfiable(waiter) && self.sharing.counters(&waiter.job_labels).iter().all(has_room)
    }

    fn first_waiter_for(
        &self,
        worker: &Worker,
        open: &[&Waiter],
        late_before: crate::time::LogTime,
    ) -> Option<FairShareRank> {
        let mut rivals: Vec<_> = open.iter().filter(|waiter| self.matches_wait_key(&waiter.key, worker)).collect();
        let makes_way = rivals.iter().all(|waiter| self.sharing.makes_way(&waiter.job_labels));
        rivals.retain(|waiter| self.sharing.makes_way(&waiter.job_labels) == makes_way);

        let classes = |selector: &Selector| {
            let classes = self.state.classes.iter().filter(|((pool, _), _)| *pool == worker.id.pool);
            classes.filter(|(_, labels)| selector.matches(labels)).count()
        };
        let is_fair = self.sharing.share_by.is_some();
        let selectors = rivals.iter().filter(|waiter| is_fair && waiter.key.0.is_none()).map(|waiter| &waiter.key.1);
        let widest = selectors.max_by_key(|selector| (classes(selector), Arc::clone(selector)));

        let turn = |waiter: &&&Waiter| {
            let party = self.sharing.party(&waiter.job_labels);
            let is_same_party = |labels: &Labels| self.sharing.party(labels) == party;
            let is_in_line = |other: &&&Waiter| {
                other.key == waiter.key
                    && self.requested_worker_count(other) == self.requested_worker_count(waiter)
                    && is_same_party(&other.job_labels)
            };
            let first = self.waiters.iter().find(is_in_line).expect("a queued request is in its own team's queue");

            let since = self.state.since.get(&first.id).copied();
            let place = (waiter.rank, waiter.id);
            let stood = since.unwrap_or_default().max(first.queued_at);
            if is_fair && !makes_way && stood < late_before {
                return FairShareRank { makes_way, in_time: false, has: 0, standing: stood.0, place };
            }

            let counted = self.workers.iter().filter(|worker| {
                worker.lease().is_some_and(|lease| is_same_party(&lease.job_labels))
                    && widest.is_some_and(|selector| selector.matches(self.state.labels(worker)))
            });
            let standing = waiter.rank.max(since.map_or(0, |since| rank(since, 0)));
            FairShareRank { makes_way, in_time: true, has: counted.count() as u64, standing, place }
        };

        rivals.iter().map(turn).min()
    }
}
