//! Benchmarks a worker pool built on a three-member etcd cluster with fsync enabled.
//!
//! ```text
//!   change   one transaction that compares a key's revision and puts a worker's row; each client has its own key
//!   cycle    list one free worker (from a random offset, so that clients rarely collide), compare-and-swap it to busy,
//!            then run three more transactions: cleaning, ready, available
//! ```
//! The setup favors etcd. Clients talk directly to the leader over as many connections as Remuda's clients use. The
//! list request is serializable, because the swap verifies its result. Compaction is off, only warnings are logged, and
//! etcd leases are not used because they would add cost.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use remuda_measure::{Arrival, Call, Load, Tally};
use tokio::runtime::Runtime;
use tonic::transport::{Channel, Endpoint};

use self::api::kv_client::KvClient;
use self::api::maintenance_client::MaintenanceClient;
use crate::figure::{Benchmark, CONNECTIONS, ROW_BYTES, System, measured};
use crate::process::{Process, free_port, until};
use crate::processor::{CpuMeter, MeasuredProcesses};
use crate::rows::Measurement;

/// Generated code for the subset of etcd's API that the benchmark uses.
#[allow(missing_docs, clippy::all, unreachable_pub, dead_code)]
mod api {
    tonic::include_proto!("etcdserverpb");
}

/// How long to wait for the members to elect a leader.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);
/// How many times a client retries after losing a compare-and-swap race before the cycle counts as failed.
const MAX_SWAP_ATTEMPTS: u32 = 100;

/// A running etcd cluster and the connections to its leader.
pub(crate) struct Etcd {
    members: Vec<Process>,
    /// The index of the member that was the leader when the connections were opened.
    leader: usize,
    pool: Arc<Pool>,
    runtime: Arc<Runtime>,
}

struct Pool {
    channels: Vec<Channel>,
    workers: u32,
    next: AtomicU64,
}

impl Etcd {
    /// Starts three members with their data in `directory`.
    pub(crate) fn start(program: &Path, directory: &Path, workers: u32, runtime: Arc<Runtime>) -> Result<Self> {
        let ports: Result<Vec<(u16, u16)>> = (0..3).map(|_| Ok((free_port()?, free_port()?))).collect();
        let ports = ports?;
        let url = |port: u16| format!("http://127.0.0.1:{port}");
        let all: Vec<String> = ports.iter().enumerate().map(|(i, (_, peer))| format!("m{i}={}", url(*peer))).collect();
        let mut members = Vec::new();
        for (i, (client, peer)) in ports.iter().enumerate() {
            let client = url(*client);
            let peer = url(*peer);
            let mut command = Command::new(program);
            command.arg("--data-dir").arg(directory.join(format!("etcd-{i}")));
            command.args([
                "--name",
                &format!("m{i}"),
                "--listen-client-urls",
                &client,
                "--advertise-client-urls",
                &client,
            ]);
            command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
            command.args(["--initial-cluster", &all.join(","), "--initial-cluster-state", "new"]);
            // The benchmark would fill the default quota of 2 GiB in less than an hour.
            command.args(["--quota-backend-bytes", "8589934592", "--logger", "zap", "--log-level", "warn"]);
            members.push(Process::start(&format!("etcd-{i}"), &mut command, &directory.join(format!("etcd-{i}.log")))?);
        }
        let _entered = runtime.enter();
        let leader = until("etcd's leader", STARTUP_TIMEOUT, || {
            members.iter_mut().try_for_each(Process::ensure_running)?;
            ports.iter().position(|(client, _)| is_leader(&runtime, &url(*client))).context("there is no leader")
        })?;
        let channels: Result<Vec<Channel>, _> = (0..CONNECTIONS)
            .map(|_| Ok(Endpoint::from_shared(url(ports[leader].0))?.tcp_nodelay(true).connect_lazy()))
            .collect();
        let channels = channels.map_err(|error: tonic::transport::Error| error)?;
        let pool = Arc::new(Pool { channels, workers, next: AtomicU64::new(1) });
        runtime.block_on(pool.fill())?;
        Ok(Self { members, leader, pool, runtime })
    }

