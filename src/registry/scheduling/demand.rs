//! Determines which waiting jobs could run if their pool had more workers. Only those justify adding or keeping a host.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::id::PoolId;
use crate::model::host::Host;
use crate::model::worker::StateKind;
use crate::scheduling::queue::{IN_SERVICE_STATES, Outlook, QueueSnapshot, Wanting, count_in_service};
use crate::scheduling::selector::{Labels, Selector};
use crate::scheduling::waiter::WaitKey;
use crate::store::index::ClassSet;
use crate::store::state::State;

/// The maximum number of queued requests that are read to estimate how many workers a pool needs. It bounds the time
/// for which the state is locked.
const SAMPLE_SIZE: usize = 10_000;

/// The number and labels of the workers on each host that the host controller adds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostShape {
    /// The number of workers.
    pub workers: u32,
    /// The labels of the workers.
    pub labels: Labels,
}

/// The demand that a pool's waiting jobs place on its hosts.
#[derive(Debug, Default)]
pub struct HostDemand {
    /// The number of missing workers for each selector.
    pub shortages: Vec<(Arc<Selector>, u64)>,
    /// The label classes (groups of workers with identical labels) whose free workers are reserved for a job that is
    /// waiting for several workers.
    wanted_classes: ClassSet,
}

impl HostDemand {
    /// Returns `true` if one of a host's free workers is reserved for a job that is waiting to get several workers at
    /// once. `free_classes` comes from [`State::free_classes_of`].
    pub fn wants(&self, free_classes: &ClassSet) -> bool {
        !self.wanted_classes.is_disjoint(free_classes)
    }

    /// Returns the number of missing workers over all selectors.
    pub fn missing_workers(&self) -> u64 {
        self.shortages.iter().map(|(_, workers)| workers).sum()
    }
}

/// The parts of the state that a [`HostDemand`] needs. Take it under the state's lock, and call [`Self::estimate`]
/// after releasing the lock.
#[derive(Debug, Default)]
pub struct DemandSnapshot<'a> {
    /// The requests at the front of each queue, in no particular order.
    queue: Vec<Wanting>,
    counts: QueueSnapshot,
    growth: Option<Growth<'a>>,
}

/// Describes how far a pool can grow by managed hosts.
#[derive(Debug)]
struct Growth<'a> {
    shape: &'a HostShape,
    /// The number of workers that `hosts.max` hosts have.
    max_managed: u64,
    /// The number of the managed hosts' workers that are in service, by label class.
    managed_by_class: BTreeMap<u32, u64>,
}

impl DemandSnapshot<'_> {
    /// Estimates how many more workers the pool's waiting jobs need, and which free workers are reserved for them.
    pub fn estimate(self) -> HostDemand {
        let Self { mut queue, counts, growth } = self;
        queue.sort_by_key(|(waiter, _)| (waiter.rank, waiter.id));
        let outlook = counts.outlook();
        if let Some(growth) = &growth {
            let capacity = growth.capacity_at_maximum(&outlook);
            queue.retain(|(waiter, count)| u64::from(*count) <= capacity[&waiter.key]);
        }
        let mut queue = outlook.filter_by_limits(&queue, growth.is_some());

        let collecting = queue.iter().filter(|(_, count)| *count > 1);
        let collecting: BTreeSet<&WaitKey> = collecting.map(|(waiter, _)| &waiter.key).collect();
        let wanted_classes = ClassSet::union(collecting.into_iter().map(|key| &*outlook.fitting[key].classes));

        queue.retain(|(waiter, _)| growth.as_ref().is_none_or(|growth| waiter.key.1.matches(&growth.shape.labels)));
        HostDemand { shortages: outlook.short(&queue), wanted_classes }
    }
}

impl Growth<'_> {
    /// Returns, for each selector and worker name that requests are waiting for, how many matching workers the pool
    /// could have if it grew to `hosts.max` hosts.
    fn capacity_at_maximum<'a>(&self, outlook: &'a Outlook) -> BTreeMap<&'a WaitKey, u64> {
        let capacities = outlook.fitting.iter().map(|(key @ (name, selector), fitting)| {
            let mut capacity = count_in_service(&fitting.workers);
            if name.is_none() && selector.matches(&self.shape.labels) {
                capacity += self.max_managed.saturating_sub(fitting.classes.sum_of(&self.managed_by_class));
            }
            (key, capacity)
        });
        capacities.collect()
    }
}

