//! Checks that every cleaning run accepted as clean has a receipt in which all steps were observed and all health
//! checks passed.
//!
//! This covers the registry's half of `observed_clean`. The `resource` checker covers the agent's half, that the
//! receipt is true.

use std::collections::BTreeMap;

use remuda_tests::guarantees::history::Event;

use super::verdict::Finding;
use crate::history::replica_log::AcceptedRun;

/// Checks the accepted receipts, ignoring the failures of suspended probes.
pub(super) fn run_checker(accepted: &[AcceptedRun], events: &[Event]) -> Finding {
    let suspended: BTreeMap<(u64, u32), bool> = events
        .iter()
        .filter(|event| event.kind == "ProbeSuspended" || event.kind == "ProbeResumed")
        .map(|event| ((event.revision, event.ordinal), event.kind == "ProbeSuspended"))
        .collect();
    // Compare ordinals too, because a later command in the same log entry may resume a suspended probe.
    let probes_apply = |at: (u64, u32)| !suspended.range(..at).next_back().is_some_and(|(_, suspended)| *suspended);
    let mut violations = Vec::new();
    for AcceptedRun { revision, ordinal, worker, unobserved_steps, failed } in accepted {
        let problems = unobserved_steps.iter().chain(failed.iter().filter(|_| probes_apply((*revision, *ordinal))));
        let problems: Vec<&str> = problems.map(String::as_str).collect();
        if !problems.is_empty() {
            violations.push(format!(
                "{worker} counts as clean at {revision}, and its receipt says no: {}",
                problems.join(", ")
            ));
        }
    }
    let missing = if accepted.is_empty() { vec!["no receipt is known".to_owned()] } else { Vec::new() };
    Finding::new("receipts", accepted.len() as u64, violations, missing)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::verdict::Validity;

    fn accepted(revision: u64, unobserved_steps: &[&str], failed: &[&str]) -> AcceptedRun {
        let owned = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect();
        AcceptedRun {
            revision,
            ordinal: 2,
            worker: "p/w".into(),
            unobserved_steps: owned(unobserved_steps),
            failed: owned(failed),
        }
    }

    fn event_at(revision: u64, kind: &str) -> Event {
        Event { revision, kind: kind.into(), ..Event::default() }
    }

    #[test]
    fn rejects_unobserved_steps_and_failed_checks() {
        assert_eq!(run_checker(&[accepted(5, &[], &[])], &[]).validity, Validity::Valid);
        assert_eq!(run_checker(&[accepted(5, &["files"], &[])], &[]).validity, Validity::Invalid);
        assert_eq!(run_checker(&[accepted(5, &[], &["check"])], &[]).validity, Validity::Invalid);
        assert_eq!(run_checker(&[], &[]).validity, Validity::Unknown);
    }

    #[test]
    fn suspension_excuses_checks_but_not_steps() {
        let events = [event_at(4, "ProbeSuspended"), event_at(8, "ProbeResumed")];
        let at = |revision, unobserved_steps: &[&str]| {
            run_checker(&[accepted(revision, unobserved_steps, &["check"])], &events).validity
        };
        assert_eq!([at(3, &[]), at(5, &[]), at(9, &[])], [Validity::Invalid, Validity::Valid, Validity::Invalid]);
        assert_eq!(at(5, &["files"]), Validity::Invalid);
    }

    #[test]
    fn suspension_respects_order_within_an_entry() {
        let resumed = |ordinal| [event_at(4, "ProbeSuspended"), Event { ordinal, ..event_at(5, "ProbeResumed") }];
        let at = |ordinal| run_checker(&[accepted(5, &[], &["check"])], &resumed(ordinal)).validity;
        assert_eq!([at(1), at(2), at(7)], [Validity::Invalid, Validity::Valid, Validity::Valid]);
    }
}
