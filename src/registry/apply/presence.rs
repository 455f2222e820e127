//! One worker as its agent presents it in a new session: registered, taken over, or taken up where it was left.
//!
//! After a restart of the agent a lease goes on if its job does. A cleaning run does not: a new one, with a new token, begins at
//! the first step.
//!
//! Invariants
//! * A row belongs to one agent; another gets it only when it is Lost or Retired(Lost) and an operator released it.
//! * A new or returning worker enters by Cleaning; one that was declared broken only to be stopped.
//! * A lease from before a restore goes on only if the worker's agent names its epoch: an agent forgets an epoch when it takes on a
//!   cleaning run or another lease, so then no later lease existed.

use crate::command::{JobPresence, OpenSession, WorkerPresence};
use crate::event::Note;
use crate::failure_policy::MissedThresholds;
use crate::id::{SessionId, Token, WorkerId};
use crate::limits;
use crate::refusal::Refusal;
use crate::selector::{Labels, share};
use crate::worker::{Cause, RetiredReason, StateKind, Step, Worker, WorkerState};

use super::cleaning::{ReturnStart, run_detail};
use super::entry::Entry;
use super::leases::LeaseEnding;

/// By which door a presented worker comes in.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RegistrationKind {
    /// There is no row.
    New,
    /// The row is this agent's, and not Retired.
    Own,
    /// The row is this agent's, Retired(Lost).
    Again,
    /// The row was another agent's, and released. What operators and holders said of the worker by its name stays: a
    /// cordon, that it is broken, the etag, and how its last lease ended.
    Takeover,
}

