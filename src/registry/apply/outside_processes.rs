//! Waits for outside processes, which use a worker's `cleaning.folders` although its agent did not start them.
//!
//! The agent needs the time of the grant to tell a job's processes from the host's services. It may have been down or
//! cut off at that time, so the registry records it.
//!
//! A run that finds such a process is replaced by another, which the agent starts once the process is gone. After
//! `cleaning.queue_max`, the worker enters Maintenance and is retried from there.
//!
//! # Invariants
//!
//! * From [`PROCESS_WAIT_LEVEL`](limits::PROCESS_WAIT_LEVEL), the wait uses up no attempt or retry, and counts against
//!   neither the worker nor the job's key.

use crate::id::WorkerId;
use crate::limits;
use crate::model::activity::OutsideProcesses;
use crate::model::plan::{Evidence, OUTSIDE_PROCESSES_STEP, ReceiptView};
use crate::model::worker::{AwaitedProcesses, MaintenanceReason, Step, Worker};
use crate::time::LogTime;

use super::cleaning::CleaningRunResult;
use super::entry::Entry;

impl Entry<'_> {
    /// Saves the start time of the lease that is about to end.
    pub(super) fn record_lease_start(&mut self, id: &WorkerId) {
        // The lease may have directories that the pool's settings no longer list.
        let is_needed = !self.spec(id).plan.folders.is_empty() || self.has_feature_level(limits::PROCESS_WAIT_LEVEL);
        if !is_needed || !self.has_feature_level(limits::OWN_SCHEDULER_LEVEL) {
            return;
        }

        let worker = self.state.edit_worker(id);
        let start = worker.lease().map(|lease| (lease.epoch, lease.granted.wall_ms));
        worker.edit_extensions(|fields| fields.lease_start = start);
    }

    /// Records the processes that a receipt asks to wait for, or that it asks for none.
    pub(super) fn set_awaited_processes(&mut self, id: &WorkerId, evidence: Option<Evidence>) {
        let earlier = self.state.workers.get(id).and_then(Worker::awaited_processes).map(|awaited| awaited.until);
        if earlier.is_none() && evidence.is_none() {
            return;
        }

        let until = earlier.unwrap_or(self.now() + self.spec(id).cleaning.queue_max);
        let awaited = evidence.map(|evidence| AwaitedProcesses { evidence, until });
        self.state.change_worker(id, |worker| worker.edit_extensions(|fields| fields.awaited_processes = awaited));
    }

    /// Closes a run that could not proceed because of the awaited processes. Another run follows until `until`.
    pub(super) fn wait_for_processes(&mut self, id: &WorkerId, until: LogTime, run_result: CleaningRunResult<'_>) {
        if self.now() >= until {
            return self.finish_failed_cleaning(id, MaintenanceReason::LeftoverProcesses, run_result);
        }

        let spec = self.spec(id).clone();
        let now = self.now();
        self.new_cleaning_run(id, &spec, Step::Replace, run_result, |cleaning| cleaning.not_before = now);
    }

    /// At feature level 8, remembers the processes that an accepted receipt names.
    pub(super) fn record_ignored_processes(&mut self, id: &WorkerId, receipt: &ReceiptView<'_>) {
        let Some(step) = receipt.steps.iter().find(|step| step.name == OUTSIDE_PROCESSES_STEP && step.left > 0) else {
            return;
        };

        if self.state.feature_level() == limits::OWN_SCHEDULER_LEVEL {
            let evidence = Evidence::new(step.evidence);
            let seen = OutsideProcesses { worker: id.name.clone(), evidence, at: self.now() };
            self.edit_activity(&id.pool, |activity| activity.extensions.edit(|it| it.outside_processes = Some(seen)));
        }
    }
}
