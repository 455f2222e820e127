//! Operations of operators: cordon, drain, maintenance, hold, resume, retire, release.
//!
//! What cannot be done at once, because the worker is leased or being cleaned, is remembered as what comes next and is
//! taken instead of Ready. No operation names the state it wants: each is a step of the transition table.
//!
//! An operation also changes a cleaning that has begun: a hold replaces the open run by one that only stops the job, a resume by
//! a complete one. The new run's token makes the agent end the old run, and it does not count as an attempt.
//!
//! Invariants
//! * Each operation carries its actor and reason, and counts the worker's generation.

use std::sync::Arc;

use crate::command::Operation;
use crate::event::Note;
use crate::id::WorkerId;
use crate::outcome::Outcome;
use crate::refusal::Refusal;
use crate::time::{LogTime, Millis};
use crate::worker::{
    AuditInfo, Cause, Drain, MaintenanceReason, MoveOrigin, PendingMove, RetiredReason, StateKind, Step, Then, Worker,
    WorkerState,
};

use super::cleaning::ReturnStart;
use super::entry::{Entry, StepDetail, validate_actor_and_reason};
use super::leases::LeaseEnding;
use super::pools::judge_etag;

impl Entry<'_> {
    pub(super) fn operate(
        &mut self,
        id: &WorkerId,
        operation: &Operation,
        actor: &Arc<str>,
        reason: &Arc<str>,
        etag: Option<u64>,
    ) -> Result<Outcome, Refusal> {
        validate_actor_and_reason(actor, reason)?;
        let id = &self.state.shared_name(id);
        let worker = self.worker(id)?;
        judge_etag(etag, worker.generation)?;
        judge_lease(worker, operation)?;
        if !allowed(worker, operation) {
            return Err(Refusal::WrongState { worker: id.clone(), state: worker.state.kind() });
        }
        let audit = AuditInfo { actor: actor.clone(), reason: reason.clone(), at: self.now() };
        self.state.change_worker(id, |worker| worker.generation += 1);
        self.carry_out(id, operation, audit);
        let worker = self.state.workers.get(id).expect("no operation removes a row");
        let (generation, state) = (worker.generation, worker.state.kind());
        Ok(Outcome::Operated { worker: id.clone(), generation, state })
    }

    fn carry_out(&mut self, id: &WorkerId, operation: &Operation, audit: AuditInfo) {
        match operation {
            Operation::Cordon => self.cordon(id, audit),
            Operation::Uncordon => self.uncordon(id, audit),
            Operation::Drain { within, then } => self.drain(id, *within, *then, audit),
            Operation::Maintain { now } => self.send(id, Then::Maintenance, *now, audit),
            Operation::Retire { now } => self.send(id, Then::Retired, *now, audit),
            Operation::Hold { now } => self.send(id, Then::Held, *now, audit),
            Operation::Resume => self.resume(id, audit),
            Operation::Release => {
                self.state.change_worker(id, |worker| worker.edit_rare(|rare| rare.released = Some(audit.clone())));
                self.emit_worker_note(id, Note::Released { actor: audit.actor, because: audit.reason });
            }
            Operation::OfLease { operation, .. } => self.carry_out(id, operation, audit),
        }
    }

    fn cordon(&mut self, id: &WorkerId, audit: AuditInfo) {
        let (actor, because) = (audit.actor.clone(), audit.reason.clone());
        self.emit_worker_note(id, Note::Cordoned { actor, because });
        self.withhold(id);
        self.state.change_worker(id, |worker| worker.cordon = Some(Box::new(audit)));
    }

    /// `due` lists the worker for admission, which judges its receipt anew.
    fn uncordon(&mut self, id: &WorkerId, audit: AuditInfo) {
        self.state.change_worker(id, |worker| {
            // Without a cordon the drain is not an operator's: its job makes way.
            if worker.cordon.take().is_some() {
                worker.drain = None;
            }
            worker.pending_move.take_if(|next| next.by == MoveOrigin::Drain);
        });
        self.emit_worker_note(id, Note::Uncordoned { actor: audit.actor, because: audit.reason });
        self.update_stop_only(id);
    }

    /// What a holder was granted stands: unless the lease is to end now, a drain waits at least so long.
    fn drain(&mut self, id: &WorkerId, within: Millis, then: Then, audit: AuditInfo) {
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        let granted = worker.lease().filter(|_| within > Millis(0)).map_or(LogTime(0), |lease| lease.deadline);
        let deadline = granted.max(self.now() + within);
        let (actor, because) = (audit.actor.clone(), audit.reason.clone());
        self.emit_worker_note(id, Note::Draining { deadline, then, actor, because });
        self.withhold(id);
        self.state.change_worker(id, |worker| {
            worker.cordon = Some(Box::new(audit.clone()));
            if worker.lease().is_some() {
                worker.drain = Some(Box::new(Drain { deadline, audit: audit.clone() }));
            }
        });
        match then {
            Then::Ready => {
                self.state.change_worker(id, |worker| worker.pending_move.take_if(|next| next.by == MoveOrigin::Drain));
                self.update_stop_only(id);
            }
            Then::Maintenance | Then::Retired | Then::Held => self.move_when_free(id, then, MoveOrigin::Drain, audit),
        }
    }

    /// To Maintenance, Retired or a hold: at once where the worker is neither leased nor cleaned, else after that.
    fn send(&mut self, id: &WorkerId, then: Then, now: bool, audit: AuditInfo) {
        let (actor, because) = (audit.actor.clone(), audit.reason.clone());
        let busy = self.state.workers.get(id).is_some_and(|worker| worker.lease().is_some());
        let working = busy || self.state.workers.get(id).is_some_and(|worker| worker.cleaning().is_some());
        if working {
            self.emit_worker_note(id, Note::NextOrdered { then, actor, because });
        }
        self.move_when_free(id, then, MoveOrigin::Operator, audit.clone());
        if busy && now {
            self.end_lease(id, Cause::Revoked, LeaseEnding { audit: Some(audit), ..LeaseEnding::default() });
        }
    }

    fn move_when_free(&mut self, id: &WorkerId, then: Then, by: MoveOrigin, audit: AuditInfo) {
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        match worker.state.kind() {
            StateKind::Cleaning | StateKind::Busy => {
                self.state
                    .change_worker(id, |worker| worker.pending_move = Some(Box::new(PendingMove { then, by, audit })));
                self.update_stop_only(id);
            }
            StateKind::Ready | StateKind::Available | StateKind::Maintenance | StateKind::Lost => {
                self.move_at_once(id, then, audit);
            }
            StateKind::Retired => {}
        }
    }

    fn move_at_once(&mut self, id: &WorkerId, then: Then, audit: AuditInfo) {
        if then != Then::Ready {
            self.state.change_worker(id, |worker| {
                worker.pending_move = None;
                worker.edit_rare(|rare| rare.released = None);
            });
        }
        let reason = match then {
            Then::Ready => return,
            Then::Maintenance => MaintenanceReason::Operator,
            Then::Held => MaintenanceReason::Held,
            Then::Retired => {
                let to = self.retired(id, RetiredReason::Operator);
                let retired = Some(RetiredReason::Operator);
                self.step(id, Step::Retire, to, StepDetail { retired, audit: Some(audit), ..StepDetail::default() });
                return;
            }
        };
        let (reason, to) = self.maintenance_for(id, reason, Some(audit.clone()));
        self.step(
            id,
            Step::Maintain,
            to,
            StepDetail { reason: Some(reason), audit: Some(audit), ..StepDetail::default() },
        );
    }

    /// From Maintenance through cleaning, whatever was said of the worker; where something was only to come next,
    /// that is taken back.
    fn resume(&mut self, id: &WorkerId, audit: AuditInfo) {
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        if worker.state.kind() == StateKind::Maintenance {
            self.state.change_worker(id, Worker::reset_failures);
            self.begin_cleaning(
                id,
                Step::Resume,
                Cause::Resumed,
                ReturnStart { audit: Some(audit), ..ReturnStart::default() },
            );
            return;
        }
        self.state.change_worker(id, |worker| worker.pending_move = None);
        self.emit_worker_note(id, Note::NextOrdered { then: Then::Ready, actor: audit.actor, because: audit.reason });
        self.update_stop_only(id);
    }
}

