//! Invalid-input cases for the streaming methods.
//!
//! A request that is invalid as a unary call must be rejected with the same error when it is sent over a stream. Each
//! unary case is therefore repeated as the only request in a stream message.

use prost::Message as _;
use remuda_wire::v1;
use serde_json::{Value, json};
use tonic::{Code, Status};

use super::message::FieldValue;
use super::table::{Case, Expect, Method, method};
use super::world::Fixture;
use super::{agents, leases};

/// Returns the test cases for `StreamCalls` and `StreamReports`.
pub(super) fn methods(world: &Fixture) -> Vec<Method> {
    let many = Value::Array((0..1_025).map(|tag| json!({"tag": tag})).collect());
    let stream = |name: &str, list: &str, call: &str| {
        method(name, json!({list: [{"tag": 7}]}))
            .invalid_alone(list, &[list], [Value::Null, many.clone()])
            .refused_naming("INVALID_FIELD", &[call], &[(&format!("{list}[0].tag"), 8.into())])
    };
    vec![
        stream("remuda.v1.LeaseService/StreamCalls", "calls", "call")
            .with_unary_cases("calls", "acquire_worker", leases::acquire(world))
            .with_unary_cases("calls", "renew_leases", leases::renew(world))
            .with_unary_cases("calls", "return_worker", leases::return_worker(world))
            .with_unary_cases("calls", "cancel_acquire", leases::cancel(world)),
        stream("remuda.v1.AgentService/StreamReports", "reports", "report").with_unary_cases(
            "reports",
            "report",
            agents::report(world),
        ),
    ]
}

impl Method {
    /// Adds the cases of the unary method `call`, each wrapped in `field` of the only entry of `list`.
    fn with_unary_cases(mut self, list: &str, field: &str, call: Method) -> Self {
        let here = format!("{list}[0].{field}");
        let answered = format!("/answers/0/{}", to_camel_case(field));
        let all = call.all_at_once();
        for row in call.rows.into_iter().chain(all) {
            let inner = row.set.into_iter().map(|(path, value)| (format!("{here}.{path}"), value));
            let set = std::iter::once((here.clone(), FieldValue::Json(call.base.clone()))).chain(inner).collect();
            let expect = match row.expect {
                Expect::Answer(pointer, what) => Expect::Answer(format!("{answered}{pointer}"), what),
                refused => refused,
            };
            self.rows.push(Case { set, expect, target: row.target, combinable: false });
        }
        self.any.extend(call.any.into_iter().map(|(path, why)| (format!("{list}[].{field}.{path}"), why)));
        self
    }
}

/// Converts a field name to camel case: `renew_leases` becomes `renewLeases`.
fn to_camel_case(field: &str) -> String {
    let mut parts = field.split('_');
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |made, part| made + &part[..1].to_uppercase() + &part[1..])
}

/// Returns the error embedded in a stream response, or `None` if the request succeeded or `method` is not one of the
/// batching streams.
pub(crate) fn embedded_error(method: &str, answer: &[u8]) -> Option<Status> {
    use v1::{lease_answer, report_answer};
    let broken = |error: prost::DecodeError| Status::data_loss(error.to_string());
    let failure = match method {
        "remuda.v1.LeaseService/StreamCalls" => match v1::StreamCallsResponse::decode(answer) {
            Ok(mut message) => match message.answers.pop()?.answer? {
                lease_answer::Answer::Failure(failure) => failure,
                _ => return None,
            },
            Err(error) => return Some(broken(error)),
        },
        "remuda.v1.AgentService/StreamReports" => match v1::StreamReportsResponse::decode(answer) {
            Ok(mut message) => match message.answers.pop()?.answer? {
                report_answer::Answer::Failure(failure) => failure,
                report_answer::Answer::ReportCleaning(_) => return None,
            },
            Err(error) => return Some(broken(error)),
        },
        _ => return None,
    };
    Some(Status::with_details(Code::from_i32(failure.code), failure.message, failure.details.into()))
}
