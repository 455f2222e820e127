//! Cross-checks the two linearizability checkers on small random histories.
//!
//! The witness checker needs a log, but Porcupine does not. So for each history, every order of calls that real time
//! allows is turned into a log and given to the witness. The witness accepts the history if any of these logs passes.
//! Porcupine, which has an independent model, must reach the same verdict. Half of the histories are randomly mutated,
//! which makes most of those invalid.

use std::num::NonZero;
use std::thread::{self, available_parallelism};

use remuda_tests::guarantees::history::{Answer, Condition, Effect};

use crate::checker::interned_history::{CheckedCall, Ending, Fact, InternedHistory, Kind, Reply};
use crate::checker::interner::NONE;
use crate::checker::synthetic::{Shape, SyntheticHistory, make};
use crate::checker::verdict::Validity;
use crate::checker::wgl::operation;
use crate::checker::wgl::pool::Pool;
use crate::checker::witness;
use crate::plan::seed::{RandomStream, Seed};

/// The result of comparing the two checkers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Agreement {
    /// The number of histories that both checkers accept.
    pub(crate) accepted: u64,
    /// The number of histories that both checkers reject.
    pub(crate) rejected: u64,
    /// The first seed on which the checkers disagree.
    pub(crate) differs: Option<u64>,
}

/// Compares the checkers on `count` histories with consecutive seeds starting at `from`, using all CPUs.
pub(crate) fn compare(from: u64, count: u64) -> Agreement {
    let seeds = from..from + count;
    let parts = available_parallelism().map_or(1, NonZero::get);
    let found: Vec<Agreement> = thread::scope(|scope| {
        let begin = |first| scope.spawn(move || compare_all((first..from + count).step_by(parts)));
        let begun: Vec<_> = seeds.take(parts).map(begin).collect();
        begun.into_iter().map(|part| part.join().expect("no checker panics")).collect()
    });
    Agreement {
        accepted: found.iter().map(|part| part.accepted).sum(),
        rejected: found.iter().map(|part| part.rejected).sum(),
        differs: found.iter().filter_map(|part| part.differs).min(),
    }
}

fn compare_all(seeds: impl Iterator<Item = u64>) -> Agreement {
    let mut agreement = Agreement::default();
    for seed in seeds {
        let interned = small_trial(seed);
        let searched = match interned.workers.len() {
            1 => is_linearizable::<1>(&interned.calls),
            2 => is_linearizable::<2>(&interned.calls),
            workers => unreachable!("a small history has no {workers} workers"),
        };
        let witnessed = some_log_passes(interned);
        match (searched, witnessed) {
            (true, true) => agreement.accepted += 1,
            (false, false) => agreement.rejected += 1,
            (true, false) | (false, true) => {
                agreement.differs = Some(seed);
                break;
            }
        }
    }
    agreement
}

/// Generates a history of a few calls. For odd seeds, responses and timestamps are mutated.
fn small_trial(seed: u64) -> InternedHistory {
    let mut stream = Seed(seed).stream("agreement");
    let shape = Shape {
        workers: stream.index(2) + 1,
        clients: stream.index(3) + 1,
        calls: stream.index(4) + 4,
        stale: 300,
        lost: 0,
    };
    let mut history = make(seed, shape);
    if seed % 2 == 1 {
        for _ in 0..3 {
            mutate(&mut history, &mut stream);
        }
    }
    // Treat calls without a response as returning after the end of the history.
    let last = history.ops.iter().filter_map(|op| op.returned_at).max().unwrap_or(0);
    for op in &mut history.ops {
        op.returned_at.get_or_insert(last + 1);
    }
    InternedHistory::new(&history.events, &history.ops, &[])
}

/// Randomly mutates the response or the timing of one call.
fn mutate(history: &mut SyntheticHistory, stream: &mut RandomStream) {
    let tokens: Vec<u64> = history.events.iter().map(|event| event.epoch.max(event.run)).collect();
    let index = stream.index(history.ops.len());
    let other = history.ops[stream.index(history.ops.len())].answer.clone();
    let op = &mut history.ops[index];

    match stream.below(4) {
        0 => match &mut op.answer {
            Answer::Ok {
                effect: Effect::Granted { epoch: token, .. } | Effect::Returned { return_id: token }, ..
            } => {
                *token = *stream.pick(&tokens);
            }
            Answer::Ok { effect: Effect::Seen { state, .. }, .. } => {
                *state = *stream.pick(&[Condition::Available, Condition::Busy, Condition::Cleaning]);
            }
            Answer::Refused { superseded_by: Some(newer), .. } => *newer = *stream.pick(&tokens),
            _ => {}
        },
        1 => {
            // Substitute the response of another call of the same kind.
            let fits = std::mem::discriminant(&op.answer) == std::mem::discriminant(&other);
            if fits && same_effect(&op.answer, &other) {
                op.answer = other;
            }
        }
        2 => {
            let later = stream.between(1, 3_000);
            op.invoked_at += later;
            op.returned_at = op.returned_at.map(|at| at + later);
        }
        _ => {
            op.invoked_at = op.invoked_at.saturating_sub(stream.between(1, 3_000));
        }
    }
}

