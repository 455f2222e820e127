//! The error type for calls. An error has a machine-readable reason, a human-readable message and an outcome, which
//! tells whether the call may have taken effect.
//!
//! Replicas attach a `google.rpc.ErrorInfo` in the `remuda` domain to every error. Programs should match on its reason,
//! never on the message. An error without one originated in the transport, for example from a failed connection, a
//! broken stream or a proxy. It gets one of the reasons in [`reason`].
//!
//! # Invariants
//! * An error has [`Outcome::Absent`] only if no attempt of the call can have taken effect.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use remuda_wire::reasons;
use tonic::transport::Uri;
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

/// The `google.rpc.ErrorInfo` domain of all errors that replicas and agents return.
pub const DOMAIN: &str = "remuda";

/// The reasons with which the cluster denies a client access.
pub(crate) const ACCESS_DENIED_REASONS: [&str; 4] =
    [reasons::ROLE_MISSING.name, reasons::TOKEN_EXPIRED.name, reasons::TOKEN_NEEDED.name, reasons::TOKEN_UNKNOWN.name];

/// The error reasons that this library generates itself. All other reasons come from the cluster.
pub mod reason {
    macro_rules! reasons {
        ($($(#[$about:meta])+ $name:ident)+) => {
            $($(#[$about])+ pub const $name: &str = stringify!($name);)+

            /// All the reasons that this library generates itself.
            pub const ALL: &[&str] = &[$($name),+];
        };
    }

    reasons! {
        /// No replica could be reached. If the error's metadata has `agent_address`, it was the agent at that address
        /// that could not be reached.
        UNREACHABLE
        /// The TLS handshake failed, because one side does not use TLS or rejects the other's certificate. The error
        /// message has the details.
        TLS_FAILED
        /// No response arrived before the call's deadline.
        DEADLINE_PASSED
        /// The response came from a proxy or another program instead of a Remuda replica.
        TRANSPORT
        /// An endpoint, a name or an id is malformed, so nothing was sent.
        INVALID_FIELD
        /// A response lacked a required field.
        BAD_ANSWER
        /// No worker became free while the acquire was waiting.
        NO_AVAILABLE_WORKER
        /// The worker's agent runs an older release that supports only one command per lease.
        AGENT_TOO_OLD
        /// The worker can only be leased, because its agent runs no commands.
        COMMANDS_DISABLED
        /// The calling program stopped renewing the lease.
        LET_GO
    }

    /// The reason that the cluster returns when it does not execute a request because the request has expired.
    pub(crate) const REQUEST_TOO_OLD: &str = super::reasons::REQUEST_TOO_OLD.name;
}

/// Tells whether a failed call may have taken effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The call had no effect and never will. It is safe to retry it or to do something else.
    Absent,
    /// The call may have taken effect, or may still do so. Check the cluster's state, or retry with the same request
    /// id.
    Unknown,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Outcome::Absent => "absent",
            Outcome::Unknown => "unknown",
        })
    }
}

/// The error returned by a failed call.
///
/// Use [`Error::reason`] to tell errors apart, and [`Error::outcome`] to find out whether the call may have taken
/// effect.
#[derive(Clone)]
pub struct Error(Box<ErrorInner>);

#[derive(Clone)]
struct ErrorInner {
    reason: String,
    message: String,
    code: Code,
    outcome: Outcome,
    metadata: BTreeMap<String, String>,
    violations: Vec<Violation>,
    retry_after: Option<Duration>,
    /// Whether the error came from a replica or an agent, which is the case if it had an `ErrorInfo`.
    from_cluster: bool,
    /// Whether an HTTP proxy did not accept the credentials or the destination.
    is_proxy_refusal: bool,
}

/// A request field that has an invalid value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The path of the field within the request.
    pub field: String,
    /// A description of what is wrong with the value.
    pub description: String,
}

