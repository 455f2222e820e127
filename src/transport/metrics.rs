//! The HTTP response of every `/metrics` endpoint.

use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response};

/// Wraps metrics in the OpenMetrics text format in a response. Prometheus 3 rejects one that has no content type.
pub fn metrics_response(text: String) -> Response<String> {
    let content_type = HeaderValue::from_static("application/openmetrics-text; version=1.0.0; charset=utf-8");
    let mut response = Response::new(text);
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}
