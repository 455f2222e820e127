//! The demo: a cluster cleans up after jobs, rejects an unhealthy worker, and survives the loss of its leader.
//!
//! This file performs and narrates the steps. `checks` verifies the results. Everything that the demo knows about the
//! cluster comes from the command line's JSON output, as a script would see it.

mod checks;
mod details;
mod metrics;

use std::fs;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use remuda_testbed::Directory;
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize as _;

use crate::answers::{Event, PoolStats, Return, Worker, list, one, short, word};
use crate::cluster::{Cli, Cluster, wait_for};
use crate::jobs::{self, Finished};
use crate::outside::HostSnapshot;
use crate::report::Verdict;

const WORKERS: u32 = 4;
/// The jobs over which the metrics are measured.
const MEASURED_JOBS: RangeInclusive<u32> = 1..=100;
/// The job that is started with `remuda enter`.
const ENTERED_JOB: u32 = 101;
/// The job during which a worker becomes unhealthy.
const UNHEALTHY_JOB: u32 = 102;
/// The jobs that run while that worker is in Maintenance.
const JOBS_DURING_MAINTENANCE: RangeInclusive<u32> = 103..=110;
/// The job during whose return the leader is killed.
const STUBBORN_JOB: u32 = 111;
/// How long to wait for a new leader on a busy machine.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(15);
/// How long to wait for any other condition on a busy machine.
const STEP_TIMEOUT: Duration = Duration::from_secs(90);

/// The demo's directories, which are all below one temporary directory.
struct Directories {
    /// The data of the replicas and agents.
    data: PathBuf,
    /// One directory per worker that jobs may write to, and that cleaning must empty.
    shared: PathBuf,
    /// One file per worker, which the pool's probe checks.
    services: PathBuf,
}

/// The state of a running demo.
struct Demo {
    cluster: Cluster,
    verdict: Verdict,
    finished: Vec<Finished>,
}

/// Runs the demo, and returns `true` if every check passed. With `verbose` it also prints each return and check.
pub(crate) fn run(verbose: bool) -> Result<bool> {
    let mut temp = Directory::new("remuda-demo-")?;
    let directories = Directories::create(temp.path())?;
    let before = HostSnapshot::now(&[&directories.shared])?;

    let mut demo = Demo::start(temp.path(), &directories)?;
    let (stats, measured) = demo.run_measured_jobs()?;
    demo.enter_job(temp.path())?;
    demo.fail_health_check(&directories.services)?;
    demo.kill_leader_during_return()?;

    let Demo { cluster, mut verdict, finished } = demo;
    let workers = wait_until_all_available(&cluster.cli)?;
    verdict.says(true, format!("all {WORKERS} workers are Available"));
    let later = job_returns(&cluster.cli, |ret| measured.iter().all(|known| known.name != ret.name))?;
    let returns: Vec<Return> = measured.into_iter().chain(later).collect();
    checks::jobs_and_returns(&finished, &returns, &mut verdict);
    checks::pool_counters(&pool_stats(&cluster.cli)?, &mut verdict);
    let events = events(&cluster.cli)?;
    checks::event_order(&events, &mut verdict);
    cluster.stop()?;
    checks::nothing_is_left(&directories, &before, &mut verdict)?;

    if verbose {
        details::print(&workers, &returns, &events);
    }
    metrics::print(&stats, &mut verdict)?;
    if verdict.all_passed() {
        temp.discard_logs();
    }
    if verbose || !verdict.all_passed() {
        return Ok(verdict.print());
    }
    println!("\nAll {} checks passed. The cluster has stopped, and no job left a process or a file.", verdict.len());
    print_next_steps()?;
    Ok(true)
}

impl Directories {
    fn create(parent: &Path) -> Result<Self> {
        let directories =
            Self { data: parent.join("dev"), shared: parent.join("shared"), services: parent.join("services") };
        fs::create_dir(&directories.services)?;
        for worker in (1..=WORKERS).map(|number| format!("w-{number}")) {
            fs::create_dir_all(directories.shared.join(&worker))?;
            fs::write(directories.services.join(&worker), "")?;
        }
        Ok(directories)
    }
}

impl Demo {
    fn start(parent: &Path, directories: &Directories) -> Result<Self> {
        println!("1. Start a cluster");
        let cluster = Cluster::start(parent, WORKERS, &[])?;
        let settings = include_str!("pools.toml")
            .replace("@SHARED@", &directories.shared.display().to_string())
            .replace("@SERVICES@", &directories.services.display().to_string());
        let file = parent.join("pools.toml");
        fs::write(&file, settings)?;
        cluster.cli.run(&["pool", "apply", "-f", &file.display().to_string()])?;
        println!(
            "   3 replicas and {WORKERS} workers are ready after {:.1} s. Replica {} is the Raft leader.",
            cluster.ready_after.as_secs_f64(),
            cluster.leader(ELECTION_TIMEOUT)?
        );
        Ok(Self { cluster, verdict: Verdict::default(), finished: Vec::new() })
    }

