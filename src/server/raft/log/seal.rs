//! The seal, a small file next to the database that records how many batches have been synced.
//!
//! RocksDB may mistake damage at the end of its write-ahead log for a torn write and drop it, silently losing
//! acknowledged entries. To detect this, each batch's number is written to the seal after the batch has been synced and
//! acknowledged. If the head row has a lower number when the log is opened, batches were lost. The seal counts batches
//! and not log indices, because truncation legitimately shortens a follower's log.
//!
//! ```text
//! offset 0     slot: magic · store id · number · crc32        numbers go into one slot until it is synced, then into
//! offset 4096  slot: the same                                 the other, so a torn write damages only one slot
//! ```
//!
//! The file is created at its full length and synced with its directory, so later syncs change no metadata. It is
//! synced at most once per [`SYNC_INTERVAL`]. After a power failure it may lag by that much, which only delays the
//! detection of a loss.
//!
//! While the log is open, the stored numbers have the [`LOG_OPEN_FLAG`] bit set. Release 23df20b, which does not know
//! about the journal, interprets that as lost batches. It therefore refuses to open a log whose last batches may exist
//! only in the journal.
//!
//! # Invariants
//! * A batch's number is written only after that batch has been synced.
//! * At most one slot holds unsynced bytes.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io};

use parking_lot::{Condvar, Mutex, MutexGuard};
use remuda_daemon::in_place;
use thiserror::Error;

use crate::failpoint;
use crate::raft::types::StoreId;

/// The minimum time between two syncs of the seal file, which records the last synced log batch. Writing the file is
/// cheap, but syncing it competes with the log's own syncs.
const SYNC_INTERVAL: Duration = Duration::from_millis(100);

const LOG_OPEN_FLAG: u64 = 1 << 63;

const MAGIC: [u8; 8] = *b"remuda\x00\x01";
const SLOT_BYTES: usize = 8 + 16 + 8 + 4;
/// The distance in bytes between the seal file's two slots, each of which holds a batch number. They are in separate
/// pages so that one torn write cannot damage both.
const SLOT_STRIDE: u64 = 4096;
const FILE_BYTES: u64 = 2 * SLOT_STRIDE;

/// An error from reading the seal file, which records the last synced log batch.
#[derive(Debug, Error)]
pub enum SealError {
    /// The file cannot be read.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// Neither of the file's two copies of the batch number has a valid magic number and checksum.
    #[error("neither of the seal file's two copies of the last synced batch number is valid")]
    NoValidSlot,
    /// The file's two copies of the batch number come from different data directories.
    #[error("the seal file's two records come from different data directories, with store ids {0} and {1}")]
    TwoStores(StoreId, StoreId),
}

/// The open seal file, which records the number of the last synced log batch so that lost writes can be detected.
#[derive(Debug)]
pub(super) struct Seal {
    file: File,
    store: StoreId,
    number: u64,
    /// The index of the file's slot that may be overwritten. The other of the two slots holds a valid, synced batch
    /// number.
    writable_slot: u64,
}

impl Seal {
    /// Creates and syncs the seal file, recording `number` as the last synced log batch. The caller must sync the
    /// directory.
    pub(super) fn create(path: &Path, store: StoreId, number: u64) -> io::Result<()> {
        let file = OpenOptions::new().write(true).create_new(true).open(path)?;
        // Write real zeros instead of leaving a hole, so that later writes need no new blocks and succeed on a full
        // disk.
        file.write_all_at(&[0; FILE_BYTES as usize], 0)?;
        file.write_all_at(&encode_slot(store, number), 0)?;
        file.sync_all()
    }

    /// Opens the seal file and reads the number of the last synced log batch, which is the higher of its two copies
    /// that are valid.
    pub(super) fn open(path: &Path) -> Result<Seal, SealError> {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        // A killed process may have left unsynced writes, so sync both slots first.
        file.sync_data()?;
        let a = read_slot(&file, 0)?;
        let b = read_slot(&file, 1)?;
        let [a, b] = [a, b].map(|slot| slot.map(|(store, number)| (store, number & !LOG_OPEN_FLAG)));
        let ((store, number), writable_slot) = match (a, b) {
            (Some(a), Some(b)) if a.0 != b.0 => return Err(SealError::TwoStores(a.0, b.0)),
            (Some(a), Some(b)) if a.1 < b.1 => (b, 0),
            (Some(a), _) => (a, 1),
            (None, Some(b)) => (b, 0),
            (None, None) => return Err(SealError::NoValidSlot),
        };
        Ok(Seal { file, store, number, writable_slot })
    }

