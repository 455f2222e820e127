//! The web console: its static files, its API and the stream that keeps it up to date.
//!
//! ```text
//!   browser ──GET /console/..──────────> files     embedded in this executable
//!      ├──POST /api/session────────────> session   signs in by storing an access token in a cookie
//!      ├──POST /api/SERVICE/METHOD─────> call      forwards to the gRPC services and their middleware
//!      └──GET /api/live────────────────> live      server-sent events, one stream for all tabs
//!   every request passes through `origin` first
//! ```
//!
//! The browser code is in `web/`, as plain modules with no build step. It routes by URL fragment, so its pages need no
//! routes here.
//!
//! # Invariants
//! * A change is made only if the settings or the user's account allow it, regardless of what the page offers.
//! * A page from another origin can neither read a response nor trigger a call.

mod call;
mod files;
mod live;
mod origin;
mod session;

use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::middleware::from_fn_with_state;
use axum::response::Redirect;
use axum::routing::{get, post};
use tonic::service::Routes;

use crate::access::Origin;
use crate::admin::Admin;
use crate::config::ServerConfig;
use crate::replica::Replica;
use crate::service::middleware::{CallMiddleware, Party};
use crate::service::request_size::RequestSizeQuota;

/// The shared state of a replica's console handlers.
pub(crate) struct Console {
    admin: Arc<Admin>,
    /// True if users may make changes without signing in.
    write: bool,
    /// True if this replica uses TLS for clients and other replicas.
    encrypted: bool,
    /// The host names under which the console may be opened, in lower case and without ports.
    names: Vec<String>,
    open: OnceLock<(Arc<Replica>, Routes)>,
}

/// A replica that serves clients, as one of the console's callers reaches it.
struct Backend {
    replica: Arc<Replica>,
    routes: Routes,
    origin: Origin,
}

impl Backend {
    /// Returns the gRPC services, with the same middleware as on the client port.
    fn services(&self) -> CallMiddleware<RequestSizeQuota<Routes>> {
        CallMiddleware::for_connection(self.routes.clone(), self.replica.clone(), Party::new(self.origin, None))
    }
}

impl Console {
    /// Creates the console of a starting replica. It rejects API calls until [`Console::open`] is called.
    pub(crate) fn new(config: &ServerConfig, admin: Arc<Admin>) -> Arc<Self> {
        let endpoints = [config.client_endpoint(), config.peer_endpoint(), config.admin_endpoint()];
        let own = endpoints.iter().map(|endpoint| origin::strip_port(endpoint).to_owned());
        let names = own.chain(config.console.hosts.iter().cloned()).map(|name| name.to_ascii_lowercase());
        let write = config.console.write;
        let encrypted = config.tls.replica().is_some();
        Arc::new(Self { admin, write, encrypted, names: names.collect(), open: OnceLock::new() })
    }

    /// Starts serving API calls through the gRPC services in `routes`.
    pub(crate) fn open(&self, replica: Arc<Replica>, routes: Routes) {
        // A replica starts serving only once, so the cell is empty.
        let _ = self.open.set((replica, routes));
    }

    /// Returns the replica for a caller from `origin`, or `None` while it is starting.
    fn backend(&self, origin: Origin) -> Option<Backend> {
        self.open.get().cloned().map(|(replica, routes)| Backend { replica, routes, origin })
    }
}

/// Returns the console's routes for the admin port.
pub(crate) fn router(console: Arc<Console>) -> Router {
    // The redirect is relative because a proxy may strip a path prefix that only the browser knows.
    let to_console = || async { Redirect::temporary("console/") };
    Router::new()
        .route("/", get(to_console))
        .route("/console", get(to_console))
        .route("/console/", get(files::index))
        .route("/console/{*path}", get(files::file))
        .route("/api/live", get(live::live))
        .route("/api/session", post(session::sign_in_or_out))
        .route("/api/{service}/{method}", post(call::call))
        .route_layer(from_fn_with_state(console.clone(), origin::check))
        .with_state(console)
}
