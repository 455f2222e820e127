//! The two pure functions that interpret a worker's records: [`decide`] says what they demand, and [`Undo::removes`]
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

use super::{Obligation, ObligationKind, Source};
use crate::model::worker::{StateKind, StopOnly, WorkerState};

/// The text with which the name of an account begins in an actor.
const ACCOUNT_PREFIX: &str = "accounts/";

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
    /// Returns `true` if the request removes this record from a worker in this state.
    pub(crate) fn removes(self, record: &Obligation, state: &WorkerState) -> bool {
        let is_in_scope = match record.kind {
            ObligationKind::FailedCheck(_) | ObligationKind::Quarantine => true,
            _ if record.is_operators_order() => self.acts_for(&record.audit.actor),
            _ => self.source.selection().is_none(),
        };
        is_in_scope && self.command.ends(record, state)
    }

    /// Returns `true` if the request, which has `removed` these records, retries a failure without forgiving it. Ending
    /// the Maintenance of a whole host does not mean that somebody has inspected its failed workers.
    pub(crate) fn only_retries(self, removed: &[Obligation]) -> bool {
        let is_failure =
            |it: &Obligation| matches!(it.kind, ObligationKind::FailedCheck(_) | ObligationKind::Quarantine);
        self.source.selection().is_some()
            && removed.iter().any(Obligation::is_operators_order)
            && removed.iter().any(is_failure)
    }

    /// Returns `true` if the request comes from `actor`, or names it.
    ///
    /// With accounts, an actor is recorded as `ACCOUNT (NAME)`, where the caller chooses only the name. Two accounts
    /// may use the same one, so another account's order is named by its whole actor or by its account.
    pub(crate) fn acts_for(self, actor: &str) -> bool {
        let (account, name) = split_actor(self.actor);
        let owner = split_actor(actor).0;
        let names_owner = name == owner || Some(name) == owner.strip_prefix(ACCOUNT_PREFIX);
        let is_signed = !name.is_empty() || account.starts_with(ACCOUNT_PREFIX);
        self.actor == actor || (is_signed && (name == actor || names_owner))
    }
}

/// Splits `ACCOUNT (NAME)` into its parts. The name is empty if the actor has another form.
fn split_actor(actor: &str) -> (&str, &str) {
    actor.strip_suffix(')').and_then(|rest| rest.split_once(" (")).unwrap_or((actor, ""))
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
