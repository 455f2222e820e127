//! Creates and opens the Raft log. An existing log is fully verified before anything is read from it.
//!
//! ```text
//! <directory>/rows    the database, see `row` and `chain`
//! <directory>/journal see `journal`
//! <directory>/seal    see `seal`
//! <directory>/spare   see `spare`
//! ```
//!
//! RocksDB is opened in the recovery mode that ignores damage at the end of its write-ahead log, because a power
//! failure leaves unsynced data partly written. The journal holds all of that data. If this mode drops anything else,
//! the seal and the chain detect it.
//!
//! All of these files have their own checksums, so copy-on-write is disabled for them on btrfs. That lets the log keep
//! working in its existing space on a full disk. Files that an earlier release created with copy-on-write are
//! recreated.
//!
//! # Invariants
//! * A log that opens has every batch that the seal counts, the vote that its head row refers to, and an unbroken chain
//!   of groups from the anchor to the head's last log id.
//! * Opening rejects a damaged log and never repairs it. Replaying the journal is normal recovery, not a repair.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use remuda_daemon::in_place;
use rocksdb::{DB, DBRecoveryMode, Direction, IteratorMode, Options, WriteBatch, WriteOptions};
use thiserror::Error;

use super::LogOptions;
use super::chain::{Chain, ChainStart, EntryGroup, decode_group_row};
use super::encoding::{DecodeError, take_entry};
use super::journal::{Journal, NumberedBatches};
use super::row;
use super::row::{HeadRow, RowError};
use super::seal::{Seal, SealError};
use super::tail::Tail;
use super::{seal, spare};
use crate::raft::rocksdb_log_scan::{HangingRecord, find_hanging_record};
use crate::raft::types::{Entry, Identity, LogId, StoreId, Vote};
use crate::util::incremental_sync::with_incremental_sync;
use crate::util::rocksdb_format::base_options;

mod limits {
    /// The maximum size of one of RocksDB's diagnostic log files. It is enough for several days of output.
    pub(super) const MAX_INFO_LOG_BYTES: usize = 4 << 20;
    /// The number of RocksDB diagnostic log files to keep.
    pub(super) const MAX_INFO_LOGS: usize = 3;
    /// The maximum number of RocksDB write buffers. Two can wait to be flushed while a third fills.
    pub(super) const MAX_WRITE_BUFFERS: i32 = 3;
    /// The maximum number of concurrent flushes and compactions. The log needs few of either.
    pub(super) const MAX_BACKGROUND_JOBS: i32 = 2;
}

/// An error from creating or opening the Raft log.
#[derive(Debug, Error)]
#[error("cannot open the Raft log in {}: {problem}", folder.display())]
pub struct OpenError {
    /// The log's directory.
    pub folder: PathBuf,
    /// The cause of the failure.
    pub problem: Problem,
}

impl OpenError {
    /// Returns `true` if the log itself is damaged. Otherwise the cause lies in the environment, and a retry may
    /// succeed.
    pub fn is_damage(&self) -> bool {
        match &self.problem {
            Problem::Io(_) | Problem::Occupied => false,
            Problem::Database(error) => error.kind() == rocksdb::ErrorKind::Corruption,
            _ => true,
        }
    }
}

