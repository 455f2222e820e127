//! Rehearses a cluster's life cycle in a few minutes. The cluster is upgraded, repaired, resized, moved, destroyed and
//! restored while clients use it and one job runs throughout.
//!
//! ```text
//!   earlier release ─upgrade─> lost disk ─> 5 replicas ─> 3 ─> new addresses ─> backup ─> all destroyed ─> restored
//!   one job         ─────────────────────────────────────────────────────────────────────────────────────> its end
//! ```
//! Replicas, agents and commands are real processes, run as docs/operations/replicas.md describes. The clients
//! measure the impact of each step. During planned steps, none of their calls may fail.

mod clients;
mod deployment;

use std::collections::BTreeMap;
use std::io::Read as _;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tokio::runtime::Runtime;

use crate::answers::{Event, Replica, Worker, list};
use crate::cluster::{Cli, beside_me, wait_for};
use crate::report::{Verdict, heading};
use clients::{ClientImpact, Clients};
use deployment::{AGENTS, Deployment, FOUNDERS, Release, WORKERS};

/// The time allowed for replicas to catch up and for workers to become available on a busy machine.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(90);
/// The number of log entries by which a replica may lag and still count as caught up.
const MAX_LAG: u64 = 200;
/// The pause after each step. It counts as part of the step, because failures may show up late.
const PAUSE_AFTER_STEP: Duration = Duration::from_secs(1);
/// How long the job keeps running in the restored cluster. The CLI renews its lease every ten seconds.
/// Until then it does not know about the restore, and its return would be refused as stale.
const WAIT_AFTER_RESTORE: Duration = Duration::from_secs(15);
/// The script of the job that runs through all steps. It exits with `JOB_STATUS` when its stdin closes.
const JOB: &str = "echo begun; cat >/dev/null; echo ended; exit 7";
const JOB_STATUS: i32 = 7;

/// The result of one step of the rehearsal.
struct Step {
    name: &'static str,
    /// Whether the operator chose when the step happens. No call may fail during a planned step.
    planned: bool,
    took: Duration,
    impact: ClientImpact,
}

/// Carries out the operator's steps and records their results.
struct Operator {
    cli: Cli,
    deployment: Deployment,
    current: Release,
    clients: Clients,
    backup: PathBuf,
    events: Vec<Event>,
    steps: Vec<Step>,
}

/// Runs all steps, starting from the earlier release whose executables are in the directory `earlier`. Returns `true`
/// if all checks pass.
pub(crate) fn run(earlier: &str) -> Result<bool> {
    let earlier = Release(Path::new(earlier).to_owned());
    ensure!(earlier.remuda().is_file(), "{} is missing: an earlier release's `remuda`", earlier.remuda().display());
    let remuda = beside_me("remuda")?;
    let current = Release(remuda.parent().context("an executable has a folder")?.to_owned());
    let temp = crate::measure::setup::temp_dir()?;
    let mut deployment = Deployment::new(temp.path())?;
    let cli = Cli { remuda, endpoints: deployment.endpoints().join(","), state_home: temp.path().join("state") };

    heading("Three replicas and two agents of an earlier release");
    start(&cli, &mut deployment, &earlier, temp.path())?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let clients = {
        let _entered = runtime.enter();
        Clients::start(&deployment.endpoints())?
    };
    let job = start_job(&cli, &earlier)?;
    let backup = temp.path().join("backup");
    let events = Vec::new();
    let steps = Vec::new();
    let mut operator = Operator { cli, deployment, current, clients, backup, events, steps };
    operator.operate()?;
    operator.check_results(&runtime, job)
}

