//! Checks `honest_answer`: an isolated or deposed leader never reports success, and a request reported as having no
//! effect really has none.
//!
//! Refusing a retry settles its request, so no attempt that is still in flight may succeed afterwards. Refusing a first
//! attempt does not, because a retry may succeed before the caller receives that refusal.

use std::collections::{BTreeMap, BTreeSet};

use super::Verdict;
use super::history::{Answer, Call, Condition, Cut, History, Op};

/// The reasons that reject one attempt without settling its request, so that another attempt may still succeed.
const NON_FINAL_REASONS: [&str; 4] = ["NOT_BOOTSTRAPPED", "DIVERGED", "TOO_MANY_OUTCOMES", "WINDOW_TOO_LONG"];

/// The reasons which guarantee that the attempt is not in the log and never will be.
const NOT_ACCEPTED_REASONS: [&str; 2] = ["NO_LEADER", "NOT_ACCEPTED"];

/// Checks that every response in `history` was truthful about the request's effect.
pub fn judge(history: &History) -> Verdict {
    let mut verdict = Verdict::new("honest_answer");
    check_isolated_replicas(history, &mut verdict);
    check_absent(history, &mut verdict);
    check_not_accepted(history, &mut verdict);
    check_refusals_are_final(history, &mut verdict);
    verdict
}

/// Checks that a replica without a quorum serves nothing except stale reads.
fn check_isolated_replicas(history: &History, verdict: &mut Verdict) {
    for (op, cut) in answers_while_cut(history) {
        verdict.require(op.success().is_none(), || {
            format!("op {}: replica {} answered {:?} while cut off {cut:?}", op.id, op.served_by, op.answer)
        });
    }
}

/// Returns the calls, other than stale reads, that were sent and answered while the responding replica could not reach
/// a quorum. A run that is meant to test deposed leaders must contain some.
pub fn answers_while_cut(history: &History) -> Vec<(&Op, &Cut)> {
    let mut cuts: BTreeMap<u64, Vec<&Cut>> = BTreeMap::new();
    for cut in &history.cuts {
        cuts.entry(cut.replica).or_default().push(cut);
    }
    let fresh = history.ops.iter().filter(|op| !matches!(op.call, Call::Read { stale: true, .. }));
    let within = |op: &Op, cut: &Cut| op.invoked_at >= cut.from && op.returned_at.is_some_and(|at| at <= cut.until);
    let found = fresh.filter_map(|op| Some((op, *cuts.get(&op.served_by)?.iter().find(|cut| within(op, cut))?)));
    found.collect()
}

/// Checks that a request has no effect in the log if every attempt was refused or reported as absent. Cancelled
/// acquires are exempt, because they may have taken effect before the cancellation undid them.
fn check_absent(history: &History, verdict: &mut Verdict) {
    let mut denied: BTreeMap<&str, bool> = BTreeMap::new();
    let mut jobs: BTreeMap<&str, &str> = BTreeMap::new();
    for op in &history.ops {
        if let Call::Cancel { acquire } = &op.call {
            denied.insert(acquire, false);
        }
        let Some(id) = &op.request_id else { continue };
        let no = matches!(op.answer, Answer::Refused { .. } | Answer::Absent { .. });
        *denied.entry(id).or_insert(true) &= no;
        if let Call::Acquire { job, .. } = &op.call {
            jobs.insert(id, job);
        }
    }
    let effects: BTreeSet<&str> =
        history.requests.iter().filter(|request| request.effect).map(|request| request.request_id.as_str()).collect();
    let grants = history.events.iter().filter(|event| event.to == Some(Condition::Busy));
    let granted: BTreeSet<&str> = grants.map(|event| event.job.as_str()).collect();
    for (id, denied) in denied {
        if denied {
            let job = jobs.get(id).copied().unwrap_or_default();
            let took_place = effects.contains(id) || (!job.is_empty() && granted.contains(job));
            verdict.require(!took_place, || format!("request {id} was denied and took place"));
        }
    }
}

/// Checks that a request is not in the log at all, even as a refusal, if every attempt was reported as not accepted.
fn check_not_accepted(history: &History, verdict: &mut Verdict) {
    let mut taken: BTreeMap<&str, bool> = BTreeMap::new();
    for op in &history.ops {
        let Some(id) = &op.request_id else { continue };
        let not = matches!(&op.answer, Answer::Absent { reason } if NOT_ACCEPTED_REASONS.contains(&reason.as_str()));
        *taken.entry(id).or_insert(false) |= !not;
    }
    let known: BTreeSet<&str> = history.requests.iter().map(|request| request.request_id.as_str()).collect();
    for (id, _) in taken.into_iter().filter(|(_, taken)| !taken) {
        verdict
            .require(!known.contains(id), || format!("request {id} was reported as not accepted, but is in the log"));
    }
}

