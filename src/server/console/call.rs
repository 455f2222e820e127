//! Translates the console's JSON requests into gRPC calls, and their responses back into JSON.
//!
//! Each call passes through the same services as a call on the client port, so access checks, errors, deadlines and
//! metrics are identical. The `origin` module has already checked where the request came from.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;

use axum::body::{Body, to_bytes};
use axum::extract::{ConnectInfo, Path, Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Version, header};
use axum::response::{IntoResponse, Response};
use http_body::Body as _;
use remuda_wire::convert::upper_snake_case;
use remuda_wire::json::UnaryCall;
use remuda_wire::reasons::{self, Reason};
use serde::Serialize;
use tonic::{Code, Status};
use tonic_types::StatusExt as _;
use tower::Service as _;

use super::{Backend, Console, session};
use crate::access::Origin;
use crate::failure::Failure;

/// The maximum size of a request body, which is ample for a pool's settings.
const MAX_REQUEST_BYTES: usize = 1 << 20;
/// The timeout for a console call, in the format of the `grpc-timeout` header.
const GRPC_TIMEOUT: &str = "10S";
/// The size of the gRPC message header, which holds a compression flag and the length.
const GRPC_HEADER_BYTES: usize = 5;
/// The services whose write methods the console may call. Leases and sessions are left to jobs and agents.
const WRITABLE_SERVICES: [&str; 4] =
    ["remuda.v1.PoolService", "remuda.v1.WorkerService", "remuda.v1.ClusterService", "remuda.v1.JobService"];

/// The JSON form of an error that is sent to the browser.
#[derive(Debug, Default, Serialize)]
struct ErrorBody {
    code: String,
    message: String,
    reason: String,
    /// The action that the user can take to resolve the error.
    remedy: String,
    facts: BTreeMap<String, String>,
}

/// Handles `POST /api/{service}/{method}`.
pub(super) async fn call(
    State(console): State<Arc<Console>>,
    ConnectInfo(from): ConnectInfo<Origin>,
    Path((service, method)): Path<(String, String)>,
    request: Request,
) -> Response {
    let Some(backend) = &console.backend(from) else {
        let progress = console.admin.progress.borrow().clone();
        return error_response(&Status::unavailable(format!("this replica is starting: {progress}")));
    };
    let token = session::token(backend, request.headers(), session::key(request.headers()));
    let token = session::usable_token(backend, token).await;
    match dispatch_json_call(backend, console.write, &service, &method, token, request).await {
        Ok(json) => ([(header::CONTENT_TYPE, "application/json")], json).into_response(),
        Err(status) => error_response(&status),
    }
}

/// Builds the error response for a request that is rejected before it reaches a service.
pub(super) fn rejection_response(status: StatusCode, message: &str) -> Response {
    (status, axum::Json(ErrorBody { message: message.to_owned(), ..ErrorBody::default() })).into_response()
}

/// Checks that the console may call a method. If `write` is true, write methods are allowed too, subject to the
/// services' own access checks.
fn check_method_allowed(service: &str, method: &str, write: bool) -> Result<(), &'static Reason> {
    let reads = method.starts_with("Get") || method.starts_with("List");
    let ours = service.starts_with("remuda.v1.");
    match (ours && (reads || WRITABLE_SERVICES.contains(&service)), reads || write) {
        (true, true) => Ok(()),
        (true, false) => Err(reasons::READ_ONLY),
        (false, _) => Err(reasons::UNKNOWN_METHOD),
    }
}

async fn dispatch_json_call(
    backend: &Backend,
    write: bool,
    service: &str,
    method: &str,
    token: Option<HeaderValue>,
    request: Request,
) -> Result<String, Status> {
    let refused = |reason: &'static Reason, message: String| backend.replica.status(Failure::new(reason, message));
    let known = UnaryCall::find(service, method);
    let known = known.ok_or_else(|| refused(reasons::UNKNOWN_METHOD, format!("no call {service}/{method}")))?;
    // The services authorize signed-in users themselves.
    check_method_allowed(service, method, write || token.is_some())
        .map_err(|reason| refused(reason, reason.meaning.to_owned()))?;
    let json = to_bytes(request.into_body(), MAX_REQUEST_BYTES).await;
    let json = json.map_err(|error| refused(reasons::MESSAGE_TOO_LARGE, error.to_string()))?;
    let message =
        known.request_from_json(&json).map_err(|error| refused(reasons::MALFORMED_MESSAGE, error.to_string()))?;
    let answered = send_grpc_request(backend, &format!("/{service}/{method}"), token, &message).await?;
    known.response_to_json(&answered).ok_or_else(|| refused(reasons::INTERNAL, "cannot decode the response".to_owned()))
}

