//! Defines the builder for invalid-input cases, and the code that runs the cases of a method and checks the results.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use anyhow::{Context as _, Result};
use prost_reflect::MethodDescriptor;
use serde_json::Value;
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

use super::call::call;
use super::message::{FieldValue, decode_to_json, encode, leaf, leaves};
use super::streams::embedded_error;
use super::world::Fixture;
use crate::fixture::cluster::Cluster;

/// Timeouts for a single case.
mod limits {
    use std::time::Duration;

    /// The timeout for a call. Responses are normally immediate, but the machine may be heavily loaded.
    pub(super) const CALL: Duration = Duration::from_secs(10);
    /// The timeout for a call that waits for an unreachable revision. The server responds 20 ms before the deadline,
    /// however late that is, so a longer timeout would only make the test slower.
    pub(super) const LOG_BEHIND: Duration = Duration::from_millis(80);
}

/// The documented gRPC code for each error reason. This list deliberately duplicates the server's, as an independent
/// check.
const DOCUMENTED_CODES: [(&str, Code); 52] = [
    ("HOST_NOT_FOUND", Code::NotFound),
    ("ACCOUNTS_NEEDED", Code::FailedPrecondition),
    ("NOT_RELAYED", Code::FailedPrecondition),
    ("HOST_UNREACHABLE", Code::FailedPrecondition),
    ("TICKET_UNKNOWN", Code::FailedPrecondition),
    ("JOB_NOT_FOUND", Code::NotFound),
    ("OUTPUT_NOT_KEPT", Code::NotFound),
    ("ACCOUNTS_NOT_REQUIRED", Code::FailedPrecondition),
    ("VISIT_ENDED", Code::PermissionDenied),
    ("INVALID_FIELD", Code::InvalidArgument),
    ("MALFORMED_MESSAGE", Code::InvalidArgument),
    ("REQUEST_ID_REUSED", Code::InvalidArgument),
    ("WINDOW_TOO_LONG", Code::InvalidArgument),
    ("REQUEST_TOO_OLD", Code::FailedPrecondition),
    ("REQUEST_CANCELLED", Code::Aborted),
    ("POOL_NOT_FOUND", Code::NotFound),
    ("POOL_EXISTS", Code::AlreadyExists),
    ("POOL_NOT_EMPTY", Code::FailedPrecondition),
    ("ETAG_MISMATCH", Code::Aborted),
    ("JOB_KEY_NOT_FENCED", Code::NotFound),
    ("PROBE_NOT_SUSPENDED", Code::NotFound),
    ("WORKER_NOT_FOUND", Code::NotFound),
    ("WRONG_STATE", Code::FailedPrecondition),
    ("NO_AVAILABLE_WORKER", Code::ResourceExhausted),
    ("LEASE_ENDED", Code::FailedPrecondition),
    ("STALE_LEASE", Code::FailedPrecondition),
    ("LEASE_NOT_FOUND", Code::NotFound),
    ("RETURN_NOT_FOUND", Code::NotFound),
    ("OUTCOME_NOT_FOUND", Code::NotFound),
    ("REVISION_COMPACTED", Code::OutOfRange),
    ("PAGE_EXPIRED", Code::Aborted),
    ("LOG_BEHIND", Code::Unavailable),
    ("SESSION_ENDED", Code::FailedPrecondition),
    ("STALE_RUN", Code::FailedPrecondition),
    ("RECEIPT_CONFLICT", Code::FailedPrecondition),
    ("AGENT_KEY_MISMATCH", Code::PermissionDenied),
    ("AGENT_DUPLICATED", Code::FailedPrecondition),
    ("STALE_INCARNATION", Code::FailedPrecondition),
    ("REPLICA_NOT_FOUND", Code::NotFound),
    ("NO_LEADER", Code::Unavailable),
    ("WRONG_SECRET", Code::PermissionDenied),
    ("EXECUTION_EXISTS", Code::AlreadyExists),
    ("EXECUTION_NOT_FOUND", Code::NotFound),
    ("INTERRUPTED", Code::FailedPrecondition),
    ("GRANT_NOT_SEEN", Code::Unavailable),
    ("ALREADY_REGISTERED", Code::AlreadyExists),
    ("WORKER_RETIRED", Code::FailedPrecondition),
    ("TRANSFER_FAILED", Code::FailedPrecondition),
    ("MESSAGE_TOO_LARGE", Code::ResourceExhausted),
    ("ACCOUNT_EXISTS", Code::AlreadyExists),
    ("ACCOUNT_NOT_FOUND", Code::NotFound),
    ("ROLE_MISSING", Code::PermissionDenied),
];

