//! The index for fair sharing of a pool: the workers that each team holds, the usage of each limit, each team's queued
//! requests and the preemptible leases.
//!
//! Pools without sharing settings have no such index and pay nothing for it. `rows.rs` keeps the index in sync with the
//! tables.
//!
//! # Invariants
//!
//! * The index always equals one rebuilt from the tables, which `State::check` verifies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};

use super::lane::{NextWaiterSearch, WaitersByTeam, WorkerScope};
use super::{FairShareRank, LimitCounterKey, LimitCounterKeys, Sharing, Team, TeamJobGroup};
use crate::id::{Token, WaiterId};
use crate::scheduling::selector::Labels;
use crate::scheduling::waiter::{Place, QueueKey, Waiter};
use crate::store::index::{PoolIndex, WaitQueue};
use crate::time::LogTime;

/// A queue key that sorts before all others, for use as a range bound.
static MIN_QUEUE_KEY: LazyLock<QueueKey> = LazyLock::new(QueueKey::default);

/// The number of leased workers in each label class (a group of workers with identical labels), by class number.
pub(crate) type LeasesByClass = BTreeMap<u32, u64>;

/// The sort key for choosing leases to preempt, of which the greatest is chosen first. It holds whether a drain is
/// already ending the lease, and the lease's fencing token, which is greater for newer leases.
pub(crate) type PreemptionOrder = (bool, Token);

/// The in-memory index from which fair sharing decides whose turn it is in one pool.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct FairShareIndex {
    pub(crate) sharing: Sharing,
    pub(crate) has: BTreeMap<TeamJobGroup, LeasesByClass>,
    pub(crate) used: BTreeMap<LimitCounterKey, u64>,
    /// The workers whose jobs could be preempted for a queued request, by label class.
    pub(crate) yielding: BTreeMap<u32, BTreeMap<PreemptionOrder, Arc<str>>>,
    /// The waiting requests of each queue, split into those of non-preemptible jobs (first) and preemptible jobs
    /// (second).
    lanes: BTreeMap<QueueKey, [WaitersByTeam; 2]>,
    /// The queues in which each party (a team's preemptible or non-preemptible jobs) has waiting requests.
    lines: BTreeSet<(TeamJobGroup, QueueKey)>,
    /// The queued multi-worker requests, grouped by the pool limits in which they reserve capacity.
    reservers: BTreeMap<LimitCounterKey, BTreeMap<QueueKey, BTreeSet<(bool, Place)>>>,
    /// The number of queued requests that want several workers.
    pub(crate) several: u64,
    /// The workers that are being freed by preemption, each with the queued request that it is meant for.
    pub(crate) asked: BTreeSet<(WaiterId, Arc<str>)>,
    /// The capacity of each pool limit that is set aside for the queued requests for which jobs are being preempted.
    promised: BTreeMap<LimitCounterKey, u64>,
}

/// A team's first waiting request in a queue, before and after a change.
pub(crate) type FirstWaiterChange = (Option<WaiterId>, Option<WaiterId>);

impl FairShareIndex {
    pub(crate) fn new(sharing: &Sharing) -> Self {
        Self { sharing: sharing.clone(), ..Self::default() }
    }

    /// Returns a job's team and preemptibility, reusing the index's allocation of the team name. Each job has its own
    /// copy, and cache misses on those copies would dominate a search.
    fn party(&self, job_labels: &Labels) -> TeamJobGroup {
        let party = self.sharing.party(job_labels);
        let waiting = || self.lines.range((party.clone(), MIN_QUEUE_KEY.clone())..).next().map(|(known, _)| known);
        let known = self.has.get_key_value(&party).map(|(known, _)| known).or_else(waiting);
        known.filter(|known| **known == party).cloned().unwrap_or(party)
    }

    /// Adds a job (`delta` = 1) to the counts of the pool limits that apply to it, or removes it (`delta` = -1).
    /// Returns `true` if there are any.
    pub(crate) fn adjust_limit_counts(&mut self, job_labels: &Labels, delta: i64) -> bool {
        let counters = self.sharing.counters(job_labels);
        for counter in counters.iter() {
            adjust_count(&mut self.used, counter, delta);
        }
        !counters.is_empty()
    }

    /// Adds a lease (`delta` = 1) to the worker counts of its team, or removes it (`delta` = -1). `worker` holds the
    /// worker's labels, and `class` is the number of that label set.
    pub(crate) fn adjust_lease_count(&mut self, class: u32, worker: &Labels, job_labels: &Labels, delta: i64) {
        let party = self.party(job_labels);
        let classes = self.has.entry(party.clone()).or_default();
        adjust_count(classes, &class, delta);
        if classes.is_empty() {
            self.has.remove(&party);
        }
        for key in queues_of(&self.lines, &party) {
            let lanes = self.lanes.get_mut(key).expect("every queue key has an entry in the sharing index");
            lanes[usize::from(party.makes_way)].adjust_lease_count(&party.team, worker, delta);
        }
    }

