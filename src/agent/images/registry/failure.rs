//! Describes why a request to a registry failed, and decides whether it is worth repeating.
//!
//! # Invariants
//!
//! * A message quotes nothing of a response but its status and its error code, because the response could come from a
//!   service that the caller may not read. It never contains a URL, which could be signed.

use std::io;
use std::time::{Duration, SystemTime};

use reqwest::header::{DATE, HeaderMap, RETRY_AFTER};
use reqwest::{Response, StatusCode};

use crate::images::PullError;
use crate::images::PullErrorKind::{self, AccessDenied, Failed, NotFound, Unavailable};

/// The maximum length of an error code. The longest one in the OCI distribution specification has 21 characters.
const MAX_CODE_BYTES: usize = 40;

/// The server to which a request is sent.
#[derive(Debug, Clone, PartialEq, Eq, strum::Display)]
pub(super) enum RequestTarget {
    #[strum(to_string = "the registry")]
    Registry,
    #[strum(to_string = "the registry's token service")]
    TokenService,
    /// Another server, with this host name, to which the registry or its token service has redirected the request.
    #[strum(to_string = "the registry's redirect target {0}")]
    RedirectTarget(String),
}

/// A failed attempt at a request.
#[derive(Debug)]
pub(in crate::images) struct Failure {
    pub(in crate::images) error: PullError,
    /// Whether another attempt may succeed.
    pub(in crate::images) is_temporary: bool,
    /// How long the server has asked its clients to wait.
    pub(super) retry_after: Option<Duration>,
    /// The status of the response, or `None` if there was none or the client could not get a token.
    pub(in crate::images) status: Option<StatusCode>,
}

impl From<PullError> for Failure {
    fn from(error: PullError) -> Self {
        Self { error, is_temporary: false, retry_after: None, status: None }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        PullError::from(error).into()
    }
}

/// Returns `true` if a request that got this status may succeed when it is repeated.
pub(super) fn is_temporary(status: StatusCode) -> bool {
    status.is_server_error() || matches!(status, StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS)
}

impl Failure {
    pub(in crate::images) fn temporary(message: impl ToString) -> Self {
        Self { is_temporary: true, ..Unavailable.because(message).into() }
    }

    /// Creates a retryable failure for a response whose body ended early.
    pub(in crate::images) fn broken(error: reqwest::Error) -> Self {
        Self::temporary(format_args!("the download broke: {}", root_cause(error)))
    }

    pub(super) fn silent(peer: &RequestTarget, timeout: Duration) -> Self {
        Self::temporary(format_args!("{peer} did not respond within {} seconds", timeout.as_secs()))
    }

    /// Creates the failure for a request that got no response from `peer`. It is retryable unless TLS is misconfigured.
    pub(super) fn unreachable(peer: &RequestTarget, error: reqwest::Error) -> Self {
        let cause = root_cause(error);
        let advice = if cause.contains("InvalidContentType") {
            "it does not use TLS, and plain HTTP is only for a registry that is named localhost"
        } else if cause.contains("UnknownIssuer") || cause.contains("CaUsedAsEndEntity") {
            "add its CA or its self-signed certificate to the trusted certificates of the worker's host"
        } else {
            let is_temporary = !cause.contains("invalid peer certificate");
            return Self { is_temporary, ..Self::temporary(format_args!("cannot reach {peer}: {cause}")) };
        };
        Unavailable.because(format_args!("cannot reach {peer}: {cause}; {advice}")).into()
    }

    /// Converts an HTTP error response from `peer` to a failure. `timeout` applies to reading the response's body.
    pub(super) async fn from_response(response: Response, peer: &RequestTarget, timeout: Duration) -> Self {
        Self::describe(response, peer, (NotFound, "the registry has no such image"), timeout).await
    }

    /// Converts an HTTP error response from a container registry's token service to a failure. The HTTP status is left
    /// unset, because it says nothing about whether the image exists.
    pub(super) async fn from_token_response(response: Response, peer: &RequestTarget, timeout: Duration) -> Self {
        let not_found = (Failed, "the registry names a token service that does not exist");
        Self { status: None, ..Self::describe(response, peer, not_found, timeout).await }
    }

