//! Finds the label classes that match a selector, without testing each of them.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::ClassSet;
use crate::scheduling::selector::{Condition, Labels, Requirement, Selector};

/// A pool's label classes (groups of workers with identical labels), by each of their labels.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct LabelIndex {
    all: ClassSet,
    by_key: BTreeMap<Arc<str>, ClassesWithKey>,
}

/// The classes that have a label with a certain key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct ClassesWithKey {
    all: ClassSet,
    by_value: BTreeMap<Arc<str>, ClassSet>,
}

impl LabelIndex {
    pub(super) fn add(&mut self, class: u32, labels: &Labels) {
        self.all.insert(class);
        for (key, value) in labels {
            let with_key = self.by_key.entry(key.clone()).or_default();
            with_key.all.insert(class);
            with_key.by_value.entry(value.clone()).or_default().insert(class);
        }
    }

    pub(super) fn remove(&mut self, class: u32, labels: &Labels) {
        self.all.remove(class);
        for (key, value) in labels {
            let with_key = self.by_key.get_mut(key).expect("every label of a class is indexed");
            let with_value = with_key.by_value.get_mut(value).expect("every label of a class is indexed");
            with_value.remove(class);
            if with_value.is_empty() {
                with_key.by_value.remove(value);
            }

            with_key.all.remove(class);
            if with_key.all.is_empty() {
                self.by_key.remove(key);
            }
        }
    }

    /// Returns the classes whose labels [match](Selector::matches) `selector`.
    pub(crate) fn matching(&self, selector: &Selector) -> Cow<'_, ClassSet> {
        let mut required = Vec::new();
        let mut excluded = Vec::new();
        for requirement in &selector.requirements {
            match requirement.condition {
                Condition::In(_) | Condition::Exists => required.push(self.classes_named_by(requirement)),
                Condition::NotIn(_) | Condition::DoesNotExist => excluded.push(self.classes_named_by(requirement)),
            }
        }

        // Start with the smallest set, which bounds the cost of every later step.
        required.sort_by_key(|classes| classes.len());
        let common = required.into_iter().reduce(|common, next| Cow::Owned(common.intersection(&next)));
        let common = common.unwrap_or(Cow::Borrowed(&self.all));

        excluded.retain(|classes| !classes.is_disjoint(&common));
        if excluded.is_empty() {
            return common;
        }
        Cow::Owned(common.difference(&ClassSet::union(excluded.iter().map(|classes| &**classes))))
    }

    /// Returns the classes that have the requirement's key, and one of its values if it lists any.
    fn classes_named_by(&self, requirement: &Requirement) -> Cow<'_, ClassSet> {
        let Some(with_key) = self.by_key.get(&requirement.key) else { return Cow::default() };
        let (Condition::In(values) | Condition::NotIn(values)) = &requirement.condition else {
            return Cow::Borrowed(&with_key.all);
        };

        let mut sets = values.iter().filter_map(|value| with_key.by_value.get(value));
        if values.len() == 1 {
            return sets.next().map(Cow::Borrowed).unwrap_or_default();
        }
        Cow::Owned(ClassSet::union(sets))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns labels that repeat with different periods, and that some classes lack.
    fn labels(class: u32) -> Labels {
        let values = [("a", class % 3), ("b", class % 7), ("host", class)];
        let present = values.into_iter().filter(|(_, value)| *value != 0);
        present.map(|(key, value)| (key.into(), value.to_string().into())).collect()
    }

    fn requirements() -> Vec<Requirement> {
        let lists: [&[&str]; 4] = [&[], &["1"], &["unknown"], &["2", "5", "130"]];
        let values = lists.map(|list| list.iter().copied().map(Arc::from).collect());
        let mut conditions = vec![Condition::Exists, Condition::DoesNotExist];
        conditions.extend(values.clone().map(Condition::In));
        conditions.extend(values.map(Condition::NotIn));

        let with_key = |key: &'static str| {
            conditions.iter().map(move |condition| Requirement { key: key.into(), condition: condition.clone() })
        };
        ["a", "b", "host", "unknown"].into_iter().flat_map(with_key).collect()
    }

    #[test]
    fn finds_the_same_classes_as_a_full_scan() {
        let mut index = LabelIndex::default();
        (0..200).for_each(|class| index.add(class, &labels(class)));
        (60..128).for_each(|class| index.remove(class, &labels(class)));
        let classes: Vec<_> = (0..60).chain(128..200).map(|class| (class, labels(class))).collect();

        let requirements = requirements();
        for (one, other) in requirements.iter().flat_map(|one| requirements.iter().map(move |other| (one, other))) {
            let selector = Selector::new(vec![one.clone(), other.clone()]);
            let scanned = classes.iter().filter(|(_, labels)| selector.matches(labels)).map(|(class, _)| *class);
            assert_eq!(*index.matching(&selector), scanned.collect(), "{selector}");
        }

        classes.iter().for_each(|(class, labels)| index.remove(*class, labels));
        assert_eq!(index, LabelIndex::default());
    }
}
