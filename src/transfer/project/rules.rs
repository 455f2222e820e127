//! Parses and evaluates ignore files in `.gitignore` syntax.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use ignore::gitignore::{Gitignore, GitignoreBuilder};

use super::files::read_if_regular;

/// The size of the largest `.gitignore` that is read.
const MAX_IGNORE_FILE_BYTES: u64 = 16 << 20;

/// Parses an ignore file. Returns its patterns, and the line number and error of each invalid line.
fn parse_ignore_file(text: &str) -> (Gitignore, Vec<(usize, String)>) {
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

    /// Returns `true` if any of the ignore files has a `!` pattern, so that an excluded directory may have files that
    /// are not excluded.
    pub fn has_exceptions(&self) -> bool {
        self.0.values().any(|patterns| patterns.num_whitelists() > 0)
    }

    /// Returns `true` if the path is excluded. A `!` pattern undoes only earlier exclusions, of the path that it matches
    /// or of its parents.
    pub fn excludes(&self, path: &Path, is_directory: bool) -> bool {
        if self.0.is_empty() {
            return false;
        }

        let mut inclusion = None;
        for pattern in path.ancestors().filter_map(|part| self.last_match(part, is_directory || part != path)) {
            if !pattern.excludes {
                inclusion = inclusion.max(Some(pattern));
            } else if inclusion < Some(pattern) {
                return true;
            }
        }
        false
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

/// The `.gitignore` files below a directory, which are read when they are first needed.
#[derive(Debug)]
pub struct GitRules {
    top: PathBuf,
    excludes: Gitignore,
    files: HashMap<PathBuf, Gitignore>,
}

impl GitRules {
    /// Creates the rules of the directory `top`. `excludes` has further patterns, which have the lowest precedence.
    pub fn new(top: &Path, excludes: &str) -> Self {
        Self { top: top.to_owned(), excludes: parse_ignore_file(excludes).0, files: HashMap::new() }
    }

    /// Returns the path of the user's global ignore file, which need not exist.
    pub fn global_file() -> Option<PathBuf> {
        ignore::gitignore::gitconfig_excludes_path()
    }

    /// Disregards the `.gitignore` of this directory.
    pub(super) fn disable(&mut self, directory: &Path) {
        self.files.insert(directory.to_owned(), Gitignore::empty());
    }

    /// Returns `true` if git would ignore this path or one of its parents.
    pub fn ignores(&mut self, path: &Path, is_directory: bool) -> bool {
        let mut parts = path.ancestors().filter(|part| !part.as_os_str().is_empty());
        parts.any(|part| self.ignores_exactly(part, is_directory || part != path))
    }

    fn ignores_exactly(&mut self, path: &Path, is_directory: bool) -> bool {
        for directory in path.ancestors().skip(1) {
            // Like git, this does not follow a symlink and skips invalid lines.
            let patterns = self.files.entry(directory.to_owned()).or_insert_with(|| {
                let bytes = read_if_regular(&self.top.join(directory).join(".gitignore"), MAX_IGNORE_FILE_BYTES);
                parse_ignore_file(&String::from_utf8_lossy(&bytes)).0
            });
            let found = patterns.matched(path.strip_prefix(directory).unwrap_or(path), is_directory);
            if !found.is_none() {
                return found.is_ignore();
            }
        }
        self.excludes.matched(path, is_directory).is_ignore()
    }
}
