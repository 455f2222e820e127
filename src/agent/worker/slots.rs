//! Limits how many workers are cleaned at once, and shares that limit among the agent's pools.
//!
//! One slot is reserved for each pool, so that slow cleaning in other pools cannot block it. Any pool may use the
//! remaining slots. If there are more pools than slots, the limit still holds, and the pools take turns.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Limits how many cleaning runs an agent performs at once. Each run must hold one slot.
#[derive(Debug)]
pub struct CleaningSlots {
    /// The limit for all pools together.
    total: Arc<Semaphore>,
    /// The one slot that is reserved for each pool.
    reserved: BTreeMap<String, Arc<Semaphore>>,
    /// The slots that are not reserved for any pool.
    unreserved: Arc<Semaphore>,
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
        if pools.len() > 1 && pools.len() >= limit {
            tracing::warn!(
                pools = pools.len(),
                max_parallel_cleans = limit,
                "each pool can clean only one worker at a time; set max_parallel_cleans above the number of pools"
            );
        }

        Self {
            total: semaphore(limit),
            reserved: pools.iter().map(|pool| ((*pool).to_owned(), semaphore(1))).collect(),
            unreserved: semaphore(limit.saturating_sub(pools.len())),
            idle_check: semaphore(1),
        }
    }

    /// Waits until the concurrency limits allow a worker in `pool` to be cleaned. A health check of an idle worker
    /// (`is_idle_check`) may also use an extra slot that is reserved for such checks.
    pub(super) async fn acquire(&self, pool: &str, is_idle_check: bool) -> CleaningSlot {
        let ordinary = async {
            let pool = match self.reserved.get(pool) {
                Some(reserved) => Some(tokio::select! {
                    biased;
                    slot = permit(reserved) => slot,
                    slot = permit(&self.unreserved) => slot,
                }),
                None => None,
            };
            CleaningSlot { _slot: permit(&self.total).await, _pool: pool }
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

    #[test]
    fn every_pool_has_a_slot_while_the_others_hang() {
        for (limit, expected) in [(8, [6, 1, 1]), (4, [2, 1, 1]), (3, [1, 1, 1]), (2, [1, 1, 0])] {
            let pools = ["first", "second", "third"];
            let slots = CleaningSlots::new(limit, pools);
            let taken = pools.map(|pool| take_all(&slots, pool));
            assert_eq!(taken.each_ref().map(Vec::len), expected, "with {limit} slots");
        }
    }
}
