//! Tests replicas and agents that are started by the packaged systemd units and reloaded right after a restart, as
//! configuration management tools do.

use std::fs::File;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use remuda_testbed::Ports;
use remuda_testbed::child::{Background, signal};
use remuda_testbed::settings::{agent, worker};
use remuda_tests::support::machine::{Machine, end, until};
use rustix::process::Signal;

/// Runs the `ExecStart` command of a role's systemd unit with the given settings. Sends it SIGHUP repeatedly until
/// `is_up` returns `true`, and then other common reload signals.
fn start(machine: &Machine, role: &str, settings: &str, is_up: impl Fn() -> Result<bool>) -> Result<Background> {
    let file = machine.path(&format!("{role}.toml"));
    std::fs::write(&file, settings)?;
    let package = std::env::var("CARGO_MANIFEST_DIR")?;
    let unit = std::fs::read_to_string(format!("{package}/../packaging/systemd/remuda-{role}.service"))?;
    let line = unit.lines().find_map(|line| line.strip_prefix("ExecStart=")).context("a command")?;
    let line = line.replace(&format!("/etc/remuda/{role}.toml"), &file.to_string_lossy());
    let mut command = machine.command("bash");
    command.args(["-c", &format!("exec {line}")]).stdin(Stdio::null()).stdout(Stdio::null());
    let log = File::create(machine.path(&format!("{role}.log")))?;
    let mut service = Background::spawn(command.stderr(log))?;
    // Wait until SIGHUP is ignored. Under systemd, starting the unit takes longer than this first shell command.
    let status = format!("/proc/{}/status", service.id());
    until("the first moment", || {
        let text = std::fs::read_to_string(&status)?;
        let ignored = text.lines().find_map(|line| line.strip_prefix("SigIgn:")).context("signals")?;
        Ok(u64::from_str_radix(ignored.trim(), 16)? & 1 == 1)
    })?;
    until(&format!("the {role} to be up"), || {
        signal(&service, Signal::HUP)?;
        ensure!(service.try_wait()?.is_none(), "the {role} has ended");
        is_up()
    })?;
    for other in [Signal::HUP, Signal::USR1, Signal::USR2] {
        signal(&service, other)?;
    }
    Ok(service)
}

#[test]
fn reload_right_after_a_restart_is_harmless() -> Result<()> {
    let machine = Machine::bare()?;
    let ports = Ports::take()?;
    let client = ports.client(1);
    let settings = ports.settings(1, 1, &machine.path("replica"));
    let status = format!("remuda --endpoints {client} cluster status --check");
    let replica = start(&machine, "server", &settings, || Ok(machine.types(&status)?.status.success()))?;
    let settings = agent(&[client], &machine.path("agent"), "127.0.0.1:0") + &worker("ci", 1);
    let log = machine.path("agent.log");
    let agent = start(&machine, "agent", &settings, || Ok(std::fs::read_to_string(&log)?.contains("agent started")))?;
    for mut service in [agent, replica] {
        signal(&service, Signal::TERM)?;
        ensure!(end(&mut service, "a service")?.success(), "it ends well");
    }
    Ok(())
}
