//! Removes the quotes around setting values that come from environment variables and flags.
//!
//! A shell removes them, but `docker run --env-file` and argument lists in manifests pass them on as part of the value.

use std::fs;
use std::io::ErrorKind;

const QUOTES: [char; 2] = ['"', '\''];

/// Removes one pair of matching quotes that encloses the whole text.
pub fn unquote(text: &str) -> &str {
    let inside = |quote: char| text.strip_prefix(quote)?.strip_suffix(quote).filter(|inner| !inner.contains(quote));
    QUOTES.into_iter().find_map(inside).unwrap_or(text)
}

/// Removes the whitespace and quotes around `text`, a file system path that was given as the value of the setting
/// `key`.
///
/// Earlier releases took the quotes literally, and stored their data below a directory named `"`. Such a path is kept
/// as it is, because a process that ignored it would start with no data.
pub(super) fn unquote_path<'a>(key: &str, text: &'a str) -> Result<&'a str, String> {
    if !text.starts_with(QUOTES) && text.trim() == text {
        return Ok(text);
    }
    if has_content(text) && !text.starts_with(QUOTES) {
        tracing::warn!("{key}: using the path {text:?} with its whitespace, because data exists there");
        return Ok(text);
    }
    if has_content(text) {
        tracing::warn!(
            "{key}: using the relative path {text} with its quotes, because data exists there. To use the path without \
             quotes, stop this process and move the data"
        );
        return Ok(text);
    }
    let path = unquote(text.trim());
    if path.starts_with(QUOTES) {
        Err(format!("has a stray quote: write the path without quotes, not {text}"))
    } else {
        Ok(path)
    }
}

/// Returns `true` if there may be data at `path`, and `false` only if it is certainly missing or an empty directory.
fn has_content(path: &str) -> bool {
    match fs::read_dir(path) {
        Ok(mut entries) => entries.next().is_some(),
        Err(error) if error.kind() == ErrorKind::NotFound => false,
        // The working directory itself may be inaccessible, and then nothing was stored in it.
        Err(_) => fs::symlink_metadata(path.split_inclusive('/').next().unwrap_or(path)).is_ok(),
    }
}
