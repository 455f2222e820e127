//! Limits how many expensive reads, such as lists, each account runs at the same time.
//!
//! A list can take milliseconds of CPU time and megabytes of memory. If all of an account's lists ran at once, other
//! accounts would wait behind each of them. Excess reads wait instead of failing, since they cost little until they
//! run.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use remuda_registry::AccountId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The number of an account's expensive reads that run at once. One thread reads the storage, so a second read keeps
/// it busy while the first is being decoded.
const CONCURRENT_READS: usize = 2;

/// The permission to run one expensive read. Do not hold it while waiting for the leader or for a client.
pub(crate) type ReadTurn = OwnedSemaphorePermit;

/// A queue for each account, in which its expensive reads wait for their turn to run.
#[derive(Default)]
pub(super) struct ReadTurns(Mutex<HashMap<AccountId, Weak<Semaphore>>>);

impl ReadTurns {
    /// Waits until the account may start another read.
    pub(super) async fn wait(&self, account: &AccountId) -> ReadTurn {
        let turn = self.queue_of(account).acquire_owned().await.expect("the semaphore is never closed");
        // A read from memory never waits. Without this, all that are ready would run in a row, ahead of other accounts.
        tokio::task::yield_now().await;
        turn
    }

    fn queue_of(&self, account: &AccountId) -> Arc<Semaphore> {
        let mut queues = self.0.lock();
        if let Some(queue) = queues.get(account).and_then(Weak::upgrade) {
            return queue;
        }

        let queue = Arc::new(Semaphore::new(CONCURRENT_READS));
        queues.retain(|_, queue| queue.strong_count() > 0);
        queues.insert(account.clone(), Arc::downgrade(&queue));
        queue
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn an_account_waits_only_for_its_own_reads() {
        let turns = ReadTurns::default();
        let try_read = |account| {
            let account = AccountId::from(account);
            let mut turn = std::pin::pin!(turns.wait(&account));
            // A read that gets its turn yields once.
            turn.as_mut().now_or_never().or_else(|| turn.now_or_never())
        };

        let running: Vec<_> = (0..CONCURRENT_READS).map(|_| try_read("noisy").unwrap()).collect();
        assert!(try_read("noisy").is_none());
        assert!(try_read("quiet").is_some());

        drop(running);
        assert!(try_read("noisy").is_some());
        assert_eq!(turns.0.lock().len(), 1, "idle accounts are forgotten");
    }
}