    /// Runs the measured jobs, and returns the pool's statistics and the jobs' returns before any fault is injected.
    fn run_measured_jobs(&mut self) -> Result<(PoolStats, Vec<Return>)> {
        println!("\n2. Run {} jobs that each leave files and a background process behind", MEASURED_JOBS.count());
        let cli = &self.cluster.cli;
        let began = Instant::now();
        self.finished.extend(jobs::run_all(cli, MEASURED_JOBS)?);
        wait_until_all_available(cli)?;
        let elapsed = began.elapsed();
        let returns = job_returns(cli, |_| true)?;
        let first = returns.first().context("no job has a return")?;
        println!("   After each job:  {}", states_during(first, &events(cli)?));
        let removed = |step: &str| -> u64 {
            returns.iter().flat_map(|ret| &ret.receipt.steps).filter(|s| s.name == step).map(|s| s.removed).sum()
        };
        println!(
            "   The jobs took {:.1} s. Cleaning stopped {} processes and deleted {} files and directories.",
            elapsed.as_secs_f64(),
            removed("stop") + removed("strays"),
            removed("files") + removed("temp")
        );
        Ok((pool_stats(cli)?, returns))
    }

    /// Leases a worker, and starts a job on it as another scheduler would. The lease's file is kept in `directory`.
    fn enter_job(&mut self, directory: &Path) -> Result<()> {
        println!("\n3. Start a job from your own scheduler, with `remuda enter` in front of its command");
        let cli = &self.cluster.cli;
        self.finished.push(jobs::start_entered(cli, ENTERED_JOB, &directory.join("entered.lease"))?.wait()?);
        let ended = wait_for_return(cli, ENTERED_JOB, |ret| ret.ended_revision != 0)?;
        let stopped: u64 = ended.receipt.steps.iter().filter(|step| step.name == "stop").map(|it| it.removed).sum();
        println!("   The job left a daemon behind, and the cleaning of {} stopped it.", short(&ended.worker));
        self.verdict.says(stopped == 1, format!("the cleaning stopped {stopped} process of the entered job"));
        Ok(())
    }

    /// Breaks the service that one worker's probe checks, runs more jobs, and repairs the service.
    fn fail_health_check(&mut self, services: &Path) -> Result<()> {
        println!("\n4. Make one worker unhealthy");
        let cli = &self.cluster.cli;
        let (job, worker) = jobs::start_paused(cli, UNHEALTHY_JOB)?;
        fs::remove_file(services.join(&worker))?;
        println!("   A service that {worker} needs goes down during a job, so its health check fails.");
        self.finished.push(job.wait()?);
        let failed = wait_for_return(cli, UNHEALTHY_JOB, |ret| ret.ended_revision != 0)?;
        println!("   {worker}:  {} ({})", states_during(&failed, &events(cli)?), failed.reason);

        self.finished.extend(jobs::run_all(cli, JOBS_DURING_MAINTENANCE)?);
        let later = job_returns(cli, |ret| ret.began_revision > failed.ended_revision)?;
        let misplaced = later.iter().filter(|ret| ret.worker == failed.worker).count();
        println!("   {} more jobs run, {misplaced} of them on {worker}. Then the service comes back.", later.len());
        self.verdict.says(
            misplaced == 0 && later.len() == JOBS_DURING_MAINTENANCE.count(),
            format!("no job ran on {worker} while it was unhealthy"),
        );

        fs::write(services.join(&worker), "")?;
        wait_until_all_available(cli)?;
        let events = events(cli)?;
        let changes: Vec<&Event> = state_changes(&failed.worker, &events).collect();
        let last_retry = changes.iter().rposition(|event| event.from == "STATE_MAINTENANCE");
        let recovery = &changes[last_retry.context("the worker never left Maintenance")?..];
        println!("   {worker}:  {} (no operator needed)", format_states(recovery));
        Ok(())
    }

    /// Kills the leader with SIGKILL while a worker is Cleaning, and waits for its successor to complete the return.
    fn kill_leader_during_return(&mut self) -> Result<()> {
        println!("\n5. Kill the leader in the middle of a return");
        let cli = &self.cluster.cli;
        let leader = self.cluster.leader(ELECTION_TIMEOUT)?;
        let pid = i32::try_from(self.cluster.replica(&leader)?.pid).ok().and_then(Pid::from_raw);
        let job = jobs::start_stubborn(cli, STUBBORN_JOB)?;
        let open = wait_for_return(cli, STUBBORN_JOB, |_| true)?;
        ensure!(open.ended_revision == 0, "the return of {} ended before the leader could be killed", open.job_id);
        kill_process(pid.context("the leader has no valid pid")?, Signal::KILL)?;
        let killed_at = Instant::now();
        let worker = short(&open.worker);
        println!("   {worker} is Cleaning, because a process ignores SIGTERM. Replica {leader} gets kill -9.");

        let successor = wait_for("another leader", ELECTION_TIMEOUT, || {
            Ok(Some(self.cluster.leader(ELECTION_TIMEOUT)?).filter(|id| *id != leader))
        })?;
        let elapsed = killed_at.elapsed().as_secs_f64();
        self.verdict.says(successor != leader, format!("another replica led {elapsed:.2} s after the kill"));
        self.finished.push(job.wait()?);
        let ended = wait_for_return(cli, STUBBORN_JOB, |ret| ret.ended_revision != 0)?;
        wait_until_all_available(cli)?;
        let events = events(cli)?;
        println!("   Replica {successor} leads {elapsed:.2} s later, and completes the return.");
        println!("   {worker}:  {}", states_during(&ended, &events));
        checks::return_spans_two_terms(&ended, &events, &mut self.verdict)?;

        let revision = checks::replicas_agree(cli, &leader, &mut self.verdict)?;
        println!("   Replica {leader} restarts and catches up. All three have the same state at revision {revision}.");
        Ok(())
    }
}