/// Starts the replicas and agents, creates the pool, and waits until every worker is available.
fn start(cli: &Cli, deployment: &mut Deployment, release: &Release, directory: &Path) -> Result<()> {
    let job_directories = directory.join("further");
    for worker in 1..=AGENTS * WORKERS {
        std::fs::create_dir_all(job_directories.join(format!("w-{worker}")))?;
    }
    (1..=FOUNDERS).try_for_each(|number| deployment.start(number, release))?;
    let file = directory.join("pools.toml");
    let folders = format!("{}/{{worker}}", job_directories.display());
    std::fs::write(&file, format!("[[pool]]\nname = \"default\"\n[pool.cleaning]\nfolders = [{folders:?}]\n"))?;
    wait_for("a cluster", SETTLE_TIMEOUT, || cli.run(&["pool", "apply", "-f", &file.display().to_string()]).map(Some))?;
    (1..=AGENTS).try_for_each(|number| deployment.restart_agent(number, release))?;
    wait_for_available_workers(cli, usize::from(AGENTS * WORKERS))?;
    println!("  ready; clients: {}", cli.endpoints);
    Ok(())
}

/// Waits until `wanted` workers are available.
fn wait_for_available_workers(cli: &Cli, wanted: usize) -> Result<()> {
    wait_for("the workers to be free", SETTLE_TIMEOUT, || {
        let workers: Vec<Worker> = list(&cli.ask(&["worker", "list"])?, "workers")?;
        Ok((workers.iter().filter(|worker| worker.state == "STATE_AVAILABLE").count() == wanted).then_some(()))
    })
}

/// Starts the long-running job with `remuda run` from the given release, and waits for its first output.
fn start_job(cli: &Cli, release: &Release) -> Result<Child> {
    let mut job = Command::new(release.remuda())
        .args(["run", "--pool", "default", "--job", "through-everything", "--", "sh", "-c", JOB])
        .env("REMUDA_ENDPOINTS", &cli.endpoints)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let mut begun = [0; 6];
    job.stdout.as_mut().context("stdout was piped")?.read_exact(&mut begun).context("the job did not begin")?;
    println!("  a job runs, and will until the end");
    Ok(job)
}

impl Operator {
    fn operate(&mut self) -> Result<()> {
        self.step("upgrade, one by one", true, Self::upgrade)?;
        self.step("the leader's disk is destroyed", false, Self::lose_disk)?;
        self.step("grow to five", true, Self::grow)?;
        self.step("shrink to three", true, Self::shrink)?;
        self.step("new addresses, one by one", true, Self::relocate)?;
        self.step("backup", true, Self::save)?;
        self.step("all disks are destroyed, restore", false, Self::restore)
    }

    fn step(&mut self, name: &'static str, planned: bool, act: fn(&mut Self) -> Result<()>) -> Result<()> {
        heading(name);
        // Discard what the clients observed between two steps, since it belongs to neither.
        self.clients.impact();
        let began = Instant::now();
        act(self).with_context(|| name.to_owned())?;
        let took = began.elapsed();
        std::thread::sleep(PAUSE_AFTER_STEP);
        let impact = self.clients.impact();
        println!("  done after {:.1} s", took.as_secs_f64());
        self.steps.push(Step { name, planned, took, impact });
        Ok(())
    }

    /// Prints a `remuda` command and runs it.
    fn run_command(&self, args: &[&str]) -> Result<()> {
        println!("  $ remuda {}", args.join(" "));
        self.cli.run(args).map(drop)
    }

    /// Waits until the cluster has exactly `voters` replicas, all voting and caught up, and returns them.
    fn wait_until_settled(&self, voters: u16) -> Result<Vec<Replica>> {
        wait_for(&format!("{voters} replicas in step"), SETTLE_TIMEOUT, || {
            let replicas: Vec<Replica> = list(&self.cli.ask(&["cluster", "status"])?, "replicas")?;
            let newest = replicas.iter().map(|replica| replica.applied).max().unwrap_or(0);
            let votes = |replica: &Replica| matches!(replica.role.as_str(), "LEADER" | "FOLLOWER");
            let caught_up = replicas.iter().all(|replica| votes(replica) && replica.applied + MAX_LAG >= newest);
            Ok((caught_up && replicas.len() == usize::from(voters)).then_some(replicas))
        })
    }

