//! Label selectors in the Kubernetes grammar: their syntax tree and evaluation.
//!
//! The `wire` crate parses selectors. As in Kubernetes, `NotIn` and `DoesNotExist` match if the key is absent.
//!
//! # Invariants
//!
//! * [`Selector::new`] sorts and deduplicates the requirements, so equivalent selectors are equal as cache keys.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, LazyLock};

use serde::{Deserialize, Serialize};

/// The key-value labels of a worker or job, which selectors match against.
pub type Labels = BTreeMap<Arc<str>, Arc<str>>;

/// Copies labels or annotations into an `Arc`. Most jobs and workers have none, and these share one empty allocation.
pub(crate) fn labels_to_arc(labels: &Labels) -> Arc<Labels> {
    static EMPTY_LABELS: LazyLock<Arc<Labels>> = LazyLock::new(Arc::default);
    if labels.is_empty() { EMPTY_LABELS.clone() } else { Arc::new(labels.clone()) }
}

/// A label selector, which matches if all its requirements hold. An empty selector matches everything.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Selector {
    /// The requirements, sorted and without duplicates.
    pub requirements: Vec<Requirement>,
}

/// One term of a selector.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Requirement {
    /// The label's key.
    pub key: Arc<str>,
    /// The condition that the label must satisfy.
    pub condition: Condition,
}

/// The condition that a requirement places on a label.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Condition {
    /// The label is present and has one of these values (`=`, `==`, `in`).
    In(BTreeSet<Arc<str>>),
    /// The label is absent or has none of these values (`!=`, `notin`).
    NotIn(BTreeSet<Arc<str>>),
    /// The label is present with any value (`key`).
    Exists,
    /// The label is absent (`!key`).
    DoesNotExist,
}

impl Selector {
    /// Creates a selector from these requirements, sorting and deduplicating them.
    pub fn new(mut requirements: Vec<Requirement>) -> Self {
        requirements.sort();
        requirements.dedup();
        Self { requirements }
    }

    /// Returns `true` if `labels` satisfy all requirements.
    pub fn matches(&self, labels: &Labels) -> bool {
        self.requirements.iter().all(|requirement| requirement.matches(labels))
    }

    /// Returns the value that the label `key` must have, or `None` if no requirement limits it to a single one.
    pub fn required_value(&self, key: &str) -> Option<&str> {
        self.requirements.iter().find_map(|requirement| match &requirement.condition {
            Condition::In(values) if *requirement.key == *key && values.len() == 1 => values.first().map(|it| &**it),
            Condition::In(_) | Condition::NotIn(_) | Condition::Exists | Condition::DoesNotExist => None,
        })
    }

    /// Formats the selector as a user would type it: `a=b` for one value, and `a in (b,c)` for several.
    pub fn typed(&self) -> String {
        let requirement = |requirement: &Requirement| {
            let only = |values: &BTreeSet<Arc<str>>| values.first().filter(|_| values.len() == 1).cloned();
            match &requirement.condition {
                Condition::In(values) => only(values).map(|value| format!("{}={value}", requirement.key)),
                Condition::NotIn(values) => only(values).map(|value| format!("{}!={value}", requirement.key)),
                Condition::Exists | Condition::DoesNotExist => None,
            }
            .unwrap_or_else(|| requirement.to_string())
        };
        self.requirements.iter().map(requirement).collect::<Vec<_>>().join(",")
    }
}

impl Requirement {
    /// Returns `true` if `labels` satisfy this requirement.
    pub fn matches(&self, labels: &Labels) -> bool {
        let value = labels.get(&self.key);
        match &self.condition {
            Condition::In(values) => value.is_some_and(|value| values.contains(value)),
            Condition::NotIn(values) => value.is_none_or(|value| !values.contains(value)),
            Condition::Exists => value.is_some(),
            Condition::DoesNotExist => value.is_none(),
        }
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, requirement) in self.requirements.iter().enumerate() {
            if position > 0 {
                f.write_str(",")?;
            }
            requirement.fmt(f)?;
        }
        Ok(())
    }
}

impl fmt::Display for Requirement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let join = |values: &BTreeSet<Arc<str>>| values.iter().map(AsRef::as_ref).collect::<Vec<_>>().join(",");
        match &self.condition {
            Condition::In(values) => write!(f, "{} in ({})", self.key, join(values)),
            Condition::NotIn(values) => write!(f, "{} notin ({})", self.key, join(values)),
            Condition::Exists => write!(f, "{}", self.key),
            Condition::DoesNotExist => write!(f, "!{}", self.key),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn requirement(key: &str, condition: Condition) -> Requirement {
        Requirement { key: key.into(), condition }
    }

    #[test]
    fn absent_keys_satisfy_only_negations() {
        let labels = Labels::new();
        let values: BTreeSet<Arc<str>> = ["x".into()].into();
        assert!(!requirement("a", Condition::In(values.clone())).matches(&labels));
        assert!(requirement("a", Condition::NotIn(values)).matches(&labels));
        assert!(!requirement("a", Condition::Exists).matches(&labels));
        assert!(requirement("a", Condition::DoesNotExist).matches(&labels));
    }

    #[test]
    fn equal_selectors_are_equal_keys() {
        let exists = requirement("b", Condition::Exists);
        let absent = requirement("a", Condition::DoesNotExist);
        let one = Selector::new(vec![exists.clone(), absent.clone(), exists.clone()]);
        assert_eq!(one, Selector::new(vec![absent, exists]));
    }
}
