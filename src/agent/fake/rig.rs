//! A test rig that runs agents against the fake registry, either with sessions only or with real supervisors and real
//! cleaning.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use remuda_wire::agent::v1::execution_service_client::ExecutionServiceClient;
use remuda_wire::v1;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::transport::Channel;

use super::cleaner::FakeCleaner;
use super::eventually;
use super::registry::{Registry, Replica};
use crate::cleanup;
use crate::config::{AgentConfig, WorkerConfig};
use crate::daemon::Agent;
use crate::host::Host;
use crate::host::capability::Switches;
use crate::host::fixtures::launcher;
use crate::metrics::Metrics;
use crate::sandbox::Launcher;
use crate::worker::link::Link;
use crate::worker::session::{HostDescription, Joining, RetirementAcks, SessionManager};
use crate::worker::state::Facts;
use crate::worker::state_folder::{FolderError, StateFolder, WorkerRecord};
use crate::worker::{AgentContext, Cleaner, CleaningSlots, Workers};

/// A fake registry with replicas, a state directory and a fake cleaner. Agents can be started on it one after another.
pub(crate) struct Rig {
    pub(crate) registry: Arc<Registry>,
    pub(crate) replicas: Vec<Replica>,
    pub(crate) cleaner: Arc<FakeCleaner>,
    pub(crate) home: tempfile::TempDir,
    /// The credentials with which the rig's agents join the cluster, if any.
    pub(crate) joining: Option<Joining>,
}

/// An agent that has workers and a session but does not touch the host.
pub(crate) struct SessionAgent {
    pub(crate) workers: Arc<Workers>,
    stop: CancellationToken,
    session_task: tokio::task::JoinHandle<Result<(), FolderError>>,
}

impl Rig {
    pub(crate) async fn new(replicas: usize) -> Rig {
        let registry = Registry::new();
        let mut served = Vec::new();
        for _ in 0..replicas {
            served.push(registry.replica().await);
        }
        let cleaner = Arc::new(FakeCleaner::default());
        let home = tempfile::tempdir().unwrap();
        Rig { registry, replicas: served, cleaner, home, joining: None }
    }

    /// Makes the watches of all replicas stall or resume.
    pub(crate) fn lag(&self, lags: bool) {
        self.replicas.iter().for_each(|replica| replica.faults.lags.store(lags, Ordering::SeqCst));
    }

    /// Starts a session-only agent with these workers in pool `ci`, and `slots` concurrent cleaning runs.
    pub(crate) fn start(&self, workers: &[&str], slots: usize) -> SessionAgent {
        self.start_with(workers, slots, Arc::clone(&self.cleaner) as Arc<dyn Cleaner>)
    }

    pub(crate) fn start_with(&self, workers: &[&str], slots: usize, cleaner: Arc<dyn Cleaner>) -> SessionAgent {
        let directory = Arc::new(StateFolder::open(self.home.path()).unwrap());
        let identity = directory.identity().unwrap();
        let endpoints: Vec<_> = self.replicas.iter().map(|replica| replica.endpoint.clone()).collect();
        let stop = CancellationToken::new();

        let record = |name: &&str| {
            let known = directory.worker(name).unwrap();
            ((*name).to_owned(), known.unwrap_or_else(|| WorkerRecord::new("ci", Facts::default())))
        };
        let records = workers.iter().map(record).collect();
        let context = AgentContext {
            link: Link::new(&endpoints).unwrap(),
            agent: identity.id.clone(),
            cleaner,
            distance: Arc::default(),
            slots: CleaningSlots::new(slots, ["ci"]),
            metrics: Metrics::new(),
            ended_session: watch::Sender::new(0),
            watched_revision: watch::Sender::new(0),
            tasks: TaskTracker::new(),
            stop: stop.clone(),
            folder: directory,
        };
        let workers = Workers::start(records, Arc::new(context));

        let description = HostDescription {
            machine_id: "machine".into(),
            boot_id: "boot".into(),
            execution_endpoint: "http://127.0.0.1:1".into(),
            replicas: endpoints,
            capabilities: Vec::new(),
            missing_capabilities: Vec::new(),
        };

        let served = Arc::clone(&workers);
        let describe_workers = Arc::new(move || {
            let described = |handle: &crate::worker::WorkerHandle| v1::SessionWorker {
                name: handle.name.clone(),
                epoch: handle.status().borrow().facts.epoch,
                ..Default::default()
            };
            served.handles().map(described).collect()
        });

        let status = watch::Sender::default();
        let served = Arc::clone(&workers);
        let joining = self.joining.clone();
        let host = description;
        let farewell = RetirementAcks::default();
        let sessions = SessionManager {
            identity,
            host,
            workers: served,
            describe_workers,
            joining,
            status,
            farewell,
            removed: Default::default(),
        };
        let until = stop.clone();
        let session_task = tokio::spawn(async move { sessions.keep(&until).await });
        SessionAgent { workers, stop, session_task }
    }
}

