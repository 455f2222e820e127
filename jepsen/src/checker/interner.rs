//! Interns names as small integers, so that checkers can compare a million calls without comparing strings.
//!
//! Ids are assigned in sorted order, so comparing two ids is the same as comparing their names.

use std::collections::{HashMap, HashSet};

/// The id of an interned name.
pub(crate) type Id = u32;

/// The id that stands for an empty or unknown name.
pub(crate) const NONE: Id = u32::MAX;

/// A set of interned names.
#[derive(Debug, Default)]
pub(crate) struct Names {
    sorted: Vec<String>,
    ids: HashMap<String, Id>,
}

impl Names {
    /// Interns the given names, ignoring duplicates and empty ones.
    pub(crate) fn of<'a>(names: impl IntoIterator<Item = &'a str>) -> Self {
        let distinct: HashSet<&str> = names.into_iter().filter(|name| !name.is_empty()).collect();
        assert!(distinct.len() < NONE as usize, "too many names to intern");
        let mut sorted: Vec<String> = distinct.into_iter().map(str::to_owned).collect();
        sorted.sort_unstable();
        let ids = (0..).zip(&sorted).map(|(id, name)| (name.clone(), id)).collect();
        Self { sorted, ids }
    }

    /// Returns a name's id, or [`NONE`] if the name is empty or unknown.
    pub(crate) fn id(&self, name: &str) -> Id {
        if name.is_empty() { NONE } else { self.ids.get(name).copied().unwrap_or(NONE) }
    }

    /// Returns the name with the given id.
    pub(crate) fn name(&self, id: Id) -> &str {
        self.sorted.get(id as usize).map_or("(none)", String::as_str)
    }

    /// Returns the number of names.
    pub(crate) fn len(&self) -> usize {
        self.sorted.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_follow_name_order() {
        let names = Names::of(["p/w-2", "p/w-10", "", "p/w-1", "p/w-2"]);
        assert_eq!(names.len(), 3);
        assert!(names.id("p/w-1") < names.id("p/w-10") && names.id("p/w-10") < names.id("p/w-2"));
        assert_eq!(names.name(names.id("p/w-2")), "p/w-2");
        assert_eq!((names.id(""), names.id("else")), (NONE, NONE));
    }
}
