//! Describes how to connect to one endpoint: its address, its timeouts and its TLS configuration.

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use remuda_transport::{Dialer, Proxy};
use tonic::transport::{Channel, Endpoint};

use crate::error::Error;

/// Timeouts for connections.
mod limits {
    use std::time::Duration;

    /// The interval between keep-alive pings while calls are open. It is short because a waiting acquire loses its
    /// place in the queue unless it moves from a dead replica to another one within 10 seconds.
    pub(super) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
    /// How long a peer has to respond to a ping before it is considered dead.
    pub(super) const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3);
}

/// The timeout for connecting. On a local network this takes milliseconds, so a slower host is assumed to be down.
pub(crate) const CONNECT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(1);

/// The prefix of an endpoint that refers to a replica's Unix socket.
pub(crate) const UNIX_SOCKET_PREFIX: &str = "unix:";

/// The port of an endpoint that is written as `https://host`.
const HTTPS_PORT: u16 = 443;

/// The settings for connecting to one endpoint.
#[derive(Debug, Clone)]
pub(crate) struct EndpointConnector {
    pub(crate) endpoint: Endpoint,
    dialer: Option<Dialer>,
    proxy: Option<Proxy>,
    is_socket: bool,
    /// The number of connections to the endpoint that have closed. All clones of this connector share the count.
    closed: Arc<AtomicU64>,
}

/// A guard that counts a connection as closed when the guard is dropped.
struct ConnectionCloseGuard(Arc<AtomicU64>);

impl Drop for ConnectionCloseGuard {
    fn drop(&mut self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

impl EndpointConnector {
    /// Creates a connector for `url`, which must have been normalized with [`normalize_url`]. If `dialer` is given, TCP
    /// connections use it for TLS.
    pub(crate) fn new(url: &str, dialer: Option<&Dialer>) -> Result<Self, Error> {
        let bad = |why: &dyn Display| Error::invalid(format!("{url:?} is not an endpoint: {why}"));
        // A Unix socket cannot be eavesdropped on, so it needs no TLS. tonic gives it a placeholder address.
        let is_socket = url.starts_with(UNIX_SOCKET_PREFIX);
        let dialer = dialer.filter(|_| !is_socket);

        let mut endpoint = Endpoint::from_shared(url.to_owned()).map_err(|e| bad(&e))?;
        let uri = endpoint.uri().clone();
        match uri.scheme_str() {
            Some("https") if dialer.is_none() => {
                return Err(bad(&"an https endpoint requires the cluster's CA certificate, and none was given"));
            }
            Some("http" | "https") if uri.host().is_some_and(|host| !host.is_empty()) => {}
            _ => return Err(bad(&"it must be host:port, http://host:port or https://host[:port]")),
        }

        if dialer.is_some() {
            let address = uri.authority().filter(|address| address.port().is_some());
            let address = address.ok_or_else(|| bad(&"it must include a port number"))?;
            // Hide the `https` scheme from tonic. Another part of the program may have enabled tonic's own TLS, which
            // would take over.
            let plain = Endpoint::from_shared(format!("http://{address}")).map_err(|e| bad(&e))?;
            endpoint = plain.origin(uri.clone());
        }

        let endpoint = endpoint
            .tcp_nodelay(true)
            .http2_keep_alive_interval(limits::KEEPALIVE_INTERVAL)
            .keep_alive_timeout(limits::KEEPALIVE_TIMEOUT)
            .keep_alive_while_idle(false);
        Ok(Self { endpoint, dialer: dialer.cloned(), proxy: None, is_socket, closed: Arc::default() })
    }

    /// Makes connections go through `proxy`, if it is given.
    pub(crate) fn through(self, proxy: Option<&Proxy>) -> Self {
        Self { proxy: proxy.cloned(), ..self }
    }

    /// Creates a channel that connects on first use. Must be called within a Tokio runtime.
    pub(crate) fn connect(&self) -> Channel {
        if self.is_socket {
            return self.endpoint.connect_lazy();
        }
        let closed = Arc::clone(&self.closed);
        let guard = move || ConnectionCloseGuard(Arc::clone(&closed));
        let proxy = self.proxy.as_ref();
        remuda_transport::connect_through(proxy, &self.endpoint, self.dialer.as_ref(), CONNECT_TIMEOUT, guard)
    }

    /// Returns how many TCP connections to this endpoint have closed or failed.
    pub(crate) fn closed_connections(&self) -> u64 {
        self.closed.load(Ordering::Relaxed)
    }
}

/// Returns `true` if the client's proxy applies to the replica at `url`.
///
/// It does not apply to endpoints on this machine, whose addresses would mean something else to the proxy. Only those
/// endpoints may receive an access token without TLS, so a proxy never sees one.
pub(crate) fn uses_proxy(url: &str) -> bool {
    !url.starts_with(UNIX_SOCKET_PREFIX) && url.split_once("://").is_some_and(|(_, address)| !is_loopback(address))
}

/// Returns `true` if `address`, written as `host:port`, refers to the local machine.
pub(crate) fn is_loopback(address: &str) -> bool {
    // Text before an `@` is user information, not the host.
    let is_localhost = address.starts_with("localhost:") && !address.contains('@');
    is_localhost || address.parse::<std::net::SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
}

/// Converts an endpoint as a user writes it to a URL. If `secure` is `true`, `http` becomes `https`, so that neither an
/// address reported by a replica nor an old setting can make a TLS client use plain text.
///
/// The result is text instead of an `http::Uri`, which cannot hold the path of a Unix socket.
pub(crate) fn normalize_url(endpoint: &str, secure: bool) -> String {
    let endpoint = endpoint.trim();
    if endpoint.starts_with(UNIX_SOCKET_PREFIX) {
        return endpoint.to_owned();
    }
    let endpoint = if endpoint.ends_with("://") { endpoint } else { endpoint.trim_end_matches('/') };
    match endpoint.split_once("://") {
        None if secure => format!("https://{endpoint}"),
        None => format!("http://{endpoint}"),
        Some(("http", address)) if secure => format!("https://{address}"),
        Some(("https", host)) if is_host_without_port(host) => format!("{endpoint}:{HTTPS_PORT}"),
        Some(_) => endpoint.to_owned(),
    }
}

/// Returns `true` if `address` is only a host name or an IP address.
fn is_host_without_port(address: &str) -> bool {
    address.ends_with(']') || !(address.is_empty() || address.contains([':', '/', '?', '#']))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_https_endpoints_have_a_default_port() {
        for (written, expected) in [
            ("https://ci.example", "https://ci.example:443"),
            ("https://ci.example/", "https://ci.example:443"),
            ("https://[::1]", "https://[::1]:443"),
            ("https://[::1]:8443", "https://[::1]:8443"),
            ("https://ci.example:8443/", "https://ci.example:8443"),
            ("ci.example", "https://ci.example"),
            ("http://ci.example", "https://ci.example"),
        ] {
            assert_eq!(normalize_url(written, true), expected);
        }
    }
}