/// The reason why a log cannot be created or opened.
#[derive(Debug, Error)]
pub enum Problem {
    /// The directory contains no log.
    #[error("it is missing")]
    Missing,
    /// A log cannot be created because the directory is not empty.
    #[error("the directory is not empty")]
    Occupied,
    /// A file system operation failed.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// RocksDB returned an error, usually because it found corruption.
    #[error("the database cannot be opened: {0}")]
    Database(#[from] rocksdb::Error),
    /// A file contains a corrupt record that would make RocksDB hang.
    #[error("{0}")]
    Framing(HangingRecord),
    /// The seal file, which records how many write batches have been synced, is unreadable or invalid.
    #[error("the seal file, which records the last synced write, is damaged: {0}")]
    Seal(#[from] SealError),
    /// The seal file, which records how many write batches have been synced, comes from a different data directory than
    /// the database.
    #[error(
        "the log's files come from different data directories: the seal file has store id {seal}, but the database has \
         {database}"
    )]
    ForeignSeal {
        /// The data directory id that the seal file contains.
        seal: StoreId,
        /// The data directory id that the database contains.
        database: StoreId,
    },
    /// Batches that had been synced to disk are missing.
    #[error(
        "the disk has lost data that it had confirmed: batch {sealed} was synced, but the last one here is {found}"
    )]
    BatchesLost {
        /// The number of the last batch known to have been synced.
        sealed: u64,
        /// The number of the last batch found in the database.
        found: u64,
    },
    /// The named row is required but missing.
    #[error("the {0} row is missing")]
    RowMissing(&'static str),
    /// A metadata row is corrupt.
    #[error("the {name} row is damaged: {error}")]
    Row {
        /// The name of the row.
        name: &'static str,
        /// The error from decoding the row.
        error: RowError,
    },
    /// The stored Raft vote does not match the checksum recorded for it by the last write batch, so one of the two is
    /// out of date.
    #[error("the stored Raft vote is not the one that was written last")]
    WrongVote,
    /// The stored entries do not add up to the running hash and last log id that the log's metadata records, so some
    /// are missing or modified.
    #[error("the entries are damaged at index {index}: {reason}")]
    ChainBroken {
        /// The index of the first entry that may be damaged.
        index: u64,
        /// A description of the inconsistency.
        reason: String,
    },
}

/// The parts of a log that has been opened and verified.
pub(super) struct OpenLog {
    pub(super) db: DB,
    pub(super) journal: Option<Journal>,
    pub(super) seal: Seal,
    pub(super) identity: Identity,
    pub(super) chain: Chain,
    pub(super) vote: Option<Vote>,
    pub(super) committed: Option<LogId>,
    pub(super) tail: Tail,
}

/// Creates and syncs an empty log in `directory`. The caller must sync the parent directory.
pub(super) fn create(directory: &Path, identity: &Identity, options: &LogOptions) -> Result<(), OpenError> {
    try_create(directory, identity, options).map_err(|problem| OpenError { folder: directory.to_owned(), problem })
}

fn try_create(directory: &Path, identity: &Identity, options: &LogOptions) -> Result<(), Problem> {
    std::fs::create_dir_all(directory)?;
    if std::fs::read_dir(directory)?.next().is_some() {
        return Err(Problem::Occupied);
    }
    disable_copy_on_write(&[directory]);
    let mut settings = database_options(options);
    settings.create_if_missing(true);
    settings.set_error_if_exists(true);
    let db = DB::open(&settings, directory.join("rows"))?;
    let head = HeadRow { number: 1, ..HeadRow::default() };
    let mut batch = WriteBatch::default();
    batch.put(row::IDENTITY_KEY, row::encode_identity(identity));
    batch.put(row::HEAD_KEY, head.encode());
    let mut synced = WriteOptions::default();
    synced.set_sync(true);
    db.write_opt(batch, &synced)?;
    drop(db);
    Seal::create(&directory.join("seal"), identity.store, head.number)?;
    File::open(directory)?.sync_all()?;
    Ok(())
}

/// Opens and verifies the log in `directory`.
pub(super) fn open(directory: &Path, options: &LogOptions) -> Result<OpenLog, OpenError> {
    try_open(directory, options).map_err(|problem| OpenError { folder: directory.to_owned(), problem })
}

