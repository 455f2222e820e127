//! Tests authorization by making every RPC as every kind of caller and comparing the results with the table in
//! `calls.txt`.
//!
//! That table is an independent check on the server's own permission table. An RPC without a row fails the test.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use remuda_client::{AccessToken, Client, endpoints};
use remuda_wire::json::descriptors;
use remuda_wire::v1;
use serde_json::Value;
use tonic::transport::Channel;
use tonic_types::StatusExt as _;

use super::{account, require_accounts};
use crate::fixture::cluster::{Cluster, ClusterOptions, limits, until, with_cluster};
use crate::invalid_input::{call, calls, embedded_error, encode};

/// The number of caller columns in `calls.txt`.
const CALLERS: usize = 10;
/// The ID of the agent that the requests in the table refer to.
const AGENT: &str = "who-agent-1";
const PACKAGE: &str = "remuda.v1.";

/// One row of `calls.txt`: an RPC, a sample request and the expected result for each caller.
struct Row {
    /// The full method name, in the form `remuda.v1.Service/Method`.
    call: String,
    /// The expected results, one character per caller.
    expected: &'static str,
    request: Value,
}

fn rows() -> Result<Vec<Row>> {
    let lines = include_str!("calls.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let row = |line: &'static str| {
        let (call, rest) = line.split_once(' ').context("a call")?;
        let (expected, request) = rest.trim_start().split_once(' ').context("letters and a request")?;
        ensure!(expected.len() == CALLERS, "{expected:?} must have {CALLERS} characters");
        Ok(Row { call: format!("{PACKAGE}{call}"), expected, request: serde_json::from_str(request)? })
    };
    lines.map(|line| row(line).with_context(|| line.to_owned())).collect()
}

#[test]
fn permission_table_covers_every_rpc() {
    let rows = rows().unwrap();
    let listed: BTreeSet<_> = rows.iter().map(|row| row.call.clone()).collect();
    let there: BTreeSet<_> = calls().unwrap().into_iter().filter(|call| call.starts_with(PACKAGE)).collect();
    assert_eq!(listed, there, "tests/cluster/access/calls.txt must list every call and who may make it");
    assert_eq!(rows.len(), there.len(), "a call is listed twice");
}

/// Creates an account for each column of the table and returns the tokens in column order. Index 4 is the admin.
async fn callers(client: &Client) -> Result<Vec<Option<AccessToken>>> {
    let everywhere = ["*"];
    let mut callers = vec![None];
    for (name, role) in [
        ("viewer", v1::Role::Viewer),
        ("client", v1::Role::Client),
        ("operator", v1::Role::Operator),
        ("admin", v1::Role::Admin),
    ] {
        callers.push(Some(account(client, name, role, &everywhere).await?));
    }
    callers.push(Some(account(client, "elsewhere", v1::Role::Admin, &["elsewhere"]).await?));
    let join = account(client, "join", v1::Role::Join, &everywhere).await?;
    let joining = Client::builder(client.endpoints().urls()).token(join.clone()).build()?;
    for agent_id in [AGENT, "who-agent-2"] {
        let token = AccessToken::of_agent(agent_id, rand::random());
        let key_sha256 = token.hash().0.to_vec();
        joining.request(v1::EnrolAgentRequest { agent_id: agent_id.into(), key_sha256 }).await?;
        callers.push(Some(token));
    }
    callers.push(Some(join));
    callers.push(Some(account(client, "hosts", v1::Role::Hosts, &everywhere).await?));
    Ok(callers)
}

/// Makes the call in `row` and returns the result in the table's notation: `+` if allowed, `-` if the role is missing
/// and `?` if a token is required. If the token itself was rejected, returns the error reason.
async fn authorization_result(channel: &Channel, row: &Row, token: Option<&AccessToken>) -> Result<String> {
    let (service, name) = row.call.split_once('/').context("a call")?;
    let service = descriptors().get_service_by_name(service).context("a service")?;
    let method = service.methods().find(|method| method.name() == name).context("a method")?;
    let request = encode(&method.input(), &row.request, &[])?;
    let status = match call(channel, &row.call, token, request, limits::WAIT).await {
        Ok(answer) => embedded_error(&row.call, &answer),
        Err(status) => Some(status),
    };
    let reason = status.and_then(|status| status.get_details_error_info()).map(|info| info.reason).unwrap_or_default();
    Ok(match reason.as_str() {
        "TOKEN_NEEDED" => "?".to_owned(),
        "ROLE_MISSING" => "-".to_owned(),
        "TOKEN_UNKNOWN" | "TOKEN_EXPIRED" | "AGENT_NOT_ENROLLED" => reason,
        _ => "+".to_owned(),
    })
}

/// Creates one expired and one removed account, and returns each token with the error reason that it should produce.
async fn invalid_tokens(cluster: &Cluster) -> Result<[(AccessToken, &'static str); 2]> {
    let client = &cluster.client;
    let removed = account(client, "removed", v1::Role::Admin, &["*"]).await?;
    client.request(v1::RemoveAccountRequest { name: "removed".into(), keep_jobs: true, ..Default::default() }).await?;
    let expired = AccessToken::new("expired".into(), rand::random());
    let request = v1::CreateAccountRequest {
        name: "expired".into(),
        role: v1::Role::Admin.into(),
        pools: vec!["*".into()],
        secret_sha256: expired.hash().0.to_vec(),
        lifetime: Duration::from_millis(1).try_into().ok(),
        ..Default::default()
    };
    client.request(request).await?;
    let own = Client::builder([cluster.endpoints()]).token(expired.clone()).build()?;
    until("the account to expire", limits::WAIT, async || {
        let error = own.request(v1::WhoAmIRequest {}).await.err();
        Ok(error.filter(|error| error.is("TOKEN_EXPIRED")).map(drop))
    })
    .await?;
    Ok([(expired, "TOKEN_EXPIRED"), (removed, "TOKEN_UNKNOWN")])
}

#[test]
fn each_caller_has_exactly_the_permissions_in_the_table() {
    with_cluster(ClusterOptions::default(), async |cluster| {
        let callers = callers(&cluster.client).await?;
        let invalid_tokens = invalid_tokens(cluster).await?;
        require_accounts(cluster, callers[4].clone().context("an admin")?).await?;
        let follower = (cluster.leader(None).await? + 1) % 3;
        let channel = endpoints::channel(&cluster.endpoint(follower))?;
        let rows = rows()?;
        let mut failures = Vec::new();
        // A replica that has just started does not know the log time until it applies the next entry.
        let any = rows.first().context("a row")?;
        until("the replica to know the time", limits::WAIT, async || {
            Ok((authorization_result(&channel, any, Some(&invalid_tokens[0].0)).await? == invalid_tokens[0].1)
                .then_some(()))
        })
        .await?;
        for row in rows {
            for (at, (token, expected)) in callers.iter().zip(row.expected.chars()).enumerate() {
                let found = authorization_result(&channel, &row, token.as_ref()).await?;
                if found != expected.to_string() {
                    failures.push(format!("{} by caller {at} ({token:?}): {found}, not {expected}", row.call));
                }
            }
            for (token, expected) in &invalid_tokens {
                let found = authorization_result(&channel, &row, Some(token)).await?;
                if found != *expected {
                    failures.push(format!("{} by {token:?}: {found}, not {expected}", row.call));
                }
            }
        }
        ensure!(failures.is_empty(), "{} failures:\n{}", failures.len(), failures.join("\n"));
        Ok(())
    });
}
