//! A local cluster whose replicas and agents can be started, stopped and reconfigured one at a time.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use crate::{Directory, Links, Ports, Process, settings};

/// The options of a [`ReplicaSet`]. The default is three replicas with long election timeouts.
#[derive(Debug, Clone, Copy)]
pub struct ReplicaOptions<'a> {
    /// The number of replicas that bootstrap the cluster.
    pub founders: u16,
    /// The replicas' `[raft]` table, such as [`settings::PRODUCTION`]. It is left out if there is only one founder.
    pub elections: &'a str,
    /// Additional tables for each replica's settings file.
    pub tables: &'a str,
    /// Environment variables for all replicas and agents.
    pub environment: &'static [(&'static str, &'static str)],
    /// Whether the founders connect to each other through [`Links`]. This requires a Tokio runtime.
    pub proxied: bool,
}

impl Default for ReplicaOptions<'_> {
    fn default() -> Self {
        Self { founders: 3, elections: settings::PATIENT, tables: "", environment: &[], proxied: false }
    }
}

/// The processes, ports and files of one cluster. Dropping it kills the processes, and then releases the rest.
///
/// `D` is either a [`Directory`], which prints the logs after a failure, or the path of a directory that the caller
/// owns.
#[derive(Debug)]
pub struct ReplicaSet<D = Directory> {
    /// The agents. The one at index 0 is `agent-1`.
    pub agents: Vec<Process>,
    /// The replicas, starting with the founders. The one at index 0 is `replica-1`.
    pub replicas: Vec<Process>,
    /// The client endpoints that new agents are given. Initially, they are those of the founders.
    pub endpoints: Vec<String>,
    links: Option<Links>,
    /// The ports of all processes.
    pub ports: Ports,
    /// The directory with the settings, logs and data of all processes.
    pub directory: D,
    program: PathBuf,
    founders: u16,
    tables: String,
    environment: &'static [(&'static str, &'static str)],
}

impl<D: AsRef<Path>> ReplicaSet<D> {
    /// Writes the settings of the founders, which will run the `remuda` executable `program`. Does not start them.
    pub fn new(program: &Path, directory: D, ports: Ports, options: ReplicaOptions<'_>) -> Result<Self> {
        let ids = 1..=options.founders;
        let peer = |id| if options.proxied { ports.proxy(id) } else { ports.peer(id) };
        let founders: Vec<_> = ids.clone().map(|id| settings::founder(id, &peer(id), &ports.client(id))).collect();
        let elections = if options.founders > 1 { options.elections } else { settings::PRODUCTION };

        let mut set = Self {
            agents: Vec::new(),
            replicas: Vec::new(),
            endpoints: ids.map(|id| ports.client(id)).collect(),
            links: None,
            ports,
            directory,
            program: program.to_owned(),
            founders: options.founders,
            tables: [elections, options.tables].concat(),
            environment: options.environment,
        };
        for _ in &founders {
            set.add_replica(&founders)?;
        }

        if options.proxied {
            set.links = Some(Links::serve(&set.replicas, &set.ports)?);
        }
        Ok(set)
    }

    /// Adds a stopped replica whose `cluster` setting lists `founders`, and returns its index.
    pub fn add_replica(&mut self, founders: &[String]) -> Result<usize> {
        let index = self.replicas.len();
        self.replicas.push(self.new_process("server", &format!("replica-{}", index + 1), "")?);
        self.configure_replica(index, founders, u16::try_from(index + 1)?)?;
        Ok(index)
    }

    /// Rewrites a replica's settings file, so that it lists `founders` and listens on the ports numbered `port_slot`.
    pub fn configure_replica(&self, index: usize, founders: &[String], port_slot: u16) -> Result<()> {
        let id = (index < usize::from(self.founders)).then_some(index as u64 + 1);
        let text = settings::replica(id, &self.data_dir(index), founders, self.ports.listen(port_slot));
        Ok(std::fs::write(self.replicas[index].file("toml"), text + &self.tables)?)
    }

    /// Adds a stopped agent and returns it. `extra_settings` has any further top-level keys, followed by its workers.
    pub fn add_agent(&mut self, extra_settings: &str) -> Result<&mut Process> {
        let index = self.agents.len();
        let name = format!("agent-{}", index + 1);
        let listen = self.ports.executions(u16::try_from(index + 1)?);
        let text = settings::agent(&self.endpoints, &self.directory().join(&name), &listen) + extra_settings;

        self.agents.push(self.new_process("agent", &name, &text)?);
        Ok(&mut self.agents[index])
    }

    fn new_process(&self, subcommand: &'static str, name: &str, settings: &str) -> Result<Process> {
        let mut process = Process::new(&self.program, subcommand, name, self.directory(), settings)?;
        process.set(self.environment.iter().map(|&(name, value)| (name, value.into())));
        Ok(process)
    }

    /// Returns all replicas, followed by all agents.
    pub fn processes(&mut self) -> impl Iterator<Item = &mut Process> {
        self.replicas.iter_mut().chain(&mut self.agents)
    }

    /// Returns the proxies between the founders. Fails unless [`ReplicaOptions::proxied`] was set.
    pub fn links(&self) -> Result<&Links> {
        self.links.as_ref().context("the replicas were started without proxies")
    }

    /// Returns the path of the directory that contains all files of this cluster.
    pub fn directory(&self) -> &Path {
        self.directory.as_ref()
    }

    /// Returns the data directory of the replica with this index.
    pub fn data_dir(&self, index: usize) -> PathBuf {
        self.directory().join(format!("replica-{}", index + 1))
    }
}
