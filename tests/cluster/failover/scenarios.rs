//! Runs the client scenarios shared by all languages while leaders are killed one after another.
//!
//! ```text
//!   src/clients/scenarios.json ──┬── this file (the Rust library, all scenarios concurrently)
//!                                └── src/clients/python/tests/test_scenarios.py
//! ```
//!
//! Add new scenarios to the JSON file, so that every client runs them.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures_util::future::try_join_all;
use remuda_client::execution::Output;
use remuda_client::{Acquire, Client, Lease, WatchItem, WatchOptions, WatchStart};
use remuda_wire::v1::JobOutcome;
use serde::Deserialize;
use tokio::process::Command;

use crate::fixture::cluster::{Cluster, ClusterOptions, limits, with_cluster};

const SCENARIOS_JSON: &str = include_str!("../../../src/clients/scenarios.json");
/// The pause between leader kills, in which clients can make progress.
const KILL_INTERVAL: Duration = Duration::from_secs(2);
/// The timeout for the Python client's tests, in seconds. It must be shorter than the timeout for the whole test.
const PYTHON_TIMEOUT_SECONDS: &str = "70";

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Scenario {
    scenario: String,
    steps: Vec<Step>,
}

/// One step of a scenario. Steps refer to leases by names that are local to the scenario.
#[derive(Debug, Deserialize)]
#[serde(tag = "do", rename_all = "lowercase")]
enum Step {
    /// Acquires one or more workers in a single request.
    Lease(Wanted),
    /// Runs a shell script and waits for it to exit.
    Run(Run),
    /// Returns the lease's worker and waits until it has been cleaned successfully.
    Return { of: String },
    /// Checks that the lease's events of the listed kinds are exactly this sequence.
    Events { of: String, kinds: Vec<String> },
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Wanted {
    /// The names to give the leases, one for each worker to acquire.
    #[serde(rename = "as")]
    names: Vec<String>,
    /// The pool to acquire from. Defaults to `default`.
    pool: Option<String>,
    /// The name of an earlier lease, to acquire the same worker that it had.
    worker_of: Option<String>,
    #[serde(default)]
    selector: String,
    /// How long to wait for a worker, in seconds. Defaults to 60.
    wait: Option<u64>,
    /// The lease's time to live, in seconds.
    ttl: Option<u64>,
    /// The expected error reason, if the acquire should fail.
    fails: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Run {
    on: String,
    script: String,
    input: Option<String>,
    /// The complete expected standard output.
    #[serde(default)]
    output: String,
    /// The expected exit code, or the negated signal number if the script should be killed.
    #[serde(default)]
    status: i32,
}

#[test]
fn rust_client_scenarios_pass_while_leaders_are_killed() {
    with_cluster(ClusterOptions { agents: &[4], ..ClusterOptions::fast_elections() }, async |cluster| {
        while_leaders_die(cluster, false).await
    });
}

/// Run by `make test-clusters`. In other test runs, the Python client runs the scenarios on its own cluster.
#[test]
#[ignore = "installs the Python client"]
fn rust_and_python_scenarios_pass_while_leaders_are_killed() {
    with_cluster(ClusterOptions { agents: &[4], ..ClusterOptions::fast_elections() }, async |cluster| {
        while_leaders_die(cluster, true).await
    });
}

async fn while_leaders_die(cluster: &mut Cluster, with_python: bool) -> Result<()> {
    let scenarios: Vec<Scenario> = serde_json::from_str(SCENARIOS_JSON)?;
    let client = cluster.client.clone();
    let python = if with_python { Some(python(cluster)?) } else { None };
    let mut deaths = 0;
    let played = async {
        let ours = try_join_all(scenarios.iter().map(|scenario| run_scenario(&client, scenario)));
        tokio::try_join!(ours, succeeds(python))
    };
    tokio::select! {
        failed = kill_leaders(cluster, &mut deaths) => failed?,
        played = played => { played?; }
    }
    ensure!(deaths > 1, "only {deaths} leaders were killed during the test");
    for replica in cluster.replicas.iter_mut().filter(|replica| replica.pid().is_none()) {
        replica.start("")?;
    }
    Ok(())
}

/// Kills the leader and restarts it once another has been elected, in an endless loop.
async fn kill_leaders(cluster: &mut Cluster, deaths: &mut usize) -> Result<()> {
    loop {
        let leader = cluster.leader(None).await?;
        cluster.replicas[leader].kill()?;
        *deaths += 1;
        cluster.leader(Some(leader)).await?;
        cluster.replicas[leader].start("")?;
        tokio::time::sleep(KILL_INTERVAL).await;
    }
}

/// Builds the command that runs the scenarios with the Python client.
fn python(cluster: &Cluster) -> Result<Command> {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").context("cargo, or .ci/test, says where the package is")?;
    // On expiry, `timeout` also stops every process that the script has started.
    let mut command = Command::new("timeout");
    command
        .arg(PYTHON_TIMEOUT_SECONDS)
        .arg(Path::new(&package).join("../src/clients/python/test"))
        .arg("tests/test_scenarios.py");
    command.env("REMUDA_ENDPOINTS", cluster.endpoints()).env("REMUDA_TEST_FOLDER", cluster.directory());
    command.stdin(Stdio::null());
    Ok(command)
}

async fn succeeds(command: Option<Command>) -> Result<()> {
    let Some(mut command) = command else { return Ok(()) };
    let ended = command.output().await?;
    let output = [ended.stdout, ended.stderr].map(|text| String::from_utf8_lossy(&text).into_owned()).concat();
    ensure!(ended.status.success(), "{}: {output}", ended.status);
    println!("{output}");
    Ok(())
}

async fn run_scenario(client: &Client, scenario: &Scenario) -> Result<()> {
    let mut leases = BTreeMap::new();
    for (number, step) in scenario.steps.iter().enumerate() {
        let done = match step {
            Step::Lease(wanted) => lease(client, &mut leases, (&job_id_for_step(scenario, number), wanted)).await,
            Step::Run(command) => run(client, find_lease(&leases, &command.on)?, command, number).await,
            Step::Return { of } => return_and_wait(client, find_lease(&leases, of)?).await,
            Step::Events { of, kinds } => read_events(client, find_lease(&leases, of)?, kinds).await,
        };
        done.with_context(|| format!("{}: {step:?}", scenario.scenario))?;
    }
    Ok(())
}

fn find_lease<'a>(leases: &'a BTreeMap<String, Lease>, name: &str) -> Result<&'a Lease> {
    leases.get(name).with_context(|| format!("the scenario has no lease {name}"))
}

