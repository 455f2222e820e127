//! Invalid-input cases for `PoolService`.

use anyhow::Result;
use remuda_wire::v1;
use serde_json::{Value, json};

use super::shared::{invalid_pool_names, long_string};
use super::table::{Method, Target, method};
use super::world::Fixture;

/// Returns the test cases for each `PoolService` method.
pub(super) async fn methods(world: &Fixture) -> Result<Vec<Method>> {
    let here = world.channel(Target::Follower).clone();
    let mut pools = v1::pool_service_client::PoolServiceClient::new(here.clone());
    let page = pools.list_pools(v1::ListPoolsRequest { page_size: 1, ..Default::default() }).await?.into_inner();
    let mut workers = v1::worker_service_client::WorkerServiceClient::new(here);
    let other = workers.list_workers(v1::ListWorkersRequest { page_size: 1, ..Default::default() }).await?.into_inner();
    Ok(vec![
        create(world),
        update(world),
        delete(world),
        pool_getter_cases("remuda.v1.PoolService/GetPool"),
        pool_getter_cases("remuda.v1.PoolService/GetPoolStats").any("capacity", "a flag"),
        pool_getter_cases("remuda.v1.PoolService/ListPoolMinutes"),
        method("remuda.v1.PoolService/ListWaiters", json!({}))
            .bad("pool", ["default", "pools/", "pools/A", "pools/default/workers/w-1", "*"].map(Value::from))
            .refused("POOL_NOT_FOUND", &[("pool", "pools/nowhere".into())])
            .any("job_id", "what is no id is that of no job")
            .bad("page_size", [(-1).into(), i32::MIN.into()])
            .bad("page_token", ["*".into(), "AAAA".into(), "é".into(), long_string(2_000)])
            .invalid_alone("page_token", &["page_token"], [other.next_page_token.clone().into()])
            .read(),
        method("remuda.v1.PoolService/ListPools", json!({}))
            .pages(&page.next_page_token, &other.next_page_token)
            .read(),
        method("remuda.v1.PoolService/ListJobKeys", json!({"pool": "pools/default"}))
            .bad("pool", invalid_pool_names())
            .refused("POOL_NOT_FOUND", &[("pool", "pools/nowhere".into())])
            .any("fenced", "a flag")
            .bad("page_size", [(-1).into(), i32::MIN.into()])
            .bad("page_token", ["*".into(), "AAAA".into(), "é".into(), long_string(2_000)])
            .invalid_alone("page_token", &["page_token"], [other.next_page_token.clone().into()])
            .read(),
        method("remuda.v1.PoolService/UnfenceJobKey", json!({"pool": "pools/default", "key": "never"}))
            .bad("pool", invalid_pool_names())
            .refused("POOL_NOT_FOUND", &[("pool", "pools/nowhere".into())])
            .bad("key", ["".into(), long_string(64), "a\u{0}b".into()])
            .refused("JOB_KEY_NOT_FENCED", &[("key", "never".into())])
            .refused("JOB_KEY_NOT_FENCED", &[("key", format!("{0}/{0}", "a".repeat(63)).into())])
            .actor()
            .bad("reason", [long_string(257), "a\u{0}b".into()])
            .options(world),
        method("remuda.v1.PoolService/ResumeProbe", json!({"pool": "pools/default", "probe": "never"}))
            .bad("pool", invalid_pool_names())
            .refused("POOL_NOT_FOUND", &[("pool", "pools/nowhere".into())])
            .bad("probe", ["".into(), long_string(64), "a\u{0}b".into()])
            .refused("PROBE_NOT_SUSPENDED", &[("probe", "never".into())])
            .actor()
            .bad("reason", [long_string(257), "a\u{0}b".into()])
            .options(world),
    ])
}

