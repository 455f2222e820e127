//! The reasons that keep a worker from being offered, and that last through every change of its state.
//!
//! Each reason is a record (`record.rs`). Commands add and remove records, and `decision.rs` derives everything else
//! from them. This file applies both to a worker's row, and `ownership.rs` says when the worker is left alone.
//! `level7.rs` and `level8.rs` have the rules of the earlier feature levels.
//!
//! # Invariants
//!
//! * The kind, source, actor and text of a record never change. An order replaces only an earlier one that it repeats.
//! * The released fields `cordon`, `drain`, `pending_move`, `broken` and `do_not_reuse` are derived from the records
//!   whenever those or the worker's state change. Below level 8 there are no records, and the fields are the truth.
//! * The owed cleaning and the quarantine are listed as records, but keep their own fields. A worker has at most one of
//!   each, and the first is set and cleared for every job.

mod decision;
mod level7;
mod level8;
mod ownership;
mod record;

use serde::{Deserialize, Serialize};

pub(crate) use decision::{Decision, HostHold, Undo, UndoCommand, decide};
pub(crate) use record::UncordonEnds;
pub use record::{HostSelection, Obligation, ObligationKind, Source};

use super::{
    AuditInfo, Drain, MaintenanceReason, MoveOrigin, PendingMove, StateKind, StopOnly, TargetState, Worker, WorkerState,
};
use crate::id::{JobId, Token};
use crate::limits;
use crate::model::lease::Declaration;
use crate::time::{LogTime, Millis};

/// The obligations of a worker, in the form in which they pass to its successor.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Obligations {
    pub(crate) uncleaned_job: Option<(Token, JobId)>,
    /// The declaration, cordon and orders below feature level 8.
    pub(crate) declared: Option<Declaration>,
    pub(crate) cordon: Option<Box<AuditInfo>>,
    pub(crate) orders: Vec<PendingMove>,
    /// The declarations and orders from level 8. An inheritance stores them at the end of its row.
    #[serde(skip)]
    pub(crate) records: Vec<Obligation>,
}

impl Obligations {
    /// Removes the orders to retire, which apply to one worker and never pass to another.
    pub(crate) fn without_retirement(mut self) -> Self {
        self.orders.retain(|order| order.then != TargetState::Retired);
        self.records.retain(|record| record.kind != ObligationKind::Retirement);
        self
    }

    /// Removes everything except the orders to retire.
    pub(crate) fn only_retirement(mut self) -> Self {
        self.orders.retain(|order| order.then == TargetState::Retired);
        self.records.retain(|record| record.kind == ObligationKind::Retirement);
        Self { orders: self.orders, records: self.records, ..Self::default() }
    }

    /// Removes everything that an operator has ordered.
    pub(crate) fn without_orders(mut self) -> Self {
        self.records.retain(|record| !record.kind.is_order());
        Self { cordon: None, orders: Vec::new(), ..self }
    }

    /// Adds the declarations of `other`.
    pub(crate) fn add_declarations(&mut self, other: Self) {
        self.declared = self.declared.max(other.declared);
        for record in other.records.into_iter().filter(|record| record.kind.is_declaration()) {
            add_record(&mut self.records, record);
        }
    }

    /// Returns `true` if there is a declaration, or an order for more than a cordon.
    pub(crate) fn demands_more_than_cordon(&self) -> bool {
        let is_more = |record: &Obligation| !matches!(record.kind, ObligationKind::Cordon | ObligationKind::Drain);
        let has_larger_order = !self.orders.is_empty() || self.records.iter().any(is_more);
        self.declared.is_some() || has_larger_order
    }
}

/// Appends a record, and removes the one that it repeats.
///
/// In a full list, the record replaces the oldest one that differs only in its actor, which does not change what the
/// list demands. From feature level 9, an operator's order is refused before the list is full.
fn add_record(records: &mut Vec<Obligation>, record: Obligation) {
    records.retain(|earlier| !earlier.is_repeated_by(&record));
    if records.len() >= limits::OBLIGATIONS_PER_WORKER_MAX
        && let Some(position) = records.iter().position(|earlier| earlier.is_like(&record))
    {
        records.remove(position);
    }
    records.push(record);
}

impl Worker {
    /// Returns `true` if the worker may become Available: it has no order or declaration, no job that still awaits a
    /// cleaning, and is not quarantined. Every admission asks this function.
    pub(crate) fn may_be_offered(&self) -> bool {
        // A worker without records is described by its older fields, which are empty from feature level 8.
        let may_serve = self.decision().map_or_else(|| level7::may_serve(self), |decision| decision.may_serve);
        may_serve && self.extensions().uncleaned_job.is_none() && !self.failures().quarantined
    }

