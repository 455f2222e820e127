//! Reports the violations that the lifecycle scripts found, and the scripts that never reached their end.

use super::verdict::Finding;
use crate::history::observations::{Detail, Outcome};
use crate::plan::scripts::Script;
use crate::plan::value_name;

/// Checks the recorded outcomes. Returns `None` if the run had no scripts.
pub(super) fn run_checker(details: &[Detail], required: &[Script]) -> Option<Finding> {
    let outcomes = || {
        details.iter().filter_map(|detail| match detail {
            Detail::Script { script, outcome } => Some((*script, outcome)),
            _ => None,
        })
    };
    let completed = || outcomes().filter(|(_, outcome)| !matches!(outcome, Outcome::Abandoned(_)));
    let violations = outcomes().filter_map(|(script, outcome)| match outcome {
        Outcome::Violated(what) => Some(format!("{}: {what}", value_name(script))),
        Outcome::Passed | Outcome::Abandoned(_) => None,
    });
    let missing =
        required.iter().filter(|required| completed().all(|(script, _)| script != **required)).map(|required| {
            let last = outcomes().rfind(|(script, _)| script == required).map(|(_, outcome)| outcome);
            format!("the script {} never reached its end; its last outcome is {last:?}", value_name(*required))
        });
    let judged = completed().count() as u64;
    (judged > 0 || !required.is_empty())
        .then(|| Finding::new("scripts", judged, violations.collect(), missing.collect()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::verdict::Validity::{Invalid, Unknown, Valid};

    #[test]
    fn a_required_script_must_pass_once_and_never_fail() {
        let validity = |outcomes: &[Outcome]| {
            let detail = |outcome: &Outcome| Detail::Script { script: Script::Reboot, outcome: outcome.clone() };
            run_checker(&outcomes.iter().map(detail).collect::<Vec<_>>(), &[Script::Reboot]).unwrap().validity
        };
        let abandoned = Outcome::Abandoned("no leader".into());
        assert_eq!(validity(&[]), Unknown);
        assert_eq!(validity(std::slice::from_ref(&abandoned)), Unknown);
        assert_eq!(validity(&[abandoned, Outcome::Passed]), Valid);
        assert_eq!(validity(&[Outcome::Passed, Outcome::Violated("it is Available".into())]), Invalid);
    }
}
