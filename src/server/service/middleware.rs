//! Middleware for all gRPC calls. It identifies the caller, enforces the deadline, records metrics and catches panics.
//!
//! When a deadline expires, tonic would respond with `CANCELLED` and drop the handler. This middleware instead passes
//! the deadline to the handler and responds with `DEADLINE_EXCEEDED`. A command that has already been proposed is not
//! cancelled, and a retry with the same request id returns its result. A panic in a handler fails only that call.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderMap, Request, Response};
use http_body::{Body as HttpBody, Frame};
use remuda_daemon::catch_panic::{CatchPanic, catch_panic};
use remuda_transport::own_task;
use remuda_wire::reasons;
use remuda_wire::token::HEADER;
use tonic::body::Body;
use tonic::{Code, Status};
use tower::Service;
use tracing::{Instrument as _, Span};

use super::own_body;
use super::request_size::RequestSizeQuota;
use crate::access::{self, CallClass, Caller, Newcomer, Origin, Refused, Share};
use crate::failure::Failure;
use crate::replica::Replica;
use crate::replica::request_spans;

/// Limits on call deadlines.
mod limits {
    use std::time::Duration;

    /// The timeout for a call that does not specify one. A call that waits adds its wait time to this.
    pub(super) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(15);
    /// How much earlier than the caller's deadline the handler's deadline expires, so that the handler can still return
    /// a detailed error.
    pub(super) const DEADLINE_MARGIN: Duration = Duration::from_millis(20);
    /// The longest timeout that a call can have.
    pub(super) const MAX_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);
}

/// A call's deadline, which is stored in the extensions of its request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Deadline {
    at: Instant,
    named: bool,
}

impl Deadline {
    /// Returns the deadline of `request`. If the caller did not set one, `wait` is added to the default timeout.
    pub(crate) fn of<T>(request: &tonic::Request<T>, wait: Duration) -> Instant {
        match request.extensions().get::<Self>() {
            Some(deadline) if deadline.named => deadline.at,
            Some(deadline) => deadline.at + wait,
            None => Instant::now() + limits::DEFAULT_TIMEOUT + wait,
        }
    }
}

/// The Tower service that wraps the gRPC routes of one connection.
#[derive(Clone)]
pub(crate) struct CallMiddleware<S> {
    inner: S,
    replica: Arc<Replica>,
    party: Arc<Party>,
}

/// The client side of a connection, as shared by all calls on that connection.
pub(crate) struct Party {
    /// The origin of the connection.
    pub origin: Origin,
    /// The connection's entry in the list of unauthenticated connections, if its caller needs an account.
    pub newcomer: Option<Newcomer>,
    /// The number of calls in flight on the connection.
    open_calls: AtomicUsize,
    /// This connection's reservation in the connection quota of the first account that used it.
    share: OnceLock<Share>,
}

impl Party {
    /// Creates the state for a new connection that has no calls yet.
    pub(crate) fn new(origin: Origin, newcomer: Option<Newcomer>) -> Arc<Self> {
        Arc::new(Self { origin, newcomer, open_calls: AtomicUsize::new(0), share: OnceLock::new() })
    }

    /// Returns the number of calls in flight on the connection.
    pub(crate) fn open_calls(&self) -> usize {
        self.open_calls.load(Ordering::Relaxed)
    }

    /// Waits until the connection is evicted to make room for others. Never completes once the connection has
    /// authenticated.
    pub(crate) async fn turned_out(&self) {
        match &self.newcomer {
            Some(newcomer) => newcomer.turned_out().await,
            None => std::future::pending().await,
        }
    }

    /// Protects the connection from eviction once `caller` has proved who it is, and counts it against the caller's
    /// connection quota. A caller without an account does so by making a successful call with a lease secret, so
    /// `succeeded` says whether the call has already succeeded. Fails if the quota is used up, which leaves the
    /// connection unprotected.
    fn mark_authenticated(&self, replica: &Replica, caller: &Caller, succeeded: bool) -> Result<(), Failure> {
        if let Some(newcomer) = &self.newcomer
            && self.share.get().is_none()
            && caller.may_stay(succeeded)
        {
            let port_limit = replica.metrics.connections().limit() as usize;
            let _ = self.share.set(replica.access.take_connection(caller, port_limit)?);
            newcomer.accept();
        }
        Ok(())
    }

