//! Protects the console against cross-site requests and DNS rebinding.
//!
//! Browsers let any web page send requests to loopback addresses. API requests are therefore checked against headers
//! that pages cannot forge, and must carry a custom header that other origins may send only after a CORS preflight,
//! which this server never approves. Checking the `Host` header rejects pages whose own domain was made to resolve to
//! this replica.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

use super::{Console, call};

/// Security headers added to every response. They allow scripts only from this origin and prevent text from being
/// parsed as HTML.
const SECURITY_HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
];

/// The error for a `Host` header that matches none of this replica's names.
const UNKNOWN_HOST_MESSAGE: &str = "the Host header does not match any name of this replica. If browsers reach it \
    under that name, add it to console.hosts. If a proxy has changed the header, let it pass on what the browser sent: \
    in nginx, `proxy_set_header Host $http_host`";
/// The error for an `Origin` that differs from `Host`, which indicates a foreign page or a proxy that rewrites the
/// header.
const ORIGIN_MISMATCH_MESSAGE: &str = "the origin of the page does not match the Host header. If there is a proxy, let \
    it pass on the Host that the browser sent: in nginx, `proxy_set_header Host $http_host`";

/// The HTTP status and message of a rejected request.
type RequestRejection = (StatusCode, &'static str);

/// Middleware that rejects requests with an unknown host or a foreign origin, and adds the security headers.
pub(super) async fn check(State(console): State<Arc<Console>>, request: Request, next: Next) -> Response {
    let is_api = request.uri().path().starts_with("/api/");
    let checked = check_host(&console.names, request.headers());
    let checked =
        checked.and_then(|()| if is_api { check_origin(request.method(), request.headers()) } else { Ok(()) });
    let mut response = match checked {
        Ok(()) => next.run(request).await,
        Err((status, message)) if is_api => call::rejection_response(status, message),
        Err((status, message)) => (status, format!("{message}\n")).into_response(),
    };
    let headers = response.headers_mut();
    for (name, value) in SECURITY_HEADERS {
        headers.insert(name, HeaderValue::from_static(value));
    }
    if is_api {
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    }
    response
}

/// Returns the host part of `host` or `host:port`.
pub(super) fn strip_port(authority: &str) -> &str {
    match authority.find(']') {
        Some(end) => &authority[..=end],
        None => authority.split(':').next().unwrap_or_default(),
    }
}

fn header_text(headers: &HeaderMap, name: impl header::AsHeaderName) -> Option<&str> {
    headers.get(name)?.to_str().ok()
}

/// Returns the host name in the `Host` header, in lower case.
fn request_host_name(headers: &HeaderMap) -> String {
    strip_port(header_text(headers, header::HOST).unwrap_or_default()).to_ascii_lowercase()
}

/// Returns `true` if the `Host` header is `localhost` or a loopback address.
pub(super) fn is_loopback_host(headers: &HeaderMap) -> bool {
    let name = request_host_name(headers);
    let address = name.trim_matches(['[', ']']).parse::<IpAddr>();
    name == "localhost" || address.is_ok_and(|address| address.is_loopback())
}

/// Returns `true` if the calling page was loaded over HTTPS, possibly through a proxy.
pub(super) fn is_https_page(headers: &HeaderMap) -> bool {
    header_text(headers, header::ORIGIN).is_some_and(|origin| origin.starts_with("https://"))
}

/// Rejects requests whose `Host` is neither loopback nor one of this replica's names.
fn check_host(names: &[String], headers: &HeaderMap) -> Result<(), RequestRejection> {
    if is_loopback_host(headers) || names.contains(&request_host_name(headers)) {
        return Ok(());
    }
    Err((StatusCode::MISDIRECTED_REQUEST, UNKNOWN_HOST_MESSAGE))
}

/// Rejects API requests that do not come from a console page.
fn check_origin(method: &Method, headers: &HeaderMap) -> Result<(), RequestRejection> {
    const FOREIGN_ORIGIN_REJECTION: RequestRejection =
        (StatusCode::FORBIDDEN, "only the console's own pages may call this");

    let site = header_text(headers, "sec-fetch-site");
    if site.is_some_and(|site| site != "same-origin") {
        return Err(FOREIGN_ORIGIN_REJECTION);
    }
    if method == Method::GET {
        return Ok(());
    }

    let is_json = header_text(headers, header::CONTENT_TYPE).is_some_and(|kind| kind.starts_with("application/json"));
    if !is_json {
        return Err((StatusCode::UNSUPPORTED_MEDIA_TYPE, "the request must be application/json"));
    }

    let origin = header_text(headers, header::ORIGIN).unwrap_or_default();
    let from = origin.strip_prefix("http://").or_else(|| origin.strip_prefix("https://"));
    let Some(from) = from.filter(|_| header_text(headers, "remuda-console") == Some("1")) else {
        return Err(FOREIGN_ORIGIN_REJECTION);
    };

    let requested_host = header_text(headers, header::HOST).unwrap_or_default();
    // Proxies may strip the port. If the browser reports a same-origin request, matching host names are enough.
    let own = from.eq_ignore_ascii_case(requested_host)
        || (site.is_some() && strip_port(from).eq_ignore_ascii_case(strip_port(requested_host)));
    if own { Ok(()) } else { Err((StatusCode::FORBIDDEN, ORIGIN_MISMATCH_MESSAGE)) }
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderName;

    use super::*;

    fn headers(set: &[(&'static str, &'static str)]) -> HeaderMap {
        let pairs = set.iter().map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
        pairs.collect()
    }

    #[test]
    fn rejects_unknown_host_names() {
        let names = ["r-1.example".to_owned(), "10.0.0.1".to_owned(), "proxy".to_owned()];
        let checked = |host| check_host(&names, &headers(&[("host", host)])).map_err(|(status, _)| status);
        let good =
            ["127.0.0.1:7402", "127.9.9.9", "[::1]:7402", "localhost:1", "LOCALHOST", "R-1.example:80", "10.0.0.1"];
        for host in good {
            assert_eq!(checked(host), Ok(()), "{host}");
        }
        for host in ["", "evil.example", "localhost.evil.example", "127.0.0.1.evil.example", "10.0.0.2", "[::2]", "r-1"]
        {
            assert_eq!(checked(host), Err(StatusCode::MISDIRECTED_REQUEST), "{host}");
        }
        assert!(check_host(&names, &HeaderMap::new()).is_err());
    }

    #[test]
    fn only_pages_of_the_console_can_call() {
        const PAGE: [(&str, &str); 5] = [
            ("host", "127.0.0.1:7402"),
            ("origin", "http://127.0.0.1:7402"),
            ("content-type", "application/json"),
            ("remuda-console", "1"),
            ("sec-fetch-site", "same-origin"),
        ];
        let checked = |change: Option<(&'static str, &'static str)>| {
            let mut page = headers(&PAGE);
            if let Some((name, value)) = change {
                page.remove(name);
                if !value.is_empty() {
                    page.insert(name, HeaderValue::from_static(value));
                }
            }
            check_origin(&Method::POST, &page).map_err(|(status, _)| status.as_u16())
        };

        assert_eq!(checked(None), Ok(()));
        assert_eq!(checked(Some(("sec-fetch-site", ""))), Ok(()), "browsers send it only in secure contexts");
        assert_eq!(checked(Some(("host", "127.0.0.1"))), Ok(()), "proxies may take the port away");

        for (name, value, status) in [
            ("host", "localhost:7402", 403),
            ("origin", "", 403),
            ("origin", "null", 403),
            ("origin", "http://evil.example", 403),
            ("remuda-console", "", 403),
            ("sec-fetch-site", "cross-site", 403),
            ("sec-fetch-site", "same-site", 403),
            ("content-type", "", 415),
            ("content-type", "text/plain", 415),
        ] {
            assert_eq!(checked(Some((name, value))), Err(status), "{name}: {value}");
        }

        // Without `sec-fetch-site`, only the port distinguishes another page on the same machine.
        let mut plain = headers(&PAGE);
        plain.remove("sec-fetch-site");
        for (name, value) in [("host", "127.0.0.1"), ("origin", "http://127.0.0.1:7403")] {
            let mut other = plain.clone();
            other.insert(name, HeaderValue::from_static(value));
            assert_eq!(
                check_origin(&Method::POST, &other),
                Err((StatusCode::FORBIDDEN, ORIGIN_MISMATCH_MESSAGE)),
                "{name}"
            );
        }

        let stream = |site| check_origin(&Method::GET, &headers(&[("sec-fetch-site", site)]));
        assert!(stream("same-origin").is_ok() && stream("cross-site").is_err());
    }
}