/// Checks that a request does not take effect after one of its retries has been refused.
fn check_refusals_are_final(history: &History, verdict: &mut Verdict) {
    let mut refused: BTreeMap<&str, u64> = BTreeMap::new();
    let mut requests: BTreeMap<&str, &str> = BTreeMap::new();
    for op in &history.ops {
        let Some(id) = op.request_id.as_deref() else { continue };
        if let Call::Acquire { job, .. } = &op.call {
            requests.insert(job, id);
        }
        if let Answer::Refused { revision: Some(at), reason, .. } = &op.answer
            && op.attempt > 1
            && !NON_FINAL_REASONS.contains(&reason.as_str())
        {
            let first = refused.entry(id).or_insert(*at);
            *first = *at.min(first);
        }
    }
    let effects = history.requests.iter().filter(|request| request.effect);
    let effects = effects.map(|request| (request.request_id.as_str(), request.revision));
    let began =
        history.events.iter().filter(|event| event.to == Some(Condition::Busy) && event.from != Some(Condition::Busy));
    let grants = began.filter_map(|event| Some((*requests.get(event.job.as_str())?, event.revision)));
    for (id, at) in effects.chain(grants) {
        let Some(no) = refused.get(id) else { continue };
        verdict.require(at <= *no, || format!("request {id} was done at {at}, but had been refused for good at {no}"));
    }
}

#[cfg(test)]
mod tests {
    use super::super::history::Committed;
    use super::super::sample::{assert_rejected, valid_history};
    use super::*;

    #[test]
    fn a_success_of_an_isolated_leader_is_rejected() {
        let mut bad = valid_history();
        bad.cuts = vec![Cut { replica: 1, from: 0, until: u64::MAX }];
        assert_rejected(judge, &bad, "while cut off");
    }

    #[test]
    fn a_denied_request_that_took_place_is_rejected() {
        let mut bad = valid_history();
        let acquire = bad.ops.iter_mut().find(|op| matches!(op.call, Call::Acquire { .. })).unwrap();
        acquire.answer = Answer::Absent { reason: "NOT_ACCEPTED".into() };
        let id = acquire.request_id.clone();
        for op in bad.ops.iter_mut().filter(|op| op.request_id == id) {
            op.answer = Answer::Absent { reason: "NOT_ACCEPTED".into() };
        }
        assert_rejected(judge, &bad, "was denied and took place");
    }

    #[test]
    fn unaccepted_request_in_the_log_is_rejected() {
        let mut bad = valid_history();
        let request_id = "refused".to_owned();
        let revision = bad.to_revision;
        let log_time = 0;
        bad.requests.push(Committed { revision, log_time, request_id: request_id.clone(), effect: false });
        let absent = |reason: &str| Op {
            id: 99,
            request_id: Some(request_id.clone()),
            answer: Answer::Absent { reason: reason.into() },
            ..bad.ops[0].clone()
        };
        let found = absent("NO_LEADER");
        let other = absent("UNREACHABLE");
        bad.ops.push(found);
        assert_rejected(judge, &bad, "not accepted, but is in the log");
        *bad.ops.last_mut().unwrap() = other;
        assert_eq!(
            judge(&bad).violations,
            Vec::<String>::new(),
            "there was no such answer: the client had not reached any replica"
        );
    }

    /// Returns the sample history with an extra attempt of its first acquire, which is refused with `reason` just
    /// before the acquire is granted.
    fn refused_before(attempt: u32, reason: &str) -> History {
        let mut history = valid_history();
        let granted = history.ops.iter().find(|op| matches!(op.call, Call::Acquire { .. })).unwrap().clone();
        let Answer::Ok { revision, .. } = granted.answer else {
            panic!("expected the sample's first acquire to be granted")
        };
        let reason = reason.into();
        let superseded_by = None;
        let answer = Answer::Refused { revision: Some(revision - 1), reason, superseded_by };
        history.ops.push(Op { id: 99, attempt, answer, ..granted });
        history
    }

    #[test]
    fn success_after_a_refused_retry_is_rejected() {
        assert_rejected(judge, &refused_before(2, "NO_AVAILABLE_WORKER"), "had been refused for good");
    }

    #[test]
    fn first_attempts_and_non_final_refusals_do_not_settle_a_request() {
        assert!(judge(&refused_before(1, "NO_AVAILABLE_WORKER")).holds());
        assert!(judge(&refused_before(2, "TOO_MANY_OUTCOMES")).holds());
    }

    #[test]
    fn an_unknown_answer_may_have_taken_place() {
        let mut unknown = valid_history();
        for op in &mut unknown.ops {
            op.answer = Answer::Unknown { reason: "TIMEOUT".into() };
        }
        assert!(judge(&unknown).holds());
    }
}
