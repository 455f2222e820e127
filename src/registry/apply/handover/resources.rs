//! Tracks the resources that lease-only workers name, across renames and agents.
//!
//! When a worker stops standing for a resource, its obligations, its former holder and its interrupted cleaning are
//! stored under the resource's name. The next worker that names the resource inherits them.
//!
//! # Invariants
//!
//! * At most one worker stands for a resource. A second one is refused while another agent serves the first, or while
//!   the first is leased.
//! * A resource has either a worker or an inheritance, never both.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::apply::entry::Entry;
use crate::apply::leases::LeaseEndDetails;
use crate::command::{OpenSession, SessionDetails, WorkerDetails};
use crate::id::{AgentId, Token, WorkerId};
use crate::model::handover::FormerHolder;
use crate::model::inheritance::{Heir, Inheritance};
use crate::model::worker::{
    AuditInfo, Cause, MoveOrigin, Obligation, ObligationKind, Obligations, PendingMove, RunStage, Source, StateKind,
    TargetState, Worker, WorkerState,
};
use crate::refusal::Refusal;

impl Entry<'_> {
    /// Returns a refusal for each worker of a session that names a resource which it cannot have yet.
    pub(in crate::apply) fn resource_conflicts(
        &self,
        agent: &AgentId,
        details: &SessionDetails,
    ) -> BTreeMap<WorkerId, Refusal> {
        let conflict = |(id, details): (&WorkerId, &WorkerDetails)| {
            let resource = details.resource.clone()?;
            let owner = self.state.workers.get(self.state.index.resources.get(&resource)?)?;
            let is_foreign = owner.agent != *agent && owner.id != *id && owner.state.kind() != StateKind::Retired;
            // The agent may have no access to the other pool, so an operator must retire the worker there.
            let is_in_use = owner.session.is_some() || owner.lease().is_some() || owner.id.pool != id.pool;

            (is_foreign && is_in_use)
                .then(|| (id.clone(), Refusal::ResourceInUse { resource, owner: owner.id.clone() }))
        };
        details.iter().filter_map(conflict).collect()
    }

    /// Moves the named resources to the workers that a session lists. Call this after the omitted workers have left the
    /// previous session, and before any listed one can be leased. New workers get theirs when they are registered.
    pub(in crate::apply) fn reassign_resources(&mut self, open: &OpenSession, details: &SessionDetails) {
        // This agent is back, and has stopped the cleanings of the workers that it no longer serves.
        let interrupted = self.state.workers_of(&open.agent).filter(|it| it.extensions().cleaning_until.is_some());
        for id in interrupted.map(|worker| worker.id.clone()).collect::<Vec<_>>() {
            self.state.edit_worker(&id).edit_extensions(|fields| fields.cleaning_until = None);
        }

        let accepted = open.workers.iter().filter(|presence| self.classify_registration(open, presence).is_ok());
        let accepted: Vec<_> =
            accepted.map(|it| (&it.worker, details.get(&it.worker).cloned().unwrap_or_default())).collect();

        for (id, details) in &accepted {
            let Some(worker) = self.state.workers.get(id).filter(|worker| worker.resource().is_some()) else {
                continue;
            };
            if worker.extensions().resource != details.resource || worker.agent != open.agent {
                self.detach_resource(id);
                if details.resource.is_some() {
                    self.state.edit_worker(id).edit_extensions(|fields| fields.uncleaned_job = None);
                }
            }
        }

        for (id, details) in &accepted {
            let owner = details.resource.as_ref().and_then(|resource| self.state.index.resources.get(resource));
            if let Some(owner) = owner.filter(|owner| owner != id).cloned() {
                self.replace_worker(&owner, id, &open.agent);
            }
            if self.state.workers.get(id).is_some() {
                self.attach_resource(id, &open.agent, details);
            }
        }
    }

    /// Takes the resource from a worker that no agent serves, and retires that worker in favor of `successor`.
    fn replace_worker(&mut self, id: &WorkerId, successor: &WorkerId, agent: &AgentId) {
        self.detach_resource(id);

        let worker = self.state.workers.get(id).expect("the index lists only workers that exist");
        if matches!(worker.state.kind(), StateKind::Lost | StateKind::Maintenance) {
            let reason = format!("worker {successor} now stands for its resource").into();
            self.retire_immediately(
                id,
                MoveOrigin::Agent,
                AuditInfo { actor: agent.0.clone(), reason, at: self.now() },
            );
        }
        self.clear_inherited_obligations(id);
    }

    /// Stores what is known about a worker's resource under the resource's name. Does nothing if the worker names none.
    pub(in crate::apply) fn detach_resource(&mut self, id: &WorkerId) {
        let Some(resource) = self.state.workers.get(id).and_then(|it| it.extensions().resource.clone()) else { return };
        self.end_lease_for_new_resource(id);
        self.recheck_if_free(id);

        let worker = self.state.workers.get(id).expect("the worker was just found");
        let only_holder = self.state.awaited_holder(id).filter(|_| self.state.moved_resources_deadline(id).is_none());
        let epoch = only_holder.and_then(|holder| holder.epoch);
        let inheritance = Inheritance {
            holder: self.state.handover_deadline(id).map(|stops_by| FormerHolder { epoch, stops_by }),
            cleaning_until: worker.extensions().cleaning_until.filter(|until| *until > self.now()),
            ..self.inheritance_from(id, self.obligations_of_resource(worker))
        };
        self.state.put_inheritance(Heir::Resource(resource.clone()), inheritance);

        self.state.set_worker_details(id, &WorkerDetails::default());
        self.state.edit_worker(id).edit_extensions(|fields| {
            fields.cleaning_until = None;
            fields.former_resource.get_or_insert(resource);
        });
    }

    /// Returns the obligations that pass on with a worker's resource.
    ///
    /// Operators retire a worker to move its resource elsewhere, so a permanently retired worker passes on no operator
    /// actions. If the resource was declared not reusable, its next worker goes to Maintenance. An operator can revoke
    /// the declaration there.
    fn obligations_of_resource(&self, worker: &Worker) -> Obligations {
        let mut obligations = worker.obligations().without_retirement();
        if matches!(worker.state, WorkerState::Retired { reason, .. } if !reason.allows_return()) {
            obligations = obligations.without_orders();
        }
        if !worker.do_not_reuse {
            return obligations;
        }

        let reason = format!("its resource was declared not reusable as worker {}", worker.id).into();
        let audit = AuditInfo { actor: worker.agent.0.clone(), reason, at: self.now() };
        if self.has_obligation_records() {
            obligations.records.push(Obligation::new(ObligationKind::Maintenance, Source::System, audit));
        } else if obligations.orders.is_empty() {
            obligations.orders.push(PendingMove { then: TargetState::Maintenance, by: MoveOrigin::Operator, audit });
        }
        obligations
    }

    /// Clears the obligations of a Retired worker that has passed them on with its resource. They would otherwise come
    /// back with the worker's name, even after an operator has revoked them.
    pub(in crate::apply) fn clear_inherited_obligations(&mut self, id: &WorkerId) {
        self.state.change_worker(id, |worker| match worker.state {
            WorkerState::Retired { reason, .. } if reason.allows_return() => worker.clear_obligations(),
            _ => worker.edit_extensions(|fields| fields.uncleaned_job = None),
        });
    }

    /// Stores the details that `agent` has reported for a worker, which inherits what is known about its resource.
    pub(in crate::apply) fn attach_resource(&mut self, id: &WorkerId, agent: &AgentId, details: &WorkerDetails) {
        let heir = details.resource.clone().map(Heir::Resource);
        if let Some(heir) = heir.filter(|heir| self.state.inheritances.get(heir).is_some()) {
            self.end_lease_for_new_resource(id);
            self.inherit(id, agent, &heir);
        }
        self.state.set_worker_details(id, details);
    }

    fn end_lease_for_new_resource(&mut self, id: &WorkerId) {
        if let Some(worker) = self.state.workers.get(id).filter(|worker| worker.lease().is_some()) {
            let reason = "its agent has changed the resource that it stands for".into();
            let audit = Some(AuditInfo { actor: worker.agent.0.clone(), reason, at: self.now() });
            self.end_lease(id, Cause::Revoked, LeaseEndDetails { audit, ..LeaseEndDetails::default() });
        }
    }

    /// Records how long an agent that has just lost contact may continue to clean a worker's named resource.
    pub(in crate::apply) fn record_interrupted_cleaning(&mut self, id: &WorkerId) {
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        let is_tracked = worker.resource().is_some() && worker.session.is_some();
        let Some(cleaning) = worker.cleaning().filter(|_| is_tracked) else { return };

        let spec = self.state.settings(&id.pool, cleaning.generation).expect("the settings of open runs are kept");
        let until = match cleaning.stage {
            RunStage::Started => cleaning.deadline,
            RunStage::Assigned | RunStage::Queued => cleaning.deadline + spec.cleaning.timeout,
        };
        self.state.edit_worker(id).edit_extensions(|fields| fields.cleaning_until = Some(until));
    }

    /// Keeps a worker from being cleaned or offered until a holder or another agent has stopped using its resource.
    pub(in crate::apply) fn await_former_user(&mut self, id: &WorkerId, user: FormerHolder) {
        if user.stops_by > self.now() {
            self.await_holder(id, user);
            self.recheck_if_free(id);
            self.reschedule_cleaning(id);
        }
    }

    /// Ends the wait for the holder of the worker's lease `epoch`, wherever the leased resource is now.
    pub(super) fn forget_holder_of_former_resource(&mut self, id: &WorkerId, epoch: Token) {
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        let Some(resource) = worker.extensions().former_resource.clone() else { return };

        match self.state.index.resources.get(&resource).cloned() {
            Some(owner) if self.state.awaited_holder(&owner).is_some_and(|holder| holder.epoch == Some(epoch)) => {
                self.state.former_holders.remove(&owner);
                self.reschedule_cleaning(&owner);
            }
            Some(_) => {}
            None => self.state.change_inheritance(Heir::Resource(resource), |inheritance| {
                inheritance.holder.take_if(|holder| holder.epoch == Some(epoch));
            }),
        }
    }

    /// Applies a declaration to a resource that was leased as the worker `id`, wherever that resource is now.
    pub(in crate::apply) fn declare_resource(&mut self, id: &WorkerId, resource: Arc<str>, declaration: Obligations) {
        if let Some(owner) = self.state.index.resources.get(&resource).cloned() {
            return self.impose_obligations(&owner, declaration);
        }

        let heir = Heir::Resource(resource);
        let known = self.state.take_inheritance(&heir);
        let mut inheritance = known.unwrap_or_else(|| self.inheritance_from(id, Obligations::default()));
        inheritance.obligations.add_declarations(declaration);
        self.state.put_inheritance(heir, inheritance);
    }
}
