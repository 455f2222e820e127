//! Checks `linearizable`: the revision order is a valid linearization of all writes, and of all reads that did not ask
//! for stale data.
//!
//! Because each response names its revision, the check needs only one pass. No revision may contradict real-time order,
//! each read must match the log at its revision, and a "no worker available" refusal must be true at its revision.
//!
//! If a pool frees more workers at once than one entry can grant, it may refuse an acquire while some are still free.
//! This cannot happen in histories with fewer than 256 workers.

use std::collections::{BTreeMap, BTreeSet};

use super::Verdict;
use super::history::{Answer, Call, Condition, Effect, Event, History, Lives, Op};

/// Checks that the calls in `history` are linearizable in revision order.
pub fn judge(history: &History) -> Verdict {
    let mut verdict = Verdict::new("linearizable");
    check_real_time_order(history, &mut verdict);
    check_reads(history, &mut verdict);
    check_no_worker_refusals(history, &mut verdict);
    verdict
}

/// Returns the revision in the op's response, if it has one.
fn revision(op: &Op) -> Option<u64> {
    match &op.answer {
        Answer::Ok { revision, .. } => Some(*revision),
        Answer::Refused { revision, .. } => *revision,
        Answer::Absent { .. } | Answer::Unknown { .. } => None,
    }
}

fn is_stale(op: &Op) -> bool {
    matches!(op.call, Call::Read { stale: true, .. })
}

/// Checks real-time order. A write must have a higher revision than every response received before it was first sent,
/// and a read must not have a lower one.
fn check_real_time_order(history: &History, verdict: &mut Verdict) {
    let mut first_sent = BTreeMap::new();
    for op in &history.ops {
        if let Some(id) = op.request() {
            let sent = first_sent.entry(id).or_insert(op.invoked_at);
            *sent = op.invoked_at.min(*sent);
        }
    }
    let sent_at = |op: &Op| op.request().map_or(op.invoked_at, |id| first_sent[&id]);
    let mut sent: Vec<_> = history.ops.iter().filter(|op| !is_stale(op) && revision(op).is_some()).collect();
    sent.sort_by_cached_key(|op| sent_at(op));
    let mut responses: Vec<_> = history.ops.iter().filter_map(|op| Some((op.returned_at?, revision(op)?))).collect();
    responses.sort_unstable();
    let mut floor = 0;
    let mut next = 0;
    for op in sent {
        while next < responses.len() && responses[next].0 < sent_at(op) {
            floor = floor.max(responses[next].1);
            next += 1;
        }
        let at = revision(op).expect("only operations with a revision are left");
        let late_enough = if op.writes() { at > floor || floor == 0 } else { at >= floor };
        verdict.require(late_enough, || {
            format!("op {}: {:?} at {at}, though {floor} had been answered before it was sent", op.id, op.call)
        });
    }
}

/// Checks that each read matches the state of the log at its revision.
fn check_reads(history: &History, verdict: &mut Verdict) {
    let lives = history.lives();
    for op in &history.ops {
        let (Call::Read { worker, .. }, Some((at, effect))) = (&op.call, op.success()) else { continue };
        let last = lives.at(worker, at);
        if last.is_none() && history.from_revision > 0 {
            continue;
        }
        let right = match effect {
            Effect::Seen { state, token } => {
                last.is_some_and(|event| event.to == Some(*state)) && newest_token(&lives, worker, at) == *token
            }
            Effect::Missing => last.is_none_or(|event| event.to.is_none()),
            Effect::Done
            | Effect::Granted { .. }
            | Effect::Returned { .. }
            | Effect::Opened { .. }
            | Effect::Judged { .. } => false,
        };
        verdict.require(right, || format!("op {}: {worker} read as {effect:?} at {at}, the log has {last:?}", op.id));
    }
}

/// Returns the worker's newest epoch or run token as of revision `at`.
fn newest_token(lives: &Lives<'_>, worker: &str, at: u64) -> u64 {
    let drawn = |event: &&&Event| matches!(event.to, Some(Condition::Busy | Condition::Cleaning));
    let last = lives.of(worker).iter().rev().filter(|event| event.revision <= at).find(drawn);
    last.map_or(0, |event| if event.to == Some(Condition::Busy) { event.epoch } else { event.run })
}