    /// Returns the leader's number in the deployment and its replica id.
    fn leader(&self) -> Result<(u16, u64)> {
        let replicas = self.wait_until_settled(FOUNDERS)?;
        let leader = replicas.iter().find(|replica| replica.role == "LEADER").context("one of them leads")?;
        let number = self.deployment.number_at(&leader.client_endpoint);
        Ok((number.with_context(|| format!("no replica is at {}", leader.client_endpoint))?, leader.id))
    }

    /// Returns the founding replicas with the leader last, so that a rolling restart changes the leader only once.
    fn leader_last(&self) -> Result<Vec<u16>> {
        let (leader, _) = self.leader()?;
        let mut order: Vec<u16> = (1..=FOUNDERS).collect();
        order.sort_by_key(|number| *number == leader);
        Ok(order)
    }

    fn upgrade(&mut self) -> Result<()> {
        for number in self.leader_last()? {
            self.deployment.stop(number)?;
            self.deployment.start(number, &self.current)?;
            self.wait_until_settled(FOUNDERS)?;
            println!("  replica {number} runs the present release");
        }
        (1..=AGENTS).try_for_each(|number| self.deployment.restart_agent(number, &self.current))?;
        self.run_command(&["cluster", "finish-upgrade"])
    }

    /// Destroys the leader's disk. Recovery needs no operator command: the process is just restarted, as systemd would
    /// do.
    fn lose_disk(&mut self) -> Result<()> {
        let (number, id) = self.leader()?;
        self.deployment.destroy(number)?;
        self.deployment.start(number, &self.current)?;
        println!("  replica {id} is gone for good; an empty one was started in its place");
        let current = wait_for("another replica in its place", SETTLE_TIMEOUT, || {
            let replicas = self.wait_until_settled(FOUNDERS)?;
            Ok(replicas.iter().all(|replica| replica.id != id).then_some(replicas))
        })?;
        let ids: Vec<String> = current.iter().map(|replica| replica.id.to_string()).collect();
        println!("  the members are {}", ids.join(", "));
        Ok(())
    }

    /// Adds newly started replicas to the cluster once they are listening.
    fn add(&self, numbers: &[u16]) -> Result<()> {
        let peers: Vec<String> = numbers.iter().map(|number| self.deployment.peer(*number)).collect();
        for peer in &peers {
            wait_for("an empty replica to listen", SETTLE_TIMEOUT, || Ok(TcpStream::connect(peer).ok()))?;
        }
        let peers = peers.iter().map(String::as_str);
        self.run_command(&["cluster", "add"].into_iter().chain(peers).collect::<Vec<_>>())
    }

    fn grow(&mut self) -> Result<()> {
        for number in [4, 5] {
            self.deployment.start(number, &self.current)?;
        }
        self.add(&[4, 5])?;
        self.wait_until_settled(5).map(drop)
    }

    fn shrink(&mut self) -> Result<()> {
        for number in [5, 4] {
            self.run_command(&["cluster", "remove", &self.deployment.peer(number)])?;
            self.deployment.retire(number);
        }
        self.wait_until_settled(FOUNDERS).map(drop)
    }

    fn relocate(&mut self) -> Result<()> {
        for number in self.leader_last()? {
            self.deployment.stop(number)?;
            self.deployment.change_address(number);
            self.deployment.start(number, &self.current)?;
            self.wait_until_settled(FOUNDERS)?;
            println!("  replica {number} serves clients at {}", self.deployment.client(number));
        }
        // Update all settings files so that the replicas also find each other after their next restart.
        (1..=FOUNDERS).try_for_each(|number| self.deployment.write_settings(number))
    }

    fn save(&mut self) -> Result<()> {
        let file = self.backup.display().to_string();
        self.run_command(&["backup", "save", &file])?;
        self.run_command(&["backup", "check", &file])
    }

    fn restore(&mut self) -> Result<()> {
        self.events = self.fetch_events()?;
        (1..=FOUNDERS).try_for_each(|number| self.deployment.destroy(number))?;
        println!("  no replica is left, and no disk");
        let file = self.backup.display().to_string();
        let settings = self.deployment.settings(1).display().to_string();
        self.run_command(&["backup", "restore", &file, "--config", &settings])?;
        (1..=FOUNDERS).try_for_each(|number| self.deployment.start(number, &self.current))?;
        self.wait_until_settled(1)?;
        self.add(&[2, 3])?;
        self.wait_until_settled(FOUNDERS).map(drop)
    }

