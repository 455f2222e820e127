//! Shell-style glob patterns: `*`, `?`, `[..]`, and `**` for any number of directories. Braces are not supported.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path, PathBuf};

/// The pattern component that matches any number of directories.
const DEEP: &str = "**";

/// Returns the sorted paths that match a pattern. The list is empty if nothing matches or `pattern` has no wildcards.
pub(super) fn expand(pattern: &Path) -> Vec<PathBuf> {
    if !is_pattern(pattern.as_os_str()) {
        return Vec::new();
    }
    let mut found = vec![PathBuf::new()];
    let mut parts = pattern.components().peekable();
    while let Some(part) = parts.next() {
        found = match part {
            // A trailing `**` acts like `*`, since a matched directory is copied with all its contents.
            Component::Normal(name) if name == DEEP && parts.peek().is_some() => with_folders_below(found),
            Component::Normal(name) if is_pattern(name) => {
                found.iter().flat_map(|above| matching(above, name)).collect()
            }
            _ => found.iter().map(|above| above.join(part)).collect(),
        };
    }
    found.retain(|path| path.symlink_metadata().is_ok());
    found
}

/// Returns `true` if the pattern matches `path` or one of its parents. Each pattern component also matches its own
/// literal text.
pub(super) fn covers(pattern: &Path, path: &Path) -> bool {
    let names: Vec<&OsStr> = path.iter().collect();
    // The possible numbers of path components that the pattern has matched so far.
    let mut taken = BTreeSet::from([0]);
    for part in pattern {
        let fits = |name: &&OsStr| part == *name || matches(part.as_bytes(), name.as_bytes());
        taken = match taken.first() {
            Some(least) if part == DEEP => (*least..=names.len()).collect(),
            _ => taken.into_iter().filter(|at| names.get(*at).is_some_and(fits)).map(|at| at + 1).collect(),
        };
    }
    !taken.is_empty()
}

/// Returns these directories and all their subdirectories, skipping hidden ones and symlinks as a shell does.
fn with_folders_below(mut open: Vec<PathBuf>) -> Vec<PathBuf> {
    let mut found = BTreeSet::new();
    while let Some(folder) = open.pop() {
        if !found.contains(&folder) {
            let is_folder = |path: &PathBuf| path.symlink_metadata().is_ok_and(|found| found.is_dir());
            open.extend(matching(&folder, OsStr::new("*")).into_iter().filter(is_folder));
            found.insert(folder);
        }
    }
    found.into_iter().collect()
}

fn is_pattern(name: &OsStr) -> bool {
    name.as_bytes().iter().any(|byte| b"*?[".contains(byte))
}

fn matching(folder: &Path, pattern: &OsStr) -> Vec<PathBuf> {
    let listed = if folder.as_os_str().is_empty() { Path::new(".") } else { folder };
    let mut names: Vec<OsString> =
        fs::read_dir(listed).into_iter().flatten().flatten().map(|e| e.file_name()).collect();
    let hidden = pattern.as_bytes().first() == Some(&b'.');
    let fits = |name: &[u8]| (hidden || name[0] != b'.') && matches(pattern.as_bytes(), name);
    // Also accept a literal match, since names such as `[id]` look like patterns.
    names.retain(|name| name == pattern || fits(name.as_bytes()));
    names.sort();
    names.into_iter().map(|name| folder.join(name)).collect()
}

/// Returns `true` if a file name matches a pattern. `?` and `[..]` match one character, or one byte where the name is
/// not UTF-8.
fn matches(pattern: &[u8], name: &[u8]) -> bool {
    // Only the most recent `*` ever needs backtracking.
    let (mut at, mut from, mut again) = (0, 0, None);
    while from < name.len() {
        let taken = match pattern.get(at) {
            Some(b'*') => {
                again = Some((at, from));
                at += 1;
                continue;
            }
            Some(_) => one(&pattern[at..], &name[from..]),
            None => None,
        };
        match (taken, &mut again) {
            (Some((used, length)), _) => (at, from) = (at + used, from + length),
            (None, Some((star, tried))) => {
                // The star takes one more character. Resuming inside a character would match its remaining bytes.
                *tried += first(&name[*tried..]).1;
                (at, from) = (*star + 1, *tried);
            }
            (None, None) => return false,
        }
    }
    pattern[at..].iter().all(|byte| *byte == b'*')
}

