//! One open state database, and its removal after the last read.
//!
//! No write-ahead log: the raft log is the truth, and one column family makes whatever a crash leaves a consistent
//! prefix of the batches written. What must be durable now (identity, an installed snapshot) is flushed.
//!
//! Never here: which database counts (`folder`), what rows mean.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use remuda_registry::{Changes, LoadError, State, StateLoader};
use rocksdb::{DB, DBCompressionType, Options, ReadOptions, WriteBatch, WriteOptions};

use super::record::{APPLIED_KEY, AppliedRecord, IDENTITY_KEY, SERVER_TAG, decode_identity, encode_identity};
use crate::raft::framing::find_hanging;
use crate::raft::types::Identity;
use crate::steady::steadily;

/// Read at once where everything is read: some hundred rows each time, instead of a block of a few.
const READAHEAD_BYTES: usize = 1 << 20;

/// What a batch needs for a row beside its key and value, at most.
const HEAD_BYTES: usize = 16;
/// Room in a batch for its own head and the entry that it ends at.
const LAST_BYTES: usize = 1 << 10;

/// Files stay as they are for a day where the only gain of writing them anew would be to drop what a reader needed that has gone. By
/// default that happens at once: each start, which reads everything, then had them all rewritten just as the replica began to serve.
const TIDIED_LATE: &str = "bottommost_file_compaction_delay=86400";

/// A batch has its rows in the order of their keys. With one insertion hint for each table, which is a key's first byte, RocksDB
/// searches for a row's place from that of the row before it. Without, it searches its whole buffer wherever another row lies between.
const INSERT_HINTS: &str = "memtable_insert_with_hint_prefix_extractor=fixed:1";
/// Most rows are written, merged and deleted unread, which costs for each block. The default is 4 KiB.
const LARGE_BLOCKS: &str = "block_based_table_factory={block_size=16384}";

/// An open database. Dropping the last handle closes it and, once [`Database::retire`] was called, removes it.
pub struct Database {
    db: Option<DB>,
    path: PathBuf,
    retired: AtomicBool,
}

impl Database {
    /// Opens the database in `path`; with `create`, an absent one is made.
    ///
    /// # Errors
    /// What RocksDB says; `InvalidData` where it would never return.
    pub fn open(path: &Path, create: bool) -> io::Result<Self> {
        if !create || path.exists() {
            refuse_hanging(path)?;
        }
        let mut options = options();
        options.create_if_missing(create);
        let db = DB::open(&options, path).map_err(storage)?;
        Ok(Self { db: Some(db), path: path.to_owned(), retired: AtomicBool::new(false) })
    }

    /// For tests: one that takes no writes.
    #[cfg(test)]
    pub(super) fn frozen(path: &Path) -> io::Result<Self> {
        let db = DB::open_for_read_only(&options(), path, false).map_err(storage)?;
        Ok(Self { db: Some(db), path: path.to_owned(), retired: AtomicBool::new(false) })
    }

    /// RocksDB itself.
    pub fn db(&self) -> &DB {
        self.db.as_ref().expect("taken only by drop")
    }

    /// Where it lies.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The entry that the rows stand at.
    ///
    /// # Errors
    /// What RocksDB says; `InvalidData` if the row is not understood.
    pub fn applied(&self) -> io::Result<AppliedRecord> {
        read_applied(self.db())
    }

    /// Who owns the database; `None` if it was never said.
    ///
    /// # Errors
    /// As [`Database::applied`].
    pub fn identity(&self) -> io::Result<Option<Identity>> {
        self.db().get(IDENTITY_KEY).map_err(storage)?.map(|bytes| decode_identity(&bytes)).transpose()
    }

    /// Writes the owner and makes everything so far durable.
    ///
    /// # Errors
    /// What RocksDB says.
    pub fn set_identity(&self, identity: &Identity) -> io::Result<()> {
        self.db().put_opt(IDENTITY_KEY, encode_identity(identity), &unlogged()).map_err(storage)?;
        self.flush()
    }

    /// Makes everything so far durable.
    ///
    /// # Errors
    /// What RocksDB says.
    pub fn flush(&self) -> io::Result<()> {
        self.db().flush().map_err(storage)
    }

    /// Writes one batch: the registry's rows and the entry they stand at.
    ///
    /// # Errors
    /// What RocksDB says; nothing of the chunk is then written.
    pub fn write(&self, changes: &Changes, record: &AppliedRecord) -> io::Result<()> {
        let rows = changes.rows();
        let bytes: usize = rows.iter().map(|(key, value)| key.len() + value.map_or(0, <[u8]>::len) + HEAD_BYTES).sum();
        // Grown row by row it would be copied, and its pages made, again and again.
        let mut batch = WriteBatch::with_capacity_bytes(bytes + LAST_BYTES);
        for (key, value) in rows {
            debug_assert_ne!(key.first(), Some(&SERVER_TAG), "the registry keeps off the server's rows");
            match value {
                Some(value) => batch.put(key, value),
                None => batch.delete(key),
            }
        }
        batch.put(APPLIED_KEY, record.encode());
        self.db().write_opt(batch, &unlogged()).map_err(storage)
    }

