//! Tests common events in a host's life: being cloned from an image in which an agent has run, symlinked disks, a moved
//! state directory, reinstallation under the same name, a crash just before a job is placed on it, and shutdown during
//! a job.

use std::fs::File;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};

use remuda_tests::support::machine::{Machine, end, signal, until};

/// The time limit for failing over to another worker. It is well below the minute after which an agent is given up.
const FAILOVER_LIMIT: Duration = Duration::from_secs(25);

/// A manually started agent, with a settings file and a log file named after it.
struct Agent {
    child: Child,
    log: PathBuf,
}

impl Agent {
    /// Starts an agent with the state directory `name` that serves `worker` in `pool`.
    fn start(machine: &Machine, name: &str, pool: &str, worker: &str) -> Result<Self> {
        Self::start_with_settings(machine, name, pool, worker, "")
    }

    /// Starts an agent like [`Self::start`], with additional lines in its settings file.
    fn start_with_settings(machine: &Machine, name: &str, pool: &str, worker: &str, more: &str) -> Result<Self> {
        let settings = machine.path(&format!("{name}.toml"));
        let log = machine.path(&format!("{name}.log"));
        let endpoints: Vec<&str> = machine.endpoints().split(',').collect();
        let state = machine.path(name);
        let text = format!(
            "endpoints = {endpoints:?}\nstate_dir = {state:?}\n{more}\n[[workers]]\npool = {pool:?}\nname = {worker:?}\n\
             labels = {{ made = \"by-hand\" }}\n"
        );
        std::fs::write(&settings, text)?;
        let mut command = machine.command("remuda");
        command.arg("agent").arg("--config").arg(&settings).stdin(Stdio::null()).stdout(Stdio::null());
        // The agent must get its endpoints from its settings file, not from the variable that client commands use.
        let child = command.env_remove("REMUDA_ENDPOINTS").stderr(File::create(&log)?).spawn()?;
        Ok(Self { child, log })
    }

    fn count_in_log(&self, text: &str) -> Result<usize> {
        Ok(std::fs::read_to_string(&self.log)?.matches(text).count())
    }

    fn stop(&mut self) -> Result<()> {
        signal(&self.child, Signal::TERM)?;
        end(&mut self.child, "remuda agent").map(drop)
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        if let Ok(None) = self.child.try_wait() {
            let _ = self.stop();
        }
        if std::thread::panicking() {
            eprintln!("{}", std::fs::read_to_string(&self.log).unwrap_or_default());
        }
    }
}

fn until_available(machine: &Machine, worker: &str) -> Result<()> {
    until(&format!("{worker} to be available"), || {
        let listed = machine.ok("remuda worker list")?;
        Ok(listed.lines().any(|line| line.contains(worker) && line.contains("Available")))
    })
}

/// The first case needs an untouched `remuda dev`, and kills an agent that no other case uses. The other cases give
/// their agents and workers unique names, because those of earlier cases are still listed.
#[test]
fn cluster_handles_dead_cloned_and_reinstalled_hosts() -> Result<()> {
    let machine = Machine::with_dev(&["--no-restart"])?;
    run_skips_a_worker_whose_agent_is_dead(&machine).context("a host that dies")?;
    start_and_stop_two_hosts(&machine).context("hosts that come back later")?;
    pool_cannot_clean_system_directories(&machine).context("a pool with a system folder")?;
    pool_directory_may_be_behind_a_symlink(&machine).context("a link in front of a disk")?;
    stopping_agent_finishes_its_job(&machine).context("a host that leaves")?;
    cloned_agent_is_refused_and_logs_why(&machine).context("a copied machine")?;
    hosts_rejoin_after_a_move_or_a_reinstall(&machine).context("hosts that come back")
}

/// Starts and stops two agents. They come back in the last case, because the cluster takes a few seconds to mark their
/// workers as lost.
fn start_and_stop_two_hosts(machine: &Machine) -> Result<()> {
    machine.ok("remuda pool create rack")?;
    let mut moved = Agent::start(machine, "moved", "rack", "moved")?;
    let mut reborn = Agent::start(machine, "reborn", "rack", "reborn")?;
    until_available(machine, "moved")?;
    until_available(machine, "reborn")?;
    moved.stop()?;
    reborn.stop()
}

