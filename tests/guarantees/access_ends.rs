//! Checks `access_ends`: once the removal of an account has been acknowledged, no replica accepts a call that the
//! account starts later. Before the removal is requested, no replica refuses the account.
//!
//! A caller that accepts stale reads may still see state from before the removal, if it reads from a lagging replica.

use std::collections::BTreeMap;

use super::Verdict;
use super::history::{Answer, Call, History, Op, Removal};

/// The error reasons which mean that the caller's credentials or permissions were rejected.
const SHUT_OUT: [&str; 5] = ["AGENT_NOT_ENROLLED", "ROLE_MISSING", "TOKEN_EXPIRED", "TOKEN_NEEDED", "TOKEN_UNKNOWN"];

/// Checks the guarantee against the account removals in `history`. The `process` of each op is the name of its account.
pub fn judge(history: &History) -> Verdict {
    let mut verdict = Verdict::new("access_ends");
    let removals: BTreeMap<&str, &Removal> =
        history.removals.iter().map(|removal| (removal.account.as_str(), removal)).collect();
    for op in &history.ops {
        let (id, replica, account) = (op.id, op.served_by, &op.process);
        let removal = removals.get(account.as_str());
        if is_shut_out(&op.answer) {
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

fn is_shut_out(answer: &Answer) -> bool {
    match answer {
        Answer::Refused { reason, .. } | Answer::Absent { reason } | Answer::Unknown { reason } => {
            SHUT_OUT.contains(&reason.as_str())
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
    use super::super::sample::{good, rejected};
    use super::*;

    /// Returns the sample history with the response to the guest's call replaced. The call runs from time 130 to 135.
    /// The guest's removal was requested at time 90, acknowledged at time 100 and committed at revision 15.
    fn answered(answer: Answer) -> History {
        let mut history = good();
        let guest = history.removals[0].account.clone();
        history.ops.iter_mut().find(|op| op.process == guest).unwrap().answer = answer;
        history
    }

    fn seen(revision: u64) -> Answer {
        Answer::Ok { revision, effect: Effect::Missing }
    }

    #[test]
    fn a_call_after_the_removal_that_is_accepted_is_rejected() {
        rejected(judge, &answered(seen(16)), "had been removed at");
        rejected(judge, &answered(seen(14)), "had been removed at");
        let refusal =
            |revision| Answer::Refused { revision, reason: "NO_AVAILABLE_WORKER".into(), superseded_by: None };
        rejected(judge, &answered(refusal(Some(16))), "had been removed at");
        assert!(judge(&answered(refusal(None))).holds(), "no log has seen it");
    }

    #[test]
    fn a_call_that_had_begun_before_the_answer_may_be_accepted_or_not() {
        for answered_at in [130, u64::MAX] {
            let mut fine = answered(seen(16));
            fine.removals[0].answered_at = answered_at;
            assert!(judge(&fine).holds(), "{answered_at}");
            let mut refused = good();
            refused.removals[0].answered_at = answered_at;
            assert!(judge(&refused).holds(), "{answered_at}");
        }
    }

    #[test]
    fn a_stale_answer_may_show_what_was_before_the_removal_and_nothing_newer() {
        let stale = |revision| {
            let mut history = answered(seen(revision));
            let guest = history.removals[0].account.clone();
            let op = history.ops.iter_mut().find(|op| op.process == guest).unwrap();
            op.call = Call::Read { worker: "p/w".into(), stale: true };
            history
        };
        assert!(judge(&stale(14)).holds());
        rejected(judge, &stale(15), "had been removed at");
    }

    #[test]
    fn a_refusal_before_the_removal_was_asked_for_is_rejected() {
        let mut early = good();
        early.removals[0].asked_at = 136;
        rejected(judge, &early, "whose account was there");
        early.removals.clear();
        rejected(judge, &early, "whose account was there");
        early.removals.push(Removal { asked_at: 135, ..good().removals[0].clone() });
        assert!(judge(&early).holds());
    }
}
