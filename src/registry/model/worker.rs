//! The seven worker states and the table of legal transitions between them. The submodules define the worker's row.
//!
//! ```text
//!   register ─┐   resume ─┐   reconnect ─┐
//!             v           v              v
//!         Cleaning ──clean and healthy──> Ready ──admit──> Available ──acquire──> Busy ──ended──> Cleaning
//!            └──no attempts left or unhealthy──> Maintenance ──retry, resume──> Cleaning
//!   Cleaning, Ready, Available ──silence──> Lost ──reconnect──> Cleaning        any but Busy ──retire──> Retired
//! ```
//!
//! # Invariants
//!
//! * Every change of state goes through [`next`], so a transition that it does not list never happens.
//! * Available is reached only by `Admit` from Ready, and only if the worker's last run ended with `Pass`.

mod display;
mod extensions;
mod obligations;
mod operation;
mod rare;
mod reason;
mod row;
mod run;

use serde::{Deserialize, Serialize};

pub(crate) use obligations::{HostHold, Obligations, Undo, UndoCommand};
pub use obligations::{HostSelection, Obligation, ObligationKind, Source};
pub use operation::{AuditInfo, Drain, MoveOrigin, PendingMove, TargetState};
pub use rare::RareFields;
pub use reason::{Cause, MaintenanceReason, ReasonClass, RetiredReason};
pub use row::{EndedLease, Maintenance, Offer, Worker, WorkerState};
pub use run::{AwaitedProcesses, Cleaning, ClosedRun, RunStage, StopOnly, Verdict};

/// The state of a worker, without the data that belongs to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, strum::Display)]
pub enum StateKind {
    /// The agent is cleaning and checking the worker.
    Cleaning,
    /// The worker is free but not offered. If it is cordoned, it is cleaned before the leader makes it Available.
    Ready,
    /// The worker is free to be leased.
    Available,
    /// The worker is leased to a job.
    Busy,
    /// The worker is out of service until it is retried or an operator resumes it.
    Maintenance,
    /// The worker's agent is silent. A new session brings the worker back.
    Lost,
    /// The worker is out of service. This is permanent, unless it was retired because its agent stayed disconnected or
    /// withdrew it.
    Retired,
}

/// An input to a worker's state machine, such as the start of a lease. Together with the current state, it determines
/// the next state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, strum::Display)]
pub enum Step {
    /// An agent registers a known worker again. Either the worker was retired because its agent stayed disconnected or
    /// withdrew it, or an operator has allowed a different agent to take it over.
    Register,
    /// A lease begins.
    Acquire,
    /// The lease ends because it was returned, expired, drained or revoked.
    EndLease,
    /// The agent reports the worker as clean and healthy.
    Pass,
    /// A cleaning run failed or timed out, and a new attempt begins.
    Rerun,
    /// The cleaning run is restarted without using up an attempt, because the agent reconnected or an operator
    /// intervened.
    Replace,
    /// Cleaning ends in Maintenance, because no attempts remain or the worker is unhealthy, declared broken or held.
    Fail,
    /// The worker is clean but is retired because it may not be reused.
    Spend,
    /// The leader makes a Ready worker Available.
    Admit,
    /// A cordon moves an Available worker back to Ready, or a run that has left a cordoned worker alone ends.
    Withhold,
    /// The worker must be cleaned and checked again because its last check is outdated, it has been idle, another
    /// worker found leftovers, or its host rebooted.
    Recheck,
    /// The session of the worker's agent ended.
    Silence,
    /// The worker's agent opened a new session.
    Reconnect,
    /// The worker is retried out of Maintenance.
    Retry,
    /// An operator brings the worker back from Maintenance.
    Resume,
    /// An operator moves the worker to Maintenance.
    Maintain,
    /// An operator retires the worker, or its agent gives it up.
    Retire,
    /// The worker's agent did not reconnect within `retention.lost`.
    GiveUp,
}

impl StateKind {
    /// All states, in the order of a worker's lifecycle.
    pub const ALL: [Self; 7] =
        [Self::Cleaning, Self::Ready, Self::Available, Self::Busy, Self::Maintenance, Self::Lost, Self::Retired];
    /// The state of a newly registered worker. Every worker is cleaned before it can be leased.
    pub(crate) const BORN: Self = Self::Cleaning;
}

