//! Determines which waiting jobs could run if their pool had more workers. Only those justify adding or keeping a host.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::id::PoolId;
use crate::model::host::Host;
use crate::model::worker::StateKind;
use crate::scheduling::queue::{IN_SERVICE_STATES, Outlook, Wanting, count_in_service};
use crate::scheduling::selector::{Labels, Selector};
use crate::scheduling::waiter::WaitKey;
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
    wanted_classes: BTreeSet<u32>,
}

impl HostDemand {
    /// Returns `true` if one of the host's free workers is reserved for a job that is waiting to get several workers at
    /// once.
    pub fn wants(&self, state: &State, host: &Host) -> bool {
        let mut workers = host.agent.iter().flat_map(|agent| state.workers_of(agent));
        workers.any(|worker| worker.state.kind() == StateKind::Available && self.wanted_classes.contains(&worker.class))
    }
}

impl State {
    /// Estimates how many more workers a pool needs for each label selector that jobs are waiting for.
    ///
    /// This applies [`Outlook::short`] to the requests at the front of each queue. They are read from memory rather
    /// than storage, so they are consistent with the rest of this state.
    pub fn shortages(&self, pool: &PoolId) -> Vec<(Arc<Selector>, u64)> {
        self.host_demand(pool, None).shortages
    }

    /// Estimates how many more workers a pool's waiting jobs need, and which free workers are reserved for them.
    /// `shape` gives the number and labels of the workers on a new host. If it is set, jobs that such hosts could never
    /// serve are ignored.
    pub fn host_demand(&self, pool: &PoolId, shape: Option<&HostShape>) -> HostDemand {
        let mut queue = self.front_of_queues(pool);
        if queue.is_empty() {
            return HostDemand::default();
        }

        let outlook = self.outlook(pool);
        if let Some(shape) = shape {
            let capacity = self.capacity_at_maximum(pool, &outlook, shape);
            queue.retain(|(waiter, count)| u64::from(*count) <= capacity[&waiter.key]);
        }
        let mut queue = outlook.filter_by_limits(&queue, shape.is_some());

        let collecting = queue.iter().filter(|(_, count)| *count > 1);
        let collecting: BTreeSet<&WaitKey> = collecting.map(|(waiter, _)| &waiter.key).collect();
        let wanted_classes = collecting.into_iter().flat_map(|key| &outlook.fitting[key].classes).copied().collect();

        queue.retain(|(waiter, _)| shape.is_none_or(|shape| waiter.key.1.matches(&shape.labels)));
        HostDemand { shortages: outlook.short(&queue), wanted_classes }
    }

    /// Returns up to `SAMPLE_SIZE` of a pool's waiting requests, ordered by arrival and priority. If more are waiting,
    /// each of the pool's queues contributes at most an equal share, taken from its front.
    fn front_of_queues(&self, pool: &PoolId) -> Vec<Wanting> {
        let Some(index) = self.index.pools.get(pool) else { return Vec::new() };
        let is_short_queue = index.waiting <= SAMPLE_SIZE as u64;
        let per_queue = SAMPLE_SIZE / if is_short_queue { 1 } else { index.wait_queues.len() };

        let fronts = index.wait_queues.iter().flat_map(|((_, count), queue)| {
            queue.waiters.iter().take(per_queue).filter_map(|(_, id)| Some((self.waiters.get(id)?.clone(), *count)))
        });
        let mut queue: Vec<Wanting> = fronts.collect();
        queue.sort_by_key(|(waiter, _)| (waiter.rank, waiter.id));
        queue
    }

    /// Returns, for each selector and worker name that requests are waiting for, how many matching workers the pool
    /// could have if it grew to `hosts.max` hosts.
    fn capacity_at_maximum<'a>(
        &self,
        pool: &PoolId,
        outlook: &'a Outlook,
        shape: &HostShape,
    ) -> BTreeMap<&'a WaitKey, u64> {
        let max_hosts = self.pool(pool).map_or(0, |pool| pool.spec.hosts.max);
        let max_managed = u64::from(max_hosts) * u64::from(shape.workers);

        let mut managed_by_class = BTreeMap::<u32, u64>::new();
        let workers = self.hosts_of(pool).flat_map(|(_, host)| &host.agent).flat_map(|agent| self.workers_of(agent));
        for worker in workers.filter(|worker| IN_SERVICE_STATES.contains(&worker.state.kind())) {
            *managed_by_class.entry(worker.class).or_default() += 1;
        }

        let capacities = outlook.fitting.iter().map(|(key @ (name, selector), fitting)| {
            let mut capacity = count_in_service(&fitting.workers);
            if name.is_none() && selector.matches(&shape.labels) {
                let managed: u64 = fitting.classes.iter().filter_map(|class| managed_by_class.get(class)).sum();
                capacity += max_managed.saturating_sub(managed);
            }
            (key, capacity)
        });
        capacities.collect()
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