impl Error {
    /// Creates an error that originates in this library or its caller, rather than in a response from the cluster.
    pub fn local(reason: &str, code: Code, outcome: Outcome, message: impl Into<String>) -> Self {
        Self(Box::new(ErrorInner {
            reason: reason.to_owned(),
            message: remuda_wire::redact::redact_secrets(&message.into()).into_owned(),
            code,
            outcome,
            metadata: BTreeMap::new(),
            violations: Vec::new(),
            retry_after: None,
            from_cluster: false,
            is_proxy_refusal: false,
        }))
    }

    /// Creates an `INVALID_FIELD` error with the given message.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::local(reason::INVALID_FIELD, Code::InvalidArgument, Outcome::Absent, message)
    }

    /// Creates an `UNREACHABLE` error that concerns a worker's agent, and not the cluster. Its metadata has the key
    /// `unreachable` with the value `agent`.
    pub fn agent_unreachable(message: impl Into<String>) -> Self {
        Self::local(reason::UNREACHABLE, Code::Unavailable, Outcome::Absent, message).with_fact("unreachable", "agent")
    }

    /// Returns the error for a request that the agent of `worker` is too old for. `shortcoming` describes its release.
    pub(crate) fn agent_too_old(worker: &crate::WorkerId, shortcoming: &str) -> Self {
        let message = format!("the agent of {worker} runs an earlier release, which {shortcoming}");
        Self::local(reason::AGENT_TOO_OLD, Code::Unimplemented, Outcome::Absent, message)
    }

    /// Returns the error for a command or a file copy on a worker that can only be leased.
    pub(crate) fn commands_disabled(worker: &crate::name::WorkerId) -> Self {
        let message = format!("{worker} can only be leased: its agent has `commands = false`");
        Self::local(reason::COMMANDS_DISABLED, Code::FailedPrecondition, Outcome::Absent, message)
    }

    /// Creates a `BAD_ANSWER` error for a response that lacks a required `field`.
    pub(crate) fn incomplete_response(field: &str) -> Self {
        Self::local(reason::BAD_ANSWER, Code::Internal, Outcome::Unknown, format!("the response has no {field}"))
    }

    /// Converts a gRPC status to an error, extracting its reason, outcome and details.
    pub fn from_status(status: &Status) -> Self {
        // A connection to an agent can fail with an error of this type.
        if let Some(error) = find_cause::<Self>(status) {
            return error.clone();
        }
        if let Some(why) = remuda_transport::tls_mismatch(status) {
            return Self::local(reason::TLS_FAILED, Code::Unavailable, Outcome::Absent, why);
        }
        if let Some(why) = remuda_transport::full_port(status) {
            let error = Self::local(reason::UNREACHABLE, Code::Unavailable, Outcome::Absent, why);
            return error.with_fact("unreachable", "full_port");
        }

        let details = status.get_error_details();
        let info = details.error_info().filter(|i| i.domain == DOMAIN);
        let metadata: BTreeMap<_, _> = info.map(|i| i.metadata.clone().into_iter().collect()).unwrap_or_default();
        let outcome = match metadata.get("outcome").map(String::as_str) {
            Some("absent") => Outcome::Absent,
            Some(_) => Outcome::Unknown,
            None if never_sent(status) => Outcome::Absent,
            None => Outcome::Unknown,
        };

        let violations = details.bad_request().map(|b| b.field_violations.as_slice()).unwrap_or_default();
        let own_reason =
            || if connect_failed(status) { reason::UNREACHABLE } else { reason_for_grpc_code(status.code()) };
        Self(Box::new(ErrorInner {
            reason: info.map_or_else(|| own_reason().to_owned(), |i| i.reason.clone()),
            message: message_with_causes(status),
            code: status.code(),
            outcome,
            metadata,
            violations: violations
                .iter()
                .map(|v| Violation { field: v.field.clone(), description: v.description.clone() })
                .collect(),
            retry_after: details.retry_info().and_then(|r| r.retry_delay),
            from_cluster: info.is_some(),
            is_proxy_refusal: find_cause(status).is_some_and(remuda_transport::DialError::is_proxy_refusal),
        }))
    }

    /// Returns the machine-readable reason, such as `NO_AVAILABLE_WORKER`. Match on this rather than on the message.
    pub fn reason(&self) -> &str {
        &self.0.reason
    }

    /// Returns `true` if the error has the given reason.
    pub fn is(&self, reason: &str) -> bool {
        self.0.reason == reason
    }

    /// Returns a human-readable explanation. The wording may change between releases.
    pub fn message(&self) -> &str {
        &self.0.message
    }

    /// Returns the gRPC status code.
    pub fn code(&self) -> Code {
        self.0.code
    }

    /// Returns whether the failed call may have taken effect.
    pub fn outcome(&self) -> Outcome {
        self.0.outcome
    }

    /// Returns `true` if the cluster rejected the request's deadline as past or as too far ahead. The client has then
    /// sent the request late or misjudged the cluster's clock, which a restore can move in either direction.
    pub(crate) fn is_mistimed(&self) -> bool {
        self.is(reason::REQUEST_TOO_OLD) || self.is(reasons::WINDOW_TOO_LONG.name)
    }

    /// Returns `true` if the request was mistimed and never executed, so that a new one is safe and can succeed.
    pub(crate) fn needs_new_request(&self) -> bool {
        self.is_mistimed() && self.outcome() == Outcome::Absent
    }

    /// Returns the value of `key` in the error's metadata, such as `current_token`, or `None` if it is absent. The
    /// available keys depend on the reason.
    pub fn fact(&self, key: &str) -> Option<&str> {
        self.0.metadata.get(key).map(String::as_str)
    }

    /// Returns all of the error's metadata. The available keys depend on the reason.
    pub fn facts(&self) -> &BTreeMap<String, String> {
        &self.0.metadata
    }

    /// Returns the request fields that had invalid values.
    pub fn violations(&self) -> &[Violation] {
        &self.0.violations
    }

    /// Returns how long the cluster suggests waiting before a retry, or `None` if it made no suggestion.
    pub fn retry_after(&self) -> Option<Duration> {
        self.0.retry_after
    }

    /// Returns `true` if a replica or an agent returned this error, and `false` if it came from the network or from
    /// this library.
    pub fn is_from_cluster(&self) -> bool {
        self.0.from_cluster
    }

    /// Returns `true` if the failure is temporary, so that sending the same request again could succeed. This covers
    /// unavailable replicas, timeouts and broken connections, but not a refusal by the cluster.
    ///
    /// The client has already retried such a failure until the call's timeout. Check [`Error::outcome`] before you
    /// repeat a write.
    pub fn is_transient(&self) -> bool {
        match self.code() {
            Code::Unavailable | Code::DeadlineExceeded => true,
            // Unless the cluster sent them, these codes come from the transport: a broken connection, a reset stream or
            // load shedding.
            Code::Cancelled | Code::Unknown | Code::Internal | Code::ResourceExhausted => !self.is_from_cluster(),
            Code::Ok
            | Code::InvalidArgument
            | Code::NotFound
            | Code::AlreadyExists
            | Code::PermissionDenied
            | Code::FailedPrecondition
            | Code::Aborted
            | Code::OutOfRange
            | Code::Unimplemented
            | Code::DataLoss
            | Code::Unauthenticated => false,
        }
    }

    /// Returns `true` if the error describes the condition of one replica, so that another may serve the call.
    pub(crate) fn is_about_one_replica(&self) -> bool {
        reasons::find(self.reason()).is_some_and(|reason| reason.scope == reasons::Scope::Replica)
    }

    /// Returns `true` if the cluster rejected the access token itself, because its account was removed or has expired.
    pub(crate) fn is_token_rejected(&self) -> bool {
        self.is(reasons::TOKEN_UNKNOWN.name) || self.is(reasons::TOKEN_EXPIRED.name)
    }

    /// Returns `true` if the cluster, rather than a proxy, denied the caller access.
    pub(crate) fn is_access_denied(&self) -> bool {
        ACCESS_DENIED_REASONS.contains(&self.reason())
    }

    /// Returns `true` if the client could not connect because of its TLS or proxy settings, so waiting does not help.
    pub(crate) fn is_misconfiguration(&self) -> bool {
        self.is(reason::TLS_FAILED) || self.is_proxy_refusal()
    }

    /// Returns `true` if the client's own proxy did not accept its credentials or the destination.
    pub(crate) fn is_proxy_refusal(&self) -> bool {
        self.0.is_proxy_refusal
    }

    /// Records the proxy's address in the metadata, and adds it to the message unless that already names the proxy.
    #[must_use]
    pub(crate) fn with_proxy(mut self, address: &str) -> Self {
        let name = format!("the proxy {address}");
        if !self.0.message.contains(&name) {
            self.0.message = format!("{} (through {name})", self.0.message);
        }
        self.with_fact("proxy", address)
    }

    /// Prefixes the message with the endpoint's URL, unless the error came from a replica or an agent.
    #[must_use]
    pub(crate) fn with_endpoint(mut self, url: &str) -> Self {
        if !self.0.from_cluster {
            let has_no_port = url.starts_with("http://") && url.parse::<Uri>().is_ok_and(|uri| uri.port().is_none());
            let port = if has_no_port {
                " (no port given, so port 80 was used; replicas listen on 7400 by default)"
            } else {
                ""
            };
            self.0.message = format!("{url}{port}: {}", self.0.message);
        }
        self
    }

    /// Adds a key and value to the error's metadata.
    #[must_use]
    pub(crate) fn with_fact(mut self, key: &str, value: &str) -> Self {
        self.0.metadata.insert(key.to_owned(), value.to_owned());
        self
    }

    /// Replaces the reason, code and message, and keeps the other details.
    #[must_use]
    pub(crate) fn with_reason(mut self, reason: &str, code: Code, message: String) -> Self {
        reason.clone_into(&mut self.0.reason);
        self.0.code = code;
        self.0.message = message;
        self
    }

    /// Appends an explanation to the message.
    #[must_use]
    pub(crate) fn with_note(mut self, note: &str) -> Self {
        self.0.message = format!("{}: {note}", self.0.message);
        self
    }

    /// Sets whether the call may have taken effect. The retry loop uses this to account for all attempts of a call, not
    /// only the last one.
    #[must_use]
    pub(crate) fn with_outcome(mut self, outcome: Outcome) -> Self {
        self.0.outcome = outcome;
        self
    }

    /// Copies one entry of another error's metadata, if it has that entry.
    pub(crate) fn with_fact_of(mut self, other: &Self, key: &str) -> Self {
        self.0.metadata.extend(other.fact(key).map(|value| (key.to_owned(), value.to_owned())));
        self
    }
}

