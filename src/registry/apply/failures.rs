//! Applies the failure policy: counts failures against job keys, probes and cleaning steps, and handles the operator
//! commands that reset them. The thresholds are defined in [`crate::model::failure_policy`].
//!
//! # Invariants
//!
//! * Counting reads one row or the slots of one window, and never scans workers. A failure that exceeds a size limit or
//!   is older than the window is ignored, and causes no refusal.
//! * A blocked key is never granted a worker. Its waiters end only when their turn comes, so blocking a key scans no
//!   queue, and a waiter whose key is unblocked in time keeps its place.
//! * An open circuit breaker affects only how its probe is evaluated.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::event::{EventKind, Note, ReturnResult};
use crate::id::{JobId, PoolId, WorkerId};
use crate::limits;
use crate::model::failure_policy::{
    Breaker, Culprit, JobKey, JobKeyId, is_suspended, job_left_residue, next_time_slot_start, split_job_key,
};
use crate::model::lease::{Declaration, JobOutcome};
use crate::model::plan::ReceiptView;
use crate::model::pool::PoolSpec;
use crate::model::worker::Cleaning;
use crate::outcome::Outcome;
use crate::refusal::Refusal;
use crate::scheduling::affinity::{TEAM_LABEL, cache_name};
use crate::scheduling::selector::Labels;
use crate::store::state::State;
use crate::violation::Violations;

use super::entry::{Entry, validate_actor_and_reason};

