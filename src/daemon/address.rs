//! Checks shared by all settings and flags that take a network address.

use std::net::Ipv6Addr;

/// Returns a hint if `text`, an address or URL, has an IPv6 address without brackets.
pub fn missing_brackets(text: &str) -> Option<String> {
    let without_scheme = text.split_once("://").map_or(text, |(_, rest)| rest);
    let authority = without_scheme.split('/').next().unwrap_or_default();
    // A link-local address may name its interface after a percent sign.
    let is_ipv6 = |host: &str| host.split('%').next().is_some_and(|address| address.parse::<Ipv6Addr>().is_ok());
    let example = match authority.rsplit_once(':') {
        Some((host, port)) if is_ipv6(host) && port.parse::<u16>().is_ok() => format!("[{host}]:{port}"),
        _ if is_ipv6(authority) => format!("[{authority}]"),
        _ => return None,
    };
    Some(format!("put an IPv6 address in brackets, as in {example}"))
}

/// Appends the hint of [`missing_brackets`], if there is one, to an error message about the address `text`.
pub fn with_bracket_hint(message: String, text: &str) -> String {
    match missing_brackets(text) {
        Some(hint) => format!("{message}; {hint}"),
        None => message,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_ipv6_address_without_brackets_gets_a_hint() {
        for (text, example) in [
            ("::1:17791", "[::1]:17791"),
            (":::7400", "[::]:7400"),
            ("::1", "[::1]"),
            ("https://2001:db8::7:443/git", "[2001:db8::7]:443"),
            ("fe80::1%eth0:7400", "[fe80::1%eth0]:7400"),
        ] {
            assert!(missing_brackets(text).is_some_and(|hint| hint.ends_with(example)), "{text}");
        }
        for text in ["[::1]:7400", "http://[::1]:7400", "host:7400", "10.0.0.1:7400", "unix:/a::1", "a:b:c", ""] {
            assert_eq!(missing_brackets(text), None, "{text}");
        }
    }
}
