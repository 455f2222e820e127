//! Locates the third-party tools that `.ci/deps integration` installs.

use std::path::PathBuf;

/// Returns the path of a file or directory among the installed tools, or `None` if the test must be skipped.
///
/// # Panics
/// Panics if it is missing and `CI` is set.
pub fn installed(relative: &str) -> Option<PathBuf> {
    required(relative, Some(directory().join(relative)).filter(|path| path.exists()))
}

/// Returns the directory in which the tools are installed.
pub fn directory() -> PathBuf {
    let default_cache = || std::env::home_dir().unwrap_or_default().join(".cache");
    std::env::var_os("XDG_CACHE_HOME").map_or_else(default_cache, PathBuf::from).join("remuda/tools")
}

/// Returns `found`, and reports that the test is skipped if it is `None`.
///
/// # Panics
/// Panics if `found` is `None` and `CI` is set.
pub fn required(name: &str, found: Option<PathBuf>) -> Option<PathBuf> {
    if found.is_none() {
        skip(&format!("{name} is missing; `make test-integration` installs it"));
    }
    found
}

/// Reports that the test is skipped, in the form that `.ci/test` counts.
///
/// # Panics
/// Panics if `CI` is set, because CI must run every test.
pub fn skip(reason: &str) {
    assert!(std::env::var_os("CI").is_none(), "CI must not skip this test, but {reason}");
    eprintln!("skipped: {reason}");
}
