//! Leases workers in pools with fair sharing, and updates each team's position when a lease begins or ends. The order
//! in which teams are served is defined in `sharing.rs`.
//!
//! A freed worker goes to the first waiter in turn immediately. Free workers are offered again after each command that
//! may have made room under a limit or changed the reservations of a multi-worker acquire.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::command::AcquireWorker;
use crate::id::{PoolId, WaiterId, WorkerId};
use crate::limits;
use crate::model::worker::StateKind;
use crate::refusal::Refusal;
use crate::scheduling::selector::Labels;
use crate::scheduling::sharing::usage::LeaseUsage;
use crate::scheduling::sharing::{FairShareRank, Grounds, TeamJobGroup};
use crate::scheduling::waiter::{Place, QueueKey, Waiter};
use crate::store::index::ClassSet;
use crate::store::state::State;
use crate::time::{LogTime, Millis};
use crate::violation::Violations;

use super::entry::Entry;
use super::grants::best_free_workers;

impl Entry<'_> {
    /// Checks a request for `count` workers, at queue position `at`, against the pool's limits on workers held at once.
    /// Returns `Ok(None)` if no limit blocks it. `Ok(Some(refusal))` means that the request must either wait or get
    /// that refusal. Returns an error if `count` is more than a limit ever allows.
    pub(super) fn check_sharing_limits(
        &self,
        acquire: &AcquireWorker,
        count: u32,
        at: Place,
    ) -> Result<Option<Refusal>, Refusal> {
        let Some(share) = self.state.index.shares.get(&acquire.pool) else { return Ok(None) };
        let sharing = &share.sharing;
        let index = &self.state.index.pools[&acquire.pool];
        let counters = sharing.counters(&acquire.job_labels);
        let mut violations = Violations::default();
        if let Some(counter) = counters.iter().find(|counter| sharing.worker_limit(counter) < u64::from(count)) {
            violations.add("count", format!("must not exceed the pool's limit: {}", sharing.applied_limit(counter)));
        }
        violations.into_result()?;
        let counter = share.blocking_limit(index, &counters, count, (sharing.makes_way(&acquire.job_labels), at));
        Ok(counter.map(|counter| Refusal::LimitReached {
            pool: acquire.pool.clone(),
            limit: sharing.applied_limit(counter).to_string(),
            waiting: index.waiting,
        }))
    }

    /// Leases free workers to queued requests in each pool where the command just applied may have unblocked a request,
    /// for example by bringing a team below its limit on workers.
    pub(super) fn grant_in_changed_pools(&mut self) {
        while let Some(pool) = self.state.pools_to_serve.pop_first() {
            if self.state.has_reserved_workers(&pool) {
                self.serve_pool(&pool);
                self.state.pools_to_serve.remove(&pool);
            }
        }
    }

    /// Leases a newly Available worker to the queued request whose turn it is. This is [`Self::serve_waiter`] for a
    /// pool with fair sharing.
    pub(super) fn grant_to_first_fair_share_waiter(&mut self, id: &WorkerId) {
        let class = self.state.workers.get(id).expect("the caller has found the worker").class;
        while let Some(turn) = self.state.first_in_turn(&id.pool, class, Some(&id.name)) {
            if self.state.requested_worker_count(turn.place.1) > 1 {
                self.state.pools_to_serve.insert(id.pool.clone());
                return;
            }
            if self.grants_left == 0 {
                self.state.set_grants_pending(&id.pool, true);
                return;
            }
            if self.grant_workers_to_waiter(std::slice::from_ref(id), turn.place.1, Some(turn)) {
                return;
            }
        }
    }

    /// Leases a pool's free workers to its queued requests in fair-share order. This is [`Self::serve_pool`] for a pool
    /// with fair sharing.
    pub(super) fn grant_in_fair_share_order(&mut self, pool: &PoolId) -> (u32, bool) {
        let mut granted = 0;
        while let Some((turn, workers)) = self.state.next_grant(pool) {
            if workers.len() > self.grants_left {
                return (granted, true);
            }
            granted += u32::from(self.grant_workers_to_waiter(&workers, turn.place.1, Some(turn)));
        }
        (granted, false)
    }

    /// Records that fair sharing has granted `count` workers to the queued request `waiter`, so that its team now waits
    /// behind the other teams with an equal claim. Returns an explanation of why the request was chosen, based on
    /// `turn`, its rank in the fair-share order.
    pub(super) fn record_fair_share_turn(&mut self, waiter: &Waiter, count: u32, turn: FairShareRank) -> Grounds {
        let share = &self.state.index.shares[&waiter.pool];
        let sharing = &share.sharing;
        let party = share.sharing.party(&waiter.job_labels);
        let counters = sharing.counters(&waiter.job_labels);
        let filled = counters.iter().find(|counter| share.used[*counter] >= sharing.worker_limit(counter));
        let grounds = Grounds {
            team: sharing.share_by.as_ref().map(|_| party.team.clone()),
            has: turn.has,
            late: !turn.in_time,
            makes_way: turn.makes_way,
            filled: filled.map(|counter| sharing.applied_limit(counter)),
        };
        if grounds.team.is_some() {
            self.state.set_waiting_since(&waiter.pool, &party, &(waiter.key.clone(), count), self.now());
        }
        grounds
    }

    /// Adds the duration of a worker's lease, which is about to end, to the usage statistics of the job's team.
    /// `job_finished` says that the holder ended the lease, so that its duration is that of a whole job.
    pub(super) fn record_lease_usage(&mut self, id: &WorkerId, job_finished: bool) {
        if self.state.feature_level() < limits::SHARING_LEVEL {
            return;
        }
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        let lease = worker.lease().expect("a lease is only ended while its worker has one");
        let sharing = &self.spec(id).placement.sharing;
        let is_usual = job_finished && !sharing.makes_way(&lease.job_labels);
        let ended = LeaseUsage { took: self.moment.since(lease.granted), made_way: worker.is_making_way(), is_usual };
        let account = sharing.usage_team(&lease.job_labels);
        if sharing.share_by.is_some() {
            let party = sharing.party(&lease.job_labels);
            let until = self.now() + self.now().since(lease.granted.at);
            self.delay_team_in_queues(&party, id, worker.class, until);
        }
        self.state.record_usage(&id.pool, account, &ended);
    }

    /// Delays a team's queued requests that match worker `id`, as if they had arrived at `until`, when the team's lease
    /// of that worker ends. The delay equals the length of the lease, so teams share a scarce worker by time rather
    /// than by number of jobs. If the team still holds another worker that matches any of those requests, none is
    /// delayed, since delaying only some could starve them.
    fn delay_team_in_queues(&mut self, party: &TeamJobGroup, id: &WorkerId, class: u32, until: LogTime) {
        let share = &self.state.index.shares[&id.pool];
        let queues = &self.state.index.pools[&id.pool].wait_queues;
        let fits = |key: &QueueKey| {
            key.0.0.as_ref().is_none_or(|name| *name == id.name) && queues[key].classes.contains(class)
        };
        let keeps_one = |key: &QueueKey| {
            let classes = &queues[key].classes;
            let mut others = share.has[party].iter().filter(|(other, count)| **other != class || **count > 1);
            key.0.0.is_none() && others.any(|(class, _)| classes.contains(*class))
        };
        let lines = || share.waiting_queues_of(party).filter(|(key, _)| fits(key));
        if lines().any(|(key, _)| keeps_one(key)) {
            return;
        }
        for (key, since) in lines().map(|(key, since)| (key.clone(), since)).collect::<Vec<_>>() {
            self.state.set_waiting_since(&id.pool, party, &key, since.map_or(until, |since| since.max(until)));
        }
    }
}

