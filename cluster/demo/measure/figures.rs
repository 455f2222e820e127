//! Measures return latency, failover and resource usage, using three replicas and four workers on this machine.
//!
//! Return latency is measured at the lease holder, from calling `return_worker_to_pool` after an empty job until the
//! response that the worker is clean and back in the pool. The failover gap is the time from `kill -9` of the leader to
//! the next successful acquire, which is sent immediately and retried by the client library.

use std::time::Duration;

use anyhow::Result;
use procfs::CurrentSI as _;
use remuda_client::Client;
use remuda_testbed::Fault;

use super::latencies::{format_latencies, percentile};
use super::setup::{cores, start_cluster, temp_dir};
use super::{failover, load, logs, rest};
use crate::answers::{PoolStats, one};

/// The number of returns to measure. The p99 is then based on ten samples.
const RETURN_COUNT: usize = 1_000;
/// The number of returns per block. CPU steal time is sampled after each block, which takes a few seconds.
const BLOCK_SIZE: usize = 50;
/// The default number of leader kills. With this many samples, the p99 is the second-longest gap.
pub(crate) const DEFAULT_KILLS: usize = 100;
/// The number of workers, which is the same as in the demo.
const WORKERS: u32 = 4;

/// The thresholds that the measurements are checked against.
mod limits {
    use std::time::Duration;

    /// The maximum p99 latency of the return after an empty job.
    pub(super) const MAX_RETURN_P99: Duration = Duration::from_millis(50);
    /// The maximum CPU steal time, in thousandths, at which the machine still counts as idle.
    pub(super) const MAX_STEAL_PERMILLE: u64 = 50;
}

/// Runs all benchmarks and prints the results. Returns `true` if every target is met.
pub(crate) fn measure(kills: usize) -> Result<bool> {
    let temp = temp_dir()?;
    let (cluster, runtime, client) = start_cluster(temp.path(), WORKERS)?;

    let returns = runtime.block_on(returns(&client))?;
    let stats: PoolStats = one(&cluster.cli.ask(&["pool", "stats", "default"])?, "stats")?;
    let mut gaps = Vec::new();
    for _ in 0..kills {
        let leader = failover::leader_process(&cluster)?;
        gaps.push(runtime.block_on(failover::acquire_after(Fault::Crash, leader, &client))?);
        failover::settle(&cluster)?;
    }
    let (mut leadership_transfers, failed) = runtime.block_on(load::leadership_transfers(&cluster, &client))?;
    let rest = rest::watch(&cluster, temp.path())?;
    cluster.stop()?;
    let (mut busy, rate) = under_load()?;
    let logs = logs::compare()?;

    let kind = if cfg!(debug_assertions) { "dev" } else { "release" };
    println!("{kind} build, 3 replicas, {WORKERS} workers, all on one machine with {} cores", cores());
    println!(
        "  returns                  {} of {} succeeded",
        stats.returns_succeeded,
        stats.returns_succeeded + stats.returns_failed
    );
    println!("  health checks            {} per mille passed", stats.health_pass_permille);
    println!("  reuse                    {} per mille of {} leases", stats.reuse_permille, stats.leases);
    println!("  return, empty job        {returns}");
    println!("  return at {rate:.0} a second   {}", format_latencies(&mut busy));
    println!("  gap after kill -9        {}", format_latencies(&mut gaps));
    println!("  gap of a hand-over       {}; {failed} calls failed", format_latencies(&mut leadership_transfers));
    println!("  at rest                  {rest}");
    println!("  logs, {} cycles a second{logs}", logs::RATE);
    let checks = [
        (stats.returns_failed > 0, "a return failed".to_owned()),
        (stats.health_pass_permille <= 950, "more than one health check of twenty failed".to_owned()),
        (stats.reuse_permille <= 800, "less than four leases of five were of a worker used before".to_owned()),
        (!returns.meets_target(), format!("p99 of a return is above {:?}", limits::MAX_RETURN_P99)),
        (failed > 0, "a client's call failed at a hand-over".to_owned()),
        (!rest.within_limits(), "an agent at rest takes too much".to_owned()),
        (!logs.meets_target(), "callers noticed how logs are read, or lost lines were not counted".to_owned()),
    ];
    checks.iter().filter(|(violated, _)| *violated).for_each(|(_, what)| println!("WRONG: {what}"));
    Ok(checks.iter().all(|(violated, _)| !violated))
}