fn create(world: &Fixture) -> Method {
    let again = [("pool_id", "default".into()), ("validate_only", true.into())];
    method("remuda.v1.PoolService/CreatePool", json!({"pool_id": "spare", "spec": {}}))
        .bad(
            "pool_id",
            ["".into(), "A".into(), "1a".into(), "a-".into(), "pools/a".into(), "a b".into(), long_string(64)],
        )
        .refused("POOL_EXISTS", &[("pool_id", "default".into())])
        .refused("POOL_EXISTS", &again)
        .actor()
        .spec("spec")
        .options(world)
}

fn update(world: &Fixture) -> Method {
    let mut cases = method("remuda.v1.PoolService/UpdatePool", json!({"pool": {"name": "pools/default", "spec": {}}}))
        .bad("pool.name", invalid_pool_names())
        .invalid_alone("pool", &["pool.name"], [Value::Null])
        .refused("POOL_NOT_FOUND", &[("pool.name", "pools/nowhere".into())])
        .bad("pool.etag", ["x".into(), "-1".into(), long_string(30)])
        .refused("ETAG_MISMATCH", &[("pool.etag", "999".into())])
        .refused("ETAG_MISMATCH", &[("pool.etag", "999".into()), ("update_mask", "description".into())])
        .refused("ETAG_MISMATCH", &[("pool.etag", "999".into()), ("validate_only", true.into())])
        .bad(
            "update_mask",
            ["noSuch", "lease.no", "lease.ttl.seconds", "cleaning.steps.name", "spec", "name"].map(Value::from),
        )
        .actor()
        .spec("pool.spec")
        .options(world)
        .any("pool.generation", "output only: what is sent is not read")
        .any("pool.warnings", "output only: what is sent is not read")
        .any("pool.waiting", "output only: what is sent is not read")
        .any("pool.suspended_probes[].name", "output only: what is sent is not read")
        .any("pool.suspended_probes[].since_ms", "output only: what is sent is not read");
    let settings = remuda_wire::json::descriptors().get_message_by_name("remuda.v1.PoolSpec").expect("a known message");
    for path in super::message::leaves(&settings) {
        cases = cases.any(&format!("pool.given_spec.{path}"), "output only: what is sent is not read");
    }
    for state in ["cleaning", "ready", "available", "busy", "maintenance", "lost", "retired"] {
        cases = cases.any(&format!("pool.workers.{state}"), "output only: what is sent is not read");
    }
    cases
}

fn delete(world: &Fixture) -> Method {
    method("remuda.v1.PoolService/DeletePool", json!({"name": "pools/default"}))
        .bad("name", invalid_pool_names())
        .refused("POOL_NOT_FOUND", &[("name", "pools/nowhere".into())])
        .bad("etag", ["x".into(), "-1".into(), long_string(30)])
        .refused("ETAG_MISMATCH", &[("etag", "999".into())])
        .refused("POOL_NOT_EMPTY", &[("etag", "".into())])
        .actor()
        .options(world)
}

fn pool_getter_cases(name: &str) -> Method {
    method(name, json!({"name": "pools/default"}))
        .bad("name", invalid_pool_names())
        .refused("POOL_NOT_FOUND", &[("name", "pools/nowhere".into())])
        .read()
}

/// Returns a JSON array with `count` copies of a value.
fn many(item: Value, count: usize) -> Value {
    Value::Array((0..count).map(|_| item.clone()).collect())
}

