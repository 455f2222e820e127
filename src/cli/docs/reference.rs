//! Tests that the committed reference pages match what the code generates.

use super::{assert_no_problems, pages};
use crate::commands::generate;

#[test]
fn the_reference_is_up_to_date() {
    let directory = pages::repo_root().join("docs/reference");
    let generated = generate::reference_pages();
    let outdated = generated
        .iter()
        .filter(|(name, text)| std::fs::read_to_string(directory.join(name)).ok().as_ref() != Some(text));
    let outdated = outdated.map(|(name, _)| format!("docs/reference/{name} is out of date: run `make reference`"));
    let known = |path: &std::path::PathBuf| generated.iter().any(|(name, _)| path.ends_with(name));
    let unexpected = pages::files_with_extension(&directory, true, "md").into_iter().filter(|path| !known(path));
    let unexpected = unexpected.map(|path| format!("{} is not generated: it belongs elsewhere", path.display()));
    assert_no_problems(&outdated.chain(unexpected).collect::<Vec<_>>());
}
