//! Locates the third-party tools that `.ci/deps integration` installs.

use std::path::PathBuf;

/// Returns the path of a file or directory among the installed tools, or `None` if the test must be skipped.
///
/// # Panics
/// Panics if it is missing and `CI` is set.
pub fn installed(relative: &str) -> Option<PathBuf> {
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let cache = cache.or_else(|| Some(PathBuf::from(std::env::var_os("HOME")?).join(".cache")));
    required(relative, cache.map(|cache| cache.join("remuda/tools").join(relative)).filter(|path| path.exists()))
}

/// Returns `found`, and reports that the test is skipped if it is `None`.
///
/// # Panics
/// Panics if `found` is `None` and `CI` is set.
pub fn required(name: &str, found: Option<PathBuf>) -> Option<PathBuf> {
    if found.is_none() {
        assert!(std::env::var_os("CI").is_none(), "{name} is missing; `.ci/deps integration` installs it");
        eprintln!("skipped: {name} is missing; `make test-integration` installs it");
    }
    found
}
