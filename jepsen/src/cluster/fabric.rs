//! The simulated network, which routes every packet between replicas, agents and clients through this process.
//!
//! Each node has a TUN device in its network namespace, and the harness holds the other end. This works on kernels
//! without `netem`, and gives each direction of each link its own policy and counters.
//!
//! ```text
//!   replica 1 ── TUN ──┐                 policy (1 → 2): cut, loss, delay, jitter, duplication, rate, filters
//!   replica 2 ── TUN ──┼── router ──>    counters        carried, cut, lost, doubled, late, …
//!   clients   ── TUN ──┘
//! ```
//!
//! # Invariants
//! * Each link has its own random stream, so traffic on one link does not change the decisions on another.

mod link;
mod router;

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::Result;

use link::Link;
pub(crate) use link::{Counters, Policy};

use super::kernel;
use super::sandbox::run_tool;
use crate::plan::seed::Seed;

/// A node of the fabric, identified by the last octet of its IP address.
pub(crate) type Node = u8;

/// The clients' node, which is the harness itself.
pub(crate) const CLIENTS: Node = 100;
/// The MTU of the fabric's devices. It leaves room for encapsulation headers, as a tunnel's would.
const MTU: u32 = 1400;

/// All links, shared by the router and the nemesis.
#[derive(Debug)]
pub(crate) struct Links {
    seed: Seed,
    links: BTreeMap<(Node, Node), Link>,
}

/// The simulated network that connects all nodes.
#[derive(Debug)]
pub(crate) struct Fabric {
    links: Arc<Mutex<Links>>,
    nodes: Vec<Node>,
    devices: Vec<(Node, File)>,
}

/// Returns a node's IP address on the fabric.
pub(crate) fn address(node: Node) -> String {
    format!("10.77.0.{node}")
}

impl Fabric {
    /// Creates a fabric without any nodes.
    pub(crate) fn new(seed: Seed) -> Self {
        let links = Links { seed, links: BTreeMap::new() };
        Self { links: Arc::new(Mutex::new(links)), nodes: Vec::new(), devices: Vec::new() }
    }

    /// Creates a node's TUN device in the named network namespace, or in the harness's own if `namespace` is `None`.
    pub(crate) fn attach(&mut self, node: Node, namespace: Option<&str>) -> Result<()> {
        let device = format!("fabric{node}");
        let tun = kernel::open_tun(&device)?;
        let namespace_flag = match namespace {
            Some(name) => {
                run_tool(&format!("ip link set dev {device} netns {name}"))?;
                format!("-n {name} ")
            }
            None => String::new(),
        };
        run_tool(&format!("ip {namespace_flag}addr add {}/24 dev {device}", address(node)))?;
        run_tool(&format!("ip {namespace_flag}link set dev {device} mtu {MTU} up"))?;
        self.nodes.push(node);
        self.devices.push((node, tun));
        Ok(())
    }

    /// Returns all attached nodes.
    pub(crate) fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Starts routing packets on a thread that runs until the process exits.
    pub(crate) fn start(&mut self) {
        let devices = std::mem::take(&mut self.devices);
        let links = Arc::clone(&self.links);
        let router = move || router::run(&devices, &links);
        std::thread::Builder::new().name("fabric".into()).spawn(router).expect("failed to spawn the router thread");
    }

    /// Sets the policy for packets from one node to another.
    pub(crate) fn set(&self, from: Node, to: Node, policy: Policy) {
        self.lock().link(from, to).policy = policy;
    }

    /// Resets the policy of every link, removing all network faults.
    pub(crate) fn heal(&self) {
        for link in self.lock().links.values_mut() {
            link.policy = Policy::default();
        }
    }

    /// Sums the counters of the links that `filter` accepts.
    pub(crate) fn sum_counters(&self, filter: impl Fn(Node, Node) -> bool) -> Counters {
        let links = self.lock();
        let chosen = links.links.iter().filter(|((from, to), _)| filter(*from, *to));
        chosen.fold(Counters::default(), |sum, (_, link)| sum + link.counters)
    }

    /// Returns the source, destination and counters of every link.
    pub(crate) fn all(&self) -> Vec<(Node, Node, Counters)> {
        self.lock().links.iter().map(|((from, to), link)| (*from, *to, link.counters)).collect()
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Links> {
        self.links.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Links {
    /// Returns the link from one node to another, creating it on first use.
    fn link(&mut self, from: Node, to: Node) -> &mut Link {
        let seed = self.seed;
        self.links.entry((from, to)).or_insert_with(|| Link::new(seed.stream(&format!("link {from} {to}"))))
    }
}
