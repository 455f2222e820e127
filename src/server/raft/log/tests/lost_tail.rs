//! Tests a leader that loses entries it has already sent, and then restarts immediately.
//!
//! A leader sends entries while it is still writing them itself. Two followers form a quorum, so what they acknowledge
//! is committed even if the leader dies before its own sync. If the restarted leader continued under its old vote,
//! it would reuse the committed entry's log id for a different entry, and the followers would not notice. It must
//! therefore win an election or follow. This is tested with real logs and an in-process network.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::Config;
use openraft::OptionalSend;
use openraft::alias::{SnapshotOf, VoteOf};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse};
use parking_lot::Mutex;
use tempfile::TempDir;

use super::machine::{Content, Machine};
use super::open;
use crate::raft::log::LogStore;
use crate::raft::types::{Identity, Member, Payload, ReplicaId, StoreId, TypeConfig};

type Raft = openraft::Raft<TypeConfig, Machine>;

/// An in-process network that holds the replicas that are currently reachable.
#[derive(Clone, Default)]
struct InProcessNetwork {
    replicas: Arc<Mutex<BTreeMap<ReplicaId, Raft>>>,
}

struct PeerLink {
    network: InProcessNetwork,
    target: ReplicaId,
}

impl PeerLink {
    fn raft(&self) -> Result<Raft, Unreachable<TypeConfig>> {
        let raft = self.network.replicas.lock().get(&self.target).cloned();
        raft.ok_or_else(|| Unreachable::new(&io::Error::other("the replica is down")))
    }
}

fn unreachable_error(error: impl std::error::Error + 'static) -> Unreachable<TypeConfig> {
    Unreachable::new(&error)
}

impl RaftNetworkFactory<TypeConfig> for InProcessNetwork {
    type Network = PeerLink;

    async fn new_client(&mut self, target: ReplicaId, _: &Member) -> PeerLink {
        PeerLink { network: self.clone(), target }
    }
}

impl RaftNetworkV2<TypeConfig> for PeerLink {
    type SnapshotData = Content;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        Ok(self.raft()?.append_entries(request).await.map_err(unreachable_error)?)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        Ok(self.raft()?.vote(request).await.map_err(unreachable_error)?)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        Ok(self.raft()?.pre_vote(request).await.map_err(unreachable_error)?)
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<TypeConfig>,
        snapshot: SnapshotOf<TypeConfig, Content>,
        _: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        Ok(self.raft()?.install_full_snapshot(vote, snapshot).await.map_err(unreachable_error)?)
    }
}

struct Replica {
    raft: Raft,
    log: LogStore,
    machine: Machine,
}

/// Starts a replica on the log in `directory`. It starts an election only when the test triggers one.
async fn start(id: ReplicaId, directory: &Path, network: &InProcessNetwork) -> Replica {
    let config = Config {
        heartbeat_interval: 50,
        election_timeout_min: 300,
        election_timeout_max: 600,
        enable_pre_vote: Some(true),
        enable_elect: false,
        enable_leader_restore: Some(false),
        ..Config::default()
    };
    let log = open_when_free(directory).await;
    let machine = Machine::default();
    let config = Arc::new(config.validate().unwrap());
    let raft = Raft::new(id, config, network.clone(), log.clone(), machine.clone()).await.unwrap();
    network.replicas.lock().insert(id, raft.clone());
    Replica { raft, log, machine }
}

/// Opens the log, retrying until the tasks of the stopped replica have released it.
async fn open_when_free(directory: &Path) -> LogStore {
    let deadline = Instant::now() + TEST_TIMEOUT;
    loop {
        match open(directory) {
            Ok(log) => return log,
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

const TEST_TIMEOUT: Duration = Duration::from_secs(30);

async fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TEST_TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

fn payloads(replica: &Replica) -> Vec<String> {
    let content = replica.machine.content();
    let text = |payload: &Payload| String::from_utf8(payload.bytes().to_vec()).unwrap();
    content.payloads.iter().map(|(id, payload)| format!("{}: {}", id.index, text(payload))).collect()
}

/// Writes `text` through whichever of `replicas` is the leader, retrying until one accepts it.
async fn write(replicas: &[&Replica], text: &str) {
    let deadline = Instant::now() + TEST_TIMEOUT;
    loop {
        for replica in replicas {
            let payload = Payload::from(text.as_bytes().to_vec());
            let write = replica.raft.client_write(payload);
            if let Ok(Ok(_)) = tokio::time::timeout(Duration::from_secs(5), write).await {
                return;
            }
        }
        assert!(Instant::now() < deadline, "no replica accepts {text:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Runs the scenario and returns the payloads that the restarted leader and one follower have applied.
async fn lose_the_tail() -> (Vec<String>, Vec<String>) {
    let directories: Vec<TempDir> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
    let network = InProcessNetwork::default();
    let mut replicas = Vec::new();
    for (id, directory) in (1..).zip(&directories) {
        LogStore::create(directory.path(), Identity { replica: id, store: StoreId(id.into()) }).unwrap();
        replicas.push(start(id, directory.path(), &network).await);
    }
    let members = (1..=3).map(|id: ReplicaId| (id, Member { store_id: StoreId(id.into()), ..Member::default() }));
    replicas[0].raft.initialize(members.collect::<BTreeMap<_, _>>()).await.unwrap();
    replicas[0].raft.trigger().elect(false).await.unwrap();
    write(&[&replicas[0]], "kept").await;
    let leader = replicas.remove(0);
    wait_for("the first entry everywhere", || replicas.iter().all(|replica| payloads(replica) == payloads(&leader)))
        .await;
    wait_for("the leader's log on disk", || leader.log.handle().stalled_for().is_none()).await;

    // Stall the leader's disk, so that it sends entries without writing them.
    leader.log.pause_writer();
    let write_slowly = tokio::spawn({
        let raft = leader.raft.clone();
        async move { raft.client_write(Payload::from(b"committed".to_vec())).await.map(drop).map_err(drop) }
    });
    let committed = |replica: &Replica| payloads(replica).iter().any(|text| text.ends_with(": committed"));
    wait_for("a commit by the followers", || replicas.iter().all(committed)).await;

    // Restart the leader before any other replica starts an election.
    network.replicas.lock().remove(&1);
    write_slowly.abort();
    leader.raft.shutdown().await.unwrap();
    drop(leader);
    let back = start(1, directories[0].path(), &network).await;
    replicas.iter().chain([&back]).for_each(|replica| replica.raft.runtime_config().elect(true));
    write(&[&replicas[0], &replicas[1], &back], "another").await;
    let another = |replica: &Replica| payloads(replica).iter().any(|text| text.ends_with(": another"));
    wait_for("the next entry at the restarted replica", || another(&back)).await;
    wait_for("the next entry everywhere", || replicas.iter().all(another)).await;
    assert_eq!(payloads(&replicas[0]), payloads(&replicas[1]), "the two followers' logs differ");
    let end = (payloads(&back), payloads(&replicas[0]));
    for replica in replicas.iter().chain([&back]) {
        replica.raft.shutdown().await.unwrap();
    }
    end
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_tail_comes_back_from_the_others() {
    let (restarted, follower) = lose_the_tail().await;
    assert_eq!(restarted, follower);
    let texts: Vec<&str> = restarted.iter().filter_map(|text| text.split(": ").nth(1)).collect();
    assert_eq!(texts, ["kept", "committed", "another"], "committed entries must be kept, followed by the new one");
}
