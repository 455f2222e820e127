//! Runs the cluster under test. Every replica and agent is a real process in its own network namespace, and every
//! replica has its own disk.
//!
//! ```text
//!   replica i   namespace r{i}   fabric 10.77.0.{i}        disk: ext4 on a loop device, mounted at {scratch}/disk-{i}
//!                                admin link 10.78.{i}.2    serves the admin port and is never affected by faults
//!   agent j     namespace a{j}   fabric 10.77.0.{50+j}
//!   health agent, the same with j = 9: see `health_host.rs`
//!   lease-only agent, the same with j = 8: see `resources.rs`
//!   clients     the harness      fabric 10.77.0.100
//! ```
//!
//! The number `i` is the replica's *slot*. It stays the same when the replica loses its disk and rejoins under a new
//! id.
//!
//! The [`sandbox`] isolates all of this from the machine, and the [`fabric`] carries its packets. [`Cluster`] starts
//! the processes from a [`config`], and offers the [`queries`] and [`operator_actions`] that the nemesis needs.

mod admin_port;
mod config;
mod disk;
pub(crate) mod fabric;
mod health_host;
mod host_client;
mod kernel;
mod members;
pub(crate) mod operator_actions;
mod process;
mod queries;
mod releases;
mod replica;
mod resources;
pub(crate) mod sandbox;
mod security;
mod terminal;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use remuda_client::{CallOptions, Client};
use remuda_testbed::wait;
use remuda_wire::v1;

pub(crate) use config::{
    ClusterConfig, FAKE_AGENT_STEP, Failpoints, ProbeBehavior, binary_contains, fake_agent_pool, has_failpoints,
};
pub(crate) use disk::{Disk, throttle};
pub(crate) use health_host::{UntidyJob, set_healthy};
pub(crate) use process::Process;
pub(crate) use replica::Replica;
pub(crate) use resources::{AccessReader, HolderLauncher};
pub(crate) use security::{Security, account, has_curl, with_credentials};
pub(crate) use terminal::Terminal;

use crate::plan::RECOVERY_TIMEOUT;
use crate::plan::handover::Revocation;
use crate::plan::pools::pool_of;
use crate::plan::pools::{FAKE_AGENT_POOL, POOL, SHARED_POOL};
use crate::plan::scenarios::Scenario;
use fabric::{CLIENTS, Fabric, Node, address};
use sandbox::run_tool;

/// The stack size of the runtimes' threads. In a debug build, the workload's nested futures overflow the default 2 MiB.
pub(crate) const THREAD_STACK_BYTES: usize = 16 << 20;

/// Timeouts for operations on the cluster, chosen to suit a busy machine.
mod limits {
    use std::time::Duration;

    /// How long to wait for a leader, for the workers' first cleaning, and for the cluster to settle at the end of a
    /// run.
    pub(super) const SETTLE_TIMEOUT: Duration = super::RECOVERY_TIMEOUT;
    /// How long a lease may last if a restore revived it after its holder had given it up. The manual documents this
    /// limit.
    pub(super) const INHERITED_LEASE_TIMEOUT: Duration = Duration::from_secs(600);
    /// The interval at which the cluster's state is polled.
    pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);
    /// The timeout for one of the harness's own requests.
    pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
    /// The timeout for a request to a single replica, which may be down.
    pub(super) const REPLICA_QUERY_TIMEOUT: Duration = Duration::from_millis(400);
    /// The timeout for downloading a replica's log. Ten minutes of load produce several hundred thousand events.
    pub(super) const LOG_DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(300);
}

/// The port on which replicas serve clients.
pub(crate) const CLIENT_PORT: u16 = 7400;
/// The port on which replicas serve their peers.
pub(crate) const PEER_PORT: u16 = 7401;
/// The admin port, which listens on the admin link.
const ADMIN_PORT: u16 = 7402;
/// The offset added to a replica's client and peer ports when it moves to a new address.
const MOVED_PORT_OFFSET: u16 = 10;
/// The offset of the agents' node numbers in the fabric.
const AGENT_NODE_OFFSET: Node = 50;

