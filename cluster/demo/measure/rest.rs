//! Measures the resident memory and CPU usage of an idle agent and idle replicas.
//!
//! Most hosts in a pool are idle most of the time, and whatever the agent uses then is unavailable to every job.

use std::fmt::Write as _;
use std::iter::once;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use procfs::process::Process;

use crate::answers::{Worker, list};
use crate::cluster::{Cluster, beside_me, wait_for};

/// The number of workers that the idle agent serves.
const IDLE_WORKERS: u32 = 16;
/// The length of the measurement. At 0.2 % of a core, a process uses twelve clock ticks in this time.
const MEASUREMENT_DURATION: Duration = Duration::from_secs(60);
/// The delay between the last cleaning and the measurement, which lets background work finish.
const SETTLE_DELAY: Duration = Duration::from_secs(5);
/// The time allowed for the workers' first cleaning, and for the agent's shutdown, on a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The resource limits for an idle agent.
mod limits {
    /// The maximum private memory, in bytes. The kernel reclaims the executable's pages when it needs them.
    pub(super) const MAX_PRIVATE_BYTES: u64 = 10_000_000;
    /// The maximum CPU usage, in millionths of a core.
    pub(super) const MAX_CPU_PPM: u128 = 2_000;
}

/// Measures idle usage on a new cluster and prints it. Returns `true` if the agent stays within its limits.
pub(crate) fn measure() -> Result<bool> {
    let temp = super::setup::temp_dir()?;
    let cluster = Cluster::start(temp.path(), 0, &[])?;
    let rest = watch(&cluster, temp.path())?;
    cluster.stop()?;
    println!("at rest: {rest}");
    Ok(rest.within_limits())
}

/// The resource usage of one idle process.
struct Usage {
    /// The resident memory in bytes, including the pages of the executable.
    resident: u64,
    /// The resident memory in bytes that is private to the process.
    private: u64,
    /// The CPU time used during `MEASUREMENT_DURATION`.
    ran: Duration,
}

impl Usage {
    /// Returns the CPU usage in millionths of a core.
    fn cpu_ppm(&self) -> u128 {
        self.ran.as_micros() * 1_000_000 / MEASUREMENT_DURATION.as_micros()
    }
}

impl std::fmt::Display for Usage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let resident = megabytes(self.resident);
        let private = megabytes(self.private);
        let cpu_ppm = percent(self.cpu_ppm());
        write!(f, "{resident} in memory ({private} without files), {cpu_ppm} of a core")
    }
}

/// The resource usage of an idle agent and of the replicas.
pub(crate) struct IdleUsage {
    agent: Usage,
    /// The usage of each replica, starting with the leader.
    replicas: Vec<Usage>,
}

impl IdleUsage {
    /// Returns `true` if the agent stays within its memory and CPU limits.
    pub(crate) fn within_limits(&self) -> bool {
        self.agent.private <= limits::MAX_PRIVATE_BYTES && self.agent.cpu_ppm() <= limits::MAX_CPU_PPM
    }
}

impl std::fmt::Display for IdleUsage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "over {MEASUREMENT_DURATION:?}\n    agent, {IDLE_WORKERS} workers   {}", self.agent)?;
        let names = once("leader").chain(std::iter::repeat("follower"));
        self.replicas.iter().zip(names).try_for_each(|(usage, name)| write!(f, "\n    {name:<19} {usage}"))
    }
}

fn megabytes(bytes: u64) -> String {
    format!("{:.1} MB", bytes as f64 / 1e6)
}

fn percent(millionths: u128) -> String {
    format!("{:.2} %", millionths as f64 / 1e4)
}

/// Starts an agent with many workers, waits until all are available, and measures the idle usage of the agent and the
/// replicas.
pub(crate) fn watch(cluster: &Cluster, directory: &Path) -> Result<IdleUsage> {
    let endpoints: Vec<_> = cluster.cli.endpoints.split(',').collect();
    let mut text = format!("endpoints = {endpoints:?}\nstate_dir = {:?}\n", directory.join("resting"));
    for worker in 1..=IDLE_WORKERS {
        let _ = write!(text, "[[workers]]\npool = \"default\"\nname = \"resting-{worker}\"\n");
    }
    let mut agent = remuda_testbed::Process::new(&beside_me("remuda")?, "agent", "resting", directory, &text)?;
    let agent_pid = agent.start_with(|command| command)?;
    wait_for("an agent's workers", TIMEOUT, || {
        let workers: Vec<Worker> = list(&cluster.cli.ask(&["worker", "list"])?, "workers")?;
        let free = workers.iter().filter(|w| w.name.contains("/resting-") && w.state == "STATE_AVAILABLE").count();
        Ok((free == IDLE_WORKERS as usize).then_some(()))
    })?;
    std::thread::sleep(SETTLE_DELAY);
    let leader = cluster.leader(TIMEOUT)?;
    let mut replicas = cluster.children()?;
    replicas.retain(|child| child.role == "replica");
    replicas.sort_by_key(|replica| replica.id != leader);
    let pids = once(agent_pid).chain(replicas.iter().map(|replica| replica.pid));
    let watched: Vec<(Process, Duration)> = pids.map(start_measurement).collect::<Result<_>>()?;
    std::thread::sleep(MEASUREMENT_DURATION);
    let mut replicas: Vec<Usage> = watched.iter().map(finish_measurement).collect::<Result<_>>()?;
    agent.stop_blocking(TIMEOUT)?;
    Ok(IdleUsage { agent: replicas.remove(0), replicas })
}

/// Returns the process `pid` and the CPU time that it has used so far.
fn start_measurement(pid: u32) -> Result<(Process, Duration)> {
    let process = Process::new(i32::try_from(pid)?)?;
    let ran = ran(&process)?;
    Ok((process, ran))
}

/// Returns a process's current memory usage and the CPU time that it used since `start_measurement`.
fn finish_measurement((process, before): &(Process, Duration)) -> Result<Usage> {
    let ran = ran(process)? - *before;
    let pages = process.statm()?;
    let page = procfs::page_size();
    Ok(Usage { resident: pages.resident * page, private: (pages.resident - pages.shared) * page, ran })
}

fn ran(process: &Process) -> Result<Duration> {
    let stat = process.stat()?;
    Ok(Duration::from_millis((stat.utime + stat.stime) * 1_000 / procfs::ticks_per_second()))
}
