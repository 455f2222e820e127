//! Moves workers from Ready (clean) to Available (open to new leases), and takes them out of Available when they are
//! cordoned or due for a periodic check.
//!
//! # Invariants
//!
//! * A worker with an obligation is never offered, and a worker with a stale receipt is never admitted.
//! * A newly offered worker is granted to the first matching waiter in the same log entry.

use crate::id::{Token, WorkerId};
use crate::limits;
use crate::model::lease::JobOutcome;
use crate::model::pool::{Policy, Pool, PoolSpec};
use crate::model::worker::{Cause, Offer, StateKind, Step, Worker, WorkerState};
use crate::outcome::Outcome;
use crate::refusal::Refusal;
use crate::scheduling::affinity::CacheId;
use crate::scheduling::selector::Labels;
use crate::time::LogTime;

use super::cleaning::CleaningStartDetails;
use super::entry::{Entry, TransitionDetail};

impl Entry<'_> {
    pub(super) fn admit(&mut self, id: &WorkerId, token: Token) -> Result<Outcome, Refusal> {
        let id = &self.state.intern_worker_id(id);
        let worker = self.worker_with_current_token(id, token)?;
        let WorkerState::Ready { cleaned_at } = worker.state else {
            return Err(Refusal::WrongState { worker: id.clone(), state: worker.state.kind() });
        };
        if !worker.may_be_offered() {
            return Err(Refusal::WrongState { worker: id.clone(), state: StateKind::Ready });
        }
        if self.now().since(cleaned_at) > self.spec(id).ready_max_age {
            self.begin_cleaning(id, Step::Recheck, Cause::StaleReceipt, CleaningStartDetails::default());
        } else {
            self.offer_if_allowed(id);
        }
        Ok(self.state_change_outcome(id))
    }

    /// Moves a worker from Ready (clean) to Available (open to new leases), unless a cordon or another obligation keeps
    /// it out of service. If a queued request matches, the worker is then leased to it. The caller must ensure that the
    /// worker's last cleaning is recent enough. A worker that owes a cleaning gets that instead.
    pub(super) fn offer_if_allowed(&mut self, id: &WorkerId) {
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        let WorkerState::Ready { cleaned_at } = worker.state else { return };
        if worker.owes_cleaning() && worker.records().is_empty() {
            self.begin_cleaning(id, Step::Recheck, Cause::StaleReceipt, CleaningStartDetails::default());
            return;
        }
        if !worker.may_be_offered() {
            self.release_unsatisfiable(id);
            return;
        }
        let pool = self.state.pools.get(&id.pool).expect("every worker has a pool");
        let offer = self.offer_for(worker, pool);
        let idle_check_at = if self.has_feature_level(limits::SETTINGS_LEVEL) {
            next_check_time(worker, &pool.spec, self.now())
        } else {
            pool.spec.idle_check.map(|after| next_idle_check_time(id, self.now(), after.0))
        };
        let to = WorkerState::Available { cleaned_at, idle_check_at, offer };
        self.transition_worker(id, Step::Admit, to, TransitionDetail::default());
        self.serve_waiter(id);
    }

    /// Records whether the job of a lease that is ending has started. If it has not, the worker loses its preference,
    /// because the cause may be on its host, as when an image cannot be pulled.
    pub(super) fn record_whether_job_started(&mut self, id: &WorkerId, labels: &Labels, outcome: Option<JobOutcome>) {
        let did_not_start = outcome == Some(JobOutcome::NotStarted) && self.has_feature_level(limits::EXTENSIONS_LEVEL);
        if did_not_start && let Some(cache) = CacheId::for_job(self.state, &id.pool, self.spec(id), labels) {
            self.state.forget_cache(id, cache);
        }

        if self.state.workers.get(id).is_some_and(|it| it.extensions().last_job_did_not_start != did_not_start) {
            self.state.change_worker(id, |worker| {
                worker.edit_extensions(|fields| fields.last_job_did_not_start = did_not_start);
            });
        }
    }

    /// Returns the worker's sort key among its pool's free workers.
    fn offer_for(&self, worker: &Worker, pool: &Pool) -> Offer {
        let policy = pool.spec.placement.policy;

        // A worker on which a job did not start goes behind all others, unless the workers take turns anyway.
        let workers_take_turns = || match policy {
            Policy::LeastUsed => true,
            Policy::LeastRecentlyUsed => self.state.host_count(&worker.id.pool) == 0,
            Policy::MostRecentlyUsed | Policy::Warm => false,
        };
        if worker.extensions().last_job_did_not_start && !workers_take_turns() {
            return Offer { policy_changes: u32::MAX, rank: worker.last_used_at.0 };
        }

        // A managed host can be deleted only when all its workers are idle, so jobs are packed onto the oldest ones.
        if let Some((_, host)) = self.state.host_of_agent(&worker.agent)
            && policy != Policy::LeastUsed
            && self.has_feature_level(limits::HOST_STATUS_LEVEL)
        {
            return Offer { policy_changes: u32::MAX, rank: host.added_at.0 };
        }

        let rank = match policy {
            Policy::LeastRecentlyUsed => worker.last_used_at.0,
            Policy::MostRecentlyUsed | Policy::Warm => u64::MAX - worker.last_used_at.0,
            Policy::LeastUsed => worker.uses,
        };
        Offer { policy_changes: pool.policy_changes, rank }
    }

    pub(super) fn begin_idle_check(&mut self, id: &WorkerId, token: Token) -> Result<Outcome, Refusal> {
        let id = &self.state.intern_worker_id(id);
        let worker = self.worker_with_current_token(id, token)?;
        let WorkerState::Available { idle_check_at, .. } = worker.state else {
            return Err(Refusal::WrongState { worker: id.clone(), state: worker.state.kind() });
        };
        self.check_deadline_passed(idle_check_at.ok_or(Refusal::NothingOwed)?)?;
        let index = self.state.index.pools.get(&id.pool).expect("every worker has a pool");
        if index.idle_check_capacity() == 0 {
            return Err(Refusal::NothingOwed);
        }
        self.begin_cleaning(id, Step::Recheck, Cause::IdleCheck, CleaningStartDetails::default());
        Ok(self.state_change_outcome(id))
    }

    /// Moves an Available worker back to Ready, keeping the time of its last cleaning.
    pub(super) fn withdraw_from_available(&mut self, id: &WorkerId) {
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        if let WorkerState::Available { cleaned_at, .. } = worker.state {
            self.transition_worker(id, Step::Withhold, WorkerState::Ready { cleaned_at }, TransitionDetail::default());
        }
    }
}

/// Returns the time at which a worker that has been free since `free_since` is cleaned again. This is the earlier of
/// its periodic idle check and the time at which it reaches `max_age`, when the cleaning retires it. Returns `None` if
/// the pool has neither setting.
pub(super) fn next_check_time(worker: &Worker, spec: &PoolSpec, free_since: LogTime) -> Option<LogTime> {
    let idle_check = spec.idle_check.map(|after| next_idle_check_time(&worker.id, free_since, after.0));
    let too_old = spec.reuse.max_age.map(|age| worker.registered.at + age);
    idle_check.into_iter().chain(too_old).min()
}

/// Returns the time at which an idle worker is next cleaned and health-checked. A hash of the worker's name adds up to
/// 25% of jitter, so that workers that joined together are not all checked at once.
fn next_idle_check_time(id: &WorkerId, now: LogTime, idle_ms: u64) -> LogTime {
    let hash = blake3::hash(id.name.as_bytes());
    let (first, _) = hash.as_bytes().split_first_chunk::<8>().expect("a hash has 32 bytes");
    let jitter = u64::from_le_bytes(*first) % (idle_ms / 4 + 1);
    LogTime(now.0.saturating_add(idle_ms).saturating_add(jitter))
}
