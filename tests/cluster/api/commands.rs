//! Tests the CLI behavior that scripts rely on when they run jobs, manage pools and transfer leadership.
//!
//! Operator actions on workers are tested in `operators.rs`.

use anyhow::{Context as _, Result, ensure};
use prost_reflect::DynamicMessage;
use remuda_wire::json::descriptors;
use remuda_wire::v1;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::api::cluster_health::wait_until_healthy;
use crate::fixture::cli::Terminal;
use crate::fixture::cluster::{Cluster, ClusterOptions, POOL, limits, processes_with, until, with_cluster};

/// A pools file with one existing pool and one new pool.
const POOLS: &str = "\
[[pool]]
name = \"default\"
[pool.lease]
ttl = \"45s\"
[[pool]]
name = \"second\"
description = \"the second\"
";
/// A pools file with errors on lines 4 and 7.
const INVALID_POOLS: &str = "\
[[pool]]
name = \"default\"
[pool.lease]
ttl = \"45\"
[[pool]]
name = \"second\"
nonsense = 1
";

#[test]
fn run_propagates_the_exit_status_and_returns_the_worker() {
    with_cluster(ClusterOptions::default(), async |cluster| {
        let terminal = Terminal::of(cluster)?;
        let run = async |status: i32, args: &[&str]| {
            let mut line = vec!["run", "--pool", "default", "--"];
            line.extend(args);
            let output = terminal.run(&line).await?;
            ensure!(output.status == status, "{args:?} should exit with {status}: {output:?}");
            Ok(output)
        };
        let output = run(0, &["sh", "-c", "echo out; echo err >&2; cat"]).await?;
        ensure!(output.out == "out\n" && output.err.contains("err\n"), "{output:?}");
        run(7, &["sh", "-c", "exit 7"]).await?;
        run(137, &["sh", "-c", "kill -9 $$"]).await?;
        run(143, &["sh", "-c", "kill -15 $$"]).await?;
        ensure!(run(127, &["no-such-command-4219"]).await?.err.contains("NOT_FOUND"));
        ensure!(run(126, &["/dev/null"]).await?.err.contains("NOT_EXECUTABLE"));
        terminal.fails(125, "POOL_NOT_FOUND", &["run", "--pool", "nowhere", "--", "true"]).await?;
        let none = ["run", "--pool", "default", "--selector", "no=such", "--wait", "100ms", "--", "true"];
        terminal.fails(125, "no worker", &none).await?;
        terminal.ok(&["run", "--pool", "default", "--wait-clean", "--", "true"]).await?;
        check_interrupt(cluster, &terminal).await
    });
}

/// Checks that Ctrl-C stops the job and returns the worker.
async fn check_interrupt(cluster: &Cluster, terminal: &Terminal) -> Result<()> {
    let stray = format!("4220.{}", std::process::id());
    let child = terminal.begin(&["run", "--pool", "default", "--job", "cut", "--ttl", "10m", "--", "sleep", &stray])?;
    // The `remuda run` process also has the marker in its command line, so wait for a second match.
    let runs = async || Ok((processes_with(&stray).len() > 1).then_some(()));
    until("the job", limits::WAIT, runs).await?;
    let pid = i32::try_from(child.id().context("it runs")?)?;
    kill_process(Pid::from_raw(pid).context("a process")?, Signal::INT)?;
    let output = terminal.end(child).await?;
    ensure!(output.status == 130, "{output:?}");
    cluster.all_available().await?;
    ensure!(processes_with(&stray).is_empty(), "the job still runs");
    let events = cluster.events().await?;
    let lease =
        events.iter().find(|event| event.kind == "WORKER_LEASED" && event.job_id == "cut").context("a lease")?;
    let returned = events.iter().find(|event| event.kind == "WORKER_RETURNING" && event.epoch == lease.epoch);
    ensure!(returned.is_some_and(|event| event.cause == "RETURNED"), "{returned:?}");
    Ok(())
}

/// Checks that `json` is the canonical JSON of the message type `name`, ignoring empty lists, by parsing and
/// reserializing it.
fn check_canonical_json(name: &str, json: &Value) -> Result<()> {
    let kind = descriptors().get_message_by_name(name).with_context(|| name.to_owned())?;
    let message = DynamicMessage::deserialize(kind, json).with_context(|| format!("{name}: {json}"))?;
    let again = serde_json::to_value(&message)?;
    ensure!(again == without_empty_lists(json), "{name}: {json}\nis canonically {again}");
    Ok(())
}

fn without_empty_lists(json: &Value) -> Value {
    match json {
        Value::Object(fields) => {
            let filled = fields.iter().filter(|(_, value)| value.as_array().is_none_or(|list| !list.is_empty()));
            Value::Object(filled.map(|(name, value)| (name.clone(), without_empty_lists(value))).collect())
        }
        Value::Array(items) => items.iter().map(without_empty_lists).collect(),
        plain => plain.clone(),
    }
}

#[test]
fn pools_and_leadership_are_changed_from_the_command_line() {
    with_cluster(ClusterOptions::default(), async |cluster| {
        let terminal = Terminal::of(cluster)?;
        check_output_formats(&terminal).await?;
        check_pool_apply(cluster, &terminal).await?;
        check_leader_transfer(cluster, &terminal).await?;
        check_reflection(cluster).await
    });
}

