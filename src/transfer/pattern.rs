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
        let fits = name_matcher(part);
        taken = match taken.first() {
            Some(_) if part == GLOBSTAR => {
                let visible = |at: usize| names[at..].iter().take_while(|name| fits(name)).count();
                taken.into_iter().flat_map(|at| at..=at + visible(at)).collect()
            }
            _ => {
                taken.into_iter().filter(|at| names.get(*at).is_some_and(|name| fits(name))).map(|at| at + 1).collect()
            }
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
    let fits = name_matcher(pattern);
    names.retain(|name| fits(name));
    names.sort();
    names.into_iter().map(|name| directory.join(name)).collect()
}

/// Returns a function that matches file names against one component of a pattern. As in a shell, wildcards do not match
/// a leading dot. The pattern also matches its own text, since names such as `[id]` look like patterns.
fn name_matcher(pattern: &OsStr) -> impl Fn(&OsStr) -> bool {
    let text = has_wildcards(pattern).then(|| pattern.to_string_lossy().replace("[^", "[!").replace(GLOBSTAR, "*"));
    let parsed = text.and_then(|text| glob::Pattern::new(&text).ok());
    // The library's option for this would let `*.env` match `.env`.
    let is_hidden = |name: &OsStr| name.as_bytes().starts_with(b".");
    move |name| {
        let is_visible = is_hidden(pattern) || !is_hidden(name);
        name == pattern || (is_visible && parsed.as_ref().is_some_and(|it| it.matches(&name.to_string_lossy())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_like_a_shell() {
        let matches = |pattern: &[u8], name: &[u8]| name_matcher(OsStr::from_bytes(pattern))(OsStr::from_bytes(name));
        for (pattern, yes, no) in [
            ("*.log", ["a.log", "a..log"], ["a.log.gz", ".log"]),
            ("[^a]**", ["b", "ba"], ["a", "ab"]),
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
            ("**/*", "a/.b", ".a/b"),
            ("a/**/r/*", "a/1/2/r/x", "b/r/x"),
            ("[id]/x", "[id]/x", "[id]"),
        ] {
            assert!(matches_path_or_parent(Path::new(pattern), Path::new(yes)), "{pattern} {yes}");
            assert!(!matches_path_or_parent(Path::new(pattern), Path::new(no)), "{pattern} {no}");
        }
    }
}
