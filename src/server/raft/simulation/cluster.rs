//! Starts and stops simulated replicas, and advances time from one event to the next.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::FutureExt as _;
use rand::seq::SliceRandom as _;
use remuda_registry::ReplicaId;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::clients::Clients;
use super::durability::Recording;
use super::network::{endpoint_of, with_interface, with_network};
use super::power::{Image, Loss, Volume};
use super::system::{self, now};
use super::{HostId, ms};
use crate::metrics::Metrics;
use crate::raft::state::rows::wait_for_unused_readers;
use crate::raft::{Hooks, Node, NodeSettings};
use crate::tasks::renewals::Renewals;
use crate::tasks::{coordinator, digest};

/// How long a scenario waits for something whose duration it does not check.
pub(super) const WAIT_TIMEOUT: Duration = ms(30_000);
/// The name of a replica's data directory on its host's disk.
pub(super) const DATA_DIR: &str = "data";

/// The parts of a started replica that clients call.
#[derive(Clone)]
pub(super) struct Replica {
    pub(super) node: Node,
    pub(super) renewals: Arc<Renewals>,
}

/// A replica's process.
struct Process {
    runtime: Runtime,
    /// How far this host's clocks are ahead of the simulation's time. The offset keeps the replicas' timers from firing
    /// together.
    clock_offset: Duration,
    /// The simulated time at which this process next has a task to run, if any.
    wakes_at: Option<Duration>,
    is_paused: bool,
    /// The process's Raft node. It is set once Raft is running.
    node: Arc<OnceLock<Node>>,
    /// The handles through which clients call this replica. They are set once it has finished starting.
    replica: Arc<OnceLock<Replica>>,
    /// The error with which the process exits. It is set once the replica has stopped itself, or has failed to start.
    error: Arc<OnceLock<String>>,
}

impl Process {
    fn new(host: HostId) -> Process {
        let clock_offset = ms(rand::random_range(0..100));
        let runtime = system::on_host(host, clock_offset, || Builder::new_current_thread().enable_all().build());
        Process {
            runtime: runtime.unwrap(),
            clock_offset,
            wakes_at: Some(now()),
            is_paused: false,
            node: Arc::default(),
            replica: Arc::default(),
            error: Arc::default(),
        }
    }
}

pub(super) struct Cluster {
    directory: PathBuf,
    pub(super) founders: u64,
    /// Changes the default settings of the replicas that start from now on.
    pub(super) configure: fn(&mut NodeSettings),
    processes: BTreeMap<HostId, Process>,
    volumes: BTreeMap<HostId, Volume>,
    /// The `replica_id` and the list of replicas of the hosts that do not have the founders' settings.
    lists: BTreeMap<HostId, (Option<ReplicaId>, Vec<HostId>)>,
    pub(super) recording: Option<Recording>,
    pub(super) clients: Clients,
    /// The hosts whose replicas have a reason to stop themselves. It is a failure if any other one does.
    pub(super) may_stop: BTreeSet<HostId>,
    /// The hosts whose replicas are removed or reverted. It is a failure if another healthy one gives up its data or its
    /// vote.
    pub(super) may_discard: BTreeSet<HostId>,
    /// The errors of the replicas that have stopped themselves, and have not been started again.
    pub(super) errors: BTreeMap<HostId, String>,
}

impl Cluster {
    pub(super) fn new(directory: &Path, founders: u64) -> Cluster {
        let directory = directory.to_owned();
        Cluster {
            directory,
            founders,
            configure: |_| (),
            processes: BTreeMap::new(),
            volumes: BTreeMap::new(),
            lists: BTreeMap::new(),
            recording: None,
            clients: Clients::default(),
            may_stop: BTreeSet::new(),
            may_discard: BTreeSet::new(),
            errors: BTreeMap::new(),
        }
    }

    pub(super) fn data_dir(&self, host: HostId) -> PathBuf {
        self.directory.join(host.to_string()).join(DATA_DIR)
    }

    /// Returns a path for the scenario's own files about `host`, which power failures do not affect.
    pub(super) fn scratch_dir(&self, host: HostId, name: &str) -> PathBuf {
        self.directory.join(format!("{host}.{name}"))
    }

    /// Returns the disk of `host`.
    pub(super) fn volume(&mut self, host: HostId) -> &Volume {
        self.volumes.entry(host).or_insert_with(|| Volume::new(&self.directory.join(host.to_string())))
    }

