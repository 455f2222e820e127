//! Tests `remuda bench` on a real cluster: its counts match the event log, it cleans up after itself, and it detects an
//! injected bug.

use std::ffi::OsString;

use anyhow::{Context as _, Result, ensure};
use remuda_wire::v1::{self, worker::State};
use serde_json::Value;

use crate::fixture::cli::Terminal;
use crate::fixture::cluster::{Cluster, ClusterOptions, limits, until, with_cluster, with_unchecked_cluster};

/// The number of calls in each phase of the benchmark.
const CALLS: u64 = 30;
/// The number of watchers in the `watch` phase.
const WATCHERS: u64 = 3;
/// The operations to benchmark, one per phase, named as in the report.
const PHASES: [&str; 7] = ["cycle", "acquire", "return", "renew", "get", "list", "watch"];

/// Returns how many calls of the operation `name` succeeded in a phase of the report. Fails if any call failed.
fn succeeded(report: &Value, phase: usize, name: &str) -> Result<u64> {
    let figures = report["legs"][phase]["figures"].as_array().with_context(|| format!("{report}"))?;
    let figure =
        figures.iter().find(|figure| figure["operation"] == name).with_context(|| format!("{name}: {report}"))?;
    ensure!(figure["failed"].as_object().is_some_and(|failed| failed.is_empty()), "{figure}");
    figure["succeeded"].as_u64().with_context(|| format!("{figure}"))
}

fn count_bench_events(events: &[v1::Event], holds: impl Fn(&v1::Event) -> bool) -> u64 {
    events.iter().filter(|event| event.worker.starts_with("pools/bench-") && holds(event)).count() as u64
}

#[test]
fn reported_counts_match_the_event_log() {
    with_cluster(ClusterOptions { agents: &[1], ..ClusterOptions::default() }, async |cluster| {
        let mut terminal = Terminal::of(cluster)?;
        // Each phase may use up its `--duration` on a busy machine.
        terminal.timeout += std::time::Duration::from_secs(20) * u32::try_from(PHASES.len())?;
        let calls = CALLS.to_string();
        let watchers = WATCHERS.to_string();
        let mut args = vec!["bench"];
        args.extend(PHASES);
        args.extend(["--clients", "4", "--count", &calls, "--duration", "20s", "--watchers", &watchers]);
        args.extend(["--workers", "8", "--agents", "2", "--connections", "2"]);
        let report = terminal.json(&args).await?;

        for (phase, name) in PHASES.iter().enumerate() {
            ensure!(report["legs"][phase]["operation"] == *name, "{report}");
            let wanted = if *name == "watch" { CALLS * WATCHERS } else { CALLS };
            ensure!(succeeded(&report, phase, name)? == wanted, "{name}: {report}");
        }
        // A phase has no CPU usage figures if an election happened during it, so require them for only one phase.
        let used = |phase: &Value, party: &str| phase["processor"][party].as_f64().is_some_and(|used| used > 0.0);
        let told = |phase: &Value| ["leaderUs", "followersUs", "clientsUs"].into_iter().all(|party| used(phase, party));
        ensure!(report["legs"].as_array().is_some_and(|legs| legs.iter().any(told)), "{report}");
        let acquired: Result<Vec<u64>> = [0, 6].into_iter().map(|phase| succeeded(&report, phase, "acquire")).collect();
        ensure!(acquired? == [CALLS, CALLS], "{report}");

        // Four phases take one lease per call. Each of the four renewing clients takes one, and one more is taken to
        // start the watches.
        let leases = 4 * CALLS + 4 + 1;
        let events = cluster.events().await?;
        let begun = count_bench_events(&events, |event| event.to() == State::Busy);
        let ended = count_bench_events(&events, |event| event.from() == State::Busy && event.to() == State::Cleaning);
        let cleaned = count_bench_events(&events, |event| event.kind == "WORKER_CLEANED");
        let verdict = &report["verdict"];
        ensure!((begun, ended, cleaned) == (leases, leases, leases + 8), "{begun} {ended} {cleaned}: {verdict}");
        for (counted, logged) in [("leases", begun), ("returns", ended), ("reports", cleaned)] {
            ensure!(verdict[counted] == logged && verdict[format!("{counted}Told")] == logged, "{counted}: {verdict}");
        }
        ensure!(verdict["sessions"] == 2 && verdict["broken"].as_array().is_some_and(Vec::is_empty), "{verdict}");
        check_streaming_mode(&terminal).await?;
        check_multi_worker_acquires(&terminal).await?;
        check_fixed_rate_mode(cluster, &terminal).await
    });
}

