//! Checks `exactly_once`: a retried request takes effect once, every retry gets the original response, and no request
//! is executed after its `not_after` time.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use super::Verdict;
use super::history::{Call, Condition, Effect, History, REUSED_JOB_PREFIX};

/// Checks that no request in `history` took effect twice, too late or after its cancellation.
pub fn judge(history: &History) -> Verdict {
    let mut verdict = Verdict::new("exactly_once");
    check_single_effect(history, &mut verdict);
    check_consistent_responses(history, &mut verdict);
    check_not_after(history, &mut verdict);
    check_cancellations(history, &mut verdict);
    verdict
}

/// Checks that the log has one grant per job and one effect per request id. Each recorded acquire asks for one worker.
/// A job without a recorded acquire may have asked for several, and then gets them all in one entry.
fn check_single_effect(history: &History, verdict: &mut Verdict) {
    let asked = history.ops.iter().filter_map(|op| match &op.call {
        Call::Acquire { job, .. } => Some(&**job),
        _ => None,
    });
    let for_one: BTreeSet<&str> = asked.collect();
    let mut grants: BTreeMap<&str, (u64, u64)> = BTreeMap::new();
    for event in history.events.iter().filter(|event| !event.job.starts_with(REUSED_JOB_PREFIX)) {
        if event.to == Some(Condition::Busy) && event.from != Some(Condition::Busy) {
            let (first, revision) = *grants.entry(&event.job).or_insert((event.epoch, event.revision));
            let at_once = revision == event.revision && !for_one.contains(&*event.job);
            verdict.require(first == event.epoch || at_once, || {
                format!("{:?}: job {} was granted epochs {first} and {}", event.position(), event.job, event.epoch)
            });
        }
    }
    let mut effects: BTreeMap<&str, u64> = BTreeMap::new();
    for request in history.requests.iter().filter(|request| request.effect) {
        let first = effects.insert(&request.request_id, request.revision);
        verdict.require(first.is_none(), || {
            format!("request {} had effects at {first:?} and {}", request.request_id, request.revision)
        });
    }
}

/// Checks that all successful responses to the same request have the same effect and revision.
fn check_consistent_responses(history: &History, verdict: &mut Verdict) {
    let mut answers: BTreeMap<Cow<'_, str>, (u64, u64, &Effect)> = BTreeMap::new();
    for op in &history.ops {
        let (Some(id), Some((revision, effect))) = (op.request(), op.success()) else { continue };
        let (first, known, what) = *answers.entry(id.clone()).or_insert((op.id, revision, effect));
        verdict.require(known == revision && what == effect, || {
            format!("request {id}: op {first} heard {what:?} at {known}, op {} {effect:?} at {revision}", op.id)
        });
    }
}

/// Checks that every request that took effect reached the log before its `not_after` time. For a waiting acquire, this
/// applies to the start of the wait.
fn check_not_after(history: &History, verdict: &mut Verdict) {
    let mut windows: BTreeMap<&str, u64> = BTreeMap::new();
    let (mut jobs, mut waits): (BTreeMap<&str, &str>, BTreeSet<&str>) = Default::default();
    for op in &history.ops {
        let Some(id) = op.request_id.as_deref() else { continue };
        windows.extend(op.not_after.map(|not_after| (id, not_after)));
        if let Call::Acquire { job, wait_ms, .. } = &op.call {
            jobs.insert(job, id);
            waits.extend((*wait_ms > 0).then_some(id));
        }
    }
    let mut first_seen: BTreeMap<&str, u64> = BTreeMap::new();
    for request in &history.requests {
        let at = first_seen.entry(&request.request_id).or_insert(request.log_time);
        *at = request.log_time.min(*at);
    }
    let granted = history.events.iter().filter(|event| event.to == Some(Condition::Busy));
    let granted: BTreeSet<&str> = granted.filter_map(|event| jobs.get(event.job.as_str()).copied()).collect();
    for id in granted {
        let (Some(not_after), Some(at)) = (windows.get(id), first_seen.get(id)) else { continue };
        verdict.require(at <= not_after, || {
            format!("request {id} was first seen at {at}, after {not_after}, and granted")
        });
    }
    for request in history.requests.iter().filter(|request| request.effect) {
        let id = request.request_id.as_str();
        let Some(not_after) = windows.get(id).filter(|_| !waits.contains(id)) else { continue };
        verdict.require(request.log_time <= *not_after, || {
            format!("request {id} was executed at {}, after {not_after}", request.log_time)
        });
    }
}