impl Method {
    /// Adds the cases for the pool settings in the field `at`.
    fn spec(self, at: &str) -> Self {
        let path = |field: &str| format!("{at}.{field}");
        let ttl = path("lease.ttl");
        let max = path("lease.max");
        self.bad(&path("description"), [long_string(257), "a\u{1b}b".into()])
            .bad(&path("choice"), [99.into(), (-1).into()])
            .bad(&path("cache_bytes"), [1.into(), 1_048_575.into()])
            .bad(&path("priority_max"), [1_001.into(), u32::MAX.into()])
            .invalid_duration(&ttl)
            .invalid_alone(&ttl, &[&ttl], ["0.999s".into(), "0s".into()])
            .invalid_alone(&ttl, &[&ttl, &max], ["86401s".into()])
            .invalid_duration(&max)
            .invalid_alone(&max, &[&max], ["0.999s".into(), "2592001s".into()])
            .invalid_duration(&path("lease.stop_grace"))
            .bad(&path("lease.stop_grace"), ["601s".into()])
            .any(&path("lease.unique_job_ids"), "a flag")
            .any(&path("cleaning.wait_for_processes"), "a flag")
            .invalid_duration(&path("ready_max_age"))
            .bad(&path("ready_max_age"), ["0s".into(), "2592001s".into()])
            .invalid_duration(&path("idle_check"))
            .bad(&path("idle_check"), ["0.9s".into(), "2592001s".into()])
            .invalid_duration(&path("max_age"))
            .bad(&path("max_age"), ["0.9s".into()])
            .any(&path("max_uses"), "zero is no limit, and every other number is one")
            .cleaning(at)
            .health(at)
            .maintenance(at)
            .retention(at)
            .faults(at)
            .breaker(at)
            .hosts(at)
            .root(at)
            .sharing(at)
    }

    fn sharing(self, at: &str) -> Self {
        let limits = format!("{at}.limits");
        let first = |field: &str| format!("{limits}[0].{field}");
        self.bad(&format!("{at}.share_by"), ["team=web".into(), "a b".into(), "a\u{0}".into(), long_string(400)])
            .bad(&format!("{at}.make_way"), ["a in b".into(), "=".into(), "a\u{0}".into()])
            .invalid_alone(&limits, &[&first("workers")], [json!([{}])])
            .invalid_alone(&limits, &[&first("jobs")], [json!([{"jobs": "a in b", "workers": 1}])])
            .invalid_alone(&limits, &[&first("each")], [json!([{"each": "a=b", "workers": 1}])])
            .invalid_alone(&limits, &[&limits], [many(json!({"workers": 1}), 17)])
            .any(&format!("{limits}[].jobs"), "tried with the whole list")
            .any(&format!("{limits}[].each"), "tried with the whole list")
            .any(&format!("{limits}[].workers"), "tried with the whole list")
    }

    fn root(mut self, at: &str) -> Self {
        let parent = format!("{at}.root");
        let rows: [(&str, Vec<Value>); 10] = [
            ("image", ["Python", "ci:", "a/../b", "ci:1"].map(Value::from).into()),
            ("allowed_images", vec![json!(["python"]), json!(["a.io/ci:1"]), many("a.io".into(), 65)]),
            ("from", ["/", "debian:12", "/a/../b", "/a/", "/a\u{0}"].map(Value::from).into()),
            ("fetch", vec![json!([""]), many("a".into(), 65)]),
            ("prepare", vec![json!([""]), json!([long_string(4_097)])]),
            ("start", vec![json!([""]), json!(["a\u{0}"])]),
            ("show", vec![json!(["/"]), json!(["tools"]), json!(["/proc/1"]), many("/a".into(), 65)]),
            ("network", vec![99.into(), (-1).into()]),
            ("size_bytes", vec![40.into(), (1_u64 << 50).into()]),
            ("timeout", ["-1s", "0s", "43201s"].map(Value::from).into()),
        ];
        for (field, values) in rows {
            let with = |value: Value| {
                let mut root = json!({"from": "/srv/ci"});
                root[field] = value;
                root
            };
            let path = format!("{parent}.{field}");
            self = self
                .invalid_alone(&parent, &[&path], values.into_iter().map(with))
                .any(&path, "tried with the whole table");
        }
        let own = json!([{"name": "stop", "kind": "KIND_STOP"}, {"name": "root", "kind": "KIND_ROOT"}]);
        let steps = format!("{at}.cleaning.steps");
        self.invalid_alone(&parent, &[&format!("{parent}.from")], [json!({"prepare": ["true"]})])
            .invalid_alone(&parent, &[&format!("{parent}.fetch")], [json!({"from": "host", "fetch": ["true"]})])
            .invalid_alone(&steps, &[&steps], [own])
            .any(&format!("{parent}.on_demand"), "a flag")
    }

