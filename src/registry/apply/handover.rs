//! Hands a lease-only worker (one that runs no commands) from one lease holder to the next, so that the two never use
//! it at the same time.
//!
//! Such a worker stands for a resource, such as a database, that its holder uses directly, so the agent cannot stop
//! that holder. The worker is therefore cleaned only when everyone who may be using the resource has confirmed that it
//! stopped, has passed the last deadline that it was promised, or was declared stopped by an operator. The same
//! goes for any worker whose lease is held for a command on the holder's own machine.
//!
//! Every lease ends in `end_lease`, which records the holder here unless the command carries its confirmation. Every
//! cleaning run takes its start time from [`Entry::earliest_cleaning_time`], and no report is accepted before that. Two
//! other events add holders: a change of an agent's workers (`resources.rs` if they name their resources, and
//! `moves.rs` if not), and a restore (`restore.rs`).
//!
//! # Invariants
//!
//! * A worker that waits for a holder is not cleaned, offered or deleted.
//! * A lease-only worker's annotations, which tell the holder what it has leased, do not change during a lease.

mod level5;
mod moves;
mod resources;
mod restore;

use crate::event::Note;
use crate::id::{Token, WorkerId};
use crate::limits;
use crate::model::agent::Agent;
use crate::model::handover::FormerHolder;
use crate::model::lease::{JobOutcome, LOCAL_COMMAND_LABEL, Lease};
use crate::model::worker::{AuditInfo, Cause, StateKind, Worker};
use crate::scheduling::selector::{Labels, labels_to_arc};
use crate::time::{LogTime, Millis};

use super::entry::Entry;

