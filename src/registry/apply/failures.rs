//! The failure policy at work: what counts against job keys, probes and steps, and the operators' commands that end it.
//!
//! Invariants
//! * Counting looks at one row, or at the slots of one window, never at workers. What is full or older than the window is not
//!   counted, and nothing is refused for that.
//! * A blocked key is granted nothing, neither at once nor when its turn comes. Its waiters end only then: so blocking a key
//!   scans no queue, and a waiter whose key is unblocked in time loses nothing.
//! * An open breaker changes nothing but the judgment of its probe.
//!
//! Never here: limits and what follows from them; that is [`crate::failure_policy`].

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::event::{Fact, Note, ReturnResult};
use crate::failure_policy::{Breaker, Culprit, JobKey, JobKeyId, is_residue, is_suspended, next_slot, split_job_key};
use crate::id::{JobId, PoolId, WorkerId};
use crate::lease::{Declaration, JobOutcome};
use crate::limits;
use crate::outcome::Outcome;
use crate::plan::ReceiptView;
use crate::pool::PoolSpec;
use crate::refusal::Refusal;
use crate::selector::Labels;
use crate::state::State;
use crate::violation::Violations;
use crate::warm::{TEAM_LABEL, cache_name};
use crate::worker::Cleaning;

use super::entry::{Entry, judge_operator};

