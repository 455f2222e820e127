//! Models one worker as its clients see it: a token register that is either held or free.
//!
//! Clients do not see expiries or cleanings, so a lease may end and tokens may advance unobserved. But tokens never
//! repeat, an ended lease stays ended, and two leases are never live at once.

use std::collections::BTreeMap;

use remuda_tests::guarantees::history::Condition;

use super::{SearchResult, Spec, TimedCall, search};
use crate::names::Id;
use crate::trial::{Reply, Trial};
use crate::verdict::Finding;

/// The maximum number of search steps per worker. Calls that barely overlap need one or two each.
const MAX_SEARCH_STEPS: u64 = 5_000_000;

/// The sequential specification of one worker's leases.
pub(crate) struct Lease;

/// The state of a worker as far as its clients know it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct LeaseView {
    /// The newest token that any client has seen.
    token: u64,
    /// Whether that token is the epoch of a lease that is not known to have ended.
    held: bool,
}

impl Spec for Lease {
    type Call = Reply;
    type State = LeaseView;

    fn initial(&self) -> LeaseView {
        LeaseView { token: 0, held: false }
    }

    fn step(&self, known: &LeaseView, reply: &Reply) -> Option<LeaseView> {
        let live = |epoch: u64| known.held && known.token == epoch;
        let ended = |token: u64| LeaseView { token, held: false };
        match *reply {
            Reply::Granted { epoch, .. } => (epoch > known.token).then_some(LeaseView { token: epoch, held: true }),
            Reply::Renewed { epoch, .. } | Reply::RenewRefused { epoch, interrupted: true, .. } => {
                live(epoch).then_some(*known)
            }
            Reply::RenewRefused { epoch, .. } | Reply::ReturnRefused { epoch, .. } => {
                let after = if live(epoch) { ended(epoch) } else { *known };
                (epoch <= known.token).then_some(after)
            }
            Reply::Returned { epoch, run, .. } => (live(epoch) && run > epoch).then(|| ended(run)),
            Reply::ReturnUnknown { epoch, .. } => Some(if live(epoch) { ended(epoch) } else { *known }),
            Reply::Seen { state, token, .. } => {
                let busy = state == Condition::Busy;
                let same = token == known.token && (busy == known.held || token == 0);
                (same || token > known.token).then_some(LeaseView { token, held: busy })
            }
            Reply::Empty { .. }
            | Reply::Denied { .. }
            | Reply::GrantUnknown { .. }
            | Reply::GrantEnded { .. }
            | Reply::ReturnAbsent { .. }
            | Reply::Passed { .. }
            | Reply::Missing { .. }
            | Reply::Cordoned { .. }
            | Reply::Uncordoned { .. }
            | Reply::Placed
            | Reply::Unplaced => Some(*known),
        }
    }

    fn settled(&self, known: &LeaseView, reply: &Reply) -> bool {
        // Tokens never repeat, so a known token that is not held can never be held again.
        let over = |epoch: u64| epoch <= known.token && !(known.held && known.token == epoch);
        match *reply {
            Reply::Granted { .. } | Reply::Returned { .. } => false,
            Reply::RenewRefused { epoch, interrupted: false, .. }
            | Reply::ReturnRefused { epoch, .. }
            | Reply::ReturnUnknown { epoch, .. } => over(epoch),
            Reply::Seen { state, token, .. } => token == known.token && (state == Condition::Busy) == known.held,
            Reply::Renewed { .. }
            | Reply::RenewRefused { .. }
            | Reply::Empty { .. }
            | Reply::Denied { .. }
            | Reply::GrantUnknown { .. }
            | Reply::GrantEnded { .. }
            | Reply::ReturnAbsent { .. }
            | Reply::Passed { .. }
            | Reply::Missing { .. }
            | Reply::Cordoned { .. }
            | Reply::Uncordoned { .. }
            | Reply::Placed
            | Reply::Unplaced => true,
        }
    }
}

/// Returns the worker that a response makes a linearizable claim about.
fn worker_of(reply: &Reply) -> Option<Id> {
    match *reply {
        Reply::Seen { stale: true, .. } => None,
        Reply::Granted { worker, .. }
        | Reply::Renewed { worker, .. }
        | Reply::RenewRefused { worker, .. }
        | Reply::Returned { worker, .. }
        | Reply::ReturnRefused { worker, .. }
        | Reply::ReturnUnknown { worker, .. }
        | Reply::Seen { worker, .. } => Some(worker),
        Reply::Empty { .. }
        | Reply::Denied { .. }
        | Reply::GrantUnknown { .. }
        | Reply::GrantEnded { .. }
        | Reply::ReturnAbsent { .. }
        | Reply::Passed { .. }
        | Reply::Missing { .. }
        | Reply::Cordoned { .. }
        | Reply::Uncordoned { .. }
        | Reply::Placed
        | Reply::Unplaced => None,
    }
}