    /// Fetches the events that the cluster has recorded so far.
    fn fetch_events(&self) -> Result<Vec<Event>> {
        let events = self.cli.ask_lines(&["events"])?;
        events.into_iter().map(|event| serde_json::from_value(event).context("an unexpected event")).collect()
    }

    fn check_results(mut self, runtime: &Runtime, mut job: Child) -> Result<bool> {
        let mut verdict = Verdict::default();
        std::thread::sleep(WAIT_AFTER_RESTORE);
        drop(job.stdin.take());
        let ended = job.wait_with_output()?;
        let stdout = String::from_utf8_lossy(&ended.stdout);
        let stderr = String::from_utf8_lossy(&ended.stderr);
        verdict.says(
            ended.status.code() == Some(JOB_STATUS) && stdout.trim() == "ended",
            format!("one job ran through all of it, and its exit status came through {}", stderr.trim()),
        );
        runtime.block_on(self.clients.shut_down())?;
        wait_for_available_workers(&self.cli, usize::from(AGENTS * WORKERS))?;
        verdict.says(true, "every worker is free again");
        let events = self.cli.ask_lines(&["events"])?;
        let restored: Vec<Event> = events.into_iter().map(serde_json::from_value).collect::<Result<_, _>>()?;
        // The restored cluster has no events from before the restore, so the two histories are checked separately.
        let twice = [leased_twice(&self.events), leased_twice(&restored)].concat();
        let leases = self.events.iter().chain(&restored).filter(|event| event.kind == "WORKER_LEASED").count();
        verdict.says(
            twice.is_empty(),
            format!("{} of {leases} leases began beside another {}", twice.len(), twice.join("; ")),
        );
        let jobs = self.steps.iter().map(|step| step.impact.jobs).sum::<u64>();
        let leftovers = self.steps.iter().flat_map(|step| step.impact.leftovers.clone()).collect::<Vec<_>>();
        verdict.says(
            leftovers.is_empty(),
            format!("{} of {jobs} jobs got a dirty worker {}", leftovers.len(), leftovers.join("; ")),
        );
        for step in self.steps.iter().filter(|step| step.planned) {
            let ClientImpact { failed, failures, writes, .. } = &step.impact;
            let line = format!("{}: {failed} calls failed beside {writes} writes {}", step.name, failures.join("; "));
            verdict.says(*failed == 0 && *writes > 0, line);
        }
        print_client_impact(&self.steps);
        self.deployment.shut_down()?;
        Ok(verdict.print())
    }
}

/// Describes each lease that began before the previous lease of the same worker had ended.
fn leased_twice(events: &[Event]) -> Vec<String> {
    let mut held: BTreeMap<&str, &str> = BTreeMap::new();
    let mut twice = Vec::new();
    for event in events.iter().filter(|event| event.from != event.to) {
        if event.to == "STATE_BUSY" {
            if let Some(other) = held.insert(&event.worker, &event.job_id) {
                twice.push(format!("{} went to {} beside {other}", event.worker, event.job_id));
            }
        } else {
            held.remove(event.worker.as_str());
        }
    }
    twice
}

/// Prints the impact of each step on the clients.
fn print_client_impact(steps: &[Step]) {
    heading("What clients noticed");
    println!("  {:<34} {:>7} {:>22} {:>13}", "step", "took", "longest without write", "failed calls");
    for Step { name, took, impact, planned } in steps {
        let took = took.as_secs_f64();
        let gap = impact.gap.as_secs_f64();
        let failed = format!("{}{}", impact.failed, if *planned { "" } else { " *" });
        println!("  {name:<34} {took:>5.1} s {gap:>20.2} s {failed:>13}");
    }
    println!("  * not planned: calls that wait longer than a client's patience fail");
}
