//! Tests a fleet of hosts that share one settings file while hosts are rebooted, reinstalled, removed, cloned and lost.
//!
//! A host is an agent with its own state directory and admin port. All hosts have the same host name, as they do when
//! they start from one image.

use std::fs::File;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use remuda_testbed::child::{Background, signal};
use remuda_tests::support::machine::{Machine, end, until};
use remuda_tests::support::tools;
use rustix::process::Signal;
use serde_json::Value;

use crate::fixture::manual_cluster::{Cluster, page};

/// Starts a replica, and writes the settings file of all hosts.
fn start_cluster(settings: &str) -> Result<Cluster> {
    let cluster = Cluster::start(1)?;
    cluster.types("remuda pool create ci")?;
    write_settings(&cluster, settings)?;
    Ok(cluster)
}

fn write_settings(cluster: &Cluster, settings: &str) -> Result<()> {
    let text = format!("endpoints = [{:?}]\non_stop = \"finish\"\n{settings}", cluster.set.ports.client(1));
    Ok(std::fs::write(cluster.machine.path("agent.toml"), text)?)
}

struct Host {
    agent: Background,
    number: u16,
}

impl Host {
    fn start(cluster: &Cluster, number: u16) -> Result<Self> {
        let mut command = cluster.machine.command("remuda");
        command.args(["agent", "--config", "agent.toml"]);
        command.env("REMUDA_AGENT__STATE_DIR", cluster.machine.path(&format!("host-{number}")));
        command.env("REMUDA_AGENT__ADMIN", cluster.set.ports.executions(number));
        let log = File::create(cluster.machine.path(&format!("host-{number}.log")))?;
        Ok(Self { agent: Background::spawn(command.stdin(Stdio::null()).stderr(log))?, number })
    }

    /// Stops the agent as a service manager does when the host shuts down.
    fn shut_down(&mut self) -> Result<()> {
        signal(&self.agent, Signal::TERM)?;
        let status = end(&mut self.agent, "remuda agent")?;
        ensure!(status.success(), "the agent ended with {status}");
        Ok(())
    }

    fn crash(&mut self) -> Result<()> {
        self.agent.kill()?;
        self.agent.wait()?;
        Ok(())
    }

    /// Erases the disk of this stopped host, and starts it again.
    fn reinstall(&mut self, cluster: &Cluster) -> Result<()> {
        std::fs::remove_dir_all(cluster.machine.path(&format!("host-{}", self.number)))?;
        *self = Self::start(cluster, self.number)?;
        Ok(())
    }

    /// Waits until `/readyz` responds with this status and text.
    fn until_readiness(&self, cluster: &Cluster, status: u16, text: &str) -> Result<()> {
        let mut response = None;
        let waited = until("/readyz", || {
            response = remuda_testbed::http::get(&cluster.set.ports.executions(self.number), "/readyz").ok();
            Ok(response.as_ref().is_some_and(|(code, body)| *code == status && body.contains(text)))
        });
        waited.with_context(|| format!("expected {status} and {text:?} in {response:?}"))
    }
}

/// Runs a command that prints JSON, and returns the list in `field`. The command's exit status is ignored.
fn list(cluster: &Cluster, command: &str, field: &str) -> Result<Vec<Value>> {
    let response: Value = serde_json::from_str(&cluster.types(&format!("remuda {command} --output json || true"))?)?;
    Ok(response[field].as_array().cloned().unwrap_or_default())
}

/// Waits until the cluster has exactly `count` workers and all of them are Available. Returns their names.
fn until_available(cluster: &Cluster, count: usize) -> Result<Vec<String>> {
    let mut workers = Vec::new();
    let waited = until(&format!("{count} available workers"), || {
        workers = list(cluster, "worker list", "workers")?;
        Ok(workers.len() == count && workers.iter().all(|worker| worker["state"] == "STATE_AVAILABLE"))
    });
    waited.with_context(|| cluster.types("remuda worker list").unwrap_or_default())?;
    Ok(workers.iter().filter_map(|worker| worker["name"].as_str().map(str::to_owned)).collect())
}

/// Waits until `remuda needs` lists a problem of this kind whose detail contains `text`. Returns the detail.
fn until_need(cluster: &Cluster, kind: &str, text: &str) -> Result<String> {
    let mut found = None;
    let waited = until(&format!("{kind} with {text:?}"), || {
        let needs = list(cluster, "needs", "needs")?;
        let details = needs.iter().filter(|need| need["kind"] == kind).map(|need| need["detail"].as_str());
        found = details.map(Option::unwrap_or_default).find(|detail| detail.contains(text)).map(str::to_owned);
        Ok(found.is_some())
    });
    waited.with_context(|| cluster.types("remuda needs || true").unwrap_or_default())?;
    found.context("no need")
}