impl Entry<'_> {
    /// Returns the name under which a job with these labels is counted: `TEAM/KEY` like its caches, or `KEY` if it has no team.
    pub(super) fn job_key_of(&self, pool: &PoolId, labels: &Labels) -> Option<Arc<str>> {
        let spec = &self.state.pools.get(pool)?.spec;
        let key = spec.faults.key_of(labels)?;
        if self.has_level(limits::AVAILABILITY_LEVEL) && labels.contains_key(TEAM_LABEL) {
            return cache_name(spec, labels).map(Arc::from);
        }
        Some(key.clone())
    }

    /// Notes what the holder declared at the end of a lease, and whether its job was one failure too many.
    pub(super) fn note_job_outcome(
        &mut self,
        id: &WorkerId,
        job: &JobId,
        labels: &Labels,
        outcome: Option<JobOutcome>,
    ) {
        if let Some(declared) = outcome.and_then(JobOutcome::declares) {
            self.note_worker(id, Note::Declared { declared, job: Some(job.clone()) });
            if !self.spec(id).failure_options.advisory_declarations {
                let key = self.job_key_of(&id.pool, labels);
                self.count_dirty(id, key.as_ref());
            }
        }
        let failures = self.state.workers.get(id).expect("a lease's end removes no row").failures();
        // A quarantined worker is not lent: it is quarantined since this very lease.
        if failures.quarantined {
            let jobs = failures.failed_jobs.causes();
            self.note_worker(id, Note::Fenced { jobs });
        }
    }

    /// A report says that the job declared something in its folder; later runs may say so again. The run goes on to its
    /// verdict.
    pub(super) fn declare(&mut self, id: &WorkerId, cleaning: &Cleaning, declared: Declaration) {
        if self.spec(id).failure_options.advisory_declarations {
            // The agent repeats the declaration in every receipt until the next lease, so only the first one is announced.
            let is_first_receipt = cleaning.epoch.is_some() && cleaning.attempt == 1;
            if is_first_receipt && cleaning.outcome.and_then(JobOutcome::declares) != Some(declared) {
                self.note_worker(id, Note::Declared { declared, job: cleaning.job.clone() });
            }
            return;
        }
        if self.state.change_worker(id, |worker| worker.declare(declared)) {
            self.note_worker(id, Note::Declared { declared, job: cleaning.job.clone() });
        }
        self.count_dirty(id, cleaning.job_key.as_ref());
    }

    /// Whether a return that ends so, with the receipt of the open run, says that its job left the worker dirty.
    pub(super) fn left_dirty(&self, id: &WorkerId, result: &ReturnResult, receipt: Option<&ReceiptView<'_>>) -> bool {
        let ReturnResult::Failed(reason) = result else { return false };
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        let generation = worker.cleaning().expect("a return ends with a run").generation;
        let spec = self.state.settings(&id.pool, generation).expect("the settings of open runs are kept");
        is_residue(reason, &spec.plan, receipt)
    }

    /// Counts a dirty worker against a job key.
    pub(super) fn count_dirty(&mut self, worker: &WorkerId, key: Option<&Arc<str>>) {
        let (now, spec) = (self.now(), self.spec(worker));
        let Some(key) = key.filter(|_| spec.faults.job_key_workers > 0) else { return };
        let id: JobKeyId = (worker.pool.clone(), key.clone());
        let known = self.state.job_key(&id).cloned();
        if known.is_none() && self.state.job_keys_of(&id.0) >= limits::JOB_KEYS_PER_POOL_MAX {
            return;
        }
        let mut row = known.unwrap_or_default();
        let blocks = row.count(&worker.name, &spec.faults, now);
        let workers = row.workers.causes();
        self.state.put_job_key(&id, row);
        if blocks {
            self.note(Fact::JobKeyFenced { pool: id.0, key: id.1, workers });
        }
    }

    /// The refusal of a job with these labels, if its key is blocked.
    ///
    /// A key that is blocked without a team applies to all teams. This keeps the blocks that were made before keys had teams.
    pub(super) fn blocked(&self, pool: &PoolId, labels: &Labels) -> Option<Refusal> {
        let key = self.state.pools.get(pool)?.spec.faults.key_of(labels)?;
        let find = |name: Arc<str>| self.state.job_key(&(pool.clone(), name)).filter(|row| row.blocked.is_some());
        let row = find(self.job_key_of(pool, labels)?).or_else(|| find(key.clone()))?;
        Some(Refusal::JobKeyFenced { pool: pool.clone(), key: key.clone(), workers: row.workers.causes() })
    }

    /// Refuses a job whose key is blocked, or could not be a row's name.
    pub(super) fn judge_job_key(&self, pool: &PoolId, labels: &Labels) -> Result<(), Refusal> {
        if let Some(key) = self.job_key_of(pool, labels) {
            let mut violations = Violations::default();
            violations.name("job_labels", &key, limits::ID_BYTES_MAX);
            violations.refuse()?;
        }
        self.blocked(pool, labels).map_or(Ok(()), Err)
    }

    pub(super) fn unfence_job_key(
        &mut self,
        pool: &PoolId,
        key: &Arc<str>,
        actor: &Arc<str>,
        reason: &Arc<str>,
    ) -> Result<Outcome, Refusal> {
        self.pool(pool)?;
        judge_operator(actor, reason)?;
        let in_all_teams = self.has_level(limits::AVAILABILITY_LEVEL);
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
            self.note(Fact::JobKeyUnfenced { pool: id.0, key: id.1, actor: actor.clone(), because: reason.clone() });
        }
        Ok(Outcome::JobKeyUnfenced { pool: pool.clone(), key: key.clone() })
    }

    /// Removes the job keys of a deleted pool, as far as this entry may.
    pub(super) fn forget_job_keys(&mut self, pool: &PoolId) {
        let first: JobKeyId = (pool.clone(), "".into());
        let keys = self.state.job_keys.range(first..).take_while(|(id, _)| id.0 == *pool);
        let keys: Vec<_> = keys.map(|(id, _)| id.clone()).take(self.endings_left).collect();
        self.endings_left -= keys.len();
        for key in keys {
            self.state.remove_job_key(&key);
        }
    }

    /// A worker went to Maintenance for this, by a run with the settings of that generation: what was asked for before they
    /// were changed says nothing of the present plan.
    pub(super) fn count_culprit(&mut self, id: &WorkerId, generation: u64, culprit: Culprit) {
        let pool = self.state.pools.get(&id.pool).expect("every worker has a pool");
        let (rules, breaker) = (pool.spec.breaker, pool.breakers.get(&culprit).copied());
        let is_exempt = matches!(culprit, Culprit::Probe(_)) && pool.spec.failure_options.never_suspend_probes;
        if is_exempt || rules.share_permille == 0 || generation != pool.generation {
            return;
        }
        let now = self.now();
        self.state.change_worker(id, |worker| {
            worker.edit_rare(|rare| rare.failures.culprits.count(culprit.clone(), now, rules.window));
        });
        let open = breaker.and_then(|breaker| breaker.open_since).is_some_and(|since| match culprit {
            Culprit::Probe(_) => true,
            // Of a step nothing is changed, so it is reported again after the window.
            Culprit::Step(_) => now.since(since) <= rules.window,
        });
        let index = self.state.index.pools.get(&id.pool).expect("every pool has an index");
        let oldest = now - rules.window;
        let counts_from = breaker.map_or(oldest, |breaker| breaker.counts_from.max(oldest));
        let (workers, of) = (index.strikes_since(&culprit, counts_from), index.living());
        if open || !rules.trips(workers, of) {
            return;
        }
        self.state.set_breaker(&id.pool, culprit.clone(), Breaker { open_since: Some(now), counts_from });
        let pool = id.pool.clone();
        self.note(match culprit {
            Culprit::Probe(probe) => Fact::ProbeSuspended { pool, probe, workers, of },
            Culprit::Step(step) => Fact::StepSuspect { pool, step, workers, of },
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
        judge_operator(actor, reason)?;
        if !suspended {
            return Err(Refusal::ProbeNotSuspended { pool: pool.clone(), probe: probe.clone() });
        }
        self.reset_breaker(pool, Culprit::Probe(probe.clone()), actor, reason);
        Ok(Outcome::ProbeResumed { pool: pool.clone(), probe: probe.clone() })
    }

    /// The settings were changed: what probes and steps did that are no longer the same is forgotten.
    pub(super) fn reset_changed(&mut self, id: &PoolId, before: &PoolSpec, actor: &Arc<str>) {
        let pool = self.state.pools.get(id).expect("the caller has changed the pool");
        let index = self.state.index.pools.get(id).expect("every pool has an index");
        let changed = |culprit: &&Culprit| !culprit.is_same_in(&before.plan, &pool.spec.plan);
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

    /// Begins to count anew from here, and notes it of a probe that was suspended.
    fn reset_breaker(&mut self, pool: &PoolId, culprit: Culprit, actor: &Arc<str>, because: &Arc<str>) {
        let breakers = &self.state.pools.get(pool).expect("the caller has found the pool").breakers;
        let since = breakers.get(&culprit).and_then(|breaker| breaker.open_since);
        let breaker = Breaker { open_since: None, counts_from: next_slot(self.now()) };
        self.state.set_breaker(pool, culprit.clone(), breaker);
        if let (Culprit::Probe(probe), Some(_)) = (culprit, since) {
            let (pool, actor, because) = (pool.clone(), actor.clone(), because.clone());
            self.note(Fact::ProbeResumed { pool, probe, actor, because });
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
