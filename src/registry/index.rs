//! The indexes: everything that can be computed from the tables, kept so that no path scans them.
//!
//! What the indexes hold of a worker follows from its [`IndexKeys`], but for the list of its agent; a change takes the keys before
//! and after and moves only what differs. Workers' deadlines are not here but in `State::deadlines`.
//!
//! Invariants
//! * The indexes equal those that are built anew from the tables; `State::check` compares them.
//!
//! Never here: decisions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::failure_policy::{Culprit, JobKey, JobKeyId, Strikes, slot};
use crate::id::{AccountId, AgentId, ClientId, PoolId, SessionId, WaiterId, WorkerId};
use crate::limits;
use crate::needs::Absence;
use crate::queue::coming;
use crate::selector::Labels;
use crate::sharing::index::ShareIndex;
use crate::time::LogTime;
use crate::waiter::{Place, QueueKey, Waiter};
use crate::warm::WarmIndex;
use crate::worker::{Cause, MaintenanceReason, Offer, RetiredReason, StateKind, Worker, WorkerState};

/// Whose deadline it is, where it is not a worker's.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// A waiter's end.
    Waiter(WaiterId),
    /// The next idle check of a pool that may have one more.
    Idle(PoolId),
}

/// All indexes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Index {
    pub(crate) timers: BTreeSet<(LogTime, Timer)>,
    /// Ready workers without a cordon.
    pub(crate) admissions: BTreeSet<WorkerId>,
    /// Pools with pending grants.
    pub(crate) pending_grants: BTreeSet<PoolId>,
    /// Pools that are deleted and not yet empty.
    pub(crate) closed: BTreeSet<PoolId>,
    pub(crate) sessions: BTreeMap<SessionId, AgentId>,
    pub(crate) agent_workers: BTreeMap<AgentId, BTreeSet<WorkerId>>,
    pub(crate) pools: BTreeMap<PoolId, PoolIndex>,
    /// Of the pools that have `share_by`, `make_way` or limits.
    pub(crate) shares: BTreeMap<PoolId, ShareIndex>,
    pub(crate) client_ends: BTreeSet<(LogTime, ClientId)>,
    /// Accounts that end.
    pub(crate) account_ends: BTreeSet<(LogTime, AccountId)>,
    /// Job keys that are not blocked, by the time at which they are forgotten.
    pub(crate) job_key_ends: BTreeSet<(LogTime, JobKeyId)>,
    /// Probes that are suspended.
    pub(crate) suspended: BTreeSet<(PoolId, Arc<str>)>,
}

/// The indexes of one pool.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PoolIndex {
    /// Workers by state, in the order of [`StateKind::ALL`].
    pub(crate) counts: [u64; 7],
    pub(crate) class_of: BTreeMap<Arc<Labels>, u32>,
    pub(crate) classes: BTreeMap<u32, ClassIndex>,
    pub(crate) wait_queues: BTreeMap<QueueKey, WaitQueue>,
    pub(crate) waiting: u64,
    /// Job keys that something counts against.
    pub(crate) job_keys: u64,
    /// Open runs by the generation that they froze.
    pub(crate) frozen: BTreeMap<u64, u64>,
    /// Free workers by the time of their idle check.
    pub(crate) idle: BTreeSet<(LogTime, WorkerId)>,
    /// Workers in an idle check.
    pub(crate) idle_checking: u64,
    /// How many workers went to Maintenance for a probe or step, by the slot of the last time.
    pub(crate) strikes: BTreeMap<Culprit, BTreeMap<u64, u64>>,
    /// Workers that are served and in Maintenance for one probe alone, by that probe.
    pub(crate) failed_probes: BTreeMap<Arc<str>, BTreeSet<WorkerId>>,
    /// The number of rows in `State::failed_checks`, by cause.
    pub(crate) failing: BTreeMap<MaintenanceReason, u64>,
    /// Workers by their [`Worker::delayed_retry_cause`].
    pub(crate) delayed_retries: BTreeMap<MaintenanceReason, BTreeSet<WorkerId>>,
    /// The number of quarantined workers that are not Retired.
    pub(crate) quarantined: u64,
    /// Workers that do not come back by themselves, by what keeps them, since when.
    pub(crate) absent: BTreeMap<Absence, BTreeSet<(LogTime, Arc<str>)>>,
    pub(crate) warm: WarmIndex,
    /// The pool's entry among the timers.
    idle_timer: Option<LogTime>,
}

