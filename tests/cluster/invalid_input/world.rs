//! Sets up the pools, workers and leases that the invalid-input cases refer to.
//!
//! ```text
//!   pools/default   one worker has the lease `held`, whose job reads its input, and previously had the lease `ended`
//!                   the other has the lease `idle`, which has no job
//!   pools/table     t-1 is Cleaning and t-2 is Retired; both belong to a fake agent that keeps its session alive
//! ```

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use prost_reflect::{DescriptorPool, MethodDescriptor};
use remuda_client::{Client, LeaseKey, Secret, WatchItem, WatchOptions, WatchStart};
use remuda_wire::json::{descriptors, to_json};
use remuda_wire::v1;
use serde_json::{Value, json};
use tonic::transport::{Channel, Endpoint};

use super::table::Target;
use crate::fixture::cluster::{Cluster, limits};
use crate::fixture::fake_agent::{FakeAgent, open_run, pool_spec, wait_for_state};

/// The pool of the fake agent's workers.
pub(super) const POOL: &str = "pools/table";
/// A worker with a cleaning run in progress.
pub(super) const CLEANING: &str = "pools/table/workers/t-1";
/// A worker in the Retired state.
pub(super) const RETIRED: &str = "pools/table/workers/t-2";
/// The ID of the fake agent.
pub(super) const AGENT: &str = "table-agent-1";
/// The TTL of the fixture's leases, long enough that they never expire during the test.
const TTL: Duration = Duration::from_secs(3_600);

/// The cluster state that the invalid-input cases refer to, and the connections used to send them.
pub(super) struct Fixture {
    /// A lease with a running job.
    pub(super) held: LeaseKey,
    /// A lease without a job.
    pub(super) idle: LeaseKey,
    /// A lease that was returned, on the worker of `held`.
    pub(super) ended: LeaseKey,
    /// The acquire request that was granted the lease `ended`.
    pub(super) acquire: Value,
    /// The fake agent's current and previous session IDs.
    pub(super) sessions: (u64, u64),
    /// The current and previous cleaning run tokens of [`CLEANING`].
    pub(super) runs: (u64, u64),
    /// The log time, in milliseconds, at which the fixture was created.
    pub(super) now: u64,
    /// A valid `Caller` message, with which a follower identifies itself to the leader.
    pub(super) caller: Value,
    channels: [(Target, Channel); 5],
    peers: DescriptorPool,
    /// The fake agent that owns the workers in [`POOL`].
    pub(super) puppet: FakeAgent,
    last_revision: u64,
}

/// Encodes bytes as a base64 string, as canonical protobuf JSON does.
pub(super) fn bytes(bytes: &[u8]) -> Value {
    STANDARD.encode(bytes).into()
}

async fn connect(endpoint: &str) -> Result<Channel> {
    let endpoint = endpoint.strip_prefix("http://").unwrap_or(endpoint);
    Ok(Endpoint::from_shared(format!("http://{endpoint}"))?.connect_timeout(limits::WAIT).connect().await?)
}

impl Fixture {
    /// Creates the pools, workers and leases, and connects to each target.
    pub(super) async fn set_up(cluster: &Cluster) -> Result<Self> {
        let leader = cluster.leader(None).await?;
        let follower = (leader + 1) % 3;
        let other = (leader + 2) % 3;
        let channel = connect(&cluster.endpoint(follower)).await?;
        let time = cluster.client.request(v1::GetTimeRequest {}).await?;
        let now = time.header.context("every answer has a header")?.log_time_ms;

        make_pool(&channel, now).await?;
        let mut fake_agent =
            FakeAgent::join(&cluster.client, AGENT, &[CLEANING.to_owned(), RETIRED.to_owned()]).await?;
        let session = fake_agent.session;
        let run = open_run(&cluster.client, CLEANING).await?;
        fake_agent.open().await?;
        let sessions = (fake_agent.session, session);
        let runs = (open_run(&cluster.client, CLEANING).await?, run);
        ensure!(sessions.0 != sessions.1 && runs.0 > runs.1, "sessions {sessions:?}, runs {runs:?}");
        retire(&cluster.client, &fake_agent).await?;

        // Create an extra ended job, since listing them needs at least two to produce a second page.
        cluster.return_and_wait(&cluster.acquire_for(TTL).await?).await?;
        cluster.all_available().await?;

        let (acquire, ended) = grant(&channel, now).await?;
        cluster.return_and_wait(&ended).await?;
        cluster.all_available().await?;
        let mut held = cluster.acquire_for(TTL).await?;
        let mut idle = cluster.acquire_for(TTL).await?;
        if held.worker != ended.worker {
            std::mem::swap(&mut held, &mut idle);
        }
        ensure!(held.worker == ended.worker, "{held:?} {ended:?}");
        cluster.client.execution(&held)?.start(vec!["cat".into()], Default::default(), true).await?;

        let id = |replica: usize| u16::try_from(replica + 1).unwrap();
        let peer = connect(&cluster.ports.peer(id(leader))).await?;
        let caller = caller(&peer, id(follower).into(), id(leader).into()).await?;
        let channels = [
            (Target::Follower, channel),
            (Target::OtherFollower, connect(&cluster.endpoint(other)).await?),
            (Target::Leader, connect(&cluster.endpoint(leader)).await?),
            (Target::Agent, connect(&held.execution_endpoint).await?),
            (Target::Peer, peer),
        ];
        let peers = DescriptorPool::decode(remuda_wire::PEER_DESCRIPTOR_SET)?;
        let last_revision = 0;
        let mut world = Self {
            held,
            idle,
            ended,
            acquire,
            sessions,
            runs,
            now,
            caller,
            channels,
            peers,
            puppet: fake_agent,
            last_revision,
        };
        world.new_events(cluster).await?;
        Ok(world)
    }

