//! The in-memory indexes, which are derived from the tables so that no command has to scan them.
//!
//! Apart from the list of each agent's workers, a worker's index entries follow from its [`WorkerIndexKeys`]. An update
//! compares the keys before and after a change. Worker deadlines are indexed separately, in `State::deadlines`.
//!
//! # Invariants
//!
//! * The indexes always equal those rebuilt from the tables, which `State::check` verifies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::id::{AccountId, AgentId, ClientId, PoolId, SessionId, WaiterId, WorkerId};
use crate::limits;
use crate::model::failure_policy::{Culprit, JobKey, JobKeyId, Strikes, breaker_time_slot};
use crate::model::worker::{Cause, MaintenanceReason, Offer, RetiredReason, StateKind, Worker, WorkerState};
use crate::needs::OutOfServiceReason;
use crate::scheduling::affinity::{FreeWorkersByCache, TEAM_LABEL};
use crate::scheduling::queue::count_in_service;
use crate::scheduling::selector::Labels;
use crate::scheduling::sharing::index::FairShareIndex;
use crate::scheduling::waiter::{Place, QueueKey, Waiter};
use crate::store::hosts::HostIndex;
use crate::time::LogTime;

/// A deadline that does not belong to a worker.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// The expiry of a queued request.
    Waiter(WaiterId),
    /// The time at which a pool next rechecks an idle worker. It is set only while the pool may start another such
    /// check.
    Idle(PoolId),
}

/// All indexes of the state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Index {
    pub(crate) timers: BTreeSet<(LogTime, Timer)>,
    /// The Ready workers that are not cordoned.
    pub(crate) admissions: BTreeSet<WorkerId>,
    /// The pools with queued requests that an earlier log entry left unserved because it reached its limit on grants.
    pub(crate) pending_grants: BTreeSet<PoolId>,
    /// The pools that are deleted but not yet empty.
    pub(crate) closed: BTreeSet<PoolId>,
    pub(crate) sessions: BTreeMap<SessionId, AgentId>,
    pub(crate) agent_workers: BTreeMap<AgentId, BTreeSet<WorkerId>>,
    pub(crate) pools: BTreeMap<PoolId, PoolIndex>,
    /// The fair-sharing indexes of the pools that set `share_by`, `make_way` or `limits`.
    pub(crate) shares: BTreeMap<PoolId, FairShareIndex>,
    pub(crate) client_ends: BTreeSet<(LogTime, ClientId)>,
    /// The accounts that expire, ordered by expiry time.
    pub(crate) account_ends: BTreeSet<(LogTime, AccountId)>,
    /// The job keys that are not blocked, ordered by expiry time.
    pub(crate) job_key_ends: BTreeSet<(LogTime, JobKeyId)>,
    /// The suspended probes of all pools.
    pub(crate) suspended: BTreeSet<(PoolId, Arc<str>)>,
    pub(crate) hosts: HostIndex,
    /// The number of leased workers in all pools.
    pub(crate) leases: u64,
}

