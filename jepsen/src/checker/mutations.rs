//! Mutations that turn a valid history into an invalid one, used to test the checkers.
//!
//! Each mutation changes one response or event so that the history becomes impossible. A checker that accepts the
//! result has a bug.

use remuda_tests::guarantees::history::{Answer, Call, Condition, Effect};

use super::synthetic::SyntheticHistory;
use crate::plan::seed::RandomStream;

/// A mutation of a history. It returns `false` if the history has nothing to apply it to.
pub(crate) type Mutation = fn(&mut SyntheticHistory, &mut RandomStream) -> bool;

/// All mutations, with their descriptions.
pub(crate) const ALL: [(&str, Mutation); 17] = [
    ("a grant names another worker", other_worker),
    ("a grant names another epoch", other_epoch),
    ("a lease is granted twice", granted_twice),
    ("a worker is refused though one is free", refused_though_free),
    ("a stale lease is renewed", stale_renewed),
    ("a live lease is refused", live_refused),
    ("a read shows the past", read_past),
    ("a read shows another token", read_token),
    ("an acknowledged grant is not in the log", grant_lost),
    ("an acknowledged return is not in the log", return_lost),
    ("a denied acquire is in the log", denied_granted),
    ("a live lease is said to have ended", live_ended),
    ("a token is used again", reuse_token),
    ("the door is gone round", skip_ready_state),
    ("two events are swapped", swapped),
    ("a refusal names the future", refusal_names_future_token),
    ("an answer comes before its time", write_before_invocation),
];

/// Returns the index of a random element that matches `predicate`.
fn find<T>(from: &[T], stream: &mut RandomStream, predicate: impl Fn(&T) -> bool) -> Option<usize> {
    let indexes: Vec<usize> = (0..from.len()).filter(|index| predicate(&from[*index])).collect();
    (!indexes.is_empty()).then(|| *stream.pick(&indexes))
}

fn other_worker(history: &mut SyntheticHistory, stream: &mut RandomStream) -> bool {
    change_grant(history, stream, |worker, _| worker.replace_range(worker.len() - 1.., "x"))
}

fn other_epoch(history: &mut SyntheticHistory, stream: &mut RandomStream) -> bool {
    change_grant(history, stream, |_, epoch| *epoch += 1_000_000_000)
}

fn change_grant(
    history: &mut SyntheticHistory,
    stream: &mut RandomStream,
    change: impl Fn(&mut String, &mut u64),
) -> bool {
    let predicate =
        |op: &remuda_tests::guarantees::history::Op| matches!(op.success(), Some((_, Effect::Granted { .. })));
    let Some(index) = find(&history.ops, stream, predicate) else { return false };
    if let Answer::Ok { effect: Effect::Granted { worker, epoch }, .. } = &mut history.ops[index].answer {
        change(worker, epoch);
    }
    true
}

fn granted_twice(history: &mut SyntheticHistory, stream: &mut RandomStream) -> bool {
    let Some(index) = find(&history.events, stream, |event| event.to == Some(Condition::Busy)) else { return false };
    let mut again = history.events[index].clone();
    again.ordinal += 1;
    again.epoch += 1_000_000_000;
    again.job = "thief".into();
    history.events.insert(index + 1, again);
    true
}

fn refused_though_free(history: &mut SyntheticHistory, stream: &mut RandomStream) -> bool {
    let predicate =
        |op: &remuda_tests::guarantees::history::Op| matches!(op.success(), Some((_, Effect::Granted { .. })));
    let Some(index) = find(&history.ops, stream, predicate) else { return false };
    let Some((revision, _)) = history.ops[index].success() else { return false };
    history.events.retain(|event| event.revision != revision);
    let reason = "NO_AVAILABLE_WORKER".to_owned();
    history.ops[index].answer = Answer::Refused { revision: Some(revision), reason, superseded_by: None };
    true
}

fn stale_renewed(history: &mut SyntheticHistory, stream: &mut RandomStream) -> bool {
    let predicate = |op: &remuda_tests::guarantees::history::Op| {
        matches!((&op.call, &op.answer), (Call::Renew { .. }, Answer::Refused { .. }))
    };
    let Some(index) = find(&history.ops, stream, predicate) else { return false };
    if let Answer::Refused { revision: Some(revision), .. } = history.ops[index].answer {
        history.ops[index].answer = Answer::Ok { revision, effect: Effect::Done };
    }
    true
}

