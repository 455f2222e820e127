//! Parses and evaluates ignore files in `.gitignore` syntax.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use ignore::Match;
use ignore::gitignore::{Gitignore, GitignoreBuilder};

/// Parses an ignore file. Returns its patterns, and the line number and error of each invalid line.
pub(super) fn parse_ignore_file(text: &str) -> (Gitignore, Vec<(usize, String)>) {
    let mut builder = GitignoreBuilder::new(".");
    let mut errors = Vec::new();
    for (number, line) in text.trim_start_matches('\u{feff}').lines().enumerate() {
        // Escape braces, which git treats literally but the library would treat as alternatives.
        let line = line.replace("\\{", "{").replace("\\}", "}").replace('{', "\\{").replace('}', "\\}");
        if let Err(error) = builder.add_line(None, &line) {
            errors.push((number + 1, error.to_string()));
        }
    }
    let built = builder.build().unwrap_or_else(|error| {
        errors.push((1, error.to_string()));
        Gitignore::empty()
    });
    (built, errors)
}

/// Returns `Some(true)` if a pattern ignores the path, `Some(false)` if a `!` pattern re-includes it, and `None` if no
/// pattern matches.
pub(super) fn ignore_decision<T>(found: &Match<T>) -> Option<bool> {
    (!found.is_none()).then(|| found.is_ignore())
}

/// A project's `.remudaignore` files, keyed by their directories.
///
/// Unlike in git, a file can be re-included even if its directory is excluded, so `videos/` and `!videos/small.mp4`
/// work as written.
#[derive(Debug, Default)]
pub struct Rules(HashMap<PathBuf, Gitignore>);

impl Rules {
    /// Adds a directory's ignore file. Returns the line number and error of each invalid line.
    pub fn add(&mut self, directory: &Path, text: &str) -> Vec<(usize, String)> {
        let (patterns, errors) = parse_ignore_file(text);
        self.0.insert(directory.to_owned(), patterns);
        errors
    }

    /// Returns `true` if any of the ignore files has a `!` pattern, which includes files that would otherwise be
    /// ignored.
    pub fn bring_any(&self) -> bool {
        self.0.values().any(|patterns| patterns.num_whitelists() > 0)
    }

    /// Returns `Some(true)` if the path is excluded, `Some(false)` if it is explicitly included, and `None` if no
    /// pattern matches. The nearest ignore file with a matching pattern decides.
    pub fn ignore(&self, path: &Path, is_directory: bool) -> Option<bool> {
        if self.0.is_empty() {
            return None;
        }
        path.ancestors().skip(1).find_map(|directory| {
            let patterns = self.0.get(directory)?;
            let rest = path.strip_prefix(directory).ok()?;
            ignore_decision(&patterns.matched_path_or_any_parents(rest, is_directory))
        })
    }
}