/// The indexes of one pool.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PoolIndex {
    /// The number of workers in each state, in the order of [`StateKind::ALL`].
    pub(crate) counts: [u64; 7],
    pub(crate) class_by_labels: BTreeMap<Arc<Labels>, u32>,
    pub(crate) classes: BTreeMap<u32, ClassIndex>,
    /// The preferred free worker of each class that has one, with the number of that class, in the order in which
    /// workers are chosen.
    pub(crate) best_free: BTreeMap<(Offer, Arc<str>), u32>,
    pub(crate) wait_queues: BTreeMap<QueueKey, WaitQueue>,
    pub(crate) waiting: u64,
    /// The number of waiters with each value of the `team` label.
    pub(crate) waiting_by_team: BTreeMap<Option<Arc<str>>, usize>,
    /// The number of job keys that have dirty workers counted against them.
    pub(crate) job_keys: u64,
    /// The number of cleaning runs in progress that use each version of the pool's settings.
    pub(crate) frozen: BTreeMap<u64, u64>,
    /// The free workers, ordered by the time of their idle check.
    pub(crate) idle: BTreeSet<(LogTime, WorkerId)>,
    /// The number of workers that are in an idle check.
    pub(crate) idle_checking: u64,
    /// The number of workers that each probe or step sent to Maintenance, by the time slot of their latest failure.
    pub(crate) strikes: BTreeMap<Culprit, BTreeMap<u64, u64>>,
    /// The connected workers that are in Maintenance only because of one probe, by probe name.
    pub(crate) failed_probes: BTreeMap<Arc<str>, BTreeSet<WorkerId>>,
    /// The number of workers that failed their last check, by cause.
    pub(crate) failing: BTreeMap<MaintenanceReason, u64>,
    /// The workers in Maintenance whose next retry is distant or needs an operator, grouped by cause. See
    /// [`Worker::delayed_retry_cause`].
    pub(crate) delayed_retries: BTreeMap<MaintenanceReason, BTreeSet<WorkerId>>,
    /// The number of quarantined workers that are not Retired.
    pub(crate) quarantined: u64,
    /// The workers that will not return to service on their own, by cause and start time.
    pub(crate) absent: BTreeMap<OutOfServiceReason, BTreeSet<(LogTime, Arc<str>)>>,
    pub(crate) warm: FreeWorkersByCache,
    /// The time of the pool's next idle check as recorded in `Index::timers`, if it has one.
    idle_timer: Option<LogTime>,
}

/// The indexes of one class, which is the set of a pool's workers that have identical labels.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ClassIndex {
    pub(crate) labels: Arc<Labels>,
    pub(crate) members: u64,
    /// The number of the class's workers in each state, in the order of [`StateKind::ALL`].
    pub(crate) counts: [u64; 7],
    /// The Available workers, in the order in which they are chosen.
    pub(crate) free: BTreeSet<(Offer, Arc<str>)>,
    /// The wait queues whose selector matches this class's labels, excluding those for a named worker.
    pub(crate) wait_keys: BTreeSet<QueueKey>,
}

/// A queue of waiters that have the same selector, worker name and worker count.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct WaitQueue {
    /// The label classes that match the queue's selector.
    pub(crate) classes: BTreeSet<u32>,
    pub(crate) waiters: BTreeSet<Place>,
}

/// The fields of a worker that determine its index entries, apart from its agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WorkerIndexKeys {
    kind: StateKind,
    class: u32,
    admission: bool,
    offer: Option<Offer>,
    idle: Option<LogTime>,
    idle_checking: bool,
    frozen: Option<u64>,
    /// The additional index keys of a worker that has failures or is out of service, or `None` for most workers.
    rare: Option<Box<FailureIndexKeys>>,
}

/// The index keys that a worker has only if it has failures or is out of service.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct FailureIndexKeys {
    /// The probes and steps that sent the worker to Maintenance. Empty for a Retired worker.
    strikes: Strikes<Culprit>,
    failed_probe: Option<Arc<str>>,
    delayed_retry: Option<MaintenanceReason>,
    quarantined: bool,
    absence: Option<(OutOfServiceReason, LogTime)>,
}

impl WorkerIndexKeys {
    pub(crate) fn from_worker(worker: &Worker) -> Self {
        let cleaning = worker.cleaning();
        let (offer, idle) = match &worker.state {
            WorkerState::Available { offer, idle_check_at, .. } => (Some(*offer), *idle_check_at),
            WorkerState::Cleaning(..)
            | WorkerState::Ready { .. }
            | WorkerState::Busy(..)
            | WorkerState::Maintenance(..)
            | WorkerState::Lost { .. }
            | WorkerState::Retired { .. } => (None, None),
        };
        let kind = worker.state.kind();
        Self {
            kind,
            class: worker.class,
            admission: kind == StateKind::Ready && worker.cordon.is_none(),
            offer,
            idle,
            idle_checking: cleaning.is_some_and(|cleaning| cleaning.cause == Cause::IdleCheck),
            frozen: cleaning.map(|cleaning| cleaning.generation),
            rare: if is_in_service_without_failures(worker) { None } else { FailureIndexKeys::from_worker(worker) },
        }
    }

