//! Tests the cluster with third-party clients: `buf curl`, which discovers the API through gRPC reflection, and curl.
//!
//! `make check` and `make test-integration` install buf. If it is neither in their tool directory nor on the PATH, the
//! test is skipped, or fails if `CI` is set.

use std::path::PathBuf;

use anyhow::{Context as _, Result, bail, ensure};
use remuda_client::Secret;
use remuda_wire::json::to_json;
use remuda_wire::v1;
use serde_json::{Value, json};
use tokio::process::Command;

use crate::fixture::cluster::{Cluster, ClusterOptions, limits, until, with_cluster};

/// Returns the path of the `buf` executable, or `None` if it is not installed.
fn buf() -> Option<PathBuf> {
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let cache = cache.or_else(|| Some(PathBuf::from(std::env::var_os("HOME")?).join(".cache")));
    let ours = cache.map(|cache| cache.join("remuda/tools/bin/buf"));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let known = std::env::split_paths(&path).map(|directory| directory.join("buf"));
    ours.into_iter().chain(known).find(|path| path.is_file())
}

/// Calls `method` on the first replica with `buf curl`. Returns the response messages, or buf's error output.
async fn call(cluster: &Cluster, method: &str, request: &Value) -> Result<Result<Vec<Value>, String>> {
    let program = buf().context("buf was there a moment ago")?;
    let url = format!("http://{}/{method}", cluster.endpoint(0));
    let call = Command::new(program)
        .args(["curl", "--protocol", "grpc", "--http2-prior-knowledge", "--data", &request.to_string(), &url])
        .current_dir(std::env::temp_dir())
        .kill_on_drop(true)
        .output();
    let output = tokio::time::timeout(limits::WAIT, call).await.with_context(|| format!("{method}: no end"))??;
    if !output.status.success() {
        return Ok(Err(String::from_utf8_lossy(&output.stderr).into_owned()));
    }
    let messages = serde_json::Deserializer::from_slice(&output.stdout).into_iter().collect::<Result<_, _>>()?;
    Ok(Ok(messages))
}

/// Lists an endpoint's services through reflection, using TLS if `ca` names a CA file. Returns `None` if buf is not
/// installed.
pub(crate) async fn services(endpoint: &str, ca: Option<&str>) -> Result<Option<String>> {
    let Some(program) = buf() else { return Ok(None) };
    let url = format!("{}://{endpoint}", if ca.is_some() { "https" } else { "http" });
    let call = Command::new(program)
        .args(["curl", "--protocol", "grpc", "--list-services", &url])
        .args(ca.map_or(vec!["--http2-prior-knowledge"], |ca| vec!["--cacert", ca]))
        .current_dir(std::env::temp_dir())
        .kill_on_drop(true)
        .output();
    let output = tokio::time::timeout(limits::WAIT, call).await.context("reflection does not end")??;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(Some(String::from_utf8_lossy(&output.stdout).into_owned()))
}

/// Fetches a replica's log with the curl command from the manual, and returns the output, or `None` if curl is not
/// installed.
///
/// The command is adapted to use plain HTTP on loopback. It reads the access token from the cluster's directory.
pub(crate) async fn log(cluster: &Cluster) -> Result<Option<String>> {
    const MANUAL: &str = include_str!("../../../docs/operations/monitoring.md");
    if Command::new("curl").arg("--version").output().await.is_err() {
        return Ok(None);
    }
    let command = MANUAL.lines().find(|line| line.starts_with("curl ")).context("the manual says how")?;
    let command = command.replace("https://r1.example:7402", &format!("http://{}", cluster.ports.admin(1)));
    let mut shell = Command::new("sh");
    shell.arg("-c").arg(command).current_dir(cluster.directory()).env("no_proxy", "*").kill_on_drop(true);
    let output = tokio::time::timeout(limits::WAIT, shell.output()).await.context("curl does not end")??;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(Some(String::from_utf8_lossy(&output.stdout).into_owned()))
}

/// Calls `method`, and returns its single response message. Fails if the call does.
async fn ask(cluster: &Cluster, method: &str, request: &Value) -> Result<Value> {
    match call(cluster, method, request).await? {
        Ok(mut messages) if messages.len() == 1 => Ok(messages.remove(0)),
        Ok(messages) => bail!("{method}: {messages:?}"),
        Err(error) => bail!("{method}: {error}"),
    }
}