    /// Returns the id of the data directory that this seal file belongs to.
    pub(super) fn store(&self) -> StoreId {
        self.store
    }

    /// Returns the number of the last log batch that this file records as synced to disk.
    pub(super) fn number(&self) -> u64 {
        self.number
    }

    /// Records in the seal file that the log is open, so that its last batches may exist only in the journal.
    pub(super) fn mark_open(&mut self) -> io::Result<()> {
        self.write(self.number)?;
        self.file.sync_data()?;
        self.switch_slot();
        Ok(())
    }

    /// Records that the log was closed cleanly and is complete without its journal.
    fn mark_closed(&mut self) -> io::Result<()> {
        for _ in 0..2 {
            self.file.write_all_at(&encode_slot(self.store, self.number), self.writable_slot * SLOT_STRIDE)?;
            self.file.sync_data()?;
            self.switch_slot();
        }
        Ok(())
    }

    fn write(&mut self, number: u64) -> io::Result<()> {
        self.file.write_all_at(&encode_slot(self.store, number | LOG_OPEN_FLAG), self.writable_slot * SLOT_STRIDE)?;
        self.number = number;
        Ok(())
    }

    /// Directs further writes to the other of the file's two copies of the last synced batch number. Call this after
    /// the copy that was last written has been synced.
    fn switch_slot(&mut self) {
        self.writable_slot = 1 - self.writable_slot;
    }
}

/// Turns off the file system's copy-on-write for the seal file, which records the last synced log batch. If the file is
/// still copy-on-write, it is recreated so that it inherits the setting of `directory`. On failure, the old file is
/// kept.
pub(super) fn recreate_if_copy_on_write(directory: &Path) {
    let path = directory.join("seal");
    let unfinished = directory.join("seal.new");
    let renewed = || -> io::Result<()> {
        let mut old = File::open(&path)?;
        if !in_place::copies_on_write(&old)? {
            return Ok(());
        }
        let mut file = File::create(&unfinished)?;
        io::copy(&mut old, &mut file)?;
        file.sync_all()?;
        fs::rename(&unfinished, &path)?;
        File::open(directory)?.sync_all()
    };
    if renewed().is_err() {
        let _ = fs::remove_file(unfinished);
    }
}

fn encode_slot(store: StoreId, number: u64) -> [u8; SLOT_BYTES] {
    let mut bytes = [0; SLOT_BYTES];
    bytes[..8].copy_from_slice(&MAGIC);
    bytes[8..24].copy_from_slice(&store.0.to_le_bytes());
    bytes[24..32].copy_from_slice(&number.to_le_bytes());
    let sum = crc32fast::hash(&bytes[..32]);
    bytes[32..].copy_from_slice(&sum.to_le_bytes());
    bytes
}

fn read_slot(file: &File, index: u64) -> io::Result<Option<(StoreId, u64)>> {
    let mut bytes = [0; SLOT_BYTES];
    match file.read_exact_at(&mut bytes, index * SLOT_STRIDE) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        Err(error) => return Err(error),
    }
    let store = StoreId(u128::from_le_bytes(*bytes[8..].first_chunk().expect("the slot is long enough")));
    let number = u64::from_le_bytes(*bytes[24..].first_chunk().expect("the slot is long enough"));
    Ok((bytes == encode_slot(store, number)).then_some((store, number)))
}

/// Shares the seal file, which records the last synced log batch, between the log's writer thread and the thread that
/// syncs the file.
///
/// The log's writer writes each number itself, which is cheaper than waking another thread. Only the syncs, which can
/// be slow, run on a separate thread.
#[derive(Debug)]
pub(super) struct SealWriter {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug)]
struct State {
    seal: Seal,
    /// The number of the last log batch that was synced.
    number: u64,
    /// Whether the seal file has unsynced writes.
    dirty: bool,
    /// Whether the seal file is being synced. Its slots must not be written meanwhile.
    syncing: bool,
    closed: bool,
}

impl State {
    /// Writes the number of the last synced log batch to the seal file, unless that file is being synced.
    fn write(&mut self) -> io::Result<()> {
        if self.syncing || self.number <= self.seal.number() {
            return Ok(());
        }
        failpoint::hit("log.seal.before_write");
        self.seal.write(self.number)?;
        failpoint::hit("log.seal.after_write");
        self.dirty = true;
        Ok(())
    }
}

impl SealWriter {
    pub(super) fn new(seal: Seal) -> Self {
        let number = seal.number();
        let state = State { seal, number, dirty: false, syncing: false, closed: false };
        Self { state: Mutex::new(state), changed: Condvar::new() }
    }

