//! Writes the log's batches to the journal, which is synced, and later to RocksDB.
//!
//! ```text
//! write ──> journal ──> sync ──> acknowledged ──> buffered ──> RocksDB
//!    └── too large for the journal ──> RocksDB, synced ──> acknowledged
//! ```
//!
//! Batches are buffered briefly and written to RocksDB together, which is much cheaper than one write for each.
//!
//! # Invariants
//! * A batch is in the journal, or synced by RocksDB, before any later batch is.
//! * RocksDB receives all batches in order, and only once they are durable in the journal. After a power failure
//!   RocksDB may have gaps, which the journal fills.
//! * A half of the journal is overwritten only after RocksDB has synced the batches that it held.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rocksdb::{DB, WriteBatch, properties};

use super::journal::Journal;
use crate::failpoint;

/// The number of buffered bytes at which batches are flushed to RocksDB without further delay. It is small compared
/// with the entries that are cached in memory anyway.
const MAX_BUFFER_BYTES: usize = 256 << 10;

/// The size of the header of a RocksDB write batch, which holds a sequence number and then the record count as a `u32`.
const BATCH_HEADER_BYTES: usize = 12;
/// The size of the header of a record in RocksDB's write-ahead log. Its last byte, the record's type, is never zero.
const RECORD_HEADER_BYTES: usize = 7;

/// The log's two storage layers: a journal file that is synced first, and RocksDB. Batches must be written in the order
/// of their sequence numbers.
pub(super) struct LogStorage {
    db: Arc<DB>,
    /// The journal, or `None` if there was not enough disk space to create it.
    journal: Option<Journal>,
    /// How long batches are buffered before they are written to RocksDB.
    flush_delay: Duration,
    /// The batches that are in the journal but not yet in RocksDB, merged into one RocksDB write batch.
    buffered: Vec<u8>,
    /// The time at which the buffered batches should be written to RocksDB.
    due: Option<Instant>,
    /// Whether any buffered batch was written to the journal without a sync.
    has_unsynced: bool,
    /// The thread that syncs RocksDB after the journal has switched to its other half, so that the previous half can be
    /// overwritten.
    syncing: Option<JoinHandle<io::Result<()>>>,
}

/// The location to which a batch was written.
pub(super) enum WriteLocation {
    /// The batch is in the journal. It must be buffered for RocksDB after it has been acknowledged.
    Journal(WriteBatch),
    /// The batch went directly to RocksDB. It must be synced, even if no caller is waiting for that.
    Rows,
}

impl LogStorage {
    pub(super) fn new(db: Arc<DB>, journal: Option<Journal>, flush_delay: Duration) -> Self {
        Self { db, journal, flush_delay, buffered: Vec::new(), due: None, has_unsynced: false, syncing: None }
    }

    /// Writes a batch to the journal, or directly to RocksDB if the journal cannot hold it.
    pub(super) fn write(&mut self, number: u64, batch: WriteBatch) -> io::Result<WriteLocation> {
        let has_room = self.journal.as_ref().is_some_and(|journal| journal.has_room(batch.data()));
        if !has_room {
            self.flush_to_rocksdb()?;
        }

        let Some(journal) = self.journal.as_mut().filter(|journal| journal.can_hold(batch.data())) else {
            if self.journal.is_some() {
                self.db.flush_wal(true).map_err(io::Error::other)?;
            }
            self.db.write(batch).map_err(io::Error::other)?;
            return Ok(WriteLocation::Rows);
        };

        if !has_room {
            join_sync_thread(self.syncing.take())?;
            journal.switch_half()?;
            let db = Arc::clone(&self.db);
            match thread::Builder::new().name("log-rows".to_owned()).spawn(move || sync(&db)) {
                Ok(syncing) => self.syncing = Some(syncing),
                // No thread could be spawned, so sync on this one.
                Err(_) => sync(&self.db)?,
            }

            #[cfg(test)]
            if crate::raft::simulation::is_running() {
                join_sync_thread(self.syncing.take())?;
            }
        }

        journal.write(number, batch.data())?;
        Ok(WriteLocation::Journal(batch))
    }

    /// Syncs the written batch and all earlier batches to disk.
    pub(super) fn sync(&self, written: &WriteLocation) -> io::Result<()> {
        match (written, &self.journal) {
            (WriteLocation::Journal(_), Some(journal)) => journal.sync(),
            (WriteLocation::Rows, _) | (_, None) => self.db.flush_wal(true).map_err(io::Error::other),
        }
    }

