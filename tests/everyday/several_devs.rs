//! Tests starting `remuda dev` when another instance or program already uses its ports or directory, and what it prints
//! when a replica exits.

use std::net::TcpListener;

use anyhow::{Context as _, Result, ensure};

use crate::machine::{Machine, until};

#[test]
fn a_second_one_never_takes_the_first_for_its_own() -> Result<()> {
    let machine = Machine::with_dev(&[])?;
    let base: u16 = machine.endpoints().rsplit(':').next().context("a port")?.parse()?;
    the_ports_of_the_first(&machine, base).context("the ports of the first")?;
    the_port_of_another_program(&machine, base).context("the port of another program")?;
    the_folder_of_the_first(&machine).context("the folder of the first")?;
    a_terminal_is_told_where_the_cluster_is(&machine).context("a terminal")?;
    the_last_words_of_a_replica(&machine).context("last words")
}

fn the_ports_of_the_first(machine: &Machine, base: u16) -> Result<()> {
    let said = machine.types(&format!("remuda dev --base-port {base}"))?;
    ensure!(said.status.code() == Some(1) && said.out.is_empty(), "{said:?}");
    let why = format!("error: port {base} is taken by another `remuda dev` (pid ");
    let console = format!("http://127.0.0.1:{}/console/", base + 2);
    for part in [why.as_str(), &console, "--base-port 0"] {
        ensure!(said.err.contains(part), "{part}: {said:?}");
    }
    Ok(())
}

fn the_port_of_another_program(machine: &Machine, base: u16) -> Result<()> {
    // Pick a port in the first instance's block, which no other test uses, but beyond those of its replica.
    let port = base + 30;
    let _listener = TcpListener::bind(("127.0.0.1", port + 1))?;
    let said = machine.types(&format!("remuda dev --base-port {port} --replicas 1 --workers 0"))?;
    let whose = format!("(pid {}); --base-port 0 finds free ports", std::process::id());
    let told = said.err.contains(&format!("port {} is taken by ", port + 1)) && said.err.contains(&whose);
    ensure!(said.status.code() == Some(1) && told, "{said:?}");
    Ok(())
}

fn the_folder_of_the_first(machine: &Machine) -> Result<()> {
    let listed = || std::fs::read_to_string(machine.path("dev/dev.json"));
    let before = listed()?;
    let said = machine.types("remuda dev --base-port 0 --data-dir dev")?;
    ensure!(said.status.code() == Some(1) && said.err.contains("dev is in use by another `remuda dev`"), "{said:?}");
    ensure!(listed()? == before, "{}", listed()?);
    Ok(())
}

fn a_terminal_is_told_where_the_cluster_is(machine: &Machine) -> Result<()> {
    let interrupt = r"until grep -q ready seen; do sleep 0.1; done; printf '\003'";
    let dev = "remuda dev --base-port 0 --replicas 1 --workers 0";
    let seen = machine
        .ok(&format!("touch seen; {{ {interrupt}; }} | timeout 50 script -qefc '{dev}' /dev/null | tee seen"))?;
    let endpoint = seen.lines().find_map(|line| line.strip_prefix("  export REMUDA_ENDPOINTS=127.0.0.1:"));
    let port: u16 = endpoint.context("an endpoint")?.trim().parse()?;
    ensure!(seen.contains(&format!("Console: http://127.0.0.1:{}/console/", port + 2)), "{seen}");
    Ok(())
}

fn the_last_words_of_a_replica(machine: &Machine) -> Result<()> {
    let said = || std::fs::read_to_string(machine.path("dev.log"));
    ensure!(!said()?.contains("export"), "{}", said()?);
    machine.ok("sed -i '1i colour = 1' dev/config/replica-1.toml")?;
    machine.ok("kill -KILL $(grep -m 1 -o '\"pid\": [0-9]*' dev/dev.json | tail -c +8)")?;
    until("what is wrong to be told", || {
        let said = said()?;
        Ok(said.lines().any(|line| line.starts_with("replica 1 (pid ") && line.contains("colour")))
    })
}