    /// Returns the connection to `target`.
    pub(super) fn channel(&self, target: Target) -> &Channel {
        let found = self.channels.iter().find(|(there, _)| *there == target);
        &found.expect("there is a channel to each target").1
    }

    /// Returns a valid value for `not_after_ms`, nine minutes after the fixture was created.
    pub(super) fn later(&self) -> Value {
        (self.now + 9 * 60_000).into()
    }

    /// Returns the descriptor of the method `name` (`package.Service/Method`), or `None` if there is no such method.
    pub(super) fn describe(&self, name: &str) -> Option<MethodDescriptor> {
        let (service, method) = name.split_once('/')?;
        let service = descriptors().get_service_by_name(service).or_else(|| self.peers.get_service_by_name(service))?;
        service.methods().find(|known| known.name() == method)
    }

    /// Returns a summary of each event since the previous call.
    pub(super) async fn new_events(&mut self, cluster: &Cluster) -> Result<Vec<String>> {
        let from = WatchStart::Revision(self.last_revision + 1);
        let mut watch = cluster.client.watch(WatchOptions { from, no_follow: true, ..Default::default() });
        let mut new_events = Vec::new();
        while let Some(part) = watch.next().await {
            match part? {
                WatchItem::Events { events, .. } => {
                    self.last_revision = events.iter().map(|event| event.revision).fold(self.last_revision, u64::max);
                    new_events
                        .extend(events.iter().map(|event| format!("{} {}{}", event.kind, event.pool, event.worker)));
                }
                WatchItem::Bookmark { revision, .. } => self.last_revision = self.last_revision.max(revision),
                WatchItem::Workers { .. } => {}
            }
        }
        Ok(new_events)
    }

    /// Returns all pools, workers and returns as JSON, without the fields that change as time passes.
    pub(super) async fn rows(&self, cluster: &Cluster) -> Result<Value> {
        let client = &cluster.client;
        let pools = client.list(v1::ListPoolsRequest::default()).await?;
        let workers = client.list(v1::ListWorkersRequest::default()).await?;
        let returns = client.list(v1::ListReturnsRequest::default()).await?;
        let mut rows = json!([
            to_json("remuda.v1.ListPoolsResponse", &pools),
            to_json("remuda.v1.ListWorkersResponse", &workers),
            to_json("remuda.v1.ListReturnsResponse", &returns),
        ]);
        remove_volatile_fields(&mut rows);
        Ok(rows)
    }

    /// Returns the remaining leases and deletes the fixture's pool.
    pub(super) async fn tear_down(self, cluster: &Cluster) -> Result<()> {
        for key in [&self.held, &self.idle] {
            cluster.return_and_wait(key).await?;
        }
        let client = &cluster.client;
        client.write(v1::RetireWorkerRequest { name: CLEANING.into(), ..Default::default() }).await?;
        self.puppet.clean(CLEANING).await?;
        client.write(v1::DeletePoolRequest { name: POOL.into(), ..Default::default() }).await?;
        Ok(())
    }
}

