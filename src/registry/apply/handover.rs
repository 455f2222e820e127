//! Hands a lease-only worker from one holder to the next.
//!
//! Such a worker stands for a resource, such as a database, that its holder uses directly. The agent cannot stop that holder,
//! which learns only from its next renewal that the lease was taken away. The cleaning therefore waits until the holder returns
//! the worker, or until it has had time to stop.
//!
//! ```text
//!   Busy ──stopped, drained or at lease.max──> Cleaning, delayed ──the holder's return, or the deadline──> the run starts
//! ```
//!
//! # Invariants
//!
//! * No cleaning run may start before the worker's former holder must have stopped, however the worker entered Cleaning.
//! * A lease-only worker's annotations, which tell the holder what it has leased, do not change during a lease.

use std::collections::BTreeMap;

use crate::command::OpenSession;
use crate::event::Note;
use crate::id::{PoolId, SecretHash, Token, WorkerId};
use crate::limits;
use crate::model::agent::Agent;
use crate::model::lease::{FormerHolder, JobOutcome};
use crate::model::worker::{AuditInfo, Cause, Worker};
use crate::scheduling::selector::{Labels, labels_to_arc};
use crate::time::LogTime;

use super::entry::Entry;
use super::leases::LeaseEndDetails;

impl Entry<'_> {
    /// Returns `true` if the worker is lease-only and the cluster's feature level has the rules of this module.
    pub(super) fn needs_handover(&self, worker: &Worker) -> bool {
        self.state.feature_level() >= limits::HANDOVER_LEVEL
            && self.state.agents.get(&worker.agent).is_some_and(Agent::is_lease_only)
    }

    /// Prepares the cleaning of a worker whose lease is about to end for this reason.
    pub(super) fn begin_handover(&mut self, id: &WorkerId, cause: Cause) {
        if self.awaited_holder(id).is_none() {
            self.state.former_holders.remove(id);
        }
        if let Some(annotations) = self.state.next_annotations.remove(id) {
            self.state.change_worker(id, |worker| worker.annotations = labels_to_arc(&annotations));
            let before = self.state.labels(self.state.workers.get(id).expect("the worker was just changed")).clone();
            self.emit_worker_note(id, Note::LabelsChanged { before });
        }
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        let lease = worker.lease().expect("a lease is only ended while its worker has one");
        let holder_may_be_active = match cause {
            Cause::Returned => false,
            // A holder that could have renewed its lease but did not is dead, paused or cut off.
            Cause::LeaseExpired => lease.deadline >= lease.ends_by,
            _ => true,
        };
        if holder_may_be_active && lease.claimed && self.needs_handover(worker) {
            let stop_time = self.spec(id).cleaning.stop_grace.max(limits::HOLDER_STOP_TIME_MIN);
            let holder =
                FormerHolder { epoch: Some(lease.epoch), stops_by: lease.deadline.max(self.now() + stop_time) };
            self.await_holder(id, holder);
        }
    }

    /// Returns the earliest time at which a new cleaning run of the worker may start.
    pub(super) fn earliest_cleaning_time(&self, id: &WorkerId) -> LogTime {
        self.awaited_holder(id).map_or(self.now(), |holder| holder.stops_by)
    }

    /// Accepts the return of an ended lease from the holder that the worker's cleaning waits for, and starts that cleaning.
    /// Returns the ID of the return, or `None` if no cleaning waits for this holder.
    pub(super) fn accept_late_return(
        &mut self,
        id: &WorkerId,
        epoch: Token,
        secret: &SecretHash,
        outcome: JobOutcome,
    ) -> Option<Token> {
        self.awaited_holder(id).filter(|holder| holder.epoch == Some(epoch))?;
        let worker = self.state.workers.get(id)?;
        let lease = worker.last_lease.as_ref().filter(|lease| lease.epoch == epoch && lease.secret == *secret)?;
        let job = Some(lease.job.clone());
        let return_id = worker.cleaning()?.return_id;
        // The job was stopped, so its failure says nothing about the worker. An explicit declaration does.
        let declared = outcome.declares().filter(|_| !self.spec(id).failure_options.advisory_declarations);
        if let Some(declared) = declared
            && self.state.change_worker(id, |worker| worker.record_declaration(declared))
        {
            self.emit_worker_note(id, Note::Declared { declared, job });
        }
        self.state.former_holders.remove(id);
        self.restart_run_without_delay(id);
        Some(return_id)
    }

    /// Keeps the annotations that an agent reports for a leased lease-only worker until the lease ends. Returns `false` if
    /// the annotations apply immediately.
    pub(super) fn postpone_annotations(&mut self, id: &WorkerId, reported: &Labels) -> bool {
        self.state.next_annotations.remove(id);
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        let is_postponed = worker.lease().is_some() && *worker.annotations != *reported && self.needs_handover(worker);
        if is_postponed {
            self.state.next_annotations.put(id.clone(), reported.clone());
        }
        is_postponed
    }

    /// Protects the resources that are in use and that a new session moves to another of the agent's workers, by renaming a
    /// worker or exchanging annotations. Their leases end, and their new workers are not cleaned until the holders have stopped.
    pub(super) fn hand_over_moved_resources(&mut self, open: &OpenSession) {
        let moves = self.moved_resources(open);
        for (from, to) in &moves {
            if self.state.workers.get(from).is_some_and(|worker| worker.lease().is_some()) {
                let reason = format!("its resource was moved to worker {to}").into();
                let audit = Some(AuditInfo { actor: open.agent.0.clone(), reason, at: self.now() });
                self.end_lease(from, Cause::Revoked, LeaseEndDetails { audit, ..LeaseEndDetails::default() });
            }
        }
        let holders: Vec<_> = moves.iter().filter_map(|(from, to)| Some((to, self.awaited_holder(from)?))).collect();
        for (to, holder) in holders {
            self.await_holder(to, FormerHolder { epoch: None, ..holder });
        }
    }

    /// Returns each worker that is in use and gives up its annotations, together with a worker that takes them over.
    fn moved_resources(&self, open: &OpenSession) -> Vec<(WorkerId, WorkerId)> {
        let is_in_use = |worker: &&Worker| worker.lease().is_some() || self.awaited_holder(&worker.id).is_some();
        let in_use = self.state.workers_of(&open.agent).filter(|worker| self.needs_handover(worker)).filter(is_in_use);
        let mut given_up: BTreeMap<_, _> = in_use.map(|worker| (&worker.id, &*worker.annotations)).collect();
        for presence in &open.workers {
            if given_up.get(&presence.worker) == Some(&&presence.annotations) {
                given_up.remove(&presence.worker);
            }
        }
        let mut previous_workers: BTreeMap<&Labels, Vec<&WorkerId>> = BTreeMap::new();
        for (id, annotations) in given_up.into_iter().filter(|(_, annotations)| !annotations.is_empty()) {
            previous_workers.entry(annotations).or_default().push(id);
        }
        let mut moves = Vec::new();
        for presence in &open.workers {
            let Some(previous) = previous_workers.get(&presence.annotations) else { continue };
            let known = self.state.workers.get(&presence.worker);
            if known.is_none_or(|worker| *worker.annotations != presence.annotations)
                && self.classify_registration(open, presence).is_ok()
            {
                moves.extend(previous.iter().map(|from| ((*from).clone(), presence.worker.clone())));
            }
        }
        moves
    }

    /// Cleans a pool's free lease-only workers again, after its hooks or probes have changed.
    pub(super) fn recheck_after_plan_change(&mut self, pool: &PoolId) {
        let first = WorkerId { pool: pool.clone(), name: "".into() };
        let workers = self.state.workers.range(first..).take_while(|(id, _)| id.pool == *pool);
        let workers = workers.take(limits::ROOT_RECHECKS_MAX).filter(|(_, worker)| self.needs_handover(worker));
        let workers: Vec<_> = workers.map(|(id, _)| id.clone()).collect();
        workers.iter().for_each(|id| self.recheck_if_free(id));
    }

    /// Returns the worker's former holder, unless its time to stop has passed.
    fn awaited_holder(&self, id: &WorkerId) -> Option<FormerHolder> {
        self.state.former_holders.get(id).copied().filter(|holder| holder.stops_by > self.now())
    }

    /// Delays the worker's cleanings for a former holder. If they already wait for another, neither can end the wait early.
    fn await_holder(&mut self, id: &WorkerId, holder: FormerHolder) {
        let both = |other: FormerHolder| FormerHolder { epoch: None, stops_by: other.stops_by.max(holder.stops_by) };
        let holder = self.awaited_holder(id).map_or(holder, both);
        self.state.former_holders.put(id.clone(), holder);
    }
}
