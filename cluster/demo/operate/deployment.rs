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

use anyhow::{Result, ensure};
use remuda_testbed::{Ports, Process, settings};
use rustix::process::Signal;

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

/// A replica process and the ports that it uses.
struct Replica {
    process: Process,
    /// The index of the replica's ports: its own number at first, and an otherwise unused number after a move.
    port_slot: u16,
}

/// All replica and agent processes of the rehearsal.
pub(crate) struct Deployment {
    directory: PathBuf,
    replicas: Vec<Replica>,
    agents: Vec<Process>,
    ports: Ports,
}

impl Deployment {
    /// Prepares the deployment in `directory` without starting any process.
    pub(crate) fn new(directory: &Path) -> Result<Self> {
        let mut all = Self { directory: directory.to_owned(), replicas: vec![], agents: vec![], ports: Ports::take()? };
        // The executable is left empty, because each start chooses a release.
        let process =
            |role, number, text: &str| Process::new("".as_ref(), role, &format!("{role}{number}"), directory, text);
        for number in 1..=REPLICAS {
            all.replicas.push(Replica { process: process("server", number, "")?, port_slot: number });
        }
        for number in 1..=AGENTS {
            let state = directory.join(format!("agent-{number}"));
            let mut text = settings::agent(&all.endpoints(), &state, &all.ports.executions(number));
            text.extend((1..=WORKERS).map(|worker| settings::worker("default", (number - 1) * WORKERS + worker)));
            all.agents.push(process("agent", number, &text)?);
        }
        Ok(all)
    }

    fn replica(&mut self, number: u16) -> &mut Process {
        &mut self.replicas[usize::from(number - 1)].process
    }

    fn port_slot(&self, number: u16) -> u16 {
        self.replicas[usize::from(number - 1)].port_slot
    }

    /// Returns a replica's client address.
    pub(crate) fn client(&self, number: u16) -> String {
        self.ports.client(self.port_slot(number))
    }

    /// Returns the address at which the other replicas reach a replica.
    pub(crate) fn peer(&self, number: u16) -> String {
        self.ports.peer(self.port_slot(number))
    }

    /// Returns the client addresses of the founding replicas, both before and after their move.
    pub(crate) fn endpoints(&self) -> Vec<String> {
        (1..=FOUNDERS)
            .flat_map(|number| [number, REPLICAS + number])
            .map(|port_slot| self.ports.client(port_slot))
            .collect()
    }

    /// Returns the number of the replica with the given client address.
    pub(crate) fn number_at(&self, client: &str) -> Option<u16> {
        (1..=REPLICAS).find(|number| self.client(*number) == client)
    }

    /// Returns the path of a replica's settings file.
    pub(crate) fn settings(&self, number: u16) -> PathBuf {
        self.replicas[usize::from(number - 1)].process.file("toml")
    }

    fn data(&self, number: u16) -> PathBuf {
        self.directory.join(format!("replica-{number}"))
    }

    /// Writes a replica's settings file with the current addresses of the founding replicas.
    pub(crate) fn write_settings(&self, number: u16) -> Result<()> {
        let founders: Vec<_> =
            (1..=FOUNDERS).map(|id| settings::founder(id, &self.peer(id), &self.client(id))).collect();
        let id = (number <= FOUNDERS).then_some(number.into());
        let text = settings::replica(id, &self.data(number), &founders, self.ports.listen(self.port_slot(number)));
        Ok(std::fs::write(self.settings(number), text)?)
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
        Ok(std::fs::remove_dir_all(self.data(number))?)
    }

    /// Assigns a replica new addresses, which take effect at its next start.
    pub(crate) fn change_address(&mut self, number: u16) {
        self.replicas[usize::from(number - 1)].port_slot = REPLICAS + number;
    }

    /// Stops an agent if it is running, and starts it using the given release. Its jobs keep running.
    pub(crate) fn restart_agent(&mut self, number: u16, release: &Release) -> Result<()> {
        let agent = &mut self.agents[usize::from(number - 1)];
        stop(agent)?;
        start(agent, release)
    }

    /// Stops all agents and then all replicas.
    pub(crate) fn shut_down(&mut self) -> Result<()> {
        self.agents.iter_mut().chain(self.replicas.iter_mut().map(|replica| &mut replica.process)).try_for_each(stop)
    }
}

impl Drop for Deployment {
    /// Lets the agents stop their jobs after a failure. Killing the agents would leave the jobs running.
    fn drop(&mut self) {
        for agent in &mut self.agents {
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
        process.signal(Signal::TERM)?;
        let ended = process.ended_blocking(STOP_TIMEOUT);
        process.kill()?;
        ensure!(ended.as_ref().is_ok_and(|status| status.success()), "{}: {ended:?}\n{}", process.name, process.tail());
    }
    Ok(())
}
