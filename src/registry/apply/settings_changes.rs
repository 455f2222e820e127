//! Applies a change of a pool's settings to the workers that are waiting for a deadline.
//!
//! A worker gets its deadline when it enters a state, and may stay there for days. From
//! [`SETTINGS_LEVEL`](limits::SETTINGS_LEVEL), an update moves these deadlines. Leases and open cleaning runs keep
//! theirs, because a holder or an agent relies on them.

use crate::id::{PoolId, WorkerId};
use crate::limits;
use crate::model::failure_policy::backoff;
use crate::model::plan::ISOLATION_CHECK;
use crate::model::pool::PoolSpec;
use crate::model::worker::{MaintenanceReason, Worker, WorkerState};
use crate::time::{LogTime, Millis};

use super::admission::next_check_time;
use super::entry::Entry;

impl Entry<'_> {
    /// Recomputes the deadlines of a pool's workers, such as those for idle checks and retries, if the change of the
    /// pool's settings from `before` to `after` affects them.
    pub(super) fn reschedule_after_update(&mut self, pool: &PoolId, before: &PoolSpec, after: &PoolSpec) {
        if before.hosts.keep_results != after.hosts.keep_results {
            self.wake_hosts_keeping_results(pool);
        }

        let is_affected = before.idle_check != after.idle_check
            || before.reuse != after.reuse
            || before.retention != after.retention
            || before.maintenance != after.maintenance;
        let changes_checks = checks_differ(before, after);
        if !(is_affected || changes_checks) || !self.has_feature_level(limits::SETTINGS_LEVEL) {
            return;
        }

        let first = WorkerId { pool: pool.clone(), name: "".into() };
        let workers = self.state.workers.range(first..).take_while(|(id, _)| id.pool == *pool);
        let workers: Vec<_> = workers.take(limits::RESCHEDULED_WORKERS_MAX).map(|(id, _)| id.clone()).collect();

        if changes_checks {
            workers.iter().for_each(|id| self.retry_idle_check(id));
        }
        if !is_affected {
            return;
        }

        for id in &workers {
            self.state.change_worker(id, |worker| reschedule(worker, before, after));

            // A worker that is past a lowered reuse limit is retired at the end of this cleaning.
            if self.state.workers.get(id).is_some_and(|worker| self.has_reached_reuse_limit(worker)) {
                self.recheck_if_free(id);
            }
        }
    }

    /// Makes the retry of a worker that has failed a check while it was idle due now. A mistaken threshold takes every
    /// idle worker out of the pool, so its correction must bring them back as quickly.
    pub(super) fn retry_idle_check(&mut self, id: &WorkerId) {
        if self.state.workers.get(id).is_some_and(Worker::only_checks) {
            self.retry_now(id);
        }
    }

    /// Makes the retry of a worker that could not isolate jobs due now, because its guards or its agent have changed.
    pub(super) fn retry_isolation_check(&mut self, id: &WorkerId) {
        let Some(WorkerState::Maintenance(maintenance)) = self.state.workers.get(id).map(|it| &it.state) else {
            return;
        };
        if matches!(&maintenance.reason, MaintenanceReason::ProbeFailed { name } if **name == *ISOLATION_CHECK)
            && self.has_feature_level(limits::ISOLATION_LEVEL)
        {
            self.retry_now(id);
        }
    }

    pub(super) fn retry_now(&mut self, id: &WorkerId) {
        let now = self.moment.at;
        self.state.change_worker(id, |worker| {
            if let WorkerState::Maintenance(maintenance) = &mut worker.state
                && maintenance.reason != MaintenanceReason::Held
            {
                maintenance.retry_at = maintenance.retry_at.map(|at| at.min(now));
            }
        });
    }
}

/// Returns `true` if a worker's health could be judged differently under these two settings.
pub(super) fn checks_differ(before: &PoolSpec, after: &PoolSpec) -> bool {
    before.thresholds != after.thresholds || before.plan.probes != after.plan.probes
}

/// Recomputes a worker's deadlines after its pool's settings have changed from `before` to `after`.
fn reschedule(worker: &mut Worker, before: &PoolSpec, after: &PoolSpec) {
    let entered = worker.entered.at;
    let next_check = next_check_time(worker, after, entered);
    let retries = u32::from(worker.retries);
    let retry_delay =
        |spec: &PoolSpec| backoff(spec.maintenance.retry_after, retries, spec.maintenance.retry_after_max);
    let shifted = |deadline: LogTime, period: &dyn Fn(&PoolSpec) -> Millis| {
        LogTime((deadline + period(after)).0.saturating_sub(period(before).0)).max(entered)
    };

    match &mut worker.state {
        WorkerState::Available { idle_check_at, .. } => *idle_check_at = next_check,
        WorkerState::Lost { give_up_at } => *give_up_at = shifted(*give_up_at, &|spec| spec.retention.lost),
        WorkerState::Maintenance(maintenance) => {
            maintenance.lost_at = maintenance.lost_at.map(|at| shifted(at, &|spec| spec.retention.lost));
            maintenance.retry_at = maintenance.retry_at.map(|at| match maintenance.reason {
                MaintenanceReason::Held => shifted(at, &|spec| spec.retention.hold_max_age),
                // A retry is never postponed, since it may be one of the frequent retries during an outage.
                _ if retry_delay(after) < retry_delay(before) => at.min(entered + retry_delay(after)),
                _ => at,
            });
        }
        WorkerState::Retired { remove_at, reason, acknowledged } if *acknowledged || reason.allows_return() => {
            *remove_at = shifted(*remove_at, &|spec| spec.retention.retired);
        }
        // Any other retired worker is kept so that its agent learns of the retirement.
        WorkerState::Retired { .. } | WorkerState::Cleaning(_) | WorkerState::Ready { .. } | WorkerState::Busy(_) => {}
    }
}
