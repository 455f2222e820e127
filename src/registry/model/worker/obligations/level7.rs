//! The rules for obligations up to feature level 7, which remain only to replay older logs and to finish an upgrade.
//!
//! At these levels a worker has one cordon, one drain, one pending move and one order of each kind, and a later one
//! replaces an earlier one. At level 8 the list of orders is empty, so the functions that act on it do nothing.

use super::{HostHold, Obligation, ObligationKind, Obligations, Source, UncordonEnds};
use crate::model::lease::Declaration;
use crate::model::worker::{
    AuditInfo, MoveOrigin, PendingMove, RetiredReason, StateKind, StopOnly, TargetState, Worker, WorkerState,
};
use crate::time::LogTime;

/// The kind of an order, which determines how it ends. An order is an operator action that sends a worker to a target
/// state.
///
/// A worker has at most one order of each kind. Ending one does not revoke the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OrderKind {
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
    fn kind(&self) -> OrderKind {
        match (self.by, self.then) {
            (MoveOrigin::Drain, _) => OrderKind::Drain,
            (_, TargetState::Held) => OrderKind::Hold,
            (_, TargetState::Retired) => OrderKind::Retirement,
            _ => OrderKind::Maintenance,
        }
    }
}

/// Returns `true` if an operator has put the worker into Maintenance, or has asked for that.
fn is_kept_by_operator(worker: &Worker) -> bool {
    let mut orders = worker.pending_move.as_deref().into_iter().chain(worker.extensions().orders.last());
    orders.any(|order| matches!(order.then, TargetState::Maintenance | TargetState::Held))
        || matches!(&worker.state, WorkerState::Maintenance(maintenance) if maintenance.audit.is_some())
}

/// Returns `true` if the worker is cordoned, and nobody has ordered it to retire since.
fn is_kept_by_cordon(worker: &Worker) -> bool {
    let Some(cordon) = &worker.cordon else { return false };
    match worker.extensions().orders.iter().rfind(|order| order.then == TargetState::Retired) {
        Some(retirement) => retirement.audit.at < cordon.at,
        // Earlier feature levels did not store the order.
        None => !matches!(worker.state, WorkerState::Retired { reason: RetiredReason::Operator, .. }),
    }
}

/// Returns how the worker keeps its managed host from being deleted.
pub(super) fn host_hold(worker: &Worker) -> Option<HostHold> {
    if is_kept_by_operator(worker) {
        Some(HostHold::Maintenance)
    } else {
        is_kept_by_cordon(worker).then_some(HostHold::Cordon)
    }
}

/// Returns `true` if no declaration, cordon or order keeps the worker from being offered.
pub(super) fn may_serve(worker: &Worker) -> bool {
    worker.declared().is_none()
        && worker.cordon.is_none()
        && worker.extensions().orders.is_empty()
        && worker.pending_move.is_none()
}

/// Returns the reason why the worker's cleaning runs only stop the job.
pub(super) fn stop_only(worker: &Worker) -> Option<StopOnly> {
    let mut orders = worker.pending_move.as_deref().into_iter().chain(&worker.extensions().orders);
    let held = orders.any(|order| order.then == TargetState::Held);
    if worker.broken { Some(StopOnly::Broken) } else { held.then_some(StopOnly::Held) }
}

/// Converts a worker's fields to the records that have the same effect, and that the same commands remove.
pub(super) fn records_of_worker(worker: &Worker) -> Vec<Obligation> {
    let mut records = Vec::new();

    let declarations = [(worker.broken, Declaration::Broken), (worker.do_not_reuse, Declaration::DoNotReuse)];
    for (_, declared) in declarations.into_iter().filter(|(is_set, _)| *is_set) {
        records.push(Obligation::declaration(declared, None, worker.entered.at));
    }
    records.extend(Obligation::failed_check(worker));

    // A retirement overrules the records before it, so the position of the cordon says whether it keeps a host.
    let cordon = worker.cordon.as_deref().map(cordon_record);
    let orders = worker.extensions().orders.iter().filter_map(order_record);
    let drain = worker.drain.as_deref().map(|drain| {
        let (kind, source) = if worker.is_making_way() {
            (ObligationKind::Preemption, Source::System)
        } else {
            (ObligationKind::Drain, Source::Unknown)
        };
        Obligation { deadline: Some(drain.deadline), ..Obligation::new(kind, source, drain.audit.clone()) }
    });
    let cordon = cordon.filter(|cordon| drain.as_ref().is_none_or(|drain| drain.audit != cordon.audit));

    let cordons = drain.into_iter().chain(cordon);
    if is_kept_by_cordon(worker) {
        records.extend(orders.chain(cordons));
    } else {
        records.extend(cordons.chain(orders));
    }

    // Levels before 7 did not store the order that retired a worker.
    let has_retired = matches!(worker.state, WorkerState::Retired { reason: RetiredReason::Operator, .. });
    let lacks_order = records.iter().all(|it| it.kind != ObligationKind::Retirement);
    if has_retired && lacks_order && worker.cordon.is_some() {
        records.push(Obligation::new(ObligationKind::Retirement, Source::Unknown, AuditInfo::blank(worker.entered.at)));
    }

    let departure = worker.pending_move.as_deref().filter(|next| next.by == MoveOrigin::Agent);
    records.extend(departure.and_then(order_record));
    records
}

/// Converts the obligations that a predecessor passed on before level 8 to records.
pub(super) fn inherited_records(obligations: &Obligations, now: LogTime) -> Vec<Obligation> {
    let declaration = obligations.declared.map(|declared| Obligation::declaration(declared, None, now));
    let cordon = obligations.cordon.as_deref().map(cordon_record);
    declaration.into_iter().chain(cordon).chain(obligations.orders.iter().filter_map(order_record)).collect()
}

fn cordon_record(audit: &AuditInfo) -> Obligation {
    Obligation::new(ObligationKind::Cordon, Source::Unknown, audit.clone())
}

fn order_record(order: &PendingMove) -> Option<Obligation> {
    let audit = order.audit.clone();
    let record = Obligation::new(ObligationKind::order_for(order.then)?, Source::Unknown, audit.clone());
    Some(match order.by {
        MoveOrigin::Operator => record,
        MoveOrigin::Drain => Obligation { uncordon_ends: UncordonEnds::UntilCarriedOut, ..record },
        MoveOrigin::Agent => Obligation::new(ObligationKind::Departure, Source::System, audit),
    })
}

impl Worker {
    /// Adds a predecessor's declaration, cordon and orders to the worker's own.
    pub(super) fn inherit_orders(&mut self, obligations: Obligations) {
        self.cordon = self.cordon.take().or(obligations.cordon);
        if let Some(declared) = obligations.declared {
            self.record_declaration(declared);
        }

        for order in obligations.orders {
            self.pending_move = None;
            self.add_order(order);
        }
        self.schedule_latest_order();
    }

    /// Revokes the orders that correspond to records of this kind.
    pub(super) fn revoke_orders_like(&mut self, kind: &ObligationKind) {
        self.revoke_orders(|order| match kind {
            ObligationKind::Hold => order.kind() == OrderKind::Hold,
            ObligationKind::Retirement => order.then == TargetState::Retired,
            ObligationKind::Departure => order.by == MoveOrigin::Agent,
            _ => false,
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
    fn schedule_latest_order(&mut self) {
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