fn same_effect(a: &Answer, b: &Answer) -> bool {
    match (a, b) {
        (Answer::Ok { effect: a, .. }, Answer::Ok { effect: b, .. }) => {
            std::mem::discriminant(a) == std::mem::discriminant(b)
        }
        (Answer::Refused { reason: a, .. }, Answer::Refused { reason: b, .. }) => a == b,
        _ => false,
    }
}

fn is_linearizable<const WORKERS: usize>(calls: &[CheckedCall]) -> bool {
    let history = calls.iter().map(|call| operation::<Pool<WORKERS>>(call.invoked, call.returned, call.reply));
    porcupine_rs::check_operations(&history.collect::<Vec<_>>())
}

/// Returns `true` if the witness accepts any log that the calls could have produced.
fn some_log_passes(mut interned: InternedHistory) -> bool {
    let setup = interned.workers.len() * 2;
    interned.facts.retain(|fact| fact.revision <= setup as u64);
    let mut remaining: Vec<usize> = (0..interned.calls.len()).collect();
    let mut order = Vec::new();
    extend(&mut interned, &mut remaining, &mut order, setup as u64)
}

/// Recursively extends `order` with each remaining call that real time allows next. Returns `true` if any complete
/// order passes.
fn extend(interned: &mut InternedHistory, remaining: &mut Vec<usize>, order: &mut Vec<usize>, setup: u64) -> bool {
    if remaining.is_empty() {
        return passes(interned, order, setup);
    }
    let first_return = remaining.iter().map(|call| interned.calls[*call].returned).min().unwrap_or(u64::MAX);
    for index in 0..remaining.len() {
        let call = remaining[index];
        if interned.calls[call].invoked > first_return {
            continue;
        }
        remaining.remove(index);
        order.push(call);
        let found = extend(interned, remaining, order, setup);
        order.pop();
        remaining.insert(index, call);
        if found {
            return true;
        }
    }
    false
}

/// Builds the log for one order of calls, and returns `true` if the witness accepts it.
fn passes(interned: &mut InternedHistory, order: &[usize], setup: u64) -> bool {
    let kept = interned.facts.len();
    let mut revision = setup;
    for call in order {
        let judged = &mut interned.calls[*call];
        revision += u64::from(judged.writes);
        judged.revision = Some(revision);
        let reply = judged.reply;
        interned.facts.extend(facts_for_reply(interned, &reply, revision));
    }
    let valid = witness::run_checker(interned).validity == Validity::Valid;
    interned.facts.truncate(kept);
    valid
}

/// Returns the log entries that a call with this reply would produce.
fn facts_for_reply(interned: &InternedHistory, reply: &Reply, revision: u64) -> Vec<Fact> {
    let fact = |worker: u32, from, to| Fact {
        revision,
        ordinal: 0,
        term: 1,
        log_time: revision,
        kind: Kind::Moved,
        worker,
        pool: interned.pool_of[worker as usize],
        job: NONE,
        agent: NONE,
        from: Some(from),
        to: Some(to),
        epoch: 0,
        run: 0,
        attempt: 1,
    };

    use Condition::{Available, Busy, Cleaning, Ready};
    match *reply {
        Reply::Granted { worker, epoch, job } => vec![Fact { epoch, job, ..fact(worker, Available, Busy) }],
        Reply::Returned { worker, epoch, run } => {
            vec![Fact { kind: Kind::Returning { by: Ending::Holder }, epoch, run, ..fact(worker, Busy, Cleaning) }]
        }
        Reply::Passed { worker, run } => {
            vec![Fact { run, ..fact(worker, Cleaning, Ready) }, Fact { ordinal: 1, ..fact(worker, Ready, Available) }]
        }
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkers_agree_on_small_histories() {
        let agreement = compare(0, 100_000);
        assert_eq!(agreement.differs, None, "replay it with this seed");
        assert!(agreement.accepted > 30_000 && agreement.rejected > 10_000, "{agreement:?}");
    }
}
