//! Checks whether a directory may be the root of a project.

use std::fs;
use std::path::Path;

/// Fails if a directory is the file system root, the home directory or one of its ancestors, which are too large to
/// upload.
pub fn reject_if_too_broad(directory: &Path) -> Result<(), &'static str> {
    let home = std::env::home_dir().and_then(|home| fs::canonicalize(home).ok());
    match directory.parent().is_none() || home.is_some_and(|home| home.starts_with(directory)) {
        true => Err("contains your home directory, so it cannot be a project: choose a subdirectory"),
        false => Ok(()),
    }
}
