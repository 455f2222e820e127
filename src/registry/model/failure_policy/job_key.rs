//! Tracks job keys, which group related jobs, and blocks those whose jobs leave workers dirty.
//!
//! Several dirty workers from one key are strong evidence but not proof. The key is therefore blocked until an operator
//! unblocks it, and its workers are cleaned like any others.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{FaultRules, Strikes};
use crate::id::PoolId;
use crate::model::plan::{CleaningPlan, PlanStep, ReceiptView, StepKind, StepView};
use crate::model::worker::{MaintenanceReason, ReasonClass};
use crate::time::LogTime;

/// Identifies a job key by its pool and its name. The name is `TEAM/KEY`, or `KEY` for jobs without a team.
pub type JobKeyId = (PoolId, Arc<str>);

/// Splits the name of a job key into its team, if it has one, and the key itself.
pub fn split_job_key(name: &str) -> (Option<&str>, &str) {
    name.rsplit_once('/').map_or((None, name), |(team, key)| (Some(team), key))
}

/// The failure record of a job key, which is the label that groups related jobs. It exists while dirty workers are
/// counted against the key.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct JobKey {
    /// The workers that the key's jobs left dirty.
    pub workers: Strikes,
    /// The time at which the key was blocked, if it is. Only an operator can unblock it.
    pub blocked: Option<LogTime>,
    /// The time after which the row is deleted. A blocked key never expires.
    pub lives_until: LogTime,
}

impl JobKey {
    /// Records that a job with this key (the label that groups related jobs) left `worker` dirty. Returns `true` if the
    /// key has just reached the limit in `rules`, which blocks its further jobs.
    pub(crate) fn add_strike(&mut self, worker: &Arc<str>, rules: &FaultRules, now: LogTime) -> bool {
        self.workers.add_strike(worker.clone(), now, rules.window);
        let blocks = self.blocked.is_none() && self.workers.has_reached(rules.job_key_workers);
        if blocks {
            self.blocked = Some(now);
        }
        self.lives_until = if self.blocked.is_some() { LogTime::MAX } else { now + rules.window };
        blocks
    }
}

/// Returns `true` if a cleaning that failed for `reason` shows that the preceding job left the worker dirty.
///
/// Failures that the job is unlikely to have caused do not count: hooks, resets and probes belong to the pool, and
/// measurements to the host. If one of those failed for every job, every key would be blocked. A step that failed
/// without finding leftovers does not count either.
pub(crate) fn job_left_residue(
    reason: &MaintenanceReason,
    plan: &CleaningPlan,
    receipt: Option<&ReceiptView<'_>>,
) -> bool {
    match reason {
        MaintenanceReason::CleaningFailed { step } => {
            let finds = |kind: &StepKind| matches!(kind, StepKind::Ipc | StepKind::Sockets | StepKind::Baseline);
            let detects_residue = |planned: &PlanStep| planned.name == *step && finds(&planned.kind);
            let found = |seen: &StepView<'_>| *seen.name == **step && seen.left > 0;
            let has_found_residue = receipt.iter().flat_map(|receipt| &receipt.steps).any(found);
            has_found_residue && plan.steps.iter().any(detects_residue)
        }
        MaintenanceReason::CleaningTimedOut => false,
        MaintenanceReason::DeclaredBroken => true,
        _ => reason.class() == ReasonClass::Cleaning,
    }
}