    /// Adds a queued request to the index, or removes it if `insert` is false.
    pub(crate) fn update_waiter(
        &mut self,
        pool: &PoolIndex,
        waiter: &Waiter,
        count: u32,
        insert: bool,
    ) -> FirstWaiterChange {
        let party = self.party(&waiter.job_labels);
        let counters = self.sharing.counters(&waiter.job_labels);
        let key = (waiter.key.clone(), count);
        self.lanes.entry(key.clone()).or_default();
        self.update_preempting_waiter(waiter, count, insert);

        let lanes = self.lanes.get_mut(&key).expect("the entry was just found in this collection");
        let has = |_: &Team, scope: &WorkerScope| workers_held(self.has.get(&party), pool, scope);
        let (before, after) =
            lanes[usize::from(party.makes_way)].update_waiter(&party.team, &counters, waiter, insert, &has);
        if lanes.iter().all(|lane| lane.lines.is_empty()) {
            self.lanes.remove(&key);
        }

        if count > 1 {
            self.several = self.several.strict_add_signed(if insert { 1 } else { -1 });
            for counter in counters.iter() {
                self.update_limit_reservation(counter, &key, (party.makes_way, (waiter.rank, waiter.id)), insert);
            }
        }

        match (before, after) {
            (None, _) => drop(self.lines.insert((party, key))),
            (_, None) => drop(self.lines.remove(&(party, key))),
            (Some(_), Some(_)) => {}
        }
        (before.map(|line| line.first.1), after.map(|line| line.first.1))
    }

    fn update_limit_reservation(
        &mut self,
        counter: &LimitCounterKey,
        key: &QueueKey,
        position: (bool, Place),
        insert: bool,
    ) {
        let queues = self.reservers.entry(counter.clone()).or_default();
        let reservers = queues.entry(key.clone()).or_default();
        if insert {
            reservers.insert(position);
            return;
        }
        reservers.remove(&position);
        if reservers.is_empty() {
            queues.remove(key);
        }
        if queues.is_empty() {
            self.reservers.remove(counter);
        }
    }

    /// Adds a queued request for `count` workers to the list of requests that may preempt running jobs, or removes it
    /// if `insert` is false.
    ///
    /// If jobs are already being preempted for the request, this instead reserves or releases room for its workers
    /// within the pool's limits.
    fn update_preempting_waiter(&mut self, waiter: &Waiter, count: u32, insert: bool) {
        if self.sharing.make_way.is_none() || self.sharing.makes_way(&waiter.job_labels) {
            return;
        }
        let counters = self.sharing.counters(&waiter.job_labels);
        if self.workers_being_freed_for(waiter.id).next().is_some() {
            let by = if insert { i64::from(count) } else { -i64::from(count) };
            counters.iter().for_each(|counter| adjust_count(&mut self.promised, counter, by));
            return;
        }
        let preemptors = &mut self
            .lanes
            .get_mut(&(waiter.key.clone(), count))
            .expect("every queued request has an entry in the sharing index")[0]
            .preemptors;
        if insert {
            preemptors.insert(&(), &counters, (waiter.queued_at, waiter.id));
        } else {
            preemptors.remove(&(), &counters, (waiter.queued_at, waiter.id));
        }
    }

    /// Records that the job on `worker` is being preempted for the queued request `waiter`, which wants `count`
    /// workers. Removes that record if `insert` is false.
    pub(crate) fn update_promised_worker(&mut self, waiter: &Waiter, count: u32, worker: &Arc<str>, insert: bool) {
        self.update_preempting_waiter(waiter, count, false);
        let pair = (waiter.id, worker.clone());
        if insert {
            self.asked.insert(pair);
        } else {
            self.asked.remove(&pair);
        }
        self.update_preempting_waiter(waiter, count, true);
    }

    /// Returns the workers that are being freed for a queued request by preemption.
    pub(crate) fn workers_being_freed_for(&self, waiter: WaiterId) -> impl Iterator<Item = &Arc<str>> {
        self.asked.range((waiter, Arc::default())..).take_while(move |(of, _)| *of == waiter).map(|(_, name)| name)
    }

    /// Updates the entry for worker `name` in the index of leases that can be preempted. `leaving` says whether a drain
    /// is already ending the lease, or is `None` to remove the entry.
    pub(crate) fn update_preemptible_lease(
        &mut self,
        class: u32,
        epoch: Token,
        name: &Arc<str>,
        leaving: Option<bool>,
    ) {
        let leases = self.yielding.entry(class).or_default();
        leases.remove(&(false, epoch));
        leases.remove(&(true, epoch));
        leases.extend(leaving.map(|leaving| ((leaving, epoch), name.clone())));
        if leases.is_empty() {
            self.yielding.remove(&class);
        }
    }

