//! Invalid-input cases for the agent's `ExecutionService`.

use serde_json::{Value, json};

use super::shared::{invalid_worker_names, long_string};
use super::table::{Method, Target, method};
use super::world::{Fixture, bytes};

/// Returns the test cases for each `ExecutionService` method.
pub(super) fn methods(world: &Fixture) -> Vec<Method> {
    let held = &world.held;
    let proof = json!({
        "worker": held.worker.as_str(),
        "epoch": held.epoch,
        "secret": bytes(held.secret.bytes()),
        "granted_revision": held.granted_revision,
    });
    let call = |name: &str, fields: Value| {
        let mut base = fields;
        base["lease"] = proof.clone();
        let call = method(&format!("remuda.agent.v1.ExecutionService/{name}"), base).to(Target::Agent);
        call.proof("lease", world).lease_or_execution_cases(&proof)
    };
    // Builds the cases for methods that only accept an execution with an ID.
    let named = |name: &str, fields: Value| {
        let mut base = fields;
        base["execution"] = json!({"lease": proof, "id": "one"});
        let call = method(&format!("remuda.agent.v1.ExecutionService/{name}"), base).to(Target::Agent);
        call.proof("execution.lease", world)
            .invalid_alone("execution", &["execution"], [Value::Null])
            .bad("execution.id", ["".into(), "..".into(), "a/b".into(), "é".into(), long_string(65)])
            .refused("EXECUTION_NOT_FOUND", &[("execution.id", "nothing".into())])
    };
    let idle = &world.idle;
    let without: Vec<(&str, Value)> = vec![
        ("lease.worker", idle.worker.as_str().into()),
        ("lease.epoch", idle.epoch.into()),
        ("lease.secret", bytes(idle.secret.bytes())),
    ];
    let big = "a".repeat(64 << 10);
    let words = Value::Array((0..17).map(|_| big.clone().into()).collect());
    vec![
        call("Execute", json!({"command": ["cat"], "input": true}))
            .bad("command", [json!([]), json!([""]), json!(["a\u{0}b"]), words])
            .refused("EXECUTION_EXISTS", &[("command", json!(["dog"]))])
            .refused("EXECUTION_EXISTS", &[("input", false.into())])
            .refused("EXECUTION_EXISTS", &[("merge_output", true.into())])
            .bad("env", [json!({"": "v"}), json!({"a=b": "v"}), json!({"a": "v\u{0}"})])
            .refused_naming(
                "INVALID_FIELD",
                &["terminal"],
                &[("terminal.rows", 24.into()), ("terminal.columns", 80.into())],
            )
            .bad("folder", ["..".into(), "/etc".into(), "a/../..".into(), "a\u{0}".into(), long_string(4097)])
            .invalid_alone("detach.results", &["detach", "detach.results"], [json!([bytes(b"../x")])])
            .bad("results", [json!([bytes(b"../x")]), json!([bytes(b"/etc")])])
            .any("piped_input", "it is ignored unless the command has a terminal and input")
            .bad("timeout", ["0s".into(), "-1s".into(), "31536001s".into()])
            .any("command_bytes_count", "it only affects the names in Java")
            .any("no_cache", "any job may do without its caches")
            .copy_cases(),
        call("AttachExecution", json!({}))
            .refused("EXECUTION_NOT_FOUND", &without)
            .any("stdout_offset", "beyond the end it waits for what comes")
            .any("stderr_offset", "beyond the end it waits for what comes"),
        call("WriteInput", json!({}))
            .refused("EXECUTION_NOT_FOUND", &without)
            .bad("data", [bytes(&vec![1; (1 << 20) + 1])])
            .answers("/accepted", Value::Null, &[("offset", 5.into()), ("data", bytes(b"x")), ("end", true.into())])
            .answers("/accepted", Value::Null, &[("offset", u64::MAX.into()), ("data", bytes(b"x"))]),
        call("SignalExecution", json!({"signal": 10}))
            .refused("EXECUTION_NOT_FOUND", &without)
            .bad("signal", [0.into(), (-9).into(), 65.into(), i32::MAX.into()])
            .any("close_stdout", "the holder decides when the output has no reader any more")
            .any("process_only", "the holder decides which of its processes get a signal")
            .any("close_stderr", "the holder decides when the output has no reader any more"),
        call("GetExecution", json!({})).refused("EXECUTION_NOT_FOUND", &without),
        named("ResizeTerminal", json!({"size": {"rows": 24, "columns": 80}}))
            .invalid_alone("size", &["size"], [Value::Null])
            .bad("size.rows", [0.into(), 65_536.into()])
            .bad("size.columns", [0.into(), u32::MAX.into()]),
        named("RemoveOutput", json!({})),
        method("remuda.agent.v1.ExecutionService/PrepareRoot", json!({"lease": proof, "no_network": true}))
            .to(Target::Agent)
            .proof("lease", world)
            .bad("image", ["Python".into(), "a/../b".into(), "a\u{0}".into(), long_string(300)])
            .invalid_alone("login.username", &["login"], [long_string(17_000)])
            .invalid_alone("login.password", &["login"], [long_string(17_000)])
            .any("no_network", "any job may do without a network"),
    ]
}