    fn faults(self, at: &str) -> Self {
        let path = |field: &str| format!("{at}.faults.{field}");
        let codes = path("exit_codes");
        let one = |code: i64, declares: i64| json!([{"code": code, "declares": declares}]);
        let twice = json!([{"code": 75, "declares": 1}, {"code": 75, "declares": 2}]);
        self.bad(&path("job_key"), ["a b".into(), "-a".into(), "Ex.com/a".into(), long_string(400)])
            .bad(&path("job_key_workers"), [33.into(), u32::MAX.into()])
            .bad(&path("worker_jobs"), [33.into(), u32::MAX.into()])
            .any(&path("advisory_declarations"), "a flag")
            .invalid_duration(&path("window"))
            .bad(&path("window"), ["0.999s".into(), "2592001s".into()])
            .invalid_alone(&codes, &[&format!("{codes}[0].code")], [one(0, 1), one(256, 1)])
            .invalid_alone(&codes, &[&format!("{codes}[0].declares")], [one(75, 0), one(75, 99), one(75, -1)])
            .invalid_alone(&codes, &[&format!("{codes}[1].code")], [twice])
            .any(&format!("{codes}[].code"), "tried with the whole list")
            .any(&format!("{codes}[].declares"), "tried with the whole list")
    }

    fn maintenance(self, at: &str) -> Self {
        let path = |field: &str| format!("{at}.maintenance.{field}");
        let first = path("retry_after");
        let longest = path("retry_after_max");
        self.invalid_duration(&first)
            .invalid_alone(&first, &[&first], ["0s".into()])
            .invalid_duration(&longest)
            .invalid_alone(&longest, &[&longest], ["2592001s".into()])
            .bad(&path("retries"), [101.into(), u32::MAX.into()])
            .bad(&path("probation"), [101.into(), u32::MAX.into()])
            .bad(&path("flaps"), [33.into(), u32::MAX.into()])
            .invalid_duration(&path("flap_window"))
            .bad(&path("flap_window"), ["0s".into(), "2592001s".into()])
    }

    fn breaker(self, at: &str) -> Self {
        let path = |field: &str| format!("{at}.breaker.{field}");
        self.bad(&path("share_permille"), [1_001.into(), u32::MAX.into()])
            .bad(&path("workers"), [0.into()])
            .any(&path("suspend_probes"), "a flag")
            .invalid_duration(&path("window"))
            .bad(&path("window"), ["9.999s".into(), "86401s".into()])
    }

    fn hosts(mut self, at: &str) -> Self {
        let path = |field: &str| format!("{at}.hosts.{field}");
        for field in ["idle_timeout", "boot_timeout", "max_wait", "keep_results"] {
            self = self.invalid_duration(&path(field));
        }
        self.bad(&path("max"), [10_001.into()])
            .bad(&path("min_idle"), [1_000_001.into()])
            .bad(&path("idle_timeout"), ["0.9s".into(), "2592001s".into()])
            .bad(&path("boot_timeout"), ["0s".into(), "86401s".into()])
            .bad(&path("max_wait"), ["86401s".into()])
            .bad(&path("keep_results"), ["86401s".into()])
    }

    fn retention(mut self, at: &str) -> Self {
        for field in ["lost", "retired", "hold_max_age"] {
            let path = format!("{at}.retention.{field}");
            self = self.invalid_duration(&path).bad(&path, ["2592001s".into()]);
        }
        self
    }

