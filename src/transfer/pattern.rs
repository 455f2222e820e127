//! Shell-style glob patterns: `*`, `?`, `[..]`, and `**` for any number of directories. Braces are not supported.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path, PathBuf};

/// The pattern component that matches any number of directories.
const GLOBSTAR: &str = "**";

/// Returns the sorted paths that match a pattern. If a file has exactly that path, it is the only match.
pub(super) fn expand_glob(pattern: &Path) -> Vec<PathBuf> {
    if pattern.symlink_metadata().is_ok() {
        return vec![pattern.to_owned()];
    } else if !has_wildcards(pattern.as_os_str()) {
        return Vec::new();
    }
    let mut found = vec![PathBuf::new()];
    let mut parts = pattern.components().peekable();
    while let Some(part) = parts.next() {
        found = match part {
            // A trailing `**` acts like `*`, since a matched directory is copied with all its contents.
            Component::Normal(name) if name == GLOBSTAR && parts.peek().is_some() => with_subdirectories(found),
            Component::Normal(name) if has_wildcards(name) => {
                found.iter().flat_map(|parent| matching_entries(parent, name)).collect()
            }
            _ => found.iter().map(|parent| parent.join(part)).collect(),
        };
    }
    found.retain(|path| path.symlink_metadata().is_ok());
    found
}

/// Returns `true` if the pattern matches `path` or one of its parents. Each pattern component also matches its own
/// literal text.
pub(super) fn matches_path_or_parent(pattern: &Path, path: &Path) -> bool {
    let names: Vec<&OsStr> = path.iter().collect();
    // The possible numbers of path components that the pattern has matched so far.
    let mut taken = BTreeSet::from([0]);
    for part in pattern {
        let fits = |name: &&OsStr| part == *name || (has_wildcards(part) && matches(part.as_bytes(), name.as_bytes()));
        taken = match taken.first() {
            Some(least) if part == GLOBSTAR => (*least..=names.len()).collect(),
            _ => taken.into_iter().filter(|at| names.get(*at).is_some_and(fits)).map(|at| at + 1).collect(),
        };
    }
    !taken.is_empty()
}

/// Returns these directories and all their subdirectories, skipping hidden ones and symlinks as a shell does.
fn with_subdirectories(mut pending: Vec<PathBuf>) -> Vec<PathBuf> {
    let mut found = BTreeSet::new();
    while let Some(directory) = pending.pop() {
        if !found.contains(&directory) {
            let is_directory = |path: &PathBuf| path.symlink_metadata().is_ok_and(|found| found.is_dir());
            pending.extend(matching_entries(&directory, OsStr::new("*")).into_iter().filter(is_directory));
            found.insert(directory);
        }
    }
    found.into_iter().collect()
}

fn has_wildcards(name: &OsStr) -> bool {
    name.as_bytes().iter().any(|byte| b"*?[".contains(byte))
}

fn matching_entries(directory: &Path, pattern: &OsStr) -> Vec<PathBuf> {
    let listed = if directory.as_os_str().is_empty() { Path::new(".") } else { directory };
    let mut names: Vec<OsString> =
        fs::read_dir(listed).into_iter().flatten().flatten().map(|e| e.file_name()).collect();
    let hidden = pattern.as_bytes().first() == Some(&b'.');
    let fits = |name: &[u8]| (hidden || name[0] != b'.') && matches(pattern.as_bytes(), name);
    // Also accept a literal match, since names such as `[id]` look like patterns.
    names.retain(|name| name == pattern || fits(name.as_bytes()));
    names.sort();
    names.into_iter().map(|name| directory.join(name)).collect()
}

/// Returns `true` if a file name matches a pattern. `?` and `[..]` match one character, or one byte where the name is
/// not UTF-8.
fn matches(pattern: &[u8], name: &[u8]) -> bool {
    let (pattern, name) = (characters(pattern), characters(name));
    let (mut pattern, mut name) = (&pattern[..], &name[..]);
    // Only the most recent `*` ever needs backtracking.
    let mut backtrack = None;

    while let [character, rest @ ..] = name {
        if let ['*', after_star @ ..] = pattern {
            pattern = after_star;
            backtrack = Some((pattern, name));
        } else if let Some(remaining) = match_element(pattern, *character) {
            (pattern, name) = (remaining, rest);
        } else if let Some((after_star, [_, untried @ ..])) = backtrack {
            // The star takes one more character.
            (pattern, name) = (after_star, untried);
            backtrack = Some((pattern, name));
        } else {
            return false;
        }
    }

    pattern.iter().all(|element| *element == '*')
}

