//! The way to one endpoint: its address, and TLS where there is a dialer.
//!
//! Never here: which endpoint to choose.

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use remuda_transport::Dialer;
use tonic::transport::{Channel, Endpoint};

use crate::error::Error;

/// Bounds of connections.
mod limits {
    use std::time::Duration;

    /// A connection on a local network takes milliseconds; one that takes longer goes to a dead host.
    pub(super) const CONNECT: Duration = Duration::from_secs(1);
    /// While calls are open, a silent peer is pinged this often: a waiting call must move to another
    /// replica within the 10 s after which its waiter is dropped.
    pub(super) const PING: Duration = Duration::from_secs(2);
    /// A peer that does not answer a ping for this long is gone.
    pub(super) const PONG: Duration = Duration::from_secs(3);
}

/// What the endpoint of a replica's own socket begins with.
pub(crate) const SOCKET: &str = "unix:";

/// How an endpoint is reached.
#[derive(Debug, Clone)]
pub(crate) struct Route {
    pub(crate) endpoint: Endpoint,
    dialer: Option<Dialer>,
    is_socket: bool,
    /// The number of connections on this route, or on a clone of it, that have closed.
    closed: Arc<AtomicU64>,
}

/// Counts a connection as closed when it is dropped.
struct CloseGuard(Arc<AtomicU64>);

impl Drop for CloseGuard {
    fn drop(&mut self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

impl Route {
    /// The way to a URL in the form of [`normal`].
    pub(crate) fn to(url: &str, dialer: Option<&Dialer>) -> Result<Self, Error> {
        let bad = |why: &dyn Display| Error::invalid(format!("{url:?} is not an endpoint: {why}"));
        // Nothing lies on the way to a socket. tonic gives it an address of its own.
        let is_socket = url.starts_with(SOCKET);
        let dialer = dialer.filter(|_| !is_socket);
        let mut endpoint = Endpoint::from_shared(url.to_owned()).map_err(|e| bad(&e))?;
        let uri = endpoint.uri().clone();
        match uri.scheme_str() {
            Some("https") if dialer.is_none() => return Err(bad(&"https needs the cluster's CA")),
            Some("http" | "https") if uri.host().is_some_and(|host| !host.is_empty()) => {}
            _ => return Err(bad(&"it must be host:port or http://host:port")),
        }
        if dialer.is_some() {
            let address = uri.authority().filter(|address| address.port().is_some());
            let address = address.ok_or_else(|| bad(&"it must name a port"))?;
            // tonic's own TLS, which another part of a program may have turned on, would take `https` for its own.
            let plain = Endpoint::from_shared(format!("http://{address}")).map_err(|e| bad(&e))?;
            endpoint = plain.origin(uri.clone());
        }
        let endpoint = endpoint
            .tcp_nodelay(true)
            .http2_keep_alive_interval(limits::PING)
            .keep_alive_timeout(limits::PONG)
            .keep_alive_while_idle(false);
        Ok(Self { endpoint, dialer: dialer.cloned(), is_socket, closed: Arc::default() })
    }

    /// A connection, made when it is first used. Needs a tokio runtime.
    pub(crate) fn connect(&self) -> Channel {
        if self.is_socket {
            return self.endpoint.connect_lazy();
        }
        let closed = Arc::clone(&self.closed);
        let guard = move || CloseGuard(Arc::clone(&closed));
        remuda_transport::connect_with_guard(&self.endpoint, self.dialer.as_ref(), limits::CONNECT, guard)
    }

    /// Returns how many TCP connections to this endpoint have closed or failed.
    pub(crate) fn closed_connections(&self) -> u64 {
        self.closed.load(Ordering::Relaxed)
    }
}

/// An endpoint as people write it, as a URL. With TLS it is always one of `https`: neither a hint nor an old setting makes a
/// client speak plain text that was given a CA.
pub(crate) fn normal(endpoint: &str, secure: bool) -> String {
    let endpoint = endpoint.trim();
    if endpoint.starts_with(SOCKET) {
        return endpoint.to_owned();
    }
    let endpoint = if endpoint.ends_with("://") { endpoint } else { endpoint.trim_end_matches('/') };
    match endpoint.split_once("://") {
        None if secure => format!("https://{endpoint}"),
        None => format!("http://{endpoint}"),
        Some(("http", address)) if secure => format!("https://{address}"),
        Some(_) => endpoint.to_owned(),
    }
}
