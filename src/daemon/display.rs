//! Formats names and counts in the same way for log messages and for terminal output.

/// Shortens a resource name such as `pools/p/workers/w` to `p/w`.
pub fn short_name(name: &str) -> String {
    name.replacen("pools/", "", 1).replacen("/workers/", "/", 1)
}

/// Formats a count with a noun, which gets a plural `s` unless the count is one.
pub fn format_count(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