    /// Returns the reason why this worker's cleaning runs only stop the job, or `None` if they clean fully. A broken or
    /// held worker is preserved for inspection.
    pub fn stop_only(&self) -> Option<StopOnly> {
        let Some(decision) = self.decision() else { return level7::stop_only(self) };
        decision.stop_only.or(self.is_left_alone().then_some(StopOnly::LeftAlone))
    }

    /// Returns how the worker would keep a managed host from being deleted, or `None` if it would not.
    pub(crate) fn host_hold(&self) -> Option<HostHold> {
        self.decision().map_or_else(|| level7::host_hold(self), |decision| decision.host_hold)
    }

    /// Returns the state that the worker must enter instead of Ready, whatever its current state is.
    pub(crate) fn next_move(&self) -> Option<PendingMove> {
        let record = self.decision()?.next_move?;
        let then = match record.kind {
            ObligationKind::Maintenance => TargetState::Maintenance,
            ObligationKind::Hold => TargetState::Held,
            _ => TargetState::Retired,
        };
        let by = match (&record.kind, record.uncordon_ends) {
            (ObligationKind::Departure, _) => MoveOrigin::Agent,
            (_, UncordonEnds::UntilCarriedOut) => MoveOrigin::Drain,
            _ => MoveOrigin::Operator,
        };
        Some(PendingMove { then, by, audit: record.audit.clone() })
    }

