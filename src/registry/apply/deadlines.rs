//! Applies the timed commands that retry, give up on and remove out-of-service workers, and records an agent's
//! acknowledgment of a retirement.
//!
//! A retired worker's row is kept until its agent acknowledges the retirement, since the agent would otherwise register
//! the worker again. A disconnected agent may never do so, so a row without a session is removed after
//! `retention.lost`. If the agent returns later than that, the worker joins as a new one: it is cleaned first, gets
//! higher tokens and inherits the obligations of the removed row.
//!
//! # Invariants
//!
//! * Each command checks its deadline against log time and the grace period again, because `due` only proposes
//!   commands.

use crate::event::Note;
use crate::id::{SessionId, Token, WorkerId};
use crate::limits;
use crate::model::agent::Agent;
use crate::model::worker::{
    Cause, MaintenanceReason, ObligationKind, ReasonClass, RetiredReason, StateKind, Step, WorkerState,
};
use crate::outcome::Outcome;
use crate::refusal::Refusal;
use crate::store::index::deadline;

use super::cleaning::CleaningStartDetails;
use super::entry::{Entry, TransitionDetail};

impl Entry<'_> {
    pub(super) fn retry_worker(&mut self, id: &WorkerId, token: Token) -> Result<Outcome, Refusal> {
        let id = &self.state.intern_worker_id(id);
        let worker = self.worker_with_current_token(id, token)?;
        let WorkerState::Maintenance(maintenance) = &worker.state else {
            return Err(Refusal::WrongState { worker: id.clone(), state: worker.state.kind() });
        };
        if maintenance.lost_at.is_some() {
            return Err(Refusal::NothingOwed);
        }

        let suspended = self.state.waits_for_suspended_probe(worker);
        let brought_forward =
            self.state.workers_to_retry_in_outage(&id.pool).is_some_and(|workers| workers.contains(id));
        if !suspended && !brought_forward {
            self.check_deadline_passed(maintenance.retry_at.ok_or(Refusal::NothingOwed)?)?;
        }

        let ends_hold = maintenance.reason == MaintenanceReason::Held;
        let retry_increment = u16::from(!ends_hold);
        let is_free = self.is_retry_exempt_from_limit(worker);
        let ends_quarantine = worker.failures().quarantined && self.has_feature_level(limits::AVAILABILITY_LEVEL);
        let only_checks = match maintenance.reason.class() {
            // A custom agent cleans in every run that does more than stop the job.
            _ if self.state.agents.get(&worker.agent).is_some_and(Agent::is_custom) => false,
            ReasonClass::Host | ReasonClass::Probe => {
                worker.only_checks()
                    || (worker.belongs_to_operator() && self.has_feature_level(limits::OWN_ORDERS_LEVEL))
            }
            ReasonClass::Cleaning => worker.only_checks(),
            ReasonClass::Job | ReasonClass::Operator => false,
        };

        self.record_operators_ownership(id);
        self.state.change_worker(id, |worker| {
            if suspended {
                worker.reset_retries();
            } else if is_free {
                // The failure may have been counted as a flap before it was known to be part of a pool outage.
                let failed_at = worker.entered.at;
                worker.edit_rare_fields(|rare| rare.failures.outages.remove_strikes_at(failed_at));
            } else {
                worker.retries = worker.retries.saturating_add(retry_increment);
            }
            if ends_hold {
                worker.end_obligations(&ObligationKind::Hold);
            }
            if ends_quarantine {
                worker.clear_failed_jobs();
            }
        });

        self.begin_cleaning(id, Step::Retry, Cause::Retry, CleaningStartDetails { only_checks, ..Default::default() });
        Ok(self.state_change_outcome(id))
    }

    pub(super) fn give_up_worker(&mut self, id: &WorkerId, token: Token) -> Result<Outcome, Refusal> {
        let id = &self.state.intern_worker_id(id);
        let worker = self.worker_with_current_token(id, token)?;
        let at = match &worker.state {
            WorkerState::Lost { give_up_at } => *give_up_at,
            WorkerState::Maintenance(maintenance) => maintenance.lost_at.ok_or(Refusal::NothingOwed)?,
            WorkerState::Cleaning(..)
            | WorkerState::Ready { .. }
            | WorkerState::Available { .. }
            | WorkerState::Busy(..)
            | WorkerState::Retired { .. } => {
                return Err(Refusal::WrongState { worker: id.clone(), state: worker.state.kind() });
            }
        };
        self.check_deadline_passed(at)?;
        let to = self.retired_state(id, RetiredReason::Lost);
        let retired = Some(RetiredReason::Lost);
        self.transition_worker(id, Step::GiveUp, to, TransitionDetail { retired, ..TransitionDetail::default() });
        self.state.change_worker(id, |worker| worker.pending_move = None);
        Ok(self.state_change_outcome(id))
    }

    pub(super) fn remove_worker(&mut self, id: &WorkerId, token: Token) -> Result<Outcome, Refusal> {
        let worker = self.worker_with_current_token(id, token)?;
        if worker.state.kind() != StateKind::Retired {
            return Err(Refusal::WrongState { worker: id.clone(), state: worker.state.kind() });
        }
        self.check_deadline_passed(deadline(worker).ok_or(Refusal::NothingOwed)?)?;

        // Without its row, the worker could be registered again and cleaned while its former holder is using it.
        if let Some(later) = self.enforced_handover_deadline(id).or_else(|| self.postponed_removal(id)) {
            self.state.change_worker(id, |worker| {
                if let WorkerState::Retired { remove_at, .. } = &mut worker.state {
                    *remove_at = later;
                }
            });
            return Ok(self.state_change_outcome(id));
        }

        self.remove_retired_worker(id);
        Ok(Outcome::WorkerRemoved { worker: id.clone() })
    }

    pub(super) fn acknowledge_retired(&mut self, id: &WorkerId, session: SessionId) -> Result<Outcome, Refusal> {
        let id = &self.state.intern_worker_id(id);
        let worker = self.worker(id)?;
        let agent = self.state.agent_of_session(session);
        if agent != Some(&worker.agent) {
            return Err(Refusal::SessionEnded { session, current: self.successor_session(worker, session) });
        }
        let WorkerState::Retired { acknowledged, .. } = worker.state else {
            return Err(Refusal::WrongState { worker: id.clone(), state: worker.state.kind() });
        };
        if !acknowledged {
            let agent = worker.agent.clone();
            let retention_end = self.now() + self.spec(id).retention.retired;
            self.state.change_worker(id, |worker| {
                if let WorkerState::Retired { acknowledged, remove_at, .. } = &mut worker.state {
                    *acknowledged = true;
                    *remove_at = retention_end.min(*remove_at);
                }
            });
            self.emit_worker_note(id, Note::RetiredAcknowledged);
            self.wake_host_keeping_results(&agent);
        }
        Ok(Outcome::RetiredAcknowledged { worker: id.clone() })
    }
}
