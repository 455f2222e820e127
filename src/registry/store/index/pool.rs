//! The indexes of one pool: its workers by labels, state and failure, and its queues of waiting requests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::class_set::{ClassSet, CountsByClass};
use super::keys::{FailureIndexKeys, WorkerIndexKeys};
use super::labels::LabelIndex;
use crate::id::WorkerId;
use crate::limits;
use crate::model::failure_policy::{Culprit, breaker_time_slot};
use crate::model::worker::{MaintenanceReason, Offer, StateKind};
use crate::needs::{Impediment, OutOfServiceReason};
use crate::scheduling::affinity::FreeWorkersByCache;
use crate::scheduling::queue::{IN_SERVICE_STATES, count_in_service};
use crate::scheduling::selector::Labels;
use crate::scheduling::waiter::{Place, QueueKey};
use crate::time::LogTime;

/// The indexes of one pool.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PoolIndex {
    /// The number of workers in each state, in the order of [`StateKind::ALL`].
    pub(crate) counts: [u64; 7],
    pub(crate) class_by_labels: BTreeMap<Arc<Labels>, u32>,
    pub(crate) classes: BTreeMap<u32, ClassIndex>,
    pub(crate) labels: LabelIndex,
    pub(crate) workers: WorkersByState,
    /// The label classes that have a free worker.
    pub(crate) free_classes: ClassSet,
    /// The free worker that would be chosen first in each label class (a group of workers with identical labels). The
    /// map goes from the worker's sort key and name to its class number, so the most preferred worker comes first.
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
    /// The number of workers that are being cleaned and checked again because they were idle for a long time.
    pub(crate) idle_checking: u64,
    /// The number of workers with each [`Impediment`], in the order of its variants.
    pub(crate) impeded: [u64; 4],
    /// The number of workers that each probe or step sent to Maintenance, by the time slot of their latest failure.
    pub(crate) strikes: BTreeMap<Culprit, BTreeMap<u64, u64>>,
    /// The connected workers that are in Maintenance only because of one probe, by probe name.
    pub(crate) failed_probes: BTreeMap<Arc<str>, BTreeSet<WorkerId>>,
    /// The number of workers that failed their last check, by cause.
    pub(crate) failing: BTreeMap<MaintenanceReason, u64>,
    /// The workers in Maintenance whose next retry is distant or needs an operator, grouped by cause. See
    /// [`Worker::delayed_retry_cause`](crate::model::worker::Worker::delayed_retry_cause).
    pub(crate) delayed_retries: BTreeMap<MaintenanceReason, BTreeSet<WorkerId>>,
    /// The number of quarantined workers that are not Retired.
    pub(crate) quarantined: u64,
    /// The workers that have an order from a selection, which a new worker of their host may inherit.
    pub(crate) selected: BTreeSet<WorkerId>,
    /// The workers that will not return to service on their own, by cause and start time.
    pub(crate) absent: BTreeMap<OutOfServiceReason, BTreeSet<(LogTime, Arc<str>)>>,
    pub(crate) warm: FreeWorkersByCache,
    /// The time of the pool's next idle check as recorded in `Index::timers`, if it has one.
    pub(super) idle_timer: Option<LogTime>,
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
}

/// A queue of waiters that have the same selector, worker name and worker count.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct WaitQueue {
    /// The label classes that match the queue's selector. Snapshots of the queue share the set.
    pub(crate) classes: Arc<ClassSet>,
    pub(crate) waiters: BTreeSet<Place>,
}

/// The number of each label class's workers in each state, in the order of [`StateKind::ALL`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct WorkersByState([CountsByClass; 7]);

impl WorkersByState {
    /// Returns the number of workers in each state that belong to `classes`.
    pub(crate) fn count(&self, classes: &ClassSet) -> [u64; 7] {
        self.0.each_ref().map(|counts| counts.sum(classes))
    }

    /// Returns `true` if at least `count` workers of `classes` are free, leased or being cleaned.
    pub(crate) fn has_in_service(&self, classes: &ClassSet, count: u64) -> bool {
        let mut found = 0;
        IN_SERVICE_STATES.into_iter().any(|kind| {
            found += self.0[kind as usize].sum(classes);
            found >= count
        })
    }
}

impl PoolIndex {
    /// Removes a worker from the pool's indexes. `keys` must be the values under which it was added.
    pub(super) fn remove(&mut self, id: &WorkerId, keys: &WorkerIndexKeys) {
        self.counts[keys.kind as usize] -= 1;
        let class = self.classes.get_mut(&keys.class).expect("every worker belongs to a label class");
        class.members -= 1;
        let count = &mut class.counts[keys.kind as usize];
        self.workers.0[keys.kind as usize].change(keys.class, *count, *count - 1);
        *count -= 1;

        if let Some(offer) = keys.offer {
            let entry = (offer, id.name.clone());
            let was_best = class.free.first() == Some(&entry);
            class.free.remove(&entry);
            if was_best {
                self.best_free.remove(&entry);
                self.best_free.extend(class.free.first().map(|next| (next.clone(), keys.class)));
            }
            if class.free.is_empty() {
                self.free_classes.remove(keys.class);
            }
        }

        if let Some(at) = keys.idle {
            self.idle.remove(&(at, id.clone()));
        }
        self.idle_checking -= u64::from(keys.idle_checking);
        if let Some(impediment) = keys.impediment {
            self.impeded[impediment as usize] -= 1;
        }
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
        self.selected.remove(id);
        if let Some((absence, since)) = &keys.absence {
            let workers = self.absent.get_mut(absence).expect("every absent worker is listed in the index");
            workers.remove(&(*since, id.name.clone()));
            if workers.is_empty() {
                self.absent.remove(absence);
            }
        }
    }