impl Entry<'_> {
    /// Which door is open to a presented worker.
    pub(super) fn judge_presence(
        &self,
        open: &OpenSession,
        presence: &WorkerPresence,
    ) -> Result<RegistrationKind, Refusal> {
        let id = &presence.worker;
        self.pool(&id.pool)?;
        let Some(worker) = self.state.workers.get(id) else {
            if !self.class_fits(id, &presence.labels, None) {
                let limit = limits::CLASSES_PER_POOL_MAX as u64;
                return Err(Refusal::TooManyClasses { pool: id.pool.clone(), limit });
            }
            return Ok(RegistrationKind::New);
        };
        let retired = if let WorkerState::Retired { reason, .. } = &worker.state { Some(*reason) } else { None };
        if worker.agent == open.agent {
            return match retired {
                None => Ok(RegistrationKind::Own),
                Some(RetiredReason::Lost) => Ok(RegistrationKind::Again),
                Some(RetiredReason::Operator | RetiredReason::Spent | RetiredReason::DoNotReuse) => {
                    Err(Refusal::WorkerRetired { worker: id.clone() })
                }
            };
        }
        let lost = worker.state.kind() == StateKind::Lost || retired == Some(RetiredReason::Lost);
        if lost && worker.released().is_some() {
            Ok(RegistrationKind::Takeover)
        } else {
            Err(Refusal::AlreadyRegistered { worker: id.clone(), owner: worker.agent.clone() })
        }
    }

    /// Whether a worker may have these labels: their class exists, or one more may be made.
    fn class_fits(&self, id: &WorkerId, labels: &Labels, leaving: Option<u32>) -> bool {
        let index = self.state.index.pools.get(&id.pool).expect("the caller has found the pool");
        let ends = leaving.and_then(|class| index.classes.get(&class)).is_some_and(|class| class.members == 1);
        let room = index.classes.len() < limits::CLASSES_PER_POOL_MAX + usize::from(ends);
        labels.len() <= limits::LABELS_MAX && (room || index.class_of.contains_key(labels))
    }

    /// Takes a presented worker into the session.
    pub(super) fn present(
        &mut self,
        open: &OpenSession,
        presence: &WorkerPresence,
        session: SessionId,
        rebooted: bool,
    ) -> Result<StateKind, Refusal> {
        let id = &self.state.shared_name(&presence.worker);
        let door = match self.judge_presence(open, presence) {
            Ok(door) => door,
            Err(refusal) => {
                self.attach_retired(open, id, session);
                return Err(refusal);
            }
        };
        match door {
            RegistrationKind::New => self.register(id, open, presence, session),
            RegistrationKind::Own => {
                self.relabel(id, presence);
                self.take_up(id, presence, session, rebooted);
            }
            RegistrationKind::Again | RegistrationKind::Takeover => {
                let moment = self.moment;
                let owner = self.state.workers.get(id).expect("the door has found the row").agent.clone();
                if door == RegistrationKind::Takeover {
                    self.state.give_worker(id, &open.agent);
                }
                self.state.change_worker(id, |worker| {
                    worker.session = Some(session);
                    worker.edit_rare(|rare| rare.released = None);
                    worker.pending_move = None;
                    worker.reset_retries();
                    if door == RegistrationKind::Takeover {
                        worker.registered = moment.stamp();
                        worker.last_used_at = moment.at;
                        worker.uses = 0;
                        if let Some(closed) = &mut worker.closed {
                            // That was another host's.
                            closed.missed = MissedThresholds::default();
                        }
                    }
                });
                self.state.forget_agent(&owner);
                self.relabel(id, presence);
                self.begin_cleaning(id, Step::Register, Cause::Joined, ReturnStart::default());
            }
        }
        Ok(self.state.workers.get(id).expect("it was presented a moment ago").state.kind())
    }

    /// A Retired row of this agent is served by its session, so that the agent can acknowledge it.
    fn attach_retired(&mut self, open: &OpenSession, id: &WorkerId, session: SessionId) {
        let worker = self.state.workers.get(id);
        if worker.is_some_and(|worker| worker.agent == open.agent && worker.state.kind() == StateKind::Retired) {
            self.state.change_worker(id, |worker| worker.session = Some(session));
        }
    }

    fn register(&mut self, id: &WorkerId, open: &OpenSession, presence: &WorkerPresence, session: SessionId) {
        let class = self.state.class_of(&id.pool, &presence.labels);
        let cleaning = self.first_run(id, Cause::Joined, &ReturnStart::default());
        let detail = run_detail(&cleaning);
        let worker = Worker {
            id: id.clone(),
            agent: self.state.agents.known(&open.agent).unwrap_or(&open.agent).clone(),
            session: Some(session),
            class,
            annotations: share(&presence.annotations),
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
        self.emit_row_event(&worker, Some(StateKind::BORN), detail);
    }

    /// Gives a worker the labels and annotations that its agent says it has.
    fn relabel(&mut self, id: &WorkerId, presence: &WorkerPresence) {
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        let (old, before) = (worker.class, self.state.labels(worker).clone());
        let same = *before == presence.labels;
        let annotated = *worker.annotations != presence.annotations;
        if annotated {
            let annotations = share(&presence.annotations);
            self.state.change_worker(id, |worker| worker.annotations = annotations);
        }
        if !same && !self.class_fits(id, &presence.labels, Some(old)) {
            self.emit_worker_note(id, Note::LabelsKept);
            return;
        }
        if !same {
            let class = self.state.class_of(&id.pool, &presence.labels);
            self.state.change_worker(id, |worker| worker.class = class);
            self.release_unfit(&id.pool);
        }
        if annotated || !same {
            self.emit_worker_note(id, Note::LabelsChanged { before });
        }
    }

    /// Takes up a worker where it was left.
    fn take_up(&mut self, id: &WorkerId, presence: &WorkerPresence, session: SessionId, rebooted: bool) {
        let silent = self.state.change_worker(id, |worker| {
            worker.edit_rare(|rare| rare.released = None);
            worker.session.replace(session).is_none()
        });
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        match worker.state.kind() {
            StateKind::Cleaning => self.replace_run(id),
            StateKind::Ready | StateKind::Available if rebooted => {
                self.begin_cleaning(id, Step::Recheck, Cause::Rebooted, ReturnStart::default());
            }
            StateKind::Available => self.serve_waiter(id),
            StateKind::Ready | StateKind::Retired => {}
            StateKind::Busy => self.take_up_lease(id, presence, session, silent),
            StateKind::Maintenance => self.state.change_worker(id, |worker| {
                if let WorkerState::Maintenance(maintenance) = &mut worker.state {
                    maintenance.lost_at = None;
                }
            }),
            StateKind::Lost => {
                self.begin_cleaning(id, Step::Reconnect, Cause::Reconnected, ReturnStart::default());
            }
        }
    }

    /// Ends those of these leases, which waited for their agent since a restore, whose workers it no longer has.
    pub(super) fn end_unnamed_leases(&mut self, awaited: &[WorkerId]) {
        for id in awaited {
            let worker = self.state.workers.get(id).expect("a session removes no row");
            if worker.agent_silent() {
                self.end_lease(id, Cause::Reconnected, LeaseEnding::default());
            }
        }
    }

    /// The agent of a leased worker is back, or was replaced; its job may be gone.
    fn take_up_lease(&mut self, id: &WorkerId, presence: &WorkerPresence, session: SessionId, silent: bool) {
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        let lease = worker.lease().expect("the caller has seen that it is Busy");
        let (epoch, interrupted): (Token, bool) = (lease.epoch, lease.interrupted);
        let deadline = lease.deadline.min(self.now() + limits::INTERRUPTED_DEADLINE_MAX);
        if silent {
            self.emit_worker_note(id, Note::AgentBack { epoch, session });
        }
        let superseded = presence.epoch != Some(epoch) && self.state.is_inherited(epoch);
        if superseded {
            self.end_lease(id, Cause::Reconnected, LeaseEnding::default());
            return;
        }
        if interrupted || presence.epoch != Some(epoch) || presence.job != JobPresence::Lost {
            return;
        }
        let deadline = self.state.change_worker(id, |worker| {
            if let WorkerState::Busy(lease) = &mut worker.state {
                lease.interrupted = true;
                lease.deadline = deadline;
            }
            worker.lease_ends_at().expect("a lease has an end")
        });
        self.emit_worker_note(id, Note::JobInterrupted { epoch, deadline });
    }
}
