//! Benchmarks Remuda by running `remuda bench` against three on-disk replicas with default settings.
//!
//! ```text
//!   change       remuda bench acquire: one command, one commit
//!   cycle        remuda bench cycle: acquire, return and the simulated agent's report, one commit each
//!   read         remuda bench get: one unary call
//!   failover     remuda bench acquire while the leader is killed: the slowest acquire is the write gap
//!   client-freeze   the same while the leader is frozen
//!   connection   remuda bench get with few and with many connections: the extra memory per connection
//!   crash, freeze   UpdatePool through a follower, as described in `failover`
//! ```
//! The system `remuda` uses unary calls, and `streamed` uses request streams against the same replicas. An earlier
//! release is measured with its own `remuda bench`.
//!
//! `remuda bench` checks the guarantees after each measurement, and a violation aborts the comparison.

use std::cell::RefCell;
use std::path::Path;
use std::rc::Rc;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use procfs::process::Process;
use remuda_testbed::Fault;
use remuda_wire::v1;
use remuda_wire::v1::pool_service_client::PoolServiceClient;
use serde_json::Value;
use tonic::transport::Endpoint;

use crate::failover;
use crate::figure::{Benchmark, CONNECTIONS, System};
use crate::processor::{CpuMeter, MeasuredProcesses};
use crate::replicas::Replicas;
use crate::rows::{Costs, Measurement};
use crate::sync_delay::SyncDelay;

/// The load for the failover benchmark. The rate keeps an acquire pending throughout, without exhausting the workers.
const FAILOVER_ARGS: [&str; 9] =
    ["acquire", "--clients", "1", "--rate", "100", "--duration", "5s", "--workers", "1000"];
/// The delay between the start of the load and killing the leader.
const KILL_DELAY: Duration = Duration::from_secs(1);
/// The pool size for the connection benchmark, small enough that the workers' memory is negligible.
const FEW_WORKERS: &str = "10";

/// A Remuda cluster under test, called with either unary or streaming requests.
pub(crate) struct Remuda {
    replicas: Rc<RefCell<Replicas>>,
    workers: u32,
    streamed: bool,
}

impl Remuda {
    /// Starts three replicas in `directory` for unary calls. `secure` enables TLS and accounts.
    pub(crate) fn start(
        program: &Path,
        directory: &Path,
        workers: u32,
        secure: bool,
        sync_delay: Option<&SyncDelay>,
    ) -> Result<Self> {
        let replicas = Rc::new(RefCell::new(Replicas::start_with_delay(program, directory, secure, sync_delay)?));
        Ok(Self { replicas, workers, streamed: false })
    }

    /// Returns a handle that calls the same replicas with request streams.
    pub(crate) fn streamed(&self) -> Self {
        Self { replicas: Rc::clone(&self.replicas), workers: self.workers, streamed: true }
    }
}

impl System for Remuda {
    fn measure(&mut self, figure: Benchmark, clients: u32, time: Duration) -> Result<Measurement> {
        let mut replicas = self.replicas.borrow_mut();
        replicas.ensure_running()?;
        let operation = match figure {
            Benchmark::Change => "acquire",
            Benchmark::Cycle | Benchmark::SlowCycle => "cycle",
            Benchmark::Read => "get",
            Benchmark::Failover => return failover_under_load(&mut replicas, Fault::Crash),
            Benchmark::ClientFreeze => return failover_under_load(&mut replicas, Fault::Freeze),
            Benchmark::Crash => return measure_failover(&mut replicas, Fault::Crash),
            Benchmark::Freeze => return measure_failover(&mut replicas, Fault::Freeze),
            Benchmark::Connection => return connection(&replicas, clients, time),
            Benchmark::Echo | Benchmark::Sync | Benchmark::SlowSync => {
                bail!("Remuda does not support the {figure:?} benchmark")
            }
        };
        let leader = replicas.wait_for_leader()?;
        let mut followers = replicas.processes();
        let leading = followers.remove(leader);
        let clients = clients.to_string();
        let duration = format!("{}ms", time.as_millis());
        let workers = self.workers.to_string();
        let connections = CONNECTIONS.to_string();
        let mut args = vec![operation, "--clients", &clients, "--duration", &duration, "--workers", &workers];
        args.extend(["--connections", &connections]);
        args.extend(self.streamed.then_some("--stream"));
        let (report, meter) = run_load(&replicas, &args, |clients| {
            CpuMeter::begin(MeasuredProcesses { leader: leading, followers, clients }, time)
        })?;
        let mut measured = read(&report, operation)?;
        // Skip the CPU time for acquires, which are measured in phases with returns in between, and after a leader
        // change, when the sampled process did not do all of the leader's work.
        if figure != Benchmark::Change && replicas.wait_for_leader()? == leader {
            measured.costs.processor = Some(meter.end(measured.per_second)?);
        }
        Ok(measured)
    }
}

