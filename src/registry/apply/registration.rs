//! Handles each worker that an agent reports when it opens a session, by registering it, taking it over from another
//! agent or reattaching it.
//!
//! After an agent restarts, a lease continues if its job is still running. A cleaning run does not: a new run with a
//! new token starts from the first step.
//!
//! # Invariants
//!
//! * A worker belongs to one agent. Another agent can take it over only if an operator has released it, which
//!   `State::may_release` allows only while its own agent is absent or has given it up.
//! * A new or returning worker always enters through Cleaning. If it was declared broken, the run only stops its job.
//! * A lease from before a restore continues only if the worker's agent reports its epoch. An agent forgets an epoch
//!   when it accepts a cleaning run or another lease, so the report proves that no later lease existed.

use crate::command::{JobPresence, OpenSession, WorkerPresence};
use crate::event::Note;
use crate::id::{SessionId, Token, WorkerId};
use crate::limits;
use crate::model::failure_policy::MissedThresholds;
use crate::model::inheritance::Heir;
use crate::model::worker::{Cause, ObligationKind, RetiredReason, StateKind, Step, Worker, WorkerState};
use crate::refusal::Refusal;
use crate::scheduling::selector::{Labels, labels_to_arc};

use super::cleaning::{CleaningStartDetails, cleaning_event_detail};
use super::entry::Entry;
use super::leases::LeaseEndDetails;

/// The way in which a worker reported by an agent joins the session.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RegistrationKind {
    /// The worker is not registered yet.
    New,
    /// The worker belongs to this agent and is not Retired.
    Existing,
    /// The worker belongs to this agent and was retired because it was lost or given up.
    Revived,
    /// The worker belonged to another agent, and an operator has released it for takeover. It keeps its
    /// obligations, its etag and the record of its last lease.
    Takeover,
}

