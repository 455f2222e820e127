//! Tests that a log with damaged files either fails to open or contains every acknowledged entry.
//!
//! A log of small groups is written one batch at a time, so that the position of each batch in RocksDB's write-ahead
//! log is known. Each case then damages a fresh copy and opens it.

use std::fs;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tempfile::TempDir;

use super::workload::{Model, Op, entry, run};
use super::{new_store, open, runtime};
use crate::raft::log::{LogOptions, LogStore, Problem};
use crate::raft::types::{Vote, log_id};

/// RocksDB frames its write-ahead log in blocks of this size.
const WAL_BLOCK: u64 = 32 << 10;
const PAGE: u64 = 4096;

/// A closed log, with its expected content and the positions of its batches in the write-ahead log.
struct SampleLog {
    folder: TempDir,
    model: Model,
    /// The offsets of the batch boundaries in the write-ahead log, starting with 0.
    ends: Vec<u64>,
}

/// Counts of the outcomes of opening damaged copies.
#[derive(Debug, Default)]
struct Outcomes {
    /// The number of copies that opened with all their content.
    whole: usize,
    /// The number of copies rejected by RocksDB.
    by_rocksdb: usize,
    /// The number of copies rejected because RocksDB would have hung.
    by_framing: usize,
    /// The number of copies that RocksDB opened but the seal check rejected.
    by_seal: usize,
    /// The number of copies that RocksDB opened but the check of the head row or the chain rejected.
    by_chain: usize,
}

impl Outcomes {
    fn refused(&self) -> usize {
        self.by_rocksdb + self.by_framing + self.by_seal + self.by_chain
    }

    fn note(&mut self, problem: &Problem) {
        let count = match problem {
            Problem::Database(_) => &mut self.by_rocksdb,
            Problem::Framing(_) => &mut self.by_framing,
            Problem::BatchesLost { .. } => &mut self.by_seal,
            Problem::RowMissing(_) | Problem::Row { .. } | Problem::WrongVote | Problem::ChainBroken { .. } => {
                &mut self.by_chain
            }
            Problem::Missing | Problem::Occupied | Problem::Io(_) | Problem::Seal(_) | Problem::ForeignSeal { .. } => {
                panic!("the damage was elsewhere: {problem}")
            }
        };
        *count += 1;
    }
}

impl SampleLog {
    /// Writes each of `ops` as its own batch, except for a commit index, which is written with the next batch.
    fn new(ops: &[Op]) -> SampleLog {
        let (directory, store) = new_store();
        drop(store);
        let at_once = LogOptions { gathers_for: Duration::ZERO, ..LogOptions::default() };
        let mut store = LogStore::open(directory.path(), &at_once).unwrap();
        let mut ends = vec![0];
        for op in ops {
            runtime().block_on(run(&mut store, std::slice::from_ref(op), |_| {}));
            if matches!(op, Op::Committed(_)) {
                continue;
            }
            wait_written(&store);
            ends.push(fs::metadata(wal(directory.path())).unwrap().len());
        }
        drop(store);
        assert!(ends.is_sorted_by(|a, b| a < b), "expected one batch per write: {ends:?}");
        SampleLog { folder: directory, model: Model::after(ops), ends }
    }

    /// Returns the byte range of the last `count` batches in the write-ahead log.
    fn last(&self, count: usize) -> Range<u64> {
        self.ends[self.ends.len() - 1 - count]..self.ends[self.ends.len() - 1]
    }

    /// Applies `damage` to a copy of the log and opens it. A copy that opens must contain everything.
    fn try_open(&self, what: &str, outcomes: &Mutex<Outcomes>, damage: impl FnOnce(&Path)) {
        let copy = scratch();
        copy_files(self.folder.path(), copy.path());
        damage(copy.path());
        match open(copy.path()) {
            Ok(mut store) => {
                outcomes.lock().whole += 1;
                let found = runtime().block_on(Model::of(&mut store));
                assert_eq!(found, self.model, "{what}: the log opened without an error, but its content differs");
            }
            Err(error) => {
                outcomes.lock().note(&error.problem);
                assert!(error.to_string().len() > 30, "{what}: the error must describe the damage: {error}");
                assert!(open(copy.path()).is_err(), "{what}: a second attempt to open the log must fail too");
            }
        }
    }
}