    async fn describe(
        response: Response,
        peer: &RequestTarget,
        not_found: (PullErrorKind, &str),
        timeout: Duration,
    ) -> Self {
        let status = response.status();
        let retry_after = retry_after(response.headers());
        let code = super::read_body(response, timeout).await.ok().and_then(|body| error_code(&body));
        let code = code.map(|code| format!(" {code}")).unwrap_or_default();
        let sender = if *peer == RequestTarget::Registry { String::new() } else { format!(" from {peer}") };

        let (kind, summary) = match status.as_u16() {
            // No login would help, since such a server never gets one. A firewall is the usual cause.
            401 | 403 if matches!(peer, RequestTarget::RedirectTarget(_)) => (Failed, "the download was refused"),
            401 | 403 => (AccessDenied, "the registry denied access"),
            // This is how OAuth 2 rejects an identity token.
            400 if *peer == RequestTarget::TokenService => (AccessDenied, "the registry denied access"),
            404 => not_found,
            429 => (Unavailable, "the registry's rate limit is exceeded"),
            _ if is_temporary(status) => (Unavailable, "the registry is failing"),
            _ => (Failed, "the registry rejected the request"),
        };

        let error = kind.because(format_args!("{summary} (HTTP {}{code}{sender})", status.as_u16()));
        Self { error, is_temporary: is_temporary(status), retry_after, status: Some(status) }
    }
}

/// Returns the code of the first error in a response's body, such as `MANIFEST_UNKNOWN`, if it looks like one.
fn error_code(body: &[u8]) -> Option<String> {
    let json: serde_json::Value = serde_json::from_slice(body).ok()?;
    let code = json["errors"][0]["code"].as_str()?;
    let is_code = (1..=MAX_CODE_BYTES).contains(&code.len()) && code.bytes().all(|b| matches!(b, b'A'..=b'Z' | b'_'));
    is_code.then(|| code.to_owned())
}

/// Parses `Retry-After`, which holds seconds or a date. A date is compared with the server's own clock if possible.
fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let text = |name| headers.get(name)?.to_str().ok();
    let date = |name| httpdate::parse_http_date(text(name)?).ok();
    match text(RETRY_AFTER)?.parse() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).ok(),
        Err(_) => date(RETRY_AFTER)?.duration_since(date(DATE).unwrap_or_else(SystemTime::now)).ok(),
    }
}

fn root_cause(error: reqwest::Error) -> String {
    let error = error.without_url();
    let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |&error| error.source());
    causes.last().map(ToString::to_string).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_in_seconds_or_a_date_on_the_servers_clock() {
        let now = "Wed, 21 Oct 2015 07:28:00 GMT";
        for (text, milliseconds) in [
            ("2", Some(2000)),
            ("0.5", Some(500)),
            ("Wed, 21 Oct 2015 07:28:03 GMT", Some(3000)),
            ("Wed, 21 Oct 2015 07:27:00 GMT", None),
            ("-1", None),
            ("1e99", None),
            ("soon", None),
        ] {
            let headers = HeaderMap::from_iter([(RETRY_AFTER, text.parse().unwrap()), (DATE, now.parse().unwrap())]);
            assert_eq!(retry_after(&headers), milliseconds.map(Duration::from_millis), "{text}");
        }
    }

    #[test]
    fn only_a_well_formed_error_code_is_quoted() {
        let quoted = |code: &str| error_code(serde_json::json!({"errors": [{"code": code}]}).to_string().as_bytes());
        assert_eq!(quoted("NAME_UNKNOWN").as_deref(), Some("NAME_UNKNOWN"));
        for code in ["", "a secret", "\u{1b}[2J", &"A".repeat(41)] {
            assert_eq!(quoted(code), None, "{code:?}");
        }
        assert_eq!(error_code(b"[1]"), None);
    }
}
