//! Replicas and agents as people start them by hand: a settings file, a command, and a standard error of their choice.
//!
//! Never here: what is done to them.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::ops::{Deref, DerefMut};
use std::process::{Child, Stdio};

use anyhow::{Context as _, Result, ensure};
use remuda_testbed::Ports;
use rustix::process::Signal;

use crate::machine::{Machine, end, signal, until};
use crate::permit::Permit;

/// A process that does not outlive its test.
#[derive(Debug)]
pub(crate) struct Running(pub(crate) Child);

impl Deref for Running {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.0
    }
}

impl DerefMut for Running {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.0
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A cluster.
pub(crate) struct Cluster {
    /// Its replicas, and what was started later. They end before their folders and ports are given back.
    pub(crate) processes: Vec<Running>,
    pub(crate) machine: Machine,
    pub(crate) ports: Ports,
    replicas: u16,
    _permit: Permit,
}

impl Cluster {
    /// So many replicas, each with what it is given for its standard error. `by` is what the command begins with. All that
    /// happens is logged.
    pub(crate) fn start(replicas: u16, by: &[&str], mut stderr: impl FnMut() -> Result<Stdio>) -> Result<Self> {
        let mut cluster = Self::of_none(replicas)?;
        for id in 1..=replicas {
            cluster.run(by, "server", &cluster.settings(id), stderr()?)?;
        }
        until("a leader", || Ok(cluster.types("remuda cluster status --check").is_ok()))?;
        Ok(cluster)
    }

    /// Room for so many replicas, none of which was started yet.
    pub(crate) fn of_none(replicas: u16) -> Result<Self> {
        let (permit, machine, ports) = (Permit::take(), Machine::bare()?, Ports::take()?);
        Ok(Self { machine, ports, processes: Vec::new(), replicas, _permit: permit })
    }

    /// A replica's settings.
    pub(crate) fn settings(&self, id: u16) -> String {
        let text = self.ports.settings(id, self.replicas, &self.machine.path(&format!("d{id}")));
        if self.replicas > 1 { text + remuda_testbed::settings::PATIENT } else { text }
    }

    /// Starts `remuda server` or `remuda agent` with these settings.
    pub(crate) fn run(&mut self, by: &[&str], role: &str, settings: &str, stderr: Stdio) -> Result<()> {
        let file = self.machine.path(&format!("{role}-{}.toml", self.processes.len()));
        std::fs::write(&file, settings)?;
        let words = [by, &["remuda", role, "--config"]].concat();
        let mut command = self.machine.command(words[0]);
        command.args(&words[1..]).arg(file).env("REMUDA_LOG", "info").env("REMUDA_LOG_FORMAT", "json");
        self.processes.push(Running(command.stdin(Stdio::null()).stderr(stderr).spawn()?));
        Ok(())
    }

    /// Types a line that must succeed.
    pub(crate) fn types(&self, line: &str) -> Result<String> {
        let endpoints: Vec<_> = (1..=self.replicas).map(|id| self.ports.client(id)).collect();
        self.machine.ok(&format!("export REMUDA_ENDPOINTS={}; {line}", endpoints.join(",")))
    }

    /// Puts load on it, all of which must be served.
    pub(crate) fn serves(&self) -> Result<()> {
        let output = self.types("remuda bench cycle --clients 16 --workers 100 --duration 1s 2>&1")?;
        ensure!(output.contains("every guarantee held"), "{output}");
        Ok(())
    }

    /// Log lines that a replica counts as lost.
    pub(crate) fn lost(&self, replica: u16) -> Result<u64> {
        figure(&self.ports.admin(replica), "remuda_log_lines_lost_total")
    }

    /// All that was started runs, and ends in good order, the last first.
    pub(crate) fn ends(&mut self, signals: &[Signal]) -> Result<()> {
        while let Some(mut process) = self.processes.pop() {
            ensure!(process.try_wait()?.is_none(), "it has ended by itself");
            signals.iter().try_for_each(|one| signal(&process, *one))?;
            let status = end(&mut process, "remuda")?;
            ensure!(status.success(), "it ended with {status}");
        }
        Ok(())
    }
}

/// A metric without labels, of the process that serves operators there.
pub(crate) fn figure(admin: &str, name: &str) -> Result<u64> {
    let text = page(admin, "/metrics")?;
    let value = text.lines().find_map(|line| line.strip_prefix(name));
    Ok(value.with_context(|| format!("no {name}"))?.trim().parse()?)
}

/// A page for operators. The version of HTTP is one in which it comes in one piece.
pub(crate) fn page(admin: &str, path: &str) -> Result<String> {
    let mut stream = TcpStream::connect(admin)?;
    write!(stream, "GET {path} HTTP/1.0\r\nHost: {admin}\r\n\r\n")?;
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    let (_, page) = text.split_once("\r\n\r\n").with_context(|| format!("no page: {text}"))?;
    Ok(page.to_owned())
}
