//! Changes workers and their label classes (groups of workers with identical labels), and keeps the indexes in sync.

use std::sync::Arc;

use super::State;
use crate::id::{AgentId, PoolId, WorkerId};
use crate::limits;
use crate::model::worker::Worker;
use crate::scheduling::selector::Labels;
use crate::scheduling::sharing::LeaseSharingFields;
use crate::store::index::{WorkerIndexKeys, deadline};
use crate::time::LogTime;

impl State {
    /// Applies `change` to a worker and updates the indexes. To change its agent, use [`State::transfer_worker`].
    pub(crate) fn change_worker<T>(&mut self, id: &WorkerId, change: impl FnOnce(&mut Worker) -> T) -> T {
        let now = self.log_time();
        let (slot, worker) = self.workers.edit_slot(id).expect("only workers that exist are changed");
        let before = WorkerIndexKeys::from_worker(worker);
        // Most clusters have no shared pool.
        let counted = (!self.index.shares.is_empty()).then(|| LeaseSharingFields::from_worker(worker));
        let token = worker.token;
        let result = change(worker);
        debug_assert!(worker.token >= token, "the fencing token of {id} went back");
        debug_assert!(worker.last_return <= worker.token, "the return of {id} is newer than its token");

        let after = WorkerIndexKeys::from_worker(worker);
        self.deadlines.set(slot, || id.clone(), deadline(worker).unwrap_or(LogTime::MAX), now);
        if let Some(counted) = counted {
            self.update_sharing_index_for_worker(id, counted);
        }
        if before != after {
            self.reindex_worker(id, Some(before), Some(after));
        }
        result
    }

    /// Returns a worker for modification. The caller must not change any indexed field.
    pub(crate) fn edit_worker(&mut self, id: &WorkerId) -> &mut Worker {
        self.workers.edit(id).expect("only workers that exist are changed")
    }

    pub(crate) fn add_worker(&mut self, worker: Worker) {
        let id = worker.id.clone();
        let after = WorkerIndexKeys::from_worker(&worker);
        self.index.add_worker_to_agent(&worker.agent, &id);
        let end = deadline(&worker).unwrap_or(LogTime::MAX);
        self.workers.put(id.clone(), worker);
        let slot = self.workers.find(&id).expect("the row was just inserted");
        self.deadlines.set(slot, || id.clone(), end, self.log_time());
        self.reindex_worker(&id, None, Some(after));
        self.update_sharing_index_for_worker(&id, None);
    }

    /// Transfers a worker to another agent.
    pub(crate) fn transfer_worker(&mut self, id: &WorkerId, agent: &AgentId) {
        let before = self.change_worker(id, |worker| std::mem::replace(&mut worker.agent, agent.clone()));
        self.index.remove_worker_from_agent(&before, id);
        self.index.add_worker_to_agent(agent, id);
    }

    /// Returns a copy of `id` that shares its strings with the worker's row, or with its pool if the worker is new.
    /// Command handlers call this first, so that rows, indexes and events share one allocation.
    pub(crate) fn intern_worker_id(&mut self, id: &WorkerId) -> WorkerId {
        if let Some(known) = self.workers.stored_key_cached(id) {
            return known.clone();
        }
        WorkerId { pool: self.pools.stored_key(&id.pool).unwrap_or(&id.pool).clone(), name: id.name.clone() }
    }

    pub(crate) fn remove_worker(&mut self, id: &WorkerId) {
        let slot = self.workers.find(id).expect("only workers that exist are removed");
        self.deadlines.set(slot, || id.clone(), LogTime::MAX, self.log_time());
        let worker = self.workers.remove(id).expect("the entry was just found in this collection");
        self.cold.put_evidence(&mut self.pending, id, None);
        self.index.remove_worker_from_agent(&worker.agent, id);
        self.reindex_worker(id, Some(WorkerIndexKeys::from_worker(&worker)), None);
        self.index.remove_worker_details(&worker);
        self.warm.remove(id);
        self.visits.remove(id);
        self.former_holders.remove(id);
        self.remove_agent_if_unused(&worker.agent);
    }

    /// Deletes an agent's record if it has neither a session nor any workers, since no stale request from it could
    /// affect anything.
    pub(crate) fn remove_agent_if_unused(&mut self, id: &AgentId) {
        let gone = self.agents.get(id).is_some_and(|agent| agent.session.is_none());
        if gone && !self.index.agent_workers.contains_key(id) {
            self.agents.remove(id);
            self.moved_resources.remove(id);
            self.set_agent_account_expiry(id, Some(self.log_time() + limits::AGENT_ACCOUNT_KEPT));
        }
    }

    fn reindex_worker(&mut self, id: &WorkerId, before: Option<WorkerIndexKeys>, after: Option<WorkerIndexKeys>) {
        self.index.reindex_worker(id, before.as_ref(), after.as_ref());
        self.update_cache_affinity_index(
            id,
            before.as_ref().and_then(WorkerIndexKeys::offer),
            after.as_ref().and_then(WorkerIndexKeys::offer),
        );
        let Some(before) = before else { return };
        if after.as_ref().is_none_or(|after| after.class() != before.class()) {
            let pool = self.index.pools.get(&id.pool).expect("every worker has a pool");
            if pool.classes.get(&before.class()).is_some_and(|class| class.members == 0) {
                self.remove_class(&id.pool, before.class());
            }
        }
        if let Some(generation) = before.cleaning_settings_generation()
            && after.is_none_or(|after| after.cleaning_settings_generation() != Some(generation))
        {
            let pool = self.index.pools.get(&id.pool).expect("every worker has a pool");
            if !pool.frozen.contains_key(&generation) {
                self.frozen.remove(&(id.pool.clone(), generation));
            }
        }
    }

    /// Returns the number of the label class (the group of workers with identical labels) for these labels, creating
    /// the class if needed.
    pub(crate) fn get_or_create_label_class(&mut self, pool: &PoolId, labels: &Labels) -> u32 {
        let index = self.index.pools.get_mut(pool).expect("the caller has found the pool");
        if let Some(class) = index.class_by_labels.get(labels) {
            return *class;
        }
        let row = self.pools.edit(pool).expect("the caller has found the pool");
        let number = row.classes_made;
        row.classes_made += 1;
        let labels = Arc::new(labels.clone());
        index.add_class(number, &labels);
        self.classes.put((pool.clone(), number), labels);
        number
    }

    fn remove_class(&mut self, pool: &PoolId, number: u32) {
        self.index.pools.get_mut(pool).expect("a class has a pool").remove_class(number);
        self.classes.remove(&(pool.clone(), number));
    }
}