/// Waits until the writer has finished all requests, including those that are never acknowledged.
pub(super) fn wait_written(store: &LogStore) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while store.handle().stalled_for().is_some() {
        assert!(Instant::now() < deadline, "the writer does not finish: {:?}", store.handle().progress());
        std::thread::yield_now();
    }
}

/// Creates a temporary directory, in memory if possible, because the copies do not need to be durable.
fn scratch() -> TempDir {
    let memory = Path::new("/dev/shm");
    if memory.is_dir() { tempfile::tempdir_in(memory).unwrap() } else { tempfile::tempdir().unwrap() }
}

pub(super) fn wal(directory: &Path) -> PathBuf {
    let mut logs: Vec<PathBuf> =
        fs::read_dir(directory.join("rows")).unwrap().map(|item| item.unwrap().path()).collect();
    logs.retain(|path| path.extension().is_some_and(|e| e == "log"));
    logs.sort();
    logs.pop().expect("an open database has a write-ahead log")
}

pub(super) fn copy_files(from: &Path, to: &Path) {
    fs::create_dir_all(to.join("rows")).unwrap();
    fs::copy(from.join("seal"), to.join("seal")).unwrap();
    for item in fs::read_dir(from.join("rows")).unwrap() {
        let item = item.unwrap();
        if item.file_name() != "LOG" {
            fs::copy(item.path(), to.join("rows").join(item.file_name())).unwrap();
        }
    }
}

pub(super) fn overwrite(path: &Path, at: u64, change: impl FnOnce(&mut [u8]), length: usize) {
    let file = fs::OpenOptions::new().read(true).write(true).open(path).unwrap();
    let mut bytes = vec![0; length];
    file.read_exact_at(&mut bytes, at).unwrap();
    change(&mut bytes);
    file.write_all_at(&bytes, at).unwrap();
}

fn in_parallel<T: Sync>(items: &[T], each: impl Fn(&T) + Sync) {
    let next = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                while let Some(item) = items.get(next.fetch_add(1, Ordering::Relaxed)) {
                    each(item);
                }
            });
        }
    });
}

/// Returns a short script with votes, appends, a truncation and a purge. Its last three batches are groups of entries.
fn small_ops() -> Vec<Op> {
    let mut ops = vec![Op::Vote(Vote::new(1, 1)), Op::Append(vec![entry(1, 0, 4), entry(1, 1, 4), entry(1, 2, 4)])];
    ops.extend([Op::Truncate(log_id(1, 1)), Op::Vote(Vote::new_committed(2, 3)), Op::Append(vec![entry(2, 2, 8)])]);
    ops.extend([Op::Purge(log_id(1, 0)), Op::Committed(log_id(2, 2))]);
    ops.extend((3..7).map(|index| Op::Append(vec![entry(2, index, 2)])));
    ops
}

#[test]
fn bit_flip_in_the_last_groups_is_detected_or_harmless() {
    let sample = SampleLog::new(&small_ops());
    let outcomes = Mutex::new(Outcomes::default());
    let offsets: Vec<u64> = sample.last(3).collect();
    in_parallel(&offsets, |&at| {
        let bit = 1 << (at % 8);
        let flip = |directory: &Path| overwrite(&wal(directory), at, |bytes| bytes[0] ^= bit, 1);
        sample.try_open(&format!("offset {at} bit {bit:#04x}"), &outcomes, flip);
    });
    let outcomes = outcomes.into_inner();
    println!("{} offsets: {outcomes:?}", offsets.len());
    assert!(offsets.len() > 300, "too few offsets for three batches");
    assert!(outcomes.refused() > offsets.len() * 9 / 10, "more than 90 % of the corrupted bytes must be detected");
}