/// The indexes of one class.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ClassIndex {
    pub(crate) labels: Arc<Labels>,
    pub(crate) members: u64,
    /// The same by state, in the order of [`StateKind::ALL`].
    pub(crate) counts: [u64; 7],
    /// Available workers in the order of the choice.
    pub(crate) free: BTreeSet<(Offer, Arc<str>)>,
    /// Wait queues for any worker, not a named one, that this class fits.
    pub(crate) wait_keys: BTreeSet<QueueKey>,
}

/// Waiters for the same workers, and for as many.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct WaitQueue {
    /// Classes that fit the selector.
    pub(crate) classes: BTreeSet<u32>,
    pub(crate) waiters: BTreeSet<Place>,
}

/// What the indexes hold of a worker, but for its agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct IndexKeys {
    kind: StateKind,
    class: u32,
    admission: bool,
    offer: Option<Offer>,
    idle: Option<LogTime>,
    idle_checking: bool,
    frozen: Option<u64>,
    /// `None` where there is nothing in it, as of most workers.
    rare: Option<Box<RareKeys>>,
}

/// What the indexes hold of a worker that has failed or is away.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct RareKeys {
    /// The probes and steps for which it went to Maintenance; none of a worker that is out of use for ever.
    strikes: Strikes<Culprit>,
    failed_probe: Option<Arc<str>>,
    delayed_retry: Option<MaintenanceReason>,
    quarantined: bool,
    absence: Option<(Absence, LogTime)>,
}

impl IndexKeys {
    pub(crate) fn of(worker: &Worker) -> Self {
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
            rare: if is_plain(worker) { None } else { RareKeys::of(worker) },
        }
    }

    pub(crate) const fn class(&self) -> u32 {
        self.class
    }

    pub(crate) const fn offer(&self) -> Option<Offer> {
        self.offer
    }

    pub(crate) const fn frozen(&self) -> Option<u64> {
        self.frozen
    }
}

/// Whether a worker is in use, and nothing counts against it.
fn is_plain(worker: &Worker) -> bool {
    let in_use = match worker.state.kind() {
        StateKind::Cleaning | StateKind::Available | StateKind::Busy => true,
        StateKind::Ready => worker.cordon.is_none(),
        StateKind::Maintenance | StateKind::Lost | StateKind::Retired => false,
    };
    in_use && worker.rare.is_none()
}

impl RareKeys {
    fn of(worker: &Worker) -> Option<Box<Self>> {
        let retired = worker.state.kind() == StateKind::Retired;
        let keys = Self {
            strikes: if retired { Strikes::new() } else { worker.failures().culprits.clone() },
            failed_probe: worker.failed_probe().cloned(),
            delayed_retry: worker.delayed_retry_cause(),
            quarantined: !retired && worker.failures().quarantined,
            absence: Absence::of(worker),
        };
        (keys != Self::default()).then(|| Box::new(keys))
    }
}

