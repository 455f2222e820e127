//! Decides when a worker belongs to an operator, so that nothing may clean it.
//!
//! A worker with an order belongs to the operator once its last job has been dealt with. It then *owes a cleaning*,
//! which it gets when the last order has ended. A reboot or a new agent session still takes it through Cleaning, but
//! that run only stops the job. The same holds for a worker that waits for an operator because its retries have ended.
//!
//! # Invariants
//!
//! * Only a full cleaning that passes settles the debt, and a worker that has it is never offered.

use super::ObligationKind;
use crate::model::worker::{MaintenanceReason, StateKind, Verdict, Worker, WorkerState};

impl Worker {
    /// Returns `true` if the worker has an order, and no cleaning step is due for its last job. That is so if the steps
    /// have passed, even though a health check failed, or if the job was only to be stopped.
    pub(crate) fn belongs_to_operator(&self) -> bool {
        let is_dealt_with = |epoch| {
            let last = self.closed.as_ref().filter(|last| last.run > epoch);
            last.is_some_and(|last| matches!(last.verdict, Verdict::Unhealthy(_) | Verdict::Stopped))
        };
        self.has_order() && self.lease().is_none() && self.uncleaned_job().is_none_or(|(epoch, _)| is_dealt_with(epoch))
    }

    /// Returns `true` if the worker must pass a full cleaning before it is offered, even if it has had no job.
    pub(crate) fn owes_cleaning(&self) -> bool {
        self.extensions().owes_cleaning
    }

    /// Returns `true` if the worker's latest cleaning has no steps, and only repeats the health check.
    pub fn only_checks(&self) -> bool {
        self.extensions().only_checks
    }

    /// Returns the failure for which the worker is in Maintenance, or for which it waits for an operator.
    pub(crate) fn failed_check(&self) -> Option<&MaintenanceReason> {
        self.records().iter().find_map(|record| match &record.kind {
            ObligationKind::FailedCheck(reason) => Some(reason),
            _ => None,
        })
    }

    /// Returns `true` if a cleaning run must leave the worker as it is.
    pub(super) fn is_left_alone(&self) -> bool {
        let awaits_operator = self.state.kind() != StateKind::Maintenance && self.failed_check().is_some();
        !self.only_checks() && (awaits_operator || (self.owes_cleaning() && self.has_order()))
    }

    /// Returns `true` if a failed check stays in force after the worker has left the state `left`. One whose retries
    /// have ended lasts while the agent is away, and until the worker is back in Maintenance.
    pub(super) fn keeps_waiting_for_operator(&self, left: &WorkerState) -> bool {
        match (left, self.state.kind()) {
            (WorkerState::Maintenance(left), StateKind::Retired) => left.given_up.is_some(),
            (WorkerState::Maintenance(_), _) => false,
            (_, entered) => matches!(entered, StateKind::Cleaning | StateKind::Lost | StateKind::Retired),
        }
    }

    fn has_order(&self) -> bool {
        self.records().iter().any(|record| record.kind.is_order() && record.kind != ObligationKind::Retirement)
    }
}
