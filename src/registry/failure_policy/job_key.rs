//! Job keys: jobs that belong together and leave workers dirty.
//!
//! Three workers left dirty by one key are hardly an accident, and no proof: so the key is blocked until an operator says
//! otherwise, and its workers are cleaned like any others.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{FaultRules, Strikes};
use crate::id::PoolId;
use crate::plan::{CleaningPlan, PlanStep, ReceiptView, StepKind, StepView};
use crate::time::LogTime;
use crate::worker::{MaintenanceReason, ReasonClass};

/// Identifies a job key by its pool and its name. The name is `TEAM/KEY`, or `KEY` for jobs without a team.
pub type JobKeyId = (PoolId, Arc<str>);

/// Splits the name of a job key into its team, if it has one, and the key itself.
pub fn split_job_key(name: &str) -> (Option<&str>, &str) {
    name.rsplit_once('/').map_or((None, name), |(team, key)| (Some(team), key))
}

/// One job key's row: it exists while something counts against the key.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct JobKey {
    /// Workers that it left dirty.
    pub workers: Strikes,
    /// Since when jobs with it get no worker. Only an operator lifts that.
    pub blocked: Option<LogTime>,
    /// The row is forgotten after this; never while it is blocked.
    pub lives_until: LogTime,
}

impl JobKey {
    /// Counts a worker that a job with the key left dirty; whether that blocks the key.
    pub(crate) fn count(&mut self, worker: &Arc<str>, rules: &FaultRules, now: LogTime) -> bool {
        self.workers.count(worker.clone(), now, rules.window);
        let blocks = self.blocked.is_none() && self.workers.reach(rules.job_key_workers);
        if blocks {
            self.blocked = Some(now);
        }
        self.lives_until = if self.blocked.is_some() { LogTime::MAX } else { now + rules.window };
        blocks
    }
}

/// Whether a return that ended for this reason says that its job left the worker dirty.
///
/// What the job can hardly have done does not count: hooks, resets and probes are the pool's and measures the host's, and
/// where one of them fails for every job, every key would be blocked. So it is with a step that found nothing and failed.
pub(crate) fn is_residue(reason: &MaintenanceReason, plan: &CleaningPlan, receipt: Option<&ReceiptView<'_>>) -> bool {
    match reason {
        MaintenanceReason::CleaningFailed { step } => {
            let finds = |kind: &StepKind| matches!(kind, StepKind::Ipc | StepKind::Sockets | StepKind::Baseline);
            let looks = |planned: &PlanStep| planned.name == *step && finds(&planned.kind);
            let found = |seen: &StepView<'_>| *seen.name == **step && seen.left > 0;
            plan.steps.iter().any(looks) && receipt.is_some_and(|receipt| receipt.steps.iter().any(found))
        }
        MaintenanceReason::CleaningTimedOut => false,
        MaintenanceReason::DeclaredBroken => true,
        _ => reason.class() == ReasonClass::Cleaning,
    }
}
