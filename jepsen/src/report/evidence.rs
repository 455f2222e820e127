//! Finds the smallest set of calls that demonstrates each violation, along with the surrounding log events.
//!
//! If clients contradict each other, two responses suffice. A worker's tokens only grow and ended leases stay ended, so
//! each response shows how far the worker has progressed. A call must not see less progress than a response that
//! arrived before the call was sent. Such a pair is convincing without trusting the log.
//!
//! For other violations, the evidence is the call that the checker names, the call that held the worker according to
//! the log, and the worker's events.

use std::collections::{BTreeMap, BTreeSet};

use remuda_tests::guarantees::history::{Answer, Call, Condition, Effect, Event, Op};

use super::stored_run::StoredRun;
use crate::checker::verdict::Validity;

/// The maximum number of violations that are shown with evidence.
const MAX_VIOLATIONS: usize = 5;
/// The number of log events shown before and after each relevant event.
const CONTEXT_EVENTS: usize = 4;
/// The maximum number of log events shown per violation.
const MAX_EVENTS: usize = 24;

/// The calls and events that demonstrate one violation.
#[derive(Debug, Clone, Default)]
pub(super) struct Evidence<'a> {
    /// The name of the checker, or an empty string if the evidence is two contradictory responses.
    pub(super) judge: String,
    /// The description of the violation.
    pub(super) says: String,
    /// The calls involved in the violation.
    pub(super) ops: Vec<&'a Op>,
    /// The worker involved, or an empty string if there is none.
    pub(super) worker: String,
    /// The log events to show, each with a flag that says whether the violation refers to it.
    pub(super) log: Vec<(&'a Event, bool)>,
    /// The number of events omitted between the first and the last one shown.
    pub(super) left_out: usize,
}

/// A worker's progress: its newest token, and whether that token's lease has ended.
type Progress = (u64, bool);

/// The progress of a worker that a response implies: an upper bound before the call, and a lower bound after it.
struct Sighting<'a> {
    worker: &'a str,
    most: Option<Progress>,
    after: Progress,
}

fn saw(op: &Op) -> Option<Sighting<'_>> {
    let saw = |worker, most, after| Some(Sighting { worker, most, after });
    match (&op.call, &op.answer) {
        (Call::Acquire { .. }, Answer::Ok { effect: Effect::Granted { worker, epoch }, .. }) => {
            saw(worker, Some((epoch.saturating_sub(1), true)), (*epoch, false))
        }
        (Call::Renew { worker, epoch }, Answer::Ok { .. }) => saw(worker, Some((*epoch, false)), (*epoch, false)),
        // Ignore retries, because an earlier attempt may have taken effect and been observed before this one was sent.
        (Call::Return { worker, epoch, .. }, Answer::Ok { effect: Effect::Returned { return_id }, .. })
            if op.attempt == 1 =>
        {
            saw(worker, Some((*epoch, false)), (*return_id, false))
        }
        (Call::Read { worker, stale: false }, Answer::Ok { effect: Effect::Seen { state, token }, .. }) => {
            let place = (*token, *state != Condition::Busy);
            saw(worker, Some(place), place)
        }
        _ => None,
    }
}

/// Finds, for each worker, the first call that saw older state than a response received before it was sent. Returns
/// pairs of the earlier and the later call.
fn contradictions(ops: &[Op]) -> Vec<(&Op, &Op)> {
    let mut workers: BTreeMap<&str, Vec<(&Op, Sighting<'_>)>> = BTreeMap::new();
    for op in ops {
        if let Some(saw) = saw(op) {
            workers.entry(saw.worker).or_default().push((op, saw));
        }
    }
    let mut found: Vec<(&Op, &Op)> = workers.into_values().filter_map(|calls| contradiction(&calls)).collect();
    found.sort_by_key(|(_, later)| later.invoked_at);
    found
}

fn contradiction<'a>(calls: &[(&'a Op, Sighting<'a>)]) -> Option<(&'a Op, &'a Op)> {
    let mut heard: Vec<&(&Op, Sighting<'_>)> = calls.iter().collect();
    heard.sort_by_key(|(op, _)| op.returned_at);
    let mut next: usize = 0;
    let mut farthest: Option<&(&Op, Sighting<'_>)> = None;
    // `calls` is sorted by invocation time.
    for (op, saw) in calls {
        while let Some(earlier) = heard.get(next).filter(|(earlier, _)| earlier.returned_at < Some(op.invoked_at)) {
            if farthest.is_none_or(|(_, known)| earlier.1.after >= known.after) {
                farthest = Some(earlier);
            }
            next += 1;
        }
        if let (Some((earlier, known)), Some(most)) = (farthest, saw.most)
            && known.after > most
        {
            // Look the call up again to get a reference that borrows from the history rather than from `heard`.
            let earlier = calls.iter().find(|(op, _)| op.id == earlier.id)?.0;
            return Some((earlier, op));
        }
    }
    None
}

/// Returns the evidence for a run's violations, with the clearest first.
pub(super) fn of(stored: &StoredRun) -> Vec<Evidence<'_>> {
    let broken = stored.findings(Validity::Invalid);
    if broken.is_empty() {
        return Vec::new();
    }

    let mut shown: Vec<Evidence<'_>> = Vec::new();
    let pairs = contradictions(&stored.ops);
    if let Some((earlier, later)) = pairs.first() {
        let workers = if pairs.len() > 1 {
            format!(" The same holds for {} more workers.", pairs.len() - 1)
        } else {
            String::new()
        };
        let says = format!(
            "Two answers that cannot both be true: the first had been heard before the second call was sent.{workers}"
        );
        shown.push(with_log(stored, String::new(), says, vec![earlier, later], BTreeSet::new(), None));
    }

    for finding in broken {
        let cited = finding.violations.iter().map(|says| cite(stored, &finding.checker, says));
        // Prefer a violation that names calls or a worker, because it gives better evidence.
        let best = cited.max_by_key(|evidence| (!evidence.ops.is_empty(), !evidence.log.is_empty()));
        let known = |evidence: &Evidence<'_>| {
            shown.iter().any(|other| !other.ops.is_empty() && ids(&other.ops) == ids(&evidence.ops))
        };
        shown.extend(best.filter(|evidence| !known(evidence)));
    }

    shown.truncate(MAX_VIOLATIONS);
    shown
}

