//! Tests that commands started with `nohup` keep running after the user logs out.

use std::fs::File;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use remuda_tests::support::permit::Permit;
use rustix::process::{Pid, Signal, kill_process};

use remuda_tests::support::machine::{Machine, end, signal, until};
use crate::fixture::manual_cluster::Running;

/// Starts `remuda` under `nohup`, with its stdout redirected to the file `out`.
fn with_nohup(machine: &Machine, endpoints: &str, args: &[&str], out: &str) -> Result<Running> {
    let mut command = machine.command("nohup");
    command.arg("remuda").args(args).stdin(Stdio::null());
    if !endpoints.is_empty() {
        command.env("REMUDA_ENDPOINTS", endpoints);
    }
    let (out, err) = (File::create(machine.path(out))?, File::create(machine.path(&format!("{out}.err")))?);
    Ok(Running(command.stdout(out).stderr(err).spawn()?))
}

#[test]
fn commands_started_with_nohup_survive_sighup() -> Result<()> {
    let _permit = Permit::take();
    let machine = Machine::bare()?;
    let read_file = |out: &str| Ok::<_, anyhow::Error>(std::fs::read_to_string(machine.path(out))?);
    let args = ["dev", "--base-port", "0", "--replicas", "1", "--workers", "1", "--data-dir", "dev"];
    let mut dev = with_nohup(&machine, "", &args, "dev.out")?;
    until("`remuda dev` to be ready", || Ok(read_file("dev.out")?.ends_with("ready\n")))?;
    let endpoints = read_file("dev.out")?.lines().filter(|line| *line != "ready").collect::<Vec<_>>().join(",");
    let script = "echo begun; sleep 1; echo ended";
    let mut run = with_nohup(&machine, &endpoints, &["run", "--pool", "default", "--", "sh", "-c", script], "run.out")?;
    until("the job to begin", || Ok(read_file("run.out")?.starts_with("begun\n")))?;
    // Simulate closing the terminal: every process that was started from it receives SIGHUP.
    let running: serde_json::Value = serde_json::from_slice(&std::fs::read(machine.path("dev/dev.json"))?)?;
    let children = running["children"].as_array().context("children")?;
    ensure!(children.len() == 2, "{running}");
    for child in children {
        let pid = child["pid"].as_i64().and_then(|pid| Pid::from_raw(pid.try_into().ok()?));
        kill_process(pid.context("a process")?, Signal::HUP)?;
    }
    signal(&dev, Signal::HUP)?;
    signal(&run, Signal::HUP)?;
    let status = end(&mut run, "remuda run")?;
    ensure!(status.success() && read_file("run.out")? == "begun\nended\n", "{status}: {}", read_file("run.out")?);
    machine.ok(&format!("remuda cluster status --check --endpoints {endpoints}"))?;
    let still: serde_json::Value = serde_json::from_slice(&std::fs::read(machine.path("dev/dev.json"))?)?;
    ensure!(still == running, "{still}");
    signal(&dev, Signal::TERM)?;
    ensure!(end(&mut dev, "remuda dev")?.success());
    Ok(())
}
