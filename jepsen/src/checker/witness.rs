//! A linearizability checker that uses revisions as the witness of the order, and checks every call in one pass.
//!
//! Remuda guarantees that revision order is the linearization order, so no search is needed. The committed facts are
//! replayed through the [model](crate::checker::model), and each response must be true at its revision.
//!
//! * W1: Every acknowledged write is in the log at its revision.
//! * W2: Every response, including a refusal, is true at its revision.
//! * W3: No revision contradicts real time.
//! * W4: A call with an unknown outcome took effect at most once, and after it was sent.
//! * W5: A denied call is not in the log.
//!
//! A log entry holds several commands, so a write must be true at some position within its entry. Reads see whole
//! entries. The cost is O(n log n) in the number of calls and facts.

use std::collections::BTreeMap;

use super::interned_history::{CheckedCall, InternedHistory, Reply};
use super::model::Model;
use super::verdict::Finding;

/// Checks every call against the log.
pub(crate) fn run_checker(interned: &InternedHistory) -> Finding {
    let mut violations = Vec::new();
    let floors = real_time(interned, &mut violations);
    let model = replay(interned, &mut violations);
    violations.extend(model.wrong.iter().cloned());
    check_grants(interned, &model, &floors, &mut violations);
    check_denied_returns(interned, &model, &mut violations);
    let judged = interned.calls.len() + interned.facts.len();
    Finding::new("witness", judged as u64, violations, Vec::new())
}

/// Returns the number of calls whose response has a revision.
pub(crate) fn placed(interned: &InternedHistory) -> usize {
    interned.calls.iter().filter(|call| call.revision.is_some()).count()
}

/// Checks W3: a write's revision exceeds, and a read's is at least, every revision received before the call was sent.
/// Returns that lower bound for each call.
fn real_time(interned: &InternedHistory, violations: &mut Vec<String>) -> Vec<u64> {
    let mut responses: Vec<(u64, u64)> =
        interned.calls.iter().filter_map(|call| Some((call.returned, call.revision?))).collect();
    responses.sort_unstable();

    let mut floor = 0;
    let mut next = 0;
    let mut floors = Vec::with_capacity(interned.calls.len());
    for call in &interned.calls {
        while next < responses.len() && responses[next].0 < call.asked {
            floor = floor.max(responses[next].1);
            next += 1;
        }
        floors.push(floor);

        let stale = matches!(call.reply, Reply::Seen { stale: true, .. } | Reply::Missing { stale: true, .. });
        let Some(revision) = call.revision.filter(|_| !stale) else { continue };
        let late_enough = if call.writes { revision > floor || floor == 0 } else { revision >= floor };
        if !late_enough {
            violations.push(format!(
                "op {}: {:?} at {revision}, though {floor} had been answered before it was sent",
                call.op, call.reply
            ));
        }
    }
    floors
}

/// Checks W1 and W2 by replaying the facts through the model and testing each response at its revision.
fn replay<'a>(interned: &'a InternedHistory, violations: &mut Vec<String>) -> Model<'a> {
    let mut order: Vec<(u64, u32)> =
        (0..).zip(&interned.calls).filter_map(|(index, call)| Some((call.revision?, index))).collect();
    order.sort_unstable();

    let mut model = Model::new(interned);
    let mut next = 0;
    let mut at = 0;
    let mut open: Vec<&CheckedCall> = Vec::new();
    for entry in interned.facts.chunk_by(|a, b| a.revision == b.revision) {
        let revision = entry[0].revision;
        // Entries without facts change nothing, so check their responses against the state before this entry.
        while let Some((named, index)) = order.get(next).copied().filter(|(named, _)| *named < revision) {
            check_at_revision(&model, &interned.calls[index as usize], named, violations);
            next += 1;
        }

        open.clear();
        while let Some((_, index)) = order.get(next).copied().filter(|(named, _)| *named == revision) {
            open.push(&interned.calls[index as usize]);
            next += 1;
        }

        // Reads are checked after the whole entry. A write passes if it holds at any point within it.
        open.retain(|call| !call.writes || model.holds(&call.reply, revision) == Some(false));
        for fact in entry {
            model.apply(fact);
            open.retain(|call| !call.writes || model.holds(&call.reply, revision) == Some(false));
        }
        for call in &open {
            check_at_revision(&model, call, revision, violations);
        }

        model.end_revision();
        at = revision;
    }

    while let Some((named, index)) = order.get(next).copied() {
        check_at_revision(&model, &interned.calls[index as usize], named.max(at), violations);
        next += 1;
    }
    model
}

fn check_at_revision(model: &Model<'_>, call: &CheckedCall, revision: u64, violations: &mut Vec<String>) {
    if model.holds(&call.reply, revision) == Some(false) {
        violations.push(format!("op {}: {:?} is not true at {revision}", call.op, call.reply));
    }
}

/// Checks W4 and W5 for acquires: every grant needs an acquire that was not denied, and must come after that acquire
/// was sent.
fn check_grants(interned: &InternedHistory, model: &Model<'_>, floors: &[u64], violations: &mut Vec<String>) {
    let mut asked: Vec<Option<(bool, u64)>> = vec![None; interned.jobs.len()];
    for (call, floor) in interned.calls.iter().zip(floors) {
        let (job, denied) = match call.reply {
            Reply::Denied { job } => (job, true),
            Reply::Granted { job, .. } | Reply::GrantUnknown { job } | Reply::GrantEnded { job } => (job, false),
            _ => continue,
        };
        let all = asked[job as usize].get_or_insert((true, *floor));
        *all = (all.0 && denied, all.1.min(*floor));
    }
    for (job, grant) in model.grants.iter().enumerate() {
        let Some((revision, ..)) = *grant else { continue };
        let name = || interned.jobs.name(u32::try_from(job).expect("the number of interned names fits in a u32"));
        match asked[job] {
            None => violations.push(format!("{} was granted at {revision} without an acquire", name())),
            Some((true, _)) => violations.push(format!("{} was denied and is granted at {revision}", name())),
            Some((false, floor)) if revision <= floor => {
                violations.push(format!("{} is granted at {revision}, though it was asked for after {floor}", name()));
            }
            Some((false, _)) => {}
        }
    }
}

/// Checks W5 for returns: a lease must not end by a return if every attempt to return it was denied.
fn check_denied_returns(interned: &InternedHistory, model: &Model<'_>, violations: &mut Vec<String>) {
    let mut denied: BTreeMap<(u32, u64), Option<u64>> = BTreeMap::new();
    for call in &interned.calls {
        match call.reply {
            Reply::ReturnAbsent { worker, epoch } => {
                denied.entry((worker, epoch)).or_insert(Some(call.op));
            }
            Reply::Returned { worker, epoch, .. } | Reply::ReturnUnknown { worker, epoch } => {
                denied.insert((worker, epoch), None);
            }
            _ => {}
        }
    }
    for ((worker, epoch), op) in denied {
        if let (Some(op), Some((revision, true))) = (op, model.returns.get(&(worker, epoch))) {
            violations.push(format!("op {op}: the return of epoch {epoch} was denied and began at {revision}"));
        }
    }
}
