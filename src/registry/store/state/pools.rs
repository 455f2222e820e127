//! Adds, changes and removes pools, and keeps the indexes in sync.

use std::sync::Arc;

use super::State;
use crate::id::PoolId;
use crate::model::failure_policy::{Breaker, Culprit, bounds};
use crate::model::pool::Pool;
use crate::model::statistics::Statistics;

impl State {
    pub(crate) fn add_pool(&mut self, pool: Pool) {
        self.index.pools.insert(pool.id.clone(), Default::default());
        self.statistics.put(pool.id.clone(), Statistics::default());
        let id = pool.id.clone();
        self.pools.put(id.clone(), pool);
        self.rebuild_sharing_index(&id);
        self.apply_job_id_setting(&id);
    }

    /// Marks a pool as deleted, after which it is emptied in batches.
    pub(crate) fn mark_pool_deleted(&mut self, id: &PoolId, actor: Arc<str>) {
        self.set_grants_pending(id, false);
        self.pools.edit(id).expect("the caller has found the pool").closed = Some(actor);
        self.index.closed.insert(id.clone());
    }

    /// Removes a pool that has neither workers nor queued requests.
    pub(crate) fn remove_pool(&mut self, id: &PoolId) -> Pool {
        let pool = self.pools.remove(id).expect("only pools that exist are removed");
        self.index.closed.remove(id);
        self.index.job_ids.remove(id);
        self.index.suspended.retain(|(suspended_in, _)| suspended_in != id);
        self.statistics.remove(id);
        self.pool_checks.remove(id);
        self.job_results.remove(id);
        self.fleets.remove(id);
        self.controllers_seen.remove(id);
        self.activity.remove(id);
        self.cache_resets.remove(id);
        self.index.shares.remove(id);
        self.forget_usage(id);
        let index = self.index.pools.remove(id).expect("every pool has an index");
        let empty = index.classes.is_empty() && index.wait_queues.is_empty() && index.job_keys == 0;
        assert!(empty, "a pool is removed when it is empty");
        pool
    }

    /// Sets the circuit breaker of one of a pool's probes or steps.
    pub(crate) fn set_breaker(&mut self, id: &PoolId, culprit: Culprit, breaker: Breaker) {
        let now = self.log_time();
        if let Culprit::Probe(probe) = &culprit {
            let probe = (id.clone(), probe.clone());
            if breaker.open_since.is_some() {
                self.index.suspended.insert(probe)
            } else {
                self.index.suspended.remove(&probe)
            };
        }
        let breakers = &mut self.pools.edit(id).expect("the caller has found the pool").breakers;
        breakers.insert(culprit, breaker);
        // Drop closed breakers that were reset before the longest possible window, since they no longer affect any
        // count.
        breakers.retain(|_, row| row.open_since.is_some() || row.counts_from + bounds::BREAKER_WINDOW_MAX >= now);
    }

    pub(crate) fn set_grants_pending(&mut self, id: &PoolId, pending: bool) {
        if self.pools.get(id).is_some_and(|pool| pool.grants_pending != pending) {
            self.pools.edit(id).expect("the row was just found in this table").grants_pending = pending;
            if pending {
                self.index.pending_grants.insert(id.clone())
            } else {
                self.index.pending_grants.remove(id)
            };
        }
    }
}
