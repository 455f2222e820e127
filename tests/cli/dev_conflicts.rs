//! Tests starting `remuda dev` when another instance or program already uses its ports or directory, and what it prints
//! when a replica exits.

use std::net::TcpListener;

use anyhow::{Context as _, Result, ensure};

use remuda_tests::support::machine::{Machine, until};

#[test]
fn second_dev_cluster_reports_conflicts_with_the_first() -> Result<()> {
    let machine = Machine::with_dev(&[])?;
    let base: u16 = machine.endpoints().rsplit(':').next().context("a port")?.parse()?;
    reports_ports_taken_by_another_dev_cluster(&machine, base).context("the ports of the first")?;
    reports_a_port_taken_by_another_program(&machine, base).context("the port of another program")?;
    refuses_a_data_directory_that_is_in_use(&machine).context("the folder of the first")?;
    prints_the_cluster_addresses_at_a_terminal(&machine).context("a terminal")?;
    prints_the_error_of_a_replica_that_exits(&machine).context("last words")
}

fn reports_ports_taken_by_another_dev_cluster(machine: &Machine, base: u16) -> Result<()> {
    let said = machine.types(&format!("remuda dev --base-port {base}"))?;
    ensure!(said.status.code() == Some(1) && said.out.is_empty(), "{said:?}");
    let why = format!("error: port {base} is taken by another `remuda dev` (pid ");
    let console = format!("http://127.0.0.1:{}/console/", base + 2);
    for part in [why.as_str(), &console, "--base-port 0"] {
        ensure!(said.err.contains(part), "{part}: {said:?}");
    }
    Ok(())
}

fn reports_a_port_taken_by_another_program(machine: &Machine, base: u16) -> Result<()> {
    // Pick a port in the first instance's block, which no other test uses, but beyond those of its replica.
    let port = base + 30;
    let _listener = TcpListener::bind(("127.0.0.1", port + 1))?;
    let said = machine.types(&format!("remuda dev --base-port {port} --replicas 1 --workers 0"))?;
    let owner_hint = format!("(pid {}); use --base-port 0 to pick free ports", std::process::id());
    let is_reported = said.err.contains(&format!("port {} is taken by ", port + 1)) && said.err.contains(&owner_hint);
    ensure!(said.status.code() == Some(1) && is_reported, "{said:?}");
    Ok(())
}

fn refuses_a_data_directory_that_is_in_use(machine: &Machine) -> Result<()> {
    let listed = || std::fs::read_to_string(machine.path("dev/dev.json"));
    let before = listed()?;
    let said = machine.types("remuda dev --base-port 0 --data-dir dev")?;
    ensure!(said.status.code() == Some(1) && said.err.contains("dev is in use by another `remuda dev`"), "{said:?}");
    ensure!(listed()? == before, "{}", listed()?);
    Ok(())
}

fn prints_the_cluster_addresses_at_a_terminal(machine: &Machine) -> Result<()> {
    let interrupt = r"until grep -q ready seen; do sleep 0.1; done; printf '\003'";
    let dev = "remuda dev --base-port 0 --replicas 1 --workers 0";
    let seen = machine
        .ok(&format!("touch seen; {{ {interrupt}; }} | timeout 50 script -qefc '{dev}' /dev/null | tee seen"))?;
    let endpoint = seen.lines().find_map(|line| line.strip_prefix("  export REMUDA_ENDPOINTS=127.0.0.1:"));
    let port: u16 = endpoint.context("an endpoint")?.trim().parse()?;
    ensure!(seen.contains(&format!("Console: http://127.0.0.1:{}/console/#/sign-in?token=", port + 2)), "{seen}");
    Ok(())
}

fn prints_the_error_of_a_replica_that_exits(machine: &Machine) -> Result<()> {
    let read_log = || std::fs::read_to_string(machine.path("dev.log"));
    ensure!(!read_log()?.contains("export"), "{}", read_log()?);
    machine.ok("sed -i '1i colour = 1' dev/config/replica-1.toml")?;
    machine.ok("kill -KILL $(grep -m 1 -o '\"pid\": [0-9]*' dev/dev.json | tail -c +8)")?;
    until("what is wrong to be told", || {
        let read_log = read_log()?;
        Ok(read_log.lines().any(|line| line.starts_with("replica 1 (pid ") && line.contains("colour")))
    })
}
