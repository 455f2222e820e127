//! Tracks whether the command of `remuda acquire -- CMD` holds a lease, has returned it or has lost it.
//!
//! `remuda return` reports its return and removes the lease file. It only does the latter if it is from an earlier
//! release, or runs without the command's variables. Something else may delete the file too, such as a cleaner of
//! temporary files. Its removal therefore counts as a return only if the lease has ended with it.

use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use remuda_client::{Client, Lease};
use remuda_wire::v1;

use super::own_returns::OwnReturns;
use crate::error::{EXIT_AUTH, Failure};

/// What has become of a lease. `has_file` is `false` once the lease has outlived its file, whose absence then means
/// nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LeaseState {
    Held {
        has_file: bool,
    },
    /// The lease has ended, and nothing shows so far that the command has returned it.
    Lost {
        has_file: bool,
    },
    Returned,
}

/// What the cluster says about a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Renewal {
    Accepted,
    Refused,
    Unknown,
}

impl LeaseState {
    /// Returns the next state. `is_reported` says whether the command has reported a return.
    fn advance(self, is_reported: bool, file_exists: bool, renewal: Renewal) -> Self {
        match (self, renewal) {
            _ if is_reported => Self::Returned,
            (Self::Held { has_file: true }, Renewal::Refused) | (Self::Lost { has_file: true }, _) if !file_exists => {
                Self::Returned
            }
            (Self::Held { has_file }, Renewal::Refused) => Self::Lost { has_file },
            (Self::Held { has_file }, Renewal::Accepted) => Self::Held { has_file: has_file && file_exists },
            (Self::Held { .. }, Renewal::Unknown) | (Self::Lost { .. } | Self::Returned, _) => self,
        }
    }
}

/// A lease that is held for the local command.
pub(super) struct CommandLease {
    pub(super) lease: Lease,
    /// The cluster's description of the lease.
    pub(super) granted: v1::Lease,
    /// The lease file that the command is given.
    pub(super) file: PathBuf,
    /// The returns that the command has reported, for all of its leases.
    pub(super) own_returns: Arc<OwnReturns>,
    state: Mutex<LeaseState>,
}

impl CommandLease {
    pub(super) fn new(lease: Lease, granted: v1::Lease, file: PathBuf, own_returns: Arc<OwnReturns>) -> Self {
        Self { lease, granted, file, own_returns, state: Mutex::new(LeaseState::Held { has_file: true }) }
    }

    /// Returns `true` if the command is already known to have returned the worker itself.
    pub(super) fn is_returned(&self) -> bool {
        *self.state.lock() == LeaseState::Returned
    }

    /// Updates the lease's state, and returns `true` if the command has returned the worker itself.
    pub(super) async fn check_if_returned(&self, client: &Client) -> bool {
        let is_reported = self.own_returns.contains(self.lease.key());
        let file_exists = self.file.exists();
        let has_vanished = !file_exists && *self.state.lock() == LeaseState::Held { has_file: true };

        let renewal = if self.lease.status().ended.is_some() {
            Renewal::Refused
        } else if has_vanished && !is_reported {
            self.renew(client).await
        } else {
            Renewal::Unknown
        };

        let mut state = self.state.lock();
        *state = state.advance(is_reported, file_exists, renewal);
        *state == LeaseState::Returned
    }

    async fn renew(&self, client: &Client) -> Renewal {
        match client.renew(self.lease.key(), None).await.map_err(Failure::from) {
            Ok(renewal) if renewal.refused.is_empty() || renewal.interrupted => Renewal::Accepted,
            Ok(_) => Renewal::Refused,
            // A holder without an account is denied once its lease has ended.
            Err(denied) if denied.status() == EXIT_AUTH => Renewal::Refused,
            Err(_) => Renewal::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::LeaseState::{Held, Lost, Returned};
    use super::Renewal::{Accepted, Refused, Unknown};

    #[test]
    fn every_state_and_observation_has_its_next_state() {
        let [held, held_without_file] = [true, false].map(|has_file| Held { has_file });
        let [lost, lost_without_file] = [true, false].map(|has_file| Lost { has_file });

        // Each row has the next states after an accepted, a refused and an unanswered renewal.
        for (state, file_exists, next_states) in [
            (held, true, [held, lost, held]),
            (held, false, [held_without_file, Returned, held]),
            (held_without_file, true, [held_without_file, lost_without_file, held_without_file]),
            (held_without_file, false, [held_without_file, lost_without_file, held_without_file]),
            (lost, true, [lost; 3]),
            (lost, false, [Returned; 3]),
            (lost_without_file, true, [lost_without_file; 3]),
            (lost_without_file, false, [lost_without_file; 3]),
            (Returned, true, [Returned; 3]),
            (Returned, false, [Returned; 3]),
        ] {
            for (renewal, next) in [Accepted, Refused, Unknown].into_iter().zip(next_states) {
                let case = format!("{state:?}, file exists: {file_exists}, {renewal:?}");
                assert_eq!(state.advance(false, file_exists, renewal), next, "{case}");
                assert_eq!(state.advance(true, file_exists, renewal), Returned, "{case}");
            }
        }
    }
}
