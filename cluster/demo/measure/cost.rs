//! Measures the cost of an empty job from acquire to receipt: return latency, returns per second and CPU time per
//! process.
//!
//! ```text
//!   alone:     one job at a time ──────────────┐
//!   together:  one concurrent job per worker ──┴──> latency of each return; CPU time by kind of process
//! ```
//! On a shared machine, CPU time varies less than throughput, so it is the better measure of an optimization. The
//! latency targets are checked in `figures`.

use std::time::{Duration, Instant};

use anyhow::Result;
use procfs::process::Process;
use procfs::{CurrentSI as _, KernelStats};
use remuda_client::Client;
use tokio::task::JoinSet;

use super::{latencies, load, setup};
use crate::cluster::{Cluster, DevChild};

/// The duration of each phase. Including cluster startup and shutdown, the benchmark takes less than a minute.
const PHASE_DURATION: Duration = Duration::from_secs(12);

/// Runs the benchmark on a new cluster and prints the results.
pub(crate) fn measure() -> Result<bool> {
    let temp = setup::temp_dir()?;
    let (cluster, runtime, client) = setup::start_cluster(temp.path(), load::WORKERS)?;
    for (name, callers) in [("alone", 1), ("together", load::WORKERS)] {
        let usage = runtime.block_on(run_phase(&cluster, &client, (name, callers)))?;
        println!("{name}: {usage}");
    }
    cluster.stop()?;
    Ok(true)
}

/// Runs jobs back to back from `callers` concurrent clients, and measures their latency and CPU usage.
async fn run_phase(cluster: &Cluster, client: &Client, (name, callers): (&str, u32)) -> Result<Usage> {
    let children = cluster.children()?;
    let before = CpuTime::now(&children)?;
    let began = Instant::now();
    let mut tasks = JoinSet::new();
    for caller in 0..callers {
        let client = client.clone();
        let name = format!("{name}-{caller}");
        tasks.spawn(async move {
            let mut latencies = Vec::new();
            while began.elapsed() < PHASE_DURATION {
                latencies.push(load::run_empty_job(&client, format!("{name}-{}", latencies.len())).await?);
            }
            Ok::<_, anyhow::Error>(latencies)
        });
    }
    let mut latencies = Vec::new();
    while let Some(done) = tasks.join_next().await {
        latencies.extend(done??);
    }
    let elapsed = began.elapsed();
    Ok(Usage { latencies, elapsed, cpu_time: CpuTime::now(&children)?.since(before) })
}

/// CPU time in clock ticks, by kind of process.
#[derive(Debug, Default, Clone, Copy)]
struct CpuTime {
    agents: u64,
    /// The CPU time of the supervisors and every process that they started.
    jobs: u64,
    replicas: u64,
    clients: u64,
    /// The CPU time of the whole machine.
    machine: u64,
}

impl CpuTime {
    fn now(children: &[DevChild]) -> Result<Self> {
        let mut cpu_time = Self::default();
        for child in children {
            let stat = Process::new(i32::try_from(child.pid)?)?.stat()?;
            if child.role == "replica" {
                cpu_time.replicas += stat.utime + stat.stime;
            } else {
                cpu_time.agents += stat.utime + stat.stime;
                // These counters cover the children that the agent has reaped, including their own reaped descendants.
                cpu_time.jobs += u64::try_from(stat.cutime + stat.cstime)?;
            }
        }
        let own = Process::myself()?.stat()?;
        cpu_time.clients = own.utime + own.stime;
        let all = KernelStats::current()?.total;
        cpu_time.machine = all.user + all.nice + all.system + all.irq.unwrap_or(0) + all.softirq.unwrap_or(0);
        Ok(cpu_time)
    }

    fn since(self, before: Self) -> Self {
        Self {
            agents: self.agents - before.agents,
            jobs: self.jobs - before.jobs,
            replicas: self.replicas - before.replicas,
            clients: self.clients - before.clients,
            machine: self.machine - before.machine,
        }
    }
}

/// The measurements from one phase of the benchmark.
struct Usage {
    latencies: Vec<Duration>,
    elapsed: Duration,
    cpu_time: CpuTime,
}

impl std::fmt::Display for Usage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let count = self.latencies.len().max(1) as f64;
        let rate = count / self.elapsed.as_secs_f64();
        let ms_per_job = |ticks: u64| ticks as f64 * 1e3 / procfs::ticks_per_second() as f64 / count;
        let CpuTime { agents, jobs, replicas, clients, machine } = self.cpu_time;
        write!(f, "{rate:.1} returns a second; {}", latencies::format_latencies(&mut self.latencies.clone()))?;
        write!(
            f,
            "\n    processor time of one: {:.2} ms on the whole machine; agents {:.2}, ",
            ms_per_job(machine),
            ms_per_job(agents)
        )?;
        write!(f, "supervisors and jobs {:.2}, ", ms_per_job(jobs))?;
        write!(f, "replicas {:.2}, clients {:.2}", ms_per_job(replicas), ms_per_job(clients))
    }
}