/// Runs the benchmark over streams. The command itself compares its counts with the events.
async fn check_streaming_mode(terminal: &Terminal) -> Result<()> {
    let mut args = vec!["bench", "cycle", "acquire", "return", "renew", "--stream"];
    let calls = CALLS.to_string();
    args.extend(["--clients", "8", "--count", &calls, "--duration", "20s", "--workers", "16", "--agents", "2"]);
    let report = terminal.json(&args).await?;
    for (phase, name) in PHASES[..4].iter().enumerate() {
        ensure!(succeeded(&report, phase, name)? == CALLS, "{name}: {report}");
    }
    ensure!(report["hosts"] == 2, "each agent has its own label: {report}");
    ensure!(report["streamed"] == true && report["verdict"]["leases"] == 3 * CALLS + 8, "{report}");
    Ok(())
}

/// Runs the benchmark with a mix of one-worker and three-worker acquires whose total demand exceeds the pool.
async fn check_multi_worker_acquires(terminal: &Terminal) -> Result<()> {
    let mut args = vec!["bench", "cycle", "--several", "3", "--wait", "30s", "--clients", "24", "--workers", "8"];
    args.extend(["--count", "200", "--duration", "20s"]);
    let report = terminal.json(&args).await?;
    let ones = succeeded(&report, 0, "acquire")?;
    let threes = succeeded(&report, 0, "acquire-several")?;
    ensure!(threes > 0 && ones + threes == 200, "{report}");
    ensure!(report["verdict"]["leases"] == ones + 3 * threes, "{report}");
    terminal.fails(2, "--several", &["bench", "--workers", "2", "--several", "3"]).await?;
    Ok(())
}

/// Checks fixed-rate mode, the table output and argument validation, and that the benchmark leaves no pool behind.
async fn check_fixed_rate_mode(cluster: &Cluster, terminal: &Terminal) -> Result<()> {
    let args = ["bench", "cycle", "--clients", "4", "--rate", "50", "--duration", "600ms", "--workers", "8"];
    let report = terminal.json(&args).await?;
    // Calls that a slow machine has not started within twice the duration are counted as `notBegun`.
    let not_begun = report["legs"][0]["notBegun"].as_u64().context("notBegun")?;
    ensure!(succeeded(&report, 0, "cycle")? + not_begun == CALLS, "{report}");
    let seconds = report["legs"][0]["figures"][0]["seconds"].as_f64().context("seconds")?;
    ensure!(seconds >= 0.58, "30 calls at 50 per second are due within 580 ms, not {seconds}");
    let table = terminal.ok(&["bench", "get", "--count", "5", "--workers", "2", "--clients", "1"]).await?;
    ensure!(table.contains("every guarantee held") && table.contains("get"), "{table}");
    terminal.fails(2, "agents", &["bench", "--workers", "5", "--agents", "6"]).await?;
    terminal.fails(2, "--rate", &["bench", "--rate", "0"]).await?;
    let pools = cluster.client.list(v1::ListPoolsRequest::default()).await?.pools;
    ensure!(pools.len() == 1, "{pools:?}");
    Ok(())
}

