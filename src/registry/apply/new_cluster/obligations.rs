//! Takes workers out of service again that left it after the backup from which the cluster was restored.
//!
//! Each assignment lists the worker's obligations, and the agent stores them. They are only ever added here. An order
//! that was undone after the backup is therefore in force again, which keeps a worker out but offers no broken one.

use crate::apply::entry::Entry;
use crate::id::{SessionId, WorkerId};
use crate::limits;
use crate::model::worker::{AuditInfo, Obligation, ObligationKind, Obligations, StateKind};
use crate::outcome::Outcome;
use crate::refusal::Refusal;

impl Entry<'_> {
    pub(in crate::apply) fn restore_obligations(
        &mut self,
        id: &WorkerId,
        session: SessionId,
        reported: &[Obligation],
    ) -> Result<Outcome, Refusal> {
        self.require_feature_level(limits::REVOCATIONS_LEVEL)?;
        let id = &self.state.intern_worker_id(id);
        let worker = self.worker(id)?;
        self.check_session(worker, session)?;
        let state = worker.state.kind();
        let outcome = Outcome::ObligationsRestored { worker: id.clone() };
        if state == StateKind::Retired {
            return Ok(outcome);
        }

        // The agent's copy of a record is less exact than the one in the backup.
        let is_known = |record: &Obligation| {
            worker.records().iter().any(|own| {
                (&own.kind, &own.audit.actor) == (&record.kind, &record.audit.actor)
                    && own.source.selection() == record.source.selection()
            })
        };
        let lost = reported.iter().filter(|it| (it.is_operators_order() || it.kind.is_declaration()) && !is_known(it));
        let dated = |record: &Obligation| Obligation {
            audit: AuditInfo { at: self.now(), ..record.audit.clone() },
            deadline: None,
            ..record.clone()
        };
        let records = lost.map(dated).collect();

        if state == StateKind::Cleaning && reported.iter().any(|record| record.kind == ObligationKind::Quarantine) {
            self.state.change_worker(id, |worker| worker.edit_rare_fields(|rare| rare.failures.quarantined = true));
        }
        self.impose_obligations(id, Obligations { records, ..Obligations::default() });
        Ok(outcome)
    }
}
