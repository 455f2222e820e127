//! Mutations that turn a valid history into an invalid one, used to test the checkers.
//!
//! Each mutation changes one response or event so that the history becomes impossible. A checker that accepts the
//! result has a bug.

use remuda_tests::guarantees::history::{Answer, Call, Condition, Effect};

use crate::seed::Stream;
use crate::synthetic::SyntheticHistory;

/// A mutation of a history. It returns `false` if the history has nothing to apply it to.
pub(crate) type Lie = fn(&mut SyntheticHistory, &mut Stream) -> bool;

/// All mutations, with their descriptions.
pub(crate) const ALL: [(&str, Lie); 17] = [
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
    ("a token is used again", token_again),
    ("the door is gone round", round_the_door),
    ("two events are swapped", swapped),
    ("a refusal names the future", newer_than_newest),
    ("an answer comes before its time", before_its_time),
];

/// Returns the index of a random element that matches `predicate`.
fn find<T>(from: &[T], stream: &mut Stream, fits: impl Fn(&T) -> bool) -> Option<usize> {
    let places: Vec<usize> = (0..from.len()).filter(|place| fits(&from[*place])).collect();
    (!places.is_empty()).then(|| *stream.pick(&places))
}

fn other_worker(made: &mut SyntheticHistory, stream: &mut Stream) -> bool {
    change_grant(made, stream, |worker, _| worker.replace_range(worker.len() - 1.., "x"))
}

fn other_epoch(made: &mut SyntheticHistory, stream: &mut Stream) -> bool {
    change_grant(made, stream, |_, epoch| *epoch += 1_000_000_000)
}

fn change_grant(made: &mut SyntheticHistory, stream: &mut Stream, change: impl Fn(&mut String, &mut u64)) -> bool {
    let fits = |op: &remuda_tests::guarantees::history::Op| matches!(op.success(), Some((_, Effect::Granted { .. })));
    let Some(place) = find(&made.ops, stream, fits) else { return false };
    if let Answer::Ok { effect: Effect::Granted { worker, epoch }, .. } = &mut made.ops[place].answer {
        change(worker, epoch);
    }
    true
}

fn granted_twice(made: &mut SyntheticHistory, stream: &mut Stream) -> bool {
    let Some(place) = find(&made.events, stream, |event| event.to == Some(Condition::Busy)) else { return false };
    let mut again = made.events[place].clone();
    again.ordinal += 1;
    again.epoch += 1_000_000_000;
    again.job = "thief".into();
    made.events.insert(place + 1, again);
    true
}

fn refused_though_free(made: &mut SyntheticHistory, stream: &mut Stream) -> bool {
    let fits = |op: &remuda_tests::guarantees::history::Op| matches!(op.success(), Some((_, Effect::Granted { .. })));
    let Some(place) = find(&made.ops, stream, fits) else { return false };
    let Some((revision, _)) = made.ops[place].success() else { return false };
    made.events.retain(|event| event.revision != revision);
    let reason = "NO_AVAILABLE_WORKER".to_owned();
    made.ops[place].answer = Answer::Refused { revision: Some(revision), reason, superseded_by: None };
    true
}

fn stale_renewed(made: &mut SyntheticHistory, stream: &mut Stream) -> bool {
    let fits = |op: &remuda_tests::guarantees::history::Op| {
        matches!((&op.call, &op.answer), (Call::Renew { .. }, Answer::Refused { .. }))
    };
    let Some(place) = find(&made.ops, stream, fits) else { return false };
    if let Answer::Refused { revision: Some(revision), .. } = made.ops[place].answer {
        made.ops[place].answer = Answer::Ok { revision, effect: Effect::Done };
    }
    true
}

fn live_refused(made: &mut SyntheticHistory, stream: &mut Stream) -> bool {
    let fits = |op: &remuda_tests::guarantees::history::Op| {
        matches!((&op.call, &op.answer), (Call::Renew { .. }, Answer::Ok { .. }))
    };
    let Some(place) = find(&made.ops, stream, fits) else { return false };
    if let Answer::Ok { revision, .. } = made.ops[place].answer {
        let reason = "STALE_LEASE".to_owned();
        made.ops[place].answer = Answer::Refused { revision: Some(revision), reason, superseded_by: None };
    }
    true
}

