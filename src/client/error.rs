//! Errors of calls: a typed reason, a message for people, and whether the call may have had an effect.
//!
//! Replicas send a `google.rpc.ErrorInfo` of domain `remuda` with every error; its reason is what programs decide by,
//! never the message. An error without one was made on the way (no connection, a broken stream, a proxy) and gets one
//! of this crate's own reasons below.
//!
//! Invariants
//! * [`Outcome::Absent`] is said only where no attempt of the call can have had an effect.
//!
//! Never here: deciding whether to try again, see `retry.rs`.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use tonic::transport::Uri;
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

/// The domain of every reason that a replica or an agent gives.
pub const DOMAIN: &str = "remuda";

/// Reasons that this library gives itself; all others come from the cluster.
pub mod reason {
    macro_rules! reasons {
        ($($(#[$about:meta])+ $name:ident)+) => {
            $($(#[$about])+ pub const $name: &str = stringify!($name);)+

            /// All of them.
            pub const ALL: &[&str] = &[$($name),+];
        };
    }

    reasons! {
        /// No replica could be reached.
        UNREACHABLE
        /// One side speaks no TLS, or does not accept the other's certificate. The message says what is wrong.
        TLS_FAILED
        /// No answer came within the call's time.
        DEADLINE_PASSED
        /// The answer came from a proxy or another program, not from a replica.
        TRANSPORT
        /// An endpoint, a name or an id has the wrong form; nothing was sent.
        INVALID_FIELD
        /// An answer lacked a required field.
        BAD_ANSWER
        /// No worker became free while the acquire waited.
        NO_AVAILABLE_WORKER
        /// The worker's agent runs an earlier release, which runs one command under each lease.
        AGENT_TOO_OLD
        /// The program stopped renewing the lease.
        LET_GO
    }

    /// The cluster's: it did not execute a request, since the time for that had passed.
    pub(crate) const REQUEST_TOO_OLD: &str = "REQUEST_TOO_OLD";
}

/// Whether a failed call may have had an effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// It had no effect and will have none: retry freely, or do something else.
    Absent,
    /// It may have had its effect, or may still have it: look at the state, or repeat the call under the same request id.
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

/// A call that did not succeed.
#[derive(Clone)]
pub struct Error(Box<Facts>);

#[derive(Clone)]
struct Facts {
    reason: String,
    message: String,
    code: Code,
    outcome: Outcome,
    metadata: BTreeMap<String, String>,
    violations: Vec<Violation>,
    retry_after: Option<Duration>,
    /// Whether a replica or an agent said so, with an `ErrorInfo`.
    said: bool,
}

/// A field of a request with an invalid value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// Path of the field.
    pub field: String,
    /// What is wrong with it.
    pub description: String,
}

impl Error {
    /// An error that this library or its caller creates, without an answer from the cluster.
    pub fn own(reason: &str, code: Code, outcome: Outcome, message: impl Into<String>) -> Self {
        Self(Box::new(Facts {
            reason: reason.to_owned(),
            message: message.into(),
            code,
            outcome,
            metadata: BTreeMap::new(),
            violations: Vec::new(),
            retry_after: None,
            said: false,
        }))
    }

    /// An error with reason `INVALID_FIELD`.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::own(reason::INVALID_FIELD, Code::InvalidArgument, Outcome::Absent, message)
    }

    /// An answer lacks what it must have.
    pub(crate) fn bad_answer(what: &str) -> Self {
        Self::own(reason::BAD_ANSWER, Code::Internal, Outcome::Unknown, format!("the answer has no {what}"))
    }

    /// Reads reason, outcome and details from a gRPC status.
    pub fn from_status(status: &Status) -> Self {
        if let Some(why) = remuda_transport::misfit(status) {
            return Self::own(reason::TLS_FAILED, Code::Unavailable, Outcome::Absent, why);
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
        let own_reason = || if connect_failed(status) { reason::UNREACHABLE } else { reason_by_code(status.code()) };
        Self(Box::new(Facts {
            reason: info.map_or_else(|| own_reason().to_owned(), |i| i.reason.clone()),
            message: message_of(status),
            code: status.code(),
            outcome,
            metadata,
            violations: violations
                .iter()
                .map(|v| Violation { field: v.field.clone(), description: v.description.clone() })
                .collect(),
            retry_after: details.retry_info().and_then(|r| r.retry_delay),
            said: info.is_some(),
        }))
    }

    /// The reason, such as `NO_AVAILABLE_WORKER`. Decide by this, not by the message.
    pub fn reason(&self) -> &str {
        &self.0.reason
    }

    /// Whether the error has this reason.
    pub fn is(&self, reason: &str) -> bool {
        self.0.reason == reason
    }

    /// Explanation for people; it may change between versions.
    pub fn message(&self) -> &str {
        &self.0.message
    }

    /// The gRPC code.
    pub fn code(&self) -> Code {
        self.0.code
    }

    /// Whether the call may have had an effect.
    pub fn outcome(&self) -> Outcome {
        self.0.outcome
    }

    /// Whether the request was not executed because this client was wrong about log time, or sent it late: made anew, it can be.
    pub(crate) fn was_too_old(&self) -> bool {
        self.is(reason::REQUEST_TOO_OLD) && self.outcome() == Outcome::Absent
    }

    /// A detail that belongs to the reason, such as `current_token`.
    pub fn fact(&self, key: &str) -> Option<&str> {
        self.0.metadata.get(key).map(String::as_str)
    }

    /// All details that belong to the reason.
    pub fn facts(&self) -> &BTreeMap<String, String> {
        &self.0.metadata
    }

    /// Every field with an invalid value.
    pub fn violations(&self) -> &[Violation] {
        &self.0.violations
    }

    /// How long to wait before a retry, if the cluster suggests it.
    pub fn retry_after(&self) -> Option<Duration> {
        self.0.retry_after
    }

    /// Whether a replica or an agent returned this error, and not the network or this library.
    pub fn said_by_cluster(&self) -> bool {
        self.0.said
    }

    /// The same error, which names the endpoint where nothing of ours answered.
    #[must_use]
    pub(crate) fn on_the_way_to(mut self, url: &str) -> Self {
        if !self.0.said {
            let has_no_port = url.starts_with("http://") && url.parse::<Uri>().is_ok_and(|uri| uri.port().is_none());
            let port =
                if has_no_port { " (port 80, since it names none; that of replicas is 7400 by default)" } else { "" };
            self.0.message = format!("{url}{port}: {}", self.0.message);
        }
        self
    }

    /// Appends an explanation to the message.
    #[must_use]
    pub(crate) fn with_note(mut self, note: &str) -> Self {
        self.0.message = format!("{}: {note}", self.0.message);
        self
    }

    /// The same error with what is known of the effect of the whole call.
    #[must_use]
    pub(crate) fn with_outcome(mut self, outcome: Outcome) -> Self {
        self.0.outcome = outcome;
        self
    }
}

/// A connection could not be made, so that nothing was sent.
fn connect_failed(status: &Status) -> bool {
    caused_by::<tonic::ConnectError>(status)
}

fn caused_by<E: std::error::Error + 'static>(status: &Status) -> bool {
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        if error.is::<E>() {
            return true;
        }
        source = error.source();
    }
    false
}

/// The cause of a status that this library gave a call before it was sent.
#[derive(Debug, thiserror::Error)]
#[error("nothing was sent")]
pub(crate) struct Unsent;

/// Whether a status that no replica gave shows that no replica has seen the call. No other code shows it: HTTP/2 and proxies
/// end calls that are under way with RESOURCE_EXHAUSTED, PERMISSION_DENIED and others, and an answer that is too large for
/// this client becomes OUT_OF_RANGE.
fn never_sent(status: &Status) -> bool {
    matches!(status.code(), Code::Unimplemented | Code::Unauthenticated)
        || connect_failed(status)
        || caused_by::<Unsent>(status)
}

/// tonic keeps the cause of a failed transport out of the message; people need it.
fn message_of(status: &Status) -> String {
    let mut text = status.message().to_owned();
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        let word = error.to_string();
        if !text.contains(&word) {
            if !text.is_empty() {
                text.push_str(": ");
            }
            text.push_str(&word);
        }
        source = error.source();
    }
    if text.is_empty() { status.code().description().to_owned() } else { text }
}

