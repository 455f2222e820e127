//! Tells a worker's own fault from a failure that it shares with its pool.
//!
//! Retries, probation and the flap limit exist to hand a faulty worker to an operator. When a service that all workers
//! depend on is down, they would hand over the whole pool. So a failed check is *excused*, and spends none of those
//! allowances, if
//!
//! * more than half of the pool is failing for the same reason, which is a *pool outage*; or
//! * it is a probe, and no worker of the pool has passed its checks since this one last failed. In a quiet pool, or
//!   one with long jobs, an outage may never reach a majority, because the other workers are not being checked.
//!
//! An excused worker stays in Maintenance and is retried at least every [`OUTAGE_RETRY_INTERVAL`] until it passes.

use serde::{Deserialize, Serialize};

use crate::id::{PoolId, WorkerId};
use crate::limits::{ISOLATION_LEVEL, OUTAGE_RETRY_INTERVAL};
use crate::model::plan::ISOLATION_CHECK;
use crate::model::worker::{MaintenanceReason, ReasonClass, Worker, WorkerState};
use crate::store::state::State;
use crate::time::LogTime;

/// The feature level from which a threshold that a host misses does not count against its workers.
const HOST_THRESHOLDS_LEVEL: u32 = 8;

/// The check that a worker failed in its last completed cleaning. The row exists until the worker passes or is retired.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FailedCheck {
    /// The maintenance reason for the failure, normalized by [`outage_cause`] so that workers with the same problem are
    /// counted together.
    pub(crate) cause: MaintenanceReason,
    /// The time at which the worker last failed.
    pub(crate) at: LogTime,
    /// Whether the failure was attributed to the pool or the host when it happened. If so, the next retry does not
    /// count toward the worker's limit, even if the outage has ended by then.
    pub(crate) excused: bool,
}

/// The pool-wide results of health checks, used to detect outages. The row exists only while workers are failing, so
/// healthy pools never write it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct PoolChecks {
    /// The time at which a worker of the pool last passed its checks.
    pub(crate) last_pass: Option<LogTime>,
    /// The outage that was announced by an event and has not ended.
    pub(crate) outage: Option<PoolOutage>,
}

/// A period in which more than half of a pool fails its checks for one reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolOutage {
    /// The reason for which the workers are in Maintenance.
    pub cause: MaintenanceReason,
    /// The time at which the failing workers became a majority.
    pub since: LogTime,
}

/// Normalizes the reason why a worker is in Maintenance, so that workers with the same problem can be counted to detect
/// a pool-wide outage. Returns `None` if a job or an operator took the worker out of service.
///
/// A probe that failed and one whose result is unknown are the same cause.
pub(crate) fn outage_cause(reason: &MaintenanceReason) -> Option<MaintenanceReason> {
    if let MaintenanceReason::ProbeUnknown { name } = reason {
        return Some(MaintenanceReason::ProbeFailed { name: name.clone() });
    }
    match reason.class() {
        ReasonClass::Host | ReasonClass::Probe | ReasonClass::Cleaning => Some(reason.clone()),
        ReasonClass::Job | ReasonClass::Operator => None,
    }
}

impl Worker {
    /// Returns why the worker is in Maintenance, but only if no retry is scheduled within [`OUTAGE_RETRY_INTERVAL`] of
    /// its failure. If a pool-wide outage has the same cause, such a worker is retried at once.
    ///
    /// This applies to a worker whose backoff has grown or that waits for an operator.
    pub(crate) fn delayed_retry_cause(&self) -> Option<MaintenanceReason> {
        let WorkerState::Maintenance(maintenance) = &self.state else { return None };
        let retried_soon = maintenance.retry_at.is_some_and(|at| at <= self.entered.at + OUTAGE_RETRY_INTERVAL);
        if retried_soon || maintenance.audit.is_some() || maintenance.lost_at.is_some() {
            return None;
        }
        outage_cause(&maintenance.reason)
    }
}

impl State {
    /// Returns the pool's current outage, if it has one.
    pub fn pool_outage(&self, pool: &PoolId) -> Option<&PoolOutage> {
        // Operators can dissolve the majority by retiring or adding workers. The row only learns that from the next
        // check.
        self.pool_checks.get(pool)?.outage.as_ref().filter(|outage| self.fails_on_most_workers(pool, &outage.cause))
    }

    /// Returns how many workers of the pool failed their last check for this cause.
    pub(crate) fn failing_worker_count(&self, pool: &PoolId, cause: &MaintenanceReason) -> u64 {
        self.index.pools.get(pool).and_then(|index| index.failing.get(cause)).copied().unwrap_or(0)
    }