/// Returns `true` if the connection could not be established, which means that nothing was sent.
fn connect_failed(status: &Status) -> bool {
    find_cause::<tonic::ConnectError>(status).is_some()
}

fn find_cause<E: std::error::Error + 'static>(status: &Status) -> Option<&E> {
    let mut causes = std::iter::successors(std::error::Error::source(status), |error| error.source());
    causes.find_map(|error| error.downcast_ref())
}

/// A marker for gRPC errors that this library created before the call was sent, so that the call cannot have taken
/// effect. It is attached as the source of the `Status`.
#[derive(Debug, thiserror::Error)]
#[error("nothing was sent")]
pub(crate) struct UnsentMarker;

/// Returns `true` if a gRPC error that did not come from a replica (it has no `ErrorInfo` details) proves that no
/// replica has seen the call.
///
/// Other codes do not prove this. HTTP/2 and proxies abort calls in flight with `RESOURCE_EXHAUSTED`,
/// `PERMISSION_DENIED` and others, and a response that is too large for this client becomes `OUT_OF_RANGE`.
fn never_sent(status: &Status) -> bool {
    matches!(status.code(), Code::Unimplemented | Code::Unauthenticated)
        || connect_failed(status)
        || find_cause::<UnsentMarker>(status).is_some()
}