fn wait_until_all_available(cli: &Cli) -> Result<Vec<Worker>> {
    wait_for("every worker to be Available", STEP_TIMEOUT, || {
        let workers: Vec<Worker> = list(&cli.ask(&["worker", "list"])?, "workers")?;
        let all = workers.len() == WORKERS as usize && workers.iter().all(|worker| worker.state == "STATE_AVAILABLE");
        Ok(all.then_some(workers))
    })
}

/// Waits until the job with this number has a return that satisfies `condition`.
fn wait_for_return(cli: &Cli, number: u32, condition: impl Fn(&Return) -> bool) -> Result<Return> {
    let id = jobs::id(number);
    wait_for(&format!("the return of {id}"), STEP_TIMEOUT, || {
        Ok(job_returns(cli, |ret| ret.job_id == id)?.into_iter().find(&condition))
    })
}

/// Fetches the returns that follow a job and match `filter`, with their receipts, oldest first.
fn job_returns(cli: &Cli, filter: impl Fn(&Return) -> bool) -> Result<Vec<Return>> {
    let listed: Vec<Return> = list(&cli.ask(&["returns", "list"])?, "returns")?;
    let mut returns = Vec::new();
    for ret in listed.iter().filter(|ret| !ret.job_id.is_empty() && filter(ret)) {
        returns.push(one::<Return>(&cli.ask(&["returns", "get", &ret.name])?, "ret")?);
    }
    returns.sort_by_key(|ret| ret.began_revision);
    Ok(returns)
}

fn pool_stats(cli: &Cli) -> Result<PoolStats> {
    one(&cli.ask(&["pool", "stats", "default"])?, "stats")
}

fn events(cli: &Cli) -> Result<Vec<Event>> {
    let messages = cli.ask_lines(&["events", "--since", "1"])?;
    messages
        .iter()
        .map(|event| Event::deserialize(event).with_context(|| format!("unexpected event {event}")))
        .collect()
}

fn state_changes<'a>(worker: &'a str, events: &'a [Event]) -> impl Iterator<Item = &'a Event> {
    events.iter().filter(move |event| event.worker == worker && !event.to.is_empty() && event.from != event.to)
}

/// Formats the states that the worker passed through during a return, up to its next job.
fn states_during(ret: &Return, events: &[Event]) -> String {
    let changes: Vec<&Event> = state_changes(&ret.worker, events)
        .filter(|event| (ret.began_revision..=ret.ended_revision).contains(&event.revision))
        .take_while(|event| event.to != "STATE_BUSY")
        .collect();
    format_states(&changes)
}

/// Formats consecutive state changes as `Busy -> Cleaning -> Ready`.
fn format_states(changes: &[&Event]) -> String {
    let states = changes.first().map(|event| &event.from).into_iter().chain(changes.iter().map(|event| &event.to));
    let names =
        states.map(|state| word(state).split_at(1)).map(|(first, rest)| first.to_owned() + &rest.to_lowercase());
    names.collect::<Vec<_>>().join(" -> ")
}

/// Returns the command that starts `executable` from the current directory.
fn command_for(executable: &Path) -> Result<String> {
    let path = executable.strip_prefix(std::env::current_dir()?).unwrap_or(executable);
    // A shell would look up a bare file name in `PATH`.
    let prefix = if path.components().count() == 1 { "./" } else { "" };
    Ok(format!("{prefix}{}", path.display()))
}

fn print_next_steps() -> Result<()> {
    let remuda = command_for(&crate::cluster::beside_me("remuda")?)?;
    let demo = command_for(&std::env::current_exe()?)?;
    let steps = [
        (format!("{remuda} dev"), "start a cluster of your own"),
        (format!("{remuda} run -- uname -a"), "run a job on it, from a second terminal"),
        (format!("{demo} --verbose"), "repeat this demo with every return, event and check"),
    ];
    let width = steps.iter().map(|(command, _)| command.len()).max().unwrap_or_default();
    println!("\nNext:");
    for (command, purpose) in steps {
        println!("   {command:<width$}   # {purpose}");
    }
    Ok(())
}