fn hosts_rejoin_after_a_move_or_a_reinstall(machine: &Machine) -> Result<()> {
    until("both to be missed", || Ok(machine.ok("remuda worker list --pool rack")?.matches("Lost").count() == 2))?;
    std::fs::rename(machine.path("moved"), machine.path("larger"))?;
    let _moved = Agent::start(machine, "larger", "rack", "moved")?;
    // Deleting the state directory erases the agent's identity. Only an operator can confirm that the old host of that
    // name is gone for good.
    std::fs::remove_dir_all(machine.path("reborn"))?;
    let reborn = Agent::start(machine, "reborn", "rack", "reborn")?;
    until("the agent to say what helps", || Ok(reborn.count_in_log("remuda worker release")? > 0))?;
    machine.ok("remuda worker release reborn --reason 'installed anew'")?;
    for name in ["moved", "reborn"] {
        until_available(machine, name)?;
        let said = machine.ok(&format!("remuda run --pool rack/{name} --wait 30s -- echo again"))?;
        ensure!(said == "again\n", "{name}: {said}");
    }
    Ok(())
}

/// `remuda acquire` must also skip a worker with a dead agent, so that later commands work on the leased worker.
#[test]
fn acquire_skips_a_worker_whose_agent_is_dead() -> Result<()> {
    let machine = Machine::with_dev(&["--no-restart"])?;
    let (last, next) = kill_the_next_agent(&machine)?;
    let began = Instant::now();
    let said = machine.types(
        "export REMUDA_LEASE=$PWD/lease.json; remuda acquire --pool default --job build --wait 30s > /dev/null && \
         remuda exec -- sh -c 'echo $REMUDA_WORKER' && remuda return > /dev/null",
    )?;
    ensure!(said.status.success() && said.out == last, "{said:?}");
    ensure!(said.err.contains(&format!("w-{next} does not answer")), "{said:?}");
    ensure!(began.elapsed() < FAILOVER_LIMIT, "it took {:?}", began.elapsed());
    Ok(())
}

/// A command that runs a job which prints its worker's name.
const RUN: &str = "remuda run --pool default --wait 30s -- sh -c 'echo $REMUDA_WORKER'";

/// Kills the agent of the worker that would be chosen next. Returns a job's output on the surviving worker, and the id
/// of the killed agent.
fn kill_the_next_agent(machine: &Machine) -> Result<(String, &'static str)> {
    // With this policy, the next worker is the one that the first job did not use.
    machine.ok("remuda pool update default --set choice=least_recently_used")?;
    let last = machine.ok(RUN)?;
    until("both workers to be free", || Ok(machine.ok("remuda worker list")?.matches("Available").count() == 2))?;
    let next = if last.trim().ends_with("w-1") { "2" } else { "1" };
    kill_process(agent(machine, next)?, Signal::KILL)?;
    Ok((last, next))
}

fn run_skips_a_worker_whose_agent_is_dead(machine: &Machine) -> Result<()> {
    let (last, next) = kill_the_next_agent(machine)?;
    let began = Instant::now();
    let said = machine.types(RUN)?;
    ensure!(said.status.success() && said.out == last, "{said:?}");
    ensure!(said.err.contains(&format!("w-{next} does not answer")), "{said:?}");
    ensure!(began.elapsed() < FAILOVER_LIMIT, "it took {:?}", began.elapsed());
    let listed = machine.ok("remuda returns list")?;
    ensure!(listed.contains(&format!("w-{next}")), "the worker was returned: {listed}");
    Ok(())
}

/// Returns the process id of an agent that `remuda dev` started.
fn agent(machine: &Machine, id: &str) -> Result<Pid> {
    let running: serde_json::Value = serde_json::from_slice(&std::fs::read(machine.path("dev/dev.json"))?)?;
    let children = running["children"].as_array().context("no children")?;
    let agent = children.iter().find(|child| child["role"] == "agent" && child["id"] == id).context("no such agent")?;
    let pid = agent["pid"].as_i64().and_then(|pid| i32::try_from(pid).ok());
    pid.and_then(Pid::from_raw).context("no process")
}