impl State {
    /// Returns the time to live for a lease. A preemptible job gets at most the pool's default, so that it can be
    /// preempted quickly.
    pub(super) fn effective_lease_ttl(&self, pool: &PoolId, job_labels: &Labels, requested: Millis) -> Millis {
        if !self.index.shares.get(pool).is_some_and(|share| share.sharing.makes_way(job_labels)) {
            return requested;
        }
        requested.min(self.pools.get(pool).expect("the caller has found the pool").spec.lease.ttl)
    }

    /// Returns the rank of the queued request that fair sharing would serve first with a worker of `class`, a group of
    /// workers with identical labels. If `name` is given, requests for that specific worker are included.
    pub(crate) fn first_in_turn(
        &mut self,
        pool: &PoolId,
        class: u32,
        name: Option<&Arc<str>>,
    ) -> Option<FairShareRank> {
        let index = &self.index.pools[pool];
        if index.waiting == 0 {
            return None;
        }
        let named = name.into_iter().flat_map(|name| index.queues_for_worker(name));
        let named = named.filter(|(_, queue)| queue.classes.contains(class));
        let keys: Vec<_> = index.queues_for_class(class).chain(named).map(|(key, _)| key).collect();
        let late_before = self.log_time() - self.pools.get(pool)?.spec.lease.max;
        self.index.shares.get_mut(pool)?.first_in_turn(index, &keys, late_before)
    }

