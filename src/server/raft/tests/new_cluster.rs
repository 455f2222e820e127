//! Tests of creating a new cluster from a backup or from a surviving replica.

use std::fs;
use std::path::Path;
use std::time::Duration;

use remuda_registry::limits::FEATURE_LEVEL;
use remuda_registry::{Command, Outcome, PoolId, Revision};

use super::cluster::{Cluster, commit};
use crate::raft::data_dir::{DataDir, DataDirError};
use crate::raft::new_cluster::{FirstReplica, NewClusterError, Survivor, examine, restore};
use crate::raft::state::archive::{self, Archive};
use crate::raft::{Node, NodeSettings};

pub(super) fn first(settings: NodeSettings) -> FirstReplica {
    FirstReplica {
        data_dir: settings.data_dir,
        id: settings.replica_id.unwrap().0,
        peer: settings.peer_advertise,
        client: settings.client_advertise,
        listed: settings.peers.into_values().collect(),
        disk_reserve_bytes: 1,
        lost: None,
        dialer: settings.transport.dialer,
    }
}

async fn create_pool(node: &Node, name: &str) -> Revision {
    let command = Command::CreatePool { pool: PoolId::from(name), spec: Box::default(), actor: "test".into() };
    let committed = commit(node, command).await;
    assert!(matches!(committed.result, Ok(Outcome::PoolSaved { .. })), "{committed:?}");
    committed.revision
}

fn pools(node: &Node) -> Vec<String> {
    node.read(|state| state.pools().map(|pool| pool.id.to_string()).collect())
}

async fn backup(node: &Node) -> Vec<u8> {
    let mut bytes = Vec::new();
    let snapshot = node.take_snapshot().await.unwrap();
    archive::write(&snapshot, &mut bytes).unwrap();
    assert!(snapshot.path().exists());
    let path = snapshot.path().to_owned();
    drop(snapshot);
    assert!(!path.exists(), "a dropped snapshot must be deleted");
    bytes
}