/// Sends an encoded request to the gRPC services in-process and returns the encoded response.
async fn send_grpc_request(
    backend: &Backend,
    path: &str,
    token: Option<HeaderValue>,
    message: &[u8],
) -> Result<Vec<u8>, Status> {
    let length = u32::try_from(message.len()).map_err(|_| Status::out_of_range("the request is too long"))?;
    let framed = [[0].as_slice(), length.to_be_bytes().as_slice(), message].concat();
    let mut request = Request::new(Body::from(framed));
    *request.method_mut() = Method::POST;
    *request.version_mut() = Version::HTTP_2;
    *request.uri_mut() = path.parse().map_err(|_| Status::unimplemented("no such call"))?;

    let headers = request.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert(header::TE, HeaderValue::from_static("trailers"));
    headers.insert("grpc-timeout", HeaderValue::from_static(GRPC_TIMEOUT));
    headers.insert(remuda_wire::release::HEADER, HeaderValue::from_static(remuda_wire::release::CURRENT));
    headers.extend(token.map(|token| (header::AUTHORIZATION, token)));

    let mut services = backend.services();
    let Ok(()) = poll_fn(|cx| tower::Service::<Request>::poll_ready(&mut services, cx)).await;
    let Ok(answer) = services.call(request).await;

    let (head, mut body) = answer.into_parts();
    let mut bytes = Vec::new();
    let mut trailers = None::<HeaderMap>;
    while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
        match frame?.into_data() {
            Ok(data) => bytes.extend_from_slice(&data),
            Err(frame) => trailers = frame.into_trailers().ok(),
        }
    }

    // An error without a response message carries its status in the headers rather than the trailers.
    let status = Status::from_header_map(&head.headers).or_else(|| Status::from_header_map(trailers.as_ref()?));
    match status {
        Some(status) if status.code() == Code::Ok && bytes.len() >= GRPC_HEADER_BYTES => {
            Ok(bytes.split_off(GRPC_HEADER_BYTES))
        }
        Some(status) if status.code() != Code::Ok => Err(status),
        Some(_) | None => Err(Status::unknown("the response was truncated")),
    }
}

/// Converts a gRPC status into a JSON error response.
pub(super) fn error_response(status: &Status) -> Response {
    let details = status.get_error_details();
    let info = details.error_info();
    let remedy = details.help().and_then(|help| help.links.first()).map(|link| link.description.clone());
    let fields = details.bad_request().map(|wrong| wrong.field_violations.as_slice()).unwrap_or_default();
    let fields = fields.iter().map(|field| format!("{} {}", field.field, field.description));
    let message = [status.message().to_owned()].into_iter().chain(fields).collect::<Vec<_>>().join("; ");
    let problem = ErrorBody {
        code: upper_snake_case(&format!("{:?}", status.code())).to_ascii_lowercase(),
        message,
        reason: info.map(|info| info.reason.clone()).unwrap_or_default(),
        remedy: remedy.unwrap_or_default(),
        facts: info.map(|info| info.metadata.clone().into_iter().collect()).unwrap_or_default(),
    };
    (http_status(status.code()), axum::Json(problem)).into_response()
}

/// Maps a gRPC code to the HTTP status that the Connect protocol uses for it.
fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Cancelled | Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_need_the_setting_and_never_include_lease_calls() {
        let check = |service: &str, method: &str, write| {
            check_method_allowed(&format!("remuda.v1.{service}"), method, write).map_err(|reason| reason.name)
        };
        for write in [false, true] {
            assert_eq!(check("WorkerService", "ListWorkers", write), Ok(()));
            assert_eq!(check("LeaseService", "GetReturn", write), Ok(()));
            assert_eq!(check("LeaseService", "AcquireWorker", write), Err("UNKNOWN_METHOD"));
            assert_eq!(check("AgentService", "OpenSession", write), Err("UNKNOWN_METHOD"));
        }
        for (service, method) in [
            ("WorkerService", "DrainWorker"),
            ("PoolService", "UnfenceJobKey"),
            ("PoolService", "DeletePool"),
            ("ClusterService", "TransferLeader"),
        ] {
            assert_eq!(check(service, method, false), Err("READ_ONLY"), "{method}");
            assert_eq!(check(service, method, true), Ok(()), "{method}");
        }
        assert_eq!(
            check_method_allowed("remuda.agent.v1.ExecutionService", "GetExecution", true),
            Err(reasons::UNKNOWN_METHOD)
        );
    }

    #[tokio::test]
    async fn an_error_says_what_to_do() {
        let failure = Failure::new(reasons::STALE_LEASE, "another job holds it").with("job_id", "j2");
        let response = error_response(&failure.status(&remuda_wire::v1::ResponseHeader::default()));
        assert_eq!(response.status(), StatusCode::BAD_REQUEST);
        let body = to_bytes(response.into_body(), 1 << 16).await.unwrap();
        let problem: serde_json::Value = serde_json::from_slice(&body).unwrap();
        assert_eq!(problem["code"], "failed_precondition");
        assert_eq!(problem["reason"], "STALE_LEASE");
        assert_eq!(problem["facts"]["job_id"], "j2");
        assert_eq!(problem["remedy"], reasons::STALE_LEASE.remedy);
    }
}
