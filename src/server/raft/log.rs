//! Durable storage for a replica's Raft log and vote.
//!
//! The log has its own RocksDB instance, written by a single thread. openraft's core submits appends, votes,
//! truncations and purges without waiting for them. The writer thread takes all queued requests, writes them as one
//! batch, syncs once and completes the callbacks. Reads of recent entries are served from memory.
//!
//! ```text
//! core ── append, vote, … ──> queue ──> writer ──> journal, synced ──> callbacks ──> rows (RocksDB)
//!   └── at once ──> tail <── readers                    └──> seal (how many batches must be there)
//! ```
//!
//! A disk may lose or corrupt data, and RocksDB may mistake that for a torn tail. To detect this, groups of entries
//! form a hash chain, each batch writes a numbered head row, and the seal file counts the synced batches. An
//! inconsistent log fails to open with an [`OpenError`] that describes the damage, and its replica stays down until it
//! is replaced.
//!
//! # Invariants
//! * Flushed entries and saved votes survive any crash, or else the log fails to open.
//! * An entry can be read as soon as `append` returns.
//! * Any failed write or sync aborts the process.
//! * The writer's queue is bounded: `append` waits until there is room.

mod blocks;
mod chain;
mod disk;
pub(crate) mod encoding;
mod journal;
mod metrics;
mod open;
mod queue;
mod reader;
mod row;
mod salvage;
mod seal;
mod sizes;
pub(super) mod spare;
mod tail;
#[cfg(test)]
pub(in crate::raft) mod tests;
mod writer;

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, OnceLock, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use openraft::storage::{LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader as _};
use parking_lot::{Mutex, RwLock};
use remuda_registry::Frame;
use rocksdb::{DB, properties};

use self::chain::EncodedEntries;
use self::disk::LogStorage;
use self::queue::{CompletionSender, Queue, Request};
use self::seal::SealWriter;
use self::sizes::LogSizes;
use self::tail::Tail;
use self::writer::Writer;
use crate::raft::types::{Entry, EntryPayload, Identity, IoFlushed, LogId, TypeConfig, Vote};

pub(super) use self::disk::replace_lost_write_ahead_log;
pub(crate) use self::metrics::LogMetrics;
pub(crate) use self::open::{OpenError, Problem};
pub(crate) use self::queue::Progress;
pub(crate) use self::reader::LogReader;
pub(super) use self::salvage::SalvagedLog;

/// Tuning options for the Raft log. The defaults suit a cluster with a million workers.
#[derive(Debug, Clone)]
pub(crate) struct LogOptions {
    /// The number of bytes of entries to keep in memory after they have been written. Followers that lag by less than
    /// this cause no disk reads.
    pub tail_bytes: usize,
    /// The size of RocksDB's write buffer in bytes. Entries that are purged before the buffer is flushed never leave
    /// the write-ahead log.
    pub write_buffer: usize,
    /// The size in bytes of a newly created journal, the file in which writes are synced before they go to RocksDB. Its
    /// two halves are used in turn, and each should hold a full write batch.
    pub journal: u64,
    /// How long batches stay only in the journal, so that they can be written to RocksDB together.
    pub gathers_for: Duration,
}

impl Default for LogOptions {
    fn default() -> LogOptions {
        let gathers_for = Duration::from_millis(20);
        let journal = 12 << 20;
        #[cfg(test)]
        let journal = crate::raft::simulation::disk::adapt_journal_size(journal);
        LogOptions { tail_bytes: 32 << 20, write_buffer: 16 << 20, journal, gathers_for }
    }
}

/// The Raft log of one replica. Clones share the same log, which is closed when the last clone and the last reader are
/// dropped.
#[derive(Clone)]
pub(crate) struct LogStore {
    inner: Arc<Inner>,
}

/// A lightweight handle for monitoring the log's writer. It does not keep the log open.
#[derive(Clone)]
pub struct LogHandle {
    log: Weak<Inner>,
    db: Weak<DB>,
    damage: Arc<OnceLock<String>>,
    tail: Arc<RwLock<Tail>>,
    queue: Arc<Queue>,
    metrics: LogMetrics,
    committed_at_open: u64,
}