    /// Returns what the worker's records demand, or `None` if it has none.
    fn decision(&self) -> Option<Decision<'_>> {
        Some(self.records()).filter(|records| !records.is_empty()).map(decide)
    }

    pub(crate) fn records(&self) -> &[Obligation] {
        &self.extensions().obligations
    }

    /// Lists every reason why the worker must not be offered, with the deadlines that currently apply.
    pub fn list_obligations(&self) -> Vec<Obligation> {
        let mut list =
            if self.records().is_empty() { level7::records_of_worker(self) } else { self.records().to_vec() };

        let blank = AuditInfo::blank(self.entered.at);
        if self.failures().quarantined {
            list.push(Obligation::new(ObligationKind::Quarantine, Source::System, blank.clone()));
        }
        if let Some((_, job)) = self.uncleaned_job() {
            let audit = AuditInfo { actor: job.0.clone(), ..blank };
            list.push(Obligation::new(ObligationKind::UncleanedJob, Source::Job, audit));
        }

        for record in &mut list {
            record.deadline = self.current_deadline(record);
        }
        list
    }

    /// Returns the deadline of a record. A record that ends with a retry has the time of that retry.
    fn current_deadline(&self, record: &Obligation) -> Option<LogTime> {
        match &self.state {
            WorkerState::Busy(_) => record.deadline,
            WorkerState::Maintenance(maintenance) => {
                let ends_with_retry = match &record.kind {
                    ObligationKind::Hold => maintenance.reason == MaintenanceReason::Held,
                    ObligationKind::Quarantine => maintenance.reason == MaintenanceReason::JobsFailed,
                    ObligationKind::FailedCheck(reason) => maintenance.reason == *reason,
                    _ => false,
                };
                maintenance.retry_at.filter(|_| ends_with_retry)
            }
            _ => None,
        }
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

    /// Returns `true` if the worker can store another order from this source and actor. One that is new is refused, so
    /// that it displaces nobody else's. Below feature level 9, only the number of selections is limited.
    pub(crate) fn has_room_for_order(&self, source: &Source, actor: &str, feature_level: u32) -> bool {
        let mut of_source = self.records().iter().filter(|it| it.source == *source);
        if feature_level < limits::OWN_ORDERS_LEVEL {
            let is_new_selection = source.selection().is_some() && of_source.next().is_none();
            return !is_new_selection || self.records().len() < limits::OBLIGATIONS_PER_WORKER_MAX;
        }

        // A drain adds two records.
        *source == Source::System
            || self.records().len() + 2 <= limits::OBLIGATIONS_PER_WORKER_MAX
            || of_source.any(|it| *it.audit.actor == *actor)
    }

    /// Adds a record. Requires [`ORDER_SOURCES_LEVEL`](limits::ORDER_SOURCES_LEVEL).
    pub(crate) fn add_obligation(&mut self, record: Obligation) {
        self.edit_records(|records| add_record(records, record));
    }

    /// Adds the record of a drain, and of the order that follows it. An earlier drain that it
    /// [corrects](Obligation::is_corrected_by) loses its deadline and its order, but still keeps the worker out.
    pub(crate) fn add_drain(&mut self, drain: Obligation, then: TargetState, feature_level: u32) {
        let while_away = self.uncordon_rule_while_away(&drain.source, feature_level);
        let order = ObligationKind::order_for(then).map(|kind| Obligation {
            uncordon_ends: while_away.unwrap_or(UncordonEnds::UntilCarriedOut),
            ..Obligation::new(kind, drain.source.clone(), drain.audit.clone())
        });

        self.edit_records(|records| {
            let is_corrected = |it: &Obligation| it.is_corrected_by(&drain, feature_level);
            records.retain(|it| !(it.uncordon_ends == UncordonEnds::UntilCarriedOut && is_corrected(it)));
            for earlier in records.iter_mut().filter(|it| it.kind == drain.kind && is_corrected(it)) {
                earlier.deadline = None;
            }

            add_record(records, drain);
            if let Some(order) = order {
                add_record(records, order);
            }
        });
    }

    /// Adds an operator's order to move the worker to Maintenance, hold it or retire it.
    pub(crate) fn add_move(&mut self, kind: ObligationKind, source: Source, audit: AuditInfo, feature_level: u32) {
        let mut order = Obligation::new(kind, source, audit);
        if order.kind.is_maintenance_order() {
            order.uncordon_ends =
                self.uncordon_rule_while_away(&order.source, feature_level).unwrap_or(UncordonEnds::Never);
        }
        self.add_obligation(order);
    }

    /// Removes the records that an operator's uncordon or resume selects, and returns them.
    pub(crate) fn undo(&mut self, undo: Undo<'_>, feature_level: u32) -> Vec<Obligation> {
        if feature_level < limits::OWN_ORDERS_LEVEL {
            return self.undo_by_source(undo);
        }

        let state = self.state.clone();
        let mut removed = self.list_obligations();
        removed.retain(|record| undo.removes(record, &state));
        if undo.only_retries(&removed) {
            self.clear_failed_jobs();
        } else if undo.command == UndoCommand::Resume && state.kind() == StateKind::Maintenance && !removed.is_empty() {
            self.reset_failures();
        }
        self.edit_records(|records| records.retain(|record| !undo.removes(record, &state)));
        removed
    }

    /// Returns the orders that operators have given and that still matter. A permanently retired worker has none.
    pub(crate) fn operators_orders(&self) -> impl Iterator<Item = &Obligation> {
        self.records().iter().filter(|record| record.is_operators_order() && !self.is_retired_for_good())
    }

    /// Returns `true` if the worker is retired, and its agent cannot register it again.
    pub(crate) fn is_retired_for_good(&self) -> bool {
        matches!(self.state, WorkerState::Retired { reason, .. } if !reason.allows_return())
    }

    /// Removes the worker's holds, retirements or departure, regardless of their actors.
    pub(crate) fn end_obligations(&mut self, kind: &ObligationKind) {
        if self.records().is_empty() {
            self.revoke_orders_like(kind);
        } else {
            self.edit_records(|records| records.retain(|record| record.kind != *kind));
        }
    }

    /// Updates the records after the worker has entered a new state. Requires
    /// [`ORDER_SOURCES_LEVEL`](limits::ORDER_SOURCES_LEVEL). `left` is the previous state.
    pub(crate) fn update_obligations_for_state(&mut self, left: &WorkerState, feature_level: u32) {
        use ObligationKind::{Departure, FailedCheck, Preemption, Retirement};

        let failed_check = Obligation::failed_check(self);
        if self.records().is_empty() && failed_check.is_none() {
            return;
        }

        let state = self.state.kind();
        let is_in_ordered_maintenance = matches!(&self.state, WorkerState::Maintenance(it) if it.audit.is_some());
        let is_retired_for_good = self.is_retired_for_good();
        let keeps_waiting = feature_level >= limits::OWN_ORDERS_LEVEL && self.keeps_waiting_for_operator(left);
        self.edit_records(|records| {
            records.retain(|record| match record.kind {
                Preemption => state == StateKind::Busy,
                Departure => state != StateKind::Retired,
                FailedCheck(_) => keeps_waiting || (state == StateKind::Maintenance && failed_check.is_none()),
                _ => true,
            });
            records.extend(failed_check);

            for order in records.iter_mut().filter(|it| it.uncordon_ends == UncordonEnds::UntilCarriedOut) {
                let is_carried_out =
                    if order.kind == Retirement { is_retired_for_good } else { is_in_ordered_maintenance };
                if is_carried_out {
                    order.uncordon_ends = UncordonEnds::Never;
                }
            }
        });
    }

    /// Postpones the deadlines of the worker's records, because a restore has advanced the clock by `shift`.
    pub(crate) fn postpone_obligations(&mut self, shift: Millis) {
        if !self.records().is_empty() {
            self.edit_records(|records| {
                records.iter_mut().for_each(|it| it.deadline = it.deadline.map(|at| at + shift))
            });
        } else if let Some(drain) = &mut self.drain {
            drain.deadline = drain.deadline + shift;
        }
    }

    /// Moves the times at which the worker's obligations were given forward by `shift`.
    pub(crate) fn shift_obligation_times(&mut self, shift: Millis) {
        if !self.records().is_empty() {
            self.edit_records(|records| records.iter_mut().for_each(|it| it.audit.at = it.audit.at + shift));
        }
    }

    /// Replaces the fields of earlier feature levels by records.
    pub(crate) fn upgrade_to_records(&mut self) {
        let upgraded = level7::records_of_worker(self);
        self.edit_extensions(|fields| fields.orders.clear());
        self.edit_records(|records| *records = upgraded);
    }

    /// Returns `true` if [`Self::upgrade_to_records`] would give the worker a record.
    pub(crate) fn needs_upgrade_to_records(&self) -> bool {
        !level7::records_of_worker(self).is_empty()
    }

    /// Applies `change` to the records, and derives the released fields from the result.
    fn edit_records(&mut self, change: impl FnOnce(&mut Vec<Obligation>)) {
        self.edit_extensions(|fields| change(&mut fields.obligations));
        self.derive_released_fields();
    }

    /// Sets the fields through which the indexes, the cleaning and the API read what the records demand.
    pub(crate) fn derive_released_fields(&mut self) {
        let state = self.state.kind();
        let records = self.records();
        let has = |kind| records.iter().any(|record| record.kind == kind);
        let is_broken = has(ObligationKind::Broken);
        let is_not_reusable = has(ObligationKind::DoNotReuse);

        let cordon = records.iter().rfind(|record| record.ends_with_uncordon()).map(|record| record.audit.clone());
        let lease_end = decide(records).lease_end.filter(|_| state == StateKind::Busy);
        let drain =
            lease_end.and_then(|record| Some(Drain { deadline: record.deadline?, audit: record.audit.clone() }));
        let must_wait = matches!(state, StateKind::Busy | StateKind::Cleaning | StateKind::Lost);
        let pending_move = self.next_move().filter(|_| must_wait);

        self.broken = is_broken;
        self.do_not_reuse = is_not_reusable;
        self.cordon = cordon.map(Box::new);
        self.drain = drain.map(Box::new);
        self.pending_move = pending_move.map(Box::new);
    }

    /// Returns the obligations that pass to the worker's successor.
    pub(crate) fn obligations(&self) -> Obligations {
        let uncleaned_job = self.extensions().uncleaned_job.clone();
        if self.records().is_empty() {
            let cordon = self.cordon.clone();
            let orders = self.extensions().orders.clone();
            return Obligations { uncleaned_job, declared: self.declared(), cordon, orders, records: Vec::new() };
        }

        // The deadline of a drain applies only to a lease of this worker.
        let records = self.records().iter().filter(|record| record.kind.is_order() || record.kind.is_declaration());
        let records = records.map(|record| Obligation { deadline: None, ..record.clone() }).collect();
        Obligations { uncleaned_job, records, ..Obligations::default() }
    }

    /// Adds a predecessor's obligations to the worker's own, by the rules of the cluster's feature level.
    pub(crate) fn add_obligations(&mut self, mut obligations: Obligations, feature_level: u32, now: LogTime) {
        let uncleaned_job = obligations.uncleaned_job.take();
        self.edit_extensions(|fields| fields.uncleaned_job = fields.uncleaned_job.take().max(uncleaned_job));
        if feature_level < limits::ORDER_SOURCES_LEVEL {
            return self.inherit_orders(obligations);
        }

        let inherited = level7::inherited_records(&obligations, now).into_iter().chain(obligations.records);
        self.edit_records(|records| {
            for record in inherited {
                if !records.iter().any(|own| own.is_repeated_by(&record)) {
                    add_record(records, record);
                }
            }
        });
    }

    /// Removes the obligations of a Retired worker, after they have passed to a successor.
    pub(crate) fn clear_obligations(&mut self) {
        self.edit_extensions(|fields| {
            fields.uncleaned_job = None;
            fields.orders.clear();
        });
        self.edit_records(Vec::clear);
    }
}