    /// Decides whether to serve an authorized call. It is refused if this connection would put the caller over its
    /// connection quota. Calls that keep leases and agent sessions alive are exempt.
    fn admit(&self, replica: &Replica, caller: Arc<Caller>, method: &str) -> Result<Arc<Caller>, Refused> {
        match self.mark_authenticated(replica, &caller, false) {
            Err(failure) if CallClass::of(method) != CallClass::Upkeep => Err(failure.into()),
            Ok(()) | Err(_) => Ok(caller),
        }
    }
}

impl<S> CallMiddleware<RequestSizeQuota<S>> {
    /// Wraps `routes` to handle the calls of one connection.
    pub(crate) fn for_connection(routes: S, replica: Arc<Replica>, party: Arc<Party>) -> Self {
        Self { inner: RequestSizeQuota::new(routes, Arc::clone(&replica)), replica, party }
    }
}

impl<S, B> Service<Request<B>> for CallMiddleware<S>
where
    S: Service<Request<B>, Response = Response<Body>, Error = Infallible> + Clone + Send + 'static,
    S::Future: Send,
    B: Send + 'static,
{
    type Response = Response<MeteredBody>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<B>) -> Self::Future {
        let started_at = Instant::now();
        let named = parse_grpc_timeout(request.headers());
        let left = named.map_or(limits::DEFAULT_TIMEOUT, |timeout| {
            timeout.saturating_sub(limits::DEADLINE_MARGIN.min(timeout / 4))
        });
        request.extensions_mut().insert(Deadline { at: started_at + left, named: named.is_some() });
        self.replica.metrics.count_call(request.uri().path());
        let replica = self.replica.clone();
        let party = self.party.clone();
        let method = request.uri().path().to_owned();
        let open = OpenCallGuard::begin(&party);
        let mut timer = CallTracker {
            replica: replica.clone(),
            party: party.clone(),
            caller: None,
            method,
            started_at,
            span: Span::none(),
            _open: open,
        };
        let token = request.headers_mut().remove(HEADER);
        // Call the instance that was polled for readiness, and leave the fresh clone in its place.
        let ready = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, ready);
        Box::pin(async move {
            move_slow_call_to_own_task(&timer.method).await;
            let presented = (timer.method.as_str(), token);
            let caller = replica.access.identify(&replica.node, presented, party.origin, started_at + left).await;
            let caller = match caller.and_then(|caller| party.admit(&replica, caller, &timer.method)) {
                Ok(caller) => caller,
                Err(Refused { failure, caller }) => {
                    timer.caller = caller;
                    let response = replica.status(failure).into_http();
                    let header_code = parse_grpc_status(response.headers());
                    return Ok(response.map(|body| MeteredBody { body, timer: Some(timer), header_code }));
                }
            };

            if !caller.has_name() {
                replica.metrics.count_anonymous_call(&timer.method);
            }
            timer.caller = Some(caller.clone());
            timer.span = request_spans::request_span(&timer.method, &caller, is_fast_method(&timer.method));

            let handler = async move { inner.call(request).await }.instrument(timer.span.clone());
            let called = CatchPanic::new(access::serving(caller, handler));
            let answered = match named {
                None => called.await,
                Some(timeout) => match tokio::time::timeout(timeout, called).await {
                    Ok(answered) => answered,
                    Err(_) => Ok(Ok(replica.status(Failure::deadline(true)).into_http())),
                },
            };
            let answered = answered.unwrap_or_else(|panicked| {
                // The handler may have proposed its command before it panicked.
                Ok(replica.status(Failure::new(reasons::INTERNAL, panicked.to_string())).into_http())
            });
            let response = add_reason_code(own_body::install(answered?), &timer.method, &replica);
            let header_code = parse_grpc_status(response.headers());
            Ok(response.map(|body| MeteredBody { body, timer: Some(timer), header_code }))
        })
    }
}

/// Moves a potentially slow call to its own task. The other calls of a connection share one task
/// ([`remuda_transport::JointTasks`]), which a search through a million workers would block.
async fn move_slow_call_to_own_task(path: &str) {
    if !is_fast_method(path) {
        own_task().await;
    }
}