fn try_open(directory: &Path, options: &LogOptions) -> Result<OpenLog, Problem> {
    let rows = directory.join("rows");
    if !rows.try_exists()? {
        return Err(Problem::Missing);
    }

    // On a full disk, leave the reserved space free after opening, because the state database needs some of it too.
    let is_full = spare::release_if_disk_full(directory).unwrap_or(false);
    disable_copy_on_write(&[directory, &rows]);
    seal::recreate_if_copy_on_write(directory);

    let seal = Seal::open(&directory.join("seal"))?;
    if let Some(hanging) = find_hanging_record(&rows)? {
        return Err(Problem::Framing(hanging));
    }
    let db = DB::open(&database_options(options), rows)?;
    let identity = read_required_row(&db, row::IDENTITY_KEY, "identity", row::decode_identity)?;
    if identity.store != seal.store() {
        return Err(Problem::ForeignSeal { seal: seal.store(), database: identity.store });
    }

    let journal = recover_journal(&db, directory, identity.store, options)?;
    if !is_full {
        spare::reserve_disk_space(directory);
    }

    let head = read_required_row(&db, row::HEAD_KEY, "head", HeadRow::decode)?;
    if head.number < seal.number() {
        return Err(Problem::BatchesLost { sealed: seal.number(), found: head.number });
    }
    let vote = read_vote(&db, &head)?;
    let committed = read_optional_row(&db, row::COMMITTED_KEY, "committed", row::decode_committed)?.flatten();
    let (groups, tail) = verify_hash_chain(&db, &head, options)?;
    // The stored commit index may be ahead of the log. Clamp it so that it never refers to a missing entry.
    let committed = committed.map(|id| tail.last().filter(|last| last.index < id.index).unwrap_or(id));
    let committed = committed.filter(|_| tail.last().is_some());

    tracing::info!(
        batch = head.number,
        groups = groups.len(),
        last = ?tail.last(),
        purged = ?tail.purged(),
        "log verified"
    );
    Ok(OpenLog { db, journal, seal, identity, chain: Chain { head, groups }, vote, committed, tail })
}

/// Disables copy-on-write for the files and subdirectories that are later created in `directories`.
fn disable_copy_on_write(directories: &[&Path]) {
    for directory in directories {
        if let Err(error) = in_place::write_new_files_in_place(directory) {
            tracing::warn!(
                folder = %directory.display(),
                %error,
                "cannot disable copy-on-write for the Raft log: this replica will stop if the disk fills up"
            );
        }
    }
}

/// Opens or creates the journal, and replays into RocksDB any batches that it may lack. Returns `None` if no journal
/// can be created.
fn recover_journal(
    db: &DB,
    directory: &Path,
    store: StoreId,
    options: &LogOptions,
) -> Result<Option<Journal>, Problem> {
    let (mut journal, batches) = match Journal::open(directory, store) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            match Journal::create(directory, options.journal).and_then(|()| Journal::open(directory, store)) {
                Ok(made) => made,
                Err(error) => {
                    // A replica must be able to start on a full disk, because it may be needed to free space.
                    tracing::warn!(%error, "cannot create a journal for the Raft log, so writes will be slower");
                    return Ok(None);
                }
            }
        }
        opened => opened?,
    };

    if !batches.is_empty() {
        replay_batches(db, &batches)?;
        db.flush_wal(true)?;
    }
    journal.clear()?;

    if in_place::copies_on_write(&File::open(directory.join("journal"))?)?
        && Journal::create(directory, options.journal).is_ok()
    {
        journal = Journal::open(directory, store)?.0;
    }
    Ok(Some(journal))
}

/// Replays the journal's batches into RocksDB. Batches only put and delete rows, so replaying one that RocksDB already
/// has is harmless.
pub(super) fn replay_batches(db: &DB, batches: &NumberedBatches) -> Result<(), Problem> {
    let found = read_required_row(db, row::HEAD_KEY, "head", HeadRow::decode)?.number;
    // Replay only the last contiguous run. A gap is a batch that bypassed the journal, and RocksDB synced all earlier
    // batches at that point.
    let is_gap = |pair: &[(u64, Vec<u8>)]| pair[0].0 + 1 != pair[1].0;
    let run = &batches[batches.windows(2).rposition(is_gap).map_or(0, |gap| gap + 1)..];
    let (Some((first, _)), Some((last, _))) = (run.first(), run.last()) else { return Ok(()) };
    if *last < found {
        return Ok(());
    }
    if found + 1 < *first {
        return Err(Problem::BatchesLost { sealed: first - 1, found });
    }
    for (_, batch) in run {
        db.write(WriteBatch::from_data(batch))?;
    }
    tracing::info!(first, last, found, "replayed the journal into the Raft log");
    Ok(())
}

pub(super) fn database_options(options: &LogOptions) -> Options {
    let mut settings = base_options();
    settings.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    settings.set_track_and_verify_wals_in_manifest(true);
    settings.set_write_buffer_size(options.write_buffer);
    settings.set_max_write_buffer_number(limits::MAX_WRITE_BUFFERS);
    settings.set_max_background_jobs(limits::MAX_BACKGROUND_JOBS);
    settings.set_max_log_file_size(limits::MAX_INFO_LOG_BYTES);
    settings.set_keep_log_file_num(limits::MAX_INFO_LOGS);
    settings.set_stats_dump_period_sec(0);
    with_incremental_sync(settings)
}