    pub(crate) const fn class(&self) -> u32 {
        self.class
    }

    pub(crate) const fn offer(&self) -> Option<Offer> {
        self.offer
    }

    pub(crate) const fn cleaning_settings_generation(&self) -> Option<u64> {
        self.frozen
    }
}

/// Returns `true` if a worker is in service and has no recorded failures.
fn is_in_service_without_failures(worker: &Worker) -> bool {
    let in_use = match worker.state.kind() {
        StateKind::Cleaning | StateKind::Available | StateKind::Busy => true,
        StateKind::Ready => worker.cordon.is_none(),
        StateKind::Maintenance | StateKind::Lost | StateKind::Retired => false,
    };
    in_use && worker.rare.is_none()
}

impl FailureIndexKeys {
    fn from_worker(worker: &Worker) -> Option<Box<Self>> {
        let retired = worker.state.kind() == StateKind::Retired;
        let keys = Self {
            strikes: if retired { Strikes::new() } else { worker.failures().culprits.clone() },
            failed_probe: worker.failed_probe().cloned(),
            delayed_retry: worker.delayed_retry_cause(),
            quarantined: !retired && worker.failures().quarantined,
            absence: OutOfServiceReason::from_worker(worker),
        };
        (keys != Self::default()).then(|| Box::new(keys))
    }
}

/// Returns the time at which the worker's current state times out, if it has a deadline.
pub(crate) fn deadline(worker: &Worker) -> Option<LogTime> {
    match &worker.state {
        WorkerState::Cleaning(cleaning) => Some(cleaning.deadline),
        WorkerState::Ready { .. } | WorkerState::Available { .. } => None,
        WorkerState::Busy(_) => worker.lease_ends_at(),
        WorkerState::Maintenance(maintenance) => maintenance.lost_at.or(maintenance.retry_at),
        WorkerState::Lost { give_up_at } => Some(*give_up_at),
        WorkerState::Retired { reason, remove_at, acknowledged } => {
            let awaited = !acknowledged && *reason != RetiredReason::Lost && worker.session.is_some();
            (!awaited).then_some(*remove_at)
        }
    }
}

impl Index {
    /// Updates the indexes after a worker's indexed fields have changed. `None` means that the worker does not exist
    /// before or after the change.
    pub(crate) fn reindex_worker(
        &mut self,
        id: &WorkerId,
        before: Option<&WorkerIndexKeys>,
        after: Option<&WorkerIndexKeys>,
    ) {
        let admission = |keys: Option<&WorkerIndexKeys>| keys.is_some_and(|keys| keys.admission);
        match (admission(before), admission(after)) {
            (false, true) => drop(self.admissions.insert(id.clone())),
            (true, false) => drop(self.admissions.remove(id)),
            (true, true) | (false, false) => {}
        }

        let pool = self.pools.get_mut(&id.pool).expect("every worker has a pool");
        if let Some(keys) = before {
            pool.remove(id, keys);
            self.leases -= u64::from(keys.kind == StateKind::Busy);
        }
        if let Some(keys) = after {
            pool.add(id, keys);
            self.leases += u64::from(keys.kind == StateKind::Busy);
        }

        // Most pools have no idle checks.
        if pool.idle_timer.is_some() || !pool.idle.is_empty() {
            self.update_idle_check_timer(&id.pool);
        }
    }

