//! The rules for undoing orders at feature level 8, which remain only to replay older logs and to finish an upgrade.
//!
//! At this level, an undo chooses orders by their source instead of their actor.

use super::{Obligation, ObligationKind, Source, UncordonEnds, Undo, UndoCommand};
use crate::model::worker::{StateKind, Worker, WorkerState};

impl Undo<'_> {
    /// Returns a predicate that is `true` for the records to remove from a worker in this state.
    ///
    /// | The request | Of the records that its command ends, it removes |
    /// |---|---|
    /// | Names the worker, or has no source | All |
    /// | Has a selection that gave one of them | Those of the selection, and those without a source |
    /// | Has another selection | All, except other actors' orders for the named worker |
    ///
    /// If a selection has a cordon or drain to take back, its uncordon also spares the Maintenance of other actors,
    /// which it could end only because the agent has been away.
    pub(super) fn select_by_source(self, records: &[Obligation], state: &WorkerState) -> impl Fn(&Obligation) -> bool {
        let is_limited = self.is_limited_to_selection(records, state);
        let is_own_cordon = |record: &Obligation| {
            record.source == *self.source && matches!(record.kind, ObligationKind::Cordon | ObligationKind::Drain)
        };
        let ends_own_cordon = self.command == UndoCommand::Uncordon && records.iter().any(is_own_cordon);

        move |record| {
            let is_own = *record.audit.actor == *self.actor;
            let is_in_scope = match self.source {
                Source::Selection(_) if ends_own_cordon && record.uncordon_ends == UncordonEnds::Always && !is_own => {
                    false
                }
                Source::Selection(_) if is_limited => record.source == *self.source || record.source == Source::Unknown,
                Source::Selection(_) => record.source != Source::Worker || is_own,
                Source::Unknown | Source::Worker | Source::Job | Source::System | Source::Host(_) => true,
            };
            is_in_scope && self.command.ends(record, state)
        }
    }

    /// Returns `true` if the request only takes back what its own selection has ordered.
    pub(super) fn is_limited_to_selection(self, records: &[Obligation], state: &WorkerState) -> bool {
        let is_own = |record: &Obligation| record.source == *self.source && self.command.ends(record, state);
        matches!(self.source, Source::Selection(_)) && records.iter().any(is_own)
    }
}

impl Worker {
    /// Removes the records that an operator's uncordon or resume selects, and returns them.
    pub(super) fn undo_by_source(&mut self, undo: Undo<'_>) -> Vec<Obligation> {
        let state = self.state.clone();
        let before = self.list_obligations();
        let is_limited = undo.is_limited_to_selection(&before, &state);
        let is_removed = undo.select_by_source(&before, &state);

        self.edit_records(|records| records.retain(|record| !is_removed(record)));
        if undo.command == UndoCommand::Resume && state.kind() == StateKind::Maintenance && !is_limited {
            self.reset_failures();
        }
        before.iter().filter(|record| is_removed(record)).cloned().collect()
    }

    /// Returns whether an uncordon ends an order that is given now, if that differs from the usual rule. It does while
    /// the agent is away, because release 0.5.0 turned such an order for a selection into a cordon.
    pub(super) fn uncordon_rule_while_away(&self, source: &Source, feature_level: u32) -> Option<UncordonEnds> {
        let applies = self.state.kind() == StateKind::Retired && feature_level < crate::limits::OWN_ORDERS_LEVEL;
        applies.then_some(if *source == Source::Worker { UncordonEnds::Never } else { UncordonEnds::Always })
    }

    /// Lets an uncordon end the worker's Maintenance, because its agent is giving it up.
    pub(crate) fn let_uncordon_end_maintenance(&mut self) {
        self.edit_records(|records| {
            for record in records.iter_mut().filter(|it| it.kind == ObligationKind::Maintenance) {
                record.uncordon_ends = UncordonEnds::Always;
            }
        });
    }
}
