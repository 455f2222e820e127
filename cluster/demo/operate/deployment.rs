//! Replicas and agents with settings files of their own, as operators have them, on this machine.
//!
//! ```text
//!   replicas 1 to 3   named in `cluster`, found the cluster; each has a second address to move to
//!   replicas 4 and 5  spare: they wait until an operator adds them
//!   agents 1 and 2    know every address that a replica ever has
//! ```
//! Each process ends when this program does.
//!
//! Never here: when which of them is stopped, emptied or moved.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use remuda_testbed::{Ports, Process, settings};
use rustix::process::Signal;

/// Replicas that found the cluster.
pub(crate) const FOUNDERS: u16 = 3;
/// All replicas that there ever are.
const REPLICAS: u16 = 5;
/// Agents, so that one of them serves while the other is restarted.
pub(crate) const AGENTS: u16 = 2;
/// Workers of each.
pub(crate) const WORKERS: u16 = 4;
/// A replica hands over and ends within 15 s.
const STOPPED_WITHIN: Duration = Duration::from_secs(20);

/// The executables of one release, in one folder.
#[derive(Debug, Clone)]
pub(crate) struct Release(pub(crate) PathBuf);

impl Release {
    /// The command.
    pub(crate) fn remuda(&self) -> PathBuf {
        self.0.join("remuda")
    }
}

/// A replica.
struct Replica {
    process: Process,
    /// Whose ports it has: its own, or those of a number that no replica has.
    place: u16,
}

/// All replicas and agents.
pub(crate) struct Deployment {
    folder: PathBuf,
    replicas: Vec<Replica>,
    agents: Vec<Process>,
    ports: Ports,
}

impl Deployment {
    /// Nothing runs yet.
    pub(crate) fn new(folder: &Path) -> Result<Self> {
        let mut all = Self { folder: folder.to_owned(), replicas: vec![], agents: vec![], ports: Ports::take()? };
        // Each start says which release it is.
        let process =
            |word, number, text: &str| Process::new("".as_ref(), word, &format!("{word}{number}"), folder, text);
        for number in 1..=REPLICAS {
            all.replicas.push(Replica { process: process("server", number, "")?, place: number });
        }
        for number in 1..=AGENTS {
            let state = folder.join(format!("agent-{number}"));
            let mut text = settings::agent(&all.endpoints(), &state, &all.ports.executions(number));
            text.extend((1..=WORKERS).map(|worker| settings::worker("default", (number - 1) * WORKERS + worker)));
            all.agents.push(process("agent", number, &text)?);
        }
        Ok(all)
    }

    fn replica(&mut self, number: u16) -> &mut Process {
        &mut self.replicas[usize::from(number - 1)].process
    }

    fn place(&self, number: u16) -> u16 {
        self.replicas[usize::from(number - 1)].place
    }

    /// Where clients reach a replica.
    pub(crate) fn client(&self, number: u16) -> String {
        self.ports.client(self.place(number))
    }

    /// Where the other replicas reach it.
    pub(crate) fn peer(&self, number: u16) -> String {
        self.ports.peer(self.place(number))
    }

    /// Every address at which a founder ever serves clients.
    pub(crate) fn endpoints(&self) -> Vec<String> {
        (1..=FOUNDERS).flat_map(|number| [number, REPLICAS + number]).map(|place| self.ports.client(place)).collect()
    }

    /// The replica that serves clients there.
    pub(crate) fn number_at(&self, client: &str) -> Option<u16> {
        (1..=REPLICAS).find(|number| self.client(*number) == client)
    }

    /// A replica's settings file, as it was last started with.
    pub(crate) fn settings(&self, number: u16) -> PathBuf {
        self.replicas[usize::from(number - 1)].process.file("toml")
    }

    fn data(&self, number: u16) -> PathBuf {
        self.folder.join(format!("replica-{number}"))
    }

    /// Writes a replica's settings, with every founder where it is now.
    pub(crate) fn write_settings(&self, number: u16) -> Result<()> {
        let founders: Vec<_> =
            (1..=FOUNDERS).map(|id| settings::founder(id, &self.peer(id), &self.client(id))).collect();
        let id = (number <= FOUNDERS).then_some(number.into());
        let text = settings::replica(id, &self.data(number), &founders, self.ports.listen(self.place(number)));
        Ok(std::fs::write(self.settings(number), text)?)
    }

    /// Starts a replica with these executables.
    pub(crate) fn start(&mut self, number: u16, release: &Release) -> Result<()> {
        self.write_settings(number)?;
        start(self.replica(number), release)
    }

    /// Stops it as an operator does.
    pub(crate) fn stop(&mut self, number: u16) -> Result<()> {
        stop(self.replica(number))
    }

    /// Stops one that was removed from the cluster. It may have ended by itself, as an error: it hears that it is no member.
    pub(crate) fn retire(&mut self, number: u16) {
        drop(self.stop(number));
    }

    /// Kills it and destroys its disk.
    pub(crate) fn destroy(&mut self, number: u16) -> Result<()> {
        self.replica(number).kill()?;
        Ok(std::fs::remove_dir_all(self.data(number))?)
    }

    /// From its next start on it is elsewhere.
    pub(crate) fn move_away(&mut self, number: u16) {
        self.replicas[usize::from(number - 1)].place = REPLICAS + number;
    }

    /// Starts an agent with these executables, after it has stopped where it runs. Its jobs go on.
    pub(crate) fn restart_agent(&mut self, number: u16, release: &Release) -> Result<()> {
        let agent = &mut self.agents[usize::from(number - 1)];
        stop(agent)?;
        start(agent, release)
    }

    /// Stops everything, agents first.
    pub(crate) fn end(&mut self) -> Result<()> {
        self.agents.iter_mut().chain(self.replicas.iter_mut().map(|replica| &mut replica.process)).try_for_each(stop)
    }
}

impl Drop for Deployment {
    /// After a failure agents end their jobs first. Killed, they would leave them behind.
    fn drop(&mut self) {
        for agent in &mut self.agents {
            agent.hang_up();
            drop(agent.ended_blocking(STOPPED_WITHIN));
        }
    }
}

fn start(process: &mut Process, release: &Release) -> Result<()> {
    process.program = release.remuda();
    process.start_with(|command| command).map(drop)
}

/// Ends a process as an operator does, if it runs.
fn stop(process: &mut Process) -> Result<()> {
    if process.pid().is_some() {
        process.signal(Signal::TERM)?;
        let ended = process.ended_blocking(STOPPED_WITHIN);
        process.kill()?;
        ensure!(ended.as_ref().is_ok_and(|status| status.success()), "{}: {ended:?}\n{}", process.name, process.tail());
    }
    Ok(())
}