/// Recursively removes the fields that change over time even when the cluster is idle.
fn remove_volatile_fields(json: &mut Value) {
    match json {
        Value::Object(fields) => {
            for passing in ["header", "remaining", "renewAfter", "took"] {
                fields.remove(passing);
            }
            fields.values_mut().for_each(remove_volatile_fields);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_volatile_fields),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

fn options(id: &str, now: u64, answered_below: u64) -> Option<v1::RequestOptions> {
    let not_after_ms = now + 9 * 60_000;
    Some(v1::RequestOptions { request_id: id.into(), not_after_ms, attempt: 1, answered_below })
}

/// Creates the fixture's pool, whose only cleaning step is `stop`, and uses up the request IDs that the cases reuse.
async fn make_pool(channel: &Channel, now: u64) -> Result<()> {
    let mut pools = v1::pool_service_client::PoolServiceClient::new(channel.clone());
    let pool_id = "table".to_owned();
    let request = options("used", now, 0);
    let create = v1::CreatePoolRequest { pool_id, spec: Some(pool_spec()), request, ..Default::default() };
    pools.create_pool(create).await?;
    // With this request, the client `tbl` acknowledges the responses to all its requests numbered below 3.
    let same = v1::UpdatePoolRequest {
        pool: pools.get_pool(v1::GetPoolRequest { name: POOL.into(), read: None }).await?.into_inner().pool,
        request: options("tbl/5", now, 3),
        ..Default::default()
    };
    pools.update_pool(same).await?;
    let mut leases = v1::lease_service_client::LeaseServiceClient::new(channel.clone());
    let cancel = v1::CancelAcquireRequest {
        acquire_request_id: "cancelled".into(),
        acquire_not_after_ms: now + 9 * 60_000,
        request: None,
    };
    leases.cancel_acquire(cancel).await?;
    Ok(())
}

/// Retires the worker [`RETIRED`].
async fn retire(client: &Client, fake_agent: &FakeAgent) -> Result<()> {
    client.write(v1::RetireWorkerRequest { name: RETIRED.into(), ..Default::default() }).await?;
    fake_agent.clean(RETIRED).await?;
    wait_for_state(client, RETIRED, v1::worker::State::Retired).await?;
    Ok(())
}

/// Acquires a lease with the request ID `ended`, and returns the request as JSON together with the lease key.
async fn grant(channel: &Channel, now: u64) -> Result<(Value, LeaseKey)> {
    let secret = Secret::random();
    let request = options("ended", now, 0);
    let acquire = v1::AcquireWorkerRequest {
        pool: "pools/default".into(),
        job_id: "ended".into(),
        secret_sha256: secret.sha256(),
        request: request.clone(),
        ..Default::default()
    };
    let shown = json!({
        "pool": acquire.pool,
        "job_id": acquire.job_id,
        "secret_sha256": bytes(&acquire.secret_sha256),
        "request": { "request_id": "ended", "not_after_ms": request.map_or(0, |request| request.not_after_ms) },
    });
    let mut leases = v1::lease_service_client::LeaseServiceClient::new(channel.clone());
    let lease = leases.acquire_worker(acquire).await?.into_inner().lease.context("a lease")?;
    let key = LeaseKey {
        worker: lease.worker.parse()?,
        job: lease.job_id.parse()?,
        epoch: lease.epoch,
        secret,
        granted_revision: lease.granted_revision,
        execution_endpoint: lease.execution_endpoint,
    };
    Ok((shown, key))
}

/// Returns the `Caller` message with which replica `from` identifies itself to replica `to`.
async fn caller(peer: &Channel, from: u64, to: u64) -> Result<Value> {
    use remuda_wire::raft::v1 as raft;
    let mut peers = raft::peer_service_client::PeerServiceClient::new(peer.clone());
    let known = peers.identify(raft::IdentifyRequest::default()).await?.into_inner();
    ensure!(known.replica_id == to, "{known:?} is not replica {to}");
    let member = known.members.iter().find(|member| member.id == from).context("a member")?;
    let caller = json!({
        "cluster_id": known.cluster_id,
        "replica_id": from,
        "store_id": member.store_id,
        "callee_id": to,
        "callee_store_id": known.store_id,
    });
    let good = raft::Caller {
        cluster_id: known.cluster_id,
        replica_id: from,
        store_id: member.store_id.clone(),
        callee_id: to,
        callee_store_id: known.store_id,
    };
    peers
        .status(raft::StatusRequest { caller: Some(good), ..Default::default() })
        .await
        .context("the good caller is refused")?;
    Ok(caller)
}
