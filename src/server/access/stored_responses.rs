//! Keeps one account from filling the replicated table in which the cluster stores the responses to writes. A retried
//! write gets its original response from that table.
//!
//! The table does not record whose responses it holds. Its first half is therefore open to all, and once that is full,
//! each replica counts what an account adds. Requests that acknowledge earlier responses are not counted, because the
//! table limits those for each client.

use std::collections::{BTreeMap, HashMap};

use parking_lot::Mutex;
use remuda_registry::limits::{OUTCOMES_MAX, REQUEST_WINDOW_MAX};
use remuda_registry::{AccountId, Command, LogTime, Request, State};

use super::quota::quota_error;
use crate::failure::Failure;

/// The maximum number of responses that one account may add, through this replica, to the table from which the cluster
/// serves retried writes. The limit applies only once that table is half full.
///
/// The table has room even if the account reaches this limit on seven replicas.
const MAX_STORED_RESPONSES: usize = OUTCOMES_MAX / 20;
/// The precision with which the expiry of responses is tracked.
const SLOT_MS: u64 = 10_000;

/// Counts how many responses the cluster stores for each account in case its writes are retried. The counts are grouped
/// by the time at which the responses expire.
#[derive(Default)]
pub(super) struct StoredResponses(Mutex<BTreeMap<u64, HashMap<AccountId, usize>>>);

impl StoredResponses {
    /// Charges the response to `request`, which the cluster stores for retries, to the account's quota. Fails with
    /// TOO_MANY_CALLS if that quota is used up.
    pub(super) fn admit(&self, state: &State, account: &AccountId, request: &Request) -> Result<(), Failure> {
        let Some(mark) = request.mark.as_ref().filter(|_| state.outcomes_count() >= OUTCOMES_MAX / 2) else {
            return Ok(());
        };
        if mark.answered_below > 1 || state.outcome(&mark.id).is_some() || releases_resources(state, &request.command) {
            return Ok(());
        }

        self.count(account, state.log_time(), mark.not_after)
    }

    fn count(&self, account: &AccountId, now: LogTime, expires_at: LogTime) -> Result<(), Failure> {
        let mut slots = self.0.lock();
        slots.retain(|slot, _| *slot >= now.0 / SLOT_MS);

        if slots.values().filter_map(|counts| counts.get(account)).sum::<usize>() >= MAX_STORED_RESPONSES {
            return Err(quota_error(account, "stored_responses", MAX_STORED_RESPONSES, "responses stored for retries"));
        }

        let slot = expires_at.min(now + REQUEST_WINDOW_MAX).0 / SLOT_MS;
        *slots.entry(slot).or_default().entry(account.clone()).or_default() += 1;
        Ok(())
    }
}

/// Returns `true` if the command ends a current lease or cancels a queued acquire.
fn releases_resources(state: &State, command: &Command) -> bool {
    match command {
        Command::BeginReturn { worker, epoch, .. } => {
            state.worker(worker).and_then(|worker| worker.lease()).is_some_and(|lease| lease.epoch == *epoch)
        }
        Command::CancelAcquire { request, .. } => state.waiter_of(request).is_some(),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_account_regains_its_quota_as_its_responses_expire() {
        let stored = StoredResponses::default();
        let admits =
            |account, now| stored.count(&AccountId::from(account), LogTime(now), LogTime(now + 60_000)).is_ok();

        assert!((0..MAX_STORED_RESPONSES).all(|_| admits("noisy", 0)));
        assert!(!admits("noisy", 60_000));
        assert!(admits("quiet", 60_000));
        assert!(admits("noisy", 60_000 + SLOT_MS));
    }
}
