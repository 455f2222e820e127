//! Files in the syntax of `.gitignore`: what they say of a path.
//!
//! Never here: finding such files.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use ignore::Match;
use ignore::gitignore::{Gitignore, GitignoreBuilder};

/// The patterns of one file, and the number of each line that is none, with the reason.
pub(super) fn patterns(text: &str) -> (Gitignore, Vec<(usize, String)>) {
    let (mut builder, mut wrong) = (GitignoreBuilder::new("."), Vec::new());
    for (number, line) in text.trim_start_matches('\u{feff}').lines().enumerate() {
        // For git braces are letters like others; the library would read alternatives.
        let line = line.replace("\\{", "{").replace("\\}", "}").replace('{', "\\{").replace('}', "\\}");
        if let Err(error) = builder.add_line(None, &line) {
            wrong.push((number + 1, error.to_string()));
        }
    }
    let built = builder.build().unwrap_or_else(|error| {
        wrong.push((1, error.to_string()));
        Gitignore::empty()
    });
    (built, wrong)
}

/// Whether a pattern ignores a path, or takes it back with `!`; none where no pattern is about it.
pub(super) fn ignores<T>(found: &Match<T>) -> Option<bool> {
    (!found.is_none()).then(|| found.is_ignore())
}

/// The `.remudaignore` files of a project, by their folders.
///
/// Other than for git, a pattern for a file counts also below a folder that is left out: `videos/` and `!videos/small.mp4` do what
/// they say.
#[derive(Debug, Default)]
pub struct Rules(HashMap<PathBuf, Gitignore>);

impl Rules {
    /// Adds the file of a folder, and gives the number of each line that is no pattern, with the reason.
    pub fn add(&mut self, folder: &Path, text: &str) -> Vec<(usize, String)> {
        let (patterns, wrong) = patterns(text);
        self.0.insert(folder.to_owned(), patterns);
        wrong
    }

    /// Whether any pattern brings files along.
    pub fn bring_any(&self) -> bool {
        self.0.values().any(|patterns| patterns.num_whitelists() > 0)
    }

    /// True: the path is left out. False: it is brought along. The nearest file that says anything decides.
    pub fn ignore(&self, path: &Path, is_folder: bool) -> Option<bool> {
        if self.0.is_empty() {
            return None;
        }
        path.ancestors().skip(1).find_map(|folder| {
            let (patterns, rest) = (self.0.get(folder)?, path.strip_prefix(folder).ok()?);
            ignores(&patterns.matched_path_or_any_parents(rest, is_folder))
        })
    }
}