impl Method {
    /// Adds the cases for the file copy modes of `Execute`. The base request lacks the execution ID that a copy
    /// requires.
    fn copy_cases(self) -> Self {
        let none = bytes(b"");
        let zero = bytes(b"a\0");
        let above = bytes(b"a/../..");
        self.bad("command_bytes", [json!([none]), json!([zero])])
            .invalid_alone("copy.send.paths", &["copy.send.paths", "copy"], [json!([zero])])
            .invalid_alone("copy.receive.path", &["copy.receive.path", "copy"], [zero.clone()])
            .invalid_alone("copy.receive.into_folder", &["copy.receive.path", "copy"], [true.into()])
            .invalid_alone("copy.project", &["copy"], [json!({})])
            .any("copy.project.checkout", "any number identifies a checkout")
            .any("copy.project.discard_cached", "a flag")
            .invalid_alone("copy.results.paths", &["copy.results.paths", "copy"], [json!([zero]), json!([above])])
    }

    /// Adds the cases for the `LeaseProof` in `field`.
    fn proof(self, field: &str, world: &Fixture) -> Self {
        let held = &world.held;
        let ended = &world.ended;
        let [worker, secret, epoch, revision] =
            ["worker", "secret", "epoch", "granted_revision"].map(|name| format!("{field}.{name}"));
        self.invalid_alone(field, &[field], [Value::Null])
            .bad(&worker, invalid_worker_names())
            .refused("WORKER_NOT_FOUND", &[(&worker, "pools/default/workers/nobody".into())])
            .refused("WRONG_SECRET", &[(&secret, bytes(b"guessed"))])
            .bad(&secret, [Value::Null, bytes(&[1; 257])])
            .bad(&epoch, [0.into()])
            .refused("STALE_LEASE", &[(&epoch, (held.epoch + 1).into())])
            .refused("STALE_LEASE", &[(&epoch, ended.epoch.into())])
            .any(&revision, "tells only how long an unseen grant is waited for")
            .bad(&worker, [long_string(1_000)])
    }

    /// Adds the cases that set a `NamedExecution` in addition to `lease`, or instead of it.
    fn lease_or_execution_cases(self, proof: &Value) -> Self {
        let both = |call: Self, (path, value): (&str, Value)| {
            call.refused_naming("INVALID_FIELD", &["execution"], &[(path, value)])
        };
        let fields: [(&str, Value); 5] = [
            ("execution.id", "one".into()),
            ("execution.lease.worker", proof["worker"].clone()),
            ("execution.lease.epoch", proof["epoch"].clone()),
            ("execution.lease.secret", proof["secret"].clone()),
            ("execution.lease.granted_revision", 1.into()),
        ];
        let alone = |id: &str| vec![("lease", Value::Null), ("execution", json!({"lease": proof, "id": id}))];
        fields.into_iter().fold(self, both).refused_naming("INVALID_FIELD", &["execution.id"], &alone("../x"))
    }
}
