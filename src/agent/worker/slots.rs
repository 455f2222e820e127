//! Limits how many workers are cleaned at once, and shares that limit among the agent's pools.
//!
//! If the agent serves several pools, each of them may use all slots but one, so that slow cleaning in one pool does
//! not block the others. A run takes its pool's permit before it queues for a slot. With a single slot, the pools
//! therefore take turns.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Limits how many cleaning runs an agent performs at once. Each run must hold one slot.
#[derive(Debug)]
pub struct CleaningSlots {
    shared: Arc<Semaphore>,
    /// Each pool's limit on concurrent cleaning runs. The map is empty if the agent has only one pool.
    per_pool: BTreeMap<String, Arc<Semaphore>>,
    /// An extra slot for the health checks of idle workers, so that they do not queue behind the cleaning of returned
    /// workers.
    idle_check: Arc<Semaphore>,
}

/// The permission to perform one cleaning run. Dropping it frees the slot.
#[derive(Debug)]
pub(super) struct CleaningSlot {
    _slot: OwnedSemaphorePermit,
    _pool: Option<OwnedSemaphorePermit>,
}

impl CleaningSlots {
    /// Creates a limiter that allows `limit` concurrent cleaning runs. `pools` lists the pools of the agent's workers,
    /// and may contain duplicates.
    pub fn new<'a>(limit: usize, pools: impl IntoIterator<Item = &'a str>) -> Self {
        let semaphore = |permits| Arc::new(Semaphore::new(permits));
        let pools: BTreeSet<&str> = pools.into_iter().collect();
        let share = limit.saturating_sub(1).max(1);
        let limited = pools.iter().filter(|_| pools.len() > 1);
        let per_pool = limited.map(|pool| ((*pool).to_owned(), semaphore(share))).collect();
        Self { shared: semaphore(limit), per_pool, idle_check: semaphore(1) }
    }

    /// Waits until the concurrency limits allow a worker in `pool` to be cleaned. A health check of an idle worker
    /// (`is_idle_check`) may also use an extra slot that is reserved for such checks.
    pub(super) async fn acquire(&self, pool: &str, is_idle_check: bool) -> CleaningSlot {
        let ordinary = async {
            let pool = match self.per_pool.get(pool) {
                Some(limit) => Some(permit(limit).await),
                None => None,
            };
            CleaningSlot { _slot: permit(&self.shared).await, _pool: pool }
        };
        tokio::select! {
            slot = ordinary => slot,
            slot = permit(&self.idle_check), if is_idle_check => CleaningSlot { _slot: slot, _pool: None },
        }
    }
}

async fn permit(semaphore: &Arc<Semaphore>) -> OwnedSemaphorePermit {
    Arc::clone(semaphore).acquire_owned().await.expect("the semaphores are never closed")
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;

    /// Takes as many slots for `pool` as are free.
    fn take_all(slots: &CleaningSlots, pool: &str) -> Vec<CleaningSlot> {
        std::iter::from_fn(|| slots.acquire(pool, false).now_or_never()).collect()
    }

    #[test]
    fn a_pool_leaves_a_slot_only_if_there_are_other_pools() {
        assert_eq!(take_all(&CleaningSlots::new(4, ["slow", "slow"]), "slow").len(), 4);
        let slots = CleaningSlots::new(4, ["slow", "fast"]);
        let slow = take_all(&slots, "slow");
        let fast = take_all(&slots, "fast");
        assert_eq!((slow.len(), fast.len()), (3, 1));
        assert!(slots.acquire("slow", true).now_or_never().is_some(), "an idle check has its own slot");
    }

    #[test]
    fn pools_take_turns_in_a_single_slot() {
        let slots = CleaningSlots::new(1, ["slow", "fast"]);
        let first = take_all(&slots, "slow");
        let mut slow = pin!(slots.acquire("slow", false));
        let mut fast = pin!(slots.acquire("fast", false));
        assert!(slow.as_mut().now_or_never().is_none() && fast.as_mut().now_or_never().is_none());
        drop(first);
        assert!(slow.as_mut().now_or_never().is_none(), "it asked first, but its pool has just had a turn");
        assert!(fast.as_mut().now_or_never().is_some());
        assert!(slow.as_mut().now_or_never().is_some());
    }
}
