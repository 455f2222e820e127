//! The facts that keep a worker from being offered, and that last through every change of its state.
//!
//! | Obligation | Begins with | Ends with |
//! |---|---|---|
//! | A cleaning for the last job | The end of a lease | An accepted full cleaning |
//! | A declaration | A return or a receipt | A resume from Maintenance |
//! | A cordon | A cordon or a drain | An uncordon |
//! | An order | Maintenance, a hold, a retirement or a drain | A resume, or as [`OrderKind`] describes |
//!
//! Owed cleanings and orders are stored from [`OBLIGATIONS_LEVEL`](crate::limits::OBLIGATIONS_LEVEL).

use serde::{Deserialize, Serialize};

use super::{AuditInfo, MoveOrigin, PendingMove, StateKind, TargetState, Worker};
use crate::id::{JobId, Token};
use crate::model::lease::Declaration;
use crate::time::LogTime;

/// The kind of an order, which determines how it ends. An order is an operator action that sends a worker to a target
/// state.
///
/// A worker has at most one order of each kind. Ending one does not revoke the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OrderKind {
    /// Maintenance, which only a resume ends.
    Maintenance,
    /// A retirement. It also ends if an operator later requests Maintenance, or if the worker's name is taken over.
    Retirement,
    /// A hold, which also ends after `retention.hold_max_age`.
    Hold,
    /// A drain's move to its target state. Cancelling the drain cancels the move, unless the worker has already made
    /// it.
    Drain,
}

impl PendingMove {
    pub(crate) fn kind(&self) -> OrderKind {
        match (self.by, self.then) {
            (MoveOrigin::Drain, _) => OrderKind::Drain,
            (_, TargetState::Held) => OrderKind::Hold,
            (_, TargetState::Retired) => OrderKind::Retirement,
            _ => OrderKind::Maintenance,
        }
    }
}

/// All obligations of a worker, in the form in which they pass to its successor.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Obligations {
    pub(crate) uncleaned_job: Option<(Token, JobId)>,
    pub(crate) declared: Option<Declaration>,
    pub(crate) cordon: Option<Box<AuditInfo>>,
    pub(crate) orders: Vec<PendingMove>,
}

impl Obligations {
    /// Removes the orders to retire, which apply to one worker and never pass to another.
    pub(crate) fn without_retirement(mut self) -> Self {
        self.orders.retain(|order| order.then != TargetState::Retired);
        self
    }
}

impl Worker {
    /// Returns `true` if no obligation keeps the worker from becoming Available. Every admission asks this function.
    pub(crate) fn may_be_offered(&self) -> bool {
        self.extensions().uncleaned_job.is_none()
            && self.declared().is_none()
            && self.cordon.is_none()
            && self.extensions().orders.is_empty()
            && self.pending_move.is_none()
            && !self.failures().quarantined
    }

    /// Returns the epoch and ID of the last job, if no full cleaning has been accepted since it ended.
    pub fn uncleaned_job(&self) -> Option<(Token, &JobId)> {
        self.extensions().uncleaned_job.as_ref().map(|(epoch, job)| (*epoch, job))
    }

    /// Returns `true` if the lease with this epoch is known to have made this declaration or a more severe one, even if
    /// an operator has revoked it since.
    pub fn has_recorded_declaration(&self, epoch: Token, declared: Declaration) -> bool {
        self.extensions().last_declaration.is_some_and(|(by, recorded)| by == epoch && recorded >= declared)
    }

    pub(crate) fn obligations(&self) -> Obligations {
        Obligations {
            uncleaned_job: self.extensions().uncleaned_job.clone(),
            declared: self.declared(),
            cordon: self.cordon.clone(),
            orders: self.extensions().orders.clone(),
        }
    }

    /// Adds a predecessor's obligations to the worker's own.
    pub(crate) fn add_obligations(&mut self, obligations: Obligations) {
        let Obligations { uncleaned_job, declared, cordon, orders } = obligations;
        self.edit_extensions(|fields| fields.uncleaned_job = fields.uncleaned_job.take().max(uncleaned_job));
        self.cordon = self.cordon.take().or(cordon);
        if let Some(declared) = declared {
            self.record_declaration(declared);
        }

        for order in orders {
            self.pending_move = None;
            self.add_order(order);
        }
        self.schedule_latest_order();
    }

    /// Removes the obligations of a Retired worker, after they have passed to a successor.
    pub(crate) fn clear_obligations(&mut self) {
        self.broken = false;
        self.do_not_reuse = false;
        self.cordon = None;
        self.edit_extensions(|fields| {
            fields.uncleaned_job = None;
            fields.orders.clear();
        });
    }

    /// Cordons the worker on an operator's request.
    ///
    /// Their times decide whether a cordon or an order to retire is the later one, and a tie favors the order. Log time
    /// advances only in ticks, so this moves an order that has the cordon's time one millisecond back.
    pub(crate) fn set_cordon(&mut self, cordon: AuditInfo) {
        let is_tied = |order: &PendingMove| order.then == TargetState::Retired && order.audit.at == cordon.at;
        if self.extensions().orders.iter().any(is_tied) {
            self.edit_extensions(|fields| {
                for order in fields.orders.iter_mut().filter(|order| is_tied(order)) {
                    order.audit.at = LogTime(cordon.at.0.saturating_sub(1));
                }
            });
        }

        self.cordon = Some(Box::new(cordon));
    }

    /// Records an order, which replaces any earlier one of its kind.
    pub(crate) fn add_order(&mut self, order: PendingMove) {
        self.edit_extensions(|fields| {
            fields.orders.retain(|earlier| earlier.kind() != order.kind());
            if order.kind() == OrderKind::Maintenance {
                fields.orders.retain(|earlier| earlier.kind() != OrderKind::Retirement);
            }
            fields.orders.push(order);
        });
    }

    /// Revokes the orders that `is_revoked` selects. The latest remaining order then applies again.
    pub(crate) fn revoke_orders(&mut self, is_revoked: impl Fn(&PendingMove) -> bool) {
        self.pending_move.take_if(|order| is_revoked(order));
        self.edit_extensions(|fields| fields.orders.retain(|order| !is_revoked(order)));
        self.schedule_latest_order();
    }

    /// Makes the latest order take effect at the end of the current lease or cleaning, unless another move is pending.
    pub(crate) fn schedule_latest_order(&mut self) {
        if matches!(self.state.kind(), StateKind::Busy | StateKind::Cleaning) {
            self.restore_pending_move();
        }
    }

    /// Sets the pending move from the latest order, for a worker that is in Cleaning or on its way there.
    pub(crate) fn restore_pending_move(&mut self) {
        if self.pending_move.is_none() {
            self.pending_move = self.extensions().orders.last().cloned().map(Box::new);
        }
    }

    /// Records that a drain has taken the worker to Maintenance, which an uncordon therefore no longer cancels.
    pub(crate) fn complete_drain_order(&mut self) {
        if let Some(order) = self.edit_extensions(|fields| fields.orders.pop_if(|it| it.kind() == OrderKind::Drain)) {
            self.add_order(PendingMove { by: MoveOrigin::Operator, ..order });
        }
    }
}
