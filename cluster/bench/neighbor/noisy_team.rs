//! A team whose programs leak watchers and waiters, or repeat calls without a pause.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use remuda_client::{AccessToken, Acquire, Call, CallOptions, Client, WatchOptions};
use remuda_wire::v1;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use super::create_account;
use crate::process::until;
use crate::replicas::Replicas;

/// The number of calls that each program leaks. Each has its own client, and so its own connections.
const CALLS_PER_PROGRAM: u32 = 500;
/// The timeout for a call, and for a program's leaked calls to reach the leader.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The team's calls, which end when it is dropped.
pub(super) struct NoisyTeam {
    runtime: Handle,
    tasks: JoinSet<()>,
    leader: usize,
    leader_url: String,
    token: AccessToken,
    leaked: u32,
    /// The numbers of repeated calls that have succeeded and failed.
    results: Arc<[AtomicU64; 2]>,
}

impl NoisyTeam {
    /// Creates the team's account and pool. Its calls will run on `runtime`.
    pub(super) async fn new(replicas: &mut Replicas, runtime: Handle) -> Result<Self> {
        replicas.run_cli(&["pool", "create", "noisy"])?;
        let leader = replicas.wait_for_leader()?;
        let leader_url = replicas.client_url(leader)?;
        let token = create_account(&Client::fixed([&leader_url])?, "noisy").await?;

        Ok(Self { runtime, tasks: JoinSet::new(), leader, leader_url, token, leaked: 0, results: Arc::default() })
    }

    fn client(&self) -> Client {
        let _entered = self.runtime.enter();
        let builder = Client::builder([&self.leader_url]).fixed().token(self.token.clone());
        builder.build().expect("the endpoint has been used before")
    }

    /// Watches the team's pool until it has `total` watchers.
    pub(super) fn leak_watchers(&mut self, replicas: &Replicas, total: u32) -> Result<()> {
        while self.leaked < total {
            let client = self.client();
            for _ in 0..CALLS_PER_PROGRAM {
                let mut watch = client.watch(WatchOptions { parent: "pools/noisy".into(), ..Default::default() });
                self.tasks.spawn_on(async move { while watch.next().await.is_some() {} }, &self.runtime);
            }

            self.leaked += CALLS_PER_PROGRAM;
            until("the watchers", TIMEOUT, || {
                let open = replicas.figure(self.leader, r#"remuda_watchers{stream="events"}"#)?;
                ensure!(open >= f64::from(self.leaked), "{open} of {} are open", self.leaked);
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Queues acquires with 20 labels each until `pool` has `total` waiters.
    pub(super) async fn leak_waiters(
        &mut self,
        replicas: &Replicas,
        pool: &str,
        total: u32,
        selector: fn(u32) -> String,
    ) -> Result<()> {
        let mut acquire = Acquire::new(format!("pools/{pool}"), "leaked".parse()?).wait(Duration::from_secs(3_600));
        acquire.job_labels = (0..20).map(|label| (format!("label-{label}"), "x".repeat(40))).collect();

        while self.leaked < total {
            let client = self.client();
            for number in self.leaked..self.leaked + CALLS_PER_PROGRAM {
                let (client, acquire) = (client.clone(), acquire.clone().selector(selector(number)));
                self.tasks.spawn_on(async move { drop(client.acquire(&acquire).await) }, &self.runtime);
            }

            // The wait must not block, because the quiet team's lease is renewed on this thread.
            self.leaked += CALLS_PER_PROGRAM;
            let began = Instant::now();
            while replicas.figure(self.leader, &format!("remuda_queue_length{{pool={pool:?}}}"))?
                < f64::from(self.leaked)
            {
                ensure!(began.elapsed() < TIMEOUT, "the queue did not reach {} waiters", self.leaked);
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
        Ok(())
    }

    pub(super) fn flood_with_lists(&mut self) {
        self.flood(32, v1::ListWaitersRequest { pool: "pools/noisy".into(), page_size: 1, ..Default::default() });
    }

    pub(super) fn flood_with_renewals(&mut self) {
        let renewal = |number| v1::Renewal {
            worker: format!("pools/noisy/workers/w-{number}"),
            epoch: 1,
            secret: vec![1; 32],
            ttl: None,
        };
        self.flood(256, v1::RenewLeasesRequest { renewals: (0..1_000).map(renewal).collect() });
    }

    /// Repeats a request from several loops, which ignore any advice to wait before they retry.
    fn flood<R: Call + Sync>(&mut self, loops: usize, request: R) {
        let client = self.client();
        for _ in 0..loops {
            let (client, request, results) = (client.clone(), request.clone(), Arc::clone(&self.results));
            let repeat = async move {
                loop {
                    let has_failed = client.request_with(CallOptions::once(TIMEOUT), request.clone()).await.is_err();
                    results[usize::from(has_failed)].fetch_add(1, Ordering::Relaxed);
                }
            };
            self.tasks.spawn_on(repeat, &self.runtime);
        }
    }

    pub(super) fn summary(&self) -> String {
        let [served, failed] = [0, 1].map(|index| self.results[index].load(Ordering::Relaxed));
        format!("{} leaked, {served} served, {failed} failed", self.leaked)
    }
}
