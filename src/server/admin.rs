//! The admin HTTP server, which serves metrics, health checks, checksums (digests) of the replicated state, and the
//! committed Raft log.
//!
//! It starts first, so a replica that is waiting for its peers can report which ones. These pages are read-only and
//! expose no secrets; `console` adds the routes that can write. The listener binds to loopback by default.

use std::convert::Infallible;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Body;
use axum::extract::connect_info::Connected;
use axum::extract::{ConnectInfo, Query, Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::serve::{IncomingStream, Listener};
use futures_util::stream::{self, BoxStream, StreamExt as _};
use remuda_daemon::escape;
use remuda_registry::Revision;
use remuda_registry::limits::DIGEST_MARK_REVISIONS;
use remuda_transport::Acceptor;
use remuda_wire::json::to_json;
use remuda_wire::reasons;
use serde::Deserialize;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Code;

use crate::access::{self, LocalUser, Origin, Refused};
use crate::health::CheckResult;
use crate::health::readiness::is_ready;
use crate::metrics::Metrics;
use crate::raft_runtime::run_blocking;
use crate::replica::Replica;
use crate::util::bounded_listener::{self, BoundedConnection, Port};
use crate::watch::ledger::LogStream;
use crate::watch::publisher::Publisher;

/// How long to wait when authenticating a token that this replica does not know yet.
const AUTH_TIMEOUT: Duration = Duration::from_secs(5);

/// The shared state of the admin HTTP handlers.
pub(crate) struct Admin {
    /// The replica. Set once it has started.
    pub replica: OnceLock<Arc<Replica>>,
    /// A description of what startup is currently waiting for.
    pub progress: watch::Receiver<String>,
    /// The replica's metrics.
    pub metrics: Arc<Metrics>,
    /// The source of the recent state checksums and log entries that `/digest` and `/log` serve.
    pub publisher: Arc<Publisher>,
    /// Cancelled once the replica stops accepting calls.
    pub closing: CancellationToken,
}

/// Serves the admin pages and the routes in `more` until the process exits or the replica closes.
pub(crate) async fn serve(listener: TcpListener, acceptor: Acceptor, admin: Arc<Admin>, more: Router) {
    let port = AdminListener(bounded_listener::incoming(listener, acceptor, Port::Admin, None).boxed());
    let closing = admin.closing.clone();
    let router = Router::new()
        .route("/metrics", get(metrics))
        .route("/livez", get(livez))
        .route("/readyz", get(readyz))
        .route("/version", get(version))
        .route("/digest", get(digest))
        .route("/log", get(log))
        .layer(middleware::from_fn_with_state(admin.clone(), authorize))
        .with_state(admin)
        .merge(more);
    if let Err(error) = axum::serve(port, router.into_make_service_with_connect_info::<Origin>())
        .with_graceful_shutdown(closing.cancelled_owned())
        .await
    {
        tracing::error!(
            %error,
            "the admin port failed: metrics and health checks are unavailable until this replica is restarted"
        );
    }
}

/// Middleware that authorizes access to a page. All pages are open until the replica has started, since there is no
/// data to protect yet.
async fn authorize(
    State(admin): State<Arc<Admin>>,
    ConnectInfo(origin): ConnectInfo<Origin>,
    request: Request,
    next: Next,
) -> Response {
    if let Some(replica) = admin.replica.get() {
        let page = request.uri().path().to_owned();
        let token = request.headers().get(header::AUTHORIZATION).cloned();
        let deadline = Instant::now() + AUTH_TIMEOUT;
        let caller = replica.access.identify(&replica.node, (&page, token), origin, deadline).await;
        let Refused { failure, caller } = match caller {
            Ok(caller) => return access::serving(caller, next.run(request)).await,
            Err(refused) => refused,
        };
        replica.access.record(caller.as_deref(), &page, origin, failure.reason.code);
        let status = match failure.reason.code {
            Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::Unimplemented => StatusCode::NOT_FOUND,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        return (status, format!("{}: {}\n", failure.reason.name, failure.message)).into_response();
    }
    next.run(request).await
}

/// Adapts the admin port's stream of connections to axum's `Listener`.
struct AdminListener(BoxStream<'static, io::Result<BoundedConnection>>);

impl Listener for AdminListener {
    type Io = BoundedConnection;
    // The connection carries its addresses.
    type Addr = ();

    async fn accept(&mut self) -> (BoundedConnection, ()) {
        loop {
            // Failed connections have already been logged, and the stream never ends.
            if let Some(Ok(connection)) = self.0.next().await {
                return (connection, ());
            }
        }
    }

    fn local_addr(&self) -> io::Result<()> {
        Ok(())
    }
}

impl Connected<IncomingStream<'_, AdminListener>> for Origin {
    fn connect_info(stream: IncomingStream<'_, AdminListener>) -> Self {
        let (peer, local) = stream.io().addresses;
        Self::Pages(LocalUser::find(peer, Ok(local)))
    }
}

async fn metrics(State(admin): State<Arc<Admin>>) -> Response {
    if let Some(replica) = admin.replica.get() {
        let health = &replica.health;
        admin.metrics.set_backup_location(replica.backups.standing().is_on_another_disk);
        // Estimating the pools' demand can take long enough to delay the calls that share this thread.
        run_blocking(|| {
            admin.metrics.refresh_for_scrape(&replica.node, health.has_current_state(), health.accepts_leases());
        });
    }
    remuda_transport::metrics_response(admin.metrics.text()).into_response()
}

async fn livez() -> &'static str {
    "ok\n"
}

async fn version() -> Response {
    let version = serde_json::json!({ "version": env!("CARGO_PKG_VERSION") });
    axum::Json(version).into_response()
}

#[derive(Deserialize)]
struct ReadyQuery {
    verbose: Option<String>,
}

async fn readyz(State(admin): State<Arc<Admin>>, Query(query): Query<ReadyQuery>) -> Response {
    let checks = match admin.replica.get() {
        Some(replica) => replica.health.readiness(),
        None => vec![("start", CheckResult::Failed(admin.progress.borrow().clone()))],
    };
    let (ready, text) = readiness_report(&checks, query.verbose.is_some());
    let status = if ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, text).into_response()
}