/// Measures returns under concurrent load. Returns their latencies and the throughput per second.
fn under_load() -> Result<(Vec<Duration>, f64)> {
    let temp = temp_dir()?;
    let (cluster, runtime, client) = start_cluster(temp.path(), load::WORKERS)?;
    let measured = runtime.block_on(load::returns(&client))?;
    cluster.stop()?;
    Ok(measured)
}

/// Measures only returns under load and leadership transfers, and prints the results. Returns `true` if no call failed.
pub(crate) fn measure_load() -> Result<bool> {
    let (mut busy, rate) = under_load()?;
    println!("return at {rate:.0} a second: {}", format_latencies(&mut busy));
    let temp = temp_dir()?;
    let (cluster, runtime, client) = start_cluster(temp.path(), WORKERS)?;
    let (mut leadership_transfers, failed) = runtime.block_on(load::leadership_transfers(&cluster, &client))?;
    cluster.stop()?;
    println!("gap of a hand-over: {}; {failed} calls failed", format_latencies(&mut leadership_transfers));
    Ok(failed == 0)
}

/// Measures only return latency and prints it. Returns `true` if it meets the target.
pub(crate) fn measure_returns() -> Result<bool> {
    let temp = temp_dir()?;
    let (cluster, runtime, client) = start_cluster(temp.path(), WORKERS)?;
    let returns = runtime.block_on(returns(&client))?;
    cluster.stop()?;
    println!("return, empty job: {returns}");
    Ok(returns.meets_target())
}

/// Runs empty jobs one at a time and records the latency of each return.
async fn returns(client: &Client) -> Result<Returns> {
    let mut blocks = Vec::new();
    let mut latencies = Vec::with_capacity(BLOCK_SIZE);
    let mut before = steal_time()?;
    for n in 0..RETURN_COUNT {
        latencies.push(load::run_empty_job(client, format!("figure-{n}")).await?);
        if latencies.len() == BLOCK_SIZE {
            let now = steal_time()?;
            let permille = (now.0 - before.0) * 1_000 / (now.1 - before.1).max(1);
            blocks.push((std::mem::take(&mut latencies), permille));
            before = now;
        }
    }
    Ok(Returns(blocks))
}

/// Returns the machine's CPU steal time and total CPU time so far, in clock ticks.
fn steal_time() -> Result<(u64, u64)> {
    let total = procfs::KernelStats::current()?.total;
    let spent = total.user + total.nice + total.system + total.idle + total.iowait.unwrap_or(0);
    Ok((total.steal.unwrap_or(0), spent + total.steal.unwrap_or(0)))
}

/// Return latencies in chronological blocks, each with the CPU steal time during that block in thousandths.
struct Returns(Vec<(Vec<Duration>, u64)>);

impl Returns {
    /// Returns the latencies from all blocks whose CPU steal time was at most `permille` thousandths.
    fn with_steal_at_most(&self, permille: u64) -> Vec<Duration> {
        let idle = self.0.iter().filter(|(_, steal_time)| *steal_time <= permille);
        idle.flat_map(|(latencies, _)| latencies.iter().copied()).collect()
    }

    /// Returns `true` if the p99 latency meets the target while the machine was idle. If too few blocks were idle, all
    /// blocks count.
    fn meets_target(&self) -> bool {
        let mut counted = self.with_steal_at_most(limits::MAX_STEAL_PERMILLE);
        if counted.len() < RETURN_COUNT / 4 {
            counted = self.with_steal_at_most(1_000);
        }
        counted.sort_unstable();
        percentile(&counted, 990).is_some_and(|p99| *p99 <= limits::MAX_RETURN_P99)
    }
}

impl std::fmt::Display for Returns {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut all = self.with_steal_at_most(1_000);
        let mut idle = self.with_steal_at_most(limits::MAX_STEAL_PERMILLE);
        let steal_time: Vec<String> = self.0.iter().map(|(_, steal_time)| format!("{}", steal_time / 10)).collect();
        write!(f, "{}", format_latencies(&mut all))?;
        if idle.len() < all.len() {
            write!(f, "\n    others took {} % of the processors' time, block by block", steal_time.join(", "))?;
        }
        if !idle.is_empty() && idle.len() < all.len() {
            write!(f, "\n    while they took little: {}", format_latencies(&mut idle))?;
        }
        Ok(())
    }
}