/// Checks that an acquire is never granted after its cancellation has been acknowledged.
fn check_cancellations(history: &History, verdict: &mut Verdict) {
    let mut cancelled: BTreeMap<&str, u64> = BTreeMap::new();
    let mut jobs: BTreeMap<&str, &str> = BTreeMap::new();
    for op in &history.ops {
        match (&op.call, &op.request_id) {
            (Call::Acquire { job, .. }, Some(id)) => {
                jobs.insert(job, id);
            }
            (Call::Cancel { acquire }, _) => cancelled.extend(op.success().map(|(at, _)| (acquire.as_str(), at))),
            _ => {}
        }
    }
    for event in history.events.iter().filter(|event| event.to == Some(Condition::Busy)) {
        let Some(at) = jobs.get(event.job.as_str()).and_then(|id| cancelled.get(id)) else { continue };
        verdict.require(event.from == Some(Condition::Busy) || event.revision <= *at, || {
            format!("{:?}: job {} was granted, but had been cancelled at {at}", event.position(), event.job)
        });
    }
}

#[cfg(test)]
mod tests {
    use super::super::history::Answer;
    use super::super::sample::{assert_rejected, valid_history};
    use super::*;

    #[test]
    fn a_job_that_was_granted_twice_is_rejected() {
        let mut bad = valid_history();
        let job = bad.events.iter().find(|event| event.to == Some(Condition::Busy)).unwrap().job.clone();
        let last = bad.events.iter().rposition(|event| event.to == Some(Condition::Busy)).unwrap();
        bad.events[last].job = job;
        assert_rejected(judge, &bad, "was granted epochs");
    }

    #[test]
    fn a_job_that_asked_for_one_worker_and_got_two_at_once_is_rejected() {
        let mut bad = valid_history();
        let mut second = bad.events.iter().find(|event| event.to == Some(Condition::Busy)).unwrap().clone();
        second.epoch += 1;
        bad.events.push(second);
        assert_rejected(judge, &bad, "was granted epochs");
        bad.ops.clear();
        assert_eq!(judge(&bad).violations, Vec::<String>::new(), "the request may have been for two workers");
    }

    #[test]
    fn a_deliberately_reused_job_id_may_be_granted_again() {
        let mut good = valid_history();
        good.events.iter_mut().for_each(|event| event.job = format!("{REUSED_JOB_PREFIX}1"));
        assert_eq!(judge(&good).violations, Vec::<String>::new());
    }

    #[test]
    fn two_effects_of_one_request_are_rejected() {
        let mut bad = valid_history();
        let twice = bad.requests[0].clone();
        bad.requests.push(twice);
        assert_rejected(judge, &bad, "had effects at");
    }

    #[test]
    fn a_retry_with_another_answer_is_rejected() {
        let mut bad = valid_history();
        let mut retry = bad.ops.iter().find(|op| matches!(op.call, Call::Acquire { .. })).unwrap().clone();
        retry.answer = Answer::Ok { revision: 7, effect: Effect::Granted { worker: "p/w".into(), epoch: 999 } };
        bad.ops.push(retry);
        assert_rejected(judge, &bad, "heard");
    }

    #[test]
    fn a_retry_that_names_another_revision_is_rejected() {
        let mut bad = valid_history();
        let mut retry = bad.ops.iter().find(|op| matches!(op.call, Call::Report { .. })).unwrap().clone();
        if let Answer::Ok { revision, .. } = &mut retry.answer {
            *revision += 1;
        }
        bad.ops.push(retry);
        assert_rejected(judge, &bad, "heard");
    }

    #[test]
    fn an_execution_after_its_window_is_rejected() {
        let mut bad = valid_history();
        bad.requests[0].log_time = 1_000_000;
        assert_rejected(judge, &bad, "was executed at");
    }

    #[test]
    fn a_wait_that_began_after_its_window_is_rejected() {
        let mut bad = valid_history();
        for op in &mut bad.ops {
            if let Call::Acquire { wait_ms, .. } = &mut op.call {
                *wait_ms = 5_000;
            }
        }
        assert!(judge(&bad).holds(), "a wait within its window is granted");
        bad.requests[0].log_time = 1_000_000;
        assert_rejected(judge, &bad, "was first seen at");
    }

    #[test]
    fn a_grant_after_its_cancellation_is_rejected() {
        let mut bad = valid_history();
        let granted = bad.ops.iter().find(|op| op.request_id.as_deref() == Some("c#3")).unwrap().clone();
        let call = Call::Cancel { acquire: "c#3".into() };
        let answer = Answer::Ok { revision: 12, effect: Effect::Done };
        bad.ops.push(super::super::history::Op { id: 99, request_id: Some("c#9".into()), call, answer, ..granted });
        assert_rejected(judge, &bad, "had been cancelled");
    }
}