    /// Returns the first queued request in fair-share order that the free workers can satisfy, with those workers.
    pub(crate) fn next_grant(&mut self, pool: &PoolId) -> Option<(FairShareRank, Vec<WorkerId>)> {
        let index = &self.index.pools[pool];
        let share = &self.index.shares[pool];
        let mut wanted = Vec::new();
        let mut named = Vec::new();
        for (key, queue) in &index.wait_queues {
            let is_open =
                || share.has_eligible_waiter(index, key, false) || share.has_eligible_waiter(index, key, true);
            if let Some(name) = &key.0.0 {
                let worker = self
                    .requested_worker(pool, name, queue)
                    .filter(|worker| worker.state.kind() == StateKind::Available);
                named.extend(worker.filter(|_| is_open()).map(|worker| (worker.class, worker.id.clone())));
            } else if !queue.classes.is_disjoint(&index.free_classes) && is_open() {
                wanted.push(queue.classes.intersection(&index.free_classes));
            }
        }

        let firsts = self.first_waiters_of_classes(pool, &ClassSet::union(wanted.iter()));
        let mut grants = Vec::new();
        for (class, id) in named {
            let turn = self
                .first_in_turn(pool, class, Some(&id.name))
                .filter(|turn| self.requested_worker_count(turn.place.1) == 1);
            grants.extend(turn.map(|turn| (turn, vec![id])));
        }
        for (waiter, (turn, classes)) in firsts {
            let workers = best_free_workers(
                pool,
                &self.index.pools[pool],
                classes.into_iter(),
                self.requested_worker_count(waiter) as usize,
            );
            grants.extend(workers.map(|workers| (turn, workers)));
        }

        grants.into_iter().min_by_key(|(turn, _)| *turn)
    }

    /// Groups label classes by the queued request that fair sharing would serve first with one of their workers.
    fn first_waiters_of_classes(
        &mut self,
        pool: &PoolId,
        classes: &ClassSet,
    ) -> BTreeMap<WaiterId, (FairShareRank, Vec<u32>)> {
        let index = &self.index.pools[pool];
        let mut matching_all = Vec::new();
        let mut matching_some = BTreeMap::<u32, Vec<&QueueKey>>::new();
        for (key, queue) in index.unnamed_queues() {
            if classes.is_subset(&queue.classes) {
                matching_all.push(key);
            } else {
                let common = classes.intersection(&queue.classes);
                common.iter().for_each(|class| matching_some.entry(class).or_default().push(key));
            }
        }

        let late_before = self.log_time() - self.pools.get(pool).expect("the caller has found the pool").spec.lease.max;
        let share = self.index.shares.get_mut(pool).expect("the caller has checked that the pool is shared");
        let mut firsts = BTreeMap::new();
        let mut last: Option<(&[&QueueKey], Option<FairShareRank>)> = None;
        for class in classes.iter() {
            // Each host has its own class, and most classes match the same queues, so reuse the previous result.
            let own = matching_some.get(&class).map_or(&[][..], Vec::as_slice);
            let turn = match last {
                Some((previous, turn)) if previous == own => turn,
                _ => share.first_in_turn(index, &[&matching_all[..], own].concat(), late_before),
            };
            last = Some((own, turn));

            let Some(turn) = turn else { continue };
            firsts.entry(turn.place.1).or_insert((turn, Vec::new())).1.push(class);
        }
        firsts
    }
}
