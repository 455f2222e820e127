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

use crate::cluster::{Cluster, DevChild};
use crate::{figures, load};

/// The duration of each phase. Including cluster startup and shutdown, the benchmark takes less than a minute.
const LASTS: Duration = Duration::from_secs(12);

/// Runs the benchmark on a new cluster and prints the results.
pub(crate) fn measure() -> Result<bool> {
    let temp = figures::folder()?;
    let (cluster, runtime, client) = figures::begin(temp.path(), load::WORKERS)?;
    for (name, callers) in [("alone", 1), ("together", load::WORKERS)] {
        let usage = runtime.block_on(watch(&cluster, &client, (name, callers)))?;
        println!("{name}: {usage}");
    }
    cluster.stop()?;
    Ok(true)
}

/// Runs jobs back to back from `callers` concurrent clients, and measures their latency and CPU usage.
async fn watch(cluster: &Cluster, client: &Client, (name, callers): (&str, u32)) -> Result<Usage> {
    let children = cluster.children()?;
    let (before, began) = (ProcessorTime::now(&children)?, Instant::now());
    let mut calling = JoinSet::new();
    for caller in 0..callers {
        let (client, name) = (client.clone(), format!("{name}-{caller}"));
        calling.spawn(async move {
            let mut took = Vec::new();
            while began.elapsed() < LASTS {
                took.push(load::one(&client, format!("{name}-{}", took.len())).await?);
            }
            Ok::<_, anyhow::Error>(took)
        });
    }
    let mut took = Vec::new();
    while let Some(done) = calling.join_next().await {
        took.extend(done??);
    }
    let lasted = began.elapsed();
    Ok(Usage { took, lasted, spent: ProcessorTime::now(&children)?.since(before) })
}

/// CPU time in clock ticks, by kind of process.
#[derive(Debug, Default, Clone, Copy)]
struct ProcessorTime {
    agents: u64,
    /// The CPU time of the supervisors and every process that they started.
    jobs: u64,
    replicas: u64,
    clients: u64,
    /// The CPU time of the whole machine.
    machine: u64,
}

impl ProcessorTime {
    fn now(children: &[DevChild]) -> Result<Self> {
        let mut spent = Self::default();
        for child in children {
            let stat = Process::new(i32::try_from(child.pid)?)?.stat()?;
            if child.role == "replica" {
                spent.replicas += stat.utime + stat.stime;
            } else {
                spent.agents += stat.utime + stat.stime;
                // These counters cover the children that the agent has reaped, including their own reaped descendants.
                spent.jobs += u64::try_from(stat.cutime + stat.cstime)?;
            }
        }
        let own = Process::myself()?.stat()?;
        spent.clients = own.utime + own.stime;
        let all = KernelStats::current()?.total;
        spent.machine = all.user + all.nice + all.system + all.irq.unwrap_or(0) + all.softirq.unwrap_or(0);
        Ok(spent)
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
    took: Vec<Duration>,
    lasted: Duration,
    spent: ProcessorTime,
}

impl std::fmt::Display for Usage {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let count = self.took.len().max(1) as f64;
        let rate = count / self.lasted.as_secs_f64();
        let each = |ticks: u64| ticks as f64 * 1e3 / procfs::ticks_per_second() as f64 / count;
        let ProcessorTime { agents, jobs, replicas, clients, machine } = self.spent;
        write!(to, "{rate:.1} returns a second; {}", figures::spread(&mut self.took.clone()))?;
        write!(
            to,
            "\n    processor time of one: {:.2} ms on the whole machine; agents {:.2}, ",
            each(machine),
            each(agents)
        )?;
        write!(to, "supervisors and jobs {:.2}, ", each(jobs))?;
        write!(to, "replicas {:.2}, clients {:.2}", each(replicas), each(clients))
    }
}