fn live_refused(history: &mut SyntheticHistory, stream: &mut RandomStream) -> bool {
    let predicate = |op: &remuda_tests::guarantees::history::Op| {
        matches!((&op.call, &op.answer), (Call::Renew { .. }, Answer::Ok { .. }))
    };
    let Some(index) = find(&history.ops, stream, predicate) else { return false };
    if let Answer::Ok { revision, .. } = history.ops[index].answer {
        let reason = "STALE_LEASE".to_owned();
        history.ops[index].answer = Answer::Refused { revision: Some(revision), reason, superseded_by: None };
    }
    true
}

/// Moves a read to a revision older than one that was already acknowledged when the read was sent.
fn read_past(history: &mut SyntheticHistory, stream: &mut RandomStream) -> bool {
    let heard_before = |invoked: u64| {
        let heard = history.ops.iter().filter(|op| op.returned_at.is_some_and(|at| at < invoked));
        heard.filter_map(|op| Some(op.success()?.0)).max().unwrap_or(0)
    };
    let predicate = |op: &remuda_tests::guarantees::history::Op| {
        matches!(op.success(), Some((_, Effect::Seen { .. }))) && heard_before(op.invoked_at) > 1
    };
    let Some(index) = find(&history.ops, stream, predicate) else { return false };
    let floor = heard_before(history.ops[index].invoked_at);
    if let Answer::Ok { revision, .. } = &mut history.ops[index].answer {
        *revision = floor - 1;
    }
    true
}

fn read_token(history: &mut SyntheticHistory, stream: &mut RandomStream) -> bool {
    let predicate = |op: &remuda_tests::guarantees::history::Op| matches!(op.success(), Some((_, Effect::Seen { .. })));
    let Some(index) = find(&history.ops, stream, predicate) else { return false };
    if let Answer::Ok { effect: Effect::Seen { token, .. }, .. } = &mut history.ops[index].answer {
        *token += 1;
    }
    true
}

fn grant_lost(history: &mut SyntheticHistory, stream: &mut RandomStream) -> bool {
    drop_event_of(history, stream, |effect| matches!(effect, Effect::Granted { .. }))
}

fn return_lost(history: &mut SyntheticHistory, stream: &mut RandomStream) -> bool {
    drop_event_of(history, stream, |effect| matches!(effect, Effect::Returned { .. }))
}

fn drop_event_of(history: &mut SyntheticHistory, stream: &mut RandomStream, which: fn(&Effect) -> bool) -> bool {
    let predicate = |op: &remuda_tests::guarantees::history::Op| op.success().is_some_and(|(_, effect)| which(effect));
    let Some(index) = find(&history.ops, stream, predicate) else { return false };
    let Some((revision, _)) = history.ops[index].success() else { return false };
    history.events.retain(|event| event.revision != revision);
    true
}

fn denied_granted(history: &mut SyntheticHistory, stream: &mut RandomStream) -> bool {
    let predicate =
        |op: &remuda_tests::guarantees::history::Op| matches!(op.success(), Some((_, Effect::Granted { .. })));
    let Some(index) = find(&history.ops, stream, predicate) else { return false };
    history.ops[index].answer = Answer::Absent { reason: "NO_LEADER".into() };
    true
}

/// Returns the refusal that a retried acquire gets at `revision` if its lease has already ended.
fn lease_ended(revision: u64) -> Answer {
    Answer::Refused { revision: Some(revision), reason: "LEASE_ENDED".into(), superseded_by: None }
}

fn live_ended(history: &mut SyntheticHistory, stream: &mut RandomStream) -> bool {
    let predicate =
        |op: &remuda_tests::guarantees::history::Op| matches!(op.success(), Some((_, Effect::Granted { .. })));
    let Some(index) = find(&history.ops, stream, predicate) else { return false };
    let Some((revision, _)) = history.ops[index].success() else { return false };
    history.ops[index].answer = lease_ended(revision);
    true
}

fn reuse_token(history: &mut SyntheticHistory, stream: &mut RandomStream) -> bool {
    let predicate = |event: &remuda_tests::guarantees::history::Event| event.to == Some(Condition::Busy);
    let Some(index) = find(&history.events, stream, predicate) else { return false };
    history.events[index].epoch = 1;
    true
}

