//! A test fixture that starts replicas and agents manually, each with a settings file and a chosen stderr.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::ops::{Deref, DerefMut};
use std::process::{Child, Stdio};

use anyhow::{Context as _, Result, ensure};
use remuda_testbed::Ports;
use rustix::process::Signal;

use crate::machine::{Machine, end, signal, until};
use crate::permit::Permit;

/// A child process that is killed on drop, so that it cannot outlive its test.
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

/// A cluster of manually started processes.
pub(crate) struct Cluster {
    /// The replicas and any processes started later. This field comes first so that they exit before their directories
    /// and ports are released.
    pub(crate) processes: Vec<Running>,
    pub(crate) machine: Machine,
    pub(crate) ports: Ports,
    replicas: u16,
    _permit: Permit,
}

impl Cluster {
    /// Starts `replicas` replicas that log at the info level, and waits for a leader. `prefix` is prepended to each
    /// command, and `stderr` supplies each replica's stderr.
    pub(crate) fn start(replicas: u16, prefix: &[&str], mut stderr: impl FnMut() -> Result<Stdio>) -> Result<Self> {
        let mut cluster = Self::unstarted(replicas)?;
        for id in 1..=replicas {
            cluster.run(prefix, "server", &cluster.settings(id), stderr()?)?;
        }
        until("a leader", || Ok(cluster.types("remuda cluster status --check").is_ok()))?;
        Ok(cluster)
    }

    /// Reserves a directory and ports for `replicas` replicas without starting any.
    pub(crate) fn unstarted(replicas: u16) -> Result<Self> {
        let (permit, machine, ports) = (Permit::take(), Machine::bare()?, Ports::take()?);
        Ok(Self { machine, ports, processes: Vec::new(), replicas, _permit: permit })
    }

    /// Returns the contents of the settings file for replica `id`.
    pub(crate) fn settings(&self, id: u16) -> String {
        let text = self.ports.settings(id, self.replicas, &self.machine.path(&format!("d{id}")));
        if self.replicas > 1 { text + remuda_testbed::settings::PATIENT } else { text }
    }

    /// Starts `remuda server` or `remuda agent` with these settings.
    pub(crate) fn run(&mut self, prefix: &[&str], role: &str, settings: &str, stderr: Stdio) -> Result<()> {
        let file = self.machine.path(&format!("{role}-{}.toml", self.processes.len()));
        std::fs::write(&file, settings)?;
        let args = [prefix, &["remuda", role, "--config"]].concat();
        let mut command = self.machine.command(args[0]);
        command.args(&args[1..]).arg(file).env("REMUDA_LOG", "info").env("REMUDA_LOG_FORMAT", "json");
        self.processes.push(Running(command.stdin(Stdio::null()).stderr(stderr).spawn()?));
        Ok(())
    }

    /// Runs a shell command against this cluster and returns its stdout. Fails if the command fails.
    pub(crate) fn types(&self, line: &str) -> Result<String> {
        let endpoints: Vec<_> = (1..=self.replicas).map(|id| self.ports.client(id)).collect();
        self.machine.ok(&format!("export REMUDA_ENDPOINTS={}; {line}", endpoints.join(",")))
    }

    /// Runs a short benchmark and checks that the cluster serves it without violating a guarantee.
    pub(crate) fn serves(&self) -> Result<()> {
        let output = self.types("remuda bench cycle --clients 16 --workers 100 --duration 1s 2>&1")?;
        ensure!(output.contains("every guarantee held"), "{output}");
        Ok(())
    }

    /// Returns the number of log lines that a replica reports as dropped.
    pub(crate) fn lost(&self, replica: u16) -> Result<u64> {
        figure(&self.ports.admin(replica), "remuda_log_lines_lost_total")
    }

    /// Checks that every process is still running and exits successfully on `signals`. Processes are stopped in reverse
    /// start order.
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

/// Reads an unlabeled metric from the admin endpoint at `admin`.
pub(crate) fn figure(admin: &str, name: &str) -> Result<u64> {
    let text = page(admin, "/metrics")?;
    let value = text.lines().find_map(|line| line.strip_prefix(name));
    Ok(value.with_context(|| format!("no {name}"))?.trim().parse()?)
}

/// Fetches a page from an admin endpoint. Uses HTTP/1.0 so that the response is not chunked.
pub(crate) fn page(admin: &str, path: &str) -> Result<String> {
    let mut stream = TcpStream::connect(admin)?;
    write!(stream, "GET {path} HTTP/1.0\r\nHost: {admin}\r\n\r\n")?;
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    let (_, page) = text.split_once("\r\n\r\n").with_context(|| format!("no page: {text}"))?;
    Ok(page.to_owned())
}
