//! Tests that a state database with a damaged manifest either fails to open or is complete, and never hangs.

use std::fs;
use std::os::unix::fs::FileExt;
use std::sync::mpsc;
use std::time::Duration;

use remuda_registry::command::Bootstrap;
use remuda_registry::{ClusterId, Command, Frame, LogTime, ReplicaId, Request, Revision, State};

use super::*;
use crate::raft::types::{StoreId, log_id};

/// The time after which opening is considered to hang. It normally takes milliseconds.
const HANG_TIMEOUT: Duration = Duration::from_secs(30);
/// The size of a record header in the manifest, which holds a checksum, a length and a type.
const HEADER_BYTES: usize = 7;

/// Creates a database with a few entries. Each is flushed, so that the manifest has a record for it.
fn create_sample_database(path: &Path) -> AppliedRecord {
    let database = Database::open(path, true).unwrap();
    database.set_identity(&Identity { replica: 1, store: StoreId(7) }).unwrap();
    let mut state = State::default();
    let mut record = AppliedRecord::default();
    for index in 1..6 {
        let command = match index {
            1 => {
                let cluster = ClusterId::from("c".to_owned());
                Command::Bootstrap(Bootstrap { cluster, unix_ms: 1_700_000_000_000, voters: [ReplicaId(1)].into() })
            }
            _ => Command::Tick,
        };
        let requests = vec![Request::unmarked(command)];
        let frame = Frame { term: 1, stamp: LogTime(index * 100), wall_ms: 1, gap: false, requests };
        let applied = remuda_registry::apply(&mut state, Revision(index), 1, &frame);
        assert!(applied.results.iter().all(Result::is_ok), "{:?}", applied.results);
        record = AppliedRecord { last_applied: Some(log_id(1, index)), digest: state.digest(), ..record };
        database.write(&state.take_changes(), &record).unwrap();
        database.db().flush().unwrap();
    }
    record
}

fn manifest(path: &Path) -> PathBuf {
    let names = fs::read_dir(path).unwrap().map(|item| item.unwrap().path());
    let is = |path: &PathBuf| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("MANIFEST-"));
    names.filter(is).max().expect("a database has a manifest")
}

/// Loads the database at `path` on another thread, so that a hang fails the test instead of blocking it.
fn load(path: &Path, what: &str) -> io::Result<AppliedRecord> {
    let (sender, answer) = mpsc::channel();
    let path = path.to_owned();
    std::thread::spawn(move || {
        let loaded = Database::open(&path, false).and_then(|database| Ok(database.load()?.1));
        // After the deadline the receiver is gone.
        let _ = sender.send(loaded);
    });
    answer.recv_timeout(HANG_TIMEOUT).unwrap_or_else(|_| panic!("{what}: opening the database timed out"))
}

/// Returns a copy of the database `from` with one bit of its manifest flipped.
fn flipped(from: &Path, at: usize, bit: u8) -> tempfile::TempDir {
    let copy = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
    for item in fs::read_dir(from).unwrap() {
        let item = item.unwrap();
        if item.file_name() != "LOG" && item.file_name() != "LOCK" {
            fs::copy(item.path(), copy.path().join(item.file_name())).unwrap();
        }
    }
    let file = fs::OpenOptions::new().read(true).write(true).open(manifest(copy.path())).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at as u64).unwrap();
    file.write_all_at(&[byte[0] ^ bit], at as u64).unwrap();
    copy
}

#[test]
fn bit_flip_in_the_manifest_is_detected_or_harmless() {
    let directory = tempfile::tempdir().unwrap();
    let expected = create_sample_database(directory.path());
    assert_eq!(load(directory.path(), "whole").unwrap(), expected);

    let bytes = fs::read(manifest(directory.path())).unwrap();
    let mut types = Vec::new();
    let mut at = 0;
    while at + HEADER_BYTES <= bytes.len() {
        types.push(at + 6);
        at += HEADER_BYTES + usize::from(u16::from_le_bytes([bytes[at + 4], bytes[at + 5]]));
    }
    assert!(types.len() > 5, "the manifest has a record per flush");

    let every_bit = types.iter().flat_map(|at| (0..8).map(move |bit| (*at, bit)));
    let flips: Vec<_> = (0..bytes.len()).map(|at| (at, at % 8)).chain(every_bit).collect();
    let mut refused = 0;
    let mut framed = 0;
    for (at, bit) in &flips {
        let what = format!("offset {at} bit {bit}");
        let copy = flipped(directory.path(), *at, 1 << bit);
        match load(copy.path(), &what) {
            Ok(found) => {
                assert_eq!(found, expected, "{what}: the database opened without an error, but its content differs")
            }
            Err(error) => {
                refused += 1;
                framed += usize::from(error.to_string().contains("which Remuda never writes"));
            }
        }
    }

    println!("{} flips: {refused} refused, {framed} of them before RocksDB would have hung", flips.len());
    assert!(refused > flips.len() * 9 / 10, "more than 90 % of the flipped bits must be detected");
    assert!(framed >= types.len(), "a bit flip that gives a record a recyclable type must be detected");
}

#[test]
fn a_checkpoint_that_would_hang_is_refused_too() {
    let directory = tempfile::tempdir().unwrap();
    create_sample_database(directory.path());
    // Change the first record's type from 1 (a full record) to 5 (a full record in a recycled file).
    let copy = flipped(directory.path(), 6, 4);
    let error = open_checkpoint(copy.path()).map(|_| ()).unwrap_err();
    assert!(error.to_string().contains("which Remuda never writes"), "{error}");
}