#[test]
fn zeroed_page_is_detected() {
    let sample = SampleLog::new(&(0..220).map(|n| Op::Append(vec![entry(1, n, 200)])).collect::<Vec<_>>());
    let end = *sample.ends.last().unwrap();
    assert!(end > 2 * WAL_BLOCK, "the data must span several blocks");
    let outcomes = Mutex::new(Outcomes::default());
    let pages: Vec<u64> = (0..end.div_ceil(PAGE)).collect();
    in_parallel(&pages, |&page| {
        let length = PAGE.min(end - page * PAGE) as usize;
        let zero = |directory: &Path| overwrite(&wal(directory), page * PAGE, |bytes| bytes.fill(0), length);
        sample.try_open(&format!("page {page}"), &outcomes, zero);
    });
    let outcomes = outcomes.into_inner();
    println!("{} pages: {outcomes:?}", pages.len());
    assert_eq!(outcomes.refused(), pages.len(), "every page holds entries");
}

#[test]
fn truncated_wal_is_detected() {
    let sample = SampleLog::new(&small_ops());
    let outcomes = Mutex::new(Outcomes::default());
    let boundaries = &sample.ends[..sample.ends.len() - 1];
    let inside = boundaries.iter().flat_map(|end| [end + 1, end + 7, end + 40]);
    let cuts: Vec<u64> = boundaries.iter().copied().chain(inside).collect();
    in_parallel(&cuts, |&at| {
        let cut =
            |directory: &Path| fs::OpenOptions::new().write(true).open(wal(directory)).unwrap().set_len(at).unwrap();
        sample.try_open(&format!("cut at {at}"), &outcomes, cut);
    });
    let outcomes = outcomes.into_inner();
    println!("{} cuts: {outcomes:?}", cuts.len());
    assert_eq!(outcomes.refused(), cuts.len(), "every batch was sealed");
    assert!(
        outcomes.by_seal > cuts.len() / 2,
        "the seal must detect most truncations, which RocksDB treats as torn writes"
    );
}

#[test]
fn missing_file_is_detected() {
    // Use small write buffers, so that part of the log ends up in table files.
    let (directory, store) = new_store();
    drop(store);
    let ops: Vec<Op> = (0..400).map(|n| Op::Append(vec![entry(1, n, 700)])).collect();
    let small = LogOptions { tail_bytes: 1 << 20, write_buffer: 64 << 10, ..LogOptions::default() };
    let mut store = LogStore::open(directory.path(), &small).unwrap();
    runtime().block_on(run(&mut store, &ops, |_| {}));
    drop(store);

    let sample = SampleLog { folder: directory, model: Model::after(&ops), ends: Vec::new() };
    let names: Vec<String> = fs::read_dir(sample.folder.path().join("rows"))
        .unwrap()
        .map(|item| item.unwrap().file_name().into_string().unwrap())
        .filter(|name| {
            name.ends_with(".log") || name.ends_with(".sst") || name.starts_with("MANIFEST") || name == "CURRENT"
        })
        .collect();
    assert!(names.iter().any(|name| name.ends_with(".sst")), "{names:?}");

    let outcomes = Mutex::new(Outcomes::default());
    for name in &names {
        sample.try_open(&format!("{name} removed"), &outcomes, |directory| {
            fs::remove_file(directory.join("rows").join(name)).unwrap();
        });
        sample.try_open(&format!("{name} flipped"), &outcomes, |directory| {
            let path = directory.join("rows").join(name);
            let middle = fs::metadata(&path).unwrap().len() / 2;
            overwrite(&path, middle, |bytes| bytes[0] ^= 0x40, 1);
        });
    }

    let outcomes = outcomes.into_inner();
    println!("{} files: {outcomes:?}", names.len());
    assert!(outcomes.refused() >= names.len(), "every removed file must be detected");
}