impl Entry<'_> {
    /// Returns `true` if the worker's cleaning must wait until its previous holder has stopped using it. This applies
    /// to workers that run no commands, from feature level [`limits::HANDOVER_LEVEL`].
    pub(super) fn needs_handover(&self, worker: &Worker) -> bool {
        self.state.feature_level() >= limits::HANDOVER_LEVEL
            && self.state.agents.get(&worker.agent).is_some_and(Agent::is_lease_only)
    }

    /// Returns `true` if the holder of the worker's lease runs a command that only the holder can stop.
    pub(super) fn has_local_command(&self, worker: &Worker) -> bool {
        worker.lease().is_some_and(|lease| lease.job_labels.contains_key(LOCAL_COMMAND_LABEL))
            && self.has_feature_level(limits::HOLDERS_LEVEL)
    }

    /// Returns the earliest time at which a new cleaning run of the worker may start.
    pub(super) fn earliest_cleaning_time(&self, id: &WorkerId) -> LogTime {
        self.state.handover_deadline(id).unwrap_or(self.now())
    }

    /// Returns the time until which a former lease holder may still be using the worker. Until then, the worker must
    /// neither be reported as clean nor be deleted. Returns `None` if there is no such holder, or if the cluster's
    /// feature level is too low to enforce this.
    pub(super) fn enforced_handover_deadline(&self, id: &WorkerId) -> Option<LogTime> {
        self.state.handover_deadline(id).filter(|_| self.has_feature_level(limits::SCHEDULERS_LEVEL))
    }

    /// Delays the cleaning of a worker whose lease is about to end, to give the holder time to stop using it. This only
    /// applies if the holder works on its own machine, or uses a lease-only worker. There is no delay if
    /// `holder_stopped` is `true`.
    pub(super) fn begin_handover(&mut self, id: &WorkerId, cause: Cause, holder_stopped: bool) {
        if self.state.awaited_holder(id).is_none() {
            self.state.former_holders.remove(id);
        }
        self.apply_postponed_annotations(id);

        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        if !self.needs_handover(worker) && !self.has_local_command(worker) {
            return;
        }

        let lease = worker.lease().expect("a lease is only ended while its worker has one");
        let epoch = lease.epoch;
        if holder_stopped {
            return self.forget_holder(id, epoch);
        }

        let stops_by = self.time_by_which_holder_stops(id, lease, cause);
        if stops_by > self.now() {
            self.await_holder(id, FormerHolder { epoch: Some(epoch), stops_by });
        }
        let stops_by = self.state.awaited_holder(id).map_or(stops_by, |holder| holder.stops_by);
        self.reschedule_moved_holder(id, epoch, stops_by);
    }

    /// Returns the time by which the holder of a lease that ends now must have stopped.
    fn time_by_which_holder_stops(&self, id: &WorkerId, lease: &Lease, cause: Cause) -> LogTime {
        if !lease.claimed && !self.has_feature_level(limits::SCHEDULERS_LEVEL) {
            return self.now();
        }

        // A holder that does not renew would not learn of the end, so more time would not help it.
        let is_silent = !lease.claimed || (cause == Cause::LeaseExpired && lease.deadline < lease.ends_by);
        if is_silent { lease.deadline } else { lease.deadline.max(self.now() + self.holder_stop_time(id)) }
    }

    /// Returns how long a holder gets to stop after its lease was taken away.
    fn holder_stop_time(&self, id: &WorkerId) -> Millis {
        self.spec(id).cleaning.stop_grace.max(limits::HOLDER_STOP_TIME_MIN)
    }

    /// Records that the holder of the ended lease `epoch` has stopped using the worker, so that cleaning need not wait
    /// for it any longer. Returns the ID of the record that tracks the cleaning, or `None` if the worker was not
    /// waiting for this holder. The caller must have authorized the request.
    pub(super) fn accept_late_return(&mut self, id: &WorkerId, epoch: Token, outcome: JobOutcome) -> Option<Token> {
        let (job, _) = self.state.handover(id)?.lease.filter(|(_, awaited)| *awaited == epoch)?;
        let worker = self.state.workers.get(id)?;
        let kind = worker.state.kind();
        let return_id = worker.last_return;
        if kind != StateKind::Cleaning && !self.has_feature_level(limits::SCHEDULERS_LEVEL) {
            return None;
        }

        // The job was stopped, so its failure says nothing about the worker. An explicit declaration does, but earlier
        // feature levels ignore it if the worker is already out of service.
        let is_binding = kind != StateKind::Maintenance && !self.spec(id).failure_options.advisory_declarations;
        if self.keeps_obligations() {
            self.record_late_declaration(id, outcome);
        } else if let Some(declared) = outcome.declares().filter(|_| is_binding)
            && self.state.change_worker(id, |worker| worker.record_declaration(declared))
        {
            self.emit_worker_note(id, Note::Declared { declared, job: Some(job) });
        }

        self.forget_holder(id, epoch);
        self.reschedule_cleaning(id);
        self.restart_run_if_scope_changed(id);
        Some(return_id)
    }

    /// Lets a worker be cleaned without further delay, because an operator has confirmed that all its former lease
    /// holders have stopped using it.
    pub(super) fn override_handover(&mut self, id: &WorkerId, audit: AuditInfo) {
        self.emit_worker_note(id, Note::HolderStopped { actor: audit.actor, because: audit.reason });

        self.stop_awaiting_moved_resources(id);
        let awaited = self.state.former_holders.remove(id).and_then(|holder| holder.epoch);

        // An inherited holder may be using a resource that has since moved on to yet another worker.
        let own = self.state.workers.get(id).and_then(|worker| worker.last_lease.as_ref()).map(|lease| lease.epoch);
        if let Some(epoch) = awaited.filter(|_| awaited == own || !self.keeps_obligations()) {
            self.forget_holder(id, epoch);
        }
        self.reschedule_cleaning(id);
    }

    /// Delays the worker's cleaning until a former lease holder has stopped using it. If the worker already waits for a
    /// different holder, it waits until the later deadline, and neither holder can end the wait early.
    fn await_holder(&mut self, id: &WorkerId, mut holder: FormerHolder) {
        if let Some(other) = self.state.awaited_holder(id) {
            holder.epoch = holder.epoch.filter(|epoch| other.epoch == Some(*epoch));
            holder.stops_by = holder.stops_by.max(other.stops_by);
        }
        self.state.former_holders.put(id.clone(), holder);
    }

    /// Stops delaying cleanings for the holder of the lease with this epoch, which no longer uses the worker.
    fn forget_holder(&mut self, id: &WorkerId, epoch: Token) {
        if self.state.former_holders.get(id).is_some_and(|holder| holder.epoch == Some(epoch)) {
            self.state.former_holders.remove(id);
        }
        self.forget_holder_of_former_resource(id, epoch);
        self.reschedule_moved_holder(id, epoch, self.now());
    }

    /// Restarts a worker's cleaning if its earliest start time has changed. That time depends on when the former lease
    /// holders stop using the worker. Does nothing unless the worker is in the Cleaning state.
    fn reschedule_cleaning(&mut self, id: &WorkerId) {
        let cleaning = self.state.workers.get(id).and_then(Worker::cleaning);
        if cleaning.is_some_and(|cleaning| cleaning.not_before.max(self.now()) != self.earliest_cleaning_time(id)) {
            self.restart_run_at_earliest_time(id);
        }
    }

    /// Defers a change to the annotations of a lease-only worker until its current lease ends, because they tell the
    /// holder which resource it has leased. Returns `false` if the reported annotations can be applied immediately.
    pub(super) fn postpone_annotations(&mut self, id: &WorkerId, reported: &Labels) -> bool {
        self.state.next_annotations.remove(id);
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        let is_postponed = worker.lease().is_some() && *worker.annotations != *reported && self.needs_handover(worker);
        if is_postponed {
            self.state.next_annotations.put(id.clone(), reported.clone());
        }
        is_postponed
    }

    fn apply_postponed_annotations(&mut self, id: &WorkerId) {
        let Some(annotations) = self.state.next_annotations.remove(id) else { return };
        self.state.change_worker(id, |worker| worker.annotations = labels_to_arc(&annotations));

        let before = self.state.labels(self.state.workers.get(id).expect("the worker was just changed")).clone();
        self.emit_worker_note(id, Note::LabelsChanged { before });
    }
}
