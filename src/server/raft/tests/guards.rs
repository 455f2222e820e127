//! Tests of the checks that keep a replica from using data that is damaged, outdated or somebody else's.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::FutureExt as _;
use openraft::storage::{IOFlushed, RaftLogStorage as _, RaftStateMachine as _};
use remuda_registry::{Command, Digest};
use tokio::sync::mpsc;

use super::cluster::{Cluster, Recorder, TEST_TIMEOUT, commit};
use super::machine::{blank, fresh};
use super::new_cluster::first;
use crate::raft::data_dir::DataDir;
use crate::raft::log::{LogOptions, LogStore};
use crate::raft::new_cluster::{Survivor, examine};
use crate::raft::state::archive::{self, Archive};
use crate::raft::state::directory::Folder;
use crate::raft::state::install::verify_received_snapshot;
use crate::raft::state::manifest::Manifest;
use crate::raft::state::record::{APPLIED_KEY, AppliedRecord};
use crate::raft::state::{Shared, SnapshotDir, StateMachine, checkpoint};
use crate::raft::types::{Identity, StoreId, Vote, log_id};

async fn apply(machine: &mut StateMachine, index: u64) {
    machine.apply(futures_util::stream::iter([Ok((blank(1, index), None))])).await.unwrap();
}

/// Returns the last file in `directory` whose name contains `text`.
fn find_file(directory: &Path, text: &str) -> PathBuf {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    paths.filter(|path| path.file_name().unwrap().to_string_lossy().contains(text)).max().unwrap()
}

#[tokio::test]
async fn state_with_a_wrong_digest_is_not_loaded() {
    let (_guard, _log, mut machine, shared) = fresh();
    apply(&mut machine, 1).await;
    shared.save().unwrap();
    let database = shared.database();
    let (_, record) = database.load().unwrap();

    database.db().put(APPLIED_KEY, AppliedRecord { digest: Digest([7; 16]), ..record }.encode()).unwrap();
    assert!(database.load().is_err_and(|error| error.to_string().contains("digest")));
}

#[tokio::test]
async fn snapshot_is_refused_if_rocksdb_takes_damage_for_a_torn_write() {
    let (_guard, _log, mut machine, shared) = fresh();
    let manifest = fs::File::options().write(true).open(find_file(shared.database().path(), "MANIFEST-")).unwrap();
    let intact_length = manifest.metadata().unwrap().len();
    apply(&mut machine, 1).await;
    shared.save().unwrap();

    let zeros = vec![0; (manifest.metadata().unwrap().len() - intact_length) as usize];
    manifest.write_all_at(&zeros, intact_length).unwrap();
    assert!(checkpoint::take(&shared).await.is_err());
    assert!(shared.damage().is_some());
}

#[tokio::test]
async fn snapshot_is_not_installed_before_a_truncation_is_on_disk() {
    let (_guard, mut log, mut machine, shared) = fresh();
    apply(&mut machine, 1).await;
    let snapshot = checkpoint::take(&shared).await.unwrap();
    log.append((1..=4).map(|index| blank(1, index)), IOFlushed::noop()).await.unwrap();
    log.pause_writer();
    log.truncate_after(Some(log_id(1, 2))).await.unwrap();

    let meta = snapshot.meta().clone();
    let mut installation = machine.install_snapshot(&meta, snapshot).boxed();
    assert!((&mut installation).now_or_never().is_none());
    assert!(shared.installing.lock().is_none(), "the installation has begun");
}

#[tokio::test]
async fn entries_of_a_deleted_write_ahead_log_are_saved() {
    let directory = tempfile::tempdir().unwrap();
    LogStore::create(directory.path(), Identity { replica: 1, store: StoreId(1) }).unwrap();
    let open = || LogStore::open(directory.path(), &LogOptions { journal: 8 << 10, ..LogOptions::default() }).unwrap();
    let mut log = open();
    log.append([blank(1, 1)], IOFlushed::noop()).await.unwrap();
    log.save_vote(&Vote::new(2, 1)).await.unwrap();

    fs::remove_file(find_file(&directory.path().join("rows"), ".log")).unwrap();
    drop(log);
    assert_eq!(open().promises(), (2, 1));
}

