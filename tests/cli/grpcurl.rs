//! Tests that errors are readable in the real grpcurl, both through reflection and with the `.proto` files.

use anyhow::{Result, ensure};
use remuda_tests::support::tools;

use remuda_tests::support::machine::Machine;

#[test]
fn errors_are_readable_in_grpcurl() -> Result<()> {
    let Some(grpcurl) = tools::installed("grpcurl/bin/grpcurl") else { return Ok(()) };
    let machine = Machine::with_dev(&["--workers", "1"])?;
    let call = |options: &str, target: &str, request: &str, expected: &[&str]| {
        let output =
            machine.types(&format!("{} -plaintext -v {options} -d '{request}' {target}", grpcurl.display()))?;
        let text = output.out + &output.err;
        ensure!(expected.iter().all(|part| text.contains(part)) && !text.contains("not recognized"), "{text}");
        Ok(())
    };
    let proto = format!("{}/../proto", std::env::var("CARGO_MANIFEST_DIR")?);
    let files = format!("-import-path {proto} -proto remuda/v1/lease.proto -proto google/rpc/error_details.proto");
    for options in ["", &files] {
        let expected = [
            r#"Message: invalid fields: pool: "ci" is not "#,
            "; secret_sha256: must ",
            r#""reason": "INVALID_FIELD""#,
            r#""fieldViolations""#,
            "remuda-reason: INVALID_FIELD",
            "remuda-outcome: absent",
        ];
        call(
            options,
            "$REMUDA_ENDPOINTS remuda.v1.LeaseService/AcquireWorker",
            r#"{"pool":"ci","jobId":"g"}"#,
            &expected,
        )?;
    }
    let missing = r#"{"name":"pools/default/workers/nobody"}"#;
    let expected = [r#""resourceName": "pools/default/workers/nobody""#, "remuda-reason: WORKER_NOT_FOUND"];
    call("", "$REMUDA_ENDPOINTS remuda.v1.WorkerService/GetWorker", missing, &expected)?;

    let agent = machine.ok("remuda worker list -o jsonl | jq -j '.executionEndpoint | ltrimstr(\"http://\")'")?;
    let expected = [r#""reason": "INVALID_FIELD""#, "remuda-reason: INVALID_FIELD"];
    call("", &format!("{agent} remuda.agent.v1.ExecutionService/Execute"), "{}", &expected)
}
