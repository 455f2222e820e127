//! Determines whether traffic to an endpoint is safe from eavesdropping. Access tokens are only sent to such endpoints.

use crate::route::{UNIX_SOCKET_PREFIX, is_loopback};

/// Returns `true` if traffic to `url` is safe from eavesdropping, because it uses TLS, a Unix socket or a loopback
/// address. `url` must be in the form that [`Endpoints::urls`](crate::endpoints::Endpoints::urls) returns.
pub fn transport_is_private(url: &str) -> bool {
    url.starts_with("https://")
        || url.starts_with(UNIX_SOCKET_PREFIX)
        || url.strip_prefix("http://").is_some_and(is_loopback)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tls_and_local_endpoints_are_private() {
        for private in [
            "https://a:7400",
            "unix:/run/admin.sock",
            "http://localhost:7400",
            "http://127.0.0.9:7400",
            "http://[::1]:7400",
        ] {
            assert!(transport_is_private(private), "{private}");
        }
        for open in [
            "http://10.0.0.1:7400",
            "http://localhost.example:1",
            "http://localhost:1@a:7400",
            "http://127.0.0.1.example:1",
            "ftp://127.0.0.1:1",
        ] {
            assert!(!transport_is_private(open), "{open}");
        }
    }
}
