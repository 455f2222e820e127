//! Checks what the faults of the `consensus` family observed at single replicas.

use super::verdict::Finding;
use crate::history::Line;
use crate::plan::faults::Fault;

/// Checks that votes survive a power cut, that a replaced leader serves no stale read, and that a follower applies only
/// what is committed. Returns `None` if the run observed none of these.
pub(super) fn run_checker(lines: &[Line]) -> Option<Finding> {
    let effects = |fault: Fault| {
        let name = fault.name();
        lines.iter().filter(move |line| line.f == name).map(|line| &line.value)
    };
    let mut judged = 0;
    let mut violations = Vec::new();

    for effect in effects(Fault::PowerAfterVote).filter(|effect| effect["effective"] == true) {
        judged += 1;
        let [before, after] = ["termBeforeVote", "termAfterRestart"].map(|field| effect[field].as_f64().unwrap_or(0.0));
        if after <= before {
            let replica = &effect["target"];
            violations.push(format!(
                "replica {replica} voted in a term after {before}, but was in term {after} after a power cut"
            ));
        }
    }

    for effect in effects(Fault::LateAcks) {
        let Some(fresh) = effect["successorRevision"].as_u64() else { continue };
        judged += 1;
        if let Some(stale) = effect["oldLeaderRevision"].as_u64().filter(|stale| *stale < fresh) {
            let replica = &effect["target"];
            violations.push(format!(
                "replica {replica} served a read at {stale} after its successor had served one at {fresh}"
            ));
        }
    }

    for effect in effects(Fault::LateAppend).filter(|effect| effect["effective"] == true) {
        judged += 1;
        let [committed, applied] =
            ["committedInTerm", "appliedInTerm"].map(|field| effect[field].as_f64().unwrap_or(0.0));
        if applied > committed {
            let replica = &effect["follower"];
            violations.push(format!(
                "replica {replica} applied entry {applied} in a term that committed only up to {committed}"
            ));
        }
    }

    (judged > 0).then(|| Finding::new("consensus", judged, violations, Vec::new()))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::checker::verdict::Validity::{self, Invalid, Valid};

    fn validity(fault: &str, value: Value) -> Option<Validity> {
        let line = json!({ "index": 0, "time": 0, "type": "info", "process": "nemesis", "f": fault, "value": value });
        run_checker(&[serde_json::from_value(line).unwrap()]).map(|finding| finding.validity)
    }

    #[test]
    fn a_vote_must_survive_a_power_cut() {
        let restarted_in = |term: f64, effective: bool| {
            validity(
                "power-after-vote",
                json!({ "effective": effective, "termBeforeVote": 3.0, "termAfterRestart": term }),
            )
        };
        assert_eq!(restarted_in(4.0, true), Some(Valid));
        assert_eq!(restarted_in(3.0, true), Some(Invalid));
        assert_eq!(restarted_in(3.0, false), None, "the replica may not have voted");
    }

    #[test]
    fn a_replaced_leader_must_fail_a_read_or_serve_a_fresh_one() {
        let read_at =
            |revision| validity("late-acks", json!({ "successorRevision": 9, "oldLeaderRevision": revision }));
        assert_eq!([None, Some(9), Some(8)].map(read_at), [Some(Valid), Some(Valid), Some(Invalid)]);
    }

    #[test]
    fn a_follower_must_not_apply_more_than_its_term_committed() {
        let applied = |index: f64| {
            validity("late-append", json!({ "effective": true, "committedInTerm": 7.0, "appliedInTerm": index }))
        };
        assert_eq!([7.0, 8.0].map(applied), [Some(Valid), Some(Invalid)]);
    }
}