    fn parties(&self) -> MeasuredProcesses {
        let mut followers: Vec<u32> = self.members.iter().map(Process::id).collect();
        let leader = followers.remove(self.leader);
        MeasuredProcesses { leader, followers, clients: std::process::id() }
    }
}

/// Returns `true` if the member at `url` is the leader.
fn is_leader(runtime: &Runtime, url: &str) -> bool {
    let Ok(endpoint) = Endpoint::from_shared(url.to_owned()) else { return false };
    let mut client = MaintenanceClient::new(endpoint.connect_timeout(Duration::from_secs(1)).connect_lazy());
    let Ok(status) = runtime.block_on(client.status(api::StatusRequest {})) else { return false };
    let status = status.into_inner();
    let id = status.header.map_or(0, |header| header.member_id);
    status.leader != 0 && status.leader == id
}

impl System for Etcd {
    fn measure(&mut self, figure: Benchmark, clients: u32, time: Duration) -> Result<Measurement> {
        self.members.iter_mut().try_for_each(Process::ensure_running)?;
        let callers = usize::try_from(clients)?;
        let drive = Load { callers, arrival: Arrival::Closed, time, count: None };
        let begin = || CpuMeter::begin(self.parties(), time);
        self.runtime.block_on(async {
            let pool = Arc::clone(&self.pool);
            let tally = Arc::new(Tally::default());
            let (driven, meter) = match figure {
                Benchmark::Change => {
                    let keys: Arc<[AtomicI64]> = pool.revisions(clients).await?.into();
                    let tally = Arc::clone(&tally);
                    let meter = begin();
                    let load = drive.run(move |call| {
                        let pool = Arc::clone(&pool);
                        let keys = Arc::clone(&keys);
                        let tally = Arc::clone(&tally);
                        async move { record_result(&tally, call, pool.change(call, &keys[call.caller]).await) }
                    });
                    (load.await, meter)
                }
                Benchmark::Cycle => {
                    let tally = Arc::clone(&tally);
                    let meter = begin();
                    let load = drive.run(move |call| {
                        let pool = Arc::clone(&pool);
                        let tally = Arc::clone(&tally);
                        async move { record_result(&tally, call, pool.cycle(call).await) }
                    });
                    (load.await, meter)
                }
                _ => anyhow::bail!("etcd does not support the {figure:?} benchmark"),
            };
            measured(&tally, driven, Some(meter))
        })
    }
}

fn record_result(tally: &Tally, call: Call, ended: Result<()>) {
    match ended {
        Ok(()) => tally.succeeded("call", call.due.elapsed()),
        Err(error) => tally.failed("call", &error.to_string()),
    }
}

fn row(state: &str) -> Vec<u8> {
    let mut row = state.as_bytes().to_vec();
    row.resize(ROW_BYTES, b'.');
    row
}

/// Builds the condition that `key` was last modified at `revision`. Revision zero means that the key must not exist.
fn unchanged(key: &str, revision: i64) -> api::Compare {
    api::Compare {
        result: api::compare::CompareResult::Equal.into(),
        target: api::compare::CompareTarget::Mod.into(),
        key: key.into(),
        target_union: Some(api::compare::TargetUnion::ModRevision(revision)),
    }
}

fn put(key: &str, value: Vec<u8>) -> api::RequestOp {
    let put = api::PutRequest { key: key.into(), value };
    api::RequestOp { request: Some(api::request_op::Request::RequestPut(put)) }
}

fn delete(key: &str) -> api::RequestOp {
    let delete = api::DeleteRangeRequest { key: key.into(), range_end: Vec::new() };
    api::RequestOp { request: Some(api::request_op::Request::RequestDeleteRange(delete)) }
}

fn free_key(number: u64) -> String {
    format!("free/{number:08}")
}

impl Pool {
    fn kv(&self, caller: usize) -> KvClient<Channel> {
        KvClient::new(self.channels[caller % self.channels.len()].clone())
    }