    /// Makes the settings on `host` list `replicas`, numbered by position. They cannot create a cluster.
    pub(super) fn set_listed_replicas(&mut self, host: HostId, replicas: &[HostId], has_replica_id: bool) {
        let id = (1..).zip(replicas).find(|(_, listed)| **listed == host).map(|(id, _)| ReplicaId(id));
        self.lists.insert(host, (id.filter(|_| has_replica_id), replicas.to_vec()));
    }

    /// Starts the cluster's initial replicas and the clients, and returns the leader and its followers.
    pub(super) fn start(&mut self) -> (HostId, Vec<HostId>) {
        for host in 1..=self.founders {
            with_interface(host, |interface| interface.latency = ms(rand::random_range(0..3)));
            self.start_replica(host);
        }
        self.run_until("all replicas serve", WAIT_TIMEOUT, |cluster| {
            cluster.serving().len() == cluster.processes.len()
        });

        self.start_clients();
        self.run_for(ms(rand::random_range(200..600)));
        self.roles()
    }

    /// Starts a process on `host`, unless it has one.
    pub(super) fn start_replica(&mut self, host: HostId) {
        if self.processes.contains_key(&host) {
            return;
        }

        self.volume(host);
        let process = Process::new(host);
        let history = Arc::clone(&self.clients.history);
        let hooks = Hooks { sink: Arc::clone(&history) as _, relay: history, progress: watch::Sender::default() };
        let running = run_replica(self.settings(host), hooks, process.node.clone(), process.replica.clone());
        let error = Arc::clone(&process.error);
        process.runtime.spawn(async move { running.await.map_err(|message| error.set(message)) });
        self.errors.remove(&host);
        self.processes.insert(host, process);
    }

    fn settings(&self, host: HostId) -> NodeSettings {
        let founders = ((host <= self.founders).then_some(ReplicaId(host)), Vec::from_iter(1..=self.founders));
        let (id, listed) = self.lists.get(&host).cloned().unwrap_or(founders);
        let peers = (1..).zip(listed).map(|(id, listed)| (ReplicaId(id), endpoint_of(listed))).collect();
        let mut settings = NodeSettings::new(self.data_dir(host), id, peers, ([127, 0, 0, 1], 0).into());

        settings.peer_advertise = endpoint_of(host);
        settings.may_found = !self.lists.contains_key(&host);
        settings.entry_digests = true;
        (self.configure)(&mut settings);
        settings
    }

    /// Waits until Raft runs on `host`, or until its replica has failed to start.
    pub(super) fn wait_until_raft_runs(&mut self, host: HostId) {
        self.run_until("Raft runs", WAIT_TIMEOUT, |cluster| {
            cluster.errors.contains_key(&host) || cluster.node(host).is_some()
        });
    }

    /// Ends the process on `host` once it has started. The writes that were still queued are lost.
    pub(super) fn kill(&mut self, host: HostId) {
        self.wait_until_raft_runs(host);
        self.kill_now(host);
    }

    /// Ends the process on `host` even if it is still starting.
    pub(super) fn kill_now(&mut self, host: HostId) {
        self.check_data_is_kept(host);
        let Some(process) = self.processes.remove(&host) else { return };
        let state = process.node.get().map(|node| {
            node.inner.slot.write().take();
            Arc::clone(node.shared())
        });

        system::on_host(host, process.clock_offset, || drop(process));
        if let Some(state) = state {
            assert_eq!(Arc::strong_count(&state), 1, "the killed replica's state is still in use");
            state.close();
        }
        wait_for_unused_readers();
    }

    pub(super) fn kill_all(&mut self) {
        Vec::from_iter(self.processes.keys().copied()).into_iter().for_each(|host| self.kill_now(host));
    }

    /// Ends the process on `host`, if it has one, and applies `loss` to what is not synced on its disk.
    pub(super) fn cut_power(&mut self, host: HostId, loss: Loss) {
        let image = self.volume(host).image(loss);
        self.end_with_image(host, &image);
    }

    fn end_with_image(&mut self, host: HostId, image: &Image) {
        self.kill_now(host);
        with_network(|network| network.discard_unsent(host));
        self.volume(host).restore(image);
    }

