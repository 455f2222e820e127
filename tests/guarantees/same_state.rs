//! Checks `same_state`: replicas at the same revision have the same state digest and the same log entry.

use std::collections::BTreeMap;

use super::Verdict;
use super::history::History;

/// Checks that all replicas in `history` reported the same hashes for each revision.
pub fn judge(history: &History) -> Verdict {
    let mut verdict = Verdict::new("same_state");
    let mut first: BTreeMap<(&str, u64), (u64, &str)> = BTreeMap::new();
    for statement in &history.statements {
        let key = (statement.of.as_str(), statement.revision);
        if let Some((replica, value)) = first.get(&key) {
            verdict.require(*value == statement.value, || {
                format!(
                    "{} at {}: replica {replica} has {value}, replica {} has {}",
                    statement.of, statement.revision, statement.replica, statement.value
                )
            });
        } else {
            first.insert(key, (statement.replica, &statement.value));
        }
    }
    verdict
}

#[cfg(test)]
mod tests {
    use super::super::sample::{assert_rejected, valid_history};
    use super::*;

    #[test]
    fn two_states_at_one_revision_are_rejected() {
        let mut bad = valid_history();
        bad.statements[1].value = "beef".into();
        assert_rejected(judge, &bad, "replica 2 has beef");
    }

    #[test]
    fn states_of_different_revisions_may_differ() {
        let mut fine = valid_history();
        fine.statements[1].revision += 1;
        fine.statements[1].value = "beef".into();
        assert!(judge(&fine).holds());
    }
}
