//! Tests the retry rules that the clients of all languages share: which errors are retried, and which error is finally
//! reported.

use std::time::Duration;

use remuda_client::wire::v1;
use remuda_client::{CallOptions, Client};
use serde_json::Value;
use tonic::{Code, Status};

use crate::fake::{Replica, error, header};
use crate::return_request;

/// The retry test cases, which the clients in other languages are also tested against.
const RULES: &str = include_str!("../../../clients/retries.json");

fn answer(given: &Value) -> Result<v1::ReturnWorkerResponse, Status> {
    let code = match given["code"].as_str().unwrap() {
        "OK" => return Ok(v1::ReturnWorkerResponse { header: header(2), return_name: "r".into() }),
        "CANCELLED" => Code::Cancelled,
        "FAILED_PRECONDITION" => Code::FailedPrecondition,
        "INTERNAL" => Code::Internal,
        "INVALID_ARGUMENT" => Code::InvalidArgument,
        "PERMISSION_DENIED" => Code::PermissionDenied,
        "RESOURCE_EXHAUSTED" => Code::ResourceExhausted,
        "UNAUTHENTICATED" => Code::Unauthenticated,
        "UNAVAILABLE" => Code::Unavailable,
        "UNIMPLEMENTED" => Code::Unimplemented,
        other => panic!("{other} is not used by the rules yet"),
    };
    Err(match (given["reason"].as_str(), given["outcome"].as_str()) {
        (Some(reason), Some(outcome)) => error(code, reason, outcome),
        _ => Status::new(code, "not of a replica"),
    })
}

#[tokio::test]
async fn client_follows_the_shared_retry_rules() {
    let rules: Vec<Value> = serde_json::from_str(RULES).unwrap();
    for rule in &rules {
        let replica = Replica::start().await;
        let answers = rule["answers"].as_array().unwrap().clone();
        replica.scripts.return_worker.set(move |_, before| answer(&answers[before.min(answers.len() - 1)]));
        let client = Client::new([replica.url()]).unwrap();
        let name = &rule["rule"];
        let ends = &rule["ends"];
        // A call without a final response would run until its deadline, which could interrupt the last attempt. Limit
        // the attempts instead.
        let attempts = if ends["attempts"].is_null() { 4 } else { u32::MAX };
        let call_options = CallOptions { attempts, ..CallOptions::within(Duration::from_secs(20)) };
        let request = v1::ReturnWorkerRequest { epoch: rule["epoch"].as_u64().unwrap_or(0), ..return_request() };
        let ended = client.write_with(call_options, request).await;
        let actual = ended.err().map(|error| (error.reason().to_owned(), error.outcome().to_string()));
        let expected = ends["reason"].as_str().zip(ends["outcome"].as_str());
        assert_eq!(actual.as_ref().map(|(reason, outcome)| (reason.as_str(), outcome.as_str())), expected, "{name}");
        if let Some(attempts) = ends["attempts"].as_u64() {
            assert_eq!(replica.scripts.return_worker.seen().len() as u64, attempts, "{name}");
        }
    }
}
