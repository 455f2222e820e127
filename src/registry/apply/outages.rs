//! Records which workers fail their checks, and announces when a pool outage begins and ends.
//!
//! The rules are in [`crate::model::failure_policy`].

use crate::event::EventKind;
use crate::id::{PoolId, WorkerId};
use crate::limits;
use crate::model::failure_policy::{FailedCheck, PoolChecks, PoolOutage, outage_cause};
use crate::model::worker::{MaintenanceReason, Worker, WorkerState};

use super::entry::Entry;

impl Entry<'_> {
    /// Records that a worker is about to enter Maintenance for `reason`. Returns `true` if the failure appears to be
    /// the pool's or the host's and therefore does not count against the worker.
    pub(super) fn record_failed_check(&mut self, id: &WorkerId, reason: &MaintenanceReason) -> bool {
        let previous = self.state.set_failed_check(id, None);
        let Some(cause) = outage_cause(reason).filter(|_| self.has_feature_level(limits::AVAILABILITY_LEVEL)) else {
            return false;
        };
        if self.state.pool_checks.get(&id.pool).is_none() {
            self.state.pool_checks.put(id.pool.clone(), PoolChecks::default());
        }
        // The row comes first, because this worker may be the one that completes the majority.
        self.state.set_failed_check(id, Some(FailedCheck { cause: cause.clone(), at: self.now(), excused: false }));
        let previous_failure = previous.filter(|previous| previous.cause == cause).map(|previous| previous.at);
        let excused =
            self.state.is_excused(&id.pool, &cause, previous_failure) || self.state.is_host_at_fault(id, &cause);
        self.state.failed_checks.edit(id).expect("the row was just written").excused = excused;
        excused
    }

    /// Records that a worker passed its health checks, which suggests that the workers that keep failing have faults of
    /// their own.
    pub(super) fn record_passed_check(&mut self, id: &WorkerId) {
        let now = self.now();
        if let Some(checks) = self.state.pool_checks.edit(&id.pool) {
            checks.last_pass = Some(now);
            self.state.set_failed_check(id, None);
        }
    }

    /// Returns `true` if a worker is in Maintenance because of outside processes, or a failure of its pool or its host.
    /// Cleaning and checking it again then does not count toward its limit on automatic retries.
    pub(super) fn is_retry_exempt_from_limit(&self, worker: &Worker) -> bool {
        let WorkerState::Maintenance(maintenance) = &worker.state else { return false };
        if worker.awaits_processes_for(&maintenance.reason) {
            return true;
        }
        let Some(cause) = outage_cause(&maintenance.reason) else { return false };
        let check = self.state.failed_checks.get(&worker.id).filter(|check| check.cause == cause);
        check.is_some_and(|check| check.excused)
            || self.state.is_excused(&worker.id.pool, &cause, check.map(|check| check.at))
    }

    /// Ends the pool's outage if most of its workers are no longer failing, and begins one if most now fail for the
    /// same reason as worker `id`.
    pub(super) fn update_pool_outage(&mut self, id: &WorkerId) {
        let pool = &id.pool;
        let Some(checks) = self.state.pool_checks.get(pool) else { return };
        if self.state.pool_outage(pool).is_some() {
            return;
        }
        if let Some(ended) = checks.outage.clone() {
            self.set_pool_outage(pool, None);
            self.emit_event(EventKind::PoolOutageEnded { pool: pool.clone(), cause: ended.cause });
        }
        let index = self.state.index.pools.get(pool).expect("every worker has a pool");
        if index.failing.is_empty() {
            self.state.pool_checks.remove(pool);
            return;
        }
        let of = index.non_retired_count();
        let cause = self.state.failed_checks.get(id).map(|check| check.cause.clone());
        if let Some(cause) = cause.filter(|cause| self.state.fails_on_most_workers(pool, cause)) {
            let workers = self.state.failing_worker_count(pool, &cause);
            self.set_pool_outage(pool, Some(PoolOutage { cause: cause.clone(), since: self.now() }));
            self.emit_event(EventKind::PoolOutageBegan { pool: pool.clone(), cause, workers, of });
        }
    }

    fn set_pool_outage(&mut self, pool: &PoolId, outage: Option<PoolOutage>) {
        self.state.pool_checks.edit(pool).expect("the caller has found the row").outage = outage;
    }
}
