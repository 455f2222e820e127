//! Retires the workers that their own agent gives up, because its host is shutting down or its settings no longer list
//! them. Such a worker is *departed*: it needs no attention, and it returns if the same agent registers it again.
//!
//! # Invariants
//!
//! * Only the live session of a worker's own agent can give the worker up.
//! * A departure never makes a worker more available than it was. A retirement that an operator requested or that a
//!   reuse limit demands stays permanent, and every other order is still in force when the worker returns.

use crate::command::Operation;
use crate::id::WorkerId;
use crate::limits;
use crate::model::worker::{
    AuditInfo, MoveOrigin, Obligation, ObligationKind, RetiredReason, Source, Step, TargetState, Worker, WorkerState,
};
use crate::refusal::Refusal;
use crate::store::state::State;

use super::entry::{Entry, TransitionDetail};

impl State {
    /// Returns `true` if an operator may let another agent register a worker under this worker's name, because the
    /// worker was lost or its own agent has given it up.
    pub fn may_release(&self, worker: &Worker) -> bool {
        match &worker.state {
            WorkerState::Lost { .. }
            | WorkerState::Retired { reason: RetiredReason::Lost | RetiredReason::Departed, .. } => true,
            // This is a lost worker that an operator retired, often just before its host was reinstalled.
            WorkerState::Retired { reason: RetiredReason::Operator, acknowledged: false, .. } => {
                worker.session.is_none() && self.feature_level() >= limits::DEPARTURES_LEVEL
            }
            WorkerState::Retired { .. }
            | WorkerState::Cleaning(..)
            | WorkerState::Ready { .. }
            | WorkerState::Available { .. }
            | WorkerState::Busy(..)
            | WorkerState::Maintenance(..) => false,
        }
    }
}

impl Entry<'_> {
    /// Refuses an agent's request to give up a worker, unless it comes from the live session of the agent that owns the
    /// worker.
    pub(super) fn check_departure(&self, worker: &Worker, operation: &Operation) -> Result<(), Refusal> {
        match operation {
            Operation::Depart { session, .. } => match self.state.agent_of_session(*session) {
                Some(agent) if *agent == worker.agent => Ok(()),
                Some(_) => Err(Refusal::AlreadyRegistered { worker: worker.id.clone(), owner: worker.agent.clone() }),
                None => Err(Refusal::SessionEnded { session: *session, current: None }),
            },
            Operation::OfLease { operation, .. } | Operation::WithSource { operation, .. } => {
                self.check_departure(worker, operation)
            }
            _ => Ok(()),
        }
    }

    /// Retires a worker at the request of its own agent. If the worker is leased or being cleaned, it is retired once
    /// the cleaning ends. If `now` is `true`, the lease is ended immediately.
    pub(super) fn depart_worker(&mut self, id: &WorkerId, now: bool, audit: AuditInfo) {
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        let is_managed = self.state.host_of_agent(&worker.agent).is_some();
        let is_announced = worker.pending_move.as_ref().is_some_and(|next| next.then == TargetState::Retired);
        if !is_announced {
            self.announce_move(id, TargetState::Retired, &audit);
        }

        let uncordon_ends_maintenance = !is_managed && !self.has_feature_level(limits::OWN_ORDERS_LEVEL);
        self.state.change_worker(id, |worker| {
            if uncordon_ends_maintenance {
                worker.let_uncordon_end_maintenance();
            }
            worker.add_obligation(Obligation::new(ObligationKind::Departure, Source::System, audit.clone()));
        });
        self.follow_new_order(id, now, audit);
    }

    /// Retires a Lost worker whose agent had announced its departure, as when a spot host is switched off before its
    /// jobs have finished.
    pub(super) fn complete_departure(&mut self, id: &WorkerId) {
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        if let Some(next) = worker.pending_move.as_ref().filter(|next| next.by == MoveOrigin::Agent) {
            let audit = next.audit.clone();
            self.retire_immediately(id, MoveOrigin::Agent, audit);
        }
    }

    /// Retires a worker that is neither leased nor being cleaned.
    pub(super) fn retire_immediately(&mut self, id: &WorkerId, by: MoveOrigin, audit: AuditInfo) {
        self.state.change_worker(id, |worker| {
            worker.pending_move = None;
            worker.edit_rare_fields(|rare| rare.released = None);
        });
        let reason = self.requested_retirement_reason(id, by);
        let to = self.retired_state(id, reason);
        let detail = TransitionDetail { retired: Some(reason), audit: Some(audit), ..TransitionDetail::default() };
        self.transition_worker(id, Step::Retire, to, detail);
    }

    /// Returns the reason to record when a worker is retired on request. `by` says whether the request came from an
    /// operator, a drain or the worker's agent.
    pub(super) fn requested_retirement_reason(&self, id: &WorkerId, by: MoveOrigin) -> RetiredReason {
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        match by {
            MoveOrigin::Operator | MoveOrigin::Drain => RetiredReason::Operator,
            MoveOrigin::Agent if worker.do_not_reuse => RetiredReason::DoNotReuse,
            MoveOrigin::Agent if self.has_reached_reuse_limit(worker) => RetiredReason::Spent,
            MoveOrigin::Agent => RetiredReason::Departed,
        }
    }
}
