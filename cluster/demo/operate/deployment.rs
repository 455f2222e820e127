//! A local deployment of replicas and agents, each with its own settings file as in production.
//!
//! ```text
//!   replicas 1 to 3   listed in `cluster`, bootstrap the cluster; each has a second address to move to
//!   replicas 4 and 5  spares that wait until an operator adds them
//!   agents 1 and 2    configured with every address that a founding replica will have
//! ```
//! All processes exit when this program does.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use remuda_testbed::{Ports, Process, ReplicaOptions, ReplicaSet, settings};

/// The number of replicas that bootstrap the cluster.
pub(crate) const FOUNDERS: u16 = 3;
/// The total number of replicas, including the spares.
const REPLICAS: u16 = 5;
/// The number of agents. With two, one keeps serving while the other restarts.
pub(crate) const AGENTS: u16 = 2;
/// The number of workers per agent.
pub(crate) const WORKERS: u16 = 4;
/// The time allowed for a process to stop. A replica transfers leadership and exits within 15 s.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// The directory that holds the executables of one release.
#[derive(Debug, Clone)]
pub(crate) struct Release(pub(crate) PathBuf);

impl Release {
    /// Returns the path of this release's `remuda` executable.
    pub(crate) fn remuda(&self) -> PathBuf {
        self.0.join("remuda")
    }
}

/// All replica and agent processes of the rehearsal.
pub(crate) struct Deployment {
    set: ReplicaSet<PathBuf>,
    /// The replicas that have moved to their second address.
    moved: Vec<u16>,
}

impl Deployment {
    /// Prepares the deployment in `directory` without starting any process.
    pub(crate) fn new(directory: &Path) -> Result<Self> {
        let options = ReplicaOptions { founders: FOUNDERS, elections: settings::PRODUCTION, ..Default::default() };
        // Each start chooses the executable, and the founders that a replica's settings list.
        let mut set = ReplicaSet::new(Path::new(""), directory.to_owned(), Ports::take()?, options)?;
        for _ in FOUNDERS..REPLICAS {
            set.add_replica(&[])?;
        }

        let port_slots = (1..=FOUNDERS).flat_map(|number| [number, REPLICAS + number]);
        set.endpoints = port_slots.map(|port_slot| set.ports.client(port_slot)).collect();
        for index in 0..AGENTS {
            set.add_agent(&settings::workers("default", index * WORKERS + 1..=(index + 1) * WORKERS))?;
        }
        Ok(Self { set, moved: Vec::new() })
    }

    fn replica(&mut self, number: u16) -> &mut Process {
        &mut self.set.replicas[usize::from(number - 1)]
    }

    fn port_slot(&self, number: u16) -> u16 {
        if self.moved.contains(&number) { REPLICAS + number } else { number }
    }

    /// Returns a replica's client address.
    pub(crate) fn client(&self, number: u16) -> String {
        self.set.ports.client(self.port_slot(number))
    }

    /// Returns the address at which the other replicas reach a replica.
    pub(crate) fn peer(&self, number: u16) -> String {
        self.set.ports.peer(self.port_slot(number))
    }

    /// Returns the client addresses of the founding replicas, both before and after their move.
    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.set.endpoints.clone()
    }

    /// Returns the number of the replica with the given client address.
    pub(crate) fn number_at(&self, client: &str) -> Option<u16> {
        (1..=REPLICAS).find(|number| self.client(*number) == client)
    }

    /// Returns the path of a replica's settings file.
    pub(crate) fn settings(&self, number: u16) -> PathBuf {
        self.set.replicas[usize::from(number - 1)].file("toml")
    }

    /// Writes a replica's settings file with the current addresses of the founding replicas.
    pub(crate) fn write_settings(&self, number: u16) -> Result<()> {
        let founders: Vec<_> =
            (1..=FOUNDERS).map(|id| settings::founder(id, &self.peer(id), &self.client(id))).collect();
        self.set.configure_replica(usize::from(number - 1), &founders, self.port_slot(number))
    }

    /// Starts a replica using the given release.
    pub(crate) fn start(&mut self, number: u16, release: &Release) -> Result<()> {
        self.write_settings(number)?;
        start(self.replica(number), release)
    }

    /// Stops a replica gracefully with SIGTERM.
    pub(crate) fn stop(&mut self, number: u16) -> Result<()> {
        stop(self.replica(number))
    }

    /// Stops a replica that was removed from the cluster. It may already have exited with an error on learning that it
    /// is no longer a member.
    pub(crate) fn retire(&mut self, number: u16) {
        drop(self.stop(number));
    }

    /// Kills a replica and deletes its data directory.
    pub(crate) fn destroy(&mut self, number: u16) -> Result<()> {
        self.replica(number).kill()?;
        Ok(std::fs::remove_dir_all(self.set.data_dir(usize::from(number - 1)))?)
    }

    /// Assigns a replica new addresses, which take effect at its next start.
    pub(crate) fn change_address(&mut self, number: u16) {
        self.moved.push(number);
    }

    /// Stops an agent if it is running, and starts it using the given release. Its jobs keep running.
    pub(crate) fn restart_agent(&mut self, number: u16, release: &Release) -> Result<()> {
        let agent = &mut self.set.agents[usize::from(number - 1)];
        stop(agent)?;
        start(agent, release)
    }

    /// Stops all agents and then all replicas.
    pub(crate) fn shut_down(&mut self) -> Result<()> {
        self.set.agents.iter_mut().chain(&mut self.set.replicas).try_for_each(stop)
    }
}

impl Drop for Deployment {
    /// Lets the agents stop their jobs after a failure. Killing the agents would leave the jobs running.
    fn drop(&mut self) {
        for agent in &mut self.set.agents {
            agent.hang_up();
            drop(agent.ended_blocking(STOP_TIMEOUT));
        }
    }
}

fn start(process: &mut Process, release: &Release) -> Result<()> {
    process.program = release.remuda();
    process.start_with(|command| command).map(drop)
}

/// Stops a process with SIGTERM if it is running, and checks that it exits successfully.
fn stop(process: &mut Process) -> Result<()> {
    if process.pid().is_some() {
        let stopped = process.stop_blocking(STOP_TIMEOUT);
        process.kill()?;
        stopped?;
    }
    Ok(())
}
