//! The table's words, and its judge: one call's rows, tried one after the other.
//!
//! Never here: rows.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result};
use prost_reflect::MethodDescriptor;
use serde_json::Value;
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

use super::call::call;
use super::message::{Bad, encode, leaf, leaves, shown};
use super::streams::failed;
use super::world::World;
use crate::cluster::Cluster;

/// Bounds of a row.
mod limits {
    use std::time::Duration;

    /// A row is answered at once; this is for a loaded machine.
    pub(super) const CALL: Duration = Duration::from_secs(10);
    /// What waits for a revision that never comes is answered just before its deadline. This is the first one.
    pub(super) const BEHIND: Duration = Duration::from_millis(60);
}

/// The codes that the documents give to the reasons that rows expect, written down a second time.
const DOCUMENTED: [(&str, Code); 47] = [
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

/// Where a row is sent to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    /// A follower: it must judge as the leader does.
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

/// What must come of a row.
#[derive(Debug, Clone)]
pub(super) enum Expect {
    /// This reason, and these fields: all of them and no other.
    Refused(&'static str, BTreeSet<String>),
    /// A peer's refusal: a code, and words of its message.
    Barred(Code, &'static str),
    /// An answer that says this at this JSON pointer, and has no effect.
    Answer(String, Value),
}

/// Fields set in the good request, and what must come of it.
#[derive(Debug, Clone)]
pub(super) struct Row {
    pub(super) set: Vec<(String, Bad)>,
    pub(super) expect: Expect,
    pub(super) target: Target,
    /// Whether it may be joined with others into the row of everything wrong at once.
    pub(super) joins: bool,
}

/// A call with its good request and its rows.
#[derive(Debug, Clone)]
pub(super) struct Method {
    pub(super) name: String,
    pub(super) rows: Vec<Row>,
    pub(super) base: Value,
    target: Target,
    pub(super) any: BTreeMap<String, &'static str>,
}

/// A call `package.Service/Method` with a good request.
pub(super) fn method(name: &str, base: Value) -> Method {
    Method { name: name.to_owned(), base, target: Target::Follower, rows: Vec::new(), any: BTreeMap::new() }
}

fn fields(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

impl Method {
    /// Sends its rows, from here on, to another than a follower.
    pub(super) fn to(mut self, target: Target) -> Self {
        self.target = target;
        self
    }

    /// Each of these values of `path` is refused, and nothing but `path` is named.
    pub(super) fn bad(self, path: &str, values: impl IntoIterator<Item = Value>) -> Self {
        self.bad_as(path, &[path], values)
    }

    /// Each of these values of `path` is refused, and `named` is named.
    pub(super) fn bad_as(mut self, path: &str, named: &[&str], values: impl IntoIterator<Item = Value>) -> Self {
        for value in values {
            let set = vec![(path.to_owned(), Bad::Json(value))];
            self.rows.push(self.row(set, Expect::Refused("INVALID_FIELD", fields(named)), true));
        }
        self
    }

    /// As [`Self::bad_as`], but of no use beside other wrong fields.
    pub(super) fn bad_alone(mut self, path: &str, named: &[&str], values: impl IntoIterator<Item = Value>) -> Self {
        let before = self.rows.len();
        self = self.bad_as(path, named, values);
        self.rows[before..].iter_mut().for_each(|row| row.joins = false);
        self
    }

    /// Durations that are none at all: negative, with signs that differ, with too many nanoseconds, beyond all bounds.
    pub(super) fn bad_duration(mut self, path: &str) -> Self {
        for (seconds, nanos) in [(-1, 0), (1, -5), (0, 2_000_000_000), (i64::MAX, 0), (i64::MIN, i32::MIN)] {
            let set = vec![(path.to_owned(), Bad::Duration(seconds, nanos))];
            self.rows.push(self.row(set, Expect::Refused("INVALID_FIELD", fields(&[path])), true));
        }
        self
    }

    /// With these fields the request is refused for `reason`.
    pub(super) fn refused(self, reason: &'static str, set: &[(&str, Value)]) -> Self {
        self.refused_naming(reason, &[], set)
    }

    /// With these fields the request is refused for `reason`, naming these fields.
    pub(super) fn refused_naming(mut self, reason: &'static str, named: &[&str], set: &[(&str, Value)]) -> Self {
        let set = set.iter().map(|(path, value)| ((*path).to_owned(), Bad::Json(value.clone()))).collect();
        self.rows.push(self.row(set, Expect::Refused(reason, fields(named)), false));
        self
    }

    /// With these fields a peer is refused.
    pub(super) fn barred(mut self, code: Code, words: &'static str, set: &[(&str, Value)]) -> Self {
        let set = set.iter().map(|(path, value)| ((*path).to_owned(), Bad::Json(value.clone()))).collect();
        self.rows.push(self.row(set, Expect::Barred(code, words), false));
        self
    }

    /// With these fields the answer says `what` at `pointer`, and nothing happens.
    pub(super) fn answers(mut self, pointer: &'static str, what: Value, set: &[(&str, Value)]) -> Self {
        let set = set.iter().map(|(path, value)| ((*path).to_owned(), Bad::Json(value.clone()))).collect();
        self.rows.push(self.row(set, Expect::Answer(pointer.to_owned(), what), false));
        self
    }

    /// The last row goes to this one.
    pub(super) fn sent_to(mut self, target: Target) -> Self {
        self.rows.last_mut().expect("a row comes first").target = target;
        self
    }

    /// Every value of the field is good, and why.
    pub(super) fn any(mut self, path: &str, why: &'static str) -> Self {
        assert!(!why.is_empty(), "{path}: a reason is needed");
        self.any.insert(path.to_owned(), why);
        self
    }

    fn row(&self, set: Vec<(String, Bad)>, expect: Expect, joins: bool) -> Row {
        Row { set, expect, target: self.target, joins }
    }

    /// One row with every field wrong that has a row of its own.
    pub(super) fn all_at_once(&self) -> Option<Row> {
        let (mut set, mut named) = (Vec::new(), BTreeSet::new());
        let mut seen = BTreeSet::new();
        for row in self.rows.iter().filter(|row| row.joins) {
            let (Expect::Refused(_, fields), [(path, value)]) = (&row.expect, row.set.as_slice()) else { continue };
            if seen.insert(path.clone()) {
                set.push((path.clone(), value.clone()));
                named.extend(fields.iter().cloned());
            }
        }
        (set.len() > 1).then(|| self.row(set, Expect::Refused("INVALID_FIELD", named), false))
    }
}

/// Tries a call's rows; what is wrong.
pub(super) async fn judge(cluster: &Cluster, world: &mut World, method: &Method) -> Result<Vec<String>> {
    let described = world.describe(&method.name).with_context(|| method.name.clone())?;
    let mut faults: Vec<_> = uncovered(method, &described);
    let before = world.rows(cluster).await?;
    for row in method.rows.iter().chain(&method.all_at_once()) {
        let bytes = encode(&described.input(), &method.base, &row.set).with_context(|| method.name.clone())?;
        let answer = send(world, method, row, bytes).await;
        let shown = match &answer {
            Ok(bytes) => Ok(shown(&described.output(), bytes)?),
            Err(status) => Err(status),
        };
        let name = format!("{} {}", method.name, show(&row.set));
        if let Err(fault) = judge_row(row, shown) {
            faults.push(format!("{name}: {fault}"));
        }
    }
    if method.target != Target::Agent && method.target != Target::Peer {
        let garbled =
            Row { set: Vec::new(), expect: refused("MALFORMED_MESSAGE"), target: method.target, joins: false };
        let answer = send(world, method, &garbled, vec![0xff, 0xff, 0xff]).await;
        if let Err(fault) = judge_row(&garbled, answer.as_ref().map(|_| Value::Null)) {
            faults.push(format!("{} of no message at all: {fault}", method.name));
        }
    }
    // Once for all rows: a look at the events takes longer than a row.
    let events = world.news(cluster).await?;
    if !events.is_empty() {
        faults.push(format!("{}: a row had an effect: {events:?}", method.name));
    }
    let after = world.rows(cluster).await?;
    if after != before {
        faults.push(format!("{}: the rows were {before}\nand are {after}", method.name));
    }
    Ok(faults)
}

fn refused(reason: &'static str) -> Expect {
    Expect::Refused(reason, BTreeSet::new())
}

async fn send(world: &World, method: &Method, row: &Row, bytes: Vec<u8>) -> Result<Vec<u8>, Status> {
    let behind = matches!(&row.expect, Expect::Refused("LOG_BEHIND", _));
    let mut within: Duration = if behind { limits::BEHIND } else { limits::CALL };
    loop {
        match call(world.channel(row.target), &method.name, None, bytes.clone(), within).await {
            Ok(answer) => return failed(&method.name, &answer).map_or(Ok(answer), Err),
            // The caller's own clock was first, and has no details: on a busy machine an answer may need longer.
            Err(status) if status.details().is_empty() && within < limits::CALL => within *= 2,
            Err(status) => return Err(status),
        }
    }
}

/// Fields of the request without a row, and reasons for fields that are not there.
fn uncovered(method: &Method, described: &MethodDescriptor) -> Vec<String> {
    let all = leaves(&described.input());
    let tried: BTreeSet<_> = method.rows.iter().flat_map(|row| &row.set).map(|(path, _)| leaf(path)).collect();
    let missing = all.iter().filter(|path| !tried.contains(*path) && !method.any.contains_key(*path));
    let missing =
        missing.map(|path| format!("{}: {path} has no row, and no reason why any value is good", method.name));
    let idle = method.any.keys().filter(|path| !(all.contains(*path) || path.is_empty() && all.is_empty()));
    let idle = idle.map(|path| format!("{}: there is no field {path}", method.name));
    let empty = method.rows.is_empty() && method.any.is_empty();
    let empty = empty.then(|| format!("{} has no rows", method.name));
    missing.chain(idle).chain(empty).collect()
}

/// A row's fields, short enough to read.
fn show(set: &[(String, Bad)]) -> String {
    let one = |(path, value): &(String, Bad)| {
        let text = match value {
            Bad::Json(value) => value.to_string(),
            Bad::Duration(seconds, nanos) => format!("{seconds} s {nanos} ns"),
        };
        let cut = text.floor_char_boundary(60);
        format!("{path}={}{}", &text[..cut], if cut < text.len() { ".." } else { "" })
    };
    set.iter().map(one).collect::<Vec<_>>().join(" ")
}

fn judge_row(row: &Row, answer: Result<Value, &Status>) -> Result<(), String> {
    match (&row.expect, answer) {
        (Expect::Answer(pointer, what), Ok(answer)) => match answer.pointer(pointer) {
            Some(found) if found == what => Ok(()),
            None if what.is_null() => Ok(()),
            found => Err(format!("{pointer} is {found:?}, not {what}")),
        },
        (Expect::Answer(..), Err(status)) => Err(format!("refused: {status:?}")),
        (Expect::Refused(..) | Expect::Barred(..), Ok(answer)) => Err(format!("answered: {answer}")),
        (Expect::Barred(code, words), Err(status)) => {
            let right = status.code() == *code && status.message().contains(words);
            if right { Ok(()) } else { Err(format!("{code:?} \"{words}\" was expected: {status:?}")) }
        }
        (Expect::Refused(reason, fields), Err(status)) => judge_refusal(row.target, reason, fields, status),
    }
}

fn judge_refusal(target: Target, reason: &str, fields: &BTreeSet<String>, status: &Status) -> Result<(), String> {
    let details = status.get_error_details();
    let Some(info) = details.error_info() else { return Err(format!("an error without a reason: {status:?}")) };
    if info.reason != reason || info.domain != "remuda" {
        return Err(format!("{reason} was expected: {} {:?} {}", info.reason, status.code(), status.message()));
    }
    let (_, code) = DOCUMENTED.iter().find(|(name, _)| *name == reason).ok_or("its code is not in the list")?;
    if status.code() != *code {
        return Err(format!("{reason} has the code {:?}, not {code:?}", status.code()));
    }
    if info.metadata.get("outcome").map(String::as_str) != Some("absent") {
        return Err(format!("{reason} does not say that the effect is absent: {:?}", info.metadata));
    }
    let violations = details.bad_request().map(|bad| bad.field_violations.clone()).unwrap_or_default();
    let named: BTreeSet<_> = violations.iter().map(|violation| violation.field.clone()).collect();
    // An error has room for some fields; it says how many it leaves out.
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
    fn a_field_without_a_row_is_a_fault() {
        let service = descriptors().get_service_by_name("remuda.v1.PoolService").expect("a service");
        let described = service.methods().find(|method| method.name() == "GetPool").expect("a call");
        let bare = method("remuda.v1.PoolService/GetPool", json!({}));
        assert_eq!(uncovered(&bare, &described).len(), 4, "three fields, and no rows at all");
        let named = bare.bad("name", ["".into()]).any("read.consistency", "for the test");
        let faults = uncovered(&named, &described);
        assert!(faults.len() == 1 && faults[0].contains("read.min_revision"), "{faults:?}");
        let idle = named.read().any("no.such", "for the test");
        assert!(uncovered(&idle, &described)[0].contains("no.such"));
    }

    #[test]
    fn another_reason_code_outcome_or_field_is_a_fault() {
        let status = |code, reason: &str, outcome: &str, field: &str| {
            let mut details = ErrorDetails::new();
            details.set_error_info(reason, "remuda", HashMap::from([("outcome".to_owned(), outcome.to_owned())]));
            details.add_bad_request_violation(field, "is wrong");
            Status::with_error_details(code, "no", details)
        };
        let judged = |status: &Status| judge_refusal(Target::Agent, "INVALID_FIELD", &fields(&["a"]), status);
        let code = Code::InvalidArgument;
        assert_eq!(judged(&status(code, "INVALID_FIELD", "absent", "a")), Ok(()));
        assert!(judged(&status(code, "INVALID_FIELD", "absent", "b")).is_err());
        assert!(judged(&status(code, "INVALID_FIELD", "unknown", "a")).is_err());
        assert!(judged(&status(code, "WRONG_STATE", "absent", "a")).is_err());
        assert!(judged(&status(Code::Internal, "INVALID_FIELD", "absent", "a")).is_err());
        assert!(judged(&Status::invalid_argument("no")).is_err());
        let absent = judge_refusal(
            Target::Leader,
            "INVALID_FIELD",
            &fields(&["a"]),
            &status(code, "INVALID_FIELD", "absent", "a"),
        );
        assert!(absent.is_err_and(|fault| fault.contains("does not say")), "a replica says where it was asked");
    }
}