    /// Makes the requests of `party` (a team's preemptible or non-preemptible jobs) in queue `key` count as having
    /// arrived no earlier than `since`. Returns the one nearest the front, or `None` if the party has no request there.
    pub(crate) fn set_waiting_since(
        &mut self,
        party: &TeamJobGroup,
        key: &QueueKey,
        since: LogTime,
    ) -> Option<WaiterId> {
        self.lanes.get_mut(key)?[usize::from(party.makes_way)].set_waiting_since(&party.team, since)
    }

    /// Returns the queues in which `party` (a team's preemptible or non-preemptible jobs) has waiting requests. If fair
    /// sharing has moved the party back in a queue, the entry includes the time at which its requests count as having
    /// arrived.
    pub(crate) fn waiting_queues_of<'a>(
        &'a self,
        party: &'a TeamJobGroup,
    ) -> impl Iterator<Item = (&'a QueueKey, Option<LogTime>)> {
        let since = |key| self.lanes[key][usize::from(party.makes_way)].lines[&party.team].since;
        queues_of(&self.lines, party).map(move |key| (key, since(key)))
    }

    /// Returns the first waiting request of each party (a team's preemptible or non-preemptible jobs) in each queue.
    pub(crate) fn first_waiters(&self) -> impl Iterator<Item = (&TeamJobGroup, WaiterId)> {
        let first =
            |party: &TeamJobGroup, key| self.lanes[key][usize::from(party.makes_way)].lines[&party.team].first.1;
        self.lines.iter().map(move |(party, key)| (party, first(party, key)))
    }

    /// Returns the keys of the pool limits that apply to any queued request. The result may contain duplicates.
    pub(crate) fn limit_counters_of_waiters(&self) -> impl Iterator<Item = &LimitCounterKey> {
        self.lanes
            .values()
            .flatten()
            .flat_map(|lane| lane.waiters.first_members())
            .flat_map(|(_, counters)| counters.iter())
    }

    /// Returns a pool limit among `counters` that has no room for a request for `count` workers, if there is one. `at`
    /// is the request's preemptibility and queue position. Room that is reserved for multi-worker requests ahead of it
    /// counts as taken.
    pub(crate) fn blocking_limit<'a>(
        &self,
        pool: &PoolIndex,
        counters: &'a LimitCounterKeys,
        count: u32,
        at: (bool, Place),
    ) -> Option<&'a LimitCounterKey> {
        counters.iter().find(|counter| self.remaining_capacity(pool, counter, at) < u64::from(count))
    }

    fn remaining_capacity(&self, pool: &PoolIndex, counter: &LimitCounterKey, at: (bool, Place)) -> u64 {
        let bound = self.sharing.worker_limit(counter);
        let room = bound.saturating_sub(self.used.get(counter).copied().unwrap_or(0));
        let Some(queues) = self.reservers.get(counter).filter(|_| room > 0) else { return room };
        let satisfiable =
            queues.iter().filter(|(key, _)| u64::from(key.1) <= bound && pool.first_in_turn(key).is_some());
        let first = satisfiable.filter_map(|(key, reservers)| Some((*reservers.first()?, key.1))).min();
        room.saturating_sub(first.filter(|(keeper, _)| *keeper < at).map_or(0, |(_, count)| u64::from(count)))
    }

    /// Returns `true` if queue `key` has a request that no pool limit blocks and that the pool has enough workers for.
    /// Considers only preemptible requests if `makes_way` is true, and only the others if it is false.
    pub(crate) fn has_eligible_waiter(&self, pool: &PoolIndex, key: &QueueKey, makes_way: bool) -> bool {
        let is_held = |place, counters| self.blocking_limit(pool, counters, key.1, (makes_way, place)).is_some();
        let lane = &self.lanes[key][usize::from(makes_way)];
        pool.first_in_turn(key).is_some() && lane.waiters.first_members().any(|((place, _), of)| !is_held(place, of))
    }

    /// Returns the number of a queue's requests that are neither preemptible nor blocked by a limit, and the oldest of
    /// them.
    pub(crate) fn eligible_waiters(&self, pool: &PoolIndex, key: &QueueKey) -> (u64, Option<WaiterId>) {
        let all = self.lanes[key][0].waiters.members();
        let open =
            all.filter(|((place, _), counters)| self.blocking_limit(pool, counters, key.1, (false, *place)).is_none());
        open.fold((0, None), |(count, oldest), (((_, id), _), _)| (count + 1, oldest.into_iter().chain([id]).min()))
    }

    /// Chooses the request that gets a worker under fair sharing, and returns its sort key. `keys` are the competing
    /// queues, which must all match that worker. Teams that have gone unserved since before `late_before` go first.
    pub(crate) fn first_in_turn(
        &mut self,
        pool: &PoolIndex,
        keys: &[&QueueKey],
        late_before: LogTime,
    ) -> Option<FairShareRank> {
        let (makes_way, open) = [false, true].into_iter().find_map(|makes_way| {
            let open: Vec<_> =
                keys.iter().copied().filter(|key| self.has_eligible_waiter(pool, key, makes_way)).collect();
            (!open.is_empty()).then_some((makes_way, open))
        })?;

        let is_fair = self.sharing.share_by.is_some();
        let unnamed = open.iter().filter(|key| is_fair && key.0.0.is_none());
        let scope = unnamed.max_by_key(|key| (pool.wait_queues[**key].classes.len(), **key)).map(|key| key.0.1.clone());
        let has = |team: &Team, scope: &WorkerScope| {
            workers_held(self.has.get(&TeamJobGroup { makes_way, team: team.clone() }), pool, scope)
        };
        for key in &open {
            self.lanes.get_mut(*key).expect("every queue has an entry in the sharing index")[usize::from(makes_way)]
                .ensure_sorted(&scope, &has);
        }

        let late_before = if is_fair && !makes_way { late_before } else { LogTime(0) };
        let first = |key: &&QueueKey| {
            let is_held = |counters: &LimitCounterKeys, place| {
                self.blocking_limit(pool, counters, key.1, (makes_way, place)).is_some()
            };
            let search = NextWaiterSearch { makes_way, scope: &scope, late_before, is_held: &is_held };
            self.lanes[*key][usize::from(makes_way)].next_waiter(&search)
        };
        open.iter().filter_map(first).min()
    }

    /// Finds the oldest request in queue `key` that may preempt a running job, and returns its arrival time and ID.
    /// Requests that arrived after `queued_by` are ignored.
    pub(crate) fn first_preempting_waiter(
        &self,
        pool: &PoolIndex,
        key: &QueueKey,
        queued_by: LogTime,
    ) -> Option<(LogTime, WaiterId)> {
        // Assume a position behind all reservations, so that no job is preempted for a waiter that a limit would then
        // hold back.
        let last = (false, (u64::MAX, WaiterId(u64::MAX)));
        let has_room = |counter: &LimitCounterKey| {
            let is_keeper = key.1 > 1;
            let room = self.remaining_capacity(pool, counter, if is_keeper { Default::default() } else { last });
            room >= self.promised.get(counter).copied().unwrap_or(0) + u64::from(key.1)
        };
        let mut overdue = self.lanes[key][0].preemptors.first_members().take_while(|((came, _), _)| *came <= queued_by);
        overdue.find(|(_, counters)| counters.iter().all(has_room)).map(|(asker, _)| asker)
    }

    /// Chooses up to `count` workers whose jobs can be preempted for the requests in `queue`, and returns their names.
    /// Prefers leases that a drain is already ending, and then the newest leases.
    pub(crate) fn preemption_victims(&self, queue: &WaitQueue, count: usize) -> Vec<&Arc<str>> {
        let fitting: Vec<_> = if queue.classes.len() < self.yielding.len() {
            queue.classes.iter().filter_map(|class| self.yielding.get(&class)).collect()
        } else {
            self.yielding.iter().filter(|(class, _)| queue.classes.contains(**class)).map(|(_, it)| it).collect()
        };
        let mut leases: Vec<_> = fitting.into_iter().flat_map(|leases| leases.iter().rev().take(count)).collect();
        leases.sort_unstable_by(|one, other| other.cmp(one));
        leases.into_iter().take(count).map(|(_, name)| name).collect()
    }
}

fn queues_of<'a>(
    lines: &'a BTreeSet<(TeamJobGroup, QueueKey)>,
    party: &'a TeamJobGroup,
) -> impl Iterator<Item = &'a QueueKey> {
    lines.range((party.clone(), MIN_QUEUE_KEY.clone())..).take_while(move |(of, _)| of == party).map(|(_, key)| key)
}

fn workers_held(leases: Option<&LeasesByClass>, pool: &PoolIndex, scope: &WorkerScope) -> u64 {
    let Some((leases, selector)) = leases.zip(scope.as_ref()) else { return 0 };
    pool.labels.matching(selector).sum_of(leases)
}

/// Adds `delta` to a count, and removes the entry if it reaches zero.
fn adjust_count<K: Ord + Clone>(counts: &mut BTreeMap<K, u64>, key: &K, delta: i64) {
    let count = counts.entry(key.clone()).or_default();
    *count = count.strict_add_signed(delta);
    if *count == 0 {
        counts.remove(key);
    }
}
