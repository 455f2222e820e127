//! The record of what one resource owes and what was said about it, by the rules of the manual.

use std::collections::BTreeMap;

use remuda_registry::command::Operation;
use remuda_registry::event::WorkerMoved;
use remuda_registry::lease::Declaration;
use remuda_registry::pool::PoolSpec;
use remuda_registry::worker::{MaintenanceReason, StateKind, Step, TargetState};
use remuda_registry::{LogTime, Token};

use super::Checked;

#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// The lease whose files are on the resource.
    pub(super) job: Option<Token>,
    pub(super) is_declared: bool,
    pub(super) is_retired: bool,
    /// The most severe declaration of each lease. Repeating it is a retry, and not a new entry.
    declarations: BTreeMap<Token, Declaration>,
    is_cordoned: bool,
    /// The targets of the orders for Maintenance and retirement.
    orders: Vec<TargetState>,
    /// The target of a drain that can still be cancelled.
    drain: Option<TargetState>,
    held_since: Option<LogTime>,
    /// Whether the worker last entered Maintenance because of a hold.
    shows_hold: bool,
}

impl Ledger {
    /// Returns an error if the resource must not be offered.
    pub(super) fn check_offer(&self) -> Checked {
        let entries = [
            (self.is_declared, "a declaration"),
            (!self.orders.is_empty() || self.drain.is_some() || self.is_held() || self.is_retired, "an order"),
            (self.is_cordoned, "a cordon"),
            (self.job.is_some(), "an uncleaned job"),
        ];
        let open = entries.iter().find(|(is_open, _)| *is_open);
        open.map_or(Ok(()), |(_, entry)| Err(format!("is offered despite {entry}: {self:?}")))
    }

    pub(super) fn is_held(&self) -> bool {
        self.held_since.is_some()
    }

    /// Returns `true` if the ledger has an entry that does not end by itself.
    pub(super) fn needs_operator(&self) -> bool {
        self.is_declared || self.is_retired || self.is_cordoned || !self.orders.is_empty() || self.drain.is_some()
    }

    pub(super) fn declare(&mut self, epoch: Token, declared: Declaration) {
        if self.declarations.get(&epoch) < Some(&declared) {
            self.declarations.insert(epoch, declared);
            self.is_declared = true;
        }
    }

    /// Records an operation that was accepted while the worker was in the state `before`.
    pub(super) fn record(&mut self, operation: &Operation, before: StateKind, now: LogTime) {
        match operation {
            Operation::Cordon => self.is_cordoned = true,
            Operation::Uncordon => {
                self.is_cordoned = false;
                self.drain = None;
            }
            Operation::Drain { then, .. } => {
                self.is_cordoned = true;
                self.drain = (*then != TargetState::Ready).then_some(*then);
            }
            Operation::Maintain { .. } => self.orders.push(TargetState::Maintenance),
            Operation::Retire { .. } => self.orders.push(TargetState::Retired),
            Operation::Hold { .. } => self.held_since = Some(now),
            Operation::Resume => {
                // A resume still takes back the Maintenance of a retired worker, but not the retirement.
                let is_retired = self.is_retired;
                self.revoke_orders(|then| !is_retired || then != TargetState::Retired);
                self.is_declared &= before != StateKind::Maintenance;
            }
            Operation::OfLease { operation, .. } | Operation::WithSource { operation, .. } => {
                self.record(operation, before, now)
            }
            Operation::Depart { .. } | Operation::Release | Operation::ConfirmStopped { .. } => {}
        }
    }

    /// Removes the orders with a target that `is_revoked` selects. Returns `true` if there were any.
    pub(super) fn revoke_orders(&mut self, is_revoked: impl Fn(TargetState) -> bool) -> bool {
        let orders = self.orders.extract_if(.., |then| is_revoked(*then)).count();
        let drain = self.drain.take_if(|then| is_revoked(*then));
        let hold = self.held_since.take_if(|_| is_revoked(TargetState::Held));
        orders > 0 || drain.is_some() || hold.is_some()
    }

    /// Checks and records a change of the worker's state.
    pub(super) fn observe(&mut self, moved: &WorkerMoved, now: LogTime, spec: &PoolSpec) -> Checked {
        match moved.to {
            Some(StateKind::Available) => self.check_offer()?,
            Some(StateKind::Busy) => {
                self.check_offer()?;
                self.job = moved.epoch;
            }
            Some(StateKind::Maintenance) => {
                let is_ordered = moved.because.is_some();
                let completed = self.drain.take_if(|then| is_ordered && *then == TargetState::Maintenance);
                self.orders.extend(completed);
                self.shows_hold = moved.reason == Some(MaintenanceReason::Held);
            }
            Some(StateKind::Cleaning) if moved.step == Some(Step::Retry) && self.shows_hold => {
                self.held_since.take_if(|since| now.since(*since) >= spec.retention.hold_max_age);
            }
            // The agent never learned of the retirement. Its cause is still in the ledger, and can now be revoked.
            Some(StateKind::Cleaning) if moved.from.is_none() => self.is_retired = false,
            Some(StateKind::Retired) if moved.retired.is_some_and(|reason| !reason.allows_return()) => {
                if !self.needs_operator() {
                    return Err("is retired without a reason".to_owned());
                }
                self.is_retired = true;
                // A finished drain can no longer be cancelled, even if the agent has not learned of the retirement.
                self.orders.extend(self.drain.take_if(|then| *then == TargetState::Retired));
            }
            _ => {}
        }
        Ok(())
    }
}
