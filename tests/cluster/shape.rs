//! Defines the options of a test cluster, and writes the configuration files of its processes.

use std::path::Path;

use anyhow::Result;
use remuda_testbed::{Ports, settings};
use remuda_wire::v1;

use crate::cluster::REPLICAS;
use crate::process::Process;

/// The options for a test cluster.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClusterOptions {
    /// The number of workers of each agent.
    pub(crate) agents: &'static [u16],
    /// The failpoints to configure on every replica. They fire only once the replica's gate is open.
    pub(crate) replica_failpoints: &'static str,
    /// The failpoints to configure on every agent. They fire only once the agent's gate is open.
    pub(crate) agent_failpoints: &'static str,
    /// A function that builds the default pool's spec, given the cluster's directory.
    pub(crate) pool: fn(&Path) -> v1::PoolSpec,
    /// Whether to use the production election timeouts. Otherwise they are several seconds long, because a pause on a
    /// busy machine could cause an election that the test does not expect.
    pub(crate) fast_elections: bool,
    /// Whether the replicas connect to each other through proxies that can simulate partitions.
    pub(crate) proxied: bool,
    /// Whether each replica gets its own fake wall clock. This requires libfaketime; see `wall::library`.
    pub(crate) fake_clocks: bool,
    /// The executable of an earlier release to start replicas and agents with. `None` uses the current build.
    pub(crate) program: Option<&'static Path>,
    /// The directory in which to create the cluster's directory. `None` uses the system's temporary directory.
    pub(crate) place: Option<&'static Path>,
}

impl Default for ClusterOptions {
    fn default() -> Self {
        Self {
            agents: &[2],
            replica_failpoints: "",
            agent_failpoints: "",
            pool: |_| v1::PoolSpec::default(),
            fast_elections: false,
            proxied: false,
            fake_clocks: false,
            program: None,
            place: None,
        }
    }
}

impl ClusterOptions {
    /// Returns the default options with production election timeouts, for tests of leader failures.
    pub(crate) fn fast_elections() -> Self {
        Self { fast_elections: true, ..Self::default() }
    }
}

/// Writes a replica's configuration file and returns its process, which is not yet started.
pub(crate) fn replica(directory: &Path, ports: &Ports, id: u16, options: ClusterOptions) -> Result<Process> {
    let peer = |id| if options.proxied { ports.proxy(id) } else { ports.peer(id) };
    let founders: Vec<String> = (1..=REPLICAS).map(|id| settings::founder(id, &peer(id), &ports.client(id))).collect();
    let name = format!("replica-{id}");
    let mut text = settings::replica(Some(id.into()), &directory.join(&name), &founders, ports.listen(id));
    if !options.fast_elections {
        text.push_str(settings::PATIENT);
    }
    Process::new("server", &name, directory, &text)
}

/// Writes an agent's configuration file and returns its process, which is not yet started.
pub(crate) fn agent(
    directory: &Path,
    ports: &Ports,
    id: u16,
    workers: std::ops::RangeInclusive<u16>,
) -> Result<Process> {
    let endpoints: Vec<String> = (1..=REPLICAS).map(|id| ports.client(id)).collect();
    let name = format!("agent-{id}");
    let mut text = settings::agent(&endpoints, &directory.join(&name), &ports.executions(id));
    text.extend(workers.map(|number| settings::worker("default", number)));
    Process::new("agent", &name, directory, &text)
}