/// Checks the `-o json` output of the list and get commands.
async fn check_output_formats(terminal: &Terminal) -> Result<()> {
    terminal.ok(&["run", "--pool", "default", "--wait-clean", "--", "true"]).await?;
    for (args, name) in [
        (&["pool", "list"][..], "remuda.v1.ListPoolsResponse"),
        (&["pool", "get", "default"], "remuda.v1.GetPoolResponse"),
        (&["pool", "stats", "default"], "remuda.v1.GetPoolStatsResponse"),
        (&["worker", "list"], "remuda.v1.ListWorkersResponse"),
        (&["worker", "get", "w-1"], "remuda.v1.GetWorkerResponse"),
        (&["returns", "list"], "remuda.v1.ListReturnsResponse"),
        (&["cluster", "status"], "remuda.v1.GetClusterStatusResponse"),
        (&["events", "--since", "1"], "remuda.v1.WatchEventsResponse"),
    ] {
        check_canonical_json(name, &terminal.json(args).await?)?;
    }
    let workers = terminal.json(&["worker", "list"]).await?;
    ensure!(workers["workers"][0]["name"] == "pools/default/workers/w-1", "{workers}");
    let status = terminal.json(&["cluster", "status"]).await?;
    ensure!(status["leaderId"].is_string() && status["replicas"].as_array().is_some_and(|r| r.len() == 3), "{status}");
    for format in ["table", "jsonl", "yaml"] {
        let out = terminal.ok(&["worker", "list", "-o", format]).await?;
        ensure!(out.contains("w-1") && out.contains("w-2"), "{format}: {out}");
    }
    Ok(())
}

/// Checks `pool apply` (dry run, real run and repeated run), stale etags, and deleting a pool that still has workers.
async fn check_pool_apply(cluster: &Cluster, terminal: &Terminal) -> Result<()> {
    let file = tempfile::Builder::new().suffix(".toml").tempfile_in(cluster.directory())?;
    std::fs::write(file.path(), POOLS)?;
    let path = file.path().display().to_string();
    let before = terminal.json(&["pool", "get", "default"]).await?;
    let out = terminal.ok(&["pool", "apply", "-f", &path, "--dry-run"]).await?;
    for word in ["pools/default updated (dry run)", "lease.ttl: \"30s\" -> \"45s\"", "pools/second created (dry run)"] {
        ensure!(out.contains(word), "{word}: {out}");
    }
    ensure!(terminal.json(&["pool", "get", "default"]).await?["pool"] == before["pool"], "a dry run had an effect");
    terminal.fails(3, "POOL_NOT_FOUND", &["pool", "get", "second"]).await?;
    let out = terminal.ok(&["pool", "apply", "-f", &path]).await?;
    ensure!(out.contains("pools/default updated\n") && out.contains("pools/second created\n"), "{out}");
    let out = terminal.ok(&["pool", "apply", "-f", &path]).await?;
    ensure!(out == "pools/default unchanged\npools/second unchanged\n", "{out}");
    std::fs::write(file.path(), INVALID_POOLS)?;
    let err = terminal.fails(2, "", &["pool", "apply", "-f", &path]).await?;
    for word in [format!("{path}:4: pool.lease.ttl"), format!("{path}:7: pool.nonsense")] {
        ensure!(err.contains(&word), "{word}: {err}");
    }

    let etag = before["pool"]["etag"].as_str().context("an etag")?.to_owned();
    let name = || POOL.to_owned();
    let pool = v1::Pool { name: name(), etag: etag.clone(), ..Default::default() };
    let read = None;
    let stale = cluster.client.write(v1::UpdatePoolRequest { pool: Some(pool), ..Default::default() }).await;
    let error = stale.err().context("an update with a stale etag was taken")?;
    ensure!(error.is("ETAG_MISMATCH") && error.fact("presented_etag") == Some(etag.as_str()), "{error:?}");
    let now = cluster.client.request(v1::GetPoolRequest { name: name(), read }).await?.pool.context("a pool")?;
    ensure!(error.fact("current_etag") == Some(now.etag.as_str()), "{error:?} {now:?}");
    terminal.fails(4, "ETAG_MISMATCH", &["pool", "delete", "second", "--etag", "99"]).await?;
    terminal.fails(4, "POOL_NOT_EMPTY", &["pool", "delete", "default"]).await?;
    terminal.ok(&["pool", "delete", "second"]).await?;
    terminal.fails(3, "POOL_NOT_FOUND", &["pool", "delete", "second"]).await?;
    Ok(())
}

async fn check_leader_transfer(cluster: &Cluster, terminal: &Terminal) -> Result<()> {
    let leader = cluster.leader(None).await?;
    let next = ((leader + 1) % 3 + 1).to_string();
    let answer = terminal.json(&["cluster", "transfer", "--to", &next]).await?;
    ensure!(answer["leaderId"] == next.as_str(), "{answer}");
    let now = cluster.leader(Some(leader)).await?;
    ensure!((now + 1).to_string() == next, "{now} leads");
    // Repeating the transfer must succeed, because a caller may have lost the first response.
    terminal.ok(&["cluster", "transfer", "--to", &next]).await?;
    terminal.fails(3, "REPLICA_NOT_FOUND", &["cluster", "transfer", "--to", "9"]).await?;
    terminal.ok(&["cluster", "transfer"]).await?;
    cluster.leader(Some(now)).await?;
    wait_until_healthy(terminal).await
}

/// Checks that the agent's execution port supports gRPC reflection.
async fn check_reflection(cluster: &Cluster) -> Result<()> {
    let endpoint = cluster.ports.executions(1);
    let services = crate::api::third_party_clients::services(&endpoint, None).await?;
    let Some(services) = services else { return Ok(()) };
    ensure!(services.contains("remuda.agent.v1.ExecutionService"), "{services}");
    ensure!(!services.contains("remuda.raft"), "{services}");
    Ok(())
}
