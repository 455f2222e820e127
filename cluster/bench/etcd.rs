//! Benchmarks a worker pool built on a three-member etcd cluster with fsync enabled.
//!
//! ```text
//!   change   one transaction that compares a key's revision and puts a worker's row; each client has its own key
//!   cycle    list one free worker (from a random offset, so that clients rarely collide), compare-and-swap it to busy,
//!            then run three more transactions: cleaning, ready, available
//!   crash, freeze   one put through a follower, as described in `failover`
//! ```
//! The setup favors etcd. Clients talk directly to the leader over as many connections as Remuda's clients use. The
//! list request is serializable, because the swap verifies its result. Compaction is off, only warnings are logged, and
//! etcd leases are not used because they would add cost.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use remuda_measure::{Arrival, Call, Load, Tally};
use remuda_testbed::Fault;
use tokio::runtime::Runtime;
use tonic::transport::Channel;

use self::api::kv_client::KvClient;
use crate::etcd_members::EtcdMembers;
use crate::failover;
use crate::figure::{Benchmark, CONNECTIONS, ROW_BYTES, System, measured};
use crate::processor::{CpuMeter, MeasuredProcesses};
use crate::rows::Measurement;

/// Generated code for the subset of etcd's API that the benchmark uses.
#[allow(missing_docs, clippy::all, unreachable_pub, dead_code)]
pub(crate) mod api {
    tonic::include_proto!("etcdserverpb");
}

/// How many times a client retries after losing a compare-and-swap race before the cycle counts as failed.
const MAX_SWAP_ATTEMPTS: u32 = 100;

/// A running etcd cluster that holds a pool of workers.
pub(crate) struct Etcd {
    members: EtcdMembers,
    workers: u32,
    runtime: Arc<Runtime>,
}

/// A client of the pool, with its connections to the leader.
struct Pool {
    channels: Vec<Channel>,
    workers: u32,
    next: AtomicU64,
}

impl Etcd {
    /// Creates a pool of available workers in a new cluster.
    pub(crate) fn new(mut members: EtcdMembers, workers: u32, runtime: Arc<Runtime>) -> Result<Self> {
        let leader = members.wait_until_caught_up()?;
        let etcd = Self { members, workers, runtime };
        etcd.runtime.block_on(etcd.connect(leader)?.fill())?;
        Ok(etcd)
    }

    fn connect(&self, leader: usize) -> Result<Pool> {
        let channels = (0..CONNECTIONS).map(|_| self.members.connect(leader)).collect::<Result<_>>()?;
        Ok(Pool { channels, workers: self.workers, next: AtomicU64::new(1) })
    }

    fn parties(&self, leader: usize) -> MeasuredProcesses {
        let mut followers = self.members.processes();
        let leader = followers.remove(leader);
        MeasuredProcesses { leader, followers, clients: std::process::id() }
    }

    fn measure_failover(&mut self, fault: Fault, leader: usize) -> Result<Measurement> {
        let followers = [self.members.connect((leader + 1) % 3)?, self.members.connect((leader + 2) % 3)?];
        let write = |attempt: u32| {
            let mut client = KvClient::new(followers[attempt as usize % 2].clone());
            let request = api::TxnRequest { success: vec![put("failover", row("changed"))], ..Default::default() };
            async move { Ok(client.txn(request).await.map(drop)?) }
        };
        let measured = self.runtime.block_on(failover::measure(fault, self.members.processes()[leader], write))?;
        if fault == Fault::Crash {
            self.members.restart(leader)?;
        }
        self.members.wait_until_caught_up()?;
        Ok(measured)
    }
}

impl System for Etcd {
    fn measure(&mut self, figure: Benchmark, clients: u32, time: Duration) -> Result<Measurement> {
        let leader = self.members.wait_until_caught_up()?;
        if let Some(fault) = figure.fault() {
            return self.measure_failover(fault, leader);
        }
        let pool = Arc::new(self.connect(leader)?);
        let callers = usize::try_from(clients)?;
        let drive = Load { callers, arrival: Arrival::Closed, time, count: None };
        let begin = || CpuMeter::begin(self.parties(leader), time);
        self.runtime.block_on(async {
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
