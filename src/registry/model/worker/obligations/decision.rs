//! The two pure functions that interpret a worker's records: [`decide`] says what they demand, and [`Undo::select`]
//! says which of them a command removes.
//!
//! | Question | The records that answer it, strictest first |
//! |---|---|
//! | May the worker serve? | Any record forbids it. |
//! | Is it cleaned? | Broken, then Hold: the job is only stopped. |
//! | When does its lease end? | The Drain or Preemption with the earliest deadline. |
//! | Which state follows its cleaning? | Retirement, Departure, Maintenance, Hold. |
//! | May its managed host be deleted? | Maintenance or Hold, then Cordon or Drain, keeps the host. |
//!
//! A retirement is special, because it cannot be undone and because it is how operators give up a worker that they have
//! kept. It overrules the records before it for the last two questions. Maintenance or a hold that is ordered later
//! delays it. In both cases every record stays in the list.

use super::record::UncordonEnds;
use super::{Obligation, ObligationKind, Source};
use crate::model::worker::{StateKind, StopOnly, WorkerState};

/// The way in which an operator keeps a managed host from being deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum HostHold {
    /// A cordon, which an operator's drain of the host overrides when it begins.
    Cordon,
    /// Maintenance or a hold, for which every drain of the host waits.
    Maintenance,
}

/// What a worker's records demand together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Decision<'a> {
    pub(crate) may_serve: bool,
    /// The reason why cleaning only stops the job, or `None` if the worker is cleaned fully.
    pub(crate) stop_only: Option<StopOnly>,
    /// The record whose deadline ends the current lease.
    pub(crate) lease_end: Option<&'a Obligation>,
    /// The record that decides where the worker goes instead of Ready.
    pub(crate) next_move: Option<&'a Obligation>,
    pub(crate) host_hold: Option<HostHold>,
}

/// Derives what the records of a worker demand. They must be in the order in which they were added.
pub(crate) fn decide(records: &[Obligation]) -> Decision<'_> {
    use ObligationKind::{Broken, Cordon, Departure, Drain, Hold, Maintenance, Preemption, Retirement};

    let stop_only = match (last_of(records, &Broken), last_of(records, &Hold)) {
        (Some(_), _) => Some(StopOnly::Broken),
        (None, Some(_)) => Some(StopOnly::Held),
        (None, None) => None,
    };

    // In a tie, the job is recorded as drained rather than as preempted.
    let lease_ends = records.iter().filter(|it| matches!(it.kind, Drain | Preemption) && it.deadline.is_some());
    let lease_end = lease_ends.min_by_key(|record| (record.deadline, record.kind == Preemption));

    let retirement = records.iter().rposition(|record| record.kind == Retirement);
    let not_overruled = &records[retirement.map_or(0, |position| position + 1)..];
    let maintenance = last_of(not_overruled, &Maintenance).or(last_of(not_overruled, &Hold));
    let due_retirement = retirement.map(|position| &records[position]).filter(|_| maintenance.is_none());
    let next_move = due_retirement.or(last_of(records, &Departure)).or(maintenance);

    let host_hold = not_overruled.iter().filter_map(|record| match record.kind {
        Maintenance | Hold => Some(HostHold::Maintenance),
        Cordon | Drain => Some(HostHold::Cordon),
        _ => None,
    });
    Decision { may_serve: records.is_empty(), stop_only, lease_end, next_move, host_hold: host_hold.max() }
}

fn last_of<'a>(records: &'a [Obligation], kind: &ObligationKind) -> Option<&'a Obligation> {
    records.iter().rfind(|record| record.kind == *kind)
}

/// The commands that remove records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UndoCommand {
    Uncordon,
    Resume,
}

/// An operator's request to remove records.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Undo<'a> {
    pub(crate) command: UndoCommand,
    pub(crate) source: &'a Source,
    pub(crate) actor: &'a str,
}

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
    pub(crate) fn select(self, records: &[Obligation], state: &WorkerState) -> impl Fn(&Obligation) -> bool {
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
                Source::Unknown | Source::Worker | Source::Job | Source::System => true,
            };
            is_in_scope && self.command.ends(record, state)
        }
    }

    /// Returns `true` if the request only takes back what its own selection has ordered.
    pub(crate) fn is_limited_to_selection(self, records: &[Obligation], state: &WorkerState) -> bool {
        let is_own = |record: &Obligation| record.source == *self.source && self.command.ends(record, state);
        matches!(self.source, Source::Selection(_)) && records.iter().any(is_own)
    }
}

impl UndoCommand {
    /// Returns `true` if this command removes the record from a worker in this state, when it names that worker.
    pub(crate) fn ends(self, record: &Obligation, state: &WorkerState) -> bool {
        use ObligationKind as Kind;
        if self == Self::Uncordon {
            return record.ends_with_uncordon();
        }

        match record.kind {
            Kind::Maintenance | Kind::Hold => true,
            Kind::Retirement => !matches!(state, WorkerState::Retired { reason, .. } if !reason.allows_return()),
            // An operator can have inspected the worker only in Maintenance.
            Kind::Broken | Kind::DoNotReuse | Kind::FailedCheck(_) | Kind::Quarantine => {
                state.kind() == StateKind::Maintenance
            }
            // Only the agent can take back its departure, because it would still stop and kill the next job.
            Kind::Departure => false,
            Kind::Cordon | Kind::Drain | Kind::Preemption | Kind::UncleanedJob => false,
        }
    }
}