/// Runs the command that `remuda needs` suggests for a refused host, in the entry that contains `text`.
fn follow_advice(cluster: &Cluster, text: &str) -> Result<()> {
    let detail = until_need(cluster, "WORKERS_REFUSED", text)?;
    cluster.types(detail.split('`').nth(1).context("no command")?).map(drop)
}

/// Returns the value that the alert `RemudaWorkersLost` watches.
/// Returns the metric of lost workers, or `None` while the replica has no leader.
fn lost_workers(cluster: &Cluster) -> Result<Option<u64>> {
    let metrics = page(&cluster.set.ports.admin(1), "/metrics")?;
    let value = metrics.lines().find_map(|line| line.strip_prefix(r#"remuda_workers{pool="ci",state="LOST"} "#));
    Ok(value.map(str::parse).transpose()?)
}

#[test]
fn planned_changes_to_a_fleet_need_no_operator() -> Result<()> {
    let cluster = start_cluster("[[workers]]\npool = \"ci\"\ncount = 2\n")?;
    let mut hosts = (1..=5).map(|number| Host::start(&cluster, number)).collect::<Result<Vec<_>>>()?;
    let original = until_available(&cluster, 10)?;

    // The first host reboots twice: once while its records still exist, and once after they were removed.
    hosts[0].shut_down()?;
    let departed = list(&cluster, "worker list --state retired", "workers")?;
    ensure!(departed.len() == 2 && departed.iter().all(|it| it["retiredReason"] == "DEPARTED"), "{departed:?}");
    cluster.types("remuda needs")?;
    hosts[0] = Host::start(&cluster, 1)?;
    ensure!(until_available(&cluster, 10)? == original, "the workers were renamed");
    cluster.types("remuda pool update ci --set retention.retired=1s")?;
    hosts[0].shut_down()?;
    until_available(&cluster, 8)?;
    hosts[0] = Host::start(&cluster, 1)?;

    hosts[1].shut_down()?;
    hosts[1].reinstall(&cluster)?;
    hosts[2].shut_down()?;
    hosts[1].until_readiness(&cluster, 200, "workers ok")?;
    let current = until_available(&cluster, 8)?;
    ensure!(current.iter().filter(|name| original.contains(name)).count() == 6, "{original:?} became {current:?}");

    // An agent's session outlasts its process by some seconds. The end of the session must not raise an alarm either.
    until("the sessions of the two old agents to end", || {
        Ok(cluster.types("remuda events")?.matches("SESSION_ENDED").count() >= 2)
    })?;
    let events = cluster.types("remuda events")?;
    ensure!(events.contains("WORKER_RETIRED") && !events.contains("WORKER_LOST"), "{events}");
    cluster.types("remuda needs && remuda cluster status --check && remuda run --pool ci -- true")?;
    until_available(&cluster, 8)?;

    hosts[3].crash()?;
    until_need(&cluster, "AGENT_SILENT", "")?;
    until("the metric to show the crash", || Ok(lost_workers(&cluster)? == Some(2)))?;

    // The host returns with a lower count, and gives up the worker that it no longer has.
    write_settings(&cluster, "[[workers]]\npool = \"ci\"\ncount = 1\n")?;
    hosts[3] = Host::start(&cluster, 4)?;
    until_available(&cluster, 7)?;
    cluster.types("remuda needs")?;
    [0, 1, 3, 4].into_iter().try_for_each(|index| hosts[index].shut_down())
}

#[test]
fn refused_hosts_are_not_ready_and_are_listed_with_a_remedy() -> Result<()> {
    let cluster = start_cluster("[[workers]]\npool = \"gpu\"\nname = \"card\"\ncount = 2\n")?;
    let mut host = Host::start(&cluster, 1)?;
    host.until_readiness(&cluster, 503, "POOL_NOT_FOUND")?;
    follow_advice(&cluster, "remuda pool create gpu")?;
    until_available(&cluster, 2)?;
    host.until_readiness(&cluster, 200, "workers ok")?;

    // A second host with the same names is refused. Stopping it must not retire the first host's workers.
    let mut twin = Host::start(&cluster, 2)?;
    twin.until_readiness(&cluster, 503, "ALREADY_REGISTERED")?;
    until_need(&cluster, "WORKERS_REFUSED", "running agent (gpu/card-1 gpu/card-2)")?;
    twin.shut_down()?;
    until_available(&cluster, 2)?;

    cluster.types("mkdir host-3 && cp -a host-1/*.json host-1/facts host-3")?;
    let mut clone = Host::start(&cluster, 3)?;
    clone.until_readiness(&cluster, 503, "host-3 is a copy")?;
    until_need(&cluster, "WORKERS_REFUSED", "copy of another agent's state_dir")?;
    clone.shut_down()?;
    until_available(&cluster, 2)?;
    host.shut_down()
}

#[test]
fn reinstalled_host_with_fixed_names_rejoins_with_the_suggested_commands() -> Result<()> {
    let cluster = start_cluster("[[workers]]\npool = \"ci\"\nname = \"w\"\ncount = 3\n")?;
    let mut host = Host::start(&cluster, 1)?;
    until_available(&cluster, 3)?;
    cluster.types("remuda worker maintenance ci/w-3")?;
    host.crash()?;
    until_need(&cluster, "AGENT_SILENT", "")?;
    cluster.types("remuda worker retire ci/w-2")?;
    host.reinstall(&cluster)?;
    host.until_readiness(&cluster, 503, "ALREADY_REGISTERED")?;
    follow_advice(&cluster, "`remuda worker release ci/w-1 ci/w-2`")?;
    follow_advice(&cluster, "retire --now ci/w-3")?;

    // Freeing the name does not revoke the order for Maintenance.
    cluster.types("until remuda worker list --state maintenance | grep ci/w-3; do sleep 0.1; done")?;
    cluster.types("remuda worker resume ci/w-3")?;
    until_available(&cluster, 3)?;
    host.until_readiness(&cluster, 200, "workers ok")?;
    cluster.types("remuda needs")?;
    host.shut_down()
}

#[test]
fn slow_cleaning_in_one_pool_does_not_block_another() -> Result<()> {
    let settings = "max_parallel_cleans = 2\n[[workers]]\npool = \"slow\"\ncount = 2\n[[workers]]\npool = \"ci\"\n";
    let cluster = start_cluster(settings)?;
    let gate = cluster.machine.path("gate");
    let hook = format!(r#"["sh", "-c", "while [ -e {} ]; do sleep 0.1; done"]"#, gate.display());
    cluster.types(&format!(
        "remuda pool create slow --set 'cleaning.hooks.clean.command={hook}' --set cleaning.hooks.clean.timeout=2m"
    ))?;
    let mut host = Host::start(&cluster, 1)?;
    until_available(&cluster, 3)?;
    std::fs::write(&gate, "")?;
    cluster.types("remuda run --pool slow -- true && remuda run --pool slow -- true")?;
    cluster.types("remuda run --pool ci --wait-clean -- true")?;
    ensure!(list(&cluster, "worker list --state cleaning", "workers")?.len() == 2, "the slow hooks have ended");
    std::fs::remove_file(&gate)?;
    until_available(&cluster, 3)?;
    host.shut_down()
}

/// Runs in its own network namespace. The agent starts before the network is up, and the host has a second address
/// that does not lead to the replica.
const WILDCARD_SCRIPT: &str = r#"
set -e
trap 'kill $(jobs -p); wait' EXIT
when() { until eval "$1" > /dev/null 2>&1; do sleep 0.05; done; }
ip link set lo up
ip address add 198.51.100.1/32 dev lo
printf '[[workers]]\npool = "ci"\n' > agent.toml
remuda agent --config agent.toml --insecure --set endpoints=192.0.2.1:7400 --set state_dir=agent \
    --set listen=0.0.0.0:7500 2> agent.log &
when "grep 'cannot find this host' agent.log"
ip address add 192.0.2.1/32 dev lo
remuda server --insecure --set data_dir=replica --set cluster=1=192.0.2.1:7401 \
    --set listen.client=192.0.2.1:7400 --set listen.peer=192.0.2.1:7401 2> server.log &
export REMUDA_ENDPOINTS=192.0.2.1:7400
when 'remuda pool create ci'
remuda run --pool ci --wait 40s -- echo reached
remuda worker list --output json
"#;

#[test]
fn wildcard_listener_advertises_the_address_that_reaches_the_replicas() -> Result<()> {
    let machine = Machine::bare()?;
    let unshare = if rustix::process::geteuid().is_root() { "unshare -n" } else { "unshare -Urn" };
    if !machine.types(&format!("{unshare} ip link set lo up"))?.status.success() {
        tools::skip("this machine lacks iproute2 or cannot create network namespaces");
        return Ok(());
    }
    std::fs::write(machine.path("script"), WILDCARD_SCRIPT)?;
    let output = machine.ok(&format!("{unshare} bash script"))?;
    ensure!(output.starts_with("reached\n") && output.contains("\"http://192.0.2.1:7500\""), "{output}");
    Ok(())
}