    /// Creates all workers and marks them as available.
    async fn fill(&self) -> Result<()> {
        for number in 0..u64::from(self.workers) {
            let free = free_key(number);
            let worker = format!("worker/{number:08}");
            let done =
                self.swap(0, vec![unchanged(&free, 0)], vec![put(&free, Vec::new()), put(&worker, row("available"))]);
            ensure!(done.await?.is_some(), "the key {free} already exists");
        }
        Ok(())
    }

    /// Runs one transaction and returns its revision, or `None` if a comparison failed.
    async fn swap(
        &self,
        caller: usize,
        compare: Vec<api::Compare>,
        success: Vec<api::RequestOp>,
    ) -> Result<Option<i64>> {
        let response =
            self.kv(caller).txn(api::TxnRequest { compare, success, failure: Vec::new() }).await?.into_inner();
        let revision = response.header.map_or(0, |header| header.revision);
        Ok(response.succeeded.then_some(revision))
    }

    /// Returns the current revision of each client's key.
    async fn revisions(&self, clients: u32) -> Result<Vec<AtomicI64>> {
        let mut found = Vec::new();
        for client in 0..clients {
            let key = format!("change/{client}").into_bytes();
            let response = self.kv(0).range(api::RangeRequest { key, ..Default::default() }).await?.into_inner();
            found.push(AtomicI64::new(response.kvs.first().map_or(0, |kv| kv.mod_revision)));
        }
        Ok(found)
    }

    async fn change(&self, call: Call, revision: &AtomicI64) -> Result<()> {
        let key = format!("change/{}", call.caller);
        let compare = unchanged(&key, revision.load(Ordering::Relaxed));
        let changed = self.swap(call.caller, vec![compare], vec![put(&key, row("changed"))]).await?;
        revision.store(changed.context("another client modified the key")?, Ordering::Relaxed);
        Ok(())
    }

    async fn cycle(&self, call: Call) -> Result<()> {
        let (number, mut revision) = self.acquire(call.caller).await?;
        let free = free_key(number);
        let worker = format!("worker/{number:08}");
        for state in ["cleaning", "ready", "available"] {
            let mut success = vec![put(&worker, row(state))];
            if state == "available" {
                success.push(put(&free, Vec::new()));
            }
            let swapped = self.swap(call.caller, vec![unchanged(&worker, revision)], success).await?;
            revision = swapped.context("another client modified a leased worker")?;
        }
        Ok(())
    }

    /// Marks a free worker as busy. Returns the worker's number and the revision of the change.
    async fn acquire(&self, caller: usize) -> Result<(u64, i64)> {
        for _ in 0..MAX_SWAP_ATTEMPTS {
            // A multiplicative hash spreads the clients' starting offsets across the key range.
            let offset = self.next.fetch_add(1, Ordering::Relaxed).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 20;
            let from = free_key(offset % u64::from(self.workers));
            let Some((key, revision)) = self.first_free(caller, &from).await? else { continue };
            let number: u64 =
                key.rsplit('/').next().and_then(|number| number.parse().ok()).context("unexpected key format")?;
            let busy = put(&format!("worker/{number:08}"), row("busy"));
            if let Some(revision) = self.swap(caller, vec![unchanged(&key, revision)], vec![delete(&key), busy]).await?
            {
                return Ok((number, revision));
            }
        }
        anyhow::bail!("could not acquire a worker: every attempt lost a race or found none free")
    }

    /// Returns the key and revision of the first free worker at or after the key `from`.
    async fn first_free(&self, caller: usize, from: &str) -> Result<Option<(String, i64)>> {
        let request =
            api::RangeRequest { key: from.into(), range_end: b"free0".to_vec(), limit: 1, serializable: true };
        let found = self.kv(caller).range(request).await?.into_inner().kvs.into_iter().next();
        found.map(|kv| Ok((String::from_utf8(kv.key)?, kv.mod_revision))).transpose()
    }
}