fn reason_by_code(code: Code) -> &'static str {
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
    fn an_endpoint_without_a_port_is_said_to_have_none() {
        let said = |url| Error::from_status(&Status::unavailable("refused")).on_the_way_to(url).message().to_owned();
        assert!(said("http://r1").starts_with("http://r1 (port 80, since it names none"), "{}", said("http://r1"));
        assert_eq!(said("http://r1:7400"), "http://r1:7400: refused");
    }

    #[test]
    fn a_reason_of_the_domain_is_taken_with_its_facts() {
        let mut details = ErrorDetails::new();
        let facts = HashMap::from([("outcome".to_owned(), "absent".to_owned()), ("pool".to_owned(), "ci".to_owned())]);
        details.set_error_info("NO_LEADER", DOMAIN, facts).set_retry_info(Some(Duration::from_millis(70)));
        let error = Error::from_status(&Status::with_error_details(Code::Unavailable, "no leader", details));
        assert!(error.is("NO_LEADER") && error.said_by_cluster());
        assert_eq!(error.outcome(), Outcome::Absent);
        assert_eq!(error.fact("pool"), Some("ci"));
        assert_eq!(error.retry_after(), Some(Duration::from_millis(70)));
    }

    #[test]
    fn another_domain_is_not_believed() {
        let mut details = ErrorDetails::new();
        details.set_error_info("NO_LEADER", "elsewhere", HashMap::from([("outcome".to_owned(), "absent".to_owned())]));
        let error = Error::from_status(&Status::with_error_details(Code::Unavailable, "?", details));
        assert!(!error.said_by_cluster());
        assert_eq!(error.outcome(), Outcome::Unknown);
    }

    #[test]
    fn what_no_replica_said_is_unknown_unless_none_has_seen_the_call() {
        for code in (1..=16).map(Code::from) {
            let absent = matches!(code, Code::Unimplemented | Code::Unauthenticated);
            let expected = if absent { Outcome::Absent } else { Outcome::Unknown };
            assert_eq!(Error::from_status(&Status::new(code, "x")).outcome(), expected, "{code:?}");
        }
        let mut unsent = Status::out_of_range("too large");
        unsent.set_source(std::sync::Arc::new(Unsent));
        assert_eq!(Error::from_status(&unsent).outcome(), Outcome::Absent);
    }
}
