//! Loads the planted bugs from `bugs.toml`. `.ci/mutants bugs` builds an executable that contains them.

use std::sync::LazyLock;

use serde::Deserialize;

use crate::plan::options::Workload;

/// A planted bug. The comment at the top of `bugs.toml` describes the fields.
#[derive(Default, Deserialize)]
pub(super) struct Bug {
    pub(super) name: String,
    pub(super) breaks: String,
    pub(super) missed: Option<String>,
    #[serde(default)]
    pub(super) faults: String,
    #[serde(default)]
    pub(super) workload: Workload,
    pub(super) replicas: Option<u64>,
}

#[derive(Deserialize)]
struct List<T> {
    bug: Vec<T>,
    #[cfg(test)]
    host_bug: Vec<T>,
}

const BUGS_TOML: &str = include_str!("../../../bugs.toml");

/// The bug name that stands for the clean build.
pub(super) const NO_BUG: &str = "none";

/// All planted bugs, preceded by an entry for the clean build.
pub(super) static BUGS: LazyLock<Vec<Bug>> = LazyLock::new(|| {
    let clean = Bug { name: NO_BUG.into(), breaks: "nothing".into(), ..Bug::default() };
    let list: List<Bug> = toml::from_str(BUGS_TOML).expect("bugs.toml is valid");
    std::iter::once(clean).chain(list.bug).collect()
});

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn read(file: &str) -> String {
        let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("CARGO_MANIFEST_DIR is set by cargo or .ci/test");
        std::fs::read_to_string(Path::new(&package).join("..").join(file)).expect(file)
    }

    #[test]
    fn every_bug_matches_the_sources_exactly_once() {
        let list: List<toml::Table> = toml::from_str(BUGS_TOML).unwrap();
        assert!(list.bug.len() > 30, "only {} bugs", list.bug.len());
        for bug in list.bug.iter().chain(&list.host_bug) {
            // `.ci/mutants bugs` checks the changes to openraft, whose sources are not in the repository.
            for change in bug["change"].as_array().unwrap().iter().filter(|change| change.get("package").is_none()) {
                let [file, find] = ["file", "find"].map(|key| change[key].as_str().unwrap());
                let found = read(file).matches(find).count();
                assert_eq!(found, 1, "jepsen/bugs.toml, {}: {find:?} must occur exactly once in {file}", bug["name"]);
            }
        }
    }

    #[test]
    fn every_bug_has_a_row_in_the_docs() {
        let page = read("jepsen/README.md");
        let names = BUGS.iter().map(|bug| &bug.name).filter(|name| *name != NO_BUG);
        let missing: Vec<_> = names.filter(|name| !page.contains(&format!("| `{name}` |"))).collect();
        assert!(missing.is_empty(), "jepsen/README.md lacks {missing:?}");
    }
}