/// When the worker's next step is due, if it has a deadline.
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
    /// Moves the indexes from a worker's keys before to those after; `None` where there is no row.
    pub(crate) fn move_worker(&mut self, id: &WorkerId, before: Option<&IndexKeys>, after: Option<&IndexKeys>) {
        let admission = |keys: Option<&IndexKeys>| keys.is_some_and(|keys| keys.admission);
        match (admission(before), admission(after)) {
            (false, true) => drop(self.admissions.insert(id.clone())),
            (true, false) => drop(self.admissions.remove(id)),
            (true, true) | (false, false) => {}
        }
        let pool = self.pools.get_mut(&id.pool).expect("every worker has a pool");
        if let Some(keys) = before {
            pool.remove(id, keys);
        }
        if let Some(keys) = after {
            pool.add(id, keys);
        }
        // Most pools have no idle checks.
        if pool.idle_timer.is_some() || !pool.idle.is_empty() {
            self.refresh_idle(&id.pool);
        }
    }

    /// Lists a worker with its agent.
    pub(crate) fn list_worker(&mut self, agent: &AgentId, id: &WorkerId) {
        self.agent_workers.entry(agent.clone()).or_default().insert(id.clone());
    }

    pub(crate) fn unlist_worker(&mut self, agent: &AgentId, id: &WorkerId) {
        let workers = self.agent_workers.get_mut(agent).expect("every worker is listed with its agent");
        workers.remove(id);
        if workers.is_empty() {
            self.agent_workers.remove(agent);
        }
    }

    /// Takes in all workers, in the order of their ids, where there was none: what each index lists is gathered and ordered at once,
    /// for to search the place of each worker in each would take a quarter of a start.
    pub(crate) fn fill<'a>(&mut self, all: impl Iterator<Item = (&'a WorkerId, &'a Worker)>) -> Result<(), String> {
        let mut admissions = Vec::new();
        let mut served: BTreeMap<AgentId, Vec<WorkerId>> = BTreeMap::new();
        let mut all = all.peekable();
        while let Some(pool_id) = all.peek().map(|(id, _)| id.pool.clone()) {
            let pool = self.pools.get_mut(&pool_id).ok_or_else(|| format!("workers of no pool {pool_id}"))?;
            let (mut free, mut idle): (BTreeMap<u32, Vec<_>>, _) = (BTreeMap::new(), Vec::new());
            while let Some((id, worker)) = all.next_if(|(id, _)| id.pool == pool_id) {
                let keys = IndexKeys::of(worker);
                let class = pool.classes.get_mut(&keys.class);
                let class = class.ok_or_else(|| format!("worker {id} of no class {}", keys.class))?;
                class.members += 1;
                class.counts[keys.kind as usize] += 1;
                pool.count(id, &keys);
                admissions.extend(keys.admission.then(|| id.clone()));
                idle.extend(keys.idle.map(|at| (at, id.clone())));
                if let Some(offer) = keys.offer {
                    free.entry(keys.class).or_default().push((offer, id.name.clone()));
                }
                served.entry(worker.agent.clone()).or_default().push(id.clone());
            }
            pool.idle = idle.into_iter().collect();
            for (class, free) in free {
                pool.classes.get_mut(&class).expect("it was there a moment ago").free = free.into_iter().collect();
            }
        }
        self.admissions = admissions.into_iter().collect();
        self.agent_workers =
            served.into_iter().map(|(agent, workers)| (agent, workers.into_iter().collect())).collect();
        let pools: Vec<_> = self.pools.keys().cloned().collect();
        pools.iter().for_each(|pool| self.refresh_idle(pool));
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

    /// Sets the pool's timer to its first idle check, where it may have one more.
    fn refresh_idle(&mut self, id: &PoolId) {
        let Some(pool) = self.pools.get_mut(id) else { return };
        let wanted = if pool.idle_room() > 0 { pool.idle.first().map(|(at, _)| *at) } else { None };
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
        let PoolIndex { wait_queues, classes, .. } = pool;
        let key: QueueKey = (waiter.key.clone(), count);
        let queue = wait_queues.entry(key.clone()).or_insert_with(|| {
            let (name, selector) = &waiter.key;
            let fitting = classes.iter_mut().filter(|(_, class)| selector.matches(&class.labels));
            let mut queue = WaitQueue::default();
            for (number, class) in fitting {
                queue.classes.insert(*number);
                if name.is_none() {
                    class.wait_keys.insert(key.clone());
                }
            }
            queue
        });
        queue.waiters.insert((waiter.rank, waiter.id));
    }

    pub(crate) fn remove_waiter(&mut self, waiter: &Waiter, count: u32) {
        self.timers.remove(&(waiter.expires_at, Timer::Waiter(waiter.id)));
        let pool = self.pools.get_mut(&waiter.pool).expect("every waiter has a pool");
        pool.waiting -= 1;
        let key: QueueKey = (waiter.key.clone(), count);
        let queue = pool.wait_queues.get_mut(&key).expect("every waiter has a queue");
        queue.waiters.remove(&(waiter.rank, waiter.id));
        if !queue.waiters.is_empty() {
            return;
        }
        let queue = pool.wait_queues.remove(&key).expect("it was there a moment ago");
        for number in queue.classes {
            let class = pool.classes.get_mut(&number).expect("a queue lists only classes that exist");
            class.wait_keys.remove(&key);
        }
    }
}

impl PoolIndex {
    /// Takes a worker with these keys out.
    fn remove(&mut self, id: &WorkerId, keys: &IndexKeys) {
        self.counts[keys.kind as usize] -= 1;
        let class = self.classes.get_mut(&keys.class).expect("every worker has a class");
        class.members -= 1;
        class.counts[keys.kind as usize] -= 1;
        if let Some(offer) = keys.offer {
            class.free.remove(&(offer, id.name.clone()));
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
            self.remove_rare(id, keys);
        }
    }