impl Entry<'_> {
    /// Determines whether a worker that an agent reports when it connects is new, already known, back from retirement
    /// or taken over from another agent. Returns a refusal if the agent may not register it.
    pub(super) fn classify_registration(
        &self,
        open: &OpenSession,
        presence: &WorkerPresence,
    ) -> Result<RegistrationKind, Refusal> {
        let id = &presence.worker;
        self.pool(&id.pool)?;
        let known = self.state.workers.get(id);
        let is_in_service = |worker: &Worker| worker.agent == open.agent && worker.state.kind() != StateKind::Retired;
        if self.is_host_leaving(&open.agent) && !known.is_some_and(is_in_service) {
            return Err(Refusal::WorkerRetired { worker: id.clone() });
        }

        let Some(worker) = known else {
            if !self.has_room_for_label_set(id, &presence.labels, None) {
                let limit = limits::class_limit(self.state.feature_level()) as u64;
                return Err(Refusal::TooManyClasses { pool: id.pool.clone(), limit });
            }
            return Ok(RegistrationKind::New);
        };

        let retired = if let WorkerState::Retired { reason, .. } = &worker.state { Some(*reason) } else { None };
        if worker.agent == open.agent {
            return match retired {
                None => Ok(RegistrationKind::Existing),
                Some(RetiredReason::Lost | RetiredReason::Departed) => Ok(RegistrationKind::Revived),
                Some(RetiredReason::Operator | RetiredReason::Spent | RetiredReason::DoNotReuse) => {
                    Err(Refusal::WorkerRetired { worker: id.clone() })
                }
            };
        }

        if self.state.may_release(worker) && worker.released().is_some() {
            Ok(RegistrationKind::Takeover)
        } else {
            Err(Refusal::AlreadyRegistered { worker: id.clone(), owner: worker.agent.clone() })
        }
    }

    /// Returns `true` if a worker can get `labels` without exceeding the pool's limit on distinct label sets. `leaving`
    /// identifies the worker's current label set, which does not count if no other worker has it.
    fn has_room_for_label_set(&self, id: &WorkerId, labels: &Labels, leaving: Option<u32>) -> bool {
        let index = self.state.index.pools.get(&id.pool).expect("the caller has found the pool");
        let ends = leaving.and_then(|class| index.classes.get(&class)).is_some_and(|class| class.members == 1);
        let room = index.classes.len() < limits::class_limit(self.state.feature_level()) + usize::from(ends);
        labels.len() <= limits::LABELS_MAX && (room || index.class_by_labels.contains_key(labels))
    }

    /// Returns `true` if the agent reports other labels or annotations than the worker has. Hooks and probes receive
    /// both, so the worker's last cleaning may have applied to a different resource.
    pub(super) fn is_redefined(&self, presence: &WorkerPresence) -> bool {
        let differs = |worker: &Worker| {
            *worker.annotations != presence.annotations || **self.state.labels(worker) != presence.labels
        };
        self.state.feature_level() >= limits::HANDOVER_LEVEL
            && self.state.workers.get(&presence.worker).is_some_and(differs)
    }

    /// Adds a worker that a connecting agent has reported to the agent's new session, and returns the worker's
    /// resulting state. `rebooted` says that the agent's host has rebooted since the previous session.
    pub(super) fn attach_worker(
        &mut self,
        open: &OpenSession,
        presence: &WorkerPresence,
        session: SessionId,
        rebooted: bool,
    ) -> Result<StateKind, Refusal> {
        let id = &self.state.intern_worker_id(&presence.worker);
        let registration = match self.classify_registration(open, presence) {
            Ok(registration) => registration,
            Err(refusal) => {
                self.attach_retired_worker(open, id, session);
                if self.state.workers.get(id).is_none() {
                    // The pool ran out of label sets after this worker had been chosen to take over a resource.
                    self.state.former_holders.remove(id);
                }
                return Err(refusal);
            }
        };

        match registration {
            RegistrationKind::New => self.register_worker(id, open, presence, session),
            RegistrationKind::Existing => {
                let redefined = self.is_redefined(presence).then_some(Cause::StaleReceipt);
                self.update_worker_labels(id, presence);
                self.reattach(id, presence, session, rebooted.then_some(Cause::Rebooted).or(redefined));
            }
            RegistrationKind::Revived | RegistrationKind::Takeover => {
                let moment = self.moment;
                let owner = self.state.workers.get(id).expect("the registration check has found the row").agent.clone();
                let is_takeover = registration == RegistrationKind::Takeover;
                let keeps_waits = self.has_feature_level(limits::OWN_ORDERS_LEVEL);
                if is_takeover {
                    self.keep_wait_through_takeover(id);
                    self.state.transfer_worker(id, &open.agent);
                }

                self.state.change_worker(id, |worker| {
                    worker.session = Some(session);
                    worker.edit_rare_fields(|rare| rare.released = None);
                    worker.pending_move = None;
                    if let Some(failure) = worker.failed_check().cloned().filter(|_| is_takeover) {
                        worker.end_obligations(&ObligationKind::FailedCheck(failure));
                    }
                    let awaits_operator = worker.failed_check().is_some() || worker.failures().quarantined;
                    if is_takeover || !(awaits_operator && keeps_waits) {
                        worker.reset_retries();
                    }
                    if is_takeover {
                        // An operator has released the worker for takeover, which cancels any request to retire it.
                        worker.end_obligations(&ObligationKind::Retirement);
                        worker.registered = moment.stamp();
                        worker.last_used_at = moment.at;
                        worker.uses = 0;
                        if let Some(closed) = &mut worker.closed {
                            // The missed thresholds were measured on another host.
                            closed.missed = MissedThresholds::default();
                        }
                    }
                });

                self.state.remove_agent_if_unused(&owner);
                self.update_worker_labels(id, presence);
                self.begin_cleaning(id, Step::Register, Cause::Joined, CleaningStartDetails::default());
            }
        }

        Ok(self.state.workers.get(id).expect("the worker was just registered").state.kind())
    }

    /// Attaches the agent's Retired worker to the session, so that the agent can acknowledge the retirement.
    fn attach_retired_worker(&mut self, open: &OpenSession, id: &WorkerId, session: SessionId) {
        let worker = self.state.workers.get(id);
        if worker.is_some_and(|worker| worker.agent == open.agent && worker.state.kind() == StateKind::Retired) {
            self.state.change_worker(id, |worker| {
                worker.session = Some(session);
                if !matches!(worker.state, WorkerState::Retired { reason, .. } if reason.allows_return()) {
                    worker.edit_rare_fields(|rare| rare.released = None);
                }
            });
        }
    }

    fn register_worker(&mut self, id: &WorkerId, open: &OpenSession, presence: &WorkerPresence, session: SessionId) {
        let class = self.state.get_or_create_label_class(&id.pool, &presence.labels);
        let cleaning = self.create_first_cleaning_run(id, Cause::Joined, &CleaningStartDetails::default());
        let detail = cleaning_event_detail(&cleaning);
        let worker = Worker {
            id: id.clone(),
            agent: self.state.agents.stored_key(&open.agent).unwrap_or(&open.agent).clone(),
            session: Some(session),
            class,
            annotations: labels_to_arc(&presence.annotations),
            token: cleaning.run,
            last_return: cleaning.return_id,
            state: WorkerState::Cleaning(Box::new(cleaning)),
            entered: self.moment,
            generation: self.state.first_generation(),
            cordon: None,
            drain: None,
            pending_move: None,
            broken: false,
            do_not_reuse: false,
            rare: None,
            registered: self.moment.stamp(),
            uses: 0,
            last_used_at: self.now(),
            retries: 0,
            closed: None,
            last_lease: None,
        };
        self.state.add_worker(worker.clone());
        self.emit_worker_added_or_removed(&worker, Some(StateKind::BORN), detail);

        // The first run was created before the worker had an agent whose holders it could wait for.
        self.await_moved_resources(id);
        self.inherit(id, &open.agent, &Heir::Name(id.clone()));
    }

    /// Updates a worker's labels and annotations to those that its agent reported.
    fn update_worker_labels(&mut self, id: &WorkerId, presence: &WorkerPresence) {
        let is_postponed = self.postpone_annotations(id, &presence.annotations);
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        let old = worker.class;
        let before = self.state.labels(worker).clone();
        let same = *before == presence.labels;
        let annotated = !is_postponed && *worker.annotations != presence.annotations;
        if annotated {
            let annotations = labels_to_arc(&presence.annotations);
            self.state.change_worker(id, |worker| worker.annotations = annotations);
        }
        if !same && !self.has_room_for_label_set(id, &presence.labels, Some(old)) {
            self.emit_worker_note(id, Note::LabelsKept);
            return;
        }
        if !same {
            let class = self.state.get_or_create_label_class(&id.pool, &presence.labels);
            self.state.change_worker(id, |worker| worker.class = class);
            self.release_reservations_after_relabel(&id.pool);
        }
        if annotated || !same {
            self.emit_worker_note(id, Note::LabelsChanged { before });
        }
    }

    /// Attaches a known worker to its agent's new session, and resumes its cleaning or lease if it has one. If
    /// `recheck` is set, a free worker is cleaned again, with that value as the cause.
    fn reattach(&mut self, id: &WorkerId, presence: &WorkerPresence, session: SessionId, recheck: Option<Cause>) {
        let was_silent = self.state.change_worker(id, |worker| {
            worker.edit_rare_fields(|rare| rare.released = None);
            worker.end_obligations(&ObligationKind::Departure);
            worker.session.replace(session).is_none()
        });
        if recheck.is_some() {
            self.clean_after_check(id);
        }

        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        match worker.state.kind() {
            StateKind::Cleaning => self.restart_run_for_new_session(id),
            StateKind::Ready | StateKind::Available if let Some(cause) = recheck => {
                self.begin_cleaning(id, Step::Recheck, cause, CleaningStartDetails::default());
            }
            StateKind::Available => self.serve_waiter(id),
            StateKind::Ready | StateKind::Retired => {}
            StateKind::Busy => self.reattach_lease(id, presence, session, was_silent),
            StateKind::Maintenance => self.state.change_worker(id, |worker| {
                if let WorkerState::Maintenance(maintenance) = &mut worker.state {
                    maintenance.lost_at = None;
                }
            }),
            StateKind::Lost => {
                self.begin_cleaning(id, Step::Reconnect, Cause::Reconnected, CleaningStartDetails::default());
            }
        }
    }

    /// Ends the leases that were restored from a backup and whose workers the reconnected agent no longer reports.
    /// `awaited` lists the workers whose leases were waiting for that agent to reconnect.
    pub(super) fn end_unreported_leases(&mut self, awaited: &[WorkerId]) {
        for id in awaited {
            let worker = self.state.workers.get(id).expect("opening a session does not remove a worker");
            if worker.agent_silent() {
                self.end_lease(id, Cause::Reconnected, LeaseEndDetails::default());
            }
        }
    }

    /// Reconciles a worker's lease with the report of its reconnected agent, which may say that the job is gone.
    fn reattach_lease(&mut self, id: &WorkerId, presence: &WorkerPresence, session: SessionId, was_silent: bool) {
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        let lease = worker.lease().expect("the caller has checked that the worker is Busy");
        let epoch: Token = lease.epoch;
        let interrupted: bool = lease.interrupted;
        // A local command runs for as long as its holder was promised the lease.
        let shortened = lease.deadline.min(self.now() + limits::INTERRUPTED_DEADLINE_MAX);
        let deadline = if self.has_local_command(worker) { lease.deadline } else { shortened };
        // The agent of a lease-only worker sees only an entered job. Otherwise it must not shorten the holder's time.
        let sees_job = !(self.needs_handover(worker) && self.has_feature_level(limits::SCHEDULERS_LEVEL))
            || worker.extensions().entered.is_some();
        if was_silent {
            self.emit_worker_note(id, Note::AgentBack { epoch, session });
        }

        let superseded = presence.epoch != Some(epoch) && self.state.is_epoch_from_before_restore(epoch);
        if superseded {
            self.end_lease(id, Cause::Reconnected, LeaseEndDetails::default());
            return;
        }
        self.identify_restored_holder(id, epoch);

        let is_job_lost = sees_job && presence.epoch == Some(epoch) && presence.job == JobPresence::Lost;
        if interrupted || !is_job_lost {
            return;
        }
        let deadline = self.state.change_worker(id, |worker| {
            if let WorkerState::Busy(lease) = &mut worker.state {
                lease.interrupted = true;
                lease.deadline = deadline;
            }
            worker.lease_ends_at().expect("a leased worker has a lease deadline")
        });
        self.emit_worker_note(id, Note::JobInterrupted { epoch, deadline });
    }
}