fn cloned_agent_is_refused_and_logs_why(machine: &Machine) -> Result<()> {
    let mut first = Agent::start(machine, "first", "default", "twin")?;
    until_available(machine, "twin")?;
    first.stop()?;
    machine.ok("cp -a first copy")?;
    let first = Agent::start(machine, "first", "default", "twin")?;
    until_available(machine, "twin")?;
    until("its session", || Ok(first.count_in_log("session opened")? == 1))?;
    let copy = Agent::start(machine, "copy", "default", "twin")?;
    until("the copy to be refused again", || {
        Ok(copy.count_in_log("another agent is running with this agent's identity")? > 1)
    })?;
    let out =
        machine.ok("remuda run --pool default --selector made=by-hand --wait 30s -- sh -c 'sleep 1; echo whole'")?;
    ensure!(out == "whole\n", "{out:?}");
    ensure!(
        first.count_in_log("session opened")? == 1 && copy.count_in_log("session opened")? == 0,
        "the session changed hands"
    );
    Ok(())
}

fn stopping_agent_finishes_its_job(machine: &Machine) -> Result<()> {
    let mut agent = Agent::start_with_settings(machine, "spot", "default", "spot", "on_stop = \"finish\"\n")?;
    until_available(machine, "spot")?;
    let out = machine.path("spot.out");
    let mut job = machine.command("remuda");
    job.args(["run", "--pool", "default/spot", "--wait", "30s", "--", "sh", "-c", "echo begun; read word; echo $word"]);
    let mut job = job.stdin(Stdio::piped()).stdout(File::create(&out)?).spawn()?;
    until("the job to begin", || Ok(std::fs::read_to_string(&out)? == "begun\n"))?;
    signal(&agent.child, Signal::TERM)?;
    until("the agent to hear of it", || Ok(agent.count_in_log("stopping: a signal asked for it")? == 1))?;
    job.stdin.take().context("stdin was piped")?.write_all(b"whole\n")?;
    ensure!(end(&mut job, "remuda run")?.success(), "the job ends well");
    ensure!(std::fs::read_to_string(&out)? == "begun\nwhole\n", "all of its output is there");
    ensure!(end(&mut agent.child, "remuda agent")?.success(), "the agent ends well");
    let worker = machine.ok("remuda worker get spot")?;
    ensure!(worker.contains("Retired"), "{worker}");
    Ok(())
}

fn pool_directory_may_be_behind_a_symlink(machine: &Machine) -> Result<()> {
    machine.ok("mkdir disk && ln -s disk scratch")?;
    let named = machine.path("scratch/{worker}");
    let named = named.to_str().context("a name of text")?;
    machine.ok(&format!("remuda pool create linked --set 'cleaning.folders=[{named:?}]'"))?;
    let _agent = Agent::start(machine, "linked", "linked", "by-hand")?;
    until_available(machine, "by-hand")?;
    let script = r#"echo kept > "$REMUDA_FOLDERS/file" && ls "$REMUDA_FOLDERS" && echo "$REMUDA_FOLDERS""#;
    let out = machine.ok(&format!("remuda run --pool linked --wait-clean -- sh -c '{script}'"))?;
    ensure!(out.starts_with("file\n") && out.trim_end().ends_with("disk/by-hand"), "{out}");
    let left = std::fs::read_dir(machine.path("disk/by-hand"))?.count();
    ensure!(left == 0, "{left} things are left");
    until_available(machine, "by-hand")
}

/// Checks that the replicas refuse system directories as cleaning directories, so that no agent ever receives the
/// setting.
fn pool_cannot_clean_system_directories(machine: &Machine) -> Result<()> {
    for folder in ["/usr/bin", "/etc/ssh", "/var/lib/dpkg"] {
        let said = machine.types(&format!("remuda pool create wrong --set 'cleaning.folders=[\"{folder}\"]'"))?;
        ensure!(!said.status.success() && said.err.contains("system folder"), "{said:?}");
    }
    let listed = machine.ok("remuda pool list")?;
    ensure!(!listed.contains("wrong"), "{listed}");
    Ok(())
}