/// Checks that no worker was free when an acquire without a selector was refused for lack of workers.
fn check_no_worker_refusals(history: &History, verdict: &mut Verdict) {
    let mut refused: Vec<(u64, &str, u64)> = history.ops.iter().filter_map(no_worker_refusal).collect();
    refused.sort_unstable();
    let mut free: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    let mut next = 0;
    let events: Vec<_> = history.events.iter().filter(|event| event.moves()).collect();
    for (at, pool, op) in refused {
        while next < events.len() && events[next].revision < at {
            update_free_workers(&mut free, events[next]);
            next += 1;
        }
        let within = events[next..].iter().take_while(|event| event.revision == at);
        let moved: BTreeSet<&str> = within.map(|event| event.worker.as_str()).collect();
        let left = free.get(pool).and_then(|free| free.difference(&moved).next());
        verdict.require(left.is_none(), || format!("op {op}: {pool} had no worker at {at}, but {left:?} was free"));
    }
}

fn no_worker_refusal(op: &Op) -> Option<(u64, &str, u64)> {
    match (&op.call, &op.answer) {
        (Call::Acquire { pool, any: true, .. }, Answer::Refused { revision: Some(at), reason, .. })
            if reason == "NO_AVAILABLE_WORKER" =>
        {
            Some((*at, pool, op.id))
        }
        _ => None,
    }
}

fn update_free_workers<'a>(free: &mut BTreeMap<&'a str, BTreeSet<&'a str>>, event: &'a Event) {
    let pool = event.worker.rsplit_once('/').map_or("", |(pool, _)| pool);
    let workers = free.entry(pool).or_default();
    if event.to == Some(Condition::Available) {
        workers.insert(&event.worker);
    } else {
        workers.remove(event.worker.as_str());
    }
}

#[cfg(test)]
mod tests {
    use super::super::sample::{assert_rejected, valid_history};
    use super::*;

    #[test]
    fn write_ordered_before_an_earlier_response_is_rejected() {
        let mut bad = valid_history();
        let last = bad.ops.last().unwrap().clone();
        bad.ops.push(Op {
            id: 99,
            invoked_at: last.returned_at.unwrap() + 1,
            returned_at: last.returned_at.map(|at| at + 2),
            request_id: None,
            call: Call::Operate { worker: "p/w".into(), verb: "cordon".into() },
            answer: Answer::Ok { revision: 1, effect: Effect::Done },
            ..last
        });
        assert_rejected(judge, &bad, "had been answered before");
    }

    #[test]
    fn a_stale_read_that_was_not_asked_for_is_rejected() {
        let mut bad = valid_history();
        let read = bad.ops.iter_mut().find(|op| matches!(op.call, Call::Read { .. })).unwrap();
        read.answer = Answer::Ok { revision: 2, effect: Effect::Seen { state: Condition::Cleaning, token: 10 } };
        assert_rejected(judge, &bad, "had been answered before");
    }

    #[test]
    fn read_of_a_state_that_never_existed_is_rejected() {
        let mut bad = valid_history();
        let read = bad.ops.iter_mut().find(|op| matches!(op.call, Call::Read { .. })).unwrap();
        let Answer::Ok { effect, .. } = &mut read.answer else { unreachable!() };
        *effect = Effect::Seen { state: Condition::Lost, token: 1 };
        assert_rejected(judge, &bad, "the log has");
    }

    #[test]
    fn no_worker_while_one_is_free_is_rejected() {
        let mut bad = valid_history();
        let free = bad.events.iter().rfind(|event| event.to == Some(Condition::Available)).unwrap().revision;
        bad.to_revision = free + 5;
        let last = bad.ops.last().unwrap().clone();
        bad.ops.push(Op {
            id: 99,
            invoked_at: last.returned_at.unwrap() + 1,
            request_id: None,
            call: Call::Acquire { pool: "p".into(), job: "j99".into(), wait_ms: 0, any: true },
            answer: Answer::Refused {
                revision: Some(free + 5),
                reason: "NO_AVAILABLE_WORKER".into(),
                superseded_by: None,
            },
            ..last
        });
        assert_rejected(judge, &bad, "was free");
    }
}