/// Refuses an order that is about a lease which does not hold the worker.
fn judge_lease(worker: &Worker, operation: &Operation) -> Result<(), Refusal> {
    let Operation::OfLease { epoch, operation } = operation else { return Ok(()) };
    if worker.lease().is_some_and(|lease| lease.epoch == *epoch) {
        return judge_lease(worker, operation);
    }
    let (id, current, state) = (worker.id.clone(), worker.token, worker.state.kind());
    let job = worker.lease().map(|lease| lease.job.clone());
    Err(Refusal::StaleLease { worker: id, presented: *epoch, current, state, job })
}

/// Whether the worker's state allows the order.
fn allowed(worker: &Worker, operation: &Operation) -> bool {
    let kind = worker.state.kind();
    let living = kind != StateKind::Retired;
    match operation {
        Operation::Cordon
        | Operation::Uncordon
        | Operation::Drain { .. }
        | Operation::Maintain { .. }
        | Operation::Retire { .. }
        | Operation::Hold { .. } => living,
        Operation::Resume => {
            let pending = matches!(kind, StateKind::Busy | StateKind::Cleaning) && worker.pending_move.is_some();
            kind == StateKind::Maintenance || pending
        }
        Operation::Release => match &worker.state {
            WorkerState::Lost { .. } => true,
            WorkerState::Retired { reason, .. } => *reason == RetiredReason::Lost,
            WorkerState::Cleaning(..)
            | WorkerState::Ready { .. }
            | WorkerState::Available { .. }
            | WorkerState::Busy(..)
            | WorkerState::Maintenance(..) => false,
        },
        Operation::OfLease { operation, .. } => allowed(worker, operation),
    }
}
