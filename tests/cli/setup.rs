//! Sets up and operates clusters on simulated machines, with commands that are taken from the manual itself.
//!
//! `setup/machines.sh` creates the machines, and `setup/systemctl` stands in for systemd on them. `tests/package`
//! covers `remuda join` under the real systemd.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use remuda_tests::support::machine::Machine;
use remuda_tests::support::tools;

const BACKUPS: &str = include_str!("../../docs/operations/backups.md");
const CERTIFICATES: &str = include_str!("../../docs/operations/certificates.md");
const INSTALL: &str = include_str!("../../docs/operations/install.md");
const NETWORK: &str = include_str!("../../docs/operations/network.md");
const REPLICAS: &str = include_str!("../../docs/operations/replicas.md");
/// The timeout for a whole scenario, which starts up to a dozen daemons one after another.
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(8 * 60);

/// Returns the code blocks in `language` from the section of `page` that has this heading, including its subsections.
fn code_blocks(page: &str, heading: &str, language: &str) -> Result<String> {
    let (_, rest) =
        page.split_once(&format!("\n{heading}\n")).with_context(|| format!("there is no section {heading}"))?;
    let level = heading.find(' ').unwrap_or_default();
    let ends_section = |line: &&str| (2..=level).any(|level| line.starts_with(&format!("{} ", "#".repeat(level))));
    let section = rest.lines().take_while(|line| !ends_section(line)).collect::<Vec<_>>().join("\n");
    let fence = format!("```{language}\n");
    let blocks = section.split(&fence).skip(1).filter_map(|rest| rest.split("```").next());
    let code: String = blocks.collect();
    ensure!(!code.is_empty(), "the section {heading} has no {language} block");
    Ok(code)
}

/// Runs a script on the simulated machines, with `files` in the directory `$manual`. Returns its standard output, or
/// `None` if this machine cannot simulate others.
fn simulate(script: &str, files: &[(&str, String)]) -> Result<Option<String>> {
    let mut machine = Machine::bare()?;
    machine.script_timeout = SCENARIO_TIMEOUT;
    let support_check = "PATH=$PATH:/usr/sbin; [ $(id -u) = 0 ] && type ip nsenter haproxy && \
        grep -qw overlay /proc/filesystems && unshare -mnpuf true";
    if !machine.types(support_check)?.status.success() {
        tools::skip("simulating machines needs root, namespaces, overlayfs and the packages iproute2 and haproxy");
        return Ok(None);
    }

    std::fs::write(machine.path("machines.sh"), include_str!("setup/machines.sh"))?;
    std::fs::write(machine.path("systemctl"), include_str!("setup/systemctl"))?;
    std::fs::write(machine.path("scenario.sh"), format!("source ./machines.sh\n{script}"))?;
    for (name, text) in files {
        std::fs::write(machine.path(name), text)?;
    }
    let output = machine.types("exec unshare --mount --net --pid --fork --kill-child --mount-proc bash scenario.sh")?;
    ensure!(output.status.success(), "{}\n{}", output.out, output.err);
    Ok(Some(output.out))
}

/// Returns the lines that a scenario printed with `report`.
fn reports(output: &str) -> Vec<&str> {
    output.lines().filter_map(|line| line.strip_prefix("report: ")).collect()
}

#[test]
fn recovery_needs_neither_dns_nor_the_first_replica() -> Result<()> {
    let Some(output) = simulate(include_str!("setup/recovery.sh"), &[])? else { return Ok(()) };
    let expected = [
        "listens on 127.0.0.1: yes",
        "listens on ::1: yes",
        "while lookups hang: hello",
        "after restarting the agent: hello",
        "while lookups fail: hello",
    ];
    ensure!(reports(&output) == expected, "{output}");
    Ok(())
}

#[test]
fn manual_takes_a_cluster_through_a_year_without_losing_a_job() -> Result<()> {
    let files = [
        ("install", code_blocks(INSTALL, "## Set up a cluster", "sh")?),
        ("add", code_blocks(REPLICAS, "### Add replicas", "sh")?),
        ("update-hosts", code_blocks(REPLICAS, "### Update hosts and logins", "sh")?),
        ("haproxy.cfg", code_blocks(NETWORK, "## Put a load balancer in front", "text")?),
        ("balancer", code_blocks(NETWORK, "## Put a load balancer in front", "sh")?),
        ("reinstall", code_blocks(REPLICAS, "### Reinstall a replica", "sh")?),
        ("renew", code_blocks(CERTIFICATES, "## Renew certificates", "sh")?),
        ("replace", code_blocks(REPLICAS, "### Replace or remove a replica", "sh")?),
        ("restore", code_blocks(BACKUPS, "## Restore", "sh")?),
    ];
    let Some(output) = simulate(include_str!("setup/year.sh"), &files)? else { return Ok(()) };
    let expected = [
        "install: 10.0.0.1",
        "add: 10.0.0.1 10.0.0.2 10.0.0.3",
        "edited settings: 1",
        "balancer: 10.0.0.1 10.0.0.2 10.0.0.3",
        "colleague: lb.example:7400",
        "reinstall: 10.0.0.1 10.0.0.2 10.0.0.3",
        "renew: 10.0.0.1 10.0.0.2 10.0.0.3",
        "new certificates: 3, restarts: 0",
        "replace: 10.0.0.1 10.0.0.2 10.0.0.4",
        "old bundle on a member: outdated",
        "old bundle on a removed replica: outdated or incomplete",
        "restore next to a running cluster: is running at",
        "same cluster: yes",
        "succeeded: add balancer reinstall renew replace",
        "join without a backup: none of its replicas responds",
        "restore: 10.0.1.1 10.0.1.2 10.0.1.3",
        "after the restore: hello",
    ];
    ensure!(reports(&output) == expected, "{output}");
    Ok(())
}

#[test]
fn join_succeeds_only_if_the_host_serves_a_worker_at_an_address_that_works() -> Result<()> {
    let Some(output) = simulate(include_str!("setup/hosts.sh"), &[])? else { return Ok(()) };
    let expected = [
        "on the replica's machine: build1:7500 hello",
        "after a change of address: 10.0.0.99:7500 hello",
        "with IPv6 only: [fd00::12]:7500 hello",
        "on loopback: other machines cannot reach",
        "another pool: cannot serve the pool gpu",
        "stopped with its host: STATE_STOPPED",
        "missing pool: POOL_NOT_FOUND",
        "copied state: identity",
        "removed agent: Make another join token",
        "once the pool exists: hello",
    ];
    ensure!(reports(&output) == expected, "{output}");
    Ok(())
}

#[test]
#[ignore = "relies on the leader calling within three seconds; `make test-clusters` runs it"]
fn founding_bundle_rejoins_a_cluster_that_has_grown() -> Result<()> {
    let files = [("add", code_blocks(REPLICAS, "### Add replicas", "sh")?)];
    let Some(output) = simulate(include_str!("setup/founder.sh"), &files)? else { return Ok(()) };
    ensure!(reports(&output) == ["same cluster: yes"], "{output}");
    Ok(())
}
