//! Invalid-input cases for `ClusterService`.

use serde_json::{Value, json};

use super::table::{Method, Target, method};

/// Returns the test cases for each `ClusterService` method.
pub(super) fn methods() -> Vec<Method> {
    let nothing = "the request has no fields";
    vec![
        method("remuda.v1.ClusterService/GetClusterStatus", json!({})).any("", nothing),
        method("remuda.v1.ClusterService/ListNeeds", json!({})).read(),
        method("remuda.v1.ClusterService/GetTime", json!({})).any("", nothing),
        method("remuda.v1.ClusterService/TransferLeader", json!({"to": 4}))
            .refused("REPLICA_NOT_FOUND", &[("to", 4.into())])
            .to(Target::Leader)
            .refused("REPLICA_NOT_FOUND", &[("to", 4.into())])
            .refused("REPLICA_NOT_FOUND", &[("to", u64::MAX.into())]),
        method("remuda.v1.ClusterService/AddReplica", json!({"peer_endpoints": ["127.0.0.1:7401"]}))
            .bad("peer_endpoints", [json!([])])
            .invalid_as(
                "peer_endpoints",
                &["peer_endpoints[0]"],
                ["", "nowhere", "http://a:1", "a:-1"].map(|text| json!([text])),
            )
            .invalid_as("peer_endpoints", &["peer_endpoints[1]"], [json!(["a:1", "a"])]),
        method("remuda.v1.ClusterService/RemoveReplica", json!({"id": 9}))
            .bad("id", [0.into()])
            // Removing a replica that is not a member succeeds, so that the command is safe to retry.
            .answers("/nothing", Value::Null, &[("id", 9.into())]),
        // A new cluster has the newest feature level.
        method("remuda.v1.ClusterService/FinishUpgrade", json!({})).answers(
            "/featureLevel",
            remuda_registry::limits::FEATURE_LEVEL.into(),
            &[("without", json!(["9"]))],
        ),
        method("remuda.v1.ClusterService/SaveBackup", json!({})).any("", nothing),
    ]
}