    fn cleaning(mut self, at: &str) -> Self {
        let path = |field: &str| format!("{at}.cleaning.{field}");
        let steps = path("steps");
        let step = |field: &str| format!("{at}.cleaning.steps[0].{field}");
        for field in ["start_within", "queue_max", "timeout", "backoff", "backoff_max"] {
            self = self.invalid_duration(&path(field));
        }
        let stop = json!({"name": "stop", "kind": "KIND_STOP"});
        let named = |name: &str| json!([{"name": name, "kind": "KIND_STOP"}]);
        let hook = |command: Value| json!([stop, {"name": "h", "kind": "KIND_HOOK", "command": command}]);
        let hooked = format!("{at}.cleaning.steps[1].command");
        let long_word = long_string(4_097);
        self.bad(&path("start_within"), ["0.05s".into(), "86401s".into()])
            .bad(&path("queue_max"), ["0.05s".into(), "86401s".into()])
            .invalid_alone(&path("timeout"), &[&path("timeout")], ["86401s".into()])
            .bad(&path("attempts"), [101.into(), u32::MAX.into()])
            .invalid_alone(&path("backoff"), &[&path("backoff"), &path("backoff_max")], ["86401s".into()])
            .bad(&path("backoff_max"), ["86401s".into()])
            .invalid_alone(&steps, &[&step("name")], [named("Stop"), named("1a"), named(&"a".repeat(32))])
            .invalid_alone(&steps, &[&step("name"), &steps], [named("")])
            .invalid_alone(
                &steps,
                &[&step("kind"), &steps],
                [json!([{"name": "a"}]), json!([{"name": "a", "kind": 99}])],
            )
            .invalid_alone(&steps, &[&steps], [json!([stop, stop]), many(stop.clone(), 65)])
            .invalid_alone(&steps, &[&steps], [json!([{"name": "f", "kind": "KIND_FILES"}])])
            .invalid_alone(&steps, &[&hooked], [hook(json!([])), hook(json!([""])), hook(json!(["a\u{0}"]))])
            .invalid_alone(&steps, &[&hooked], [hook(many("a".into(), 65)), hook(json!([long_word]))])
            .invalid_alone(
                &steps,
                &[&path("timeout")],
                [json!([{"name": "a", "kind": "KIND_STOP", "timeout": "86400s"}])],
            )
            .step(at, &stop)
            .reset_and_baseline_steps(&steps, &stop)
            .hooks(at)
            .reset_and_baseline_settings(at)
            .bad(
                &path("folders"),
                [json!(["relative"]), json!(["/etc"]), json!(["/usr/bin"]), json!(["/a/../b"]), json!(["/a", "/a"])],
            )
            .bad(&path("folders"), [json!([""]), json!(["/"]), json!(["/a\u{0}"]), many("/a".into(), 65)])
    }

    /// Adds the cases for each field of a cleaning step.
    fn step(self, at: &str, stop: &Value) -> Self {
        let parent = format!("{at}.cleaning.steps");
        let step = |field: &str| format!("{parent}[0].{field}");
        let with = |field: &str, value: Value| {
            let mut step = stop.clone();
            step[field] = value;
            json!([step])
        };
        let timeouts = ["-1s", "0s"].map(|timeout| with("timeout", timeout.into()));
        let too_many_retries = with("retries", 11.into());
        let later = |attempt: u32| json!([stop, {"name": "f", "kind": "KIND_FILES", "from_attempt": attempt}]);
        self.invalid_alone(&parent, &[&step("timeout")], timeouts)
            .invalid_alone(&parent, &[&step("retries")], [too_many_retries])
            .invalid_alone(&parent, &[&step("command")], [with("command", json!(["true"]))])
            .invalid_alone(&parent, &[&format!("{parent}[1].from_attempt"), &parent], [later(101), later(u32::MAX)])
            .invalid_alone(&parent, &[&parent], [with("from_attempt", 2.into())])
            .any(&format!("{parent}[].from_attempt"), "tried with the whole list")
            .any(&format!("{parent}[].name"), "tried with the whole list")
            .any(&format!("{parent}[].kind"), "tried with the whole list")
            .any(&format!("{parent}[].timeout"), "tried with the whole list")
            .any(&format!("{parent}[].retries"), "tried with the whole list")
            .any(&format!("{parent}[].command"), "tried with the whole list")
    }

