//! Parses and evaluates ignore files in `.gitignore` syntax.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use ignore::gitignore::{Gitignore, GitignoreBuilder};

/// Parses an ignore file. Returns its patterns, and the line number and error of each invalid line.
pub(super) fn parse_ignore_file(text: &str) -> (Gitignore, Vec<(usize, String)>) {
    let mut builder = GitignoreBuilder::new(".");
    let mut errors = Vec::new();
    for (number, line) in text.trim_start_matches('\u{feff}').lines().enumerate() {
        // Escape braces, which git treats literally but the library would treat as alternatives.
        let line = line.replace("\\{", "{").replace("\\}", "}").replace('{', "\\{").replace('}', "\\}");
        // The library does not tell which line matched, so record the line's number as the pattern's origin.
        if let Err(error) = builder.add_line(Some(number.to_string().into()), &line) {
            errors.push((number + 1, error.to_string()));
        }
    }
    let built = builder.build().unwrap_or_else(|error| {
        errors.push((1, error.to_string()));
        Gitignore::empty()
    });
    (built, errors)
}

/// A pattern that matches a path. Of two patterns, the greater one is in a nearer ignore file or on a later line.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct MatchedPattern {
    file_depth: usize,
    line: usize,
    excludes: bool,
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
    /// pattern matches. A `!` pattern undoes only earlier exclusions, of the path that it matches or of its parents.
    pub fn ignore(&self, path: &Path, is_directory: bool) -> Option<bool> {
        if self.0.is_empty() {
            return None;
        }

        let mut inclusion = None;
        for pattern in path.ancestors().filter_map(|part| self.last_match(part, is_directory || part != path)) {
            if !pattern.excludes {
                inclusion = inclusion.max(Some(pattern));
            } else if inclusion < Some(pattern) {
                return Some(true);
            }
        }
        inclusion.map(|_| false)
    }

    /// Returns the last pattern that matches this exact path, in the nearest ignore file that has one.
    fn last_match(&self, path: &Path, is_directory: bool) -> Option<MatchedPattern> {
        path.ancestors().skip(1).find_map(|directory| {
            let found = self.0.get(directory)?.matched(path.strip_prefix(directory).ok()?, is_directory);
            let line = found.inner()?.from()?.to_str()?.parse().ok()?;
            Some(MatchedPattern { file_depth: directory.iter().count(), line, excludes: found.is_ignore() })
        })
    }
}
