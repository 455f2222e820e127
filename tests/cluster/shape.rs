//! What a test's cluster is made of, and the configuration files that say so to its processes.
//!
//! Never here: starting anything.

use std::path::Path;

use anyhow::Result;
use remuda_testbed::{Ports, settings};
use remuda_wire::v1;

use crate::cluster::REPLICAS;
use crate::process::Process;

/// What a test's cluster is made of.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Shape {
    /// Workers of each agent.
    pub(crate) agents: &'static [u16],
    /// Orders for every replica's failpoints, behind its gate.
    pub(crate) replicas_fail: &'static str,
    /// Orders for every agent's failpoints, behind its gate.
    pub(crate) agents_fail: &'static str,
    /// The pool's settings, for a cluster in this folder.
    pub(crate) pool: fn(&Path) -> v1::PoolSpec,
    /// Whether the replicas elect as soon as they do for users. Otherwise they wait for seconds: a busy machine stands still for
    /// longer than the usual timeout, and a test that has asked who leads would call a follower.
    pub(crate) electing: bool,
    /// Whether the replicas reach each other through proxies.
    pub(crate) linked: bool,
    /// Whether the replicas have wall clocks of their own; only where `wall::library` is there.
    pub(crate) clocked: bool,
    /// The executable that replicas and agents begin with, where it is another release's.
    pub(crate) program: Option<&'static Path>,
    /// Where its folder is made, if not among other temporary files.
    pub(crate) place: Option<&'static Path>,
}

impl Default for Shape {
    fn default() -> Self {
        Self {
            agents: &[2],
            replicas_fail: "",
            agents_fail: "",
            pool: |_| v1::PoolSpec::default(),
            electing: false,
            linked: false,
            clocked: false,
            program: None,
            place: None,
        }
    }
}

impl Shape {
    /// For a test of what happens when a leader fails.
    pub(crate) fn electing() -> Self {
        Self { electing: true, ..Self::default() }
    }
}

/// A replica that is not started yet, with its configuration written.
pub(crate) fn replica(folder: &Path, ports: &Ports, id: u16, shape: Shape) -> Result<Process> {
    let peer = |id| if shape.linked { ports.proxy(id) } else { ports.peer(id) };
    let founders: Vec<String> = (1..=REPLICAS).map(|id| settings::founder(id, &peer(id), &ports.client(id))).collect();
    let name = format!("replica-{id}");
    let mut text = settings::replica(Some(id.into()), &folder.join(&name), &founders, ports.listen(id));
    if !shape.electing {
        text.push_str(settings::PATIENT);
    }
    Process::new("server", &name, folder, &text)
}

/// An agent that is not started yet, with its configuration written.
pub(crate) fn agent(folder: &Path, ports: &Ports, id: u16, workers: std::ops::RangeInclusive<u16>) -> Result<Process> {
    let endpoints: Vec<String> = (1..=REPLICAS).map(|id| ports.client(id)).collect();
    let name = format!("agent-{id}");
    let mut text = settings::agent(&endpoints, &folder.join(&name), &ports.executions(id));
    text.extend(workers.map(|number| settings::worker("default", number)));
    Process::new("agent", &name, folder, &text)
}
