//! What an agent and the replicas take while no worker is used: memory, as the kernel counts its pages, and time on the
//! processors.
//!
//! Most hosts of a pool are at rest most of the time, and what their agent takes then is taken from every job.
//!
//! Never here: an agent that cleans.

use std::fmt::Write as _;
use std::iter::once;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Result, bail};
use procfs::process::Process;

use crate::answers::{Worker, list};
use crate::cluster::{Cluster, beside_me, wait_for};

/// Workers of the agent at rest.
const RESTING: u32 = 16;
/// How long it is watched: at 0.2 % of a core it runs for twelve of the kernel's ticks in this time.
const RESTS: Duration = Duration::from_secs(60);
/// Between its last cleaning and that: what it has begun then is over.
const CALM: Duration = Duration::from_secs(5);
/// For its workers' first cleaning, on a loaded machine.
const READY_WITHIN: Duration = Duration::from_secs(60);

/// What the agent may take.
mod limits {
    /// The limit for private memory, in bytes. The kernel reclaims the executable's pages when it needs them.
    pub(super) const PRIVATE_MEMORY: u64 = 10_000_000;
    /// Of a core, in millionths.
    pub(super) const BUSY: u128 = 2_000;
}

/// Measures on a cluster of its own, and prints; true if it is as little as it must be.
pub(crate) fn measure() -> Result<bool> {
    let temp = crate::figures::folder()?;
    let data = temp.path().join("data");
    std::fs::create_dir_all(&data)?;
    let cluster = Cluster::start(&data, 0, &[])?;
    let rest = watch(&cluster, temp.path())?;
    cluster.stop()?;
    println!("at rest: {rest}");
    Ok(rest.is_little())
}

/// What a process at rest takes.
struct Usage {
    /// Bytes of its pages that are in memory, those of its executable's file among them.
    resident: u64,
    /// Of them, those that are its own alone.
    own: u64,
    /// On the processors, of `RESTS`.
    ran: Duration,
}

impl Usage {
    /// Of a core, in millionths.
    fn busy(&self) -> u128 {
        self.ran.as_micros() * 1_000_000 / RESTS.as_micros()
    }
}

impl std::fmt::Display for Usage {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (resident, own, busy) = (megabytes(self.resident), megabytes(self.own), percent(self.busy()));
        write!(to, "{resident} in memory ({own} without files), {busy} of a core")
    }
}

/// What an agent and the replicas take at rest.
pub(crate) struct IdleUsage {
    agent: Usage,
    /// The leader first.
    replicas: Vec<Usage>,
}

impl IdleUsage {
    /// Whether the agent takes as little as it must.
    pub(crate) fn is_little(&self) -> bool {
        self.agent.own <= limits::PRIVATE_MEMORY && self.agent.busy() <= limits::BUSY
    }
}

impl std::fmt::Display for IdleUsage {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(to, "over {RESTS:?}\n    agent, {RESTING} workers   {}", self.agent)?;
        let names = once("leader").chain(std::iter::repeat("follower"));
        self.replicas.iter().zip(names).try_for_each(|(usage, name)| write!(to, "\n    {name:<19} {usage}"))
    }
}

fn megabytes(bytes: u64) -> String {
    format!("{:.1} MB", bytes as f64 / 1e6)
}

fn percent(millionths: u128) -> String {
    format!("{:.2} %", millionths as f64 / 1e4)
}

/// Starts an agent with many workers on the cluster, waits until all are on offer, and watches everything do nothing.
pub(crate) fn watch(cluster: &Cluster, folder: &Path) -> Result<IdleUsage> {
    let endpoints: Vec<_> = cluster.cli.endpoints.split(',').collect();
    let mut text = format!("endpoints = {endpoints:?}\nstate_dir = {:?}\n", folder.join("resting"));
    for worker in 1..=RESTING {
        let _ = write!(text, "[[workers]]\npool = \"default\"\nname = \"resting-{worker}\"\n");
    }
    let file = folder.join("resting.toml");
    std::fs::write(&file, text)?;
    let log = std::fs::File::create(folder.join("resting.log"))?;
    let mut agent = IdleAgent(
        Command::new(beside_me("remuda")?)
            .args(["agent", "--exit-with-parent", "--config"])
            .arg(&file)
            .stdin(Stdio::piped())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?,
    );
    wait_for("an agent's workers", READY_WITHIN, || {
        let workers: Vec<Worker> = list(&cluster.cli.ask(&["worker", "list"])?, "workers")?;
        let free = workers.iter().filter(|w| w.name.contains("/resting-") && w.state == "STATE_AVAILABLE").count();
        Ok((free == RESTING as usize).then_some(()))
    })?;
    std::thread::sleep(CALM);
    let leader = cluster.leader(READY_WITHIN)?;
    let mut replicas = cluster.children()?;
    replicas.retain(|child| child.role == "replica");
    replicas.sort_by_key(|replica| replica.id != leader);
    let pids = once(agent.0.id()).chain(replicas.iter().map(|replica| replica.pid));
    let watched: Vec<(Process, Duration)> = pids.map(begin).collect::<Result<_>>()?;
    std::thread::sleep(RESTS);
    let mut replicas: Vec<Usage> = watched.iter().map(end).collect::<Result<_>>()?;
    agent.stop()?;
    Ok(IdleUsage { agent: replicas.remove(0), replicas })
}

/// A process, and how long it ran before it is watched.
fn begin(pid: u32) -> Result<(Process, Duration)> {
    let process = Process::new(i32::try_from(pid)?)?;
    let ran = ran(&process)?;
    Ok((process, ran))
}

/// What it took since then.
fn end((process, before): &(Process, Duration)) -> Result<Usage> {
    let (ran, pages, page) = (ran(process)? - *before, process.statm()?, procfs::page_size());
    Ok(Usage { resident: pages.resident * page, own: (pages.resident - pages.shared) * page, ran })
}

fn ran(process: &Process) -> Result<Duration> {
    let stat = process.stat()?;
    Ok(Duration::from_millis((stat.utime + stat.stime) * 1_000 / procfs::ticks_per_second()))
}

/// The agent; it ends with this.
struct IdleAgent(Child);

impl IdleAgent {
    fn stop(&mut self) -> Result<()> {
        rustix::process::kill_process(rustix::process::Pid::from_child(&self.0), rustix::process::Signal::TERM)?;
        let status = self.0.wait()?;
        if !status.success() {
            bail!("the agent at rest ended with {status}");
        }
        Ok(())
    }
}

impl Drop for IdleAgent {
    fn drop(&mut self) {
        if matches!(self.0.try_wait(), Ok(None)) {
            let _ = self.0.kill();
            let _ = self.0.wait();
        }
    }
}
