//! Records the obligations that a worker acquires outside its usual cycle, and makes its state follow them.
//!
//! `model/worker/obligations.rs` lists the obligations. Nothing here applies below
//! [`OBLIGATIONS_LEVEL`](limits::OBLIGATIONS_LEVEL).

mod level7;

use crate::event::Note;
use crate::id::{JobId, Token, WorkerId};
use crate::limits;
use crate::model::lease::{Declaration, JobOutcome};
use crate::model::worker::{Cause, Cleaning, MaintenanceReason, Obligation, Obligations, Step, Worker, WorkerState};

use super::entry::{Entry, TransitionDetail};

impl Entry<'_> {
    pub(super) fn keeps_obligations(&self) -> bool {
        self.has_feature_level(limits::OBLIGATIONS_LEVEL)
    }

    /// Returns `true` if each obligation is stored as a record with its source.
    pub(super) fn has_obligation_records(&self) -> bool {
        self.has_feature_level(limits::ORDER_SOURCES_LEVEL)
    }

    /// Records that the worker owes a cleaning if it now belongs to an operator. Call this before a run begins and
    /// before an order ends. A full cleaning that has begun in an earlier log entry is allowed to finish.
    pub(super) fn record_operators_ownership(&mut self, id: &WorkerId) {
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        let has_begun = |cleaning: &Cleaning| cleaning.began.revision < self.moment.revision && !worker.only_checks();
        let is_owned = worker.belongs_to_operator() && !worker.cleaning().is_some_and(has_begun);
        if is_owned && self.has_feature_level(limits::OWN_ORDERS_LEVEL) {
            self.state.change_worker(id, |worker| worker.edit_extensions(|fields| fields.owes_cleaning = true));
        }
    }

    /// Stores a job's declaration on its worker. Returns `false` if the worker already has one of this kind.
    pub(super) fn add_declaration(&mut self, id: &WorkerId, declared: Declaration, job: Option<&JobId>) -> bool {
        if !self.has_obligation_records() {
            return self.state.change_worker(id, |worker| worker.record_declaration(declared));
        }

        let record = Obligation::declaration(declared, job, self.now());
        self.state.change_worker(id, |worker| {
            let is_new = worker.records().iter().all(|earlier| earlier.kind != record.kind);
            if is_new {
                worker.add_obligation(record);
            }
            is_new
        })
    }

    /// Returns a job's declaration in the form in which it can be passed to any worker or resource.
    fn declaration_to_pass_on(&self, declared: Declaration, job: &JobId) -> Obligations {
        if self.has_obligation_records() {
            let records = vec![Obligation::declaration(declared, Some(job), self.now())];
            Obligations { records, ..Obligations::default() }
        } else {
            Obligations { declared: Some(declared), ..Obligations::default() }
        }
    }

    /// Records that the worker owes a cleaning for the lease that is ending, and what its holder has declared.
    pub(super) fn record_obligations_of_lease(
        &mut self,
        id: &WorkerId,
        epoch: Token,
        job: JobId,
        outcome: Option<JobOutcome>,
    ) {
        let declaration = outcome.and_then(JobOutcome::declares).map(|declared| (epoch, declared));
        let worker = self.state.edit_worker(id);

        worker.generation += u64::from(declaration.is_some());
        worker.edit_extensions(|fields| {
            fields.uncleaned_job = Some((epoch, job));
            fields.former_resource = None;
            fields.renamed_to = None;
            fields.last_declaration = declaration.or(fields.last_declaration);
        });
    }

    /// Accepts a second return of the worker's last lease if it makes a new declaration. Returns the ID of the first
    /// return, or `None` if nothing was recorded.
    ///
    /// A lease that ended in another way does not qualify, because its holder must learn that it lost the worker.
    pub(super) fn accept_second_return(&mut self, id: &WorkerId, epoch: Token, outcome: JobOutcome) -> Option<Token> {
        let last = self.state.workers.get(id)?.last_lease.as_ref()?;
        let return_id = last.return_id;
        let was_returned = last.epoch == epoch && last.cause == Cause::Returned;

        (was_returned && self.keeps_obligations() && self.record_late_declaration(id, outcome)).then_some(return_id)
    }

    /// Records what the holder of the worker's last ended lease has declared. Returns `false` if that is nothing new,
    /// so that a repeated call cannot undo a resume.
    pub(super) fn record_late_declaration(&mut self, id: &WorkerId, outcome: JobOutcome) -> bool {
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        let last = worker.last_lease.as_ref().expect("the caller has found the ended lease");
        let epoch = last.epoch;
        let job = last.job.clone();
        let Some(declared) = outcome.declares().filter(|it| !worker.has_recorded_declaration(epoch, *it)) else {
            return false;
        };

        let former_resource = worker.extensions().former_resource.clone();
        let may_still_have_resource = worker.resource().is_none() && worker.session.is_some();
        self.state.edit_worker(id).edit_extensions(|fields| fields.last_declaration = Some((epoch, declared)));
        let declaration = self.declaration_to_pass_on(declared, &job);
        self.emit_worker_note(id, Note::Declared { declared, job: Some(job) });
        if self.spec(id).failure_options.advisory_declarations {
            return true;
        }

        if former_resource.is_none() || may_still_have_resource {
            self.impose_obligations(id, declaration.clone());
        }
        if let Some(new_name) = self.latest_name(id) {
            self.impose_obligations(&new_name, declaration.clone());
        }
        if let Some(resource) = former_resource {
            self.declare_resource(id, resource, declaration);
        }
        true
    }

    /// Records the guess that a worker was renamed, so that a late declaration reaches its new name.
    pub(super) fn record_rename(&mut self, former_name: &WorkerId, id: &WorkerId) {
        self.state.edit_worker(former_name).edit_extensions(|fields| fields.renamed_to = Some(id.clone()));
        // The newest name points nowhere, so the names cannot form a cycle.
        self.state.edit_worker(id).edit_extensions(|fields| fields.renamed_to = None);
    }

    /// Returns the name that a worker appears to have now, or `None` if it was not renamed.
    fn latest_name(&self, id: &WorkerId) -> Option<WorkerId> {
        let next = |worker: &&Worker| self.state.workers.get(worker.extensions().renamed_to.as_ref()?);
        std::iter::successors(self.state.workers.get(id), next).skip(1).last().map(|worker| worker.id.clone())
    }

    /// Adds obligations to a worker in any state. A free worker leaves the pool at once, and a leased one after its
    /// lease.
    pub(super) fn impose_obligations(&mut self, id: &WorkerId, obligations: Obligations) {
        if obligations == Obligations::default() {
            return;
        }

        let feature_level = self.state.feature_level();
        let now = self.now();
        self.state.change_worker(id, |worker| {
            worker.add_obligations(obligations, feature_level, now);
            worker.generation += 1;
        });
        self.record_operators_ownership(id);
        self.recheck_if_free(id);
        self.restart_run_if_scope_changed(id);

        let worker = self.state.workers.get(id).expect("the worker was just changed");
        if let WorkerState::Maintenance(maintenance) = &worker.state
            && worker.broken
            && maintenance.reason != MaintenanceReason::DeclaredBroken
        {
            let audit = maintenance.audit.clone();
            let (reason, to) = self.maintenance_state_for(id, MaintenanceReason::DeclaredBroken, audit);
            let detail = TransitionDetail { reason: Some(reason), ..TransitionDetail::default() };
            self.transition_worker(id, Step::Maintain, to, detail);
        }
    }

    /// Converts the cordons, orders and declarations of earlier feature levels to records. Those of removed workers are
    /// converted when a successor inherits them.
    pub(super) fn upgrade_to_obligation_records(&mut self) {
        let affected = self.state.workers().filter(|worker| worker.needs_upgrade_to_records());
        for id in affected.map(|worker| worker.id.clone()).collect::<Vec<_>>() {
            self.state.change_worker(&id, Worker::upgrade_to_records);
        }
    }
}