/// Runs `remuda bench` with `args`, which start with the operation. Calls `begin` with its process id when the load
/// starts.
fn run_load<T>(replicas: &Replicas, args: &[&str], begin: impl FnOnce(u32) -> T) -> Result<(Value, T)> {
    let first = format!("{} with ", args[0]);
    let mut begin = Some(begin);
    let mut begun = None;
    let report = replicas.run_cli_with_stderr(&[&["bench"], args].concat(), |process, line| {
        if line.starts_with(&first)
            && let Some(begin) = begin.take()
        {
            begun = Some(begin(process));
        }
    })?;
    let build = if cfg!(debug_assertions) { "dev" } else { "release" };
    ensure!(report["build"] == build, "this is a {build} build, and `remuda` a {} build", report["build"]);
    Ok((report, begun.context("`remuda bench` did not say when its load began")?))
}

/// Measures how long the followers accept no writes after a fault of the leader.
fn measure_failover(replicas: &mut Replicas, fault: Fault) -> Result<Measurement> {
    const POOL: &str = "failover";
    replicas.run_cli(&["pool", "create", POOL])?;
    let leader = replicas.wait_until_caught_up()?;
    let measured = tokio::runtime::Runtime::new()?.block_on(async {
        let connect = |replica| anyhow::Ok(Endpoint::from_shared(replicas.client_url(replica)?)?.connect_lazy());
        let followers = [connect((leader + 1) % 3)?, connect((leader + 2) % 3)?];
        let write = |attempt: u32| {
            let mut client = PoolServiceClient::new(followers[attempt as usize % 2].clone());
            // Each attempt sets a different value, so that none can be answered without a write.
            let spec = v1::PoolSpec { max_uses: u64::from(attempt) + 1, ..Default::default() };
            let pool = v1::Pool { name: format!("pools/{POOL}"), spec: Some(spec), ..Default::default() };
            let request = v1::UpdatePoolRequest { pool: Some(pool), ..Default::default() };
            async move { Ok(client.update_pool(request).await.map(drop)?) }
        };
        failover::measure(fault, replicas.processes()[leader], write).await
    })?;
    if fault == Fault::Crash {
        replicas.kill(leader);
        replicas.begin(leader, &[])?;
    }
    replicas.wait_until_caught_up()?;
    replicas.run_cli(&["pool", "delete", POOL])?;
    Ok(measured)
}

/// Measures the slowest acquire of Remuda's own client when the leader fails. The leader is restarted
/// afterward.
fn failover_under_load(replicas: &mut Replicas, fault: Fault) -> Result<Measurement> {
    let leader = replicas.wait_until_caught_up()?;
    let process = replicas.processes()[leader];
    let (report, killed) = run_load(replicas, &FAILOVER_ARGS, |_| {
        thread::spawn(move || {
            thread::sleep(KILL_DELAY);
            fault.inject(process)
        })
    })?;
    killed.join().expect("killing does not panic")?;
    replicas.kill(leader);
    replicas.begin(leader, &[])?;
    replicas.wait_until_caught_up()?;
    let gap = figure(&report["legs"][0], FAILOVER_ARGS[0])?["latency"]["maxUs"].as_f64();
    let costs = Costs { gap_us: Some(gap.with_context(|| format!("{report}"))?), ..Costs::default() };
    Ok(Measurement { costs, ..read(&report, FAILOVER_ARGS[0])? })
}