    fn remove_rare(&mut self, id: &WorkerId, keys: &RareKeys) {
        for strike in keys.strikes.iter() {
            let slots = self.strikes.get_mut(&strike.cause).expect("every strike is counted");
            let workers = slots.get_mut(&slot(strike.at)).expect("in its slot");
            *workers -= 1;
            if *workers == 0 {
                slots.remove(&slot(strike.at));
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
            let workers = self.absent.get_mut(absence).expect("every absence is listed");
            workers.remove(&(*since, id.name.clone()));
            if workers.is_empty() {
                self.absent.remove(absence);
            }
        }
    }

    /// Takes a worker with these keys in.
    fn add(&mut self, id: &WorkerId, keys: &IndexKeys) {
        let class = self.classes.get_mut(&keys.class).expect("every worker has a class");
        class.members += 1;
        class.counts[keys.kind as usize] += 1;
        if let Some(offer) = keys.offer {
            class.free.insert((offer, id.name.clone()));
        }
        if let Some(at) = keys.idle {
            self.idle.insert((at, id.clone()));
        }
        self.count(id, keys);
    }

    /// Counts a worker with these keys in.
    fn count(&mut self, id: &WorkerId, keys: &IndexKeys) {
        self.counts[keys.kind as usize] += 1;
        self.idle_checking += u64::from(keys.idle_checking);
        if let Some(generation) = keys.frozen {
            *self.frozen.entry(generation).or_default() += 1;
        }
        if let Some(keys) = &keys.rare {
            self.count_rare(id, keys);
        }
    }

    fn count_rare(&mut self, id: &WorkerId, keys: &RareKeys) {
        for strike in keys.strikes.iter() {
            *self.strikes.entry(strike.cause.clone()).or_default().entry(slot(strike.at)).or_default() += 1;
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

    /// How many more idle checks may run: 5 % of the workers that are not Retired, at least one, less those that run.
    pub(crate) fn idle_room(&self) -> u64 {
        let most = (self.living() * limits::IDLE_CHECK_PERMILLE_MAX as u64 / 1_000).max(1);
        most.saturating_sub(self.idle_checking)
    }

    /// Workers that are not Retired.
    pub(crate) fn living(&self) -> u64 {
        self.counts.iter().sum::<u64>() - self.counts[StateKind::Retired as usize]
    }

    /// How many workers went to Maintenance for this since then, to the slot.
    pub(crate) fn strikes_since(&self, culprit: &Culprit, from: LogTime) -> u64 {
        self.strikes.get(culprit).map_or(0, |slots| slots.range(slot(from)..).map(|(_, workers)| workers).sum())
    }

    pub(crate) fn add_class(&mut self, number: u32, labels: &Arc<Labels>) {
        self.class_of.insert(labels.clone(), number);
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
        self.class_of.remove(&class.labels);
        for queue in self.wait_queues.values_mut() {
            queue.classes.remove(&number);
        }
    }

    /// Workers of the classes that fit a queue, by state.
    pub(crate) fn fitting(&self, queue: &WaitQueue) -> [u64; 7] {
        let mut sums = [0; 7];
        for class in queue.classes.iter().filter_map(|number| self.classes.get(number)) {
            sums.iter_mut().zip(class.counts).for_each(|(sum, count)| *sum += count);
        }
        sums
    }

    /// The first waiter of a queue, in whose turn free workers are kept for it. None where it wants more workers than are free,
    /// in use or being cleaned: it would keep them from others, and wait in vain.
    pub(crate) fn first_in_turn(&self, key: &QueueKey) -> Option<Place> {
        let queue = self.wait_queues.get(key)?;
        let count = u64::from(key.1);
        queue.waiters.first().copied().filter(|_| count == 1 || self.has_coming(queue, count))
    }

    /// Whether each of a queue's waiters wants one worker more than are free, in use or being cleaned.
    pub(crate) fn lacks_one(&self, key: &QueueKey) -> bool {
        let (queue, count) = (self.wait_queues.get(key), u64::from(key.1));
        queue.is_some_and(|queue| count > 1 && !self.has_coming(queue, count) && self.has_coming(queue, count - 1))
    }

    /// Whether at least so many of the workers that fit a queue are free, in use or being cleaned.
    fn has_coming(&self, queue: &WaitQueue, count: u64) -> bool {
        let mut found = 0;
        queue.classes.iter().filter_map(|number| self.classes.get(number)).any(|class| {
            found += coming(&class.counts);
            found >= count
        })
    }

    /// The queues that wait for one worker by its name.
    pub(crate) fn named(&self, name: &Arc<str>) -> impl Iterator<Item = (&QueueKey, &WaitQueue)> {
        let first: QueueKey = ((Some(name.clone()), Arc::default()), 0);
        let name = name.clone();
        self.wait_queues.range(first..).take_while(move |(key, _)| key.0.0.as_ref() == Some(&name))
    }
}
