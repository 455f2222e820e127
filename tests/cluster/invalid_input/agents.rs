//! Invalid-input cases for `AgentService`.

use serde_json::{Value, json};

use super::shared::{invalid_labels, invalid_worker_names, long_string};
use super::table::{Method, method};
use super::world::{AGENT, CLEANING, Fixture, POOL, RETIRED, bytes};

const ONLY_AFTER_RESTORE: &str = "only a cluster that has just been restored reads it";

/// Returns values that are not valid agent IDs.
fn invalid_agent_ids() -> Vec<Value> {
    vec![
        "".into(),
        "short".into(),
        "UPPERCASE-AGENT".into(),
        "with a blank".into(),
        "agent_under_score".into(),
        long_string(65),
    ]
}

/// Returns the test cases for each `AgentService` method.
pub(super) fn methods(world: &Fixture) -> Vec<Method> {
    let (session, before) = world.sessions;
    let stale = [("session", Value::from(before))];
    let other = [("agent_id", Value::from("another-agent-1"))];
    let watch = json!({"agent_id": AGENT, "session": session});
    vec![
        open(world),
        method("remuda.v1.AgentService/WatchAssignments", watch.clone())
            .bad("agent_id", invalid_agent_ids())
            .refused("SESSION_ENDED", &other)
            .bad("session", [0.into()])
            .refused("SESSION_ENDED", &stale)
            .refused("SESSION_ENDED", &[("session", u64::MAX.into())])
            .refused("LOG_BEHIND", &[("min_revision", u64::MAX.into())])
            .any("adaptive_progress", "both values are valid"),
        method(
            "remuda.v1.CallbackService/AnswerCallback",
            json!({"agent_id": AGENT, "ticket": bytes(&[1; 32]), "replica_id": 1}),
        )
        .bad("agent_id", invalid_agent_ids())
        .bad("ticket", [bytes(b""), bytes(&[1; 33])])
        .bad("replica_id", [0.into()])
        .bad("data", [bytes(b"early")])
        .bad("consumed", [1.into()])
        .refused("TICKET_UNKNOWN", &other)
        .refused("TICKET_UNKNOWN", &[("replica_id", 9.into())]),
        method("remuda.v1.CallbackService/CheckAgentRoute", json!({"agent_id": "another-agent-1"}))
            .bad("agent_id", invalid_agent_ids())
            .refused("HOST_UNREACHABLE", &other),
        heartbeat(world, watch),
        report(world),
    ]
}

