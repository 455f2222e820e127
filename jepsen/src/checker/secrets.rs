//! Checks that no renewal or return with a wrong secret is accepted, although its epoch and job id are right.

use super::verdict::Finding;
use crate::history::observations::Detail;

/// Checks the recorded responses. Returns `None` if the run has none.
pub(super) fn run_checker(details: &[Detail]) -> Option<Finding> {
    let mut checked = 0;
    let mut violations = Vec::new();
    for detail in details {
        let Detail::WrongSecret { call, worker, epoch, accepted } = detail else { continue };
        checked += 1;
        if *accepted {
            violations.push(format!("{worker} epoch {epoch}: a {call:?} call with a wrong secret was accepted"));
        }
    }

    (checked > 0).then(|| Finding::new("secrets", checked, violations, Vec::new()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::verdict::Validity::{Invalid, Valid};
    use crate::history::observations::LeaseCall;

    #[test]
    fn every_wrong_secret_must_be_refused() {
        let validity = |details: &[Detail]| run_checker(details).map(|finding| finding.validity);
        assert_eq!(validity(&[]), None);

        for call in [LeaseCall::Renew, LeaseCall::Return] {
            let response = |accepted| Detail::WrongSecret { call, worker: "p/w".into(), epoch: 7, accepted };
            assert_eq!(validity(&[response(false)]), Some(Valid));
            assert_eq!(validity(&[response(false), response(true)]), Some(Invalid));
        }
    }
}
