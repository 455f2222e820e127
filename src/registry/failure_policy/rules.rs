//! The settings of a pool's failure policy, with defaults and bounds.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::lease::Declaration;
use crate::selector::Labels;
use crate::time::Millis;
use crate::violation::Violations;

/// Bounds of the settings, each with its reason.
pub mod bounds {
    use crate::time::Millis;

    /// Distinct causes that a limit may ask for: so many are kept in a row.
    pub const STRIKES_MAX: u32 = 32;
    /// Longest wait and window: what was a month ago says nothing of today.
    pub const WINDOW_MAX: Millis = Millis::hours(24 * 30);
    /// A shorter window forgets a worker before its return has ended.
    pub const FAULT_WINDOW_MIN: Millis = Millis::secs(1);
    /// Bytes of the label's name: a prefix of a host name, `/`, and a name.
    pub const LABEL_BYTES_MAX: usize = 317;
    /// Workers are counted against probes and steps by slots of this length, so that a count looks at slots and not at workers.
    pub const BREAKER_SLOT: Millis = Millis::secs(10);
    /// What failed longer ago failed for other reasons. A window has at most 8,640 slots.
    pub const BREAKER_WINDOW_MAX: Millis = Millis::hours(24);
    /// Retries out of Maintenance.
    pub const RETRIES_MAX: u32 = 100;
    /// A worker that must prove itself for longer is never trusted.
    pub const PROBATION_MAX: u32 = 100;
    /// Permille: beyond half of a threshold it is another threshold.
    pub const RECOVERY_MARGIN_MAX: u32 = 500;
}

/// Retries out of Maintenance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MaintenanceRules {
    /// Wait before the first retry; doubles from retry to retry.
    pub retry_after: Millis,
    /// Longest wait between retries.
    pub retry_after_max: Millis,
    /// Retries before it waits for an operator; 0: always an operator.
    pub retries: u32,
    /// Leases that must end well after a retry brought a worker back; one that fails before waits for an operator. 0: none, and
    /// the first that ends well resets the backoff.
    pub probation: u32,
    /// So many ways into Maintenance within `flap_window` leave a worker to an operator; 0: never.
    pub flaps: u32,
    /// What is longer ago is not counted.
    pub flap_window: Millis,
}

/// When jobs and workers have failed too often, and what the exit codes of jobs say.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultRules {
    /// The label of a job whose value is its key. Jobs without it have none, and are never blocked.
    pub job_key: Arc<str>,
    /// So many workers left dirty by one key block it; 0: never.
    pub job_key_workers: u32,
    /// So many different jobs that fail in a row quarantine the worker; 0: never.
    pub worker_jobs: u32,
    /// What happened longer ago is not counted.
    pub window: Millis,
    /// What a job that ends with this status says of its worker.
    pub exit_codes: BTreeMap<u8, Declaration>,
}

/// When a probe or a step is suspect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BreakerRules {
    /// It is suspect where more than this share of the pool's workers went to Maintenance for it, in permille; 0: never.
    pub share_permille: u32,
    /// And at least so many.
    pub workers: u32,
    /// What happened longer ago is not counted.
    pub window: Millis,
}

/// The settings of the failure policy that require [`AVAILABILITY_LEVEL`](crate::limits::AVAILABILITY_LEVEL).
///
/// The default is the behavior of earlier levels, because it is what their stored pools decode to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct FailureOptions {
    /// If `true`, a probe keeps workers out of service however many of them it fails on.
    pub never_suspend_probes: bool,
    /// If `true`, a worker that a job declares broken or not reusable is cleaned and checked, and stays if it passes.
    pub advisory_declarations: bool,
}

impl Default for MaintenanceRules {
    /// Seven waits are the fewest of which one is an hour: 1, 2, 4, 8, 16, 32 and 60 minutes.
    fn default() -> Self {
        Self {
            retry_after: Millis::mins(1),
            retry_after_max: Millis::hours(1),
            retries: 7,
            probation: 3,
            flaps: 5,
            flap_window: Millis::hours(24),
        }
    }
}