    /// Adds a worker to its agent's list.
    pub(crate) fn add_worker_to_agent(&mut self, agent: &AgentId, id: &WorkerId) {
        self.agent_workers.entry(agent.clone()).or_default().insert(id.clone());
    }

    pub(crate) fn remove_worker_from_agent(&mut self, agent: &AgentId, id: &WorkerId) {
        let workers = self.agent_workers.get_mut(agent).expect("every worker is listed with its agent");
        workers.remove(id);
        if workers.is_empty() {
            self.agent_workers.remove(agent);
        }
    }

    /// Fills the empty indexes from all workers, which must be sorted by ID. Each index is built in bulk, because
    /// inserting workers one by one would take a quarter of the startup time.
    pub(crate) fn build_from_workers<'a>(
        &mut self,
        all: impl Iterator<Item = (&'a WorkerId, &'a Worker)>,
    ) -> Result<(), String> {
        let mut admissions = Vec::new();
        let mut served: BTreeMap<AgentId, Vec<WorkerId>> = BTreeMap::new();
        let mut all = all.peekable();
        while let Some(pool_id) = all.peek().map(|(id, _)| id.pool.clone()) {
            let pool =
                self.pools.get_mut(&pool_id).ok_or_else(|| format!("workers belong to unknown pool {pool_id}"))?;
            let mut free: BTreeMap<u32, Vec<_>> = BTreeMap::new();
            let mut idle = Vec::new();
            while let Some((id, worker)) = all.next_if(|(id, _)| id.pool == pool_id) {
                let keys = WorkerIndexKeys::from_worker(worker);
                let class = pool.classes.get_mut(&keys.class);
                let class = class.ok_or_else(|| format!("worker {id} has unknown class {}", keys.class))?;
                class.members += 1;
                class.counts[keys.kind as usize] += 1;
                pool.add_to_counters(id, &keys);
                admissions.extend(keys.admission.then(|| id.clone()));
                idle.extend(keys.idle.map(|at| (at, id.clone())));
                if let Some(offer) = keys.offer {
                    free.entry(keys.class).or_default().push((offer, id.name.clone()));
                }
                served.entry(worker.agent.clone()).or_default().push(id.clone());
            }

            self.leases += pool.counts[StateKind::Busy as usize];
            pool.idle = idle.into_iter().collect();
            for (class, free) in free {
                pool.classes.get_mut(&class).expect("the entry was just found in this collection").free =
                    free.into_iter().collect();
            }
            let heads = pool.classes.iter().filter_map(|(number, class)| Some((class.free.first()?.clone(), *number)));
            pool.best_free = heads.collect();
        }

        self.admissions = admissions.into_iter().collect();
        self.agent_workers =
            served.into_iter().map(|(agent, workers)| (agent, workers.into_iter().collect())).collect();
        let pools: Vec<_> = self.pools.keys().cloned().collect();
        pools.iter().for_each(|pool| self.update_idle_check_timer(pool));
        Ok(())
    }

    pub(crate) fn add_job_key(&mut self, id: &JobKeyId, row: &JobKey) {
        if row.lives_until < LogTime::MAX {
            self.job_key_ends.insert((row.lives_until, id.clone()));
        }
        self.pools.get_mut(&id.0).expect("a job key has a pool").job_keys += 1;
    }

    pub(crate) fn remove_job_key(&mut self, id: &JobKeyId, row: &JobKey) {
        self.job_key_ends.remove(&(row.lives_until, id.clone()));
        self.pools.get_mut(&id.0).expect("a job key has a pool").job_keys -= 1;
    }

    /// Sets the pool's timer to its next idle check, or clears it if the pool has no room for another check.
    fn update_idle_check_timer(&mut self, id: &PoolId) {
        let Some(pool) = self.pools.get_mut(id) else { return };
        let wanted = if pool.idle_check_capacity() > 0 { pool.idle.first().map(|(at, _)| *at) } else { None };
        if wanted == pool.idle_timer {
            return;
        }
        if let Some(at) = std::mem::replace(&mut pool.idle_timer, wanted) {
            self.timers.remove(&(at, Timer::Idle(id.clone())));
        }
        if let Some(at) = wanted {
            self.timers.insert((at, Timer::Idle(id.clone())));
        }
    }

    pub(crate) fn add_waiter(&mut self, waiter: &Waiter, count: u32) {
        self.timers.insert((waiter.expires_at, Timer::Waiter(waiter.id)));
        let pool = self.pools.get_mut(&waiter.pool).expect("every waiter has a pool");
        pool.waiting += 1;
        *pool.waiting_by_team.entry(waiter.job_labels.get(TEAM_LABEL).cloned()).or_default() += 1;

        let PoolIndex { wait_queues, classes, .. } = pool;
        let key: QueueKey = (waiter.key.clone(), count);
        let queue = wait_queues.entry(key.clone()).or_insert_with(|| {
            let (name, selector) = &waiter.key;
            let fitting = classes.iter_mut().filter(|(_, class)| selector.matches(&class.labels));
            let numbers = fitting.map(|(number, class)| {
                if name.is_none() {
                    class.wait_keys.insert(key.clone());
                }
                *number
            });
            WaitQueue { classes: numbers.collect(), waiters: BTreeSet::new() }
        });
        queue.waiters.insert((waiter.rank, waiter.id));
    }

    pub(crate) fn remove_waiter(&mut self, waiter: &Waiter, count: u32) {
        self.timers.remove(&(waiter.expires_at, Timer::Waiter(waiter.id)));
        let pool = self.pools.get_mut(&waiter.pool).expect("every waiter has a pool");
        pool.waiting -= 1;
        let team = waiter.job_labels.get(TEAM_LABEL).cloned();
        match pool.waiting_by_team.get_mut(&team) {
            Some(waiting) if *waiting > 1 => *waiting -= 1,
            _ => drop(pool.waiting_by_team.remove(&team)),
        }

        let key: QueueKey = (waiter.key.clone(), count);
        let queue = pool.wait_queues.get_mut(&key).expect("every waiter has a queue");
        queue.waiters.remove(&(waiter.rank, waiter.id));
        if !queue.waiters.is_empty() {
            return;
        }
        let queue = pool.wait_queues.remove(&key).expect("the entry was just found in this collection");
        for number in queue.classes {
            let class = pool.classes.get_mut(&number).expect("a queue lists only classes that exist");
            class.wait_keys.remove(&key);
        }
    }
}