    /// Builds the registry from its rows, and compares its digest with the one stored.
    ///
    /// # Errors
    /// `InvalidData` if rows are not understood or do not add up to the stored digest: the replica must not serve.
    pub fn load(&self) -> io::Result<(State, AppliedRecord)> {
        let record = self.applied()?;
        let invalid = |error: LoadError| io::Error::new(io::ErrorKind::InvalidData, error.to_string());
        let mut loading = StateLoader::default();
        let mut rows = self.db().raw_iterator_opt(once_through());
        rows.seek_to_first();
        while let Some((key, value)) = rows.item() {
            if key.first() != Some(&SERVER_TAG) {
                loading.row(key, value).map_err(invalid)?;
            }
            rows.next();
        }
        // It also ends where something could not be read.
        rows.status().map_err(storage)?;
        let state = loading.done().map_err(invalid)?;
        let digest = state.digest();
        if record.last_applied.is_some() && digest != record.digest {
            let text = format!(
                "it is damaged: its rows have digest {digest}, not {} as at revision {}",
                record.digest,
                record.revision()
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        Ok((state, record))
    }

    /// Has the folder removed as soon as the last reader is gone.
    pub fn retire(&self) {
        self.retired.store(true, Ordering::Release);
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        drop(self.db.take());
        if self.retired.load(Ordering::Acquire)
            && let Err(error) = fs::remove_dir_all(&self.path)
        {
            tracing::warn!(
                path = %self.path.display(),
                %error,
                "cannot remove an old state database: the next start removes it"
            );
        }
    }
}

/// Reads the `applied` row of any database; the default where there is none.
///
/// # Errors
/// What RocksDB says; `InvalidData` if the row is not understood.
pub fn read_applied(db: &DB) -> io::Result<AppliedRecord> {
    let row = db.get(APPLIED_KEY).map_err(storage)?;
    row.map_or_else(|| Ok(AppliedRecord::default()), |bytes| AppliedRecord::decode(&bytes))
}

/// Opens a checkpoint for reading only.
///
/// # Errors
/// What RocksDB says; `InvalidData` where it would never return.
pub fn open_checkpoint(path: &Path) -> io::Result<DB> {
    refuse_hanging(path)?;
    DB::open_for_read_only(&options(), path, false).map_err(storage)
}

/// Without a write-ahead log of its own a database still has a manifest, which is framed in the same way.
fn refuse_hanging(path: &Path) -> io::Result<()> {
    let hanging = find_hanging(path)?;
    hanging.map_or(Ok(()), |hanging| Err(io::Error::new(io::ErrorKind::InvalidData, hanging.to_string())))
}

/// What RocksDB says, as an `io::Error`.
pub fn storage(error: rocksdb::Error) -> io::Error {
    let is_damage = error.kind() == rocksdb::ErrorKind::Corruption;
    io::Error::new(if is_damage { io::ErrorKind::InvalidData } else { io::ErrorKind::Other }, error)
}

/// For reading everything once: it would only drive out of the cache what is read again.
fn once_through() -> ReadOptions {
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    options.set_readahead_size(READAHEAD_BYTES);
    options
}

fn unlogged() -> WriteOptions {
    let mut options = WriteOptions::default();
    options.disable_wal(true);
    options
}

fn options() -> Options {
    let mut options = Options::default();
    // Rows are small and rewritten often: a few large buffers absorb most rewrites before they reach a file.
    options.set_write_buffer_size(32 << 20);
    options.set_max_write_buffer_number(3);
    // Each merge of new files rewrites most of the others, since any batch has rows of all tables: so there are half
    // as many merges as by default. Readers go through some files more.
    options.set_level_zero_file_num_compaction_trigger(8);
    options.set_max_background_jobs(2);
    // Only apply writes, and RocksDB uses insertion hints only with one writer.
    options.set_allow_concurrent_memtable_write(false);
    options.set_compression_type(DBCompressionType::None);
    options.set_max_open_files(256);
    options.set_keep_log_file_num(2);
    options.set_max_log_file_size(4 << 20);
    let further = [TIDIED_LATE, INSERT_HINTS, LARGE_BLOCKS].join(";");
    steadily(options.get_options_from_string(further).expect("RocksDB knows these options"))
}

#[cfg(test)]
mod tests;