    /// Adds a worker to the pool's indexes. `keys` holds the values to list it under, such as its state.
    pub(super) fn add(&mut self, id: &WorkerId, keys: &WorkerIndexKeys) {
        let class = self.classes.get_mut(&keys.class).expect("every worker belongs to a label class");
        class.members += 1;
        let count = &mut class.counts[keys.kind as usize];
        self.workers.0[keys.kind as usize].change(keys.class, *count, *count + 1);
        *count += 1;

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
            self.free_classes.insert(keys.class);
        }
        if let Some(at) = keys.idle {
            self.idle.insert((at, id.clone()));
        }
        self.add_to_counters(id, keys);
    }

    /// Fills the empty `workers` and `free_classes` from the classes, after those were built in bulk.
    pub(super) fn index_class_counts(&mut self) {
        for (number, class) in &self.classes {
            self.workers.0.iter_mut().zip(class.counts).for_each(|(counts, count)| counts.change(*number, 0, count));
            if !class.free.is_empty() {
                self.free_classes.insert(*number);
            }
        }
    }

    /// Adds a worker with these keys to the pool's counters and failure indexes.
    pub(super) fn add_to_counters(&mut self, id: &WorkerId, keys: &WorkerIndexKeys) {
        self.counts[keys.kind as usize] += 1;
        self.idle_checking += u64::from(keys.idle_checking);
        if let Some(impediment) = keys.impediment {
            self.impeded[impediment as usize] += 1;
        }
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
        self.selected.extend(keys.is_selected.then(|| id.clone()));
        if let Some((absence, since)) = &keys.absence {
            self.absent.entry(absence.clone()).or_default().insert((*since, id.name.clone()));
        }
    }

    /// Returns how many more idle workers may start their periodic health check now. At most 5% of the workers that are
    /// not Retired are checked at once, but one is always allowed.
    pub(crate) fn idle_check_capacity(&self) -> u64 {
        let limit = (self.non_retired_count() * limits::IDLE_CHECK_PERMILLE_MAX as u64 / 1_000).max(1);
        limit.saturating_sub(self.idle_checking)
    }

    /// Returns the number of workers that are free, or will be after their job or a routine cleaning.
    pub(crate) fn working_count(&self) -> u64 {
        count_in_service(&self.counts) - self.impeded.iter().sum::<u64>()
    }

    pub(crate) fn impeded_count(&self, impediment: Impediment) -> u64 {
        self.impeded[impediment as usize]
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
        self.labels.add(number, labels);
        for (((_, selector), _), queue) in &mut self.wait_queues {
            if selector.matches(labels) {
                Arc::make_mut(&mut queue.classes).insert(number);
            }
        }
        self.classes.insert(number, ClassIndex { labels: labels.clone(), ..ClassIndex::default() });
    }

    pub(crate) fn remove_class(&mut self, number: u32) {
        let class = self.classes.remove(&number).expect("only classes that exist are removed");
        self.class_by_labels.remove(&class.labels);
        self.labels.remove(number, &class.labels);
        for queue in self.wait_queues.values_mut().filter(|queue| queue.classes.contains(number)) {
            Arc::make_mut(&mut queue.classes).remove(number);
        }
    }

    /// Returns the queues that do not ask for a worker by name.
    pub(crate) fn unnamed_queues(&self) -> impl Iterator<Item = (&QueueKey, &WaitQueue)> {
        self.wait_queues.iter().take_while(|(((name, _), _), _)| name.is_none())
    }

    /// Returns the queues that accept any worker of a label class.
    pub(crate) fn queues_for_class(&self, class: u32) -> impl Iterator<Item = (&QueueKey, &WaitQueue)> {
        self.unnamed_queues().filter(move |(_, queue)| queue.classes.contains(class))
    }

    /// Returns the position of the request at the front of queue `key`, for which free workers are reserved. Returns
    /// `None` if it wants several workers and too few are free, leased or being cleaned. Reserving those would only
    /// block other requests.
    pub(crate) fn first_in_turn(&self, key: &QueueKey) -> Option<Place> {
        self.first_in_queue(self.wait_queues.get_key_value(key)?)
    }

    /// Like [`Self::first_in_turn`], for a queue that the caller has already found.
    pub(crate) fn first_in_queue(&self, ((_, count), queue): (&QueueKey, &WaitQueue)) -> Option<Place> {
        let is_satisfiable = *count == 1 || self.workers.has_in_service(&queue.classes, u64::from(*count));
        queue.waiters.first().copied().filter(|_| is_satisfiable)
    }

    /// Returns `true` if each request in a queue wants several workers, and the pool has exactly one too few.
    /// Matching workers count if they are free, leased or being cleaned.
    pub(crate) fn is_one_worker_short(&self, ((_, count), queue): (&QueueKey, &WaitQueue)) -> bool {
        *count > 1 && count_in_service(&self.workers.count(&queue.classes)) + 1 == u64::from(*count)
    }

    /// Returns the queues that wait for the worker with this name.
    pub(crate) fn queues_for_worker(&self, name: &Arc<str>) -> impl Iterator<Item = (&QueueKey, &WaitQueue)> {
        let first: QueueKey = ((Some(name.clone()), Arc::default()), 0);
        let name = name.clone();
        self.wait_queues.range(first..).take_while(move |(key, _)| key.0.0.as_ref() == Some(&name))
    }
}
