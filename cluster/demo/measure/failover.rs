//! Measures failover under load: the time from a fault of the leader to the next acquire that succeeds.
//!
//! The acquire is sent right after the signal, and the client library retries it. Meanwhile other jobs run at a fixed
//! rate. With `--earlier`, a cluster of an earlier release runs next to that of this build, and the two take turns, so
//! that both see the same machine. Only the cluster whose turn it is gets load. Both are driven by this build's client
//! library.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use remuda_client::wire::v1;
use remuda_client::{Acquire, Client};
use remuda_testbed::Fault;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use super::{latencies, load, setup};
use crate::answers::{Replica, Worker, list};
use crate::cluster::{Cluster, beside_me, wait_for};

const USAGE: &str =
    "usage: remuda-demo failover [--kills NUMBER] [--fault crash|hang] [--rate JOBS_PER_SECOND] [--earlier DIRECTORY]";
/// The most jobs that the load runs at once. The remaining workers stay free, so the measured acquire never waits for
/// one.
const JOBS_IN_FLIGHT: usize = load::WORKERS as usize / 2;
/// How long the load runs before each fault.
const WARM_UP: Duration = Duration::from_secs(1);
/// How long a failed replica may take to come back and catch up.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the measured acquire may wait for a worker.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(30);

struct Options {
    kills: usize,
    faults: Vec<Fault>,
    /// How many jobs the load starts per second.
    rate: u32,
    /// The directory with the executables of an earlier release.
    earlier: Option<PathBuf>,
}

impl Options {
    fn parse(arguments: &[&str]) -> Result<Self> {
        let mut options = Self { kills: 30, faults: vec![Fault::Crash, Fault::Freeze], rate: 50, earlier: None };
        let invalid = |option: &str| format!("{option} must be a positive whole number");
        for option in arguments.chunks(2) {
            match *option {
                ["--kills", value] => {
                    options.kills =
                        value.parse().ok().filter(|kills| *kills > 0).with_context(|| invalid("--kills"))?;
                }
                ["--rate", value] => {
                    options.rate = value.parse().ok().filter(|rate| *rate > 0).with_context(|| invalid("--rate"))?;
                }
                ["--fault", "crash"] => options.faults = vec![Fault::Crash],
                ["--fault", "hang"] => options.faults = vec![Fault::Freeze],
                ["--earlier", directory] => options.earlier = Some(std::path::absolute(directory)?),
                _ => bail!("cannot use {:?}\n{USAGE}", option.join(" ")),
            }
        }
        Ok(options)
    }
}

/// A running cluster of one of the builds being compared.
struct Subject {
    name: String,
    cluster: Cluster,
    client: Client,
    runtime: Runtime,
    _directory: TempDir,
}

/// The result of one fault.
struct Sample {
    /// The time from the signal to the end of the acquire.
    gap: Duration,
    /// The increase in the Raft term between the fault and the failed replica catching up again.
    elections: u64,
    jobs: Jobs,
}

/// Counts of the background jobs that succeeded and failed.
#[derive(Default)]
struct Jobs {
    succeeded: usize,
    failed: usize,
}

/// Runs the benchmark and prints its results. Returns `true` if no job of the load failed on this build.
pub(crate) fn measure(arguments: &[&str]) -> Result<bool> {
    let options = Options::parse(arguments)?;
    let mut subjects = vec![Subject::start("this build", beside_me("remuda")?)?];
    if let Some(directory) = &options.earlier {
        let name = directory.file_name().map_or(directory.as_path(), Path::new).display().to_string();
        subjects.push(Subject::start(&name, directory.join("remuda"))?);
    }
    let profile = if cfg!(debug_assertions) { "dev" } else { "release" };
    println!(
        "{profile} build, 3 replicas, {} workers, a load of {} jobs a second, all on one machine with {} cores",
        load::WORKERS,
        options.rate,
        setup::cores()
    );
    let mut passed = true;
    for &fault in &options.faults {
        let mut samples: Vec<Vec<Sample>> = subjects.iter().map(|_| Vec::new()).collect();
        for _ in 0..options.kills {
            for (subject, samples) in subjects.iter().zip(&mut samples) {
                samples.push(subject.sample(fault, options.rate).with_context(|| subject.name.clone())?);
            }
        }
        match fault {
            Fault::Crash => println!("from kill -9 of the leader to the next successful acquire"),
            Fault::Freeze => println!("from kill -STOP of the leader to the next successful acquire"),
        }
        for (subject, samples) in subjects.iter().zip(&samples) {
            print_summary(&subject.name, samples);
        }
        passed &= samples[0].iter().all(|sample| sample.jobs.failed == 0);
    }
    subjects.into_iter().try_for_each(|subject| subject.cluster.stop())?;
    Ok(passed)
}