/// An error indicating that the cluster did not recover by itself after the faults were removed.
#[derive(Debug)]
pub(crate) struct StuckError(String);

impl std::fmt::Display for StuckError {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str(&self.0)
    }
}

impl std::error::Error for StuckError {}

/// A running cluster.
pub(crate) struct Cluster {
    /// The founding replicas, in slot order. They are the members again after every fault.
    pub(crate) replicas: Vec<Replica>,
    /// Spare machines that can temporarily replace a replica.
    pub(crate) spares: Vec<Replica>,
    /// The processes of the main pool's agents.
    pub(crate) agents: Vec<Process>,
    /// The agent of the health scenarios, in runs that have them. Agent faults do not target it.
    pub(crate) health_agent: Option<Process>,
    /// The agent of the `handover` workload, in runs that have it.
    pub(crate) lease_only_agent: Option<Process>,
    /// The harness's own client, for requests that are not recorded in the history.
    pub(crate) client: Client,
    /// One client for each replica and each spare.
    replica_clients: Vec<Client>,
    config: ClusterConfig,
    /// A cache that maps the cluster's replica ids to slots.
    places: Mutex<BTreeMap<u64, u64>>,
    /// Whether this cluster was restored from another one, in which case its log does not start at revision 1.
    pub(crate) restored: bool,
    /// The epochs of the leases that the cluster inherited when it was restored.
    pub(crate) inherited: BTreeSet<u64>,
}

/// Returns the fabric node of the replica in the given slot.
pub(crate) fn node(replica: u64) -> Node {
    Node::try_from(replica).expect("a replica's ID fits in a node number")
}

/// Returns a replica's IP address on the admin link.
fn admin_link_address(replica: u64) -> String {
    format!("10.78.{replica}.2")
}

/// Returns the address of a replica's admin port.
fn admin(replica: u64) -> String {
    format!("{}:{ADMIN_PORT}", admin_link_address(replica))
}

impl Cluster {
    /// Creates the namespaces, network devices, disks and settings, and starts the replicas.
    pub(crate) fn start(config: ClusterConfig, fabric: &mut Fabric) -> Result<Self> {
        std::fs::create_dir_all(&config.logs)?;
        fabric.attach(CLIENTS, None)?;
        ProbeBehavior::Passing.install()?;

        let mut replicas = Vec::new();
        for id in 1..=config.replicas + config.spares {
            replicas.push(Replica::make(id, &config, fabric)?);
        }
        let spares = replicas.split_off(usize::try_from(config.replicas)?);

        let mut agents = Vec::new();
        for id in 1..=config.agents {
            let name = add_agent_namespace(id, fabric)?;
            config.write(&format!("agent-{id}"), &config.agent_config(id))?;
            agents.push(config.process(format!("agent-{id}"), &name, "agent", config.earlier.is_some()));
        }

        let mut health_agent = None;
        if config.scenarios {
            health_agent = Some(health_host::create(&config, &add_agent_namespace(health_host::AGENT, fabric)?)?);
        }
        let mut lease_only_agent = None;
        if config.handover {
            lease_only_agent = Some(resources::create(&config, &add_agent_namespace(resources::AGENT, fabric)?)?);
        }

        fabric.start();
        let all = 1..=config.replicas + config.spares;
        let client = config.client((1..=config.replicas).flat_map(|id| config.endpoints(id))).build()?;
        let replica_clients =
            all.map(|id| config.client(config.endpoints(id)).fixed().build()).collect::<Result<_, _>>()?;

        let places = Mutex::default();
        let restored = false;
        let inherited = BTreeSet::new();
        let mut cluster = Self {
            replicas,
            spares,
            agents,
            health_agent,
            lease_only_agent,
            client,
            replica_clients,
            config,
            places,
            restored,
            inherited,
        };

        for id in 1..=cluster.config.replicas {
            cluster.start_replica(id)?;
        }
        Ok(cluster)
    }

    /// Returns the replica or spare in slot `id`.
    pub(crate) fn replica(&mut self, id: u64) -> &mut Replica {
        let mut all = self.replicas.iter_mut().chain(&mut self.spares);
        all.find(|replica| replica.id == id).expect("every slot has a machine")
    }

