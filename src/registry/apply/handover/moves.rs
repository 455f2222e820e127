//! Keeps an external resource, such as a database, from being cleaned or leased again while it is in use, even if its
//! agent renames or redefines the worker that represents it.
//!
//! Unless a worker names its resource, the registry does not know which one it stands for, because the pool's hooks may
//! derive that from the worker's name, labels or annotations. It therefore assumes that the resource of any omitted or
//! changed worker may have moved to any new or changed worker of the same agent, in this session or a later one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::apply::entry::Entry;
use crate::apply::leases::LeaseEndDetails;
use crate::apply::registration::RegistrationKind;
use crate::command::{OpenSession, SessionDetails, WorkerPresence};
use crate::id::{AgentId, Token, WorkerId};
use crate::limits;
use crate::model::agent::{Agent, lacks_commands};
use crate::model::handover::{FormerHolder, MovedResources};
use crate::model::job::HOST_LABEL;
use crate::model::worker::{AuditInfo, Cause, Worker, WorkerState};
use crate::time::LogTime;

/// The workers that a session lists, by ID.
type ListedWorkers<'a> = BTreeMap<&'a WorkerId, &'a WorkerPresence>;

impl Entry<'_> {
    /// Protects leased external resources, such as databases, when an agent reconnects with a different list of
    /// workers. A new or changed worker may represent a resource that is still leased through one of the old workers,
    /// so its cleaning is delayed. Call this while the state still describes the agent's previous session.
    pub(in crate::apply) fn hand_over_moved_resources(&mut self, open: &OpenSession, details: &SessionDetails) {
        if !self.has_feature_level(limits::SCHEDULERS_LEVEL) {
            return self.hand_over_identical_annotations(open);
        }

        let listed: ListedWorkers<'_> = open.workers.iter().map(|presence| (&presence.worker, presence)).collect();
        self.end_leases_of_dropped_workers(open, &listed);

        let mut moved = self.state.moved_resources.get(&open.agent).cloned().unwrap_or_default();
        moved.forget_stopped_holders(self.now());
        moved.successors.retain(|id| self.state.workers.get(id).is_some_and(|worker| worker.agent == open.agent));

        let named_resource = |id| details.get(id).and_then(|details| details.resource.as_deref());
        let claimed: BTreeSet<_> = details.values().filter_map(|details| details.resource.as_deref()).collect();
        let mut annotations_of_unclaimed = BTreeSet::new();
        let mut has_unnamed_holder = !moved.successors.is_empty();
        for worker in self.state.workers_of(&open.agent) {
            has_unnamed_holder |= worker.resource().is_none() && self.has_holder_of_unnamed_resource(worker);

            let is_given_up = match worker.resource() {
                Some(resource) => named_resource(&worker.id) != Some(resource),
                None => listed.get(&worker.id).is_none_or(|presence| self.gives_up_resource(worker, presence)),
            };
            if worker.resource().is_some_and(|resource| !claimed.contains(resource)) && !worker.annotations.is_empty() {
                annotations_of_unclaimed.insert(&*worker.annotations);
            }
            if is_given_up {
                self.holders_of(worker).for_each(|holder| moved.add_holder(holder));
            }
        }

        let was_lease_only = self.state.agents.get(&open.agent).is_some_and(Agent::is_lease_only);
        let has_resources = was_lease_only || lacks_commands(&open.missing_capabilities);
        for presence in &open.workers {
            let id = &presence.worker;
            let unknown_holder = || self.holder_from_before_restore(id).filter(|_| has_resources);
            let may_have_unnamed_holder = || {
                let had_holder_before_restore = unknown_holder().is_some_and(|it| it.stops_by > self.now());
                has_unnamed_holder
                    || annotations_of_unclaimed.contains(&presence.annotations)
                    || had_holder_before_restore
            };
            let is_successor = match named_resource(id) {
                None => self.may_take_over_resource(open, presence, &moved.omitted),
                // A named resource is normally tracked by its name. Guess only if it may have been leased before it got
                // this name.
                Some(resource) => {
                    self.takes_named_resource(open, presence, resource, &moved.omitted) && may_have_unnamed_holder()
                }
            };

            if is_successor {
                moved.successors.insert(id.clone());
                if let Some(holder) = unknown_holder() {
                    moved.add_holder(holder);
                }
            }
        }

        let omitted = self.state.workers_of(&open.agent).filter(|worker| !listed.contains_key(&worker.id));
        let is_tracked = has_resources || !moved.holders.is_empty();
        moved.omitted = omitted.filter(|_| is_tracked).map(|worker| worker.id.clone()).collect();
        self.store_moved_resources(&open.agent, moved);
    }

    /// Ends the lease of each lease-only worker (one that runs no commands) that its reconnecting agent no longer
    /// lists, or now lists as a worker that runs commands.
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

    /// Returns `true` if the agent's report changes or removes a label or annotation of the worker, which may then
    /// represent a different external resource. Additional labels and annotations do not count, and neither does the
    /// name of the agent's host, which changes with every container.
    fn gives_up_resource(&self, worker: &Worker, presence: &WorkerPresence) -> bool {
        let mut labels = self.state.labels(worker).iter().filter(|(key, _)| &***key != HOST_LABEL);
        labels.any(|(key, value)| presence.labels.get(key) != Some(value))
            || worker.annotations.iter().any(|(key, value)| presence.annotations.get(key) != Some(value))
    }

    /// Returns `true` if a reported worker may now represent an external resource that belonged to another worker, for
    /// example because it is new, has changed or was missing from the agent's previous session.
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

    /// Returns `true` if a reported worker names a resource that it may not have stood for in the previous session.
    fn takes_named_resource(
        &self,
        open: &OpenSession,
        presence: &WorkerPresence,
        resource: &str,
        omitted: &BTreeSet<WorkerId>,
    ) -> bool {
        match (
            self.state.workers.get(&presence.worker).and_then(Worker::resource),
            self.classify_registration(open, presence),
        ) {
            (Some(before), Ok(RegistrationKind::Existing)) => before != resource || omitted.contains(&presence.worker),
            _ => self.may_take_over_resource(open, presence, omitted),
        }
    }

    /// Returns `true` if a worker that names no resource has a holder whose resource is unknown.
    fn has_holder_of_unnamed_resource(&self, worker: &Worker) -> bool {
        worker.lease().is_some()
            || (worker.extensions().former_resource.is_none() && self.state.awaited_holder(&worker.id).is_some())
    }

    /// Guesses which workers of a session are lease-only workers under a new name, by their identical annotations.
    /// Returns each with its former name. Call this while the state still describes the agent's previous session.
    pub(in crate::apply) fn guess_renamed_workers(&self, open: &OpenSession) -> Vec<(WorkerId, WorkerId)> {
        if !self.keeps_obligations() || !lacks_commands(&open.missing_capabilities) {
            return Vec::new();
        }

        let moved = self.state.moved_resources.get(&open.agent);
        let was_omitted = |id: &WorkerId| moved.is_some_and(|moved| moved.omitted.contains(id));
        let listed: BTreeSet<_> = open.workers.iter().map(|presence| &presence.worker).collect();
        let is_candidate = |worker: &&Worker| {
            let has_ended = matches!(worker.state, WorkerState::Retired { reason, .. } if !reason.allows_return());
            let has_successor = was_omitted(&worker.id) && worker.extensions().renamed_to.is_some();
            let is_unclaimed = !listed.contains(&worker.id) && !has_successor;
            let is_known_by_annotations = worker.resource().is_none() && !worker.annotations.is_empty();
            is_unclaimed && is_known_by_annotations && !has_ended
        };

        let mut former_names = BTreeMap::<_, VecDeque<_>>::new();
        for worker in self.state.workers_of(&open.agent).filter(is_candidate) {
            former_names.entry(&*worker.annotations).or_default().push_back(worker.id.clone());
        }

        let is_new = |it: &&WorkerPresence| self.state.workers.get(&it.worker).is_none() || was_omitted(&it.worker);
        let new = open.workers.iter().filter(is_new);
        new.filter_map(|it| Some((it.worker.clone(), former_names.get_mut(&it.annotations)?.pop_front()?))).collect()
    }

    /// Returns the lease holders that may be using the worker: a former one that has not stopped yet, and the current
    /// one. The current holder's deadline assumes that it renews its lease for as long as it can.
    fn holders_of(&self, worker: &Worker) -> impl Iterator<Item = FormerHolder> {
        let current = worker.lease().filter(|_| self.needs_handover(worker)).map(|lease| FormerHolder {
            epoch: Some(lease.epoch),
            stops_by: lease.ends_by + self.holder_stop_time(&worker.id),
        });
        self.state.awaited_holder(&worker.id).into_iter().chain(current)
    }

    /// Updates the time by which the holder of lease `epoch` on worker `id` must have stopped using the leased external
    /// resource. The agent may have moved that resource to other workers, whose cleaning waits for this holder and is
    /// rescheduled. Does nothing if no such wait is recorded.
    pub(super) fn reschedule_moved_holder(&mut self, id: &WorkerId, epoch: Token, stops_by: LogTime) {
        let agent = self.agent_of(id);
        let is_awaited = |moved: &&MovedResources| moved.holders.get(&Some(epoch)).is_some_and(|at| *at > self.now());
        let Some(mut moved) = self.state.moved_resources.get(&agent).filter(is_awaited).cloned() else { return };

        let successors = moved.successors.clone();
        moved.holders.insert(Some(epoch), stops_by);
        self.store_moved_resources(&agent, moved);
        successors.iter().for_each(|successor| self.reschedule_cleaning(successor));
    }

    /// Withholds a worker from new leases and delays its cleaning, if the external resource that it represents (such as
    /// a database) may still be in use under another worker's lease.
    pub(in crate::apply) fn await_moved_resources(&mut self, id: &WorkerId) {
        if self.state.moved_resources_deadline(id).is_some() {
            self.recheck_if_free(id);
            self.reschedule_cleaning(id);
        }
    }

    /// Keeps a worker's cleaning waiting for former lease holders when another agent takes the worker over. The time by
    /// which they must have stopped is copied from the old agent's record to the worker's own.
    pub(in crate::apply) fn keep_wait_through_takeover(&mut self, id: &WorkerId) {
        if let Some(stops_by) = self.state.moved_resources_deadline(id) {
            self.await_holder(id, FormerHolder { epoch: None, stops_by });
        }
        self.stop_awaiting_moved_resources(id);
    }

    /// Removes a worker from its agent's list of workers that may have received an external resource leased under
    /// another worker's name. The worker's cleaning then no longer waits for the holders of those leases.
    pub(super) fn stop_awaiting_moved_resources(&mut self, id: &WorkerId) {
        let agent = self.agent_of(id);
        if let Some(moved) = self.state.moved_resources.edit(&agent) {
            moved.successors.remove(id);
        }
    }

    /// Stores the record of the leased resources that an agent may have moved between workers, or deletes the record if
    /// it is empty. Then delays the cleaning of the workers that may have received those resources.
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