fn open(world: &Fixture) -> Method {
    let many =
        |count: usize| Value::Array((0..count).map(|at| json!({"name": format!("{POOL}/workers/w{at}")})).collect());
    let last = world.puppet.session_request();
    let base = json!({
        "agent_id": AGENT,
        "agent_key": bytes(&last.agent_key),
        "incarnation": last.incarnation + 1,
        "machine_id": last.machine_id,
        "boot_id": last.boot_id,
        "execution_endpoint": last.execution_endpoint,
        "workers": [{"name": CLEANING}, {"name": RETIRED}],
    });
    let key = |length: usize| bytes(&vec![1; length]);
    let annotations = [json!({"a b": "v"}), json!({"a": "v".repeat(1_025)})];
    let endpoints = [
        "",
        "127.0.0.1:9",
        "https://h:9",
        "https://h:9#sha256:00",
        "http://h",
        "http://h:0",
        "http://h:99999",
        "http://:9",
        "http://a b:9",
        "http://h:9/x",
    ];
    let names = || {
        [json!([long_string(257)]), Value::Array((0..65).map(|at| format!("c{at}").into()).collect()), json!(["a\n"])]
    };
    let first = "workers[0]";
    let field = |field: &str| format!("{first}.{field}");
    method("remuda.v1.AgentService/OpenSession", base)
        .bad("agent_id", invalid_agent_ids())
        .bad("agent_key", [Value::Null, key(31), key(33)])
        .refused("AGENT_KEY_MISMATCH", &[("agent_key", key(32))])
        .bad("incarnation", [0.into()])
        .refused("STALE_INCARNATION", &[("incarnation", 1.into())])
        .refused("STALE_INCARNATION", &[("incarnation", last.incarnation.into()), ("version", "another".into())])
        .bad("machine_id", ["".into(), long_string(257), "a\nb".into()])
        .refused("AGENT_DUPLICATED", &[("machine_id", "another".into())])
        .bad("boot_id", ["".into(), long_string(257), "a\nb".into()])
        .bad("execution_endpoint", endpoints.map(Value::from))
        .any("serves_results", "only permits an empty list of workers")
        .invalid_alone("lease_only", &["execution_endpoint"], [true.into()])
        .bad("version", [long_string(257), "a\nb".into()])
        .bad("capabilities", names())
        .bad("missing_capabilities", names())
        .invalid_alone(
            "workers",
            &["workers"],
            [Value::Null, many(1_001), json!([{"name": CLEANING}, {"name": CLEANING}])],
        )
        .bad(&field("name"), invalid_worker_names())
        .bad(&field("labels"), invalid_labels())
        .bad(&field("annotations"), annotations)
        .bad(&field("job"), [99.into(), (-1).into()])
        .bad(&field("resource"), [json!(long_string(257)), json!("a\n")])
        .bad(&field("configured_pool"), [json!("pools/"), json!("pools/Not Valid")])
        .any("workers[].epoch", "one that is not the worker's is ignored")
        .any("workers[].leaving", "it only keeps the worker's labels")
        .any("workers[].obligations_session", "one from after the last restore is ignored")
        .any("workers[].obligations[].actor", ONLY_AFTER_RESTORE)
        .any("workers[].obligations[].deadline_ms", ONLY_AFTER_RESTORE)
        .any("workers[].obligations[].ends_with_uncordon", ONLY_AFTER_RESTORE)
        .any("workers[].obligations[].kind", ONLY_AFTER_RESTORE)
        .any("workers[].obligations[].reason", ONLY_AFTER_RESTORE)
        .any("workers[].obligations[].remaining", ONLY_AFTER_RESTORE)
        .any("workers[].obligations[].source.kind", ONLY_AFTER_RESTORE)
        .any("workers[].obligations[].source.pool", ONLY_AFTER_RESTORE)
        .any("workers[].obligations[].source.selection", ONLY_AFTER_RESTORE)
}

fn heartbeat(world: &Fixture, base: Value) -> Method {
    let (run, stale_run) = world.runs;
    let many = Value::Array((0..1_001).map(|_| json!({"worker": CLEANING, "run": 1, "phase": 1})).collect());
    let names = Value::Array((0..1_001).map(|_| RETIRED.into()).collect());
    let many_unhealthy = (0..1_001).map(|at| (format!("pools/table/workers/w{at}"), 1)).collect();
    let started = |worker: &str, run: u64| json!([{"worker": worker, "run": run, "phase": "PHASE_STARTED"}]);
    let quiet = "/nothing";
    let whole = json!([{"worker": CLEANING, "run": run, "phase": "PHASE_STARTED"}]);
    let mut base = base;
    base["progress"] = json!([]);
    let with = |field: &str, value: Value| {
        let mut progress = whole.clone();
        progress[0][field] = value;
        progress
    };
    let mut cases = method("remuda.v1.AgentService/Heartbeat", base)
        .bad("agent_id", invalid_agent_ids())
        .refused("SESSION_ENDED", &[("agent_id", "another-agent-1".into())])
        .bad("session", [0.into()])
        .refused("SESSION_ENDED", &[("session", world.sessions.1.into())])
        .invalid_alone("progress", &["progress"], [many])
        .invalid_alone("progress", &["progress[0].run"], [with("run", 0.into())])
        .invalid_alone("progress", &["progress[0].phase"], [0, 99, -1].map(|phase| with("phase", phase.into())))
        .invalid_alone("recheck", &["recheck"], [names.clone()])
        .invalid_alone("recheck", &["recheck[0]"], [json!(["w-1"]), json!([""])])
        .invalid_alone("unhealthy", &["unhealthy"], [json!({"w-1": 1}), json!({"": 1}), many_unhealthy])
        .answers(quiet, Value::Null, &[("unhealthy", json!({CLEANING: 1, "pools/table/workers/nobody": 1}))])
        .invalid_alone("unread_results", &["unread_results"], [json!(vec![1; 33])])
        .invalid_alone("retired", &["retired"], [names])
        .invalid_alone("retired", &["retired[0]"], ["", "w-1"].map(|name| json!([name])))
        .answers(quiet, Value::Null, &[("progress", started(CLEANING, stale_run))])
        .answers(quiet, Value::Null, &[("progress", started(CLEANING, u64::MAX))])
        .answers(quiet, Value::Null, &[("progress", started("pools/table/workers/nobody", run))])
        .answers(quiet, Value::Null, &[("retired", json!([CLEANING, "pools/table/workers/nobody"]))])
        .any("watch_revision", "says how far the agent's own watch is; only the agent acts on it")
        .any("watch_term", "as watch_revision");
    for name in invalid_worker_names() {
        cases = cases.invalid_alone("progress", &["progress[0].worker"], [with("worker", name)]);
    }
    for field in ["worker", "run", "phase"] {
        cases = cases.any(&format!("progress[].{field}"), "tried with the whole list");
    }
    cases
}

