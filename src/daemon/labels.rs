//! Builds job labels from user-supplied text, including the job key, which is the label that groups related jobs.

use std::collections::HashMap;

/// The maximum length of the readable part of a job key (the label that groups related jobs), chosen so that it fits in
/// a label value together with its hash suffix.
const MAX_JOB_KEY_NAME_LEN: usize = 50;

/// Parses the `KEY=VALUE` arguments of `flag` into a map.
///
/// # Errors
/// Returns a message for the user if an argument has no `=` or an empty key.
pub fn parse_labels(flag: &str, pairs: &[String]) -> Result<HashMap<String, String>, String> {
    let one = |pair: &String| match pair.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        Some(_) | None => Err(format!("{flag} {pair}: must be KEY=VALUE")),
    };
    pairs.iter().map(one).collect()
}

/// Builds a job key, the label value that groups related jobs, from a readable name and a hash that makes it unique.
/// The hash must have at least eight hex digits.
pub fn build_job_key(name: &str, hex_hash: &str) -> String {
    let name = sanitize_label_value(name, MAX_JOB_KEY_NAME_LEN);
    format!("{}-{}", if name.is_empty() { "project" } else { &name }, &hex_hash[..8])
}

/// Converts arbitrary text into a valid label value.
pub fn to_label_value(text: &str) -> String {
    sanitize_label_value(text, 63)
}

/// Keeps the last `max_len` characters of `text`, replacing `/` with `.` and any other character that a label forbids
/// with `-`.
fn sanitize_label_value(text: &str, max_len: usize) -> String {
    let sanitize_label_value = |character: char| match character {
        '/' => '.',
        _ if character.is_ascii_alphanumeric() || "-_.".contains(character) => character,
        _ => '-',
    };
    let text: String = text.chars().map(sanitize_label_value).collect();
    text[text.len().saturating_sub(max_len)..].trim_matches(['-', '_', '.']).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_names_the_flag() {
        assert_eq!(parse_labels("--tags", &["linux".to_owned()]), Err("--tags linux: must be KEY=VALUE".to_owned()));
    }
}
