//! Tests of the state machine without a cluster, including openraft's storage suite on the real state machine and log.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use openraft::EntryPayload;
use openraft::storage::{IOFlushed, RaftLogStorage, RaftSnapshotBuilder, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::type_config::TypeConfigExt;
use tempfile::TempDir;
use tokio::sync::mpsc;

use super::cluster::Recorder;
use crate::raft::data_dir::DataDir;
use crate::raft::log::{LogOptions, LogStore};
use crate::raft::state::directory::Folder;
use crate::raft::state::{Shared, StateMachine};
use crate::raft::types::{Entry, TypeConfig, log_id};

struct FreshStoreBuilder;

/// Keeps the temporary data directory alive while the stores use it.
pub(in crate::raft) struct Guard {
    folder: DataDir,
    _temporary: TempDir,
}

/// Creates an empty log and state machine in a temporary directory, which is deleted when the guard is dropped.
pub(in crate::raft) fn fresh() -> (Guard, LogStore, StateMachine, Arc<Shared>) {
    let temporary = TempDir::new().unwrap();
    let folder = DataDir::open(temporary.path(), Some(1)).unwrap();
    let log = LogStore::open(&folder.log(), &LogOptions::default()).unwrap();
    let (marks, _) = mpsc::unbounded_channel();
    let sink = Arc::new(Recorder::default());
    let shared = Shared::open(Folder::new(folder.state()), folder.identity, sink, marks).unwrap();
    let machine = StateMachine::new(Arc::clone(&shared), log.handle());
    (Guard { folder, _temporary: temporary }, log, machine, shared)
}

impl StoreBuilder<TypeConfig, LogStore, StateMachine, Guard> for FreshStoreBuilder {
    async fn build(&self) -> Result<(Guard, LogStore, StateMachine), openraft::StorageError<TypeConfig>> {
        let (guard, log, machine, _) = fresh();
        Ok((guard, log, machine))
    }
}

pub(in crate::raft) fn blank(term: u64, index: u64) -> Entry {
    Entry { log_id: log_id(term, index), payload: EntryPayload::Blank }
}

#[tokio::test]
async fn apply_waits_until_a_truncation_is_on_disk() {
    let (_guard, mut log, mut machine, shared) = fresh();
    let apply = async |machine: &mut StateMachine, entry: Entry| {
        let entries = futures_util::stream::iter([Ok((entry, None))]);
        tokio::time::timeout(Duration::from_secs(1), machine.apply(entries)).await
    };
    log.append((1..=4).map(|index| blank(1, index)), IOFlushed::noop()).await.unwrap();
    apply(&mut machine, blank(1, 1)).await.expect("nothing was truncated").unwrap();
    log.pause_writer();
    log.append([blank(1, 5)], IOFlushed::noop()).await.unwrap();
    apply(&mut machine, blank(1, 2)).await.expect("appends are not waited for").unwrap();
    log.truncate_after(Some(log_id(1, 2))).await.unwrap();
    log.append([blank(2, 3)], IOFlushed::noop()).await.unwrap();
    assert!(apply(&mut machine, blank(2, 3)).await.is_err(), "the truncation is not on disk");
    assert_eq!(shared.applied().borrow().revision.0, 2);
}

#[test]
fn apply_yields_to_other_tasks() {
    /// The number of entries to apply. They take about ten times as long as the yield interval.
    const ENTRIES: u64 = 50_000;
    let (_guard, _log, mut machine, _shared) = fresh();
    let raft = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();

    let turns = Arc::new(AtomicUsize::new(0));
    let others = Arc::clone(&turns);
    raft.spawn(async move {
        loop {
            others.fetch_add(1, Ordering::Relaxed);
            tokio::task::yield_now().await;
        }
    });

    let applied = raft.spawn(async move {
        let begun = turns.load(Ordering::Relaxed);
        let last = Arc::new(AtomicUsize::new(0));
        let seen = Arc::clone(&last);
        let entries = (1..=ENTRIES).map(move |index| {
            seen.store(turns.load(Ordering::Relaxed), Ordering::Relaxed);
            Ok((blank(1, index), None))
        });
        machine.apply(futures_util::stream::iter(entries)).await.unwrap();
        last.load(Ordering::Relaxed) > begun
    });

    assert!(raft.block_on(applied).unwrap(), "applying entries must yield, so that heartbeats are not delayed");
}

#[tokio::test]
async fn rows_include_every_applied_entry() {
    let (_guard, _log, mut machine, shared) = fresh();
    for index in 1..=50 {
        machine.apply(futures_util::stream::iter([Ok((blank(1, index), None))])).await.unwrap();
        assert_eq!(shared.applied().borrow().revision.0, index);
        assert_eq!(shared.rows().await.unwrap().revision().0, index, "rows are not written yet");
    }
}

#[tokio::test]
async fn snapshot_includes_every_applied_entry() {
    let (_guard, _log, mut machine, _) = fresh();
    for index in 1..=50 {
        machine.apply(futures_util::stream::iter([Ok((blank(1, index), None))])).await.unwrap();
    }
    let snapshot = machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
    assert_eq!(snapshot.meta.last_log_id, Some(log_id(1, 50)));
}

#[tokio::test]
async fn apply_continues_after_a_truncation_is_written() {
    let (_guard, mut log, mut machine, shared) = fresh();
    log.append((1..=4).map(|index| blank(1, index)), IOFlushed::noop()).await.unwrap();
    log.truncate_after(Some(log_id(1, 2))).await.unwrap();
    log.append([blank(2, 3)], IOFlushed::noop()).await.unwrap();
    let entries = [blank(1, 1), blank(1, 2), blank(2, 3)].map(|entry| Ok((entry, None)));
    machine.apply(futures_util::stream::iter(entries)).await.unwrap();
    assert_eq!(shared.applied().borrow().revision.0, 3);
}

#[tokio::test]
async fn a_snapshot_may_use_the_disk_reserve_but_not_fill_the_disk() {
    let (_guard, _log, mut machine, shared) = fresh();
    shared.disk_is_low.store(true, Ordering::Relaxed);
    shared.free_bytes.store(100 << 20, Ordering::Relaxed);
    assert!(machine.try_create_snapshot_builder(false).await.is_some());

    shared.free_bytes.store(1 << 20, Ordering::Relaxed);
    assert!(machine.try_create_snapshot_builder(false).await.is_none());
    assert!(machine.try_create_snapshot_builder(true).await.is_some(), "openraft requires a forced snapshot");
}

#[tokio::test]
async fn a_snapshot_that_fails_leaves_nothing() {
    let (guard, _log, mut machine, _) = fresh();
    // Block the snapshot's final path with a file.
    let path = Folder::new(guard.folder.state()).snapshot(&log_id(0, 0));
    std::fs::write(&path, "").unwrap();
    let mut builder = machine.get_snapshot_builder().await;
    assert!(builder.build_snapshot().await.is_err());
    let names = || std::fs::read_dir(guard.folder.state()).unwrap().map(|item| item.unwrap().file_name());
    assert!(!names().any(|name| name.to_string_lossy().starts_with("building-")), "{:?}", names().collect::<Vec<_>>());
    std::fs::remove_file(&path).unwrap();
    builder.build_snapshot().await.unwrap();
    assert!(path.is_dir());
}

#[test]
fn log_and_state_machine_pass_openraft_suite() {
    TypeConfig::run(async { Suite::test_all(FreshStoreBuilder).await }).unwrap();
}