    /// Returns `true` if enough workers fail for this cause to call it an outage.
    ///
    /// A probe usually tests something that the workers share, so it counts even in a pool of one. Any other failure
    /// of a pool's only worker is that worker's own.
    pub(crate) fn fails_on_most_workers(&self, pool: &PoolId, cause: &MaintenanceReason) -> bool {
        let failing = self.failing_worker_count(pool, cause);
        let non_retired = self.index.pools.get(pool).map_or(0, |index| index.non_retired_count());
        failing * 2 > non_retired && (failing > 1 || cause.class() == ReasonClass::Probe)
    }

    /// Returns `true` if a failure for this cause appears to be pool-wide, and so does not count toward the worker's
    /// retry limit. `previous_failure` is when the worker last failed for the same cause, if it has not passed since.
    pub(crate) fn is_excused(
        &self,
        pool: &PoolId,
        cause: &MaintenanceReason,
        previous_failure: Option<LogTime>,
    ) -> bool {
        // With `retries = 0` the operator has asked to see every failure.
        if self.pools.get(pool).is_none_or(|pool| pool.spec.maintenance.retries == 0) {
            return false;
        }
        let last_pass = self.pool_checks.get(pool).and_then(|checks| checks.last_pass);
        let nobody_passed = previous_failure.is_some_and(|failed| last_pass.is_none_or(|passed| passed <= failed));
        self.fails_on_most_workers(pool, cause) || (cause.class() == ReasonClass::Probe && nobody_passed)
    }

    /// Returns `true` if a failure for this cause is the host's and passes by itself, such as a disk that a neighbor
    /// has filled. It does not count toward the worker's retry limit, probation or flapping. The same holds for a
    /// host that cannot isolate jobs, and for a probe that fails while the worker is idle. Below [`ISOLATION_LEVEL`], it
    /// also holds for a failed comparison of guarded paths if the worker has had no job since it was clean.
    ///
    /// Out-of-memory kills are not among these, because their count stays until an operator resumes the worker.
    pub(crate) fn is_host_at_fault(&self, id: &WorkerId, cause: &MaintenanceReason) -> bool {
        let (Some(pool), Some(worker)) = (self.pools.get(&id.pool), self.workers.get(id)) else { return false };
        let is_the_hosts = match cause {
            MaintenanceReason::OomKills => false,
            _ if worker.only_checks() => true,
            MaintenanceReason::ProbeFailed { name } if self.feature_level() >= ISOLATION_LEVEL => {
                **name == *ISOLATION_CHECK
            }
            MaintenanceReason::CleaningFailed { step } if self.feature_level() < ISOLATION_LEVEL => {
                pool.spec.plan.guards_paths_in(step) && worker.uncleaned_job().is_none()
            }
            _ => cause.class() == ReasonClass::Host,
        };
        is_the_hosts && pool.spec.maintenance.retries > 0 && self.feature_level() >= HOST_THRESHOLDS_LEVEL
    }

    /// Returns the workers to retry immediately because the pool's current outage explains their failure. Otherwise
    /// they would wait in Maintenance for a long backoff or for an operator.
    pub(crate) fn workers_to_retry_in_outage(&self, pool: &PoolId) -> Option<&std::collections::BTreeSet<WorkerId>> {
        let outage = self.pool_outage(pool).filter(|outage| self.is_excused(pool, &outage.cause, None))?;
        self.index.pools.get(pool)?.delayed_retries.get(&outage.cause)
    }

    /// Stores `check` as the record of the check that a worker last failed, or deletes the record if `check` is `None`.
    /// Updates the pool's counts of failing workers, and returns the previous record.
    pub(crate) fn set_failed_check(&mut self, id: &WorkerId, check: Option<FailedCheck>) -> Option<FailedCheck> {
        let previous = self.failed_checks.remove(id);
        if previous.is_none() && check.is_none() {
            return None;
        }
        let failing = &mut self.index.pools.get_mut(&id.pool).expect("every worker has a pool").failing;
        if let Some(previous) = &previous {
            let count = failing.get_mut(&previous.cause).expect("every failed check is counted");
            *count -= 1;
            if *count == 0 {
                failing.remove(&previous.cause);
            }
        }
        if let Some(check) = check {
            *failing.entry(check.cause.clone()).or_default() += 1;
            self.failed_checks.put(id.clone(), check);
        }
        previous
    }
}