fn read_optional_row<T>(
    db: &DB,
    key: &[u8],
    name: &'static str,
    decode: impl FnOnce(&[u8]) -> Result<T, RowError>,
) -> Result<Option<T>, Problem> {
    let row = db.get_pinned(key)?;
    row.map(|row| decode(&row)).transpose().map_err(|error| Problem::Row { name, error })
}

fn read_required_row<T>(
    db: &DB,
    key: &[u8],
    name: &'static str,
    decode: impl FnOnce(&[u8]) -> Result<T, RowError>,
) -> Result<T, Problem> {
    read_optional_row(db, key, name, decode)?.ok_or(Problem::RowMissing(name))
}

fn read_vote(db: &DB, head: &HeadRow) -> Result<Option<Vote>, Problem> {
    let Some(row) = db.get_pinned(row::VOTE_KEY)? else {
        return if head.vote_checksum == 0 { Ok(None) } else { Err(Problem::RowMissing("vote")) };
    };
    let vote = row::decode_vote(&row).map_err(|error| Problem::Row { name: "vote", error })?;
    if row::vote_checksum(&row) == head.vote_checksum { Ok(Some(vote)) } else { Err(Problem::WrongVote) }
}

/// Hashes all stored entries in order and checks the result against the log's metadata in `head`. Returns an index of
/// the stored rows and the cache of the newest entries.
fn verify_hash_chain(db: &DB, head: &HeadRow, options: &LogOptions) -> Result<(VecDeque<EntryGroup>, Tail), Problem> {
    let mut groups = VecDeque::new();
    let mut tail = Tail::new(head.purged, options.tail_bytes);
    let ChainStart { first, mut chain } = head.anchor;
    let mut next = None;

    let begin = row::group_key(first);
    for item in db.iterator(IteratorMode::From(&begin, Direction::Forward)) {
        let (key, value) = item?;
        let Some(first) = row::group_first_index(&key) else { break };
        let broken = |index, reason: String| Problem::ChainBroken { index, reason };
        let (stored, bytes) = decode_group_row(Bytes::from(value)).map_err(|error| broken(first, error.to_string()))?;

        chain = chain.extend(&bytes);
        if chain != stored {
            return Err(broken(
                first,
                "the stored hash of these entries does not match their content and the preceding entries".to_owned(),
            ));
        }
        if next.is_some_and(|next| next != first) {
            return Err(broken(first, "the stored entries have a gap or an overlap".to_owned()));
        }

        let last = load_entry_group(first, bytes, &mut tail).map_err(|error| broken(first, error.to_string()))?;
        groups.push_back(EntryGroup { first, last, chain });
        next = Some(last + 1);
    }

    let end = head.last.map_or(0, |id| id.index);
    if chain != head.chain || tail.last() != head.last {
        let reason =
            format!("the stored entries end at {:?}, but the log's metadata expects {:?}", tail.last(), head.last);
        return Err(Problem::ChainBroken { index: tail.last().map_or(first, |id| id.index + 1).min(end), reason });
    }
    Ok((groups, tail))
}

/// Decodes the log entries of one database row into the cache `tail`, and returns the index of the last one.
fn load_entry_group(first: u64, mut bytes: Bytes, tail: &mut Tail) -> Result<u64, DecodeError> {
    let mut next = first;
    while !bytes.is_empty() {
        let entry: Entry = take_entry(&mut bytes)?;
        if entry.log_id.index != next {
            return Err(DecodeError::Unknown { what: "index order", value: entry.log_id.index });
        }
        next += 1;
        if tail.purged().is_none_or(|purged| entry.log_id.index > purged.index) {
            if tail.last().is_some_and(|last| last.index + 1 != entry.log_id.index) {
                return Err(DecodeError::Unknown { what: "index after a hole", value: entry.log_id.index });
            }
            tail.push(entry);
        }
    }
    tail.evict(next - 1);
    if next == first { Err(DecodeError::Short("a group's first entry")) } else { Ok(next - 1) }
}
