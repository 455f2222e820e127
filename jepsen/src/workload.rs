//! The clients and watchers that use the cluster during a run. [`Traffic`] starts and stops all of them.
//!
//! The [`generator`] gives each [`client`] a role and draws its actions. Clients record their calls in the history, and
//! present their tokens to simulated [`hosts`]. The [`lifecycle`] scripts take fixed steps instead, to reach decisions
//! that random clients miss. Each [`watcher`] records the events that it receives.

mod client;
mod generator;
mod hosts;
mod lifecycle;
mod load;
mod watcher;
mod without_secret;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};
use remuda_client::Client;
use remuda_tests::guarantees::in_turn::TEAMS;
use tokio::task::JoinSet;

use crate::cluster::{AccessReader, Cluster, HolderLauncher};
use crate::history::Recorder;
use crate::history::observations::Details;
use crate::history::store::Store;
use crate::plan::faults::Family;
use crate::plan::handover::Revocation;
use crate::plan::options::{Options, Workload};
use crate::plan::pools::short_name;
use crate::plan::scenarios::Scenario;
use crate::plan::seed::Seed;
use client::{Revoker, run_cli_client, work};
use generator::{Role, common_roles, roles};
use hosts::Hosts;
use load::{Load, ScenarioProgress, ScriptProgress};

/// How long to wait for the clients to finish their last calls.
const CLIENT_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(60);
/// The longest pause between two calls of a client.
const PAUSE: Duration = Duration::from_millis(10);
/// The longest pause in the `handover` workload. It is longer, because an overloaded machine excuses late holders.
const HANDOVER_PAUSE: Duration = Duration::from_millis(80);

/// The number of long-running lease holders in a restore run.
const KEEPERS: usize = 6;
/// The number of guest clients in an access run, which yields several account removals per second.
const GUESTS: usize = 6;
/// The number of clients per team in the shared pool, which equals the pool's size.
const SHARERS: usize = 3;

/// Returns the number of watchers that repeatedly disconnect and resume.
fn reconnecting_watcher_count(workload: Workload, full: bool) -> u64 {
    match workload {
        _ if !full => 1,
        Workload::Watch => 6,
        Workload::Mixed => 2,
        _ => 0,
    }
}

/// The running clients and watchers.
pub(crate) struct Traffic {
    load: Arc<Load>,
    clients: JoinSet<Result<()>>,
    watchers: JoinSet<Result<()>>,
}

