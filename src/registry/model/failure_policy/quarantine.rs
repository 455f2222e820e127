//! Decides whether failing jobs are a worker's fault.
//!
//! Jobs fail for reasons of their own, so a streak of failures is only a hint. It quarantines a worker if another
//! worker of the pool completed a job during the streak. If no job succeeds anywhere, the pool is reported instead and
//! stays in service.
//!
//! Invariants
//! * No worker is quarantined if that would put more than half of its pool in quarantine.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::id::PoolId;
use crate::model::worker::Worker;
use crate::store::state::State;
use crate::time::LogTime;

/// The recent results of a pool's jobs. The row is created by the pool's first failed job.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct JobResults {
    /// When and on which worker a job first succeeded after the pool's latest failed job. Later successes are not
    /// stored, because they would not affect which workers are quarantined.
    pub(crate) last_success: Option<(LogTime, Arc<str>)>,
    /// The jobs that have failed since any job last succeeded.
    pub(crate) streak: Option<FailureStreak>,
}

/// Consecutive failed jobs in a whole pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FailureStreak {
    pub(crate) jobs: u64,
    pub(crate) first: LogTime,
    pub(crate) last: LogTime,
}

impl State {
    /// Returns `true` if the worker may be taken out of service because its jobs keep failing. A job must have
    /// succeeded on another worker since the failures began. At most half of a pool may be quarantined in this way.
    pub(crate) fn may_quarantine(&self, worker: &Worker) -> bool {
        let pool = &worker.id.pool;
        let last_success = self.job_results.get(pool).and_then(|results| results.last_success.as_ref());
        let first_failure = worker.failures().failed_jobs.first();
        let is_outlier = last_success
            .zip(first_failure)
            .is_some_and(|((succeeded_at, other), failure)| *succeeded_at >= failure.at && *other != worker.id.name);
        let index = self.index.pools.get(pool).expect("every worker has a pool");
        is_outlier && index.quarantined < index.non_retired_count() / 2
    }

    /// Returns the current series of consecutive failed jobs across a whole pool. Returns `None` if it is shorter than
    /// the pool's `faults.worker_jobs` setting, or if its last failure is older than `faults.window`.
    pub(crate) fn pool_failure_streak(&self, pool: &PoolId) -> Option<FailureStreak> {
        let rules = &self.pool(pool)?.spec.faults;
        let streak = self.job_results.get(pool)?.streak?;
        let is_long = rules.worker_jobs > 0 && streak.jobs >= u64::from(rules.worker_jobs);
        (is_long && self.log_time().since(streak.last) <= rules.window).then_some(streak)
    }
}