fn skip_ready_state(history: &mut SyntheticHistory, stream: &mut RandomStream) -> bool {
    let ready = |event: &remuda_tests::guarantees::history::Event| event.to == Some(Condition::Ready);
    let Some(index) = find(&history.events, stream, ready) else { return false };
    history.events.remove(index);
    history.events[index].from = Some(Condition::Cleaning);
    history.events[index].ordinal = 0;
    true
}

fn swapped(history: &mut SyntheticHistory, stream: &mut RandomStream) -> bool {
    let index = stream.index(history.events.len() - 1);
    history.events.swap(index, index + 1);
    true
}

fn refusal_names_future_token(history: &mut SyntheticHistory, stream: &mut RandomStream) -> bool {
    let predicate = |op: &remuda_tests::guarantees::history::Op| {
        matches!(
            &op.answer,
            Answer::Refused { reason, .. } if reason == "STALE_LEASE"
        )
    };
    let Some(index) = find(&history.ops, stream, predicate) else { return false };
    if let Answer::Refused { superseded_by, .. } = &mut history.ops[index].answer {
        *superseded_by = Some(1_000_000_000);
    }
    true
}

/// Delays a write's invocation until after responses with higher revisions were received.
fn write_before_invocation(history: &mut SyntheticHistory, stream: &mut RandomStream) -> bool {
    let last = history.ops.iter().filter_map(|op| op.returned_at).max().unwrap_or(0);
    let first_half = |op: &remuda_tests::guarantees::history::Op| {
        op.writes() && op.success().is_some() && op.returned_at.is_some_and(|at| at < last / 2)
    };
    let Some(index) = find(&history.ops, stream, first_half) else { return false };
    history.ops[index].invoked_at = last + 1;
    history.ops[index].returned_at = Some(last + 2);
    true
}

#[cfg(test)]
mod tests {
    use remuda_tests::guarantees::history::Op;

    use super::*;
    use crate::checker::interned_history::InternedHistory;
    use crate::checker::synthetic::{Shape, make};
    use crate::checker::verdict::Validity;
    use crate::checker::witness;
    use crate::plan::seed::Seed;

    const SHAPE: Shape = Shape { workers: 5, clients: 6, calls: 300, stale: 150, lost: 30 };

    #[test]
    fn good_histories_are_accepted() {
        for seed in 0..200 {
            let history = make(seed, SHAPE);
            let found = witness::run_checker(&InternedHistory::new(&history.events, &history.ops, &[]));
            assert_eq!(found.validity, Validity::Valid, "seed {seed}: {:#?}", found.violations);
            assert!(found.judged > 300, "seed {seed}: only {} items were checked", found.judged);
        }
    }

    #[test]
    fn accepts_lease_ended_response_after_the_lease_ends() {
        for seed in 0..60 {
            let mut history = make(seed, SHAPE);
            let end_of = |op: &Op| {
                let Some((_, Effect::Granted { epoch, .. })) = op.success() else { return None };
                let end =
                    history.events.iter().find(|event| event.from == Some(Condition::Busy) && event.epoch == *epoch);
                end.map(|event| event.revision)
            };
            let ended = history.ops.iter().enumerate().find_map(|(index, op)| Some((index, end_of(op)?)));
            let (index, end) = ended.expect("the history contains the end of a lease");
            // Delay the response, because a client cannot learn of the lease's end before it happens.
            let last = history.ops.iter().filter_map(|op| op.returned_at).max().unwrap_or(0);
            (history.ops[index].answer, history.ops[index].returned_at) = (lease_ended(end), Some(last + 1));
            let found = witness::run_checker(&InternedHistory::new(&history.events, &history.ops, &[]));
            assert_eq!(found.validity, Validity::Valid, "seed {seed}: {:#?}", found.violations);
        }
    }

    #[test]
    fn witness_detects_every_mutation() {
        for (name, mutation) in ALL {
            let mut applied = 0;
            for seed in 0..60 {
                let mut history = make(seed, SHAPE);
                let mut stream = Seed(seed).stream(name);
                if !mutation(&mut history, &mut stream) {
                    continue;
                }
                applied += 1;
                let found = witness::run_checker(&InternedHistory::new(&history.events, &history.ops, &[]));
                assert_eq!(found.validity, Validity::Invalid, "{name}, seed {seed}, was not detected");
            }
            assert!(applied >= 50, "{name} was applied only {applied} times");
        }
    }
}
