//! Applies the commands that bootstrap the cluster, raise its feature level, and create, update and delete pools.
//!
//! A deleted pool is emptied in batches, since it may have many waiters. The entry that deletes the pool closes it to
//! all requests. `due` then proposes `EmptyPool` commands, each of which removes a bounded number of waiters and
//! retired workers. The last one emits `PoolDeleted`, and the pool's name stays taken until then.
//!
//! # Invariants
//!
//! * An open run keeps the settings with which it was assigned. An update stores the old settings for as long as a run
//!   needs them.

use std::sync::Arc;

use crate::command::Bootstrap;
use crate::event::EventKind;
use crate::id::{PoolId, WorkerId};
use crate::limits;
use crate::model::pool::{Pool, PoolSpec};
use crate::model::worker::StateKind;
use crate::outcome::Outcome;
use crate::refusal::Refusal;
use crate::violation::Violations;

use super::acquire::WaiterEndReason;
use super::entry::{Entry, TransitionDetail, validate_actor_and_reason};

impl Entry<'_> {
    pub(super) fn bootstrap(&mut self, bootstrap: &Bootstrap) -> Result<Outcome, Refusal> {
        if self.state.group().cluster.is_some() {
            return Err(Refusal::AlreadyBootstrapped);
        }
        let mut violations = Violations::default();
        violations.check_name("cluster", bootstrap.cluster.as_str(), limits::ID_BYTES_MAX);
        violations.check_at_most("unix_ms", bootstrap.unix_ms, u64::MAX >> (limits::TOKENS_PER_MILLISECOND_BITS + 1));
        if bootstrap.voters.is_empty() {
            violations.add("voters", "must not be empty");
        }
        violations.into_result()?;
        let group = self.state.edit_cluster_state();
        group.cluster = Some(bootstrap.cluster.clone());
        group.voters = bootstrap.voters.clone();
        group.next_token = (bootstrap.unix_ms << limits::TOKENS_PER_MILLISECOND_BITS).max(1);
        group.feature_level = limits::FEATURE_LEVEL_FIRST;
        self.emit_event(EventKind::Bootstrapped { cluster: bootstrap.cluster.clone() });
        Ok(Outcome::Bootstrapped)
    }

    pub(super) fn raise_feature_level(&mut self, level: u32) -> Result<Outcome, Refusal> {
        assert!(level <= limits::FEATURE_LEVEL, "feature level {level} is unknown: this build must not apply it");
        let current = self.state.group().feature_level;
        if level <= current {
            return Err(Refusal::FeatureLevel { current });
        }
        self.state.edit_cluster_state().feature_level = level;
        self.emit_event(EventKind::FeatureLevelRaised { level });
        if current < limits::SETTINGS_LEVEL && level >= limits::SETTINGS_LEVEL {
            self.upgrade_pool_timeouts();
        }
        if current < limits::OBLIGATIONS_LEVEL && level >= limits::OBLIGATIONS_LEVEL {
            self.upgrade_obligations();
        }
        if current < limits::ORDER_SOURCES_LEVEL && level >= limits::ORDER_SOURCES_LEVEL {
            self.upgrade_to_obligation_records();
        }
        Ok(Outcome::FeatureLevelRaised { level })
    }

    /// Replaces the fixed default timeouts that earlier releases stored in each pool with timeouts computed from the
    /// pool's other settings. Suspended probes stay suspended, and no worker is cleaned again.
    fn upgrade_pool_timeouts(&mut self) {
        let open_pools = self.state.pools.iter().filter(|(_, pool)| pool.closed.is_none());
        let pools: Vec<_> = open_pools.map(|(id, pool)| (id.clone(), pool.spec.clone())).collect();
        for (id, spec) in pools {
            let upgraded = spec.with_upgraded_timeouts();
            if upgraded != *spec {
                self.save_new_generation(&id, upgraded, &"upgrade".into());
            }
        }

        // An agent that has yet to start an open run must not take the former default period literally.
        let frozen: Vec<_> = self.state.frozen.iter().map(|(key, spec)| (key.clone(), spec.clone())).collect();
        for (key, spec) in frozen {
            self.state.frozen.put(key, Arc::new(spec.with_upgraded_timeouts()));
        }
    }

    /// Stores a pool's new settings and returns their version number. Keeps the old settings if a cleaning run in
    /// progress uses them.
    fn save_new_generation(&mut self, id: &PoolId, spec: PoolSpec, actor: &Arc<str>) -> u64 {
        let pool = self.state.pools.edit(id).expect("the caller has found the pool");
        let old = pool.generation;
        let generation = old + 1;
        pool.generation = generation;
        pool.policy_changes += u32::from(pool.spec.placement.policy != spec.placement.policy);
        let before = std::mem::replace(&mut pool.spec, Arc::new(spec));

        if self.state.index.pools.get(id).is_some_and(|index| index.frozen.contains_key(&old)) {
            self.state.frozen.put((id.clone(), old), before);
        }
        self.emit_event(EventKind::PoolUpdated { pool: id.clone(), generation, actor: actor.clone() });
        generation
    }

    /// Refuses the command if the cluster's feature level is below `needed`.
    pub(super) fn require_feature_level(&self, needed: u32) -> Result<(), Refusal> {
        let current = self.state.feature_level();
        if current < needed { Err(Refusal::LevelTooLow { current, needed }) } else { Ok(()) }
    }

    pub(super) fn create_pool(&mut self, id: &PoolId, spec: &PoolSpec, actor: &Arc<str>) -> Result<Outcome, Refusal> {
        let mut violations = Violations::default();
        violations.check_name("pool", id.as_str(), limits::NAME_BYTES_MAX);
        violations.into_result()?;
        validate_actor_and_reason(actor, "")?;
        self.require_feature_level(spec.feature_level())?;
        validate_spec(spec)?;
        if self.state.pools.get(id).is_some() {
            return Err(Refusal::PoolExists { pool: id.clone() });
        }

        let generation = self.state.first_generation();
        self.state.add_pool(Pool {
            id: id.clone(),
            spec: Arc::new(spec.clone()),
            generation,
            created: self.moment,
            grants_pending: false,
            closed: None,
            breakers: Default::default(),
            classes_made: 0,
            policy_changes: 0,
        });
        self.emit_event(EventKind::PoolCreated { pool: id.clone(), generation, actor: actor.clone() });
        Ok(Outcome::PoolSaved { pool: id.clone(), generation })
    }

    pub(super) fn update_pool(
        &mut self,
        id: &PoolId,
        spec: &PoolSpec,
        etag: Option<u64>,
        actor: &Arc<str>,
    ) -> Result<Outcome, Refusal> {
        let pool = self.pool(id)?;
        check_etag(etag, pool.generation)?;
        validate_actor_and_reason(actor, "")?;
        self.require_feature_level(spec.feature_level())?;
        validate_spec(spec)?;
        let old = pool.generation;
        let before = pool.spec.clone();
        if *before == *spec {
            return Ok(Outcome::PoolSaved { pool: id.clone(), generation: old });
        }

        let generation = self.save_new_generation(id, spec.clone(), actor);
        self.state.apply_job_id_setting(id);
        self.reset_changed_breakers(id, &before, actor);
        let old_sharing = &before.placement.sharing;
        let new_sharing = &spec.placement.sharing;
        if old_sharing.usage_team_label() != new_sharing.usage_team_label() {
            self.state.forget_usage(id);
        }
        if old_sharing != new_sharing {
            self.state.rebuild_sharing_index(id);
        }

        self.recheck_after_plan_change(id, &before.plan, &spec.plan);
        self.reschedule_after_update(id, &before, spec);
        if old_sharing != new_sharing {
            self.release_reserved_workers(id);
        }
        Ok(Outcome::PoolSaved { pool: id.clone(), generation })
    }

    /// Marks a pool as deleted and starts removing its queued requests and retired workers. The reconciler (`due`)
    /// proposes further batches until the pool is empty.
    pub(super) fn delete_pool(&mut self, id: &PoolId, etag: Option<u64>, actor: &Arc<str>) -> Result<Outcome, Refusal> {
        check_etag(etag, self.pool(id)?.generation)?;
        validate_actor_and_reason(actor, "")?;
        let index = self.state.index.pools.get(id).expect("every pool has an index");
        let non_retired = index.counts.iter().sum::<u64>() - index.counts[StateKind::Retired as usize];
        if non_retired > 0 {
            return Err(Refusal::PoolNotEmpty { pool: id.clone(), workers: non_retired });
        }
        if self.has_feature_level(limits::SCHEDULERS_LEVEL)
            && let waiting @ 1.. = self.state.handovers_in(id).len()
        {
            return Err(Refusal::PoolNotEmpty { pool: id.clone(), workers: waiting as u64 });
        }
        if let hosts @ 1.. = self.state.host_count(id) {
            return Err(Refusal::PoolHasHosts { pool: id.clone(), hosts });
        }

        self.state.mark_pool_deleted(id, actor.clone());
        self.remove_pool_contents(id);
        Ok(Outcome::PoolDeleted { pool: id.clone() })
    }

    /// Removes the next batch of rows from a deleted pool.
    pub(super) fn empty_pool(&mut self, id: &PoolId) -> Result<Outcome, Refusal> {
        let pool = self.state.pools.get(id).filter(|pool| pool.closed.is_some());
        pool.ok_or(Refusal::NothingOwed)?;
        self.remove_pool_contents(id);
        Ok(Outcome::PoolDeleted { pool: id.clone() })
    }

    /// Removes as many of a deleted pool's waiters, workers and job keys as this log entry may, and the pool itself
    /// once it is empty.
    fn remove_pool_contents(&mut self, id: &PoolId) {
        let index = self.state.index.pools.get(id).expect("every pool has an index");
        let waiters = index.wait_queues.values().flat_map(|queue| &queue.waiters).map(|(_, id)| *id);
        let waiters: Vec<_> = waiters.take(self.endings_left).collect();
        self.endings_left -= waiters.len();
        for waiter in waiters {
            self.end_waiter(waiter, WaiterEndReason::PoolDeleted);
        }
        let first = WorkerId { pool: id.clone(), name: Arc::from("") };
        let rows = self.state.workers.range(first..).take_while(|(worker, _)| worker.pool == *id);
        let rows: Vec<_> = rows.map(|(worker, _)| worker.clone()).take(self.endings_left).collect();
        self.endings_left -= rows.len();
        for worker in rows {
            self.remove_retired_worker(&worker);
        }
        self.remove_job_keys_of_pool(id);
        let index = self.state.index.pools.get(id).expect("every pool has an index");
        if index.waiting == 0 && index.job_keys == 0 && index.counts.iter().sum::<u64>() == 0 {
            let pool = self.state.remove_pool(id);
            let actor = pool.closed.expect("a pool is only removed after it was closed");
            self.emit_event(EventKind::PoolDeleted { pool: id.clone(), actor });
        }
    }

    /// Removes a Retired worker's row.
    pub(super) fn remove_retired_worker(&mut self, id: &WorkerId) {
        let worker = self.state.workers.get(id).expect("the caller has found the row").clone();
        assert_eq!(worker.state.kind(), StateKind::Retired, "{id}: only Retired rows are removed");

        let because = if self.keeps_obligations() { self.keep_obligations_after_removal(id) } else { None };
        self.emit_worker_added_or_removed(&worker, None, TransitionDetail { because, ..TransitionDetail::default() });
        self.state.remove_worker(id);
    }
}

/// Refuses the command if the caller presented an etag other than the current one.
pub(super) fn check_etag(presented: Option<u64>, current: u64) -> Result<(), Refusal> {
    match presented {
        Some(presented) if presented != current => Err(Refusal::EtagMismatch { presented, current }),
        Some(_) | None => Ok(()),
    }
}

fn validate_spec(spec: &PoolSpec) -> Result<(), Refusal> {
    let violations = spec.violations();
    if violations.is_empty() { Ok(()) } else { Err(Refusal::Invalid { violations }) }
}