struct Inner {
    db: Arc<DB>,
    tail: Arc<RwLock<Tail>>,
    queue: Arc<Queue>,
    vote: Mutex<Option<Vote>>,
    committed: Mutex<Option<LogId>>,
    committed_at_open: u64,
    /// A description of the first damage that a read has found.
    damage: Arc<OnceLock<String>>,
    identity: Identity,
    metrics: LogMetrics,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl LogStore {
    /// Creates an empty log in `directory`, which must be missing or empty, and syncs it to disk.
    ///
    /// # Errors
    /// Returns an I/O error that wraps an [`OpenError`] if the directory is not empty or a write fails. Files that were
    /// already created are left behind.
    pub(crate) fn create(directory: &Path, identity: Identity) -> io::Result<()> {
        open::create(directory, &identity, &LogOptions::default()).map_err(io::Error::other)
    }

    /// Opens and verifies the log in `directory`. Blocks until the whole log has been read.
    ///
    /// # Errors
    /// Returns an [`OpenError`] that describes the problem. Damage is never repaired.
    pub(crate) fn open(directory: &Path, options: &LogOptions) -> Result<LogStore, OpenError> {
        let mut opened = open::open(directory, options)?;
        opened.seal.mark_open().map_err(|error| OpenError { folder: directory.to_owned(), problem: error.into() })?;

        let db = Arc::new(opened.db);
        let tail = Arc::new(RwLock::new(opened.tail));
        let queue = Arc::<Queue>::default();
        let sealer = Arc::new(SealWriter::new(opened.seal));
        let metrics = LogMetrics::default();

        let writer = Writer {
            db: Arc::clone(&db),
            disk: LogStorage::new(Arc::clone(&db), opened.journal, options.gathers_for),
            chain: opened.chain,
            queue: Arc::clone(&queue),
            tail: Arc::clone(&tail),
            sealer,
            metrics: metrics.clone(),
            unevicted: None,
        };
        let threads =
            writer.start().map_err(|error| OpenError { folder: directory.to_owned(), problem: error.into() })?;

        let inner = Inner {
            db,
            tail,
            queue,
            vote: Mutex::new(opened.vote),
            committed_at_open: opened.committed.map_or(0, |id| id.index),
            committed: Mutex::new(opened.committed),
            damage: Arc::default(),
            identity: opened.identity,
            metrics,
            threads: Mutex::new(threads),
        };
        Ok(LogStore { inner: Arc::new(inner) })
    }

    /// Returns the identity of the replica that owns this log.
    pub(crate) fn identity(&self) -> Identity {
        self.inner.identity
    }

    /// Returns `true` if this log has never held a vote or an entry.
    pub(crate) fn is_empty(&self) -> bool {
        self.inner.tail.read().last().is_none() && self.inner.vote.lock().is_none()
    }

    /// Returns the term of this replica's vote and the index of its last entry. Each is 0 if there is none.
    pub(crate) fn promises(&self) -> (u64, u64) {
        let term = self.inner.vote.lock().map_or(0, |vote| vote.leader_id.term);
        (term, self.inner.tail.read().last().map_or(0, |id| id.index))
    }

    /// Pauses the writer until [`LogStore::resume_writer`] is called, to simulate a process that dies before its queued
    /// requests are written.
    #[cfg(test)]
    pub(in crate::raft) fn pause_writer(&self) {
        self.inner.queue.pause();
    }

    /// Resumes the writer after [`LogStore::pause_writer`].
    #[cfg(test)]
    fn resume_writer(&self) {
        self.inner.queue.resume();
    }

    /// Returns a handle for monitoring the log's writer.
    pub(crate) fn handle(&self) -> LogHandle {
        LogHandle {
            log: Arc::downgrade(&self.inner),
            db: Arc::downgrade(&self.inner.db),
            damage: Arc::clone(&self.inner.damage),
            tail: Arc::clone(&self.inner.tail),
            queue: Arc::clone(&self.inner.queue),
            metrics: self.inner.metrics.clone(),
            committed_at_open: self.inner.committed_at_open,
        }
    }
}

impl LogHandle {
    /// Returns the numbers of submitted and completed write requests.
    pub(crate) fn progress(&self) -> Progress {
        self.queue.progress()
    }

    /// Returns the last index that was known to be committed when the log was opened. Entries up to it may have been
    /// applied in an earlier run.
    pub(crate) fn committed_at_open(&self) -> u64 {
        self.committed_at_open
    }

    /// Waits until every submitted truncation is on disk. Returns immediately if none is pending.
    ///
    /// # Errors
    /// Fails if the log is closing.
    pub(crate) async fn truncations_synced(&self) -> io::Result<()> {
        if !self.queue.has_pending_truncation() {
            return Ok(());
        }
        self.metrics.queued.inc();
        self.queue.submit_and_wait(Request::Sync).await
    }

    /// Returns how long the writer has had pending requests without completing any, or `None` if none are pending.
    pub(crate) fn stalled_for(&self) -> Option<Duration> {
        self.queue.stalled_for()
    }