impl SessionAgent {
    /// Stops the agent and waits for all its tasks, so that its state directory can be opened again.
    pub(crate) async fn stop(self) {
        self.stop.cancel();
        self.session_task.await.unwrap().unwrap();
        self.workers.stop().await;
        let directory = Arc::downgrade(&self.workers.context().folder);
        drop(self.workers);
        eventually("the state directory is released", || directory.strong_count() == 0).await;
    }
}

/// A complete agent on this host, with real supervisors and real cleaning.
pub(crate) struct HostAgent {
    pub(crate) endpoint: String,
    pub(crate) shutdown: CancellationToken,
    pub(crate) orphaned: CancellationToken,
    /// The revision that the agent's watch has reached. A call subscribes to it while it waits for its lease.
    pub(crate) watched_revision: watch::Sender<u64>,
    task: tokio::task::JoinHandle<anyhow::Result<()>>,
}

impl Rig {
    /// Returns the configuration of a complete agent with these workers in pool `ci`.
    pub(crate) fn config(&self, workers: &[&str]) -> AgentConfig {
        let worker = |name: &&str| WorkerConfig {
            pool: "ci".into(),
            name: (*name).into(),
            labels: [("os".into(), "linux".into())].into(),
            ..WorkerConfig::default()
        };
        AgentConfig {
            endpoints: self.replicas.iter().map(|replica| replica.endpoint.clone()).collect(),
            state_dir: self.home.path().join("state"),
            workers: workers.iter().map(worker).collect(),
            ..AgentConfig::default()
        }
    }

    pub(crate) async fn start_host_agent(&self, config: &AgentConfig) -> HostAgent {
        let agent = Agent::start(config, launcher()).await.unwrap();
        let shutdown = CancellationToken::new();
        let orphaned = CancellationToken::new();
        let endpoint = agent.sessions.host.execution_endpoint.clone();
        let watched_revision = agent.sessions.workers.context().watched_revision.clone();
        let drain = config.drain;
        let until = shutdown.clone();
        let orphaned_token = orphaned.clone();
        let opens = self.registry.memory.lock().opens.len();
        let task = tokio::spawn(async move { agent.run_until_shutdown(&until, &orphaned_token, drain).await });
        self.registry.until("a session", |memory| memory.opens.len() > opens).await;
        HostAgent { endpoint, shutdown, orphaned, watched_revision, task }
    }
}

impl Drop for Rig {
    /// Kills any jobs that the test left behind and removes their cgroups, even if the test failed.
    fn drop(&mut self) {
        let state = self.home.path().join("state");
        if !state.is_dir() {
            return;
        }
        let host = Host::open(&state, &Switches::default(), Launcher::own()).unwrap();
        cleanup::kill_and_unmount_for_test(&host.roots("pools/ci/workers/w-1").unwrap());
        host.dissolve();
    }
}

impl HostAgent {
    pub(crate) async fn executions(&self) -> ExecutionServiceClient<Channel> {
        ExecutionServiceClient::connect(self.endpoint.clone()).await.unwrap()
    }

    pub(crate) async fn stop(self) {
        self.shutdown.cancel();
        self.ended().await;
    }

    /// Waits for the agent to exit without asking it to.
    pub(crate) async fn ended(self) {
        tokio::time::timeout(Duration::from_secs(10), self.task)
            .await
            .expect("the operation finishes in time")
            .unwrap()
            .unwrap();
    }
}