/// Returns the message of `status` followed by its chain of causes. tonic leaves the cause of a transport failure out
/// of the message.
fn message_with_causes(status: &Status) -> String {
    let mut text = status.message().to_owned();
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        let cause = error.to_string();
        if !text.contains(&cause) {
            if !text.is_empty() {
                text.push_str(": ");
            }
            text.push_str(&cause);
        }
        source = error.source();
    }
    if text.is_empty() { status.code().description().to_owned() } else { text }
}

fn reason_for_grpc_code(code: Code) -> &'static str {
    match code {
        Code::DeadlineExceeded | Code::Cancelled => reason::DEADLINE_PASSED,
        Code::Unavailable => reason::UNREACHABLE,
        Code::Ok
        | Code::Unknown
        | Code::InvalidArgument
        | Code::NotFound
        | Code::AlreadyExists
        | Code::PermissionDenied
        | Code::ResourceExhausted
        | Code::FailedPrecondition
        | Code::Aborted
        | Code::OutOfRange
        | Code::Unimplemented
        | Code::Internal
        | Code::DataLoss
        | Code::Unauthenticated => reason::TRANSPORT,
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({}, effect {})", self.0.message, self.0.reason, self.0.outcome)
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Error")
            .field("reason", &self.0.reason)
            .field("message", &self.0.message)
            .field("code", &self.0.code)
            .field("outcome", &self.0.outcome)
            .field("facts", &self.0.metadata)
            .finish_non_exhaustive()
    }
}

