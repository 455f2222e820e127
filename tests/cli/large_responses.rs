//! Tests large responses. With many pools that have long hook scripts, listings get large, and a joining agent receives
//! a long plan for each of its workers at once.

use std::fmt::Write as _;
use std::ops::Range;

use anyhow::{Result, ensure};

use remuda_tests::support::machine::{Machine, until};

/// The number of pools, and of workers in the first pool. At a quarter of a megabyte each, the total exceeds the 16 MiB
/// message limit of Remuda's clients.
const POOL_COUNT: usize = 80;
/// The number of pools per file, which keeps each file within the size that `pool apply` reads.
const POOLS_PER_FILE: usize = 40;

/// Returns the TOML for the given pools, each with a hook script of a quarter of a megabyte.
fn pools(numbers: Range<usize>) -> Result<String> {
    let line = format!("\"# {}\"", "long ".repeat(800));
    let script = vec![line; 60].join(", ");
    let mut text = String::new();
    for pool in numbers {
        writeln!(text, "[[pool]]\nname = \"p-{pool}\"")?;
        writeln!(text, "[pool.cleaning.hooks.clean]\ncommand = [\"/bin/true\", {script}]")?;
    }
    Ok(text)
}

fn agent(machine: &Machine) -> Result<String> {
    let endpoints: Vec<_> = machine.endpoints().split(',').map(|endpoint| format!("http://{endpoint}")).collect();
    let mut text = format!("endpoints = {endpoints:?}\nstate_dir = {:?}\n", machine.path("agent"));
    text.push_str("listen = \"127.0.0.1:0\"\n");
    for worker in 0..POOL_COUNT {
        writeln!(text, "[[workers]]\npool = \"p-0\"\nname = \"long-{worker}\"")?;
    }
    Ok(text)
}

#[test]
fn long_plans_are_listed_and_reach_an_agent_with_many_workers() -> Result<()> {
    let machine = Machine::with_dev(&["--replicas", "3", "--workers", "0"])?;
    for first in (0..POOL_COUNT).step_by(POOLS_PER_FILE) {
        std::fs::write(machine.path("pools.toml"), pools(first..first + POOLS_PER_FILE)?)?;
        machine.ok("remuda pool apply -f pools.toml")?;
    }
    let listed = machine.ok("remuda pool list")?;
    let names = (0..POOL_COUNT).map(|pool| format!("p-{pool}"));
    let missing: Vec<_> =
        names.filter(|name| !listed.split_whitespace().any(|word| word.trim_start_matches("pools/") == name)).collect();
    ensure!(missing.is_empty(), "{missing:?} are missing: {listed}");

    std::fs::write(machine.path("agent.toml"), agent(&machine)?)?;
    let _agent = machine.agent("agent.toml")?;
    until("all its workers to be clean", || {
        let listed = machine.ok("remuda worker list --pool p-0")?;
        Ok(listed.lines().filter(|line| line.contains("long-") && line.contains("Available")).count() == POOL_COUNT)
    })
}