/// Returns the sorted names of the entries in `directory`.
fn names(directory: &Path) -> Vec<String> {
    let names = fs::read_dir(directory).unwrap().map(|item| item.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<_> = names.collect();
    names.sort();
    names
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restores_a_backup_as_a_new_cluster() {
    let mut cluster = Cluster::alone().await;
    let saved = create_pool(&cluster.nodes[&1], "saved").await;
    let bytes = backup(&cluster.nodes[&1]).await;
    let later = create_pool(&cluster.nodes[&1], "later").await;
    let old = cluster.nodes[&1].cluster_id();
    let term = cluster.nodes[&1].applied().borrow().term;
    cluster.kill(1).await;
    fs::remove_dir_all(cluster.data_dir(1)).unwrap();

    let directory = tempfile::tempdir().unwrap();
    let summary = examine(Archive::open(bytes.as_slice()).unwrap(), directory.path()).unwrap();
    assert_eq!((&summary.cluster, summary.pools, summary.workers), (&old, 1, 0));
    assert!(summary.revision >= saved.0 && summary.revision < later.0);

    let first = first(cluster.settings(1));
    let successor = restore(&first, Archive::open(bytes.as_slice()).unwrap()).await.unwrap();
    assert!(successor.newest_ms <= successor.made_ms);
    assert_eq!(names(&first.data_dir), ["LOCK", "replica"]);

    for _ in 0..2 {
        cluster.start(&[1]).await;
        cluster.leader().await;
        let node = cluster.nodes[&1].clone();
        assert_eq!(node.cluster_id(), successor.cluster);
        assert_ne!(successor.cluster, old);
        assert_eq!(pools(&node), ["saved"]);
        assert_eq!(node.read(|state| state.feature_level()), FEATURE_LEVEL);
        let written = commit(&node, Command::Tick).await;
        assert!(written.revision > later && written.term > term);
        drop(node);
        cluster.kill(1).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovers_a_survivor_with_all_its_entries() {
    let mut cluster = Cluster::started(100).await;
    let node = cluster.nodes[&cluster.leader().await].clone();
    let committed = create_pool(&node, "kept").await;
    cluster.wait_for_agreement(committed).await;
    drop(node);

    for id in 1..=3 {
        cluster.kill(id).await;
    }
    for lost in [1, 3] {
        fs::remove_dir_all(cluster.data_dir(lost)).unwrap();
    }

    let first = first(cluster.settings(2));
    let survivor = Survivor::open(&first).await.unwrap();
    let summary = survivor.summary().clone();
    assert!(summary.index >= committed.0 && summary.replica == 2, "{summary:?}");
    assert_eq!(summary.voters.len(), 3);
    drop(survivor);
    assert_eq!(names(&first.data_dir), ["LOCK", "replica"], "inspecting the directory must not change it");

    let successor = Survivor::open(&first).await.unwrap().recover(&first).await.unwrap();
    assert_eq!(names(&first.data_dir), ["LOCK", "replica", "replica.before-recover"]);

    cluster.start(&[2]).await;
    cluster.leader().await;
    let node = &cluster.nodes[&2];
    assert_eq!((node.cluster_id(), pools(node)), (successor.cluster, vec!["kept".to_owned()]));
    create_pool(node, "new").await;

    cluster.kill(2).await;
    let again = Survivor::open(&first).await.map(drop);
    assert!(matches!(again, Err(NewClusterError::Recovered(_))), "{again:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn next_start_completes_a_recovery_killed_between_renames() {
    let mut cluster = Cluster::alone().await;
    create_pool(&cluster.nodes[&1], "kept").await;
    cluster.kill(1).await;
    let first = first(cluster.settings(1));
    let successor = Survivor::open(&first).await.unwrap().recover(&first).await.unwrap();
    fs::rename(first.data_dir.join("replica"), first.data_dir.join("replica.recovering")).unwrap();
    cluster.start(&[1]).await;
    assert_eq!(cluster.nodes[&1].cluster_id(), successor.cluster);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_killed_before_the_renames_changes_nothing() {
    let mut cluster = Cluster::alone().await;
    let old = cluster.nodes[&1].cluster_id();
    cluster.kill(1).await;
    let first = first(cluster.settings(1));
    let replica_dir = first.data_dir.join("replica");
    let unfinished_dir = first.data_dir.join("replica.recovering");
    Survivor::open(&first).await.unwrap().recover(&first).await.unwrap();
    // Simulate a recovery that was killed before it moved the old directory aside.
    fs::rename(&replica_dir, &unfinished_dir).unwrap();
    fs::rename(first.data_dir.join("replica.before-recover"), &replica_dir).unwrap();
    cluster.start(&[1]).await;
    assert_eq!(cluster.nodes[&1].cluster_id(), old);
    assert_eq!(names(&first.data_dir), ["LOCK", "replica"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_restore_blocks_startup_until_repeated() {
    let mut cluster = Cluster::alone().await;
    let bytes = backup(&cluster.nodes[&1]).await;
    cluster.kill(1).await;

    let first = first(cluster.settings(1));
    let replica_dir = first.data_dir.join("replica");
    let unfinished_dir = first.data_dir.join("replica.restoring");
    // Simulate a directory left by an earlier recovery.
    fs::rename(&replica_dir, first.data_dir.join("replica.before-recover")).unwrap();

    for complete in [true, false] {
        restore(&first, Archive::open(bytes.as_slice()).unwrap()).await.unwrap();
        fs::rename(&replica_dir, &unfinished_dir).unwrap();
        if !complete {
            fs::remove_file(unfinished_dir.join("store")).unwrap();
            fs::remove_dir_all(unfinished_dir.join("state")).unwrap();
        }
        let refused = DataDir::open(&first.data_dir, Some(1));
        assert!(matches!(refused, Err(DataDirError::HalfRestored(_))), "{refused:?}");
        assert!(!replica_dir.exists() && unfinished_dir.exists());
    }

    let successor = restore(&first, Archive::open(bytes.as_slice()).unwrap()).await.unwrap();
    assert_eq!(names(&first.data_dir), ["LOCK", "replica", "replica.before-recover"]);
    cluster.start(&[1]).await;
    assert_eq!(cluster.nodes[&1].cluster_id(), successor.cluster);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operator_can_override_the_time_since_the_last_change() {
    let mut cluster = Cluster::alone().await;
    let bytes = backup(&cluster.nodes[&1]).await;
    cluster.kill(1).await;
    let day = Duration::from_secs(86_400);
    let first = FirstReplica { lost: Some(day), ..first(cluster.settings(1)) };
    fs::remove_dir_all(first.data_dir.join("replica")).unwrap();
    let successor = restore(&first, Archive::open(bytes.as_slice()).unwrap()).await.unwrap();
    assert_eq!(Duration::from_millis(successor.made_ms - successor.newest_ms), day);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refuses_new_cluster_while_an_old_replica_runs() {
    let mut cluster = Cluster::started(10_000).await;
    let bytes = backup(&cluster.nodes[&1]).await;
    cluster.kill(3).await;
    let stopped = first(cluster.settings(3));
    let refused = Survivor::open(&stopped).await.unwrap().recover(&stopped).await;
    assert!(matches!(refused, Err(NewClusterError::Alive { .. })), "{refused:?}");
    assert_eq!(names(&stopped.data_dir), ["LOCK", "replica"]);
    let mut elsewhere = stopped.clone();
    elsewhere.data_dir.push("elsewhere");
    let refused = restore(&elsewhere, Archive::open(bytes.as_slice()).unwrap()).await;
    assert!(matches!(refused, Err(NewClusterError::Alive { .. })), "{refused:?}");
    // A practice restore is allowed, because its settings list no other replica.
    elsewhere.listed = [elsewhere.peer.clone()].into();
    restore(&elsewhere, Archive::open(bytes.as_slice()).unwrap()).await.unwrap();
    fs::remove_dir_all(&elsewhere.data_dir).unwrap();
    cluster.start(&[3]).await;
    let written = commit(&cluster.nodes[&3], Command::Tick).await;
    cluster.wait_for_agreement(written.revision).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_that_is_refused_leaves_nothing() {
    let mut cluster = Cluster::alone().await;
    let mut bytes = backup(&cluster.nodes[&1]).await;
    cluster.kill(1).await;
    let mut first = first(cluster.settings(1));
    let occupied = restore(&first, Archive::open(bytes.as_slice()).unwrap()).await;
    assert!(matches!(occupied, Err(NewClusterError::Occupied(_))), "{occupied:?}");
    fs::remove_dir_all(first.data_dir.join("replica")).unwrap();
    let empty = Survivor::open(&first).await.map(drop);
    assert!(matches!(empty, Err(NewClusterError::Empty(_))), "{empty:?}");
    let full = FirstReplica { disk_reserve_bytes: u64::MAX, ..first.clone() };
    let full = restore(&full, Archive::open(bytes.as_slice()).unwrap()).await;
    assert!(matches!(full, Err(NewClusterError::DiskLow { .. })), "{full:?}");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    let damaged = restore(&first, Archive::open(bytes.as_slice()).unwrap()).await;
    assert!(matches!(damaged, Err(NewClusterError::Backup(_))), "{damaged:?}");
    assert_eq!(names(&first.data_dir), ["LOCK"]);
    first.listed.clear();
    let in_use = DataDir::open(&first.data_dir, Some(1)).unwrap();
    let used = Survivor::open(&first).await.map(drop);
    assert!(matches!(used, Err(NewClusterError::Folder(_))), "{used:?}");
    drop(in_use);
}
