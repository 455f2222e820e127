//! Checks that every cleaning run accepted as clean has a receipt in which all steps were observed and all health
//! checks passed.
//!
//! This covers the registry's half of `observed_clean`. The `resource` checker covers the agent's half, that the
//! receipt is true.

use std::collections::BTreeMap;

use remuda_tests::guarantees::history::Event;

use crate::dump::AcceptedRun;
use crate::verdict::Finding;

/// Checks the accepted receipts, ignoring the failures of suspended probes.
pub(super) fn judge(accepted: &[AcceptedRun], events: &[Event]) -> Finding {
    let suspended: BTreeMap<(u64, u32), bool> = events
        .iter()
        .filter(|event| event.kind == "ProbeSuspended" || event.kind == "ProbeResumed")
        .map(|event| ((event.revision, event.ordinal), event.kind == "ProbeSuspended"))
        .collect();
    // Compare ordinals too, because a later command in the same log entry may resume a suspended probe.
    let counts = |at: (u64, u32)| !suspended.range(..at).next_back().is_some_and(|(_, suspended)| *suspended);
    let mut wrong = Vec::new();
    for AcceptedRun { revision, ordinal, worker, unseen, failed } in accepted {
        let against = unseen.iter().chain(failed.iter().filter(|_| counts((*revision, *ordinal))));
        let against: Vec<&str> = against.map(String::as_str).collect();
        if !against.is_empty() {
            wrong.push(format!(
                "{worker} counts as clean at {revision}, and its receipt says no: {}",
                against.join(", ")
            ));
        }
    }
    let missing = if accepted.is_empty() { vec!["no receipt is known".to_owned()] } else { Vec::new() };
    Finding::new("receipts", accepted.len() as u64, wrong, missing)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::verdict::Validity;

    fn accepted(revision: u64, unseen: &[&str], failed: &[&str]) -> AcceptedRun {
        let owned = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect();
        AcceptedRun { revision, ordinal: 2, worker: "p/w".into(), unseen: owned(unseen), failed: owned(failed) }
    }

    fn about(revision: u64, kind: &str) -> Event {
        Event { revision, kind: kind.into(), ..Event::default() }
    }

    #[test]
    fn a_receipt_that_says_no_is_rejected_wherever_it_says_so() {
        assert_eq!(judge(&[accepted(5, &[], &[])], &[]).validity, Validity::Valid);
        assert_eq!(judge(&[accepted(5, &["files"], &[])], &[]).validity, Validity::Invalid);
        assert_eq!(judge(&[accepted(5, &[], &["check"])], &[]).validity, Validity::Invalid);
        assert_eq!(judge(&[], &[]).validity, Validity::Unknown);
    }

    #[test]
    fn a_suspended_check_does_not_count_and_a_step_always_does() {
        let events = [about(4, "ProbeSuspended"), about(8, "ProbeResumed")];
        let at = |revision, unseen: &[&str]| judge(&[accepted(revision, unseen, &["check"])], &events).validity;
        assert_eq!([at(3, &[]), at(5, &[]), at(9, &[])], [Validity::Invalid, Validity::Valid, Validity::Invalid]);
        assert_eq!(at(5, &["files"]), Validity::Invalid);
    }

    #[test]
    fn within_an_entry_what_came_before_counts() {
        let resumed = |ordinal| [about(4, "ProbeSuspended"), Event { ordinal, ..about(5, "ProbeResumed") }];
        let at = |ordinal| judge(&[accepted(5, &[], &["check"])], &resumed(ordinal)).validity;
        assert_eq!([at(1), at(2), at(7)], [Validity::Invalid, Validity::Valid, Validity::Valid]);
    }
}
