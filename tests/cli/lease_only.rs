//! Tests workers whose agent has `commands = false`, which can be leased but run nothing for their holders.

use anyhow::{Result, ensure};
use remuda_tests::support::machine::until;
use rustix::process::Signal;

use crate::fixture::manual_cluster::Cluster;

#[test]
fn lease_only_workers_are_leased_but_run_nothing() -> Result<()> {
    let mut cluster = Cluster::start(1)?;
    // Nothing listens at the address that the agent of pool `far` advertises, as if it were on another machine.
    let unreachable = format!("advertise = {:?}", cluster.set.ports.executions(3));
    for (pool, more) in [("near", ""), ("far", unreachable.as_str())] {
        let cleaned = cluster.machine.path(&format!("{pool}.cleaned"));
        cluster.types(&format!(
            "remuda pool create {pool} --set 'cleaning.hooks.clean.command=[\"touch\", {cleaned:?}]'"
        ))?;
        let settings = format!("commands = false\n{more}\n[[workers]]\npool = {pool:?}\nname = {pool:?}\ncount = 2\n");
        cluster.start_agent(&settings, None)?;
    }
    until("the workers", || Ok(cluster.types("remuda worker list")?.matches("Available").count() == 4))?;
    for pool in ["near", "far"] {
        cluster.types(&format!("rm {pool}.cleaned"))?;
        let output = cluster.types(&format!("remuda acquire --pool {pool} -- echo local 2>&1"))?;
        ensure!(output.lines().any(|line| line == "local"), "{output}");
        until("the hook", || Ok(cluster.machine.path(&format!("{pool}.cleaned")).exists()))?;
        let events = cluster.types(&format!("remuda events --pool {pool}"))?;
        ensure!(events.matches("WORKER_LEASED").count() == 1, "a replacement was leased: {events}");

        let refused = |command: &str| {
            let output = cluster.types(&format!("! remuda {command} 2>&1"))?;
            ensure!(output.contains("COMMANDS_DISABLED") && output.contains("commands = false"), "{command}: {output}");
            Ok(())
        };
        refused(&format!("run --pool {pool} --wait 30s -- true"))?;
        ensure!(!cluster.types("remuda worker list")?.contains("Busy"), "`remuda run` kept its worker");
        cluster.types(&format!(
            "echo x > file; remuda acquire --pool {pool}/{pool}-1 --wait 30s --lease-file lease.json"
        ))?;
        refused("exec --lease-file lease.json -- true")?;
        refused(&format!("cp --lease-file lease.json file {pool}-1:"))?;
        refused(&format!("cp --lease-file lease.json {pool}-1:file copy"))?;
        cluster.types("remuda return --lease-file lease.json")?;
    }
    cluster.ends(&[Signal::TERM])
}