/// Checks that each worker's calls are linearizable.
pub(crate) fn run_checker(trial: &Trial) -> Finding {
    let mut by_worker: BTreeMap<Id, Vec<(u64, TimedCall<Reply>)>> = BTreeMap::new();
    for call in &trial.calls {
        if let Some(worker) = worker_of(&call.reply) {
            // Use the time of the first attempt, because that may be the one that took effect.
            let timed = TimedCall { invoked: call.asked, returned: call.returned, call: call.reply };
            by_worker.entry(worker).or_default().push((call.op, timed));
        }
    }
    let mut judged = 0;
    let mut violations = Vec::new();
    let mut missing = Vec::new();
    for (worker, calls) in by_worker {
        let (ops, calls): (Vec<u64>, Vec<TimedCall<Reply>>) = calls.into_iter().unzip();
        let name = trial.workers.name(worker);
        judged += calls.len() as u64;
        match search(&Lease, &calls, MAX_SEARCH_STEPS) {
            SearchResult::Exists => {}
            SearchResult::None { stuck } => {
                violations.push(format!(
                    "{name}: no order of {} calls admits op {}: {:?}",
                    ops.len(),
                    ops[stuck],
                    calls[stuck].call
                ));
            }
            SearchResult::Unknown => {
                missing.push(format!("{name}: {} calls need more than {MAX_SEARCH_STEPS} steps", ops.len()))
            }
        }
    }
    Finding::new("wgl", judged, violations, missing)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(calls: &[(u64, u64, Reply)]) -> SearchResult {
        let calls: Vec<_> = calls
            .iter()
            .map(|(invoked, returned, call)| TimedCall { invoked: *invoked, returned: *returned, call: *call })
            .collect();
        search(&Lease, &calls, 100_000)
    }

    const fn granted(epoch: u64) -> Reply {
        Reply::Granted { worker: 0, epoch, job: 0 }
    }

    const fn renewed(epoch: u64) -> Reply {
        Reply::Renewed { worker: 0, epoch }
    }

    const fn returned(epoch: u64, run: u64) -> Reply {
        Reply::Returned { worker: 0, epoch, run }
    }

    #[test]
    fn double_lease_is_not_linearizable() {
        assert_eq!(found(&[(0, 1, granted(5)), (2, 3, granted(9)), (4, 5, renewed(9))]), SearchResult::Exists);
        let double = [(0, 1, granted(5)), (2, 3, granted(9)), (4, 5, renewed(5))];
        assert_eq!(found(&double), SearchResult::None { stuck: 2 }, "the first lease was renewed beside the second");
        let again = [(0, 1, granted(5)), (2, 3, returned(5, 6)), (4, 5, granted(5))];
        assert_eq!(found(&again), SearchResult::None { stuck: 2 }, "a token came back");
    }

    #[test]
    fn a_lease_that_was_seen_to_end_stays_ended() {
        let refused = Reply::RenewRefused { worker: 0, epoch: 5, interrupted: false, newer: None };
        assert_eq!(found(&[(0, 1, granted(5)), (2, 3, refused)]), SearchResult::Exists, "it may have run out unseen");
        assert_eq!(found(&[(0, 1, granted(5)), (2, 3, refused), (4, 5, renewed(5))]), SearchResult::None { stuck: 2 });
        let twice = [(0, 1, granted(5)), (2, 3, returned(5, 6)), (4, 5, returned(5, 7))];
        assert_eq!(found(&twice), SearchResult::None { stuck: 2 });
    }

    #[test]
    fn stale_read_is_not_linearizable() {
        let seen = |state, token| Reply::Seen { worker: 0, state, token, stale: false };
        let past = [(0, 1, granted(5)), (2, 3, returned(5, 6)), (4, 5, seen(Condition::Busy, 5))];
        assert_eq!(found(&past), SearchResult::None { stuck: 2 });
        let now = [(0, 1, granted(5)), (2, 9, returned(5, 6)), (4, 5, seen(Condition::Busy, 5))];
        assert_eq!(found(&now), SearchResult::Exists, "the return was still on its way");
        assert_eq!(found(&[(0, 1, granted(5)), (2, 3, seen(Condition::Cleaning, 5))]), SearchResult::None { stuck: 1 });
    }
}