impl PoolIndex {
    /// Removes a worker with these keys from the pool's indexes.
    fn remove(&mut self, id: &WorkerId, keys: &WorkerIndexKeys) {
        self.counts[keys.kind as usize] -= 1;
        let class = self.classes.get_mut(&keys.class).expect("every worker belongs to a label class");
        class.members -= 1;
        class.counts[keys.kind as usize] -= 1;

        if let Some(offer) = keys.offer {
            let entry = (offer, id.name.clone());
            let was_best = class.free.first() == Some(&entry);
            class.free.remove(&entry);
            if was_best {
                self.best_free.remove(&entry);
                self.best_free.extend(class.free.first().map(|next| (next.clone(), keys.class)));
            }
        }

        if let Some(at) = keys.idle {
            self.idle.remove(&(at, id.clone()));
        }
        self.idle_checking -= u64::from(keys.idle_checking);
        if let Some(generation) = keys.frozen {
            let runs = self.frozen.get_mut(&generation).expect("every open run is counted");
            *runs -= 1;
            if *runs == 0 {
                self.frozen.remove(&generation);
            }
        }
        if let Some(keys) = &keys.rare {
            self.remove_failure_keys(id, keys);
        }
    }

    fn remove_failure_keys(&mut self, id: &WorkerId, keys: &FailureIndexKeys) {
        for strike in keys.strikes.iter() {
            let slots = self.strikes.get_mut(&strike.cause).expect("every recorded failure is counted in the index");
            let workers =
                slots.get_mut(&breaker_time_slot(strike.at)).expect("every strike is listed in its time slot");
            *workers -= 1;
            if *workers == 0 {
                slots.remove(&breaker_time_slot(strike.at));
            }
            if slots.is_empty() {
                self.strikes.remove(&strike.cause);
            }
        }

        if let Some(probe) = &keys.failed_probe {
            let workers = self.failed_probes.get_mut(probe).expect("every failed probe is listed");
            workers.remove(id);
            if workers.is_empty() {
                self.failed_probes.remove(probe);
            }
        }

        if let Some(cause) = &keys.delayed_retry {
            let workers = self.delayed_retries.get_mut(cause).expect("every delayed retry is listed");
            workers.remove(id);
            if workers.is_empty() {
                self.delayed_retries.remove(cause);
            }
        }

        self.quarantined -= u64::from(keys.quarantined);
        if let Some((absence, since)) = &keys.absence {
            let workers = self.absent.get_mut(absence).expect("every absent worker is listed in the index");
            workers.remove(&(*since, id.name.clone()));
            if workers.is_empty() {
                self.absent.remove(absence);
            }
        }
    }

