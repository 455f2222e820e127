//! Counts the connections on the client port, and refuses those over the limit.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use remuda_transport::Acceptor;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;

use crate::util::descriptors;

/// The maximum number of open connections, if the open file limit allows that many. They take a few gigabytes.
const MAX_CONNECTIONS: usize = 100_000;
/// The minimum interval between warnings that connections are being refused.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// The number of refused clients that are told the reason at a time. They use the replica's reserved descriptors.
const MAX_EXPLANATIONS: usize = 16;
/// The minimum time for which an explanation counts toward [`MAX_EXPLANATIONS`], which limits the rate of handshakes.
const MIN_EXPLANATION_TIME: Duration = Duration::from_millis(100);

/// The count and the limit of the client port's connections. Clones share their state.
#[derive(Clone, Default)]
pub(crate) struct ClientConnections {
    open: Gauge,
    limit: Gauge,
    refused: Counter,
    warned_at: Arc<Mutex<Option<Instant>>>,
}

/// A guard that counts one connection as open until it is dropped.
pub(crate) struct OpenConnection(Gauge);

impl ClientConnections {
    /// Registers the client port's metrics: open connections, the connection limit and refused connections. `help`
    /// turns a metric's short description into its full help text.
    pub(crate) fn register(&self, registry: &mut Registry, help: fn(&str) -> String) {
        let open = help("Open connections on the client port");
        registry.register("client_connections", open, self.open.clone());
        let limit = help("Connections that the client port accepts at most");
        registry.register("client_connection_limit", limit, self.limit.clone());
        let refused = help("Connections that the client port refused because it was full");
        registry.register("client_connections_refused", refused, self.refused.clone());
    }

    /// Returns the number of open connections.
    pub(crate) fn open_count(&self) -> u64 {
        self.open.get().unsigned_abs()
    }

    /// Returns the limit, or 0 until the port is open.
    pub(crate) fn limit(&self) -> u64 {
        self.limit.get().unsigned_abs()
    }

    /// Sets the limit to what the process's open file limit allows.
    pub(crate) fn derive_limit(&self) {
        self.limit.set(i64::try_from(descriptors::connection_limit(MAX_CONNECTIONS)).unwrap_or(i64::MAX));
    }

    /// Admits a new client connection, and returns a guard that counts it as open. Returns `None` if there is no room,
    /// in which case the caller must close it. Only the accept loop may call this.
    ///
    /// If the port is full, calls `evict`, which returns `true` if it has told another connection to close.
    pub(crate) async fn admit(&self, evict: impl FnOnce() -> bool) -> Option<OpenConnection> {
        // An operator can raise the open file limit of a running process.
        self.derive_limit();

        let is_full = self.open.get() >= self.limit.get();
        if !is_full || evict() {
            if is_full {
                // Let the evicted connection release its descriptor before the next one is accepted.
                tokio::task::yield_now().await;
            }
            self.open.inc();
            return Some(OpenConnection(self.open.clone()));
        }

        self.refused.inc();
        let mut warned_at = self.warned_at.lock();
        if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *warned_at = Some(Instant::now());
            let limit = self.limit();
            tracing::warn!(
                target: "remuda_server::client_connections",
                limit,
                "connection limit reached: refusing new clients; raise the limit on open files"
            );
        }
        None
    }
}

/// Tells the clients that a full port refuses why it does.
pub(crate) struct Refusals(Arc<Semaphore>);

impl Refusals {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Semaphore::new(MAX_EXPLANATIONS)))
    }

    /// Closes a connection, after naming the port's `limit` unless too many others are being refused.
    pub(crate) fn refuse(&self, stream: TcpStream, acceptor: Acceptor, limit: u64) {
        let Ok(permit) = Arc::clone(&self.0).try_acquire_owned() else { return };
        tokio::spawn(async move {
            tokio::join!(acceptor.reject_as_full(stream, limit), tokio::time::sleep(MIN_EXPLANATION_TIME));
            drop(permit);
        });
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.0.dec();
    }
}