#[tokio::test]
async fn replica_that_has_only_voted_is_not_empty() {
    let (_guard, mut log, ..) = fresh();
    log.save_vote(&Vote::new(1, 2)).await.unwrap();
    assert!(!log.is_empty());
}

#[test]
fn state_of_another_replica_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let data_dir = DataDir::open(directory.path(), Some(1)).unwrap();
    let other = Identity { store: StoreId(7), ..data_dir.identity };

    let (marks, _) = mpsc::unbounded_channel();
    let opened = Shared::open(Folder::new(data_dir.state()), other, Arc::new(Recorder::default()), marks);
    assert!(opened.is_err_and(|error| error.to_string().contains("belongs to")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_of_another_replica_is_refused() {
    let mut cluster = Cluster::new(10_000);
    cluster.size = 1;
    let [own, other] = [1, 2].map(|id| DataDir::open(&cluster.data_dir(id), Some(1)).unwrap().log());
    fs::remove_dir_all(&own).unwrap();
    fs::rename(other, own).unwrap();

    let started = tokio::time::timeout(TEST_TIMEOUT, cluster.starting(1)).await.unwrap();
    assert!(started.is_err_and(|error| error.is_damage()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_of_another_cluster_is_refused() {
    let (own, other) = tokio::join!(Cluster::alone(), Cluster::alone());
    let snapshot = other.nodes[&1].take_snapshot().await.unwrap();

    verify_received_snapshot(other.nodes[&1].shared(), &snapshot).unwrap();
    assert!(verify_received_snapshot(own.nodes[&1].shared(), &snapshot).is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_whose_manifest_claims_a_later_revision_is_refused() {
    let cluster = Cluster::alone().await;
    let snapshot = cluster.nodes[&1].take_snapshot().await.unwrap();
    let manifest = Manifest { revision: snapshot.manifest().revision + 1, ..snapshot.manifest().clone() };
    let mislabeled = SnapshotDir::new(snapshot.path().to_owned(), manifest, snapshot.meta().clone(), false);
    let mut backup = Vec::new();
    archive::write(&mislabeled, &mut backup).unwrap();

    let directory = tempfile::tempdir().unwrap();
    let examined = examine(Archive::open(backup.as_slice()).unwrap(), directory.path());
    assert!(examined.is_err_and(|error| error.to_string().contains("does not match its manifest")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovered_cluster_continues_after_the_survivors_last_vote() {
    const TERM: u64 = 1 << 60;
    let mut cluster = Cluster::alone().await;
    cluster.kill(1).await;
    let mut log = LogStore::open(&cluster.data_dir(1).join("replica/log"), &LogOptions::default()).unwrap();
    log.save_vote(&Vote::new(TERM, 1)).await.unwrap();
    drop(log);

    let replica = first(cluster.settings(1));
    Survivor::open(&replica).await.unwrap().recover(&replica).await.unwrap();
    cluster.start(&[1]).await;
    assert!(commit(&cluster.nodes[&1], Command::Tick).await.term > TERM);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_reports_entries_that_are_neither_in_the_state_nor_in_the_log() {
    let mut cluster = Cluster::alone().await;
    cluster.kill(1).await;
    let mut log = LogStore::open(&cluster.data_dir(1).join("replica/log"), &LogOptions::default()).unwrap();
    let (term, last_index) = log.promises();
    log.purge(log_id(term, last_index + 10)).await.unwrap();
    drop(log);

    let (_, damage) = Survivor::inspect(&first(cluster.settings(1))).await.unwrap();
    assert!(damage.is_some_and(|damage| damage.contains("neither in a readable state nor in the log")));
}
