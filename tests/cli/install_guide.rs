//! Runs the commands of the installation guide, taken from the page itself, on simulated machines.
//!
//! `install_guide.sh` creates the machines. They have no systemd, so it starts each daemon with the command that
//! `remuda join` prints. `packaging/test` covers `join` under systemd.

use anyhow::{Context as _, Result, ensure};
use remuda_tests::support::permit::Permit;

use crate::fixture::machine::Machine;

const GUIDE: &str = include_str!("../../docs/operations/install.md");
const SIMULATOR: &str = include_str!("install_guide.sh");
/// The most commands that the guide may need, up to and including the first job.
const MAX_COMMANDS: usize = 10;

/// Returns the lines of the shell blocks in the guide's section "Set up a cluster".
fn guide_commands() -> Result<Vec<&'static str>> {
    let (_, rest) = GUIDE.split_once("\n## Set up a cluster\n").context("the guide has no such section")?;
    let section = rest.split("\n## ").next().unwrap_or_default();
    let blocks = section.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
    Ok(blocks.flat_map(str::lines).collect())
}

#[test]
fn guide_sets_up_a_secure_cluster_and_runs_a_job() -> Result<()> {
    let commands = guide_commands()?;
    ensure!(commands.len() <= MAX_COMMANDS, "the guide needs {} commands", commands.len());
    let machine = Machine::bare()?;
    let support_check =
        "[ $(id -u) = 0 ] && type ip nsenter && grep -qw overlay /proc/filesystems && unshare -mnpuf true";
    if !machine.types(support_check)?.status.success() {
        ensure!(std::env::var_os("CI").is_none(), "may not be skipped here: {support_check}");
        eprintln!("skipped: simulating machines needs root, namespaces, overlayfs and the package iproute2");
        return Ok(());
    }
    let _permit = Permit::take();
    std::fs::write(machine.path("simulator.sh"), SIMULATOR)?;
    std::fs::write(machine.path("guide.sh"), commands.join("\n"))?;
    let output = machine.ok("exec unshare --mount --net --pid --fork --kill-child --mount-proc bash simulator.sh")?;
    ensure!(output.contains("hello from pools/ci/workers/host-1"), "{output}");
    let expected = "replicas: 3\nworkers: 4\nplain text: TLS_FAILED\nno account: TOKEN_NEEDED\n";
    ensure!(output.ends_with(expected), "{output}");
    Ok(())
}