impl Entry<'_> {
    /// Returns the key under which the failures of a job with these labels are counted: `TEAM/KEY`, or `KEY` if the job
    /// has no team. `KEY` is the value of the label by which the pool groups related jobs. Returns `None` if there is
    /// no such label.
    pub(super) fn job_key_of(&self, pool: &PoolId, labels: &Labels) -> Option<Arc<str>> {
        let spec = &self.state.pools.get(pool)?.spec;
        let key = spec.faults.key_of(labels)?;
        if self.has_feature_level(limits::AVAILABILITY_LEVEL) && labels.contains_key(TEAM_LABEL) {
            return cache_name(spec, labels).map(Arc::from);
        }
        Some(key.clone())
    }

    /// Emits events at the end of a lease if the holder declared the worker broken or not reusable, or if the job's
    /// failure put the worker in quarantine.
    pub(super) fn emit_job_outcome_events(
        &mut self,
        id: &WorkerId,
        job: &JobId,
        labels: &Labels,
        outcome: Option<JobOutcome>,
    ) {
        if let Some(declared) = outcome.and_then(JobOutcome::declares) {
            self.emit_worker_note(id, Note::Declared { declared, job: Some(job.clone()) });
            if !self.spec(id).failure_options.advisory_declarations {
                let key = self.job_key_of(&id.pool, labels);
                self.count_dirty_worker(id, key.as_ref());
            }
        }
        let failures = self.state.workers.get(id).expect("ending a lease does not remove the worker").failures();
        // A quarantined worker is never leased, so this lease must have caused the quarantine.
        if failures.quarantined {
            let jobs = failures.failed_jobs.causes();
            self.emit_worker_note(id, Note::Fenced { jobs });
        }
    }

    /// Records that a job has declared its worker broken or not reusable. The job does so by creating a file in its
    /// directory, which the agent mentions in its cleaning report and may mention again in later ones. The rest of the
    /// report is still evaluated as usual.
    pub(super) fn record_declaration(&mut self, id: &WorkerId, cleaning: &Cleaning, declared: Declaration) {
        if self.spec(id).failure_options.advisory_declarations {
            // The agent repeats the declaration in every receipt until the next lease, so only the first one is
            // announced.
            let is_first_receipt = cleaning.epoch.is_some() && cleaning.attempt == 1;
            if is_first_receipt && cleaning.outcome.and_then(JobOutcome::declares) != Some(declared) {
                self.emit_worker_note(id, Note::Declared { declared, job: cleaning.job.clone() });
            }
            return;
        }
        if self.add_declaration(id, declared, cleaning.job.as_ref()) {
            self.state.edit_worker(id).generation += u64::from(self.keeps_obligations());
            self.emit_worker_note(id, Note::Declared { declared, job: cleaning.job.clone() });
        }
        self.count_dirty_worker(id, cleaning.job_key.as_ref());
    }

    /// Returns `true` if the result of the cleaning and the agent's receipt show that the job left something behind
    /// that cleaning could not remove.
    pub(super) fn job_left_worker_dirty(
        &self,
        id: &WorkerId,
        result: &ReturnResult,
        receipt: Option<&ReceiptView<'_>>,
    ) -> bool {
        let ReturnResult::Failed(reason) = result else { return false };
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        if worker.awaits_processes_for(reason) {
            return false;
        }
        let generation = worker.cleaning().expect("a return only ends while its worker is Cleaning").generation;
        let spec = self.state.settings(&id.pool, generation).expect("the settings of open runs are kept");
        job_left_residue(reason, &spec.plan, receipt)
    }

    /// Counts a worker that could not be cleaned against the job key (the label that groups related jobs) of its last
    /// job.
    pub(super) fn count_dirty_worker(&mut self, worker: &WorkerId, key: Option<&Arc<str>>) {
        let now = self.now();
        let spec = self.spec(worker);
        let Some(key) = key.filter(|_| spec.faults.job_key_workers > 0) else { return };
        let id: JobKeyId = (worker.pool.clone(), key.clone());
        let known = self.state.job_key(&id).cloned();
        if known.is_none() && self.state.job_keys_of(&id.0) >= limits::JOB_KEYS_PER_POOL_MAX {
            return;
        }
        let mut row = known.unwrap_or_default();
        let blocks = row.add_strike(&worker.name, &spec.faults, now);
        let workers = row.workers.causes();
        self.state.put_job_key(&id, row);
        if blocks {
            self.emit_event(EventKind::JobKeyFenced { pool: id.0, key: id.1, workers });
        }
    }

    /// Returns the refusal for a job with these labels if its job key is blocked for leaving too many workers dirty.
    ///
    /// A key that is blocked without a team applies to all teams. This preserves blocks from before keys had teams.
    pub(super) fn blocked_job_refusal(&self, pool: &PoolId, labels: &Labels) -> Option<Refusal> {
        let key = self.state.pools.get(pool)?.spec.faults.key_of(labels)?;
        let find = |name: Arc<str>| self.state.job_key(&(pool.clone(), name)).filter(|row| row.blocked.is_some());
        let row = find(self.job_key_of(pool, labels)?).or_else(|| find(key.clone()))?;
        Some(Refusal::JobKeyFenced { pool: pool.clone(), key: key.clone(), workers: row.workers.causes() })
    }

    /// Refuses a job whose job key (the label that groups related jobs) is blocked or cannot be used in a storage key.
    pub(super) fn check_job_key(&self, pool: &PoolId, labels: &Labels) -> Result<(), Refusal> {
        if let Some(key) = self.job_key_of(pool, labels) {
            let mut violations = Violations::default();
            violations.check_name("job_labels", &key, limits::ID_BYTES_MAX);
            violations.into_result()?;
        }
        self.blocked_job_refusal(pool, labels).map_or(Ok(()), Err)
    }

    pub(super) fn unblock_job_key(
        &mut self,
        pool: &PoolId,
        key: &Arc<str>,
        actor: &Arc<str>,
        reason: &Arc<str>,
    ) -> Result<Outcome, Refusal> {
        self.pool(pool)?;
        validate_actor_and_reason(actor, reason)?;

        let in_all_teams = self.has_feature_level(limits::AVAILABILITY_LEVEL);
        let is_named = |name: &Arc<str>| name == key || (in_all_teams && split_job_key(name).1 == &**key);
        let first: JobKeyId = (pool.clone(), "".into());
        let rows = self.state.job_keys.range(first..).take_while(|(id, _)| id.0 == *pool);
        let blocked = rows.filter(|(id, row)| row.blocked.is_some() && is_named(&id.1));
        let blocked: Vec<JobKeyId> = blocked.map(|(id, _)| id.clone()).collect();
        if blocked.is_empty() {
            return Err(Refusal::JobKeyNotFenced { pool: pool.clone(), key: key.clone() });
        }

        for id in blocked {
            self.state.remove_job_key(&id);
            self.emit_event(EventKind::JobKeyUnfenced {
                pool: id.0,
                key: id.1,
                actor: actor.clone(),
                because: reason.clone(),
            });
        }
        Ok(Outcome::JobKeyUnfenced { pool: pool.clone(), key: key.clone() })
    }

    /// Removes the job key records of a deleted pool, up to the number of rows that this log entry may still remove.
    pub(super) fn remove_job_keys_of_pool(&mut self, pool: &PoolId) {
        let first: JobKeyId = (pool.clone(), "".into());
        let keys = self.state.job_keys.range(first..).take_while(|(id, _)| id.0 == *pool);
        let keys: Vec<_> = keys.map(|(id, _)| id.clone()).take(self.endings_left).collect();
        self.endings_left -= keys.len();
        for key in keys {
            self.state.remove_job_key(&key);
        }
    }

    /// Counts a worker's move to Maintenance against `culprit`, the health probe or cleaning step that failed. If it
    /// has failed on too many workers, a probe is suspended, and a step raises a warning. The failure is ignored if
    /// `generation`, the version of the pool settings that the cleaning used, is out of date.
    pub(super) fn count_breaker_failure(&mut self, id: &WorkerId, generation: u64, culprit: Culprit) {
        let pool = self.state.pools.get(&id.pool).expect("every worker has a pool");
        let rules = pool.spec.breaker;
        let breaker = pool.breakers.get(&culprit).copied();
        let is_exempt = matches!(culprit, Culprit::Probe(_)) && pool.spec.failure_options.never_suspend_probes;
        if is_exempt || rules.share_permille == 0 || generation != pool.generation {
            return;
        }

        let now = self.now();
        self.state.change_worker(id, |worker| {
            worker.edit_rare_fields(|rare| rare.failures.culprits.add_strike(culprit.clone(), now, rules.window));
        });

        let open = breaker.and_then(|breaker| breaker.open_since).is_some_and(|since| match culprit {
            Culprit::Probe(_) => true,
            // A step's breaker only raises a warning, so the warning is repeated after each window.
            Culprit::Step(_) => now.since(since) <= rules.window,
        });
        let index = self.state.index.pools.get(&id.pool).expect("every pool has an index");
        let oldest = now - rules.window;
        let counts_from = breaker.map_or(oldest, |breaker| breaker.counts_from.max(oldest));
        let workers = index.failure_count_since(&culprit, counts_from);
        let of = index.non_retired_count();
        if open || !rules.should_open_breaker(workers, of) {
            return;
        }

        self.state.set_breaker(&id.pool, culprit.clone(), Breaker { open_since: Some(now), counts_from });
        let pool = id.pool.clone();
        self.emit_event(match culprit {
            Culprit::Probe(probe) => EventKind::ProbeSuspended { pool, probe, workers, of },
            Culprit::Step(step) => EventKind::StepSuspect { pool, step, workers, of },
        });
    }

    pub(super) fn resume_probe(
        &mut self,
        pool: &PoolId,
        probe: &Arc<str>,
        actor: &Arc<str>,
        reason: &Arc<str>,
    ) -> Result<Outcome, Refusal> {
        let suspended = is_suspended(&self.pool(pool)?.breakers, probe);
        validate_actor_and_reason(actor, reason)?;
        if !suspended {
            return Err(Refusal::ProbeNotSuspended { pool: pool.clone(), probe: probe.clone() });
        }
        self.reset_breaker(pool, Culprit::Probe(probe.clone()), actor, reason);
        Ok(Outcome::ProbeResumed { pool: pool.clone(), probe: probe.clone() })
    }

    /// Resets the failure counts of the probes and steps that a settings update has changed.
    pub(super) fn reset_changed_breakers(&mut self, id: &PoolId, before: &PoolSpec, actor: &Arc<str>) {
        let pool = self.state.pools.get(id).expect("the caller has changed the pool");
        let index = self.state.index.pools.get(id).expect("every pool has an index");
        let changed = |culprit: &&Culprit| !culprit.is_same_in_plans(&before.plan, &pool.spec.plan);
        let changed: BTreeSet<_> = index.strikes.keys().chain(pool.breakers.keys()).filter(changed).cloned().collect();
        for culprit in changed {
            self.reset_breaker(id, culprit, actor, &"it was changed".into());
        }
        let pool = self.state.pools.get(id).expect("the caller has changed the pool");
        if pool.spec.failure_options.never_suspend_probes {
            let suspended: Vec<_> = pool.suspended_probes().map(|(probe, _)| Culprit::Probe(probe.clone())).collect();
            for probe in suspended {
                self.reset_breaker(id, probe, actor, &"the pool does not suspend probes".into());
            }
        }
    }

    /// Closes the circuit breaker of `culprit`, a health probe or cleaning step, and resets its count of failed
    /// workers. If this resumes a suspended probe, emits an event with `actor` and the reason `because`.
    fn reset_breaker(&mut self, pool: &PoolId, culprit: Culprit, actor: &Arc<str>, because: &Arc<str>) {
        let breakers = &self.state.pools.get(pool).expect("the caller has found the pool").breakers;
        let since = breakers.get(&culprit).and_then(|breaker| breaker.open_since);
        let breaker = Breaker { open_since: None, counts_from: next_time_slot_start(self.now()) };
        self.state.set_breaker(pool, culprit.clone(), breaker);
        if let (Culprit::Probe(probe), Some(_)) = (culprit, since) {
            let pool = pool.clone();
            self.emit_event(EventKind::ProbeResumed { pool, probe, actor: actor.clone(), because: because.clone() });
        }
    }
}

impl State {
    fn put_job_key(&mut self, id: &JobKeyId, row: JobKey) {
        self.remove_job_key(id);
        self.index.add_job_key(id, &row);
        self.job_keys.put(id.clone(), row);
    }

    pub(super) fn remove_job_key(&mut self, id: &JobKeyId) {
        if let Some(row) = self.job_keys.remove(id) {
            self.index.remove_job_key(id, &row);
        }
    }
}
