//! Invalid-input cases for `AccessService`.

use anyhow::Result;
use remuda_wire::v1;
use serde_json::{Value, json};

use super::shared::long_string;
use super::table::{Method, Target, method};
use super::world::{Fixture, bytes};

/// The accounts that exist during the test. No case authenticates as one of them.
const ACCOUNTS: [&str; 2] = ["row-a", "row-b"];

/// Returns the test cases for each `AccessService` method.
pub(super) async fn methods(world: &Fixture) -> Result<Vec<Method>> {
    let here = world.channel(Target::Follower).clone();
    let mut access = v1::access_service_client::AccessServiceClient::new(here.clone());
    for name in ACCOUNTS {
        let pools = vec!["*".to_owned()];
        let secret_sha256 = vec![1; 32];
        let role = v1::Role::Viewer.into();
        let request = v1::CreateAccountRequest { name: name.into(), role, pools, secret_sha256, ..Default::default() };
        access.create_account(request).await?;
    }
    let own = access.list_accounts(v1::ListAccountsRequest { page_size: 1, ..Default::default() }).await?.into_inner();
    let mut pools = v1::pool_service_client::PoolServiceClient::new(here);
    let other = pools.list_pools(v1::ListPoolsRequest { page_size: 1, ..Default::default() }).await?.into_inner();
    let agent = json!({"agent_id": "row-agent-1", "key_sha256": secret(32)});
    Ok(vec![
        method("remuda.v1.AccessService/WhoAmI", json!({})).any("", "the request has no fields"),
        create(),
        method("remuda.v1.AccessService/ListAccounts", json!({}))
            .pages(&own.next_page_token, &other.next_page_token)
            .read(),
        method("remuda.v1.AccessService/RemoveAccount", json!({"name": "nobody", "stop_jobs": true}))
            .bad("name", invalid_account_names())
            .bad("keep_jobs", [json!(true)])
            .any("stop_jobs", "an account without jobs is removed either way")
            .refused("ACCOUNT_NOT_FOUND", &[("name", "nobody".into())])
            .refused("ACCOUNT_NOT_FOUND", &[("name", "agents/nobody-here".into())]),
        method("remuda.v1.AccessService/EnrolAgent", agent)
            .bad("agent_id", ["".into(), "short".into(), "UPPERCASE-AGENT".into(), long_string(65)])
            .bad("key_sha256", [Value::Null, secret(31), secret(33)])
            .refused("ROLE_MISSING", &[("agent_id", "row-agent-2".into())]),
    ])
}

fn secret(length: usize) -> Value {
    bytes(&vec![2; length])
}

/// Returns values that are not valid account names.
fn invalid_account_names() -> Vec<Value> {
    vec![
        "".into(),
        "A".into(),
        "1a".into(),
        "a-".into(),
        "a b".into(),
        "agents/".into(),
        "agents/short".into(),
        long_string(64),
    ]
}

fn create() -> Method {
    let base = json!({"name": "row", "role": "ROLE_VIEWER", "pools": ["*"], "secret_sha256": secret(32)});
    let many = Value::Array((0..65).map(|at| format!("p{at}").into()).collect());
    method("remuda.v1.AccessService/CreateAccount", base)
        .bad("name", invalid_account_names())
        .bad("name", ["agents/row-agent-1".into()])
        .refused("ACCOUNT_EXISTS", &[("name", ACCOUNTS[0].into())])
        .bad("role", [0, 5, 99, -1].map(Value::from))
        .invalid_alone("pools", &["pools"], [json!([]), many])
        .invalid_as("pools", &["pools[0]"], [json!(["**"]), json!(["A"]), json!(["pools/ci"]), json!([""])])
        .invalid_as("pools", &["pools[1]"], [json!(["ci", "gpu-"])])
        .bad("secret_sha256", [Value::Null, secret(31), secret(33)])
        .invalid_duration("lifetime")
        .bad("lifetime", ["0s".into()])
        .bad("uses", [1.into(), 0.into()])
        .bad("team", ["A".into(), "a/b".into(), "a b".into(), long_string(65)])
}