/// Measures the memory per additional connection, using fresh replicas under a constant load.
fn connection(template: &Replicas, clients: u32, time: Duration) -> Result<Measurement> {
    let directory = tempfile::tempdir_in(template.directory())?;
    let replicas = template.start_another(directory.path())?;
    let clients = clients.to_string();
    let duration = format!("{}ms", time.as_millis());
    let under_load = |connections: &str| {
        let args = [
            "get",
            "--clients",
            &clients,
            "--duration",
            &duration,
            "--workers",
            FEW_WORKERS,
            "--connections",
            connections,
        ];
        let processes = replicas.processes();
        let (report, sampler) = run_load(&replicas, &args, |_| {
            thread::spawn(move || {
                // By this time every client has connected.
                thread::sleep(time * 3 / 4);
                memory_and_open_files(&processes)
            })
        })?;
        anyhow::Ok((read(&report, "get")?, sampler.join().expect("the sampling thread does not panic")?))
    };
    let (_, few) = under_load("1")?;
    let (measured, many) = under_load(&clients)?;
    let costs = Costs { connection_bytes: Some(bytes_per_connection(few, many)?), ..Costs::default() };
    Ok(Measurement { costs, ..measured })
}

/// Returns the total resident memory in bytes and the number of open files of `processes`.
fn memory_and_open_files(processes: &[u32]) -> Result<(u64, u64)> {
    let mut bytes = 0;
    let mut files = 0;
    for id in processes {
        let process = Process::new(i32::try_from(*id)?)?;
        bytes += process.status()?.vmrss.context("the process has exited")? << 10;
        files += u64::try_from(process.fd_count()?)?;
    }
    Ok((bytes, files))
}

/// Returns the additional memory per additional open file. Each connection is one file.
fn bytes_per_connection(few: (u64, u64), many: (u64, u64)) -> Result<f64> {
    ensure!(many.1 > few.1, "no connections were added: {few:?}, {many:?}");
    Ok((many.0 as f64 - few.0 as f64) / (many.1 - few.1) as f64)
}

/// Extracts the measurement of `operation` from the last leg of a `remuda bench` report.
pub(crate) fn read(report: &Value, operation: &str) -> Result<Measurement> {
    read_all(report, operation)?.pop().context("no leg")
}

/// Extracts the measurement of `operation` from every leg of a `remuda bench` report.
pub(crate) fn read_all(report: &Value, operation: &str) -> Result<Vec<Measurement>> {
    let legs = report["legs"].as_array().with_context(|| format!("the benchmark report has no legs: {report}"))?;
    legs.iter().map(|leg| read_leg(leg, operation)).collect()
}

fn figure<'a>(leg: &'a Value, operation: &str) -> Result<&'a Value> {
    let figure = leg["figures"].as_array().and_then(|all| all.iter().find(|it| it["operation"] == operation));
    figure.with_context(|| format!("the benchmark report has no result for {operation}: {leg}"))
}

fn read_leg(leg: &Value, operation: &str) -> Result<Measurement> {
    let figure = figure(leg, operation)?;
    let number = |value: &Value| value.as_u64().with_context(|| format!("{figure}"));
    let failed = figure["failed"].as_object().map_or(0, |failed| failed.values().filter_map(Value::as_u64).sum());
    Ok(Measurement {
        per_second: figure["perSecond"].as_f64().with_context(|| format!("{figure}"))?,
        p50_us: number(&figure["latency"]["p50Us"])?,
        p99_us: number(&figure["latency"]["p99Us"])?,
        failed,
        costs: Costs::default(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_remuda_bench_report() {
        let latency = serde_json::json!({"p50Us": 900, "p99Us": 2_000});
        let failed = serde_json::json!({"A": 2, "B": 1});
        let figure = serde_json::json!({"operation": "cycle", "perSecond": 7.5, "latency": latency, "failed": failed});
        let report = serde_json::json!({"legs": [{"operation": "cycle", "figures": [figure]}]});
        let read_as = read(&report, "cycle").unwrap();
        let costs = Costs::default();
        assert_eq!(read_as, Measurement { per_second: 7.5, p50_us: 900, p99_us: 2_000, failed: 3, costs });
        assert!(read(&report, "acquire").is_err(), "a different measurement was read as `acquire`");
    }

    #[test]
    fn divides_extra_memory_by_extra_connections() {
        assert_eq!(bytes_per_connection((1_000_000, 90), (3_000_000, 490)).unwrap(), 5_000.0);
        assert!(bytes_per_connection((1_000_000, 90), (3_000_000, 90)).is_err());
    }
}