fn ids(ops: &[&Op]) -> BTreeSet<u64> {
    ops.iter().map(|op| op.id).collect()
}

/// Finds the calls and events that a violation's text refers to, such as `op 17`, `(4711, 0)`, `at 4711` or `p/w`.
fn cite<'a>(stored: &'a StoredRun, judge: &str, says: &str) -> Evidence<'a> {
    let number = |word: &str| word.trim_matches(|letter: char| !letter.is_ascii_digit()).parse::<u64>().ok();
    let words: Vec<&str> =
        says.split([' ', ',', '(', ')', '[', ']', '{', '}']).filter(|word| !word.is_empty()).collect();

    let mut ops: Vec<&Op> = Vec::new();
    for pair in words.windows(2).filter(|pair| pair[0] == "op") {
        let found = number(pair[1]).and_then(|id| stored.ops.binary_search_by_key(&id, |op| op.id).ok());
        ops.extend(found.map(|place| &stored.ops[place]));
    }

    let known = |revision: &u64| stored.events.binary_search_by_key(revision, |event| event.revision).is_ok();
    let plain = words.iter().filter(|word| !word.contains('/')).filter_map(|word| number(word));
    let mut revisions: BTreeSet<u64> = plain.filter(known).collect();
    // Call ids are small numbers that can be mistaken for revisions, so exclude them.
    for op in &ops {
        revisions.remove(&op.id);
    }

    let named = words.iter().map(|word| word.trim_end_matches([':', '.', ';'])).find(|word| word.contains('/'));
    let named = named.filter(|name| stored.events.iter().any(|event| event.worker == **name));
    if let Some(other) =
        ops.first().and_then(|op| holder(stored, op)).filter(|other| !ops.iter().any(|op| op.id == other.id))
    {
        ops.insert(0, other);
    }

    with_log(stored, judge.to_owned(), says.to_owned(), ops, revisions, named)
}

/// Returns the acquire of the job that, according to the log, held the call's worker at the call's revision.
fn holder<'a>(stored: &'a StoredRun, op: &Op) -> Option<&'a Op> {
    let worker = about(op)?;
    let revision = revision(op)?;
    let before = &stored.events[..stored.events.partition_point(|event| event.revision <= revision)];
    let last = before.iter().rev().filter(|event| event.moves()).find(|event| event.worker == worker)?;
    let asked = |other: &&Op| matches!(&other.call, Call::Acquire { job, .. } if *job == last.job);
    (last.to == Some(Condition::Busy) && !last.job.is_empty()).then(|| stored.ops.iter().find(asked))?
}

/// Returns the worker that a call concerns, if any.
pub(super) fn about(op: &Op) -> Option<&str> {
    match (&op.call, &op.answer) {
        (_, Answer::Ok { effect: Effect::Granted { worker, .. }, .. }) => Some(worker),
        (
            Call::Renew { worker, .. }
            | Call::Return { worker, .. }
            | Call::Report { worker, .. }
            | Call::Operate { worker, .. }
            | Call::Read { worker, .. },
            _,
        ) => Some(worker),
        _ => None,
    }
}

/// Returns the revision in a call's response, if any.
pub(super) fn revision(op: &Op) -> Option<u64> {
    match op.answer {
        Answer::Ok { revision, .. } => Some(revision),
        Answer::Refused { revision, .. } => revision,
        Answer::Absent { .. } | Answer::Unknown { .. } => None,
    }
}

