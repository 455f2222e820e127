//! What counts against one worker: quarantine, retry backoff, probation and flapping.
//!
//! Invariants
//! * Only a job that succeeded and whose return was clean takes a worker nearer to the end of its probation. If any lease did,
//!   a sick worker would be offered again after each job that failed on it.
//! * A worker is on probation only while it has retries behind it.

use serde::{Deserialize, Serialize};

use super::{BreakerRules, Culprit, FaultRules, MaintenanceRules, Strikes};
use crate::lease::{Declaration, JobOutcome};
use crate::time::{LogTime, Millis};
use crate::worker::{Cause, MaintenanceReason, Worker};

/// What counts against a worker, beside its retries.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct FailureRecord {
    /// Different jobs that failed on it since one succeeded: their keys, or where they have none their ids.
    pub failed_jobs: Strikes,
    /// The failed jobs are held against the worker: it goes to Maintenance instead of Ready, until it is retried or resumed.
    pub quarantined: bool,
    /// Leases that must still end well before it counts as recovered; 0: it is not on probation.
    pub probation: u32,
    /// When it went to Maintenance by itself. Each is named by reason and return.
    pub outages: Strikes,
    /// The probes and steps for which it went there.
    pub culprits: Strikes<Culprit>,
}

/// Why a worker is not retried, though the reason for which it is in Maintenance may pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum NoRetryReason {
    /// It was tried as often as the pool wants.
    RetriesSpent,
    /// It failed again before its probation was over.
    FellInProbation,
    /// It fails, recovers and fails again.
    Flapping,
}

impl Worker {
    /// What counts against it.
    pub fn failures(&self) -> &FailureRecord {
        static NONE: FailureRecord = FailureRecord {
            failed_jobs: Strikes::new(),
            quarantined: false,
            probation: 0,
            outages: Strikes::new(),
            culprits: Strikes::new(),
        };
        self.rare.as_ref().map_or(&NONE, |rare| &rare.failures)
    }

    /// A holder or its job declares something of it; whether that is new.
    pub(crate) fn declare(&mut self, declared: Declaration) -> bool {
        let mark = match declared {
            Declaration::Broken => &mut self.broken,
            Declaration::DoNotReuse => &mut self.do_not_reuse,
        };
        !std::mem::replace(mark, true)
    }

    /// Adds the job of the current lease to the worker's streak of failures.
    pub(crate) fn record_failed_job(&mut self, rules: &FaultRules, now: LogTime) {
        let lease = self.lease().expect("a job ends before its lease");
        let name = rules.key_of(&lease.job_labels).unwrap_or(&lease.job.0).clone();
        self.edit_rare(|rare| rare.failures.failed_jobs.count(name, now, rules.window));
    }

    /// Ends the worker's streak of failed jobs, and its quarantine.
    pub(crate) fn clear_failed_jobs(&mut self) {
        self.edit_rare(|rare| {
            rare.failures.failed_jobs = Strikes::new();
            rare.failures.quarantined = false;
        });
    }

    /// The receipt of its open run was accepted: a retry is followed by probation, and a lease that ended well takes it
    /// nearer to its end, with which the backoff is reset.
    pub(crate) fn record_recovery(&mut self, rules: &MaintenanceRules, breaker: &BreakerRules, now: LogTime) {
        if self.retries == 0 && self.rare.is_none() {
            return;
        }
        let cleaning = self.cleaning().expect("only an open run is accepted");
        let proven = cleaning.epoch.is_some() && cleaning.outcome == Some(JobOutcome::Success);
        let left = match (self.failures().probation, proven) {
            (0, false) if self.retries > 0 => rules.probation,
            (left, true) => left.saturating_sub(1),
            (left, false) => left,
        };
        if proven && left == 0 {
            self.retries = 0;
        }
        self.edit_rare(|rare| {
            rare.failures.probation = left;
            rare.failures.outages.expire(now, rules.flap_window);
            rare.failures.culprits.expire(now, breaker.window);
        });
    }

    /// It goes to Maintenance by itself. A retry that fails belongs to the outage that it was to end.
    pub(crate) fn record_outage(&mut self, reason: &MaintenanceReason, rules: &MaintenanceRules, now: LogTime) {
        let cleaning = self.cleaning().expect("it fails in a cleaning");
        if self.broken || cleaning.cause == Cause::Retry || rules.flaps == 0 {
            return;
        }
        let name = format!("{reason}@{}", cleaning.return_id).into();
        self.edit_rare(|rare| rare.failures.outages.count(name, now, rules.flap_window));
    }

    /// How long it is in Maintenance before it is cleaned and checked again, or why it is not.
    pub(crate) fn retry_after(&self, rules: &MaintenanceRules) -> Result<Millis, NoRetryReason> {
        let (failures, retries) = (self.failures(), u32::from(self.retries));
        if failures.outages.reach(rules.flaps) {
            Err(NoRetryReason::Flapping)
        } else if failures.probation > 0 {
            Err(NoRetryReason::FellInProbation)
        } else if retries >= rules.retries {
            Err(NoRetryReason::RetriesSpent)
        } else {
            Ok(backoff(rules.retry_after, retries, rules.retry_after_max))
        }
    }

    /// Resets backoff, probation and flapping.
    pub(crate) fn reset_retries(&mut self) {
        self.retries = 0;
        self.edit_rare(|rare| (rare.failures.probation, rare.failures.outages) = (0, Strikes::new()));
    }

    /// An operator resumes it: all is reset but the counts of its pool's breakers, which are not about the worker.
    pub(crate) fn reset_failures(&mut self) {
        (self.broken, self.do_not_reuse, self.retries) = (false, false, 0);
        self.edit_rare(|rare| {
            let culprits = std::mem::take(&mut rare.failures.culprits);
            rare.failures = FailureRecord { culprits, ..FailureRecord::default() };
        });
        if let Some(closed) = &mut self.closed {
            // The margin keeps a worker from coming and going by itself; its host may not have as much.
            closed.missed = Default::default();
        }
    }
}

/// `first` doubled `times` times, at most `most`.
pub(crate) fn backoff(first: Millis, times: u32, most: Millis) -> Millis {
    let factor = 1_u64.checked_shl(times).unwrap_or(u64::MAX);
    Millis(first.0.saturating_mul(factor)).min(most)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_double_up_to_their_bound() {
        let wait = |times| backoff(Millis(1_000), times, Millis(30_000)).0;
        assert_eq!([wait(0), wait(1), wait(4), wait(5), wait(200)], [1_000, 2_000, 16_000, 30_000, 30_000]);
    }
}
