//! The in-memory indexes, which are derived from the tables so that no command has to scan them.
//!
//! Apart from its agent and its details, a worker's index entries follow from its [`WorkerIndexKeys`]. An update
//! compares the keys before and after a change. Worker deadlines are indexed separately, in `State::deadlines`.
//!
//! # Invariants
//!
//! * The indexes always equal those rebuilt from the tables, which `State::check` verifies.

mod class_set;
mod keys;
mod labels;
mod pool;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::id::{AccountId, AgentId, ClientId, PoolId, Revision, SessionId, WaiterId, WorkerId};
use crate::model::failure_policy::{JobKey, JobKeyId};
use crate::model::inheritance::Heir;
use crate::model::worker::{StateKind, Worker};
use crate::scheduling::affinity::TEAM_LABEL;
use crate::scheduling::sharing::index::FairShareIndex;
use crate::scheduling::waiter::{QueueKey, Waiter};
use crate::store::hosts::HostIndex;
use crate::store::job_ids::LiveJobIds;
use crate::store::job_index::hash_job_name;
use crate::time::LogTime;

pub use class_set::ClassSet;
pub(crate) use keys::{WorkerIndexKeys, deadline};
pub(crate) use pool::{PoolIndex, WaitQueue, WorkersByState};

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
    /// The IDs of the running and waiting jobs, in the pools that set `lease.unique_job_ids`.
    pub(crate) job_ids: BTreeMap<PoolId, LiveJobIds>,
    /// The leased workers of all pools, by the hash of their job's ID.
    pub(crate) running_jobs: BTreeSet<(u64, WorkerId)>,
    /// The queued requests of all pools, by the hash of their job's ID.
    pub(crate) waiting_jobs: BTreeSet<(u64, WaiterId)>,
    pub(crate) client_ends: BTreeSet<(LogTime, ClientId)>,
    /// The accounts that expire, ordered by expiry time.
    pub(crate) account_ends: BTreeSet<(LogTime, AccountId)>,
    /// The number of accounts other than those of agents and invites.
    pub(crate) other_accounts: usize,
    /// The job keys that are not blocked, ordered by expiry time.
    pub(crate) job_key_ends: BTreeSet<(LogTime, JobKeyId)>,
    /// The suspended probes of all pools.
    pub(crate) suspended: BTreeSet<(PoolId, Arc<str>)>,
    pub(crate) hosts: HostIndex,
    /// The worker that stands for each named resource.
    pub(crate) resources: BTreeMap<Arc<str>, WorkerId>,
    /// The workers whose agents' settings name another pool.
    pub(crate) pool_changes: BTreeSet<WorkerId>,
    /// The inheritances, in the order in which a full table drops them.
    pub(crate) inheritances: BTreeSet<((bool, Revision), Heir)>,
    /// The number of leased workers in all pools.
    pub(crate) leases: u64,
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

        let [old_job, new_job] = [before, after].map(|keys| keys?.job);
        if old_job != new_job {
            if let Some(job) = old_job {
                self.running_jobs.remove(&(job, id.clone()));
            }
            self.running_jobs.extend(new_job.map(|job| (job, id.clone())));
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

    /// Indexes a worker by its resource and its configured pool.
    pub(crate) fn add_worker_details(&mut self, worker: &Worker) {
        self.resources.extend(worker.extensions().resource.clone().map(|resource| (resource, worker.id.clone())));
        self.pool_changes.extend(worker.extensions().configured_pool.as_ref().map(|_| worker.id.clone()));
    }

    pub(crate) fn remove_worker_details(&mut self, worker: &Worker) {
        if let Some(resource) = worker.resource() {
            self.resources.remove(resource);
        }
        self.pool_changes.remove(&worker.id);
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
        let mut running_jobs = Vec::new();
        let mut served: BTreeMap<AgentId, Vec<WorkerId>> = BTreeMap::new();
        let mut extended = Vec::new();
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
                running_jobs.extend(keys.job.map(|job| (job, id.clone())));
                idle.extend(keys.idle.map(|at| (at, id.clone())));
                if let Some(offer) = keys.offer {
                    free.entry(keys.class).or_default().push((offer, id.name.clone()));
                }
                extended.extend((!worker.extensions().is_empty()).then_some(worker));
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
            pool.index_class_counts();
        }

        extended.into_iter().for_each(|worker| self.add_worker_details(worker));
        self.admissions = admissions.into_iter().collect();
        self.running_jobs = running_jobs.into_iter().collect();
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

    /// Sets the pool's timer to the time at which an idle worker is next due for a health check. Clears the timer if
    /// there is no such worker, or if the maximum number of these checks is already running.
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
        self.waiting_jobs.insert((hash_job_name(waiter.job.as_str()), waiter.id));
        let pool = self.pools.get_mut(&waiter.pool).expect("every waiter has a pool");
        pool.waiting += 1;
        *pool.waiting_by_team.entry(waiter.job_labels.get(TEAM_LABEL).cloned()).or_default() += 1;

        let queue = pool.wait_queues.entry((waiter.key.clone(), count)).or_insert_with(|| WaitQueue {
            classes: Arc::new(pool.labels.matching(&waiter.key.1).into_owned()),
            waiters: BTreeSet::new(),
        });
        queue.waiters.insert((waiter.rank, waiter.id));
    }

    pub(crate) fn remove_waiter(&mut self, waiter: &Waiter, count: u32) {
        self.timers.remove(&(waiter.expires_at, Timer::Waiter(waiter.id)));
        self.waiting_jobs.remove(&(hash_job_name(waiter.job.as_str()), waiter.id));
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
        if queue.waiters.is_empty() {
            pool.wait_queues.remove(&key);
        }
    }
}