/// Returns whether the replica is ready, and the response body for `/readyz`.
fn readiness_report(checks: &[(&str, CheckResult)], verbose: bool) -> (bool, String) {
    let ready = is_ready(checks);
    let mut text = String::new();
    if verbose || !ready {
        for (name, check) in checks {
            match check {
                CheckResult::Passed => text.push_str(&format!("[+]{name} ok\n")),
                CheckResult::Warning(problem) => text.push_str(&format!("[!]{name} warning: {problem}\n")),
                CheckResult::Failed(problem) => text.push_str(&format!("[-]{name} failed: {problem}\n")),
            }
        }
    }
    text.push_str(if ready { "ok\n" } else { "not ready\n" });
    (ready, text)
}

#[derive(Deserialize)]
struct DigestQuery {
    revision: u64,
}

async fn digest(
    State(admin): State<Arc<Admin>>,
    query: Result<Query<DigestQuery>, axum::extract::rejection::QueryRejection>,
) -> Response {
    let Ok(Query(DigestQuery { revision })) = query else { return bad_request("expected the query ?revision=N") };

    let now = admin.replica.get().map(|replica| replica.node.digest());
    let known = admin.publisher.digest(Revision(revision));
    if let Some(digest) = known.or(now.filter(|now| now.0.0 == revision).map(|now| now.1)) {
        return axum::Json(serde_json::json!({ "revision": revision, "digest": digest.to_string() })).into_response();
    }

    let last = now.map_or(0, |now| now.0.0);
    let message = if revision > last {
        format!("this replica has not applied revision {revision} yet; its latest is {last}")
    } else {
        // Digests are known only of revisions that this process has applied.
        format!(
            "no digest of revision {revision} is known: this replica computes it for the last revision, for every \
             {DIGEST_MARK_REVISIONS}th, and for each that it applied itself unless `raft.entry_digests` is false"
        )
    };

    let error = serde_json::json!({
        "error": reasons::REVISION_UNKNOWN.name,
        "message": message,
        "first": admin.publisher.first_digest().map(|first| first.0),
        "last": now.map(|now| now.0.0),
    });
    (StatusCode::NOT_FOUND, axum::Json(error)).into_response()
}

fn bad_request(text: &'static str) -> Response {
    (StatusCode::BAD_REQUEST, format!("{text}\n")).into_response()
}

#[derive(Deserialize)]
struct LogQuery {
    from: Option<u64>,
    follow: Option<bool>,
}