impl Default for FaultRules {
    /// Three workers: two may be an accident. Ten jobs in a row, since tests are there to fail: where half of a pool's jobs
    /// fail for reasons of their own, ten in a row on a good worker are one in a thousand.
    fn default() -> Self {
        Self {
            job_key: "job-key".into(),
            job_key_workers: 3,
            worker_jobs: 10,
            window: Millis::hours(24),
            exit_codes: BTreeMap::new(),
        }
    }
}

impl Default for BreakerRules {
    /// More than half of the pool: of what fails on fewer the workers may well be guilty. Three workers, since two may be an
    /// accident. An hour, in which every worker of a busy pool is checked.
    fn default() -> Self {
        Self { share_permille: 500, workers: 3, window: Millis::hours(1) }
    }
}

impl MaintenanceRules {
    /// Finds everything that is wrong with the rules.
    pub(crate) fn judge(&self, found: &mut Violations) {
        let (least, most) = (Millis(1), bounds::WINDOW_MAX);
        found.within("maintenance.retry_after", self.retry_after, least, most);
        found.within("maintenance.retry_after_max", self.retry_after_max, self.retry_after, most);
        found.at_most("maintenance.retries", self.retries, bounds::RETRIES_MAX);
        found.at_most("maintenance.probation", self.probation, bounds::PROBATION_MAX);
        found.at_most("maintenance.flaps", self.flaps, bounds::STRIKES_MAX);
        found.within("maintenance.flap_window", self.flap_window, least, most);
    }
}

impl FaultRules {
    /// The key of a job with these labels: the label's value, where there is one and it is not empty.
    pub fn key_of<'a>(&self, labels: &'a Labels) -> Option<&'a Arc<str>> {
        labels.get(&self.job_key).filter(|key| !key.is_empty())
    }

    /// Finds everything that is wrong with the rules.
    pub(crate) fn judge(&self, found: &mut Violations) {
        if !(1..=bounds::LABEL_BYTES_MAX).contains(&self.job_key.len()) {
            found.add("faults.job_key", "must be the name of a label");
        }
        found.at_most("faults.job_key_workers", self.job_key_workers, bounds::STRIKES_MAX);
        found.at_most("faults.worker_jobs", self.worker_jobs, bounds::STRIKES_MAX);
        found.within("faults.window", self.window, bounds::FAULT_WINDOW_MIN, bounds::WINDOW_MAX);
        if self.exit_codes.contains_key(&0) {
            found.add("faults.exit_codes", "must not have status 0: a job that succeeds says nothing of its worker");
        }
    }
}

impl BreakerRules {
    /// Finds everything that is wrong with the rules.
    pub(crate) fn judge(&self, found: &mut Violations) {
        found.at_most("breaker.share_permille", self.share_permille, 1_000_u64);
        if self.workers == 0 {
            found.add("breaker.workers", "must be at least 1");
        }
        found.within("breaker.window", self.window, bounds::BREAKER_SLOT, bounds::BREAKER_WINDOW_MAX);
    }

    /// Whether so many workers are too many, of a pool of `living`.
    pub(crate) const fn trips(&self, workers: u64, living: u64) -> bool {
        let share = self.share_permille as u64;
        share > 0 && workers >= self.workers as u64 && workers * 1_000 > living * share
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_label_is_no_key() {
        let rules = FaultRules::default();
        let labels = |value: &str| Labels::from([("job-key".into(), value.into())]);
        assert_eq!(rules.key_of(&labels("")), None);
        assert_eq!(rules.key_of(&labels("nightly")).map(|key| &**key), Some("nightly"));
        assert_eq!(rules.key_of(&Labels::new()), None);
    }

    #[test]
    fn a_share_and_a_number_must_both_be_passed() {
        let rules = BreakerRules { share_permille: 500, workers: 3, window: bounds::BREAKER_SLOT };
        assert!(!rules.trips(2, 2), "two may be an accident");
        assert!(!rules.trips(3, 6), "half is not more than half");
        assert!(rules.trips(3, 5) && rules.trips(501, 1_000));
        assert!(!BreakerRules { share_permille: 0, ..rules }.trips(9, 9));
        assert!(!BreakerRules { share_permille: 1_000, ..rules }.trips(9, 9), "there are not more than all");
    }
}