    /// Rewrites a replica's settings file from its current settings, and starts it.
    pub(crate) fn start_replica(&mut self, id: u64) -> Result<()> {
        let moved: Vec<u64> =
            self.replicas.iter().filter(|replica| replica.settings.moved).map(|replica| replica.id).collect();
        let replica = self.replica(id);
        let data = replica.data();
        let text = self.config.replica_config(id, &data, &moved);
        self.config.write(&format!("replica-{id}"), &text)?;
        self.replica(id).process.start()
    }

    /// Returns a replica's peer address, assuming that it has not moved.
    pub(crate) fn peer(&self, id: u64) -> String {
        format!("{}:{PEER_PORT}", address(node(id)))
    }

    /// Returns the fabric nodes of the main pool's agents.
    pub(crate) fn agent_nodes(&self) -> impl Iterator<Item = Node> + use<> {
        (1..=self.config.agents).map(|id| AGENT_NODE_OFFSET + node(id))
    }

    /// Returns the path of a replica's settings file.
    pub(crate) fn settings_file(&self, id: u64) -> PathBuf {
        self.config.settings_file(&format!("replica-{id}"))
    }

    /// Returns the replicas' client endpoints as a comma-separated list.
    pub(crate) fn endpoints(&self) -> String {
        (1..=self.config.replicas).flat_map(|id| self.config.endpoints(id)).collect::<Vec<_>>().join(",")
    }

    /// Returns a terminal for running operator commands on a replica's machine.
    pub(crate) fn terminal(&self, id: u64) -> Terminal {
        let remuda = self.config.remuda.clone();
        let log = self.config.logs.join("operator.log");
        Terminal { remuda, namespace: format!("r{id}"), endpoints: self.endpoints(), log }
    }

    /// Creates the pools, starts the agents, and waits until every worker is Available.
    pub(crate) async fn ready(&mut self) -> Result<()> {
        if let Some(security) = &self.config.security {
            security.make_accounts(&self.replicas[0].data().join("admin.sock")).await?;
        }
        self.make_pool(POOL, self.config.pool()).await?;
        self.make_pool(FAKE_AGENT_POOL, fake_agent_pool()).await?;
        if self.config.scenarios {
            health_host::start_service().await?;
            for scenario in Scenario::all() {
                self.make_pool(&scenario.pool(), health_host::pool(scenario)?).await?;
            }
        }
        for agent in self.agents.iter_mut().chain(&mut self.health_agent) {
            agent.start()?;
        }
        self.wait_until_settled().await?;
        let available = self.await_scenario_workers().await;
        ensure!(available, "the workers of the health scenarios did not become Available; see nodes/agent-health.log");
        Ok(())
    }

    /// Waits until all workers of the health scenarios are Available. Returns `false` after [`RECOVERY_TIMEOUT`].
    pub(crate) async fn await_scenario_workers(&self) -> bool {
        if !self.config.scenarios {
            return true;
        }
        let expected: usize = Scenario::all().map(|scenario| scenario.workers().len()).sum();
        let is_available = |worker: &&v1::Worker| {
            Scenario::of_worker(&worker.name).is_some() && worker.state() == v1::worker::State::Available
        };
        let all_available =
            async || Ok((self.all_workers().await?.iter().filter(is_available).count() >= expected).then_some(()));
        wait::until_async("the scenarios' workers", RECOVERY_TIMEOUT, all_available).await.is_ok()
    }

    /// Creates the pool for the `share` workload.
    pub(crate) async fn make_shared_pool(&self) -> Result<()> {
        self.make_pool(SHARED_POOL, config::shared()).await
    }

    /// Creates the pools for the `handover` workload and starts their agent.
    pub(crate) async fn start_resources(&mut self) -> Result<()> {
        for resource in Revocation::all() {
            self.make_pool(&resource.pool(), resources::pool(resource)).await?;
        }
        self.lease_only_agent.as_mut().context("the cluster has no lease-only agent")?.start()
    }