/// Matches one pattern element against the start of `name`. Returns the number of bytes consumed from each.
fn one(pattern: &[u8], name: &[u8]) -> Option<(usize, usize)> {
    let (letter, length) = first(name);
    match pattern[0] {
        b'?' => Some((1, length)),
        b'[' => match class(pattern, letter) {
            Some((used, has_cwd_below)) => has_cwd_below.then_some((used, length)),
            None => (name[0] == b'[').then_some((1, 1)),
        },
        byte => (byte == name[0]).then_some((1, 1)),
    }
}

/// Parses the character class at the start of `pattern`. Returns its length and whether it matches `character`, or
/// `None` if it is not closed.
fn class(pattern: &[u8], letter: u32) -> Option<(usize, bool)> {
    let is_negated = matches!(pattern.get(1), Some(b'!' | b'^'));
    let begin = 1 + usize::from(is_negated);
    let (mut at, mut has_cwd_below) = (begin, false);
    loop {
        let rest = pattern.get(at..).filter(|rest| !rest.is_empty())?;
        if rest[0] == b']' && at > begin {
            return Some((at + 1, has_cwd_below != is_negated));
        }
        let (low, length) = first(rest);
        at += length;
        let mut high = low;
        if let [b'-', next, ..] = pattern[at..]
            && next != b']'
        {
            let (end, length) = first(&pattern[at + 1..]);
            (high, at) = (end, at + 1 + length);
        }
        has_cwd_below |= (low..=high).contains(&letter);
    }
}

fn first(bytes: &[u8]) -> (u32, usize) {
    let most = &bytes[..bytes.len().min(4)];
    let valid = match std::str::from_utf8(most) {
        Ok(text) => text,
        Err(error) => std::str::from_utf8(&most[..error.valid_up_to()]).unwrap_or(""),
    };
    valid.chars().next().map_or((u32::from(bytes[0]), 1), |letter| (letter.into(), letter.len_utf8()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_stands_for_what_a_shell_takes_it_for() {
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
    fn hidden_files_are_asked_for_by_their_dot() {
        let folder = tempfile::tempdir().unwrap();
        for name in ["b.xml", "a.xml", ".c.xml"] {
            fs::create_dir(folder.path().join(name)).unwrap();
            fs::write(folder.path().join(name).join("x"), "").unwrap();
        }
        let names = |pattern: &str| -> Vec<PathBuf> {
            let found = expand(&folder.path().join(pattern)).into_iter();
            found.map(|path| path.strip_prefix(folder.path()).unwrap().to_owned()).collect()
        };
        assert_eq!(names("*.xml"), ["a.xml", "b.xml"].map(PathBuf::from));
        assert_eq!(names(".*/?"), [PathBuf::from(".c.xml/x")]);
        assert!(names("*/none").is_empty());
        assert_eq!(names("**/x"), ["a.xml/x", "b.xml/x"].map(PathBuf::from));
    }

    #[test]
    fn a_pattern_covers_its_files_and_what_is_in_them() {
        for (pattern, yes, no) in [
            ("out", "out/a/b", "outer"),
            ("*.xml", "a.xml", "d/a.xml"),
            ("**/*.xml", "a.xml", "a/b/c.txt"),
            ("a/**/r/*", "a/1/2/r/x", "b/r/x"),
            ("[id]/x", "[id]/x", "[id]"),
        ] {
            assert!(covers(Path::new(pattern), Path::new(yes)), "{pattern} {yes}");
            assert!(!covers(Path::new(pattern), Path::new(no)), "{pattern} {no}");
        }
    }
}