    /// Adds the cases for the fields specific to reset and baseline steps. Each is tested as the second entry in the
    /// step list.
    fn reset_and_baseline_steps(self, parent: &str, stop: &Value) -> Self {
        let after = |step: Value| json!([stop, step]);
        let webhook = |url: Value| after(json!({"name": "r", "kind": "KIND_RESET", "webhook": {"url": url}}));
        let rules = |field: &str, value: Value| {
            let mut rules = json!({});
            rules[field] = value;
            after(json!({"name": "b", "kind": "KIND_BASELINE", "baseline": rules}))
        };
        let named = |field: &str| format!("{parent}[1].{field}");
        let urls =
            ["".into(), "https://h/".into(), "http://".into(), "http://h /".into(), long_string(2_049)].map(webhook);
        let paths = [json!(["etc/hosts"]), json!(["/a/../b"]), many("/a".into(), 65)];
        let words = [json!([""]), json!(["a".repeat(257)]), many("sockets".into(), 65)];
        self.invalid_alone(parent, &[&named("webhook.url")], urls)
            .invalid_alone(parent, &[&named("baseline.guarded")], paths.map(|value| rules("guarded", value)))
            .invalid_alone(parent, &[&named("baseline.allowed")], words.map(|value| rules("allowed", value)))
            .any(&format!("{parent}[].webhook.url"), "tried with the whole list")
            .any(&format!("{parent}[].baseline.guarded"), "tried with the whole list")
            .any(&format!("{parent}[].baseline.allowed"), "tried with the whole list")
            .any(&format!("{parent}[].baseline.growth_bytes"), "any growth may be in order")
            .any(&format!("{parent}[].baseline.growth_inodes"), "any growth may be in order")
    }

    /// Adds the cases for the hooks of the default cleaning plan.
    fn hooks(mut self, at: &str) -> Self {
        for hook in ["pre_clean", "clean", "post_clean"] {
            let parent = format!("{at}.cleaning.hooks.{hook}");
            let field = |name: &str| format!("{parent}.{name}");
            let with = |name: &str, value: Value| {
                let mut hook = json!({"command": ["true"]});
                hook[name] = value;
                [hook]
            };
            self = self
                .invalid_alone(&field("command"), &[&field("command")], [json!([""]), json!(["a\u{0}"])])
                .invalid_alone(&parent, &[&field("command")], [json!({})])
                .invalid_alone(&parent, &[&field("timeout")], with("timeout", "0s".into()))
                .invalid_alone(&parent, &[&field("retries")], with("retries", 11.into()))
                .any(&field("timeout"), "tried with the whole hook")
                .any(&field("retries"), "tried with the whole hook");
        }
        self
    }

    /// Adds the cases for the reset and baseline settings of the default cleaning plan.
    fn reset_and_baseline_settings(self, at: &str) -> Self {
        let reset = format!("{at}.cleaning.reset");
        let of = |name: &str| format!("{reset}.{name}");
        let rule = |name: &str| format!("{at}.cleaning.baseline.{name}");
        self.invalid_alone(&reset, &[&of("command")], [json!({})])
            .invalid_alone(&of("command"), &[&of("command")], [json!([""])])
            .invalid_alone(&of("webhook.url"), &[&of("webhook.url")], ["https://h/".into()])
            .invalid_alone(&reset, &[&of("timeout")], [json!({"command": ["true"], "timeout": "0s"})])
            .invalid_alone(&reset, &[&of("retries")], [json!({"command": ["true"], "retries": 11})])
            .any(&of("timeout"), "tried with the whole reset")
            .any(&of("retries"), "tried with the whole reset")
            .invalid_alone(&rule("guarded"), &[&rule("guarded")], [json!(["etc/hosts"])])
            .invalid_alone(&rule("allowed"), &[&rule("allowed")], [json!([""])])
            .any(&rule("growth_bytes"), "any growth may be in order")
            .any(&rule("growth_inodes"), "any growth may be in order")
    }