impl std::error::Error for Error {}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use tonic_types::ErrorDetails;

    use super::*;

    #[test]
    fn message_points_out_a_missing_port() {
        let message_for =
            |url| Error::from_status(&Status::unavailable("refused")).with_endpoint(url).message().to_owned();
        assert!(
            message_for("http://r1").starts_with("http://r1 (no port given, so port 80 was used"),
            "{}",
            message_for("http://r1")
        );
        assert_eq!(message_for("http://r1:7400"), "http://r1:7400: refused");
    }

    #[test]
    fn parses_reason_and_metadata_from_error_info() {
        let mut details = ErrorDetails::new();
        let facts = HashMap::from([("outcome".to_owned(), "absent".to_owned()), ("pool".to_owned(), "ci".to_owned())]);
        details.set_error_info("NO_LEADER", DOMAIN, facts).set_retry_info(Some(Duration::from_millis(70)));
        let error = Error::from_status(&Status::with_error_details(Code::Unavailable, "no leader", details));
        assert!(error.is("NO_LEADER") && error.is_from_cluster());
        assert_eq!(error.outcome(), Outcome::Absent);
        assert_eq!(error.fact("pool"), Some("ci"));
        assert_eq!(error.retry_after(), Some(Duration::from_millis(70)));
    }

    #[test]
    fn ignores_error_info_from_another_domain() {
        let mut details = ErrorDetails::new();
        details.set_error_info("NO_LEADER", "elsewhere", HashMap::from([("outcome".to_owned(), "absent".to_owned())]));
        let error = Error::from_status(&Status::with_error_details(Code::Unavailable, "?", details));
        assert!(!error.is_from_cluster());
        assert_eq!(error.outcome(), Outcome::Unknown);
    }

    #[test]
    fn transport_errors_have_unknown_outcome_unless_never_sent() {
        for code in (1..=16).map(Code::from) {
            let absent = matches!(code, Code::Unimplemented | Code::Unauthenticated);
            let expected = if absent { Outcome::Absent } else { Outcome::Unknown };
            assert_eq!(Error::from_status(&Status::new(code, "x")).outcome(), expected, "{code:?}");
        }
        let mut unsent = Status::out_of_range("too large");
        unsent.set_source(std::sync::Arc::new(UnsentMarker));
        assert_eq!(Error::from_status(&unsent).outcome(), Outcome::Absent);
    }
}
