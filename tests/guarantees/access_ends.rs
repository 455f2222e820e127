//! Checks `access_ends`: once the removal of an account has been acknowledged, no replica accepts a call that the
//! account starts later. Before the removal is requested, no replica refuses the account.
//!
//! A caller that accepts stale reads may still see state from before the removal, if it reads from a lagging replica.

use std::collections::BTreeMap;

use super::Verdict;
use super::history::{Answer, Call, History, Op, Removal};

/// The error reasons which mean that the caller's credentials or permissions were rejected.
const ACCESS_DENIED_REASONS: [&str; 5] =
    ["AGENT_NOT_ENROLLED", "ROLE_MISSING", "TOKEN_EXPIRED", "TOKEN_NEEDED", "TOKEN_UNKNOWN"];

/// Checks the guarantee against the account removals in `history`. The `process` of each op is the name of its account.
pub fn judge(history: &History) -> Verdict {
    let mut verdict = Verdict::new("access_ends");
    let removals: BTreeMap<&str, &Removal> =
        history.removals.iter().map(|removal| (removal.account.as_str(), removal)).collect();
    for op in &history.ops {
        let id = op.id;
        let replica = op.served_by;
        let account = &op.process;
        let removal = removals.get(account.as_str());
        if is_access_denied(&op.answer) {
            let asked = removal.is_some_and(|removal| op.returned_at.is_none_or(|at| at >= removal.asked_at));
            verdict.require(asked, || {
                format!("op {id}: replica {replica} refused {account}, whose account was there: {:?}", op.answer)
            });
        }
        if let Some(removal) = removal.filter(|removal| op.invoked_at > removal.answered_at) {
            verdict.require(!is_accepted(op, removal), || {
                let at = removal.answered_at;
                format!(
                    "op {id}: replica {replica} accepted {account}, whose account had been removed at {at}: {:?}",
                    op.call
                )
            });
        }
    }
    verdict
}

fn is_access_denied(answer: &Answer) -> bool {
    match answer {
        Answer::Refused { reason, .. } | Answer::Absent { reason } | Answer::Unknown { reason } => {
            ACCESS_DENIED_REASONS.contains(&reason.as_str())
        }
        Answer::Ok { .. } => false,
    }
}

/// Returns `true` if the response reveals something that the removed account must not see. A refusal with a revision
/// counts too, because the call reached the log.
fn is_accepted(op: &Op, removal: &Removal) -> bool {
    let told = match &op.answer {
        Answer::Ok { revision, .. } => Some(*revision),
        Answer::Refused { revision, .. } => *revision,
        Answer::Absent { .. } | Answer::Unknown { .. } => None,
    };
    let stale = matches!(op.call, Call::Read { stale: true, .. });
    told.is_some_and(|revision| !stale || revision >= removal.revision)
}

#[cfg(test)]
mod tests {
    use super::super::history::Effect;
    use super::super::sample::{assert_rejected, valid_history};
    use super::*;

    /// Returns the sample history with the response to the guest's call replaced. The call runs from time 130 to 135.
    /// The guest's removal was requested at time 90, acknowledged at time 100 and committed at revision 15.
    fn with_guest_answer(answer: Answer) -> History {
        let mut history = valid_history();
        let guest = history.removals[0].account.clone();
        history.ops.iter_mut().find(|op| op.process == guest).unwrap().answer = answer;
        history
    }

    fn seen(revision: u64) -> Answer {
        Answer::Ok { revision, effect: Effect::Missing }
    }

    #[test]
    fn a_call_after_the_removal_that_is_accepted_is_rejected() {
        assert_rejected(judge, &with_guest_answer(seen(16)), "had been removed at");
        assert_rejected(judge, &with_guest_answer(seen(14)), "had been removed at");
        let refusal =
            |revision| Answer::Refused { revision, reason: "NO_AVAILABLE_WORKER".into(), superseded_by: None };
        assert_rejected(judge, &with_guest_answer(refusal(Some(16))), "had been removed at");
        assert!(judge(&with_guest_answer(refusal(None))).holds(), "a refusal that never reached the log is allowed");
    }

    #[test]
    fn call_concurrent_with_the_removal_may_succeed_or_fail() {
        for answered_at in [130, u64::MAX] {
            let mut fine = with_guest_answer(seen(16));
            fine.removals[0].answered_at = answered_at;
            assert!(judge(&fine).holds(), "{answered_at}");
            let mut refused = valid_history();
            refused.removals[0].answered_at = answered_at;
            assert!(judge(&refused).holds(), "{answered_at}");
        }
    }

    #[test]
    fn stale_read_may_only_show_state_from_before_the_removal() {
        let stale = |revision| {
            let mut history = with_guest_answer(seen(revision));
            let guest = history.removals[0].account.clone();
            let op = history.ops.iter_mut().find(|op| op.process == guest).unwrap();
            op.call = Call::Read { worker: "p/w".into(), stale: true };
            history
        };
        assert!(judge(&stale(14)).holds());
        assert_rejected(judge, &stale(15), "had been removed at");
    }

    #[test]
    fn a_refusal_before_the_removal_was_asked_for_is_rejected() {
        let mut early = valid_history();
        early.removals[0].asked_at = 136;
        assert_rejected(judge, &early, "whose account was there");
        early.removals.clear();
        assert_rejected(judge, &early, "whose account was there");
        early.removals.push(Removal { asked_at: 135, ..valid_history().removals[0].clone() });
        assert!(judge(&early).holds());
    }
}