/// Matches the first element of a pattern against a character. Returns the rest of the pattern if it matches.
fn match_element(pattern: &[char], character: char) -> Option<&[char]> {
    let (is_match, rest) = match pattern.split_first()? {
        ('?', rest) => (true, rest),
        ('[', rest) => match_character_class(rest, character).unwrap_or((character == '[', rest)),
        (literal, rest) => (*literal == character, rest),
    };
    is_match.then_some(rest)
}

/// Parses the character class that follows a `[`. Returns whether it matches `character` and the rest of the pattern,
/// or `None` if it is not closed.
fn match_character_class(pattern: &[char], character: char) -> Option<(bool, &[char])> {
    let is_negated = matches!(pattern.first(), Some('!' | '^'));
    let pattern = &pattern[usize::from(is_negated)..];
    let end = 1 + pattern.iter().skip(1).position(|member| *member == ']')?;

    let mut members = &pattern[..end];
    let mut is_match = false;
    while let [low, '-', high, rest @ ..] | [low @ high, rest @ ..] = members {
        is_match |= (*low..=*high).contains(&character);
        members = rest;
    }
    Some((is_match != is_negated, &pattern[end + 1..]))
}

/// Decodes a name. Each byte that is not valid UTF-8 counts as the Latin-1 character with its value.
fn characters(name: &[u8]) -> Vec<char> {
    name.utf8_chunks().flat_map(|it| it.valid().chars().chain(it.invalid().iter().copied().map(char::from))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_like_a_shell() {
        for (pattern, yes, no) in [
            ("*.log", ["a.log", ".log"], ["a.log.gz", "log"]),
            ("*a*b*", ["ab", "xxaxbx"], ["ba", ""]),
            ("?", ["a", "ä"], ["", "ab"]),
            ("[a-c]x", ["ax", "cx"], ["dx", "x"]),
            ("[!a-c]", ["d", "ü"], ["b", "dd"]),
            ("*[!é]", ["e", "éa"], ["é", "café"]),
            ("*??", ["€€", "a€"], ["€", "🦀"]),
            ("[]-]", ["]", "-"], ["[", "a"]),
            ("[ab", ["[ab", "[ab"], ["a", "b"]),
        ] {
            for name in yes {
                assert!(matches(pattern.as_bytes(), name.as_bytes()), "{pattern} {name}");
            }
            for name in no {
                assert!(!matches(pattern.as_bytes(), name.as_bytes()), "{pattern} {name}");
            }
        }
        assert!(matches(b"caf?.txt", b"caf\xe9.txt"));
    }

    #[test]
    fn hidden_files_only_match_a_leading_dot() {
        let directory = tempfile::tempdir().unwrap();
        for name in ["b.xml", "a.xml", ".c.xml"] {
            fs::create_dir(directory.path().join(name)).unwrap();
            fs::write(directory.path().join(name).join("x"), "").unwrap();
        }
        let names = |pattern: &str| -> Vec<PathBuf> {
            let found = expand_glob(&directory.path().join(pattern)).into_iter();
            found.map(|path| path.strip_prefix(directory.path()).unwrap().to_owned()).collect()
        };
        assert_eq!(names("*.xml"), ["a.xml", "b.xml"].map(PathBuf::from));
        assert_eq!(names(".*/?"), [PathBuf::from(".c.xml/x")]);
        assert!(names("*/none").is_empty());
        assert_eq!(names("**/x"), ["a.xml/x", "b.xml/x"].map(PathBuf::from));
    }

    #[test]
    fn pattern_covers_its_matches_and_their_contents() {
        for (pattern, yes, no) in [
            ("out", "out/a/b", "outer"),
            ("*.xml", "a.xml", "d/a.xml"),
            ("**/*.xml", "a.xml", "a/b/c.txt"),
            ("a/**/r/*", "a/1/2/r/x", "b/r/x"),
            ("[id]/x", "[id]/x", "[id]"),
        ] {
            assert!(matches_path_or_parent(Path::new(pattern), Path::new(yes)), "{pattern} {yes}");
            assert!(!matches_path_or_parent(Path::new(pattern), Path::new(no)), "{pattern} {no}");
        }
    }
}