/// Returns `true` if the method at `path` needs only microseconds of CPU time per poll.
fn is_fast_method(path: &str) -> bool {
    let call = path.rsplit('/').next().unwrap_or_default();
    let leases = ["AcquireWorker", "CancelAcquire", "RenewLeases", "ReturnWorker", "StreamCalls"];
    let agents = ["OpenSession", "Heartbeat", "ReportCleaning", "StreamReports", "WatchAssignments"];
    let reads = ["GetWorker", "GetPool", "GetLease", "GetReturn", "GetRequestOutcome", "GetTime"];
    [&leases[..], &agents, &reads].iter().any(|calls| calls.contains(&call))
}

/// Adds a reason code to an error that tonic generated before the request reached one of our services.
fn add_reason_code(response: Response<Body>, method: &str, replica: &Replica) -> Response<Body> {
    match failure_for_missing_reason(method, response.headers()) {
        Some(failure) => replica.status(failure).into_http(),
        None => response,
    }
}

/// Returns a failure with a reason code for an error response that lacks one, or `None` if the response should stay
/// unchanged.
fn failure_for_missing_reason(method: &str, headers: &HeaderMap) -> Option<Failure> {
    // An error that lists the accepted encodings rejects the request's compression. Keep it, because clients use the
    // list to retry.
    let explained = ["grpc-status-details-bin", "grpc-accept-encoding"].iter().any(|name| headers.contains_key(*name));
    if !method.starts_with("/remuda.") || explained {
        return None;
    }
    transport_failure(&Status::from_header_map(headers)?)
}

/// Converts the status of a message that tonic rejected before any service saw it to a failure. Returns `None` for all
/// other errors.
pub(super) fn transport_failure(status: &Status) -> Option<Failure> {
    let reason = match status.code() {
        // tonic uses these codes for an undecodable message, an oversized message and an unknown method.
        Code::Internal => reasons::MALFORMED_MESSAGE,
        Code::OutOfRange => reasons::MESSAGE_TOO_LARGE,
        Code::Unimplemented => reasons::UNKNOWN_METHOD,
        _ => return None,
    };
    let message = if status.message().is_empty() { reason.meaning } else { status.message() };
    Some(Failure::new(reason, message))
}

/// Parses the `grpc-timeout` header, which consists of digits and a unit. Returns `None` if it is missing or invalid.
fn parse_grpc_timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    let number = digits.parse::<u64>().ok()?;
    let timeout = match unit {
        "H" => Duration::from_secs(number * 3_600),
        "M" => Duration::from_secs(number * 60),
        "S" => Duration::from_secs(number),
        "m" => Duration::from_millis(number),
        "u" => Duration::from_micros(number),
        "n" => Duration::from_nanos(number),
        _ => return None,
    };
    Some(timeout.min(limits::MAX_TIMEOUT))
}

fn parse_grpc_status(headers: &HeaderMap) -> Option<i32> {
    headers.get("grpc-status")?.to_str().ok()?.parse().ok()
}

/// Tracks a call until its response body ends, for the metrics and the audit log.
struct CallTracker {
    replica: Arc<Replica>,
    party: Arc<Party>,
    /// The caller, once it has been identified.
    caller: Option<Arc<Caller>>,
    method: String,
    started_at: Instant,
    span: Span,
    _open: OpenCallGuard,
}

/// A guard that counts a call as in flight on its connection until it is dropped.
struct OpenCallGuard(Arc<Party>);

impl OpenCallGuard {
    fn begin(party: &Arc<Party>) -> Self {
        party.open_calls.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(party))
    }
}