pub(super) fn report(world: &Fixture) -> Method {
    let (run, stale_run) = world.runs;
    let base = json!({
        "agent_id": AGENT,
        "session": world.sessions.0,
        "worker": CLEANING,
        "run": run,
        "receipt": {"version": 1, "generation": 1, "steps": [{"name": "stop"}], "probes": [{"name": "p"}]},
    });
    let held = Value::from(world.held.worker.as_str());
    let of =
        |name: &str, count: usize| Value::Array((0..count).map(|at| json!({"name": format!("{name}{at}")})).collect());
    let step = |field: &str| format!("receipt.steps[0].{field}");
    let names = || ["".into(), "Stop".into(), long_string(32)];
    let lists = [json!([long_string(257)]), Value::Array((0..65).map(|at| format!("c{at}").into()).collect())];
    let mut cases = method("remuda.v1.AgentService/ReportCleaning", base)
        .bad("agent_id", invalid_agent_ids())
        .refused("SESSION_ENDED", &[("agent_id", "another-agent-1".into())])
        .bad("session", [0.into()])
        .refused("SESSION_ENDED", &[("session", world.sessions.1.into())])
        .bad("worker", invalid_worker_names())
        .refused("WORKER_NOT_FOUND", &[("worker", "pools/table/workers/nobody".into())])
        .refused("SESSION_ENDED", &[("worker", held)])
        .bad("run", [0.into()])
        .refused("STALE_RUN", &[("run", stale_run.into())])
        .refused("STALE_RUN", &[("run", u64::MAX.into())])
        .invalid_alone("receipt", &["receipt", "receipt.version"], [Value::Null])
        .bad("receipt.version", [0.into(), 2.into()])
        .invalid_duration("receipt.took")
        .invalid_alone("receipt.steps", &["receipt.steps"], [of("s", 65)])
        .invalid_alone("receipt.probes", &["receipt.probes"], [of("p", 65)])
        .bad(&step("name"), names())
        .invalid_duration(&step("took"))
        .bad("receipt.probes[0].name", names())
        .invalid_duration("receipt.probes[0].took")
        .bad("receipt.missing_capabilities", lists)
        .bad("receipt.declared", [99.into(), (-1).into()])
        .any("receipt.shared_residue", "a flag")
        .any("receipt.generation", "another plan's generation is a receipt that is judged unclean")
        .any("receipt.steps[].outcome", "an unknown one counts as failed")
        .any("receipt.steps[].observed", "a flag")
        .any("receipt.steps[].tries", "is shown, not judged")
        .any("receipt.steps[].evidence", "is cut to its bound")
        .any("receipt.steps[].root.state", "an unknown one is dropped")
        .any("receipt.steps[].root.problem", "is cut to its bound")
        .any("receipt.steps[].removed", "is shown, not judged")
        .any("receipt.steps[].left", "is judged: anything left is unclean")
        .any("receipt.probes[].passed", "a flag")
        .any("receipt.probes[].outcome", "an unknown one counts as failed")
        .any("receipt.probes[].detail", "is cut to its bound");
    for measure in [
        "disk_free_bytes",
        "disk_free_permille",
        "inodes_free_permille",
        "memory_available_bytes",
        "runnable_per_cpu_permille",
        "cpu_pressure_centipercent",
        "memory_pressure_centipercent",
        "io_pressure_centipercent",
        "load1_permille",
        "swap_used_permille",
        "read_only",
        "oom_kills_host",
        "oom_kills_worker",
        "clock_skew_ms",
        "clock_skew_uncertainty_ms",
        "round_trip_ms",
    ] {
        cases = cases.any(&format!("receipt.measures.{measure}"), "is compared with the frozen threshold");
    }
    cases
}