/// Returns the tokens in a call and its response.
fn tokens(op: &Op) -> Vec<u64> {
    let mut tokens = Vec::new();
    if let Call::Renew { epoch, .. } | Call::Return { epoch, .. } = &op.call {
        tokens.push(*epoch);
    }
    match &op.answer {
        Answer::Ok { effect: Effect::Granted { epoch: token, .. } | Effect::Returned { return_id: token }, .. }
        | Answer::Ok { effect: Effect::Seen { token, .. }, .. } => tokens.push(*token),
        _ => {}
    }
    tokens
}

/// Builds the evidence, adding the log events around the calls' revisions and tokens. Restricts them to the worker's
/// events if there is a worker.
fn with_log<'a>(
    stored: &'a StoredRun,
    judge: String,
    says: String,
    ops: Vec<&'a Op>,
    mut revisions: BTreeSet<u64>,
    worker: Option<&str>,
) -> Evidence<'a> {
    let worker = worker.or_else(|| ops.iter().find_map(|op| about(op))).unwrap_or_default().to_owned();
    revisions.extend(ops.iter().filter_map(|op| revision(op)));
    let tokens: BTreeSet<u64> = ops.iter().flat_map(|op| tokens(op)).collect();

    let events = stored.events.iter().filter(|event| worker.is_empty() || event.worker == worker);
    let events: Vec<&Event> = events.collect();
    let names = |event: &Event| {
        revisions.contains(&event.revision) || (event.to == Some(Condition::Busy) && tokens.contains(&event.epoch))
    };
    let named: Vec<usize> = (0..events.len()).filter(|place| names(events[*place])).collect();

    // If no event matches, show those around the revision. Without a revision, show the worker's last events.
    let near = revisions.first().map(|first| events.partition_point(|event| event.revision < *first));
    let near = near.or((!worker.is_empty()).then_some(events.len()));
    let places = if named.is_empty() { near.into_iter().collect() } else { named };

    let around = |place: &usize| place.saturating_sub(CONTEXT_EVENTS)..(place + CONTEXT_EVENTS + 1).min(events.len());
    let all: BTreeSet<usize> = places.iter().flat_map(around).collect();
    let between = all.last().zip(all.first()).map_or(0, |(last, first)| last - first + 1);
    let log: Vec<(&Event, bool)> =
        all.into_iter().take(MAX_EVENTS).map(|place| (events[place], names(events[place]))).collect();
    let left_out = between - log.len();
    Evidence { judge, says, ops, worker, log, left_out }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn op(id: u64, time: (u64, u64), call: Call, effect: Effect) -> Op {
        Op {
            id,
            process: id.to_string(),
            invoked_at: time.0,
            returned_at: Some(time.1),
            request_id: None,
            attempt: 1,
            not_after: None,
            served_by: 1,
            call,
            answer: Answer::Ok { revision: id, effect },
        }
    }

    fn acquire(id: u64, time: (u64, u64), epoch: u64) -> Op {
        let call = Call::Acquire { pool: "p".into(), job: format!("j{id}"), wait_ms: 0, any: true };
        op(id, time, call, Effect::Granted { worker: "p/w".into(), epoch })
    }

    fn renew(id: u64, time: (u64, u64), epoch: u64) -> Op {
        op(id, time, Call::Renew { worker: "p/w".into(), epoch }, Effect::Done)
    }

    #[test]
    fn two_answers_show_that_a_worker_had_two_holders() {
        let ops = [
            acquire(1, (0, 5), 10),
            renew(2, (6, 8), 10),
            acquire(3, (9, 12), 20),
            renew(4, (13, 15), 20),
            renew(5, (16, 18), 10),
        ];
        let found = contradictions(&ops);
        assert_eq!(found.iter().map(|(a, b)| (a.id, b.id)).collect::<Vec<_>>(), [(4, 5)]);
        assert!(contradictions(&ops[..4]).is_empty(), "a lease may end before its holder hears of it");
        let overlapping = [acquire(1, (0, 5), 10), acquire(2, (6, 9), 20), renew(3, (7, 11), 10)];
        assert!(contradictions(&overlapping).is_empty(), "overlapping calls may take effect in any order");
        let again = [acquire(1, (0, 5), 10), acquire(2, (6, 9), 10)];
        assert_eq!(contradictions(&again).len(), 1, "a token that is granted twice is a contradiction");
    }

    #[test]
    fn valid_histories_have_no_contradictions() {
        use crate::checker::synthetic::{Shape, make};
        for seed in 0..50 {
            let made = make(seed, Shape { workers: 3, clients: 6, calls: 1_000, stale: 100, lost: 20 });
            let found = contradictions(&made.ops);
            assert!(found.is_empty(), "seed {seed}: {:#?}", found.first());
        }
    }
}