/// Moves a read to a revision older than one that was already acknowledged when the read was sent.
fn read_past(made: &mut SyntheticHistory, stream: &mut Stream) -> bool {
    let heard_before = |invoked: u64| {
        let heard = made.ops.iter().filter(|op| op.returned_at.is_some_and(|at| at < invoked));
        heard.filter_map(|op| Some(op.success()?.0)).max().unwrap_or(0)
    };
    let fits = |op: &remuda_tests::guarantees::history::Op| {
        matches!(op.success(), Some((_, Effect::Seen { .. }))) && heard_before(op.invoked_at) > 1
    };
    let Some(place) = find(&made.ops, stream, fits) else { return false };
    let floor = heard_before(made.ops[place].invoked_at);
    if let Answer::Ok { revision, .. } = &mut made.ops[place].answer {
        *revision = floor - 1;
    }
    true
}

fn read_token(made: &mut SyntheticHistory, stream: &mut Stream) -> bool {
    let fits = |op: &remuda_tests::guarantees::history::Op| matches!(op.success(), Some((_, Effect::Seen { .. })));
    let Some(place) = find(&made.ops, stream, fits) else { return false };
    if let Answer::Ok { effect: Effect::Seen { token, .. }, .. } = &mut made.ops[place].answer {
        *token += 1;
    }
    true
}

fn grant_lost(made: &mut SyntheticHistory, stream: &mut Stream) -> bool {
    lose(made, stream, |effect| matches!(effect, Effect::Granted { .. }))
}

fn return_lost(made: &mut SyntheticHistory, stream: &mut Stream) -> bool {
    lose(made, stream, |effect| matches!(effect, Effect::Returned { .. }))
}

fn lose(made: &mut SyntheticHistory, stream: &mut Stream, which: fn(&Effect) -> bool) -> bool {
    let fits = |op: &remuda_tests::guarantees::history::Op| op.success().is_some_and(|(_, effect)| which(effect));
    let Some(place) = find(&made.ops, stream, fits) else { return false };
    let Some((revision, _)) = made.ops[place].success() else { return false };
    made.events.retain(|event| event.revision != revision);
    true
}

fn denied_granted(made: &mut SyntheticHistory, stream: &mut Stream) -> bool {
    let fits = |op: &remuda_tests::guarantees::history::Op| matches!(op.success(), Some((_, Effect::Granted { .. })));
    let Some(place) = find(&made.ops, stream, fits) else { return false };
    made.ops[place].answer = Answer::Absent { reason: "NO_LEADER".into() };
    true
}

/// Returns the refusal that a retried acquire gets at `revision` if its lease has already ended.
fn lease_ended(revision: u64) -> Answer {
    Answer::Refused { revision: Some(revision), reason: "LEASE_ENDED".into(), superseded_by: None }
}

fn live_ended(made: &mut SyntheticHistory, stream: &mut Stream) -> bool {
    let fits = |op: &remuda_tests::guarantees::history::Op| matches!(op.success(), Some((_, Effect::Granted { .. })));
    let Some(place) = find(&made.ops, stream, fits) else { return false };
    let Some((revision, _)) = made.ops[place].success() else { return false };
    made.ops[place].answer = lease_ended(revision);
    true
}

fn token_again(made: &mut SyntheticHistory, stream: &mut Stream) -> bool {
    let fits = |event: &remuda_tests::guarantees::history::Event| event.to == Some(Condition::Busy);
    let Some(place) = find(&made.events, stream, fits) else { return false };
    made.events[place].epoch = 1;
    true
}

fn round_the_door(made: &mut SyntheticHistory, stream: &mut Stream) -> bool {
    let ready = |event: &remuda_tests::guarantees::history::Event| event.to == Some(Condition::Ready);
    let Some(place) = find(&made.events, stream, ready) else { return false };
    made.events.remove(place);
    made.events[place].from = Some(Condition::Cleaning);
    made.events[place].ordinal = 0;
    true
}