impl Drop for OpenCallGuard {
    fn drop(&mut self) {
        self.0.open_calls.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A response body that records its call's metrics and audit entry when it ends.
pub(crate) struct MeteredBody {
    body: Body,
    timer: Option<CallTracker>,
    header_code: Option<i32>,
}

impl MeteredBody {
    fn record_completion(&mut self, code: Option<i32>) {
        if let Some(timer) = self.timer.take() {
            // If the body is dropped before its trailers are sent, the caller has cancelled the call.
            let code = tonic::Code::from_i32(code.or(self.header_code).unwrap_or(tonic::Code::Cancelled as i32));
            let CallTracker { replica, party, caller, method, started_at, .. } = timer;
            if let Some(caller) = caller.as_ref().filter(|_| code == Code::Ok) {
                // The call has been served, so an exhausted quota only leaves the connection open to eviction.
                let _ = party.mark_authenticated(&replica, caller, true);
            }
            replica.metrics.count_answer(&method, code, started_at.elapsed());
            replica.access.record(caller.as_deref(), &method, party.origin, code);
        }
    }
}

impl Drop for MeteredBody {
    fn drop(&mut self) {
        self.record_completion(None);
    }
}

impl HttpBody for MeteredBody {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, tonic::Status>>> {
        // Streaming handlers run while the body is polled, so set the caller and catch panics here too.
        let caller = self.timer.as_ref().and_then(|timer| timer.caller.clone());
        let span = self.timer.as_ref().map_or_else(Span::none, |timer| timer.span.clone());
        let mut poll = || span.in_scope(|| Pin::new(&mut self.body).poll_frame(cx));
        let polled = catch_panic(|| match &caller {
            Some(caller) => access::serving_now(caller, poll),
            None => poll(),
        });
        let frame = match polled {
            Ok(polled) => ready!(polled),
            Err(panicked) => Some(Err(Status::internal(panicked.to_string()))),
        };
        if let Some(Ok(frame)) = &frame
            && let Some(trailers) = frame.trailers_ref()
        {
            let code = parse_grpc_status(trailers);
            self.record_completion(code);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> http_body::SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use hyper::rt::Executor as _;
    use remuda_transport::JointTasks;
    use tokio::sync::oneshot;
    use tokio::task;

    use super::*;

    #[test]
    fn parses_grpc_timeout_headers() {
        let timeout = |text: &str| {
            let mut headers = HeaderMap::new();
            headers.insert("grpc-timeout", text.parse().unwrap());
            parse_grpc_timeout(&headers)
        };
        assert_eq!(timeout("5S"), Some(Duration::from_secs(5)));
        assert_eq!(timeout("250m"), Some(Duration::from_millis(250)));
        assert_eq!(timeout("99999999H"), Some(limits::MAX_TIMEOUT));
        for wrong in ["", "S", "5", "5s", "-5S", "999999999S", "5 S", "é"] {
            assert_eq!(wrong.parse().ok().and_then(|_: http::HeaderValue| timeout(wrong)), None, "{wrong:?}");
        }
    }

    #[tokio::test]
    async fn searches_do_not_run_in_the_task_of_their_connection() {
        let connection = JointTasks::default();
        for (path, short) in [
            ("/remuda.v1.LeaseService/AcquireWorker", true),
            ("/remuda.v1.WorkerService/GetWorker", true),
            ("/remuda.v1.WorkerService/ListWorkers", false),
            ("/remuda.v1.LeaseService/ListReturns", false),
            ("/remuda.v1.PoolService/GetPoolStats", false),
            ("/remuda.v1.EventService/WatchEvents", false),
            ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", false),
            ("", false),
        ] {
            let (tell, told) = oneshot::channel();
            connection.execute(async move {
                let task = task::id();
                move_slow_call_to_own_task(path).await;
                tell.send(task::id() == task).unwrap();
            });
            assert_eq!(told.await, Ok(short), "{path}");
        }
    }

    #[test]
    fn unsupported_compression_is_not_reported_as_an_unknown_method() {
        let reason = |mut status: Status, encodings: Option<&str>| {
            if let Some(encodings) = encodings {
                status.metadata_mut().insert("grpc-accept-encoding", encodings.parse().unwrap());
            }
            let answer = status.into_http::<Body>();
            failure_for_missing_reason("/remuda.v1.PoolService/ListPools", answer.headers())
                .map(|failure| failure.reason)
        };
        assert_eq!(reason(Status::unimplemented(""), None), Some(reasons::UNKNOWN_METHOD));
        assert_eq!(reason(Status::unimplemented("compressed with `gzip`"), Some("identity")), None);
        assert_eq!(reason(Status::out_of_range("too long"), None), Some(reasons::MESSAGE_TOO_LARGE));
    }
}
