//! Tracks the failures of one worker: quarantine, retry backoff, probation and flapping.
//!
//! # Invariants
//!
//! * Only a successful job with a clean return shortens a probation. If every lease did, a faulty worker would be
//!   offered again after each job that failed on it.
//! * A worker is on probation only while its retry count is above zero.

use serde::{Deserialize, Serialize};

use super::{BreakerRules, Culprit, FaultRules, MaintenanceRules, Strikes};
use crate::model::lease::{Declaration, JobOutcome};
use crate::model::worker::{Cause, MaintenanceReason, Worker};
use crate::time::{LogTime, Millis};

/// The failures recorded against a worker, other than its retry count.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct FailureRecord {
    /// The distinct jobs that have failed on the worker since the last success, identified by job key or else by job
    /// ID.
    pub failed_jobs: Strikes,
    /// Whether the worker is quarantined for its failed jobs. It then goes to Maintenance instead of Ready until it is
    /// retried or resumed.
    pub quarantined: bool,
    /// The number of leases that must still succeed before the worker counts as recovered, or 0 if it is not on
    /// probation.
    pub probation: u32,
    /// The recent failures that sent the worker to Maintenance, each identified by its reason and the ID of the failed
    /// cleaning. They reveal a worker that keeps failing and recovering.
    pub outages: Strikes,
    /// The probes and steps that sent the worker to Maintenance.
    pub culprits: Strikes<Culprit>,
}

/// The reason why a worker in Maintenance is not retried automatically, although its fault may be temporary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, strum::Display)]
pub enum NoRetryReason {
    /// The worker has used all the retries that its pool allows.
    RetriesSpent,
    /// The worker failed again after a retry, before it had completed the successful leases that its probation
    /// requires.
    FellInProbation,
    /// The worker has failed and recovered too often.
    Flapping,
}

impl Worker {
    /// Returns the failures recorded against the worker.
    pub fn failures(&self) -> &FailureRecord {
        static NO_FAILURES: FailureRecord = FailureRecord {
            failed_jobs: Strikes::new(),
            quarantined: false,
            probation: 0,
            outages: Strikes::new(),
            culprits: Strikes::new(),
        };
        self.rare.as_ref().map_or(&NO_FAILURES, |rare| &rare.failures)
    }

    /// Records that the lease holder or its job declared the worker broken or not reusable. Returns `true` if the
    /// declaration is new.
    pub(crate) fn record_declaration(&mut self, declared: Declaration) -> bool {
        let mark = match declared {
            Declaration::Broken => &mut self.broken,
            Declaration::DoNotReuse => &mut self.do_not_reuse,
        };
        !std::mem::replace(mark, true)
    }

    /// Adds the job of the current lease to the worker's streak of failures.
    pub(crate) fn record_failed_job(&mut self, rules: &FaultRules, now: LogTime) {
        let lease = self.lease().expect("the worker still has its lease when the job's end is recorded");
        let name = rules.key_of(&lease.job_labels).unwrap_or(&lease.job.0).clone();
        self.edit_rare_fields(|rare| rare.failures.failed_jobs.add_strike(name, now, rules.window));
    }

    /// Ends the worker's streak of failed jobs, and its quarantine.
    pub(crate) fn clear_failed_jobs(&mut self) {
        self.edit_rare_fields(|rare| {
            rare.failures.failed_jobs = Strikes::new();
            rare.failures.quarantined = false;
        });
    }

    /// Updates the worker's probation after it passed a cleaning. Probation is the number of leases that must succeed
    /// before a worker that came back from Maintenance counts as recovered.
    ///
    /// A successful retry out of Maintenance starts a probation, each successful lease shortens it, and its end resets
    /// the retry backoff.
    pub(crate) fn record_recovery(&mut self, rules: &MaintenanceRules, breaker: &BreakerRules, now: LogTime) {
        if self.retries == 0 && self.rare.is_none() {
            return;
        }
        let cleaning = self.cleaning().expect("a run is only accepted while its worker is Cleaning");
        let proven = cleaning.epoch.is_some() && cleaning.outcome == Some(JobOutcome::Success);
        let left = match (self.failures().probation, proven) {
            (0, false) if self.retries > 0 => rules.probation,
            (left, true) => left.saturating_sub(1),
            (left, false) => left,
        };
        if proven && left == 0 {
            self.retries = 0;
        }
        self.edit_rare_fields(|rare| {
            rare.failures.probation = left;
            rare.failures.outages.expire(now, rules.flap_window);
            rare.failures.culprits.expire(now, breaker.window);
        });
    }

    /// Records that a failure is sending the worker to Maintenance, to detect a worker that keeps failing and
    /// recovering. A failed retry is not recorded, because it continues the earlier failure.
    pub(crate) fn record_maintenance_entry(
        &mut self,
        reason: &MaintenanceReason,
        rules: &MaintenanceRules,
        now: LogTime,
    ) {
        let cleaning = self.cleaning().expect("a cleaning only fails while its worker is Cleaning");
        if self.broken || cleaning.cause == Cause::Retry || rules.flaps == 0 {
            return;
        }
        let name = format!("{reason}@{}", cleaning.return_id).into();
        self.edit_rare_fields(|rare| rare.failures.outages.add_strike(name, now, rules.flap_window));
    }

    /// Returns the delay before the worker's next retry, or the reason why it is not retried.
    pub(crate) fn retry_after(&self, rules: &MaintenanceRules) -> Result<Millis, NoRetryReason> {
        let failures = self.failures();
        let retries = u32::from(self.retries);
        if failures.outages.has_reached(rules.flaps) {
            Err(NoRetryReason::Flapping)
        } else if failures.probation > 0 {
            Err(NoRetryReason::FellInProbation)
        } else if retries >= rules.retries {
            Err(NoRetryReason::RetriesSpent)
        } else {
            Ok(backoff(rules.retry_after, retries, rules.retry_after_max))
        }
    }

    /// Forgets the worker's earlier stays in Maintenance. This resets its retry backoff, the number of successful
    /// leases that it needs to count as recovered, and the count of how often it has failed.
    pub(crate) fn reset_retries(&mut self) {
        self.retries = 0;
        self.edit_rare_fields(|rare| (rare.failures.probation, rare.failures.outages) = (0, Strikes::new()));
    }

    /// Clears the worker's recorded failures and any report that it is broken or not reusable. Called when an operator
    /// puts the worker back into service.
    ///
    /// The failures counted for the pool's circuit breakers stay, since they concern the checks rather than the worker.
    pub(crate) fn reset_failures(&mut self) {
        (self.broken, self.do_not_reuse, self.retries) = (false, false, 0);
        self.edit_rare_fields(|rare| {
            let culprits = std::mem::take(&mut rare.failures.culprits);
            rare.failures = FailureRecord { culprits, ..FailureRecord::default() };
        });
        if let Some(closed) = &mut self.closed {
            // Drop the recovery margin too. It exists to stop automatic flapping, and the host may be unable to meet
            // it.
            closed.missed = Default::default();
        }
    }
}

/// Returns `initial_delay` doubled `doublings` times, capped at `max`.
pub(crate) fn backoff(initial_delay: Millis, doublings: u32, max: Millis) -> Millis {
    let factor = 1_u64.checked_shl(doublings).unwrap_or(u64::MAX);
    Millis(initial_delay.0.saturating_mul(factor)).min(max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_the_maximum() {
        let wait = |times| backoff(Millis(1_000), times, Millis(30_000)).0;
        assert_eq!([wait(0), wait(1), wait(4), wait(5), wait(200)], [1_000, 2_000, 16_000, 30_000, 30_000]);
    }
}