    fn health(mut self, at: &str) -> Self {
        let path = |field: &str| format!("{at}.health.{field}");
        self = self
            .bad(&path("disk_free_permille"), [1_001.into()])
            .bad(&path("inodes_free_permille"), [1_001.into()])
            .any(&path("disk_free_bytes"), "every number of bytes is a threshold")
            .any(&path("memory_available_bytes"), "every number of bytes is a threshold")
            .any(&path("runnable_per_cpu_permille"), "every number is a threshold")
            .bad(&path("swap_used_permille"), [1_001.into()])
            .bad(&path("recovery_margin_permille"), [501.into()])
            .invalid_duration(&path("check_timeout"))
            .bad(&path("check_timeout"), ["0s".into()])
            .any(&path("read_only"), "a flag");
        for pressure in ["cpu", "memory", "io"] {
            self = self.bad(&path(&format!("{pressure}_pressure_centipercent")), [10_001.into()]);
        }
        for count in ["oom_kills_host", "oom_kills_worker", "clock_skew_ms", "round_trip_ms"] {
            self = self.any(&path(count), "every number is a threshold");
        }
        let parent = path("probes");
        let field = |field: &str| format!("{parent}[0].{field}");
        let with = |name: &str, value: Value| {
            let mut probe = json!({"name": "p", "tcp": {"port": 80}});
            probe[name] = value;
            json!([probe])
        };
        let with_action = |action: &str, value: Value| {
            let mut probe = json!({"name": "p"});
            probe[action] = value;
            json!([probe])
        };
        self = self.invalid_alone(&parent, &[&field("name")], ["P", "p q"].map(|name| with("name", name.into())));
        self = self.invalid_alone(&parent, &[&field("name"), &parent], [with("name", "".into())]);
        for duration in ["initial_delay", "period", "timeout"] {
            let values = ["-1s", "601s"].map(|value| with(duration, value.into()));
            self = self.invalid_alone(&parent, &[&field(duration)], values);
        }
        self = self.invalid_alone(&parent, &[&field("timeout")], [with("timeout", "0s".into())]);
        for threshold in ["success_threshold", "failure_threshold"] {
            self = self.invalid_alone(&parent, &[&field(threshold)], [with(threshold, 101.into())]);
        }
        self = self.invalid_alone(&parent, &[&field("action")], [json!([{"name": "p"}])]);
        let twice = json!([{"name": "p", "tcp": {"port": 1}}, {"name": "p", "tcp": {"port": 2}}]);
        self = self.invalid_alone(&parent, &[&parent], [twice]);
        for action in ["tcp", "http", "grpc"] {
            let ports = [0, 65_536, u32::MAX].map(|port| with_action(action, json!({"port": port})));
            self = self.invalid_alone(&parent, &[&field(&format!("{action}.port"))], ports);
            let hosts = ["a b", "a/b", "u@h"].map(|host| with_action(action, json!({"port": 1, "host": host})));
            self = self.invalid_alone(&parent, &[&field(&format!("{action}.host"))], hosts);
        }
        let paths = ["x", "/a b"].map(|path| with_action("http", json!({"port": 1, "path": path})));
        let services =
            [json!("a b"), long_string(254)].map(|service| with_action("grpc", json!({"port": 1, "service": service})));
        let commands =
            [json!([]), json!([""]), json!(["a\u{0}"])].map(|words| with_action("exec", json!({"command": words})));
        self = self
            .invalid_alone(&parent, &[&field("http.path")], paths)
            .invalid_alone(&parent, &[&field("grpc.service")], services)
            .invalid_alone(&parent, &[&field("exec.command")], commands);
        let covered = [
            "name",
            "initial_delay",
            "period",
            "timeout",
            "success_threshold",
            "failure_threshold",
            "tcp.host",
            "tcp.port",
            "http.host",
            "http.port",
            "http.path",
            "exec.command",
            "exec.plugin",
            "grpc.host",
            "grpc.port",
            "grpc.service",
        ];
        covered
            .iter()
            .fold(self, |method, field| method.any(&format!("{parent}[].{field}"), "tried with the whole list"))
    }
}