/// Parses a 64-bit integer, which canonical JSON represents as a string.
fn number(value: &Value) -> Result<u64> {
    value.as_str().with_context(|| format!("{value} is no 64-bit number"))?.parse().map_err(Into::into)
}

#[test]
fn buf_curl_leases_and_returns_a_worker_by_reflection() {
    if buf().is_none() {
        assert!(std::env::var_os("CI").is_none(), "there is no buf; `.ci/deps integration` installs it");
        eprintln!("skipped: there is no buf on this machine; `make test-integration` installs it");
        return;
    }
    with_cluster(ClusterOptions { agents: &[1], ..ClusterOptions::default() }, async |cluster| {
        // A replica's health status can lag behind its real state by up to half a second.
        until("a replica that says it serves", limits::WAIT, async || {
            let health = ask(cluster, "grpc.health.v1.Health/Check", &json!({})).await?;
            Ok((health["status"] == "SERVING").then_some(()))
        })
        .await?;

        let time = ask(cluster, "remuda.v1.ClusterService/GetTime", &json!({})).await?;
        let not_after_ms = number(&time["header"]["logTimeMs"])? + 60_000;
        let options = |id: &str| {
            Some(v1::RequestOptions { request_id: format!("curl/{id}"), not_after_ms, attempt: 1, answered_below: 0 })
        };
        let secret = Secret::random();
        let acquire = v1::AcquireWorkerRequest {
            pool: "pools/default".into(),
            job_id: "by-hand".into(),
            secret_sha256: secret.sha256(),
            request: options("1"),
            ..Default::default()
        };
        let acquire = to_json("remuda.v1.AcquireWorkerRequest", &acquire).context("a public message")?;
        let granted = ask(cluster, "remuda.v1.LeaseService/AcquireWorker", &acquire).await?;
        let worker = granted["lease"]["worker"].as_str().context("a lease")?;
        let again = ask(cluster, "remuda.v1.LeaseService/AcquireWorker", &acquire).await?;
        ensure!(again["lease"]["epoch"] == granted["lease"]["epoch"], "the retry got {again}, at first {granted}");

        let missing = json!({"name": "pools/default/workers/nobody"});
        let error = call(cluster, "remuda.v1.WorkerService/GetWorker", &missing).await?;
        let error = error.err().context("a worker that is not there was found")?;
        ensure!(error.contains("not_found") && error.contains("google.rpc.ErrorInfo"), "no details: {error}");

        let return_request = v1::ReturnWorkerRequest {
            worker: worker.to_owned(),
            job_id: "by-hand".into(),
            epoch: number(&granted["lease"]["epoch"])?,
            secret: secret.bytes().to_vec(),
            outcome: v1::JobOutcome::Success.into(),
            exit_code: None,
            not_started: false,
            agent_unreachable: false,
            after_exit: false,
            request: options("2"),
        };
        let return_request = to_json("remuda.v1.ReturnWorkerRequest", &return_request).context("a public message")?;
        let returned = ask(cluster, "remuda.v1.LeaseService/ReturnWorker", &return_request).await?;
        let name = &returned["returnName"];
        let wait = json!({"name": name, "wait": "20s"});
        until("the end of the return", limits::WAIT, async || {
            let ended = ask(cluster, "remuda.v1.LeaseService/GetReturn", &wait).await?;
            Ok((ended["ret"]["result"] == "RESULT_ACCEPTED").then_some(()))
        })
        .await?;

        let watch = json!({"startRevision": "1", "noFollow": true});
        let parts = call(cluster, "remuda.v1.EventService/WatchEvents", &watch).await?;
        let parts = parts.map_err(anyhow::Error::msg)?;
        let events: Vec<&Value> = parts.iter().filter_map(|part| part["events"].as_array()).flatten().collect();
        for kind in ["WORKER_LEASED", "WORKER_RETURNING"] {
            let count = events.iter().filter(|event| event["kind"] == kind && event["worker"] == worker).count();
            ensure!(count == 1, "{kind} is there {count} times");
        }
        Ok(())
    });
}
