//! Tests that data directories written by earlier releases open with all their pools, workers, leases, returns and
//! events.
//!
//! Each fixture contains the directories of three replicas and the last responses that the release gave about them. At
//! first only one replica is started. Without a leader, log time does not advance, so its state must match exactly.
//! Then the others start, and the cluster must keep working.
//!
//! # Invariants
//!
//! * The replicas use their original ports, which are stored in their data. The test reserves these ports, so that no
//!   other test's replica can respond there.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use remuda_client::Client;
use remuda_testbed::{Directory, Ports, ReplicaOptions, ReplicaSet, settings};
use remuda_wire::json::to_json;
use remuda_wire::v1;
use serde_json::Value;

use super::releases::{self, Release};
use crate::fixture::cli::Terminal;
use crate::fixture::cluster::{limits, run_test, until};
use crate::fixture::history::all_events;
use remuda_tests::support::program;

/// Fields that are not compared, because they depend on the current time or on the responding replica.
const VOLATILE_FIELDS: [&str; 3] = ["header", "remaining", "renewAfter"];
/// The most by which the wall clock and log time can differ where the wall clock is used.
const TWO_TICKS_SECONDS: f64 = 0.2;

#[test]
fn opens_data_directories_of_every_release() {
    for release in releases::all() {
        run_test(async { check_release_data(&release).await.with_context(|| format!("release {}", release.name)) });
    }
}

async fn check_release_data(release: &Release) -> Result<()> {
    let directory = Directory::new("remuda-cluster-")?;
    let unpacked = Command::new("tar").arg("-xzf").arg(release.data()).arg("-C").arg(directory.path()).status()?;
    ensure!(unpacked.success(), "{} does not unpack", release.data().display());
    let expected = directory.path().join("expected");
    let status = read(&expected, "status.json")?;
    let first = status["replicas"][0]["clientEndpoint"].as_str().and_then(|endpoint| endpoint.rsplit(':').next());
    let first = first.context("where replica 1 served clients")?.parse()?;
    let ports = until("the replicas' ports to be free", limits::WAIT, async || Ok(Ports::block(first))).await?;
    let options = ReplicaOptions { elections: settings::PRODUCTION, ..ReplicaOptions::default() };
    let mut set = ReplicaSet::new(program::path(), directory, ports, options)?;

    set.replicas[0].start("")?;
    check_state_matches(&Client::new([set.ports.client(1)])?, &status, &expected).await?;

    set.replicas[1..].iter_mut().try_for_each(|replica| replica.start(""))?;
    check_cluster_continues(&set.endpoints, &expected).await
}

fn read(expected: &Path, name: &str) -> Result<Value> {
    serde_json::from_str(&fs::read_to_string(expected.join(name))?).with_context(|| name.to_owned())
}

/// Checks that a single replica reaches the recorded revision and digest, and lists the same pools, workers and returns
/// as the release did.
async fn check_state_matches(client: &Client, status: &Value, expected: &Path) -> Result<()> {
    let before = &status["replicas"][0];
    until("the last entry to be applied", limits::WAIT, async || {
        let now = client.request(v1::GetClusterStatusRequest {}).await?;
        let own = now
            .replicas
            .iter()
            .find(|replica| before["id"].as_str() == Some(&*replica.id.to_string()))
            .context("it is a member")?;
        let same = before["applied"].as_str() == Some(&*own.applied.to_string()) && before["digest"] == own.digest;
        ensure!(same, "{own:?} instead of {before}");
        Ok(Some(()))
    })
    .await?;
    let read_options = Some(v1::ReadOptions { consistency: v1::Consistency::Stale.into(), ..Default::default() });
    let pools = client.list(v1::ListPoolsRequest { read: read_options, ..Default::default() }).await?;
    let workers = client.list(v1::ListWorkersRequest { read: read_options, ..Default::default() }).await?;
    let returns = client.list(v1::ListReturnsRequest { read: read_options, ..Default::default() }).await?;
    for (name, now) in [
        ("pools.json", to_json("remuda.v1.ListPoolsResponse", &pools)),
        ("workers.json", to_json("remuda.v1.ListWorkersResponse", &workers)),
        ("returns.json", to_json("remuda.v1.ListReturnsResponse", &returns)),
    ] {
        check_fields_preserved(name, &read(expected, name)?, &now.context("a public message")?)?;
    }
    Ok(())
}

/// Checks that the full cluster still has its events, that the stored lease can be renewed and returned, and that it
/// accepts new writes.
async fn check_cluster_continues(endpoints: &[String], expected: &Path) -> Result<()> {
    let client = Client::new(endpoints)?;
    let events = until("a leader", limits::WAIT, async || all_events(&client).await.map(Some)).await?;
    for (number, line) in fs::read_to_string(expected.join("events.jsonl"))?.lines().enumerate() {
        let now = events.get(number).and_then(|event| to_json("remuda.v1.Event", event));
        check_fields_preserved(&format!("event {number}"), &serde_json::from_str(line)?, &now.context("it is gone")?)?;
    }
    let terminal = Terminal::with(program::path(), endpoints.join(","), expected)?;
    let lease = expected.join("lease.json").display().to_string();
    terminal.ok(&["renew", "--lease-file", &lease]).await?;
    terminal.ok(&["return", "--lease-file", &lease, "--no-wait"]).await?;
    terminal.ok(&["pool", "create", "later"]).await.map(drop)
}

/// Checks that every field of `before` has the same value in `now`. Later releases may only add fields.
fn check_fields_preserved(path: &str, before: &Value, now: &Value) -> Result<()> {
    match (before, now) {
        (Value::Object(before), Value::Object(now)) => {
            for (name, before) in before.iter().filter(|(name, _)| !VOLATILE_FIELDS.contains(&name.as_str())) {
                check_fields_preserved(&format!("{path}.{name}"), before, now.get(name).unwrap_or(&Value::Null))?;
            }
        }
        (Value::Array(before), Value::Array(now)) => {
            ensure!(before.len() == now.len(), "{path} had {} items and has {}", before.len(), now.len());
            for (number, (before, now)) in before.iter().zip(now).enumerate() {
                check_fields_preserved(&format!("{path}[{number}]"), before, now)?;
            }
        }
        // Releases before 0.6.0 showed the times of a return in log time, which advances in ticks.
        (Value::String(before), Value::String(now)) if is_time_of_return(path) => {
            let [old, new] = [before, now].map(|text| text.trim_end_matches('s').parse::<f64>());
            ensure!((old? - new?).abs() <= TWO_TICKS_SECONDS, "{path} was {before} and is {now}");
        }
        _ => ensure!(before == now || (now.is_null() && is_unset(before)), "{path} was {before} and is {now}"),
    }
    Ok(())
}

fn is_time_of_return(path: &str) -> bool {
    path.starts_with("returns.json")
        && !path.contains(".receipt")
        && (path.ends_with(".took") || path.ends_with(".after"))
}

/// Returns `true` for the default values that the CLI prints for unset fields, and that canonical JSON omits.
fn is_unset(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(value) => !value,
        Value::Number(value) => value.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty() || text == "0" || text.ends_with("_UNSPECIFIED"),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
    }
}
