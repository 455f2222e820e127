//! Tests a new user's first steps with `remuda dev`: running a job, inspecting its return and creating a pool. Also
//! covers the ways in which scripts write endpoints, and restarting the cluster on other ports.

use std::net::TcpListener;

use anyhow::{Context as _, Result, ensure};

use remuda_tests::support::machine::{Machine, until};

#[test]
fn first_steps_with_a_dev_cluster_succeed() -> Result<()> {
    let mut machine = Machine::with_dev(&["--replicas", "3"])?;
    return_reports_stopping_a_leftover_process(&machine).context("a first job")?;
    log_records_joining_workers_but_not_every_job(&machine).context("the log")?;
    minimal_pool_file_creates_a_pool(&machine).context("a pool of one's own")?;
    endpoints_are_accepted_in_common_formats(&machine).context("endpoints")?;
    cluster_keeps_its_state_when_restarted_on_other_ports(&mut machine).context("another start")
}

fn return_reports_stopping_a_leftover_process(machine: &Machine) -> Result<()> {
    let out = machine.ok(r#"remuda run --pool default -- sh -c 'echo "hello from $REMUDA_WORKER"; sleep 100 &'"#)?;
    ensure!(out.starts_with("hello from pools/default/workers/w-"), "{out}");
    let worker = out.trim().rsplit('/').next().unwrap_or_default().to_owned();
    until("its worker to be available again", || {
        let listed = machine.ok("remuda worker list")?;
        Ok(listed.lines().any(|line| line.contains(&worker) && line.contains("Available")))
    })?;
    let output = machine.ok(&format!("remuda returns get {worker}"))?;
    let stopped = output.lines().any(|line| line.split_whitespace().collect::<Vec<_>>().starts_with(&["stop", "Done"]));
    ensure!(stopped, "{output}");
    Ok(())
}

fn log_records_joining_workers_but_not_every_job(machine: &Machine) -> Result<()> {
    let log = |id| std::fs::read_to_string(machine.path(&format!("dev/logs/replica-{id}.log")));
    let logs = (1..=3).map(log).collect::<Result<String, _>>()?;
    ensure!(logs.contains(r#"cause="JOINED""#), "{logs}");
    ensure!(!logs.contains(r#"to="BUSY""#) && !logs.contains(r#"to="AVAILABLE""#), "{logs}");
    Ok(())
}

fn minimal_pool_file_creates_a_pool(machine: &Machine) -> Result<()> {
    machine.ok("printf '[[pool]]\\nname = \"mine\"\\n' > pools.toml && remuda pool apply -f pools.toml")?;
    let listed = machine.ok("remuda pool list")?;
    ensure!(listed.contains("mine") && listed.contains("default"), "{listed}");
    Ok(())
}

fn endpoints_are_accepted_in_common_formats(machine: &Machine) -> Result<()> {
    let all: Vec<_> = machine.endpoints().split(',').collect();
    let [one, two, ..] = all.as_slice() else { anyhow::bail!("expected three replicas: {all:?}") };
    let port = one.rsplit(':').next().unwrap_or_default();
    for written in [
        format!("{one},"),
        format!("{one} {two}"),
        format!("{one}, {two}"),
        format!("{one}\n{two}\n"),
        format!("http://{one}/"),
        // On most machines, this name resolves to both an IPv6 and an IPv4 address.
        format!("localhost:{port}"),
        // `docker run --env-file` keeps the quotes around a value.
        format!("\"{one},{two}\""),
    ] {
        let mut listing = machine.command("remuda");
        let output = listing.env("REMUDA_ENDPOINTS", &written).args(["worker", "list"]).output()?;
        ensure!(output.status.success(), "{written:?}: {}", String::from_utf8_lossy(&output.stderr));
        let flag = machine.command("remuda").args(["--endpoints", &written, "worker", "list"]).output()?;
        ensure!(flag.status.success(), "--endpoints {written:?}: {}", String::from_utf8_lossy(&flag.stderr));
    }
    Ok(())
}

fn cluster_keeps_its_state_when_restarted_on_other_ports(machine: &mut Machine) -> Result<()> {
    machine.ok("remuda pool create kept")?;
    let before = machine.endpoints().to_owned();
    machine.stop_dev()?;
    let old = before.split(',').next().context("an endpoint")?;
    let _taken = TcpListener::bind(old)?;
    machine.start_dev(&["--replicas", "3"])?;
    ensure!(machine.endpoints() != before, "the endpoints did not change: {before}");
    let listed = machine.ok("remuda pool list")?;
    ensure!(listed.contains("kept"), "{listed}");
    machine.ok("remuda run --pool default --wait 30s -- true")?;
    until("all endpoints to be shown as they are", || {
        let status = machine.types("remuda cluster status")?.out;
        Ok(machine.endpoints().split(',').all(|endpoint| status.contains(endpoint)))
    })
}
