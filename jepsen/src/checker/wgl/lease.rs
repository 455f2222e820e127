//! Models one worker as its clients see it: its newest token, and how far the worker has got under that token.
//!
//! Every lease and every cleaning run draws a new token. Clients do not see most of them, so the token may advance
//! unobserved, and calls with an unknown outcome can be left out. But tokens never repeat, and under one token a worker
//! only moves forward:
//!
//! ```text
//!   a lease's token          Busy ──> Ended
//!   a cleaning run's token   Cleaning ──> Ready or Available ──> Lost ──> Maintenance ──> Retired
//! ```

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use porcupine_rs::{Model, Operation};
use remuda_tests::guarantees::history::Condition;

use super::{SearchResult, operation, search};
use crate::checker::interned_history::{CheckedCall, InternedHistory, Reply};
use crate::checker::interner::Id;
use crate::checker::verdict::Finding;

/// The timeout for one worker's search, which usually takes milliseconds. It also bounds the memory of the search's
/// cache.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(10);

/// How far a worker has got under one token. The order of the variants from `Cleaning` on is the order in which they
/// can occur.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Phase {
    /// The token is the epoch of a lease that is not known to have ended.
    Busy,
    /// That lease has ended, so the worker has a newer token that no client has seen yet.
    Ended,
    Cleaning,
    /// The worker is Ready or Available. Cordons move it between the two.
    Clean,
    Lost,
    Maintenance,
    Retired,
}

impl Phase {
    fn of(state: Condition) -> Self {
        match state {
            Condition::Busy => Self::Busy,
            Condition::Cleaning => Self::Cleaning,
            Condition::Ready | Condition::Available => Self::Clean,
            Condition::Lost => Self::Lost,
            Condition::Maintenance => Self::Maintenance,
            Condition::Retired => Self::Retired,
        }
    }

    /// Returns `true` if a read may show `later` after this phase, with the same token.
    fn leads_to(self, later: Self) -> bool {
        self == later || (self >= Self::Cleaning && later > self)
    }
}

/// The state of a worker as far as its clients know it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct KnownState {
    /// The newest token that any client has seen.
    token: u64,
    phase: Phase,
}

impl KnownState {
    /// Returns the state after a response, or `None` if that response is impossible in this state.
    fn after(self, reply: Reply) -> Option<Self> {
        let is_live = |epoch| self == Self { token: epoch, phase: Phase::Busy };
        let (is_possible, token, phase) = match reply {
            Reply::Granted { epoch, .. } => (epoch > self.token, epoch, Phase::Busy),
            Reply::Renewed { epoch, .. } | Reply::RenewRefused { epoch, interrupted: true, .. } => {
                (is_live(epoch), epoch, Phase::Busy)
            }
            Reply::RenewRefused { epoch, .. } | Reply::ReturnRefused { epoch, .. } => {
                (epoch <= self.token, self.token, if is_live(epoch) { Phase::Ended } else { self.phase })
            }
            Reply::Returned { epoch, run, .. } => (is_live(epoch) && run > epoch, run, Phase::Cleaning),
            Reply::Passed { run, .. } => {
                (run > self.token || self == Self { token: run, phase: Phase::Cleaning }, run, Phase::Clean)
            }
            Reply::Seen { state, token, .. } => {
                let phase = Phase::of(state);
                (token > self.token || (token == self.token && self.phase.leads_to(phase)), token, phase)
            }
            _ => unreachable!("`worker_of` selects no {reply:?}"),
        };
        is_possible.then_some(Self { token, phase })
    }
}

/// The sequential specification of one worker.
#[derive(Debug, Clone)]
struct WorkerModel;

impl Model for WorkerModel {
    type State = KnownState;
    type Op = Reply;
    type Metadata = ();

    fn init() -> KnownState {
        KnownState { token: 0, phase: Phase::Cleaning }
    }

    fn step(known: &KnownState, reply: &Reply) -> (bool, KnownState) {
        known.after(*reply).map_or((false, *known), |after| (true, after))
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
        | Reply::Passed { worker, .. }
        | Reply::Seen { worker, .. } => Some(worker),
        Reply::Empty { .. }
        | Reply::Denied { .. }
        | Reply::GrantUnknown { .. }
        | Reply::GrantEnded { .. }
        | Reply::ReturnAbsent { .. }
        | Reply::ReturnUnknown { .. }
        | Reply::Missing { .. }
        | Reply::Cordoned { .. }
        | Reply::Uncordoned { .. }
        | Reply::Placed
        | Reply::Unplaced => None,
    }
}

/// Checks that each worker's calls are linearizable. It does not use the history's facts, so they may be missing.
pub(crate) fn run_checker(interned: &InternedHistory) -> Finding {
    let mut by_worker: BTreeMap<Id, Vec<&CheckedCall>> = BTreeMap::new();
    for call in &interned.calls {
        if let Some(worker) = worker_of(&call.reply) {
            by_worker.entry(worker).or_default().push(call);
        }
    }

    let mut judged = 0;
    let mut violations = Vec::new();
    let mut missing = Vec::new();
    for (worker, calls) in by_worker {
        let name = interned.workers.name(worker);
        let count = calls.len();

        // A call starts with the first attempt of its request, because that may be the one that took effect.
        let history: Vec<Operation<WorkerModel>> =
            calls.iter().map(|call| operation(call.asked, call.returned, call.reply)).collect();
        match search(&history, SEARCH_TIMEOUT) {
            SearchResult::Exists => {}
            SearchResult::None { stuck } => {
                let CheckedCall { op, reply, .. } = calls[stuck];
                violations.push(format!("{name}: no order of {count} calls admits op {op}: {reply:?}"));
            }
            SearchResult::Unknown => {
                missing.push(format!("{name}: the search through {count} calls took over {SEARCH_TIMEOUT:?}"));
                continue;
            }
        }
        judged += count as u64;
    }

    Finding::new("wgl", judged, violations, missing)
}