    async fn make_pool(&self, name: &str, spec: v1::PoolSpec) -> Result<()> {
        let request = v1::CreatePoolRequest { pool_id: name.into(), spec: Some(spec), ..Default::default() };
        eventually(&format!("the creation of the pool {name}"), async || {
            match self.client.write_with(CallOptions::within(limits::REQUEST_TIMEOUT), request.clone()).await {
                Err(error) if !error.is("POOL_EXISTS") => Err(error.into()),
                _ => Ok(()),
            }
        })
        .await
    }

    /// Creates a client for all replicas. `number` determines which replica it tries first.
    pub(crate) fn new_client(&self, number: u64) -> Result<Client> {
        let count = self.config.replicas;
        let endpoints = (0..count).flat_map(|place| self.config.endpoints((number + place) % count + 1));
        Ok(self.config.client(endpoints).build()?)
    }

    /// Creates a client that calls only one replica, even if it is not the leader. This exposes what the replica says
    /// while partitioned.
    pub(crate) fn new_client_for_replica(&self, replica: u64) -> Result<Client> {
        Ok(self.config.client(self.config.endpoints(replica)).fixed().build()?)
    }

    /// Waits for a leader other than `except`.
    pub(crate) async fn await_leader(&self, except: Option<u64>) -> Result<u64> {
        let found = self.successor(except, limits::SETTLE_TIMEOUT).await;
        found.ok_or_else(|| StuckError(format!("no leader in {:?}", limits::SETTLE_TIMEOUT)).into())
    }

    /// Waits up to `limit` for a leader other than `except`, and returns its slot.
    pub(crate) async fn successor(&self, except: Option<u64>, limit: Duration) -> Option<u64> {
        let began = Instant::now();
        while began.elapsed() < limit {
            match self.leader().await {
                Some(leader) if Some(leader) != except => return Some(leader),
                _ => tokio::time::sleep(limits::POLL_INTERVAL).await,
            }
        }
        None
    }

    /// Transfers leadership to another replica and returns the new leader's slot.
    pub(crate) async fn transfer(&self) -> Result<u64> {
        let ask =
            self.client.request_with(CallOptions::within(limits::REQUEST_TIMEOUT), v1::TransferLeaderRequest { to: 0 });
        self.slot_of(ask.await?.answer.leader_id).context("the new leader has an unknown replica id")
    }

    /// Waits until all workers of the main pool are Available and no other worker is leased. Returns the main pool's
    /// workers.
    pub(crate) async fn wait_until_settled(&self) -> Result<Vec<v1::Worker>> {
        let began = Instant::now();
        let wanted = usize::try_from(self.config.agents * self.config.workers)?;
        let mut until = began + limits::SETTLE_TIMEOUT;
        let mut last = String::new();

        while Instant::now() < until {
            let request = v1::ListWorkersRequest { page_size: 1000, ..Default::default() };
            match tokio::time::timeout(limits::REQUEST_TIMEOUT, self.client.list(request)).await {
                Ok(Ok(list)) => {
                    let (main_workers, other_workers): (Vec<_>, Vec<_>) =
                        list.workers.into_iter().partition(is_in_main_pool);
                    let free = main_workers.iter().filter(|worker| worker.state() == v1::worker::State::Available);
                    let leased = other_workers.iter().any(|worker| worker.state() == v1::worker::State::Busy);
                    if free.count() == wanted && main_workers.len() == wanted && !leased {
                        return Ok(main_workers);
                    }

                    last = main_workers.iter().map(|worker| format!("{:?} ", worker.state())).collect();
                    if began.elapsed() < limits::INHERITED_LEASE_TIMEOUT
                        && awaits_inherited_lease(&main_workers, &other_workers, &self.inherited)
                    {
                        until = Instant::now() + limits::SETTLE_TIMEOUT;
                    }
                }
                Ok(Err(error)) => last = error.to_string(),
                Err(_) => last = "no answer".to_owned(),
            }
            tokio::time::sleep(limits::POLL_INTERVAL).await;
        }

        Err(StuckError(format!("after {} s not all of {wanted} workers are free: {last}", began.elapsed().as_secs()))
            .into())
    }