/// Streams committed entries as JSON, one `remuda.v1.LogEntry` per line, starting at a given revision or the oldest
/// retained one. A failure is reported as a final line with an `error` field.
async fn log(
    State(admin): State<Arc<Admin>>,
    query: Result<Query<LogQuery>, axum::extract::rejection::QueryRejection>,
) -> Response {
    let Ok(Query(query)) = query else { return bad_request("expected the query ?from=N&follow=true") };
    let Some(replica) = admin.replica.get().cloned() else {
        return (StatusCode::SERVICE_UNAVAILABLE, "not started\n").into_response();
    };
    let until = (!query.follow.unwrap_or(false)).then(|| replica.node.applied().borrow().revision);
    let from = query.from.unwrap_or_else(|| replica.node.read(|state| state.events_trimmed().0) + 1);
    let entries = LogStream::new(replica, admin.publisher.clone(), Revision(from.max(1)), until);
    // The body is streamed after this handler returns, so it must carry the caller along.
    let caller = access::caller();
    let lines = stream::unfold(Some(entries), move |entries| access::serving(caller.clone(), next_log_line(entries)));
    ([(header::CONTENT_TYPE, "application/x-ndjson")], Body::from_stream(lines)).into_response()
}

/// Returns the next line of the log and the remaining stream, which is `None` after an error.
async fn next_log_line(entries: Option<LogStream>) -> Option<(Result<String, Infallible>, Option<LogStream>)> {
    let mut entries = entries?;
    let (line, rest) = match entries.next().await? {
        Ok(entry) => (to_json("remuda.v1.LogEntry", &entry).unwrap_or_default(), Some(entries)),
        Err(failure) => (serde_json::json!({ "error": failure.reason.name, "message": failure.message }), None),
    };
    // Escape user-supplied text, since the output may be printed to a terminal by `curl`.
    Some((Ok(escape::json(&line.to_string()).into_owned() + "\n"), rest))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use remuda_transport::make::{self, Validity};
    use remuda_transport::{Protocol, REPLICA_NAME};

    use super::*;
    use crate::diagnostics::minute_statistics::Minutes;
    use crate::hub::Hub;

    /// The manual page that contains the `curl` command under test.
    const MANUAL: &str = include_str!("../../docs/operations/monitoring.md");

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn curl_command_from_the_manual_works_over_tls() {
        if Command::new("curl").arg("--version").output().is_err() {
            assert!(std::env::var_os("CI").is_none(), "there is no curl; `.ci/deps integration` installs it");
            eprintln!("skipped: there is no curl on this machine; `make test-integration` installs it");
            return;
        }

        let directory = tempfile::tempdir().unwrap();
        let ca = make::ca(Validity::days(1)).unwrap();
        let own = make::replica(&ca, &[], REPLICA_NAME, Validity::days(1)).unwrap();
        std::fs::write(directory.path().join("admin.token"), "remuda_admin_").unwrap();
        let [_, cert, key] =
            [("ca.pem", &ca.cert), ("own.pem", &own.cert), ("own.key", &own.key)].map(|(name, text)| {
                let path = directory.path().join(name);
                std::fs::write(&path, text).unwrap();
                path
            });

        let metrics = Arc::new(Metrics::new());
        let admin = Admin {
            replica: OnceLock::new(),
            progress: watch::channel(String::new()).1,
            publisher: Publisher::new(Hub::new(1), metrics.clone(), Minutes::new()),
            metrics,
            closing: CancellationToken::new(),
        };

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let acceptor = Acceptor::with_files(&cert, &key, Protocol::Http).unwrap();
        tokio::spawn(serve(listener, acceptor, Arc::new(admin), Router::new()));

        let command = MANUAL.lines().find(|line| line.starts_with("curl ")).expect("the manual has a curl command");
        let mut shell = Command::new("sh");
        shell.arg("-c").arg(command.replace("r1.example:7402", &address)).env("no_proxy", "*");
        let output = shell.current_dir(&directory).output().unwrap();
        assert!(output.status.success() && output.stdout == b"not started\n", "{output:?}");
    }

    #[test]
    fn a_warning_does_not_make_a_replica_unready() {
        let warning = || ("disk", CheckResult::Warning("little space".to_owned()));
        assert_eq!(readiness_report(&[("leader", CheckResult::Passed), warning()], false), (true, "ok\n".to_owned()));
        let (ready, text) = readiness_report(&[("leader", CheckResult::Passed), warning()], true);
        assert!(ready && text == "[+]leader ok\n[!]disk warning: little space\nok\n", "{text}");
        let (ready, text) = readiness_report(&[("leader", CheckResult::Failed("silent".to_owned())), warning()], false);
        assert!(!ready && text.starts_with("[-]leader failed: silent\n[!]disk"), "{text}");
    }
}
