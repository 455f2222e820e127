//! Invalid-input cases for fields that many requests share: names, request options, read options and pagination.

use serde_json::{Value, json};

use super::table::{Method, Target};
use super::world::Fixture;

/// Returns a JSON string of `length` characters.
pub(super) fn long_string(length: usize) -> Value {
    "a".repeat(length).into()
}

/// Returns values that are not valid worker names: empty, malformed or naming another kind of resource.
pub(super) fn invalid_worker_names() -> Vec<Value> {
    let malformed = [
        "",
        "w-1",
        "pools/default",
        "pools/-/workers/w-1",
        "pools/default/workers/",
        "pools/default/workers/W",
        "pools/default/workers/w-1/",
        "pools/default/workers/w-1/returns/1",
        " pools/default/workers/w-1",
        "pools/default/workers/w\u{0}1",
        "pools/default/workers/1w",
        "workers/w-1/pools/default",
    ];
    let long_string = format!("pools/default/workers/{}", "a".repeat(64));
    malformed.into_iter().map(Value::from).chain([long_string.into()]).collect()
}

/// Returns values that are not valid pool names.
pub(super) fn invalid_pool_names() -> Vec<Value> {
    let malformed =
        ["", "default", "pools/", "pools/-", "pools/Default", "pools/default/workers/w-1", "pools/a_b", "pool/a"];
    malformed.into_iter().map(Value::from).chain([format!("pools/{}", "a".repeat(64)).into()]).collect()
}

/// Returns values that are not valid label selectors.
pub(super) fn invalid_selectors() -> Vec<Value> {
    let many = (0..65).map(|at| format!("k{at}")).collect::<Vec<_>>().join(",");
    let values = (0..65).map(|at| format!("v{at}")).collect::<Vec<_>>().join(",");
    let malformed = ["=", "a in", "a in (b", "a=b=c", "a b", ",", "a,,b", "!", "a in (b))", "é=1", "a=\u{0}"];
    let big = [many, format!("a in ({values})"), format!("a={}", "b".repeat(64)), "a,".repeat(2_100)];
    malformed.into_iter().map(Value::from).chain(big.into_iter().map(Value::from)).collect()
}

/// Returns invalid label maps, with malformed keys, malformed values or too many entries.
pub(super) fn invalid_labels() -> Vec<Value> {
    let many: serde_json::Map<_, _> = (0..65).map(|at| (format!("k{at}"), "v".into())).collect();
    vec![
        json!({"": "v"}),
        json!({"a b": "v"}),
        json!({"-a": "v"}),
        json!({"Ex.com/a": "v"}),
        json!({"a": "b c"}),
        json!({"a": "v".repeat(64)}),
        Value::Object(many),
    ]
}

impl Method {
    /// Adds the cases for `RequestOptions`, which the valid base request leaves unset.
    pub(super) fn options(self, world: &Fixture) -> Self {
        let id = "request.request_id";
        let until = "request.not_after_ms";
        let below = "request.answered_below";
        let later = world.later();
        let far = json!(world.now + 60 * 60_000);
        // Mark the request as a first attempt. For a possible retry, the server cannot say that the request had no
        // effect.
        let first = ("request.attempt", json!(1));
        let malformed = ["a b".into(), long_string(37), "é".into(), "\u{7f}".into(), "\n".into()];
        self.invalid_as(id, &[id, until], malformed)
            .refused_naming("INVALID_FIELD", &[id], &[(until, later.clone())])
            .refused_naming("INVALID_FIELD", &[id], &[(below, 1.into())])
            .refused_naming("INVALID_FIELD", &[until], &[(id, "row".into())])
            .refused_naming("INVALID_FIELD", &[below], &[(id, "row".into()), (until, later.clone()), (below, 5.into())])
            .refused_naming("INVALID_FIELD", &[below], &[(id, "c/3".into()), (until, later.clone()), (below, 4.into())])
            .refused("REQUEST_TOO_OLD", &[(id, "late".into()), (until, 1.into())])
            .refused("REQUEST_TOO_OLD", &[(id, "tbl/2".into()), (until, later.clone())])
            .refused("WINDOW_TOO_LONG", &[(id, "far".into()), (until, far), first.clone()])
            .refused("WINDOW_TOO_LONG", &[(id, "far".into()), (until, u64::MAX.into()), first])
            .refused("REQUEST_ID_REUSED", &[(id, "used".into()), (until, later)])
            .any("request.attempt", "counts how often the request was sent; zero counts as a retry")
    }

    /// Adds the cases for `ReadOptions`.
    pub(super) fn read(self) -> Self {
        self.bad("read.consistency", [99.into(), (-1).into()])
            .refused("LOG_BEHIND", &[("read.min_revision", u64::MAX.into())])
            .refused("LOG_BEHIND", &[("read.min_revision", u64::MAX.into()), ("read.consistency", 2.into())])
    }

    /// Adds the pagination cases. `own` is a page token from this list, and `other` is one from a different list.
    pub(super) fn pages(self, own: &str, other: &str) -> Self {
        self.bad("page_size", [(-1).into(), i32::MIN.into()])
            .bad("page_token", ["*".into(), "AAAA".into(), "é".into(), own[1..].into(), long_string(2_000)])
            .invalid_alone("page_token", &["page_token"], [other.into()])
            .refused("PAGE_EXPIRED", &[("page_token", own.into())])
            .sent_to(Target::OtherFollower)
    }

    /// Adds the cases for the `actor` field.
    pub(super) fn actor(self) -> Self {
        self.bad("actor", [long_string(65), "a\nb".into()])
    }

    /// Adds the cases common to all operator actions on a worker.
    pub(super) fn worker_action(self, world: &Fixture) -> Self {
        self.bad("name", invalid_worker_names())
            .refused("WORKER_NOT_FOUND", &[("name", "pools/default/workers/nobody".into())])
            .refused("WORKER_NOT_FOUND", &[("name", "pools/nowhere/workers/w-1".into())])
            .actor()
            .bad("reason", [long_string(257), "a\u{0}b".into()])
            .bad("etag", ["x".into(), "-1".into(), "1.5".into(), long_string(30)])
            .refused("ETAG_MISMATCH", &[("etag", "999".into())])
            .options(world)
    }
}
