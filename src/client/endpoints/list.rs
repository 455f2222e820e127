//! Splits a list of endpoints as it is written in a flag or an environment variable.

use crate::route::UNIX_SOCKET_PREFIX;

/// Splits a list of endpoints. A socket path may contain any character, so it is never split.
pub(super) fn split_endpoints(list: &str) -> impl Iterator<Item = &str> {
    let is_socket = list.trim_start().starts_with(UNIX_SOCKET_PREFIX);
    list.split(move |c: char| is_separator(c) && !is_socket).filter(|endpoint| !endpoint.is_empty())
}

/// Returns `true` if `c` separates two endpoints. Quotes count too, because `docker run --env-file` keeps them in a
/// variable's value.
fn is_separator(c: char) -> bool {
    c.is_whitespace() || matches!(c, ',' | '"' | '\'')
}

/// Returns `true` if `text` contains only separators and no endpoint, such as the expansion of `$A,$B` when neither
/// variable is set. An environment variable with such a value should be treated as unset.
pub fn is_empty_list(text: &str) -> bool {
    text.chars().all(is_separator)
}
