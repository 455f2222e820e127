//! Tests recovery after a simulated power failure, which keeps the synced journal and seal but may leave RocksDB's
//! files in any state since their last sync.

use std::fs;
use std::path::Path;
use std::time::Duration;

use tempfile::TempDir;

use super::damage::{copy_files, overwrite, wait_written, wal};
use super::workload::{Model, Op, entry, run, script};
use super::{new_store, runtime};
use crate::raft::log::{LogOptions, LogStore, OpenError, Problem};
use crate::raft::types::{Vote, log_id};

/// Returns options with a journal that is large enough for everything these tests write.
fn options() -> LogOptions {
    LogOptions { journal: 4 << 20, ..LogOptions::default() }
}

fn open(directory: &Path) -> Result<LogStore, OpenError> {
    LogStore::open(directory, &options())
}

/// A running log after `ops`, and a copy in `before` that has the current journal and seal but RocksDB's files from
/// before `ops`.
struct PowerFailure {
    ops: Vec<Op>,
    directory: TempDir,
    before: TempDir,
    store: LogStore,
}

fn simulate_power_failure(seed: u64) -> PowerFailure {
    let (directory, store) = new_store();
    drop(store);
    fs::remove_file(directory.path().join("journal")).unwrap();
    let mut store = open(directory.path()).unwrap();
    let before = tempfile::tempdir().unwrap();
    copy_files(directory.path(), before.path());
    let mut ops = script(seed, 200);
    // A commit index is only written along with a later request. End with a vote, whose response means that all earlier
    // requests are durable.
    ops.push(Op::Vote(Vote::new(1_000, 1)));
    runtime().block_on(run(&mut store, &ops, |_| {}));
    for name in ["journal", "seal"] {
        fs::copy(directory.path().join(name), before.path().join(name)).unwrap();
    }
    PowerFailure { ops, directory, before, store }
}

#[test]
fn journal_restores_writes_that_rocksdb_had_not_synced() {
    for seed in 0..6 {
        let PowerFailure { ops, directory, before, store } = simulate_power_failure(seed);
        // Test two cases: none of RocksDB's writes reached the disk, or all but a page in the middle did.
        let torn = tempfile::tempdir().unwrap();
        copy_files(directory.path(), torn.path());
        fs::copy(directory.path().join("journal"), torn.path().join("journal")).unwrap();
        let written = fs::metadata(wal(torn.path())).unwrap().len();
        overwrite(&wal(torn.path()), written / 2, |bytes| bytes.fill(0), 512);
        drop(store);
        for left in [before.path(), torn.path()] {
            for _ in 0..2 {
                let mut store = open(left).unwrap();
                assert_eq!(runtime().block_on(Model::of(&mut store)), Model::after(&ops), "seed {seed}");
            }
        }
    }
}

/// RocksDB silently continues with the next write-ahead log file if one is truncated at a batch boundary.
#[test]
fn journal_fills_a_gap_between_wal_files() {
    let (directory, store) = new_store();
    drop(store);
    fs::remove_file(directory.path().join("journal")).unwrap();
    let small = LogOptions { write_buffer: 64 << 10, gathers_for: Duration::ZERO, ..options() };
    let mut store = LogStore::open(directory.path(), &small).unwrap();
    let ops: Vec<Op> = (0..40).map(|index| Op::Append(vec![entry(1, index, 4_000)])).collect();

    let copy = tempfile::tempdir().unwrap();
    let mut first = None;
    let mut ends = Vec::new();
    for op in &ops {
        runtime().block_on(run(&mut store, std::slice::from_ref(op), |_| {}));
        wait_written(&store);
        let present = wal(directory.path());
        let first = first.get_or_insert_with(|| present.clone());
        if present != *first {
            break;
        }
        // Copy the files now, before any table file contains these entries.
        copy_files(directory.path(), copy.path());
        ends.push(fs::metadata(&present).unwrap().len());
    }

    let first = first.unwrap();
    let second = wal(directory.path());
    assert!(second != first && ends.len() > 5, "{ends:?}");
    for name in [second.as_path(), &directory.path().join("journal"), &directory.path().join("seal")] {
        fs::copy(name, copy.path().join(name.strip_prefix(directory.path()).unwrap())).unwrap();
    }
    let cut = fs::OpenOptions::new().write(true).open(copy.path().join(first.strip_prefix(directory.path()).unwrap()));
    cut.unwrap().set_len(ends[ends.len() / 2]).unwrap();

    let found = runtime().block_on(Model::of(&mut open(copy.path()).unwrap()));
    assert_eq!(found, Model::after(&ops[..=ends.len()]));
}

/// Batches from before the large one must not be replayed, because the truncation among them would delete it.
#[test]
fn replay_preserves_a_batch_that_bypassed_the_journal() {
    let (directory, store) = new_store();
    drop(store);
    fs::remove_file(directory.path().join("journal")).unwrap();
    let mut store =
        LogStore::open(directory.path(), &LogOptions { journal: 64 << 10, ..LogOptions::default() }).unwrap();
    let append = |index, size| Op::Append(vec![entry(1, index, size)]);
    let ops = [append(0, 9), append(1, 9), Op::Truncate(log_id(1, 0)), append(1, 50_000), append(2, 9), append(3, 9)];
    let cut = tempfile::tempdir().unwrap();
    for (at, op) in ops.iter().enumerate() {
        runtime().block_on(run(&mut store, std::slice::from_ref(op), |_| {}));
        wait_written(&store);
        if at == 3 {
            copy_files(directory.path(), cut.path());
        }
    }
    for name in ["journal", "seal"] {
        fs::copy(directory.path().join(name), cut.path().join(name)).unwrap();
    }
    assert_eq!(runtime().block_on(Model::of(&mut open(cut.path()).unwrap())), Model::after(&ops));
}

/// Deleting the journal simulates release 23df20b, which does not know about it.
#[test]
fn seal_detects_a_missing_journal() {
    let PowerFailure { before, .. } = simulate_power_failure(0);
    fs::remove_file(before.path().join("journal")).unwrap();
    let error = open(before.path()).err().unwrap();
    assert!(matches!(error.problem, Problem::BatchesLost { .. }), "{error}");
}

#[test]
fn detects_a_batch_missing_from_journal_and_database() {
    let PowerFailure { before, .. } = simulate_power_failure(1);
    // Remove the first record. The later ones prove that it had been synced.
    let journal = before.path().join("journal");
    let bytes = fs::read(&journal).unwrap();
    let half = bytes.len() / 2;
    let first = 24 + u32::from_le_bytes(*bytes[4..].first_chunk().unwrap()) as usize;
    let rest = [&bytes[first..half], &vec![0; first], &bytes[half..]].concat();
    fs::write(&journal, rest).unwrap();
    let error = open(before.path()).err().unwrap();
    assert!(matches!(error.problem, Problem::BatchesLost { .. }), "{error}");
}