    /// Runs a command such as `remuda recover` on `host`, whose replica must be stopped.
    pub(super) fn run_command<T: Send + 'static>(
        &mut self,
        host: HostId,
        command: impl Future<Output = T> + Send + 'static,
    ) -> T {
        self.volume(host);
        let process = Process::new(host);
        let task = process.runtime.spawn(command.boxed());
        assert!(self.processes.insert(host, process).is_none(), "the replica on host {host} is still running");

        self.run_until("the command ends", WAIT_TIMEOUT, |_| task.is_finished());
        self.kill_now(host);
        task.now_or_never().unwrap().unwrap()
    }

    pub(super) fn is_running(&self, host: HostId) -> bool {
        self.processes.contains_key(&host)
    }

    /// Returns the node on `host`, or `None` if its Raft is not running.
    pub(super) fn node(&self, host: HostId) -> Option<&Node> {
        self.processes.get(&host)?.node.get()
    }

    pub(super) fn set_paused(&mut self, host: HostId, is_paused: bool) {
        self.processes.get_mut(&host).unwrap().is_paused = is_paused;
    }

    /// Returns the hosts whose replicas have finished starting.
    pub(super) fn serving(&self) -> Vec<HostId> {
        self.processes.iter().filter(|(_, process)| process.replica.get().is_some()).map(|(host, _)| *host).collect()
    }

    /// Inspects the node on `host`, whose Raft must be running.
    pub(super) fn inspect<T>(&self, host: HostId, read: impl FnOnce(&Node) -> T) -> T {
        let process = &self.processes[&host];
        system::on_host(host, process.clock_offset, || read(process.node.get().unwrap()))
    }

    /// Returns the highest term of any replica.
    pub(super) fn term(&self) -> u64 {
        let term_of = |host| self.inspect(host, |node| node.leadership().borrow().term);
        self.serving().into_iter().map(term_of).max().unwrap_or(0)
    }

    /// Waits until a leader has been elected in the latest term. Returns the leader's host, and the hosts of the other
    /// started replicas in random order.
    pub(super) fn roles(&mut self) -> (HostId, Vec<HostId>) {
        let find_leader = |cluster: &Cluster| {
            let term = Some(cluster.term());
            cluster.serving().into_iter().find(|host| cluster.inspect(*host, |node| node.clock().leads_in()) == term)
        };
        self.run_until("a leader is elected", WAIT_TIMEOUT, |cluster| find_leader(cluster).is_some());

        let leader = find_leader(self).unwrap();
        let mut followers = self.serving();
        followers.retain(|host| *host != leader);
        followers.shuffle(&mut rand::rng());
        (leader, followers)
    }

    /// Waits until every running replica has applied a write that was acknowledged after this call began.
    pub(super) fn converge(&mut self, timeout: Duration) {
        let deadline = now() + timeout;
        let earlier = self.clients.history.acknowledged();
        self.run_until("a write succeeds", timeout, |cluster| cluster.clients.history.acknowledged() > earlier);

        let revision = self.clients.history.acknowledged();
        let has_applied = |replica: &Replica| replica.node.applied().borrow().revision >= revision;
        self.run_until("all replicas catch up", deadline - now(), |cluster| {
            cluster.processes.values().all(|process| process.replica.get().is_some_and(has_applied))
        });
    }

    /// Starts a task on `host`, which must be serving.
    pub(super) fn spawn<F>(&mut self, host: HostId, task: impl FnOnce(Replica) -> F) -> JoinHandle<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let process = self.processes.get_mut(&host).unwrap();
        process.wakes_at = Some(now());
        process.runtime.spawn(task(process.replica.get().unwrap().clone()).boxed())
    }

    /// Runs a task on `host`, and returns its result.
    pub(super) fn call<F>(&mut self, host: HostId, task: impl FnOnce(Replica) -> F) -> F::Output
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let task = self.spawn(host, task);
        self.run_until("the call ends", WAIT_TIMEOUT * 2, |_| task.is_finished());
        task.now_or_never().unwrap().unwrap()
    }

    pub(super) fn run_for(&mut self, duration: Duration) {
        let end = now() + duration;
        while now() < end {
            self.step(end);
        }
    }

    pub(super) fn run_until(&mut self, what: &str, timeout: Duration, condition: impl Fn(&Cluster) -> bool) {
        let deadline = now() + timeout;
        while !condition(self) {
            assert!(now() < deadline, "timed out after {timeout:?} while waiting until {what}");
            self.step(deadline);
        }
    }

    /// Runs one step of the simulation by running the replicas that have tasks ready. If there are none, advances
    /// simulated time to the next event, but not beyond the time `limit`.
    fn step(&mut self, limit: Duration) {
        let next_call = self.run_clients();
        for host in with_network(|network| network.advance()) {
            self.processes.entry(host).and_modify(|process| process.wakes_at = Some(now()));
        }

        let mut next_event = with_network(|network| network.next_event()).unwrap_or(limit).min(limit).min(next_call);
        for host in Vec::from_iter(self.processes.keys().copied()) {
            let process = &self.processes[&host];
            let Some(wakes_at) = process.wakes_at.filter(|_| !process.is_paused) else { continue };
            next_event = next_event.min(wakes_at);
            if wakes_at <= now() {
                self.run_process(host);
            }
        }

        self.update_recording();
        self.remove_exited_processes();
        system::advance_to(next_event.max(now()));
    }

    fn run_process(&mut self, host: HostId) {
        let process = self.processes.get_mut(&host).unwrap();
        let was_starting = process.node.get().is_none();
        process.wakes_at = system::on_host(host, process.clock_offset, || system::run_until_idle(&process.runtime));
        wait_for_unused_readers();

        if let Some(image) = self.volume(host).take_failure() {
            tracing::info!(host, "POWER FAILURE");
            self.end_with_image(host, &image);
        } else if was_starting {
            self.check_data_is_kept(host);
        }
    }

    fn remove_exited_processes(&mut self) {
        let errors = self.processes.iter().filter_map(|(host, process)| Some((*host, process.error.get()?.clone())));
        for (host, error) in errors.collect::<Vec<_>>() {
            let is_removed = self.may_discard.contains(&host) && error.contains("not a member");
            assert!(
                is_removed || self.may_stop.contains(&host),
                "the healthy replica on host {host} has stopped: {error}"
            );
            tracing::info!(host, error, "EXIT");
            self.kill_now(host);
            self.errors.insert(host, error);
        }
    }

    /// Asserts that the replica on `host` has not set its data aside or given up its vote without a reason.
    fn check_data_is_kept(&self, host: HostId) {
        if self.may_stop.contains(&host) || self.may_discard.contains(&host) {
            return;
        }

        let data_dir = self.data_dir(host);
        let mut names = fs::read_dir(&data_dir).into_iter().flatten().flatten().map(|entry| entry.file_name());
        let has_discarded = names.any(|name| name.to_string_lossy().starts_with("replica.removed"));
        assert!(!has_discarded, "the healthy replica on host {host} has discarded its data");
        assert!(!data_dir.join("replica/reverted").exists(), "the healthy replica on host {host} counts as reverted");
    }

    /// Runs the watchdog's check for lost files, which must not stop a healthy replica.
    pub(super) fn check_files(&mut self) {
        for host in self.serving().into_iter().filter(|host| !self.may_stop.contains(host)) {
            self.inspect(host, |node| {
                node.check_files(&node.required_files());
                assert!(!node.is_stopping(), "the healthy replica on host {host} has found a file missing");
            });
        }
    }
}

/// Runs a node with the tasks that compare checksums, renew leases and let them expire. Returns the error with which
/// the process would exit.
async fn run_replica(
    settings: NodeSettings,
    hooks: Hooks,
    built: Arc<OnceLock<Node>>,
    serving: Arc<OnceLock<Replica>>,
) -> Result<(), String> {
    let (marks, reached_marks) = mpsc::unbounded_channel();
    let on_built = move |node: &Node| {
        built.get_or_init(|| node.clone());
        tokio::spawn(digest::run(node.clone(), reached_marks));
        Ok(())
    };
    let node = Node::start(settings, hooks, marks, on_built).await.map_err(|error| error.to_string())?;

    let renewals = Renewals::new(node.clone(), Arc::new(Metrics::new()), CancellationToken::new());
    tokio::spawn(Arc::clone(&renewals).run());
    tokio::spawn(coordinator::run(node.clone(), Arc::clone(&renewals), CancellationToken::new()));
    serving.get_or_init(|| Replica { node: node.clone(), renewals });

    Err(format!("{:?}", node.stopped().await))
}
