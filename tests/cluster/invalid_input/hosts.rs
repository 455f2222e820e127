//! Invalid-input cases for `HostService`.

use serde_json::{Value, json};

use super::shared::{invalid_labels, invalid_pool_names, long_string};
use super::table::{Method, method};
use super::world::{POOL, bytes};

/// Returns the test cases for each `HostService` method.
pub(super) fn methods() -> Vec<Method> {
    let secret = |length| bytes(&vec![2; length]);
    let invalid_etags = || ["x".into(), "-1".into(), long_string(30)];
    let invalid_texts = || [long_string(257), "a\nb".into()];
    vec![
        in_pool("ListHosts", json!({"pool": POOL}))
            .read()
            .bad("workers_per_host", [1_001.into()])
            .bad("labels", invalid_labels()),
        method(
            "remuda.v1.HostService/AddHost",
            json!({"pool": POOL, "etag": "0", "secret_sha256": secret(32), "workers": 1}),
        )
        .bad("pool", invalid_pool_names())
        .bad("etag", invalid_etags())
        .bad("etag", ["".into()])
        .bad("secret_sha256", [Value::Null, secret(31), secret(33)])
        .bad("workers", [0.into(), 1_001.into()])
        .bad("labels", invalid_labels())
        .refused("ACCOUNTS_NEEDED", &[("workers", 2.into())]),
        about_host("DrainHost", json!({"pool": POOL, "host": "nobody"}))
            .bad("host", ["".into()])
            .bad("etag", invalid_etags())
            .bad("reason", invalid_texts())
            .any("machine_gone", "only the provider knows whether a machine exists")
            .any("keep_results", "both values are valid")
            .actor(),
        about_host("RemoveHost", json!({"pool": POOL, "host": "nobody"})).bad("host", ["".into()]),
        about_host("ReportProvider", json!({"pool": POOL, "host": "nobody", "error": "quota"}))
            .bad("error", invalid_texts())
            .bad("error", ["".into()]),
        in_pool("AdoptHosts", json!({"pool": POOL})).actor(),
    ]
}

fn in_pool(name: &str, base: Value) -> Method {
    method(&format!("remuda.v1.HostService/{name}"), base)
        .bad("pool", invalid_pool_names())
        .refused("POOL_NOT_FOUND", &[("pool", "pools/nowhere".into())])
}

fn about_host(name: &str, base: Value) -> Method {
    in_pool(name, base)
        .bad("host", ["A".into(), "a b".into(), "a/b".into(), long_string(64)])
        .refused("HOST_NOT_FOUND", &[("host", "nobody".into())])
}