impl Step {
    /// All steps of the transition table.
    pub const ALL: [Self; 18] = [
        Self::Register,
        Self::Acquire,
        Self::EndLease,
        Self::Pass,
        Self::Rerun,
        Self::Replace,
        Self::Fail,
        Self::Spend,
        Self::Admit,
        Self::Withhold,
        Self::Recheck,
        Self::Silence,
        Self::Reconnect,
        Self::Retry,
        Self::Resume,
        Self::Maintain,
        Self::Retire,
        Self::GiveUp,
    ];
}

/// Returns the state that `step` leads to from `from`, or `None` if the transition is illegal.
pub const fn next(from: StateKind, step: Step) -> Option<StateKind> {
    use StateKind::{Available, Busy, Cleaning, Lost, Maintenance, Ready, Retired};
    match (from, step) {
        (Lost | Retired, Step::Register) => Some(Cleaning),
        (Cleaning | Ready | Available | Busy | Maintenance, Step::Register) => None,

        (Available, Step::Acquire) => Some(Busy),
        (Cleaning | Ready | Busy | Maintenance | Lost | Retired, Step::Acquire) => None,

        (Busy, Step::EndLease) => Some(Cleaning),
        (Cleaning | Ready | Available | Maintenance | Lost | Retired, Step::EndLease) => None,

        (Cleaning, Step::Pass) => Some(Ready),
        (Ready | Available | Busy | Maintenance | Lost | Retired, Step::Pass) => None,

        (Cleaning, Step::Rerun | Step::Replace) => Some(Cleaning),
        (Ready | Available | Busy | Maintenance | Lost | Retired, Step::Rerun | Step::Replace) => None,

        (Cleaning, Step::Fail) => Some(Maintenance),
        (Ready | Available | Busy | Maintenance | Lost | Retired, Step::Fail) => None,

        (Cleaning, Step::Spend) => Some(Retired),
        (Ready | Available | Busy | Maintenance | Lost | Retired, Step::Spend) => None,

        (Ready, Step::Admit) => Some(Available),
        (Cleaning | Available | Busy | Maintenance | Lost | Retired, Step::Admit) => None,

        (Available | Cleaning, Step::Withhold) => Some(Ready),
        (Ready | Busy | Maintenance | Lost | Retired, Step::Withhold) => None,

        (Ready | Available, Step::Recheck) => Some(Cleaning),
        (Cleaning | Busy | Maintenance | Lost | Retired, Step::Recheck) => None,

        (Cleaning | Ready | Available, Step::Silence) => Some(Lost),
        (Busy | Maintenance | Lost | Retired, Step::Silence) => None,

        (Lost, Step::Reconnect) => Some(Cleaning),
        (Cleaning | Ready | Available | Busy | Maintenance | Retired, Step::Reconnect) => None,

        (Maintenance, Step::Retry | Step::Resume) => Some(Cleaning),
        (Cleaning | Ready | Available | Busy | Lost | Retired, Step::Retry | Step::Resume) => None,

        (Cleaning | Ready | Available | Maintenance | Lost, Step::Maintain) => Some(Maintenance),
        (Busy | Retired, Step::Maintain) => None,

        (Cleaning | Ready | Available | Maintenance | Lost, Step::Retire) => Some(Retired),
        (Busy | Retired, Step::Retire) => None,

        (Maintenance | Lost, Step::GiveUp) => Some(Retired),
        (Cleaning | Ready | Available | Busy | Retired, Step::GiveUp) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn available_is_reachable_only_through_cleaning() {
        for from in StateKind::ALL {
            for step in Step::ALL {
                match next(from, step) {
                    Some(StateKind::Available) => assert_eq!((from, step), (StateKind::Ready, Step::Admit)),
                    Some(StateKind::Ready) => assert!(matches!(
                        (from, step),
                        (StateKind::Cleaning, Step::Pass | Step::Withhold) | (StateKind::Available, Step::Withhold)
                    )),
                    Some(StateKind::Busy) => assert_eq!((from, step), (StateKind::Available, Step::Acquire)),
                    Some(_) | None => {}
                }
            }
        }
    }

    #[test]
    fn busy_worker_changes_state_only_when_its_lease_ends() {
        for step in Step::ALL {
            assert_eq!(next(StateKind::Busy, step).is_some(), step == Step::EndLease, "{step}");
        }
    }
}