    /// Returns the entries in `range` that the log holds and can read.
    pub(in crate::raft) async fn entries(&self, range: Range<u64>) -> Vec<Entry> {
        let Some(inner) = self.log.upgrade() else { return Vec::new() };
        LogReader { inner }.try_get_log_entries(range).await.unwrap_or_default()
    }

    /// Returns the log's database, or `None` if the log has been closed.
    pub(in crate::raft) fn database(&self) -> Option<Arc<DB>> {
        self.db.upgrade()
    }

    /// Describes the first damage that a read has found, if any.
    pub(in crate::raft) fn damage(&self) -> Option<String> {
        self.damage.get().cloned()
    }

    /// Calls `read` with the record of how many bytes the log's entries take, and returns its result.
    pub(in crate::raft) fn with_sizes<T>(&self, read: impl FnOnce(&LogSizes) -> T) -> T {
        read(&self.tail.read().sizes)
    }

    /// Deletes purged entries from the disk if the database takes more than `max_bytes`. A purge only marks them, and
    /// RocksDB would not delete them before much more has been written. This blocks, and may rewrite the other entries.
    ///
    /// Returns the index up to which the entries have been deleted, or `None` if nothing was done.
    pub(in crate::raft) fn reclaim_space(&self, max_bytes: u64) -> Option<u64> {
        let db = self.db.upgrade()?;
        let size = |property| db.property_int_value(property).ok().flatten().unwrap_or(0);
        if size(properties::TOTAL_SST_FILES_SIZE) + size(properties::CUR_SIZE_ALL_MEM_TABLES) <= max_bytes {
            return None;
        }

        // The latest purge may not have reached the database yet.
        let head = row::HeadRow::decode(&db.get(row::HEAD_KEY).ok()??).ok()?;
        db.compact_range(Some(row::GROUP_KEYS_START), Some(row::group_key(head.anchor.first)));
        head.purged.map(|id| id.index)
    }

    /// Returns the log's metrics.
    pub(crate) fn metrics(&self) -> &LogMetrics {
        &self.metrics
    }
}

impl Inner {
    fn submit(&self, request: Request) {
        self.metrics.queued.inc();
        self.queue.push(request);
    }

    async fn submit_and_wait(&self, request: impl FnOnce(CompletionSender) -> Request) -> Result<(), io::Error> {
        self.metrics.queued.inc();
        self.queue.submit_and_wait(request).await
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.queue.close();
        for thread in self.threads.get_mut().drain(..) {
            // A panic in the thread has already been reported. The log is still valid up to its last synced batch.
            let _ = thread.join();
        }
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogReader;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let tail = self.inner.tail.read();
        Ok(LogState { last_purged_log_id: tail.purged(), last_log_id: tail.last() })
    }

    async fn get_log_reader(&mut self) -> LogReader {
        LogReader { inner: Arc::clone(&self.inner) }
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let vote = *vote;
        debug_assert!(self.promises().0 <= vote.leader_id.term, "a replica never returns to an earlier term");
        self.inner.submit_and_wait(|done| Request::Vote { vote, done }).await?;
        *self.inner.vote.lock() = Some(vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        *self.inner.committed.lock() = committed;
        self.inner.queue.set_commit_index(committed);
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(*self.inner.committed.lock())
    }

    async fn append<I>(&mut self, entries: I, callback: IoFlushed) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        // Apply backpressure to openraft's core if the disk cannot keep up, because further work would only pile up.
        self.inner.queue.wait_for_room().await;
        let entries: Vec<Entry> = entries.into_iter().collect();
        let mut encoded = EncodedEntries::default();
        entries.iter().for_each(|entry| encoded.push(entry));
        let commands = entries.iter().map(command_count).sum();
        let mut tail = self.inner.tail.write();
        let generation = tail.generation();
        entries.into_iter().for_each(|entry| tail.push(entry));
        drop(tail);
        self.inner.submit(Request::Append { entries: encoded, commands, generation, flushed: callback });
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        let dropped = self.inner.tail.write().truncate(last_log_id);
        if let Some(last) = dropped {
            let index = |id: Option<LogId>| id.map(|id| id.index);
            debug_assert!(index(*self.inner.committed.lock()) <= index(last), "a committed entry is never truncated");
            self.inner.submit(Request::Truncate(last));
        }
        Ok(())
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        let dropped = self.inner.tail.write().purge(upto);
        if dropped {
            self.inner.submit(Request::Purge(upto));
        }
        Ok(())
    }
}

/// Returns the number of commands in `entry`.
fn command_count(entry: &Entry) -> u64 {
    match &entry.payload {
        EntryPayload::Normal(payload) => Frame::count(payload.bytes()).unwrap_or_default() as u64,
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    }
}
