//! Protects the resources that are in use when a lease-only agent changes its list of workers.
//!
//! The registry does not know which resource a worker stands for, because the pool's hooks may derive that from the
//! worker's name, labels or annotations. It therefore assumes that the resource of any omitted or changed worker may
//! have moved to any new or changed worker of the same agent, in this session or a later one.

use std::collections::{BTreeMap, BTreeSet};

use crate::apply::entry::Entry;
use crate::apply::leases::LeaseEndDetails;
use crate::apply::registration::RegistrationKind;
use crate::command::{OpenSession, WorkerPresence};
use crate::id::{AgentId, Token, WorkerId};
use crate::limits;
use crate::model::agent::{Agent, lacks_commands};
use crate::model::handover::{FormerHolder, MovedResources};
use crate::model::job::HOST_LABEL;
use crate::model::worker::{AuditInfo, Cause, Worker};
use crate::time::LogTime;

/// The workers that a session lists, by ID.
type ListedWorkers<'a> = BTreeMap<&'a WorkerId, &'a WorkerPresence>;

impl Entry<'_> {
    /// Makes the new and changed workers of a session wait for the holders of the omitted and changed ones. This must
    /// run while the state still describes the agent's previous session.
    pub(in crate::apply) fn hand_over_moved_resources(&mut self, open: &OpenSession) {
        if !self.has_feature_level(limits::SCHEDULERS_LEVEL) {
            return self.hand_over_identical_annotations(open);
        }

        let listed: ListedWorkers<'_> = open.workers.iter().map(|presence| (&presence.worker, presence)).collect();
        self.end_leases_of_dropped_workers(open, &listed);

        let mut moved = self.state.moved_resources.get(&open.agent).cloned().unwrap_or_default();
        moved.forget_stopped_holders(self.now());
        moved.successors.retain(|id| self.state.workers.get(id).is_some_and(|worker| worker.agent == open.agent));

        for worker in self.state.workers_of(&open.agent) {
            if listed.get(&worker.id).is_none_or(|presence| self.gives_up_resource(worker, presence)) {
                self.holders_of(worker).for_each(|holder| moved.add_holder(holder));
            }
        }

        let was_lease_only = self.state.agents.get(&open.agent).is_some_and(Agent::is_lease_only);
        let has_resources = was_lease_only || lacks_commands(&open.missing_capabilities);
        for presence in &open.workers {
            if self.may_take_over_resource(open, presence, &moved.omitted) {
                moved.successors.insert(presence.worker.clone());
                if has_resources && let Some(holder) = self.holder_from_before_restore(&presence.worker) {
                    moved.add_holder(holder);
                }
            }
        }

        let omitted = self.state.workers_of(&open.agent).filter(|worker| !listed.contains_key(&worker.id));
        let is_tracked = has_resources || !moved.holders.is_empty();
        moved.omitted = omitted.filter(|_| is_tracked).map(|worker| worker.id.clone()).collect();
        self.store_moved_resources(&open.agent, moved);
    }

    /// Ends the leases of the lease-only workers that a session omits, or that it turns into workers which run
    /// commands.
    fn end_leases_of_dropped_workers(&mut self, open: &OpenSession, listed: &ListedWorkers<'_>) {
        let stays_lease_only = lacks_commands(&open.missing_capabilities);
        let is_dropped = |worker: &&Worker| !(stays_lease_only && listed.contains_key(&worker.id));
        let leased = self.state.workers_of(&open.agent).filter(|worker| worker.lease().is_some());
        let dropped = leased.filter(|worker| self.needs_handover(worker)).filter(is_dropped);
        let dropped: Vec<_> = dropped.map(|worker| worker.id.clone()).collect();

        for id in &dropped {
            let reason = "its agent no longer lists it as a lease-only worker".into();
            let audit = Some(AuditInfo { actor: open.agent.0.clone(), reason, at: self.now() });
            self.end_lease(id, Cause::Revoked, LeaseEndDetails { audit, ..LeaseEndDetails::default() });
        }
    }

    /// Returns `true` if the worker may no longer stand for the same resource. Additional labels and annotations do not
    /// count, and neither does the name of the agent's host, which changes with every container.
    fn gives_up_resource(&self, worker: &Worker, presence: &WorkerPresence) -> bool {
        let mut labels = self.state.labels(worker).iter().filter(|(key, _)| &***key != HOST_LABEL);
        labels.any(|(key, value)| presence.labels.get(key) != Some(value))
            || worker.annotations.iter().any(|(key, value)| presence.annotations.get(key) != Some(value))
    }

    /// Returns `true` unless the agent's previous session listed the worker in the same way, or the worker cannot be
    /// its own.
    fn may_take_over_resource(
        &self,
        open: &OpenSession,
        presence: &WorkerPresence,
        omitted: &BTreeSet<WorkerId>,
    ) -> bool {
        let was_lease_only = self.state.agents.get(&open.agent).is_some_and(Agent::is_lease_only);
        let Ok(kind) = self.classify_registration(open, presence) else {
            // The agent's own retired worker is refused, but another agent may still take it over.
            return self.state.workers.get(&presence.worker).is_some_and(|worker| worker.agent == open.agent);
        };

        kind != RegistrationKind::Existing
            || omitted.contains(&presence.worker)
            || self.is_redefined(presence)
            || was_lease_only != lacks_commands(&open.missing_capabilities)
    }

    /// Returns the worker's former holder and its current one. Until a lease ends, its holder has the longest possible
    /// time.
    fn holders_of(&self, worker: &Worker) -> impl Iterator<Item = FormerHolder> {
        let current = worker.lease().filter(|_| self.needs_handover(worker)).map(|lease| FormerHolder {
            epoch: Some(lease.epoch),
            stops_by: lease.ends_by + self.holder_stop_time(&worker.id),
        });
        self.state.awaited_holder(&worker.id).into_iter().chain(current)
    }

    /// Changes how long other workers wait for the holder of this worker's lease, if they do.
    pub(super) fn reschedule_moved_holder(&mut self, id: &WorkerId, epoch: Token, stops_by: LogTime) {
        let agent = self.agent_of(id);
        let is_awaited = |moved: &&MovedResources| moved.holders.get(&Some(epoch)).is_some_and(|at| *at > self.now());
        let Some(mut moved) = self.state.moved_resources.get(&agent).filter(is_awaited).cloned() else { return };

        let successors = moved.successors.clone();
        moved.holders.insert(Some(epoch), stops_by);
        self.store_moved_resources(&agent, moved);
        successors.iter().for_each(|successor| self.reschedule_cleaning(successor));
    }

    /// Takes the worker out of the pool and delays its cleaning, if it has to wait for a moved resource.
    pub(in crate::apply) fn await_moved_resources(&mut self, id: &WorkerId) {
        if self.state.moved_resources_deadline(id).is_some() {
            self.recheck_if_free(id);
            self.reschedule_cleaning(id);
        }
    }

    /// Makes the worker's wait its own, before another agent takes the worker over.
    pub(in crate::apply) fn keep_wait_through_takeover(&mut self, id: &WorkerId) {
        if let Some(stops_by) = self.state.moved_resources_deadline(id) {
            self.await_holder(id, FormerHolder { epoch: None, stops_by });
        }
        self.stop_awaiting_moved_resources(id);
    }

    /// Removes the worker from those that wait for the moved resources of its agent.
    pub(super) fn stop_awaiting_moved_resources(&mut self, id: &WorkerId) {
        let agent = self.agent_of(id);
        if let Some(moved) = self.state.moved_resources.edit(&agent) {
            moved.successors.remove(id);
        }
    }

    /// Stores an agent's record, or deletes it if nothing in it matters any more. Then delays the successors'
    /// cleanings.
    fn store_moved_resources(&mut self, agent: &AgentId, mut moved: MovedResources) {
        moved.forget_stopped_holders(self.now());
        if moved == MovedResources::default() {
            self.state.moved_resources.remove(agent);
            return;
        }

        let successors = moved.successors.clone();
        self.state.moved_resources.put(agent.clone(), moved);
        successors.iter().for_each(|successor| self.await_moved_resources(successor));
    }

    fn agent_of(&self, id: &WorkerId) -> AgentId {
        self.state.workers.get(id).expect("the caller has found the worker").agent.clone()
    }
}