    /// Buffers a batch for RocksDB. `has_unsynced` is `true` if the journal was not synced after the batch was written.
    pub(super) fn buffer_batch(&mut self, batch: &WriteBatch, has_unsynced: bool) {
        self.has_unsynced |= has_unsynced;
        let data = batch.data();
        if self.buffered.is_empty() {
            self.buffered.extend_from_slice(data);
            self.due = Some(Instant::now() + self.flush_delay);
        } else {
            let count = record_count(&self.buffered) + record_count(data);
            self.buffered[BATCH_HEADER_BYTES - 4..BATCH_HEADER_BYTES].copy_from_slice(&count.to_le_bytes());
            self.buffered.extend_from_slice(&data[BATCH_HEADER_BYTES..]);
        }
        if self.buffered.len() >= MAX_BUFFER_BYTES {
            self.due = Some(Instant::now());
        }
    }

    /// Returns the time at which the buffered batches should be written to RocksDB, or `None` if there are none.
    pub(super) fn flush_deadline(&self) -> Option<Instant> {
        self.due
    }

    /// Writes the buffered batches to RocksDB. If any of them has not been synced in the journal file, that file is
    /// synced first.
    pub(super) fn flush_to_rocksdb(&mut self) -> io::Result<()> {
        if std::mem::take(&mut self.has_unsynced)
            && let Some(journal) = &self.journal
        {
            journal.sync()?;
        }
        if self.due.take().is_some() {
            self.db.write(WriteBatch::from_data(&self.buffered)).map_err(io::Error::other)?;
            self.buffered.clear();
        }
        Ok(())
    }

    /// Writes and syncs all batches in RocksDB, then clears the journal.
    pub(super) fn close(&mut self) -> io::Result<()> {
        self.flush_to_rocksdb()?;
        join_sync_thread(self.syncing.take())?;
        self.db.flush_wal(true).map_err(io::Error::other)?;
        replace_lost_write_ahead_log(&self.db);
        self.journal.as_mut().map_or(Ok(()), Journal::clear)
    }
}

/// Flushes `db` if its write-ahead log was deleted or emptied, as by a tool that rotates all `*.log` files. The rows are
/// still in memory, so this saves them and begins a new file, whereas stopping would lose them.
pub(in crate::raft) fn replace_lost_write_ahead_log(db: &DB) {
    let is_lost = || {
        let Ok(files) = fs::read_dir(db.path()) else { return false };
        !files.flatten().any(|file| may_hold_rows(&file.path()))
            && !matches!(db.property_int_value(properties::NUM_ENTRIES_ACTIVE_MEM_TABLE), Ok(Some(0)))
    };
    // Check twice, because a new file may receive its first row during a check.
    if !(0..2).all(|_| is_lost()) {
        return;
    }

    let directory = db.path().display();
    match db.flush() {
        Ok(()) => tracing::warn!(%directory, "saved the entries of a lost .log file: do not delete or rotate it"),
        Err(error) => tracing::error!(%directory, %error, "cannot save the entries of a lost .log file"),
    }
}

/// Returns `true` if `path` is a write-ahead log that is not known to be empty or truncated. A large size
/// proves nothing, because RocksDB continues at its old offset after a truncation, which leaves zeros at the start.
fn may_hold_rows(path: &Path) -> bool {
    let number = path.file_name().and_then(|name| name.to_str()?.strip_suffix(".log")?.parse::<u64>().ok());
    if number.is_none() {
        return false;
    }

    let mut header = [0; RECORD_HEADER_BYTES];
    match File::open(path).and_then(|mut file| file.read_exact(&mut header)) {
        Ok(()) => header != [0; RECORD_HEADER_BYTES],
        // A replacement may belong to another user.
        Err(_) => !fs::metadata(path).is_ok_and(|file| file.len() == 0),
    }
}

fn record_count(batch: &[u8]) -> u32 {
    u32::from_le_bytes(
        *batch[BATCH_HEADER_BYTES - 4..].first_chunk().expect("a write batch starts with a 12-byte header"),
    )
}

fn sync(db: &DB) -> io::Result<()> {
    if failpoint::fails("log.rows.sync") {
        return Err(io::Error::other("failpoint log.rows.sync"));
    }
    db.flush_wal(true).map_err(io::Error::other)
}

fn join_sync_thread(syncing: Option<JoinHandle<io::Result<()>>>) -> io::Result<()> {
    syncing
        .map_or(Ok(()), |syncing| syncing.join().map_err(|_| io::Error::other("the RocksDB sync thread panicked"))?)
}
