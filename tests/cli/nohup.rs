//! Tests that commands started with `nohup` keep running after the user logs out.

use std::fs::File;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use remuda_testbed::Dev;
use remuda_testbed::child::{Background, signal};
use remuda_tests::support::machine::{Machine, end, until};
use rustix::process::{Pid, Signal, kill_process};

/// Builds the command `nohup remuda`.
fn nohup_remuda(machine: &Machine) -> Command {
    let mut command = machine.command("nohup");
    command.arg("remuda").stdin(Stdio::null());
    command
}

#[test]
fn commands_started_with_nohup_survive_sighup() -> Result<()> {
    let machine = Machine::bare()?;
    let read_file = |out: &str| Ok::<_, anyhow::Error>(std::fs::read_to_string(machine.path(out))?);
    let dev = Dev::start(nohup_remuda(&machine), machine.home.path(), &["--workers", "1"])?;
    let endpoints = dev.endpoints.join(",");

    let mut run = nohup_remuda(&machine);
    run.args(["run", "--pool", "default", "--", "sh", "-c", "echo begun; sleep 1; echo ended"]);
    run.stdout(File::create(machine.path("run.out"))?).stderr(File::create(machine.path("run.log"))?);
    let mut run = Background::spawn(run.env("REMUDA_ENDPOINTS", &endpoints))?;
    until("the job to begin", || Ok(read_file("run.out")?.starts_with("begun\n")))?;

    // Simulate closing the terminal: every process that was started from it receives SIGHUP.
    let running: serde_json::Value = serde_json::from_slice(&std::fs::read(machine.path("dev/dev.json"))?)?;
    let children = running["children"].as_array().context("children")?;
    ensure!(children.len() == 2, "{running}");
    for child in children {
        let pid = child["pid"].as_i64().and_then(|pid| Pid::from_raw(pid.try_into().ok()?));
        kill_process(pid.context("a process")?, Signal::HUP)?;
    }
    signal(&dev.process, Signal::HUP)?;
    signal(&run, Signal::HUP)?;
    let status = end(&mut run, "remuda run")?;
    ensure!(status.success() && read_file("run.out")? == "begun\nended\n", "{status}: {}", read_file("run.out")?);
    machine.ok(&format!("remuda cluster status --check --endpoints {endpoints}"))?;
    let still: serde_json::Value = serde_json::from_slice(&std::fs::read(machine.path("dev/dev.json"))?)?;
    ensure!(still == running, "{still}");
    dev.stop_with(Signal::TERM)
}
