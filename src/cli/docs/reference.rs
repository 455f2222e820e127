//! Tests that the committed reference pages match what the code generates.

use super::{none, pages};
use crate::generate;

#[test]
fn the_reference_is_up_to_date() {
    let folder = pages::root().join("docs/reference");
    let made = generate::reference();
    let old = made.iter().filter(|(name, text)| std::fs::read_to_string(folder.join(name)).ok().as_ref() != Some(text));
    let old = old.map(|(name, _)| format!("docs/reference/{name} is out of date: run `make reference`"));
    let known = |path: &std::path::PathBuf| made.iter().any(|(name, _)| path.ends_with(name));
    let strange = pages::files(&folder, true, "md").into_iter().filter(|path| !known(path));
    let strange = strange.map(|path| format!("{} is not generated: it belongs elsewhere", path.display()));
    none(&old.chain(strange).collect::<Vec<_>>());
}