impl State {
    /// Copies what is needed to estimate how many more workers a pool's waiting jobs need. `shape` gives the number and
    /// labels of the workers on a new host. If it is set, jobs that such hosts could never serve are ignored.
    pub fn demand_snapshot<'a>(&self, pool: &PoolId, shape: Option<&'a HostShape>) -> DemandSnapshot<'a> {
        let queue = self.front_of_queues(pool);
        if queue.is_empty() {
            return DemandSnapshot::default();
        }
        DemandSnapshot { queue, counts: self.queue_snapshot(pool), growth: shape.map(|it| self.growth(pool, it)) }
    }

    /// Returns the label classes of a managed host's free workers.
    pub fn free_classes_of(&self, host: &Host) -> ClassSet {
        let workers = host.agent.iter().flat_map(|agent| self.workers_of(agent));
        workers.filter(|worker| worker.state.kind() == StateKind::Available).map(|worker| worker.class).collect()
    }

    /// Returns up to `SAMPLE_SIZE` of a pool's waiting requests, in no particular order. If more are waiting,
    /// each of the pool's queues contributes at most an equal share, taken from its front.
    fn front_of_queues(&self, pool: &PoolId) -> Vec<Wanting> {
        let Some(index) = self.index.pools.get(pool) else { return Vec::new() };
        let is_short_queue = index.waiting <= SAMPLE_SIZE as u64;
        let per_queue = SAMPLE_SIZE / if is_short_queue { 1 } else { index.wait_queues.len() };

        let fronts = index.wait_queues.iter().flat_map(|((_, count), queue)| {
            queue.waiters.iter().take(per_queue).filter_map(|(_, id)| Some((self.waiters.get(id)?.clone(), *count)))
        });
        fronts.collect()
    }

    fn growth<'a>(&self, pool: &PoolId, shape: &'a HostShape) -> Growth<'a> {
        let max_hosts = self.pool(pool).map_or(0, |pool| pool.spec.hosts.max);
        let max_managed = u64::from(max_hosts) * u64::from(shape.workers);

        let mut managed_by_class = BTreeMap::<u32, u64>::new();
        let workers = self.hosts_of(pool).flat_map(|(_, host)| &host.agent).flat_map(|agent| self.workers_of(agent));
        for worker in workers.filter(|worker| IN_SERVICE_STATES.contains(&worker.state.kind())) {
            *managed_by_class.entry(worker.class).or_default() += 1;
        }
        Growth { shape, max_managed, managed_by_class }
    }
}

impl Outlook {
    /// Returns the non-preemptible requests in `queue` that could all run at once without exceeding the pool's limits
    /// on how many workers certain jobs may hold.
    pub fn within_limits(&self, queue: &[Wanting]) -> Vec<Wanting> {
        self.filter_by_limits(queue, false)
    }

    /// Returns the non-preemptible requests in `queue` that could all run at once without exceeding the pool's limits
    /// on how many workers certain jobs may hold. Set `all_can_be_served` if the pool can grow enough for any of the
    /// requests.
    ///
    /// Otherwise, a request for which too few workers are in service may wait forever. It therefore counts toward a
    /// limit only for later requests that ask for the same workers.
    fn filter_by_limits(&self, queue: &[Wanting], all_can_be_served: bool) -> Vec<Wanting> {
        let mut used = self.used.clone();
        let mut used_by_kind = BTreeMap::<_, BTreeMap<_, u64>>::new();
        let mut admitted = Vec::new();

        for (waiter, count) in queue.iter().filter(|(waiter, _)| !self.sharing.makes_way(&waiter.job_labels)) {
            let wanted = u64::from(*count);
            let counters = self.sharing.counters(&waiter.job_labels);
            let used_by_same_kind = used_by_kind.entry((&waiter.key, count)).or_default();
            let is_blocked = counters.iter().any(|counter| {
                let taken = used.get(counter).unwrap_or(&0) + used_by_same_kind.get(counter).unwrap_or(&0);
                taken + wanted > self.sharing.worker_limit(counter)
            });
            if is_blocked {
                continue;
            }

            let has_workers = self.fitting.get(&waiter.key).is_some_and(|fitting| !fitting.is_stuck(*count));
            let charged = if all_can_be_served || has_workers { &mut used } else { used_by_same_kind };
            counters.iter().for_each(|counter| *charged.entry(counter.clone()).or_default() += wanted);
            admitted.push((waiter.clone(), *count));
        }
        admitted
    }
}