    /// Records that the batch `number` and all earlier batches have been synced.
    ///
    /// # Errors
    /// Fails if the write fails, which leaves the file's content unknown.
    pub(super) fn publish(&self, number: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        let was_dirty = state.dirty;
        state.number = number;
        state.write()?;
        if state.dirty && !was_dirty {
            self.changed.notify_one();
        }
        Ok(())
    }

    /// Tells the thread that syncs the seal file to exit, once the file durably records the last synced log batch.
    pub(super) fn close(&self) {
        self.state.lock().closed = true;
        self.changed.notify_one();
    }

    /// Runs the thread that syncs the seal file, which records the last synced log batch. It syncs at most once per
    /// [`SYNC_INTERVAL`], until the log is closed.
    ///
    /// # Errors
    /// Returns the first failed write or sync, which leaves the file's content unknown.
    pub(super) fn run(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        let file = state.seal.file.try_clone()?;
        let mut due = Instant::now();
        loop {
            while !state.dirty && !state.closed {
                self.changed.wait(&mut state);
            }
            if !state.dirty {
                return state.seal.mark_closed();
            }
            while !state.closed && !self.changed.wait_until(&mut state, due).timed_out() {}
            state.syncing = true;
            MutexGuard::unlocked(&mut state, || file.sync_data())?;
            state.seal.switch_slot();
            (state.dirty, state.syncing) = (false, false);
            failpoint::hit("log.seal.after_sync");
            due = Instant::now() + SYNC_INTERVAL;
            // Write any number that was published during the sync.
            state.write()?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn falls_back_to_the_other_slot_if_one_is_torn() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("seal");
        Seal::create(&path, StoreId(7), 1).unwrap();
        let mut seal = Seal::open(&path).unwrap();
        for number in 2..=6 {
            seal.write(number).unwrap();
            seal.switch_slot();
        }
        let file = OpenOptions::new().read(true).write(true).open(&path).unwrap();
        let newest = [0, 1].map(|index| read_slot(&file, index).unwrap().unwrap().1 & !LOG_OPEN_FLAG);
        assert_eq!(newest, [5, 6]);
        for offset in 0..SLOT_BYTES as u64 {
            let mut byte = [0];
            file.read_exact_at(&mut byte, SLOT_STRIDE + offset).unwrap();
            file.write_all_at(&[byte[0] ^ 1], SLOT_STRIDE + offset).unwrap();
            assert_eq!(Seal::open(&path).unwrap().number(), 5, "offset {offset}");
            file.write_all_at(&byte, SLOT_STRIDE + offset).unwrap();
        }
        assert_eq!(Seal::open(&path).unwrap().number(), 6);
    }

    #[test]
    fn open_flag_makes_release_23df20b_reject_the_log() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("seal");
        let highest = |file: &File| {
            [0, 1].map(|index| read_slot(file, index).unwrap().map_or(0, |slot| slot.1)).into_iter().max()
        };
        Seal::create(&path, StoreId(7), 1).unwrap();
        let mut seal = Seal::open(&path).unwrap();
        seal.mark_open().unwrap();
        assert!(highest(&seal.file) > Some(LOG_OPEN_FLAG));
        seal.write(5).unwrap();
        assert!(highest(&seal.file) > Some(LOG_OPEN_FLAG));
        assert_eq!(Seal::open(&path).unwrap().number(), 5);
        seal.switch_slot();
        seal.mark_closed().unwrap();
        assert_eq!(highest(&seal.file), Some(5));
    }

    #[test]
    fn no_valid_slot_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("seal");
        assert!(matches!(Seal::open(&path), Err(SealError::Io(_))), "absent");
        std::fs::write(&path, []).unwrap();
        assert!(matches!(Seal::open(&path), Err(SealError::NoValidSlot)), "empty");
        std::fs::write(&path, [0; FILE_BYTES as usize]).unwrap();
        assert!(matches!(Seal::open(&path), Err(SealError::NoValidSlot)), "zeros");
    }

    #[test]
    fn the_thread_writes_the_last_number_before_it_ends() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("seal");
        Seal::create(&path, StoreId(7), 1).unwrap();
        let sealer = SealWriter::new(Seal::open(&path).unwrap());
        std::thread::scope(|scope| {
            let thread = scope.spawn(|| sealer.run());
            (2..100).for_each(|number| sealer.publish(number).unwrap());
            sealer.close();
            thread.join().unwrap().unwrap();
        });
        assert_eq!(Seal::open(&path).unwrap().number(), 99);
    }
}