/// The process and port that a case is sent to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    /// A follower, which must validate requests just as the leader does.
    Follower,
    /// The other follower.
    OtherFollower,
    /// The leader.
    Leader,
    /// The agent's execution port.
    Agent,
    /// The leader's peer port.
    Peer,
}

/// The expected result of a case.
#[derive(Debug, Clone)]
pub(super) enum Expect {
    /// The request is rejected with this reason, and the error names exactly these fields.
    Refused(&'static str, BTreeSet<String>),
    /// A peer request is rejected with this code and a message that contains this text.
    PeerRejected(Code, &'static str),
    /// The request succeeds without side effects, and the response has this value at this JSON pointer.
    Answer(String, Value),
}

/// A test case: the fields to overwrite in the valid request, and the expected result.
#[derive(Debug, Clone)]
pub(super) struct Case {
    pub(super) set: Vec<(String, FieldValue)>,
    pub(super) expect: Expect,
    pub(super) target: Target,
    /// Whether this case can be combined with others into the case in which all fields are invalid at once.
    pub(super) combinable: bool,
}

/// An RPC method with a valid base request and its test cases.
#[derive(Debug, Clone)]
pub(super) struct Method {
    pub(super) name: String,
    pub(super) rows: Vec<Case>,
    pub(super) base: Value,
    target: Target,
    pub(super) any: BTreeMap<String, &'static str>,
}

/// Starts the list of cases for the method `name` (`package.Service/Method`), with `base` as its valid request.
pub(super) fn method(name: &str, base: Value) -> Method {
    Method { name: name.to_owned(), base, target: Target::Follower, rows: Vec::new(), any: BTreeMap::new() }
}

fn fields(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

impl Method {
    /// Sends all cases added after this call to `target`. The default is a follower.
    pub(super) fn to(mut self, target: Target) -> Self {
        self.target = target;
        self
    }

    /// Adds a case for each of `values`, expecting an error that names only the field `path`.
    pub(super) fn bad(self, path: &str, values: impl IntoIterator<Item = Value>) -> Self {
        self.invalid_as(path, &[path], values)
    }

    /// Adds a case for each of `values` in the field `path`, expecting an error that names the fields in `named`.
    pub(super) fn invalid_as(mut self, path: &str, named: &[&str], values: impl IntoIterator<Item = Value>) -> Self {
        for value in values {
            let set = vec![(path.to_owned(), FieldValue::Json(value))];
            self.rows.push(self.row(set, Expect::Refused("INVALID_FIELD", fields(named)), true));
        }
        self
    }

    /// Adds cases like [`Self::invalid_as`], but excludes them from the case in which all fields are invalid at once.
    pub(super) fn invalid_alone(mut self, path: &str, named: &[&str], values: impl IntoIterator<Item = Value>) -> Self {
        let before = self.rows.len();
        self = self.invalid_as(path, named, values);
        self.rows[before..].iter_mut().for_each(|row| row.combinable = false);
        self
    }

    /// Adds cases for malformed durations: negative, with mixed signs, with too many nanoseconds, or out of range.
    pub(super) fn invalid_duration(mut self, path: &str) -> Self {
        for (seconds, nanos) in [(-1, 0), (1, -5), (0, 2_000_000_000), (i64::MAX, 0), (i64::MIN, i32::MIN)] {
            let set = vec![(path.to_owned(), FieldValue::Duration(seconds, nanos))];
            self.rows.push(self.row(set, Expect::Refused("INVALID_FIELD", fields(&[path])), true));
        }
        self
    }

    /// Adds a case that overwrites the fields in `set` and expects a rejection with `reason`.
    pub(super) fn refused(self, reason: &'static str, set: &[(&str, Value)]) -> Self {
        self.refused_naming(reason, &[], set)
    }

    /// Adds a case that overwrites the fields in `set` and expects a rejection with `reason` that names the fields in
    /// `named`.
    pub(super) fn refused_naming(mut self, reason: &'static str, named: &[&str], set: &[(&str, Value)]) -> Self {
        let set = set.iter().map(|(path, value)| ((*path).to_owned(), FieldValue::Json(value.clone()))).collect();
        self.rows.push(self.row(set, Expect::Refused(reason, fields(named)), false));
        self
    }

    /// Adds a case that expects a peer request to be rejected with `code` and a message that contains `message`.
    pub(super) fn peer_rejects(mut self, code: Code, message: &'static str, set: &[(&str, Value)]) -> Self {
        let set = set.iter().map(|(path, value)| ((*path).to_owned(), FieldValue::Json(value.clone()))).collect();
        self.rows.push(self.row(set, Expect::PeerRejected(code, message), false));
        self
    }

    /// Adds a case that expects success without side effects, with `expected` at the JSON `pointer` in the response.
    pub(super) fn answers(mut self, pointer: &'static str, expected: Value, set: &[(&str, Value)]) -> Self {
        let set = set.iter().map(|(path, value)| ((*path).to_owned(), FieldValue::Json(value.clone()))).collect();
        self.rows.push(self.row(set, Expect::Answer(pointer.to_owned(), expected), false));
        self
    }

    /// Sends the most recently added case to `target`.
    pub(super) fn sent_to(mut self, target: Target) -> Self {
        self.rows.last_mut().expect("a row was added before this call").target = target;
        self
    }

    /// Exempts the field `path` from needing a case. `why` explains the exemption, usually that every value is valid.
    pub(super) fn any(mut self, path: &str, why: &'static str) -> Self {
        assert!(!why.is_empty(), "{path}: a reason is needed");
        self.any.insert(path.to_owned(), why);
        self
    }

    fn row(&self, set: Vec<(String, FieldValue)>, expect: Expect, combinable: bool) -> Case {
        Case { set, expect, target: self.target, combinable }
    }

    /// Builds a case that combines one invalid value for every combinable field. Returns `None` if there are fewer than
    /// two such fields.
    pub(super) fn all_at_once(&self) -> Option<Case> {
        let mut set = Vec::new();
        let mut named = BTreeSet::new();
        let mut seen = BTreeSet::new();
        for row in self.rows.iter().filter(|row| row.combinable) {
            let (Expect::Refused(_, fields), [(path, value)]) = (&row.expect, row.set.as_slice()) else { continue };
            if seen.insert(path.clone()) {
                set.push((path.clone(), value.clone()));
                named.extend(fields.iter().cloned());
            }
        }
        (set.len() > 1).then(|| self.row(set, Expect::Refused("INVALID_FIELD", named), false))
    }
}

/// Runs all cases of `method` and returns a description of each failure.
pub(super) async fn run_cases(cluster: &Cluster, world: &mut Fixture, method: &Method) -> Result<Vec<String>> {
    let described = world.describe(&method.name).with_context(|| method.name.clone())?;
    let mut failures: Vec<_> = coverage_failures(method, &described);
    let before = world.rows(cluster).await?;
    for row in method.rows.iter().chain(&method.all_at_once()) {
        let bytes = encode(&described.input(), &method.base, &row.set).with_context(|| method.name.clone())?;
        let answer = send(world, method, row, bytes).await;
        let decoded = match &answer {
            Ok(bytes) => Ok(decode_to_json(&described.output(), bytes)?),
            Err(status) => Err(status),
        };
        let name = format!("{} {}", method.name, format_fields(&row.set));
        if let Err(failure) = check_response(row, decoded) {
            failures.push(format!("{name}: {failure}"));
        }
    }
    if method.target != Target::Agent && method.target != Target::Peer {
        let garbled =
            Case { set: Vec::new(), expect: refused("MALFORMED_MESSAGE"), target: method.target, combinable: false };
        let answer = send(world, method, &garbled, vec![0xff, 0xff, 0xff]).await;
        if let Err(failure) = check_response(&garbled, answer.as_ref().map(|_| Value::Null)) {
            failures.push(format!("{} of no message at all: {failure}", method.name));
        }
    }
    // Check for side effects only once per method, because reading the events takes longer than running a case.
    let events = world.new_events(cluster).await?;
    if !events.is_empty() {
        failures.push(format!("{}: a row had an effect: {events:?}", method.name));
    }
    let after = world.rows(cluster).await?;
    if after != before {
        failures.push(format!("{}: the rows were {before}\nand are {after}", method.name));
    }
    Ok(failures)
}

fn refused(reason: &'static str) -> Expect {
    Expect::Refused(reason, BTreeSet::new())
}

async fn send(world: &Fixture, method: &Method, row: &Case, bytes: Vec<u8>) -> Result<Vec<u8>, Status> {
    let behind = matches!(&row.expect, Expect::Refused("LOG_BEHIND", _));
    let timeout = if behind { limits::LOG_BEHIND } else { limits::CALL };
    let began = Instant::now();
    loop {
        match call(world.channel(row.target), &method.name, None, bytes.clone(), timeout).await {
            Ok(answer) => return embedded_error(&method.name, &answer).map_or(Ok(answer), Err),
            // An error without details means that the client timed out first. Try again, as the machine may be busy.
            Err(status) if behind && status.details().is_empty() && began.elapsed() < limits::CALL => {}
            Err(status) => return Err(status),
        }
    }
}

/// Returns a failure for each request field that has neither a case nor an exemption, and for each exemption of an
/// unknown field.
fn coverage_failures(method: &Method, described: &MethodDescriptor) -> Vec<String> {
    let all = leaves(&described.input());
    let covered: BTreeSet<_> = method.rows.iter().flat_map(|row| &row.set).map(|(path, _)| leaf(path)).collect();
    let missing = all.iter().filter(|path| !covered.contains(*path) && !method.any.contains_key(*path));
    let missing =
        missing.map(|path| format!("{}: {path} has no row, and no reason why any value is good", method.name));
    let idle = method.any.keys().filter(|path| !(all.contains(*path) || path.is_empty() && all.is_empty()));
    let idle = idle.map(|path| format!("{}: there is no field {path}", method.name));
    let empty = method.rows.is_empty() && method.any.is_empty();
    let empty = empty.then(|| format!("{} has no rows", method.name));
    missing.chain(idle).chain(empty).collect()
}

/// Formats the fields of a case for a failure message, truncating long values.
fn format_fields(set: &[(String, FieldValue)]) -> String {
    let one = |(path, value): &(String, FieldValue)| {
        let text = match value {
            FieldValue::Json(value) => value.to_string(),
            FieldValue::Duration(seconds, nanos) => format!("{seconds} s {nanos} ns"),
        };
        let cut = text.floor_char_boundary(60);
        format!("{path}={}{}", &text[..cut], if cut < text.len() { ".." } else { "" })
    };
    set.iter().map(one).collect::<Vec<_>>().join(" ")
}

fn check_response(row: &Case, answer: Result<Value, &Status>) -> Result<(), String> {
    match (&row.expect, answer) {
        (Expect::Answer(pointer, expected), Ok(answer)) => match answer.pointer(pointer) {
            Some(found) if found == expected => Ok(()),
            None if expected.is_null() => Ok(()),
            found => Err(format!("{pointer} is {found:?}, not {expected}")),
        },
        (Expect::Answer(..), Err(status)) => Err(format!("refused: {status:?}")),
        (Expect::Refused(..) | Expect::PeerRejected(..), Ok(answer)) => Err(format!("answered: {answer}")),
        (Expect::PeerRejected(code, message), Err(status)) => {
            let right = status.code() == *code && status.message().contains(message);
            if right { Ok(()) } else { Err(format!("{code:?} \"{message}\" was expected: {status:?}")) }
        }
        (Expect::Refused(reason, fields), Err(status)) => check_refusal(row.target, reason, fields, status),
    }
}

fn check_refusal(target: Target, reason: &str, fields: &BTreeSet<String>, status: &Status) -> Result<(), String> {
    let details = status.get_error_details();
    let Some(info) = details.error_info() else { return Err(format!("an error without a reason: {status:?}")) };
    if info.reason != reason || info.domain != "remuda" {
        return Err(format!("{reason} was expected: {} {:?} {}", info.reason, status.code(), status.message()));
    }
    let (_, code) = DOCUMENTED_CODES.iter().find(|(name, _)| *name == reason).ok_or("its code is not in the list")?;
    if status.code() != *code {
        return Err(format!("{reason} has the code {:?}, not {code:?}", status.code()));
    }
    if info.metadata.get("outcome").map(String::as_str) != Some("absent") {
        return Err(format!("{reason} does not say that the effect is absent: {:?}", info.metadata));
    }
    let violations = details.bad_request().map(|bad| bad.field_violations.clone()).unwrap_or_default();
    let named: BTreeSet<_> = violations.iter().map(|violation| violation.field.clone()).collect();
    // An error lists a limited number of fields, and says how many it omitted.
    let more = fields.len().saturating_sub(named.len());
    let counted = violations.last().is_some_and(|last| last.description.contains(&format!("(and {more} more fields")));
    if !(named == *fields || more > 0 && counted && named.is_subset(fields)) {
        return Err(format!("the fields {fields:?} are wrong, named were {violations:?}"));
    }
    if violations.iter().any(|violation| violation.description.is_empty()) {
        return Err(format!("a violation says nothing: {violations:?}"));
    }
    if target == Target::Agent {
        return Ok(());
    }
    let facts = ["cluster_id", "revision", "term", "served_by", "leader_endpoint", "log_time_ms"];
    let missing: Vec<_> = facts.iter().filter(|fact| info.metadata.get(**fact).is_none_or(String::is_empty)).collect();
    if !missing.is_empty() {
        return Err(format!("{reason} does not say {missing:?}"));
    }
    if details.help().is_none_or(|help| help.links.is_empty()) {
        return Err(format!("{reason} offers no help"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use remuda_wire::json::descriptors;
    use serde_json::json;
    use tonic_types::ErrorDetails;

    use super::*;

    #[test]
    fn detects_fields_without_a_case() {
        let service = descriptors().get_service_by_name("remuda.v1.PoolService").unwrap();
        let described = service.methods().find(|method| method.name() == "GetPool").unwrap();
        let bare = method("remuda.v1.PoolService/GetPool", json!({}));
        assert_eq!(coverage_failures(&bare, &described).len(), 4, "three fields, and no rows at all");
        let named = bare.bad("name", ["".into()]).any("read.consistency", "for the test");
        let failures = coverage_failures(&named, &described);
        assert!(failures.len() == 1 && failures[0].contains("read.min_revision"), "{failures:?}");
        let idle = named.read().any("no.such", "for the test");
        assert!(coverage_failures(&idle, &described)[0].contains("no.such"));
    }

    #[test]
    fn detects_a_wrong_reason_code_outcome_or_field() {
        let status = |code, reason: &str, outcome: &str, field: &str| {
            let mut details = ErrorDetails::new();
            details.set_error_info(reason, "remuda", HashMap::from([("outcome".to_owned(), outcome.to_owned())]));
            details.add_bad_request_violation(field, "is wrong");
            Status::with_error_details(code, "no", details)
        };
        let check = |status: &Status| check_refusal(Target::Agent, "INVALID_FIELD", &fields(&["a"]), status);
        let code = Code::InvalidArgument;
        assert_eq!(check(&status(code, "INVALID_FIELD", "absent", "a")), Ok(()));
        assert!(check(&status(code, "INVALID_FIELD", "absent", "b")).is_err());
        assert!(check(&status(code, "INVALID_FIELD", "unknown", "a")).is_err());
        assert!(check(&status(code, "WRONG_STATE", "absent", "a")).is_err());
        assert!(check(&status(Code::Internal, "INVALID_FIELD", "absent", "a")).is_err());
        assert!(check(&Status::invalid_argument("no")).is_err());
        let absent = check_refusal(
            Target::Leader,
            "INVALID_FIELD",
            &fields(&["a"]),
            &status(code, "INVALID_FIELD", "absent", "a"),
        );
        assert!(absent.is_err_and(|failure| failure.contains("does not say")), "a replica says where it was asked");
    }
}