    /// Adds a worker with these keys to the pool's indexes.
    fn add(&mut self, id: &WorkerId, keys: &WorkerIndexKeys) {
        let class = self.classes.get_mut(&keys.class).expect("every worker belongs to a label class");
        class.members += 1;
        class.counts[keys.kind as usize] += 1;
        if let Some(offer) = keys.offer {
            let entry = (offer, id.name.clone());
            let best = class.free.first();
            if best.is_none_or(|best| entry < *best) {
                if let Some(best) = best {
                    self.best_free.remove(best);
                }
                self.best_free.insert(entry.clone(), keys.class);
            }
            class.free.insert(entry);
        }
        if let Some(at) = keys.idle {
            self.idle.insert((at, id.clone()));
        }
        self.add_to_counters(id, keys);
    }

    /// Adds a worker with these keys to the pool's counters and failure indexes.
    fn add_to_counters(&mut self, id: &WorkerId, keys: &WorkerIndexKeys) {
        self.counts[keys.kind as usize] += 1;
        self.idle_checking += u64::from(keys.idle_checking);
        if let Some(generation) = keys.frozen {
            *self.frozen.entry(generation).or_default() += 1;
        }
        if let Some(keys) = &keys.rare {
            self.add_failure_keys(id, keys);
        }
    }

    fn add_failure_keys(&mut self, id: &WorkerId, keys: &FailureIndexKeys) {
        for strike in keys.strikes.iter() {
            *self.strikes.entry(strike.cause.clone()).or_default().entry(breaker_time_slot(strike.at)).or_default() +=
                1;
        }
        if let Some(probe) = &keys.failed_probe {
            self.failed_probes.entry(probe.clone()).or_default().insert(id.clone());
        }
        if let Some(cause) = &keys.delayed_retry {
            self.delayed_retries.entry(cause.clone()).or_default().insert(id.clone());
        }
        self.quarantined += u64::from(keys.quarantined);
        if let Some((absence, since)) = &keys.absence {
            self.absent.entry(absence.clone()).or_default().insert((*since, id.name.clone()));
        }
    }

    /// Returns the number of additional idle checks that may start. The total is limited to 5% of the workers that are
    /// not Retired, but at least one.
    pub(crate) fn idle_check_capacity(&self) -> u64 {
        let limit = (self.non_retired_count() * limits::IDLE_CHECK_PERMILLE_MAX as u64 / 1_000).max(1);
        limit.saturating_sub(self.idle_checking)
    }

    /// Returns the number of workers that are not Retired.
    pub(crate) fn non_retired_count(&self) -> u64 {
        self.counts.iter().sum::<u64>() - self.counts[StateKind::Retired as usize]
    }