fn print_summary(name: &str, samples: &[Sample]) {
    let mut gaps: Vec<Duration> = samples.iter().map(|sample| sample.gap).collect();
    let elections = || samples.iter().map(|sample| sample.elections);
    println!("  {name:<12}{}", latencies::format_latencies(&mut gaps));
    println!(
        "  {:<12}{:.2} elections per fault, at most {}; {} jobs succeeded, {} failed",
        "",
        elections().sum::<u64>() as f64 / samples.len() as f64,
        elections().max().unwrap_or(0),
        samples.iter().map(|sample| sample.jobs.succeeded).sum::<usize>(),
        samples.iter().map(|sample| sample.jobs.failed).sum::<usize>(),
    );
}

impl Subject {
    fn start(name: &str, remuda: PathBuf) -> Result<Self> {
        let directory = setup::temp_dir()?;
        let (cluster, runtime, client) = setup::start_cluster_with(remuda, directory.path(), load::WORKERS)?;
        Ok(Self { name: name.to_owned(), cluster, client, runtime, _directory: directory })
    }

    /// Injects one fault under load, and waits until the cluster has recovered.
    fn sample(&self, fault: Fault, rate: u32) -> Result<Sample> {
        let term_before = self.term()?;
        let leader = leader_process(&self.cluster)?;
        let measured = async {
            tokio::time::sleep(WARM_UP).await;
            acquire_after(fault, leader, &self.client).await
        };
        let (gap, jobs) = self.runtime.block_on(under_load(&self.client, rate, measured))?;
        settle(&self.cluster)?;
        Ok(Sample { gap: gap?, elections: self.term()?.saturating_sub(term_before), jobs })
    }

    fn term(&self) -> Result<u64> {
        let response = self.runtime.block_on(self.client.request(v1::ListPoolsRequest::default()))?;
        Ok(response.header.context("the response has no header")?.term)
    }
}

/// Starts `rate` empty jobs per second until `work` is done, and then waits for them to finish.
async fn under_load<T>(client: &Client, rate: u32, work: impl Future<Output = T>) -> Result<(T, Jobs)> {
    let mut work = std::pin::pin!(work);
    let mut ticks = tokio::time::interval((Duration::from_secs(1) / rate).max(Duration::from_micros(1)));
    let mut running = JoinSet::new();
    let mut results = Vec::new();
    let output = loop {
        tokio::select! {
            biased;
            output = &mut work => break output,
            Some(result) = running.join_next() => results.push(result?),
            _ = ticks.tick() => if running.len() < JOBS_IN_FLIGHT {
                let client = client.clone();
                let job = format!("load-{}", results.len() + running.len());
                running.spawn(async move { load::run_empty_job(&client, job).await });
            },
        }
    };
    results.extend(running.join_all().await);
    let mut jobs = Jobs::default();
    for result in results {
        match result {
            Ok(_) => jobs.succeeded += 1,
            Err(error) => {
                eprintln!("a job failed: {error:#}");
                jobs.failed += 1;
            }
        }
    }
    Ok((output, jobs))
}

/// Returns the process id of the leader.
pub(crate) fn leader_process(cluster: &Cluster) -> Result<u32> {
    Ok(cluster.replica(&cluster.leader(SETTLE_TIMEOUT)?)?.pid)
}

/// Injects the fault and acquires a worker. Returns how long that took, after undoing a hang and returning the worker.
pub(crate) async fn acquire_after(fault: Fault, leader: u32, client: &Client) -> Result<Duration> {
    let acquire = Acquire::new("pools/default", "after-fault".parse()?).wait(ACQUIRE_TIMEOUT);
    let (gap, lease) = fault.time(leader, client.acquire(&acquire)).await?;

    let lease = lease?;
    client.return_worker_to_pool(lease.worker(), lease.job()).await?;
    Ok(gap)
}

/// Waits until all replicas agree and all workers are Available again.
pub(crate) fn settle(cluster: &Cluster) -> Result<()> {
    wait_for("the cluster to settle", SETTLE_TIMEOUT, || {
        let replicas: Vec<Replica> = list(&cluster.cli.ask(&["cluster", "status"])?, "replicas")?;
        let workers: Vec<Worker> = list(&cluster.cli.ask(&["worker", "list"])?, "workers")?;
        let agree = replicas.windows(2).all(|r| r[0].applied == r[1].applied && r[0].digest == r[1].digest);
        let roles = replicas.iter().filter(|r| matches!(r.role.as_str(), "LEADER" | "FOLLOWER")).count();
        let free = !workers.is_empty() && workers.iter().all(|w| w.state == "STATE_AVAILABLE");
        Ok((agree && roles == 3 && free).then_some(()))
    })
}
