//! Limits the size of a pool's queue, so that one team cannot lock the others out.
//!
//! A queue has three limits: on waiters, on distinct selectors, and on the label sets that those match. Any team may
//! use all of each, because a pool often has only one. Once a limit is reached, a reserve of the same size admits the
//! teams that use less than a tenth of it. The team is that of the caller's account, which a client cannot choose.

use crate::command::AcquireWorker;
use crate::limits;
use crate::refusal::Refusal;
use crate::scheduling::affinity::TEAM_LABEL;
use crate::scheduling::waiter::QueueKey;
use crate::store::index::{PoolIndex, WaitQueue};

use super::entry::Entry;

/// The divisor that gives each team's allowance in a full queue. Once the queue has reached a limit, a team may still
/// add requests while it uses less than `limit / TEAMS_IN_RESERVE`.
const TEAMS_IN_RESERVE: usize = 10;

/// Returns the size that a queue with this limit can reach, including the extra capacity that is reserved for the teams
/// that did not fill it.
pub(crate) const fn with_reserve(limit: usize, feature_level: u32) -> usize {
    if feature_level >= limits::QUEUE_RESERVE_LEVEL { 2 * limit } else { limit }
}

impl Entry<'_> {
    /// Refuses an acquire request for which the pool's queue has no room.
    pub(super) fn check_queue_limits(
        &self,
        acquire: &AcquireWorker,
        index: &PoolIndex,
        key: &QueueKey,
    ) -> Result<(), Refusal> {
        let team = acquire.job_labels.get(TEAM_LABEL);
        let queue_full = |limit: usize| Err(Refusal::QueueFull { pool: acquire.pool.clone(), limit: limit as u64 });

        if !index.wait_queues.contains_key(key) {
            // A selector counts against the team of its first waiter.
            let is_own = |(_, queue): &(&QueueKey, &WaitQueue)| {
                let first = queue.waiters.first().and_then(|(_, id)| self.state.waiters.get(id));
                first.is_some_and(|waiter| waiter.job_labels.get(TEAM_LABEL) == team)
            };
            let own_queues = || index.wait_queues.iter().filter(is_own);

            let selectors = index.wait_queues.len();
            let matches = count_matches(index.wait_queues.iter());
            let fits_selector =
                self.has_queue_room(limits::WAITING_SELECTORS_PER_POOL_MAX, selectors, || own_queues().count());
            let fits_matches =
                self.has_queue_room(limits::WAITING_MATCHES_PER_POOL_MAX, matches, || count_matches(own_queues()));
            if !(fits_selector && fits_matches) {
                return queue_full(match (self.has_feature_level(limits::EXACT_LIMITS_LEVEL), fits_selector) {
                    (true, true) => limits::WAITING_MATCHES_PER_POOL_MAX,
                    (true, false) => limits::WAITING_SELECTORS_PER_POOL_MAX,
                    (false, _) => selectors,
                });
            }
        }

        let limit = limits::WAITERS_PER_POOL_MAX as usize;
        let own_waiters = || index.waiting_by_team.get(&team.cloned()).copied().unwrap_or(0);
        if self.has_queue_room(limit, index.waiting as usize, own_waiters) { Ok(()) } else { queue_full(limit) }
    }

    /// Returns `true` if a team may add a request to a pool's queue under one of its size limits. `total` is the usage
    /// of all teams, and `own` computes this team's. Once `total` reaches `limit`, a reserve remains for teams that use
    /// less than a tenth of `limit`.
    fn has_queue_room(&self, limit: usize, total: usize, own: impl FnOnce() -> usize) -> bool {
        total < limit || (total < with_reserve(limit, self.state.feature_level()) && own() < limit / TEAMS_IN_RESERVE)
    }
}

/// Adds up, over these wait queues, the number of distinct sets of worker labels that each queue's selector matches.
/// Queues for one specific worker are skipped, because they are not indexed by label set.
fn count_matches<'a>(queues: impl Iterator<Item = (&'a QueueKey, &'a WaitQueue)>) -> usize {
    queues.filter(|(((name, _), _), _)| name.is_none()).map(|(_, queue)| queue.classes.len()).sum()
}