    /// Returns the number of workers that the probe or cleaning step `culprit` sent to Maintenance since the start of
    /// the counting interval that contains `from`.
    pub(crate) fn failure_count_since(&self, culprit: &Culprit, from: LogTime) -> u64 {
        self.strikes
            .get(culprit)
            .map_or(0, |slots| slots.range(breaker_time_slot(from)..).map(|(_, workers)| workers).sum())
    }

    pub(crate) fn add_class(&mut self, number: u32, labels: &Arc<Labels>) {
        self.class_by_labels.insert(labels.clone(), number);
        let mut class = ClassIndex { labels: labels.clone(), ..ClassIndex::default() };
        for (key, queue) in &mut self.wait_queues {
            let ((name, selector), _) = key;
            if selector.matches(labels) {
                queue.classes.insert(number);
                if name.is_none() {
                    class.wait_keys.insert(key.clone());
                }
            }
        }
        self.classes.insert(number, class);
    }

    pub(crate) fn remove_class(&mut self, number: u32) {
        let class = self.classes.remove(&number).expect("only classes that exist are removed");
        self.class_by_labels.remove(&class.labels);
        for queue in self.wait_queues.values_mut() {
            queue.classes.remove(&number);
        }
    }

    /// Returns the classes that match a queue and have a free worker, in no particular order.
    pub(crate) fn classes_with_free_workers(&self, queue: &WaitQueue) -> Vec<u32> {
        if self.best_free.len() < queue.classes.len() {
            self.best_free.values().copied().filter(|class| queue.classes.contains(class)).collect()
        } else {
            queue.classes.iter().copied().filter(|class| !self.classes[class].free.is_empty()).collect()
        }
    }

    /// Returns the number of workers in each state that match a queue.
    pub(crate) fn matching_workers_by_state(&self, queue: &WaitQueue) -> [u64; 7] {
        let mut sums = [0; 7];
        for class in queue.classes.iter().filter_map(|number| self.classes.get(number)) {
            sums.iter_mut().zip(class.counts).for_each(|(sum, count)| *sum += count);
        }
        sums
    }

    /// Returns the first waiter of a queue, for which free workers are reserved. Returns `None` if it wants more
    /// workers than are free, leased or being cleaned, since reserving them would only block others.
    pub(crate) fn first_in_turn(&self, key: &QueueKey) -> Option<Place> {
        let queue = self.wait_queues.get(key)?;
        let count = u64::from(key.1);
        queue.waiters.first().copied().filter(|_| count == 1 || self.has_workers_in_service(queue, count))
    }

    /// Returns `true` if the queue's waiters want exactly one more worker than are free, leased or being cleaned.
    pub(crate) fn is_one_worker_short(&self, key: &QueueKey) -> bool {
        let queue = self.wait_queues.get(key);
        let count = u64::from(key.1);
        queue.is_some_and(|queue| {
            count > 1 && !self.has_workers_in_service(queue, count) && self.has_workers_in_service(queue, count - 1)
        })
    }

    /// Returns `true` if at least `count` of the workers that match a queue are free, leased or being cleaned.
    fn has_workers_in_service(&self, queue: &WaitQueue, count: u64) -> bool {
        let mut found = 0;
        queue.classes.iter().filter_map(|number| self.classes.get(number)).any(|class| {
            found += count_in_service(&class.counts);
            found >= count
        })
    }

    /// Returns the queues that wait for the worker with this name.
    pub(crate) fn queues_for_worker(&self, name: &Arc<str>) -> impl Iterator<Item = (&QueueKey, &WaitQueue)> {
        let first: QueueKey = ((Some(name.clone()), Arc::default()), 0);
        let name = name.clone();
        self.wait_queues.range(first..).take_while(move |(key, _)| key.0.0.as_ref() == Some(&name))
    }
}
