//! Checks `acked_is_durable`: every acknowledged write is in the committed log, at the revision that its response
//! named.

use std::collections::BTreeMap;

use super::Verdict;
use super::history::{Call, Condition, Effect, History, Lives, Op};

/// Checks that every acknowledged write in `history` is in the committed log.
pub fn judge(history: &History) -> Verdict {
    let mut verdict = Verdict::new("acked_is_durable");
    let lives = history.lives();
    let mut committed: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for request in &history.requests {
        committed.entry(&request.request_id).or_default().push(request.revision);
    }
    for op in history.ops.iter().filter(|op| op.writes()) {
        let Some((revision, effect)) = op.success() else { continue };
        verdict.require(revision <= history.to_revision, || {
            format!("op {}: acknowledged at {revision}, but the log ends at {}", op.id, history.to_revision)
        });
        if revision < history.from_revision {
            continue;
        }
        if let Some(id) = &op.request_id
            && !history.requests.is_empty()
            && revision >= history.requests_from
        {
            // A waiting acquire is granted in a later entry than the one that holds the request.
            let waits = matches!(op.call, Call::Acquire { wait_ms, .. } if wait_ms > 0);
            let there = |at: &u64| *at == revision || (waits && *at < revision);
            let known = committed.get(id.as_str()).is_some_and(|revisions| revisions.iter().any(there));
            verdict.require(known, || format!("op {}: request {id} is not in the log at {revision}", op.id));
        }
        verdict.require(has_expected_event(&lives, op, revision, effect), || {
            format!("op {}: {:?} was acknowledged at {revision} and left no event there", op.id, op.call)
        });
    }
    verdict
}

/// Returns `true` if the log has the event that an acknowledged write must have produced, or if the call need not
/// produce one.
fn has_expected_event(lives: &Lives<'_>, op: &Op, revision: u64, effect: &Effect) -> bool {
    match (&op.call, effect) {
        (Call::Acquire { job, .. }, Effect::Granted { worker, epoch }) => lives.of(worker).iter().any(|event| {
            // The response may name the revision of the waiting request, and the grant is committed at or after that
            // revision.
            let there = event.revision >= revision;
            there && event.to == Some(Condition::Busy) && event.epoch == *epoch && event.job == *job
        }),
        (Call::Return { worker, .. }, _) => {
            lives.within(worker, revision).iter().any(|event| event.from == Some(Condition::Busy))
        }
        (
            Call::Acquire { .. }
            | Call::Cancel { .. }
            | Call::Renew { .. }
            | Call::Open { .. }
            | Call::Report { .. }
            | Call::Operate { .. }
            | Call::Read { .. },
            _,
        ) => true,
    }
}

#[cfg(test)]
mod tests {
    use super::super::history::Answer;
    use super::super::sample::{assert_rejected, valid_history};
    use super::*;

    #[test]
    fn an_acknowledgement_beyond_the_end_of_the_log_is_rejected() {
        let mut bad = valid_history();
        bad.to_revision = 3;
        assert_rejected(judge, &bad, "but the log ends at 3");
    }

    #[test]
    fn an_acknowledged_request_that_the_log_lacks_is_rejected() {
        let mut bad = valid_history();
        bad.requests.remove(0);
        assert_rejected(judge, &bad, "is not in the log");
    }

    #[test]
    fn request_older_than_the_retained_request_ids_is_accepted() {
        let mut young = valid_history();
        young.requests_from = young.requests[0].revision + 1;
        young.requests.remove(0);
        assert!(judge(&young).holds());
    }

    #[test]
    fn an_acknowledged_grant_without_its_event_is_rejected() {
        let mut bad = valid_history();
        bad.events.retain(|event| event.to != Some(Condition::Busy));
        assert_rejected(judge, &bad, "left no event");
    }

    #[test]
    fn an_acknowledged_return_without_its_event_is_rejected() {
        let mut bad = valid_history();
        bad.events.retain(|event| event.from != Some(Condition::Busy));
        assert_rejected(judge, &bad, "left no event");
    }

    #[test]
    fn unknown_outcomes_are_not_checked() {
        let mut unknown = valid_history();
        for op in &mut unknown.ops {
            op.answer = Answer::Unknown { reason: "TIMEOUT".into() };
        }
        unknown.to_revision = 0;
        assert!(judge(&unknown).holds());
    }
}
