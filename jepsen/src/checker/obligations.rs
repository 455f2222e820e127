//! Checks that a worker is neither offered nor leased while a declaration or an operator's order applies to it.
//!
//! An obligation begins when the cluster acknowledges it, and ends only when a client sets out to revoke it. Both come
//! from the clients' own records, so no event can excuse an offer, not even the removal of the worker. Undoing a
//! selection's order does not revoke the other obligations.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use remuda_tests::guarantees::history::Condition::{Available, Busy};
use remuda_tests::guarantees::history::Event;

use super::verdict::Finding;
use crate::history::observations::{Detail, Obligation, OrderSource};

/// Checks every acknowledged obligation against the log. Returns `None` if the run has none.
pub(super) fn run_checker(events: &[Event], details: &[Detail]) -> Option<Finding> {
    let mut transitions: BTreeMap<&str, Vec<&Event>> = BTreeMap::new();
    for event in events.iter().filter(|event| event.moves()) {
        transitions.entry(&event.worker).or_default().push(event);
    }

    // One client makes all calls about a worker, so going backward finds the revocations that follow each obligation.
    let mut later_revocations: BTreeMap<&String, Vec<(&Option<OrderSource>, u64)>> = BTreeMap::new();
    let mut checked = 0;
    let mut violations = Vec::new();
    for detail in details.iter().rev() {
        match detail {
            Detail::Revoking { worker, after, source } => {
                later_revocations.entry(worker).or_default().push((source, *after));
            }
            Detail::Imposed { worker, obligation, revision, source } => {
                checked += 1;
                let revocations = later_revocations.get(worker).into_iter().flatten();
                let applicable =
                    revocations.filter(|(revoker, _)| may_revoke(revoker.as_ref(), source.as_ref(), *obligation));
                let until = applicable.map(|(_, after)| *after).min().unwrap_or(u64::MAX);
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

/// Returns `true` if a revocation may end an obligation, given the sources of both.
///
/// The clients use a selection only to undo its own orders. It may then also end the orders that have no source, but
/// neither a declaration nor an order that was given in another way.
fn may_revoke(revoker: Option<&OrderSource>, source: Option<&OrderSource>, obligation: Obligation) -> bool {
    match (revoker, source) {
        (None | Some(OrderSource::Worker), _) => true,
        (Some(OrderSource::Selection(_)), None) => !matches!(obligation, Obligation::Broken | Obligation::DoNotReuse),
        (Some(selection), Some(source)) => selection == source,
    }
}

/// Returns the transition that left a worker Available at revision `from`, or that offered or leased it after that and
/// up to `until`. A lease that had already begun may continue.
fn first_offer<'a>(transitions: &[&'a Event], from: u64, until: u64) -> Option<&'a Event> {
    let (before, after) = transitions.split_at(transitions.partition_point(|event| event.revision <= from));
    let still_available = before.last().filter(|event| event.to == Some(Available));

    let mut unrevoked = after.iter().take_while(|event| event.revision <= until);
    still_available.or_else(|| unrevoked.find(|event| matches!(event.to, Some(Available | Busy)))).copied()
}
