//! A linearizability checker that trusts neither revisions nor the log, and reads only what the clients saw.
//!
//! The search is that of `porcupine-rs`, a port of the checker that etcd uses (Wing and Gong, with Lowe's cache). Its
//! worst case is exponential, so it runs once per worker and with a timeout. [`lease`] and [`pool`] provide the models.

pub(crate) mod lease;
pub(crate) mod pool;

use std::collections::BTreeSet;
use std::time::Duration;

use porcupine_rs::{CheckResult, Model, Operation};

/// The result of searching for a linearization.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SearchResult {
    /// A valid order exists.
    Exists,
    /// No valid order exists.
    None {
        /// The index of the first call to return that the longest partial order lacks.
        stuck: usize,
    },
    /// The search timed out.
    Unknown,
}

/// Wraps a call for Porcupine. A `returned` of `u64::MAX` means that it may take effect at any later time.
pub(crate) fn operation<M: Model>(invoked: u64, returned: u64, op: M::Op) -> Operation<M> {
    let [call_time, return_time] = [invoked, returned].map(|time| i64::try_from(time).unwrap_or(i64::MAX));
    Operation { client_id: None, call_time, return_time, op, metadata: None }
}

/// Searches for a linearization of `calls` for at most `timeout`.
pub(crate) fn search<M: Model>(calls: &[Operation<M>], timeout: Duration) -> SearchResult {
    // The verdict needs a search of its own: in version 0.3.0, the variant with partial orders reports a timeout as a
    // violation.
    match porcupine_rs::check_operations_timeout(calls, timeout) {
        CheckResult::Ok => SearchResult::Exists,
        CheckResult::Unknown => SearchResult::Unknown,
        CheckResult::Illegal => {
            let (_, info) = porcupine_rs::check_operations_info(calls);
            let longest = info.partial_linearizations.iter().flatten().max_by_key(|order| order.len());
            let placed: BTreeSet<usize> = longest.into_iter().flatten().copied().collect();
            let unplaced = (0..calls.len()).filter(|call| !placed.contains(call));
            SearchResult::None { stuck: unplaced.min_by_key(|call| calls[*call].return_time).unwrap_or(0) }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A register, whose calls are a value and whether it is written rather than read.
    #[derive(Debug, Clone)]
    struct Register;

    impl Model for Register {
        type State = u32;
        type Op = (u32, bool);
        type Metadata = ();

        fn init() -> u32 {
            0
        }

        fn step(state: &u32, (value, writes): &(u32, bool)) -> (bool, u32) {
            (*writes || value == state, *value)
        }
    }

    #[test]
    fn a_timeout_is_not_a_violation() {
        // No order admits the read, but showing that would take 2^60 steps.
        let writes = (0..60).map(|value| operation::<Register>(0, 100, (value, true)));
        let calls: Vec<_> = writes.chain([operation(0, 100, (99, false))]).collect();
        assert_eq!(search(&calls, Duration::from_millis(50)), SearchResult::Unknown);
    }
}
