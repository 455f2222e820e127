//! Checks that a worker is neither offered nor leased while a declaration or an operator's order applies to it.
//!
//! An obligation begins when the cluster acknowledges it, and ends only when a client sets out to revoke it. Both come
//! from the clients' own records, so no event can excuse an offer, not even the removal of the worker.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use remuda_tests::guarantees::history::Condition::{Available, Busy};
use remuda_tests::guarantees::history::Event;

use super::verdict::Finding;
use crate::history::observations::Detail;

/// Checks every acknowledged obligation against the log. Returns `None` if the run has none.
pub(super) fn run_checker(events: &[Event], details: &[Detail]) -> Option<Finding> {
    let mut transitions: BTreeMap<&str, Vec<&Event>> = BTreeMap::new();
    for event in events.iter().filter(|event| event.moves()) {
        transitions.entry(&event.worker).or_default().push(event);
    }

    // One client makes all calls about a worker, so going backward finds the revocation that follows each obligation.
    let mut next_revocations = BTreeMap::new();
    let mut checked = 0;
    let mut violations = Vec::new();
    for detail in details.iter().rev() {
        match detail {
            Detail::Revoking { worker, after } => {
                next_revocations.insert(worker, *after);
            }
            Detail::Imposed { worker, obligation, revision } => {
                checked += 1;
                let until = next_revocations.get(worker).copied().unwrap_or(u64::MAX);
                let offer = transitions.get(worker.as_str()).and_then(|all| first_offer(all, *revision, until));
                violations.extend(offer.map(|event| {
                    let at = event.position();
                    format!("{at:?} {worker}: in service despite {obligation:?}, which was acknowledged at {revision}")
                }));
            }
            _ => {}
        }
    }

    violations.reverse();
    (checked > 0).then(|| Finding::new("obligations", checked, violations, Vec::new()))
}

/// Returns the transition that left a worker Available at revision `from`, or that offered or leased it after that and
/// up to `until`. A lease that had already begun may continue.
fn first_offer<'a>(transitions: &[&'a Event], from: u64, until: u64) -> Option<&'a Event> {
    let (before, after) = transitions.split_at(transitions.partition_point(|event| event.revision <= from));
    let still_available = before.last().filter(|event| event.to == Some(Available));

    let mut unrevoked = after.iter().take_while(|event| event.revision <= until);
    still_available.or_else(|| unrevoked.find(|event| matches!(event.to, Some(Available | Busy)))).copied()
}