    /// Returns the cluster's current revision, using a linearizable read.
    pub(crate) async fn revision(&self) -> Result<u64> {
        let request = v1::ListPoolsRequest { page_size: 1, ..Default::default() };
        let answered = self.client.request_with(CallOptions::within(limits::REQUEST_TIMEOUT), request).await?;
        answered.answer.header.map(|header| header.revision).context("the response has no header")
    }
}

/// Waits until the cluster serves one of the harness's own requests, which it cannot do during an election.
pub(crate) async fn eventually<T>(what: &str, request: impl AsyncFn() -> Result<T>) -> Result<T> {
    wait::until_async(what, limits::SETTLE_TIMEOUT, async || request().await.map(Some)).await
}

/// Returns `true` if the worker belongs to the main pool.
pub(crate) fn is_in_main_pool(worker: &v1::Worker) -> bool {
    pool_of(&worker.name) == POOL
}

fn add_namespace(name: &str) -> Result<()> {
    run_tool(&format!("ip netns add {name}"))?;
    run_tool(&format!("ip -n {name} link set lo up"))
}

/// Creates an agent's network namespace, attaches it to the fabric, and returns its name.
fn add_agent_namespace(id: u64, fabric: &mut Fabric) -> Result<String> {
    let name = format!("a{id}");
    add_namespace(&name)?;
    fabric.attach(AGENT_NODE_OFFSET + node(id), Some(&name))?;
    Ok(name)
}

/// Creates a replica's admin link, which bypasses the fabric and therefore all network faults.
fn add_admin_link(id: u64, namespace: &str) -> Result<()> {
    run_tool(&format!("ip link add side{id} type veth peer name side netns {namespace}"))?;
    run_tool(&format!("ip addr add 10.78.{id}.1/24 dev side{id}"))?;
    run_tool(&format!("ip link set side{id} up"))?;
    run_tool(&format!("ip -n {namespace} addr add 10.78.{id}.2/24 dev side"))?;
    run_tool(&format!("ip -n {namespace} link set side up"))
}

/// Returns `true` if a lease that was inherited in a restore is still active, and every worker of the main pool that
/// has no such lease is Available.
fn awaits_inherited_lease(
    main_workers: &[v1::Worker],
    other_workers: &[v1::Worker],
    inherited: &BTreeSet<u64>,
) -> bool {
    let has_inherited_lease = |worker: &v1::Worker| {
        worker.state() == v1::worker::State::Busy
            && worker.lease.as_ref().is_some_and(|lease| inherited.contains(&lease.epoch))
    };

    main_workers.iter().chain(other_workers).any(has_inherited_lease)
        && main_workers.iter().filter(|worker| worker.state() != v1::worker::State::Available).all(has_inherited_lease)
}

/// Returns the absolute path of the `remuda` executable, which defaults to the one next to the harness. Fails if it
/// does not exist.
pub(crate) fn executable(path: Option<PathBuf>) -> Result<PathBuf> {
    let default_path = std::env::current_exe()?.with_file_name("remuda");
    let path = std::path::absolute(path.unwrap_or(default_path))?;
    ensure!(path.is_file(), "{} does not exist; build it, or pass --remuda PATH", path.display());
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_inherited_leases_may_outlast_the_run() {
        let worker = |state: v1::worker::State, epoch| {
            let lease = Some(v1::Lease { epoch, ..Default::default() });
            v1::Worker { state: state.into(), lease, ..Default::default() }
        };
        use v1::worker::State::{Available, Busy, Cleaning};
        let awaits = |main: &[_], others: &[_]| awaits_inherited_lease(main, others, &BTreeSet::from([7]));

        assert!(awaits(&[worker(Available, 0), worker(Busy, 7)], &[]));
        assert!(awaits(&[worker(Available, 0)], &[worker(Busy, 7)]));

        assert!(!awaits(&[worker(Busy, 7), worker(Busy, 8)], &[]), "a lease of the new cluster is still active");
        assert!(!awaits(&[worker(Busy, 7), worker(Cleaning, 7)], &[]), "a worker is still being cleaned");
        assert!(!awaits(&[worker(Available, 0)], &[worker(Busy, 8)]), "a lease in another pool does not expire");
        assert!(!awaits(&[], &[]), "the cluster has lost its workers");
    }
}