/// Returns a unique job ID for a step of a scenario.
fn job_id_for_step(scenario: &Scenario, number: usize) -> String {
    let letters = scenario.scenario.chars().map(|letter| if letter.is_ascii_alphanumeric() { letter } else { '-' });
    format!("{}-{number}", letters.collect::<String>())
}

async fn lease(client: &Client, leases: &mut BTreeMap<String, Lease>, (job, wanted): (&str, &Wanted)) -> Result<()> {
    let source = match &wanted.worker_of {
        Some(name) => find_lease(leases, name)?.worker().to_string(),
        None => format!("pools/{}", wanted.pool.as_deref().unwrap_or("default")),
    };
    let wait = Duration::from_secs(wanted.wait.unwrap_or(60));
    let mut acquire = Acquire::new(source, job.parse()?).wait(wait).selector(wanted.selector.as_str());
    acquire.ttl = wanted.ttl.map(Duration::from_secs);
    let count = u32::try_from(wanted.names.len())?;
    match (client.acquire_all(&acquire, count).await, &wanted.fails) {
        (Ok(granted), None) => {
            ensure!(granted.len() == wanted.names.len(), "{granted:?}");
            leases.extend(wanted.names.iter().cloned().zip(granted));
        }
        (Err(error), Some(reason)) => ensure!(error.is(reason), "{}: {error}", error.reason()),
        (Ok(granted), Some(_)) => bail!("granted: {granted:?}"),
        (Err(error), None) => return Err(error.into()),
    }
    Ok(())
}

async fn run(client: &Client, lease: &Lease, wanted: &Run, number: usize) -> Result<()> {
    let execution = client.execution_with_id(lease.key(), format!("step-{number}"))?;
    let command = ["sh", "-c", wanted.script.as_str()].map(str::to_owned).to_vec();
    execution.start(command, HashMap::new(), wanted.input.is_some()).await?;
    if let Some(input) = &wanted.input {
        execution.write(0, input.as_bytes(), true).await?;
    }
    let mut output = Vec::new();
    let mut attachment = execution.attach();
    let status = loop {
        match attachment.next().await.context("the output ended without a status")?? {
            Output::Stdout(bytes) => output.extend(bytes),
            Output::Stderr(_) => {}
            Output::Dropped(bytes) => bail!("{bytes} bytes were lost"),
            Output::Exit(status) => break status,
        }
    };
    let output = String::from_utf8(output)?;
    let ended = if status.signal == 0 { status.code } else { -status.signal };
    ensure!((ended, &output) == (wanted.status, &wanted.output), "{status:?}: {output}");
    Ok(())
}

async fn return_and_wait(client: &Client, lease: &Lease) -> Result<()> {
    let name = client.begin_return(lease.key(), JobOutcome::Success).await?;
    client.finish_return(&name, limits::WAIT).await?;
    Ok(())
}

async fn read_events(client: &Client, lease: &Lease, kinds: &[String]) -> Result<()> {
    let parent = lease.worker().to_string();
    let mut changes = client.watch(WatchOptions { parent, from: WatchStart::Revision(1), ..WatchOptions::default() });
    let mut seen: Vec<String> = Vec::new();
    while seen.last() != kinds.last() {
        if let WatchItem::Events { events, .. } = changes.next().await.context("the watch ended")?? {
            let ours = events.into_iter().filter(|event| event.epoch == lease.epoch() && kinds.contains(&event.kind));
            seen.extend(ours.map(|event| event.kind));
        }
    }
    ensure!(seen == kinds, "{seen:?}");
    Ok(())
}