fn swapped(made: &mut SyntheticHistory, stream: &mut Stream) -> bool {
    let place = stream.index(made.events.len() - 1);
    made.events.swap(place, place + 1);
    true
}

fn newer_than_newest(made: &mut SyntheticHistory, stream: &mut Stream) -> bool {
    let fits = |op: &remuda_tests::guarantees::history::Op| matches!(&op.answer, Answer::Refused { reason, .. } if reason == "STALE_LEASE");
    let Some(place) = find(&made.ops, stream, fits) else { return false };
    if let Answer::Refused { superseded_by, .. } = &mut made.ops[place].answer {
        *superseded_by = Some(1_000_000_000);
    }
    true
}

/// Delays a write's invocation until after responses with higher revisions were received.
fn before_its_time(made: &mut SyntheticHistory, stream: &mut Stream) -> bool {
    let last = made.ops.iter().filter_map(|op| op.returned_at).max().unwrap_or(0);
    let first_half = |op: &remuda_tests::guarantees::history::Op| {
        op.writes() && op.success().is_some() && op.returned_at.is_some_and(|at| at < last / 2)
    };
    let Some(place) = find(&made.ops, stream, first_half) else { return false };
    made.ops[place].invoked_at = last + 1;
    made.ops[place].returned_at = Some(last + 2);
    true
}

#[cfg(test)]
mod tests {
    use remuda_tests::guarantees::history::Op;

    use super::*;
    use crate::seed::Seed;
    use crate::synthetic::{Shape, make};
    use crate::trial::Trial;
    use crate::verdict::Validity;
    use crate::witness;

    const SHAPE: Shape = Shape { workers: 5, clients: 6, calls: 300, stale: 150, lost: 30 };

    #[test]
    fn good_histories_are_accepted() {
        for seed in 0..200 {
            let made = make(seed, SHAPE);
            let found = witness::judge(&Trial::new(&made.events, &made.ops, &[]));
            assert_eq!(found.validity, Validity::Valid, "seed {seed}: {:#?}", found.violations);
            assert!(found.judged > 300, "seed {seed}: only {} judged", found.judged);
        }
    }

    #[test]
    fn an_answer_that_came_after_the_end_of_the_lease_is_believed() {
        for seed in 0..60 {
            let mut made = make(seed, SHAPE);
            let end_of = |op: &Op| {
                let Some((_, Effect::Granted { epoch, .. })) = op.success() else { return None };
                let end = made.events.iter().find(|event| event.from == Some(Condition::Busy) && event.epoch == *epoch);
                end.map(|event| event.revision)
            };
            let ended = made.ops.iter().enumerate().find_map(|(place, op)| Some((place, end_of(op)?)));
            let (place, end) = ended.expect("a lease ends");
            // Delay the response, because a client cannot learn of the lease's end before it happens.
            let last = made.ops.iter().filter_map(|op| op.returned_at).max().unwrap_or(0);
            (made.ops[place].answer, made.ops[place].returned_at) = (lease_ended(end), Some(last + 1));
            let found = witness::judge(&Trial::new(&made.events, &made.ops, &[]));
            assert_eq!(found.validity, Validity::Valid, "seed {seed}: {:#?}", found.violations);
        }
    }

    #[test]
    fn every_lie_is_found_every_time() {
        for (name, lie) in ALL {
            let mut lies = 0;
            for seed in 0..60 {
                let mut made = make(seed, SHAPE);
                let mut stream = Seed(seed).stream(name);
                if !lie(&mut made, &mut stream) {
                    continue;
                }
                lies += 1;
                let found = witness::judge(&Trial::new(&made.events, &made.ops, &[]));
                assert_eq!(found.validity, Validity::Invalid, "{name}, seed {seed}, was not detected");
            }
            assert!(lies >= 50, "{name} was made only {lies} times");
        }
    }
}
