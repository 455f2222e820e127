//! Checks that a client's stale reads are monotonic: no read is older than one that the same client made before.
//!
//! Each stale read carries the newest revision that its client has seen, and the replica waits until it has applied
//! that revision. Linearizable reads are checked by `witness`.

use std::collections::BTreeMap;

use remuda_tests::guarantees::history::{Call, Op};

use super::verdict::Finding;

/// Checks all stale reads. Returns `None` if the run has none.
pub(super) fn run_checker(ops: &[Op]) -> Option<Finding> {
    let stale = ops.iter().filter(|op| matches!(op.call, Call::Read { stale: true, .. }));
    let mut newest: BTreeMap<&str, (u64, u64)> = BTreeMap::new();
    let mut checked = 0;
    let mut violations = Vec::new();
    for op in stale {
        let Some((revision, _)) = op.success() else { continue };
        checked += 1;
        let (before, first) = newest.entry(&op.process).or_default();
        if revision < *before {
            violations.push(format!("op {}: read at {revision}, though op {first} had read at {before}", op.id));
        } else {
            (*before, *first) = (revision, op.id);
        }
    }
    (checked > 0).then(|| Finding::new("session", checked, violations, Vec::new()))
}

#[cfg(test)]
mod tests {
    use remuda_tests::guarantees::history::{Answer, Condition, Effect};

    use super::*;
    use crate::checker::verdict::Validity;

    fn read(id: u64, process: &str, revision: u64, stale: bool) -> Op {
        Op {
            id,
            process: process.into(),
            invoked_at: id,
            returned_at: Some(id),
            request_id: None,
            attempt: 1,
            not_after: None,
            served_by: 1,
            call: Call::Read { worker: "p/w".into(), stale },
            answer: Answer::Ok { revision, effect: Effect::Seen { state: Condition::Busy, token: 1 } },
        }
    }

    #[test]
    fn reads_must_be_monotonic_per_client() {
        let good = [read(1, "a", 5, true), read(2, "b", 3, true), read(3, "a", 5, true)];
        assert_eq!(run_checker(&good).unwrap().validity, Validity::Valid);
        assert_eq!(run_checker(&[read(1, "a", 5, true), read(2, "a", 4, true)]).unwrap().validity, Validity::Invalid);
        assert!(run_checker(&[read(1, "a", 5, false)]).is_none());
    }
}
