//! Records the facts about outside processes, which use a worker's `cleaning.folders` although its agent did not start
//! them.
//!
//! The agent needs the time of the grant to tell a job's processes from the host's services. It may have been down or
//! cut off at that time, so the registry records it.

use crate::id::WorkerId;
use crate::limits;
use crate::model::activity::OutsideProcesses;
use crate::model::plan::{Evidence, OUTSIDE_PROCESSES_STEP, ReceiptView};

use super::entry::Entry;

impl Entry<'_> {
    /// Saves the start time of the lease that is about to end.
    pub(super) fn record_lease_start(&mut self, id: &WorkerId) {
        if self.spec(id).plan.folders.is_empty() || !self.has_feature_level(limits::OWN_SCHEDULER_LEVEL) {
            return;
        }

        let worker = self.state.edit_worker(id);
        let start = worker.lease().map(|lease| (lease.epoch, lease.granted.wall_ms));
        worker.edit_extensions(|fields| fields.lease_start = start);
    }

    /// Remembers the processes that an accepted receipt names, if the pool does not wait for them.
    pub(super) fn record_ignored_processes(&mut self, id: &WorkerId, receipt: &ReceiptView<'_>) {
        let Some(step) = receipt.steps.iter().find(|step| step.name == OUTSIDE_PROCESSES_STEP && step.left > 0) else {
            return;
        };

        if self.has_feature_level(limits::OWN_SCHEDULER_LEVEL) {
            let evidence = Evidence::new(step.evidence);
            let seen = OutsideProcesses { worker: id.name.clone(), evidence, at: self.now() };
            self.edit_activity(&id.pool, |activity| activity.extensions.edit(|it| it.outside_processes = Some(seen)));
        }
    }
}
