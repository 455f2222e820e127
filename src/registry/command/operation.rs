//! The actions that an operator performs on a worker.

use serde::{Deserialize, Serialize};

use crate::id::{SessionId, Token};
use crate::model::worker::{Source, TargetState};
use crate::time::Millis;

/// An action that an operator performs on a worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// Excludes the worker from new leases.
    Cordon,
    /// Removes the cordon. This also ends a drain and cancels the state change that was to follow it.
    Uncordon,
    /// Cordons the worker and ends its lease at a deadline.
    Drain {
        /// The time until the lease is ended. Zero ends it immediately, as the `--now` flag requests.
        within: Millis,
        /// The state that the worker moves to afterward.
        then: TargetState,
    },
    /// Moves the worker to Maintenance, after its current lease or cleaning if it has one.
    Maintain {
        /// Whether to end the current lease immediately.
        now: bool,
    },
    /// Brings the worker back from Maintenance by cleaning it. On a Busy or Cleaning worker, cancels any state change
    /// that an operator has scheduled.
    Resume,
    /// Retires the worker, after its current lease or cleaning if it has one.
    Retire {
        /// Whether to end the current lease immediately.
        now: bool,
    },
    /// Allows another agent to register a worker with this name.
    Release,
    /// Preserves the worker for inspection: its job is stopped without a cleaning, and it moves to Maintenance with the
    /// reason `Held`.
    Hold {
        /// Whether to end the current lease immediately.
        now: bool,
    },
    /// Performs another operation only if a specific lease still holds the worker.
    OfLease {
        /// The epoch (fencing token) of the lease that must hold the worker.
        epoch: Token,
        /// The operation to perform.
        operation: Box<Operation>,
    },
    /// Retires the worker at its own agent's request, until that agent registers it again. Requires
    /// [`DEPARTURES_LEVEL`](crate::limits::DEPARTURES_LEVEL).
    Depart {
        /// The agent's live session.
        session: SessionId,
        /// Whether to end the current lease immediately.
        now: bool,
    },
    /// Confirms that the former lease holders of a worker have stopped using it, so that its cleaning need not wait for
    /// them. Requires [`SCHEDULERS_LEVEL`](crate::limits::SCHEDULERS_LEVEL).
    ConfirmStopped {
        /// The deadline until which the operator saw the cleaning being delayed. The confirmation applies only to that
        /// delay, or to any delay if this is `None`.
        deadline: Option<crate::time::LogTime>,
    },
    /// Performs another operation, and says how its worker was chosen. Requires
    /// [`ORDER_SOURCES_LEVEL`](crate::limits::ORDER_SOURCES_LEVEL).
    WithSource {
        /// The way in which the operator chose the worker.
        source: Source,
        /// The operation to perform.
        operation: Box<Operation>,
    },
}

impl Operation {
    /// Returns the way in which the worker was chosen, and the action without its source and lease condition.
    pub fn source_and_action(&self) -> (&Source, &Self) {
        match self {
            Self::WithSource { source, operation } => (source, operation.source_and_action().1),
            Self::OfLease { operation, .. } => operation.source_and_action(),
            action => (&Source::Unknown, action),
        }
    }
}