impl Traffic {
    /// Starts all clients and watchers.
    pub(crate) async fn begin(
        options: &Options,
        cluster: &mut Cluster,
        recorder: &Arc<Recorder>,
        store: &Store,
    ) -> Result<Self> {
        let seed = Seed(options.seed);
        let replica_clients: Vec<Client> =
            (1..=options.replicas).map(|id| cluster.new_client_for_replica(id)).collect::<Result<_>>()?;
        let workers: Vec<String> = cluster.workers().await?.into_iter().map(|worker| worker.name).collect();
        let directories = workers.iter().map(|worker| {
            let worker = short_name(worker);
            let directory = cluster
                .worker_directory_of(&worker)
                .with_context(|| format!("no agent of this run serves {worker}"))?;
            anyhow::Ok((worker, directory))
        });
        let hosts = Hosts::create(&store.file("work.jsonl"), directories.collect::<Result<Vec<_>>>()?)?;
        let load = Arc::new(Load {
            recorder: Arc::clone(recorder),
            details: Details::create(&store.file("details.jsonl"))?,
            over: AtomicBool::new(false),
            throttled: AtomicBool::new(false),
            processes: AtomicU64::new(0),
            jobs: AtomicU64::new(1),
            workers,
            hosts,
            pause: if options.workload == Workload::Handover { HANDOVER_PAUSE } else { PAUSE },
            began: std::time::Instant::now(),
            scenarios: ScenarioProgress::default(),
            scripts: ScriptProgress::default(),
            returns_by_job: !options.has(Family::Upgrade) && !options.has(Family::Restore),
            planned: options.schedule.iter().all(|planned| planned.fault.is_planned()),
        });

        let mut watchers = JoinSet::new();
        watchers.spawn(watcher::watch_continuously(cluster.new_client(options.replicas)?, store.file("watch-1.jsonl")));
        for number in 2..2 + reconnecting_watcher_count(options.workload, options.full) {
            let file = store.file(&format!("watch-{number}.jsonl"));
            watchers.spawn(watcher::watch_with_reconnects(
                Arc::clone(&load),
                replica_clients.clone(),
                seed.stream(&format!("watcher {number}")),
                file,
            ));
        }

        let mut clients = JoinSet::new();
        if let Some(remuda) = &options.earlier {
            clients.spawn(run_cli_client(Arc::clone(&load), remuda.clone(), cluster.endpoints()));
        }
        // Restore runs need long-lived leases instead of the common roles, to show what a restored cluster preserves.
        let restored = options.has(Family::Restore);
        let mut others = if restored { vec![Role::Keeper; KEEPERS] } else { common_roles(!options.full) };
        if options.has(Family::Access) {
            others.extend([Role::Guest; GUESTS]);
        }
        if options.workload == Workload::Share {
            cluster.make_shared_pool().await?;
            others.push(Role::SharedPoolAgent);
            others.extend((0..SHARERS * TEAMS.len()).map(|number| Role::Sharer(number % TEAMS.len())));
        }
        if options.has_scenarios() {
            others.extend(Scenario::all().map(Role::Scenario));
            for number in 0..lifecycle::CLIENTS {
                clients.spawn(lifecycle::run_scripts(Arc::clone(&load), cluster.new_client(number as u64)?, number));
            }
            for (number, scripts) in (lifecycle::CLIENTS..).zip(lifecycle::REPEATED) {
                clients.spawn(lifecycle::repeat_scripts(Arc::clone(&load), cluster.new_client(0)?, number, scripts));
            }
        }
        let roles = roles(options.workload, !options.full, options.clients, options.replicas);
        for (number, role) in (0..).zip(roles.into_iter().chain(others)) {
            let client = match role {
                Role::SendOnce(replica) | Role::PinnedReader(replica) | Role::StaleReader(replica) => {
                    cluster.new_client_for_replica(replica)?
                }
                _ => cluster.new_client(number)?,
            };
            let stream = seed.stream(&format!("client {number}"));
            clients.spawn(work(Arc::clone(&load), client, replica_clients.clone(), role, stream));
        }
        let mut traffic = Self { load, clients, watchers };
        if options.workload == Workload::Handover {
            traffic.begin_handovers(cluster, seed).await?;
        }
        Ok(traffic)
    }

    /// Starts the resources of the `handover` workload, the task that records their accesses, and a client for each.
    async fn begin_handovers(&mut self, cluster: &mut Cluster, seed: Seed) -> Result<()> {
        let reader = AccessReader::open()?;
        let load = Arc::clone(&self.load);
        self.watchers.spawn(async move { reader.record(&load.recorder, &load.details).await });
        cluster.start_resources().await?;
        for (number, revocation) in (0..).zip(Revocation::all()) {
            let revoker = Revoker {
                load: Arc::clone(&self.load),
                client: cluster.new_client(number)?,
                holders: HolderLauncher::new(cluster),
                revocation,
                stream: seed.stream(&revocation.pool()),
            };
            self.clients.spawn(revoker.run());
        }
        Ok(())
    }

    /// Returns the handle that starts and stops the health scenarios.
    pub(crate) fn scenarios(&self) -> &ScenarioProgress {
        &self.load.scenarios
    }

    /// Slows the random clients down, or returns them to full speed.
    pub(crate) fn set_throttled(&self, throttled: bool) {
        self.load.throttled.store(throttled, Ordering::Relaxed);
    }

    /// Writes everything that the clients have recorded so far to the run's files.
    pub(crate) fn flush(&self) -> Result<()> {
        self.load.recorder.flush()?;
        self.load.hosts.flush()
    }

    /// Stops the clients and waits for their last calls. The continuous watcher keeps running.
    pub(crate) async fn end_clients(&mut self) -> Result<()> {
        self.load.over.store(true, Ordering::Relaxed);
        let ended = tokio::time::timeout(CLIENT_SHUTDOWN_TIMEOUT, async {
            while let Some(client) = self.clients.join_next().await {
                client??;
            }
            anyhow::Ok(())
        });
        ended.await.context("the clients did not stop in time")??;
        self.load.hosts.flush()
    }

    /// Stops the watchers.
    pub(crate) async fn end(mut self) {
        self.watchers.shutdown().await;
    }
}