/// A worker that is still leased at the end is a violation, and retires only after it has been cleaned.
#[test]
#[ignore = "slow; `make test-clusters` runs it"]
fn violation_is_reported_and_the_pool_is_removed_although_a_worker_is_busy() {
    with_unchecked_cluster(ClusterOptions { agents: &[1], ..ClusterOptions::default() }, async |cluster| {
        let terminal = Terminal::of(cluster)?;
        let args = ["bench", "get", "--duration", "5s", "--workers", "2", "--clients", "1", "--clean-time", "1s"];
        let mut child = terminal.begin(&args)?;
        let list_pools = async || cluster.client.list(v1::ListPoolsRequest::default()).await;

        let pool = until("the benchmark's workers", limits::WAIT, async || {
            Ok(list_pools().await?.pools.into_iter().find(|pool| pool.workers.is_some_and(|it| it.available == 2)))
        });
        let pool = pool.await?.name;
        terminal.ok(&["acquire", "--pool", &pool]).await?;

        until("the benchmark's end", limits::WAIT * 3, async || Ok(child.try_wait()?)).await?;
        let output = terminal.end(child).await?;
        ensure!(output.err.contains("not all 2 workers became available"), "{output:?}");
        ensure!(list_pools().await?.pools.len() == 1, "the pool was left behind: {output:?}");
        Ok(())
    });
}

/// When the leader dies, calls may fail or be slow and agents reconnect, but no guarantee may be violated.
#[test]
#[ignore = "slow; `make test-clusters` runs it"]
fn guarantees_hold_when_the_leader_dies() {
    with_cluster(ClusterOptions { agents: &[1], ..ClusterOptions::fast_elections() }, async |cluster| {
        let terminal = Terminal::of(cluster)?;
        let args =
            ["bench", "--clients", "8", "--duration", "8s", "--workers", "20", "--clean-time", "20ms", "-o", "json"];
        let before = cluster.events().await?.len();
        let child = terminal.begin(&args)?;
        until("the load", limits::WAIT, async || Ok((cluster.events().await?.len() > before + 200).then_some(())))
            .await?;
        let leader = cluster.leader(None).await?;
        let term_before_failover = cluster.events().await?.last().context("an event")?.term;
        cluster.replicas[leader].kill()?;
        cluster.leader(Some(leader)).await?;
        cluster.replicas[leader].start("")?;
        let output = terminal.end(child).await?;
        ensure!(output.status == 0, "{output:?}");
        let report: Value = serde_json::from_str(&output.out)?;
        let succeeded = report["legs"][0]["figures"][0]["succeeded"].as_u64().context("a count")?;
        ensure!(succeeded > 50, "too few cycles succeeded: {report}");

        let events = cluster.events().await?;
        let leases_after_failover =
            count_bench_events(&events, |event| event.to() == State::Busy && event.term > term_before_failover);
        ensure!(leases_after_failover > 0, "the benchmark leased no worker from the new leader: {report}");
        Ok(())
    });
}

#[test]
#[ignore = "needs the executables that `make chaos-bugs` builds"]
fn detects_a_worker_given_to_two_jobs() {
    with_unchecked_cluster(ClusterOptions { agents: &[1], ..ClusterOptions::default() }, async |cluster| {
        for replica in &mut cluster.replicas {
            replica.kill()?;
            replica.set([("REMUDA_MUTANT", OsString::from("grant-held"))]);
            replica.start("")?;
        }
        until("the replicas with a bug to serve", limits::WAIT, async || {
            cluster.client.request(v1::ListPoolsRequest::default()).await?;
            Ok(Some(()))
        })
        .await?;
        // Use more clients than workers, so that some acquires find no free worker.
        let args = ["bench", "--clients", "8", "--workers", "2", "--count", "200", "--duration", "5s"];
        let output = Terminal::of(cluster)?.run(&args).await?;
        ensure!(output.status == 10 && output.err.contains("single_holder"), "{output:?}");
        ensure!(output.out.contains("BROKEN"), "{output:?}");
        Ok(())
    });
}
