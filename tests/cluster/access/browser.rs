//! Tests the console on a cluster that requires accounts. Users sign in, and can see and do only what their account
//! permits.
//!
//! The sign-in form itself is tested in `tests/console`.

use std::io::Read as _;

use anyhow::{Context as _, Result, ensure};
use remuda_client::AccessToken;
use remuda_wire::v1;
use serde_json::json;

use super::{account, require_accounts};
use crate::api::console::{HttpResponse, ask, connect, read_event};
use crate::fixture::cluster::{Cluster, ClusterOptions, limits, until, with_cluster};

/// The key with which the page masks its cookie.
const KEY: &str = "0badcafe-6f1d-4c52-9e37-5a8b20d4c791";

/// Signs in at the first replica, retrying until it accepts the token, and returns the session cookie.
async fn sign_in(cluster: &Cluster, token: &AccessToken) -> Result<String> {
    let given = json!({"token": token.text()}).to_string();
    let answer = until("the replica to know the account", limits::WAIT, async || {
        let answer = ask(cluster, "POST /api/session", &given, &[("remuda-key", KEY)])?;
        Ok((answer.status == 200).then_some(answer))
    })
    .await?;
    ensure!(answer.head.contains("httponly; samesite=strict"), "{answer:?}");
    let cookie = answer.head.split("set-cookie: ").nth(1).and_then(|rest| rest.split(';').next());
    Ok(cookie.context("a cookie")?.to_owned())
}

/// Calls a `WorkerService` method on worker `w-1` through the console, authenticated by `cookie`.
fn call_worker_method(cluster: &Cluster, cookie: &str, method: &str) -> Result<HttpResponse> {
    let request = json!({"name": "pools/default/workers/w-1", "actor": "console"}).to_string();
    ask(
        cluster,
        &format!("POST /api/remuda.v1.WorkerService/{method}"),
        &request,
        &[("cookie", cookie), ("remuda-key", KEY)],
    )
}

/// Checks that a server on another port, to which the browser also sends the cookie, gains nothing from it.
fn check_cookie_alone(cluster: &Cluster, cookie: &str, token: &AccessToken) -> Result<()> {
    ensure!(!cookie.contains(&token.text()), "the cookie contains the token");
    for key in ["", "0badcafe-0000-4000-8000-000000000000"] {
        let headers = [("cookie", cookie), ("remuda-key", key)];
        let call = ask(cluster, "POST /api/remuda.v1.PoolService/ListPools", "{}", &headers)?;
        let stream = ask(cluster, &format!("GET /api/live?key={key}"), "", &headers)?;
        ensure!(call.status == 401 && stream.status == 401, "{call:?} {stream:?}");
    }
    Ok(())
}

#[test]
fn console_users_are_limited_to_their_account_permissions() {
    with_cluster(ClusterOptions::default(), async |cluster| {
        let client = cluster.client.clone();
        let viewer = account(&client, "viewer", v1::Role::Viewer, &["elsewhere"]).await?;
        let operator = account(&client, "operator", v1::Role::Operator, &["*"]).await?;
        let admin = account(&client, "admin", v1::Role::Admin, &["*"]).await?;
        require_accounts(cluster, admin).await?;

        let viewer = sign_in(cluster, &viewer).await?;
        for (what, body) in [("POST /api/remuda.v1.PoolService/ListPools", "{}"), ("GET /api/live", "")] {
            let answer = ask(cluster, what, body, &[])?;
            ensure!(answer.status == 401 && answer.body.contains("TOKEN_NEEDED"), "{what}: {answer:?}");
        }
        let mut stream = connect(cluster, &format!("GET /api/live?pools=-&key={KEY}"), "", &[("cookie", &viewer)])?;
        let (state, _) = read_event(&mut stream, "state", |_| true)?;
        ensure!(state["account"] == "accounts/viewer" && state["write"] == false, "{state}");
        ensure!(state["pools"] == json!([]), "pools of others are shown: {state}");
        drop(stream);
        let refused = call_worker_method(cluster, &viewer, "CordonWorker")?;
        ensure!(refused.status == 403 && refused.body.contains("ROLE_MISSING"), "{refused:?}");
        until("the log to say who was refused", limits::WAIT, async || {
            let log = cluster.replicas[0].log();
            let mut lines = log.lines().filter(|line| line.contains("remuda::access") && line.contains("CordonWorker"));
            Ok(lines.any(|line| line.contains("accounts/viewer")).then_some(()))
        })
        .await?;

        let (token, operator) = (&operator, sign_in(cluster, &operator).await?);
        check_cookie_alone(cluster, &operator, token)?;
        for method in ["CordonWorker", "UncordonWorker"] {
            let given = call_worker_method(cluster, &operator, method)?;
            ensure!(given.status == 200, "{method}: {given:?}");
        }
        let events = cluster.events().await?;
        let cordoned = events.iter().find(|event| event.kind == "WORKER_CORDONED").context("an event")?;
        ensure!(cordoned.actor == "accounts/operator (console)", "{cordoned:?}");

        let mut stream = connect(cluster, &format!("GET /api/live?key={KEY}"), "", &[("cookie", &operator)])?;
        let (state, _) = read_event(&mut stream, "state", |_| true)?;
        ensure!(state["write"] == true, "{state}");
        cluster
            .client
            .request(v1::RemoveAccountRequest { name: "operator".into(), keep_jobs: true, ..Default::default() })
            .await?;
        // The server closes the stream once the account has been removed.
        stream.read_to_end(&mut Vec::new())?;
        let ended = call_worker_method(cluster, &operator, "UncordonWorker")?;
        ensure!(ended.status == 401 && ended.body.contains("TOKEN_UNKNOWN"), "{ended:?}");
        Ok(())
    });
}
