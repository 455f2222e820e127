//! The Raft log: what a replica has promised, on disk, in an order that survives its death.
//!
//! It has a RocksDB instance of its own, written by one thread. openraft's core submits appends, votes, truncations and
//! purges and goes on; the thread takes all that has gathered, writes one batch, syncs once and completes the callbacks.
//! Readers are served from memory.
//!
//! ```text
//! core ── append, vote, … ──> queue ──> writer ──> journal, synced ──> callbacks ──> rows (RocksDB)
//!   └── at once ──> tail <── readers                    └──> seal (how many batches must be there)
//! ```
//!
//! A disk may lose or change what it was given, and RocksDB may take that for a torn tail. So groups of entries are
//! chained, each batch carries a numbered head row, and the seal counts the synced batches; a log that does not add up
//! does not open ([`OpenError`] says what is damaged), and its replica stays out until it is replaced.
//!
//! Invariants
//! * What was reported as flushed, and a vote that was saved, is there after any crash, or the log does not open.
//! * An entry can be read from the moment `append` returns.
//! * Any write or sync that fails ends the process.
//! * What waits for the writer is bounded: `append` waits for room.
//!
//! Never here: what an entry means; timers; openraft's serde as a format.

mod blocks;
mod chain;
mod disk;
pub mod encoding;
mod journal;
mod metrics;
mod open;
mod queue;
mod reader;
mod row;
mod seal;
mod spare;
mod tail;
#[cfg(test)]
pub(in crate::raft) mod tests;
mod writer;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use openraft::OptionalSend;
use openraft::storage::{LogState, RaftLogStorage};
use parking_lot::{Mutex, RwLock};
use remuda_registry::Frame;
use rocksdb::DB;

use self::chain::EncodedEntries;
use self::disk::Disk;
use self::queue::{Done, Queue, Request};
use self::seal::Sealer;
use self::tail::Tail;
use self::writer::Writer;
use crate::raft::types::{Entry, EntryPayload, Identity, IoFlushed, LogId, TypeConfig, Vote};

pub use self::metrics::LogMetrics;
pub use self::open::{OpenError, Problem};
pub use self::queue::Progress;
pub use self::reader::LogReader;
pub use self::row::RowError;
pub use self::seal::SealError;

/// What may be chosen about a log; the defaults fit a replica of a million workers.
#[derive(Debug, Clone)]
pub struct LogOptions {
    /// Bytes of entries that stay in memory after they are on disk: followers that lag less read no disk.
    pub tail_bytes: usize,
    /// Bytes that RocksDB gathers before it makes a file of them. Entries purged before then never leave the
    /// write-ahead log.
    pub write_buffer: usize,
    /// Bytes of the journal, if it is to be made: each half takes a full batch, and it is little for any disk.
    pub journal: u64,
    /// So long RocksDB waits for batches that the journal has, to get them as one.
    pub gathers_for: Duration,
    /// For how long after the opening more of these files may gather than at other times: a start needs processors and disk for
    /// what clients wait for.
    pub settles_in: Duration,
}

impl Default for LogOptions {
    fn default() -> LogOptions {
        // A million workers are loaded, and a leader is elected, in less.
        let settles_in = Duration::from_secs(30);
        let gathers_for = Duration::from_millis(20);
        LogOptions { tail_bytes: 64 << 20, write_buffer: 64 << 20, journal: 12 << 20, gathers_for, settles_in }
    }
}

/// The log of one replica. Clones are the same log; it is closed when the last of them and of its readers is dropped.
#[derive(Clone)]
pub struct LogStore {
    inner: Arc<Inner>,
}

/// A cheap view of a log's writer for guards and metrics; does not keep the log open.
#[derive(Clone)]
pub struct LogHandle {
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
    identity: Identity,
    metrics: LogMetrics,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl LogStore {
    /// Makes an empty log in `folder`, which is absent or empty, and syncs it with the folder.
    ///
    /// # Errors
    /// An [`OpenError`] inside, if the folder is not empty or the file system refuses; what was made by then stays.
    pub fn create(folder: &Path, identity: Identity) -> io::Result<()> {
        open::create(folder, &identity, &LogOptions::default()).map_err(io::Error::other)
    }

    /// Opens and verifies the log in `folder`. Blocks for the time that reading all of it takes.
    ///
    /// # Errors
    /// [`OpenError`] says what is damaged; nothing was repaired.
    pub fn open(folder: &Path, options: &LogOptions) -> Result<LogStore, OpenError> {
        let mut opened = open::open(folder, options)?;
        opened.seal.begin().map_err(|error| OpenError { folder: folder.to_owned(), problem: error.into() })?;
        let (db, tail) = (Arc::new(opened.db), Arc::new(RwLock::new(opened.tail)));
        let (queue, sealer, metrics) =
            (Arc::<Queue>::default(), Arc::new(Sealer::new(opened.seal)), LogMetrics::default());
        let writer = Writer {
            db: Arc::clone(&db),
            disk: Disk::new(Arc::clone(&db), opened.journal, options.gathers_for),
            chain: opened.chain,
            queue: Arc::clone(&queue),
            tail: Arc::clone(&tail),
            sealer: Arc::clone(&sealer),
            metrics: metrics.clone(),
            settled_at: Some(Instant::now() + options.settles_in),
            unevicted: None,
        };
        let sync_seal = move || {
            if let Err(error) = sealer.run() {
                writer::abort("cannot sync the Raft log's seal file", &error);
            }
        };
        let spawn = |name: &str, body: Box<dyn FnOnce() + Send>| {
            let thread = thread::Builder::new().name(name.to_owned()).spawn(body);
            thread.map_err(|error| OpenError { folder: folder.to_owned(), problem: error.into() })
        };
        // The seal's thread first: should the other fail to start, it has nothing to do and ends with the process.
        let threads = vec![spawn("log-seal", Box::new(sync_seal))?, spawn("log-writer", Box::new(|| writer.run()))?];
        let inner = Inner {
            db,
            tail,
            queue,
            vote: Mutex::new(opened.vote),
            committed_at_open: opened.committed.map_or(0, |id| id.index),
            committed: Mutex::new(opened.committed),
            identity: opened.identity,
            metrics,
            threads: Mutex::new(threads),
        };
        Ok(LogStore { inner: Arc::new(inner) })
    }

    /// Whose log this is.
    pub fn identity(&self) -> Identity {
        self.inner.identity
    }

    /// Whether this log never held anything: no vote, no entry, nothing purged.
    pub fn is_empty(&self) -> bool {
        self.inner.tail.read().last().is_none() && self.inner.vote.lock().is_none()
    }

    /// The highest term in which this replica has promised anything, and the index of its last entry.
    pub fn promises(&self) -> (u64, u64) {
        let term = self.inner.vote.lock().map_or(0, |vote| vote.leader_id.term);
        (term, self.inner.tail.read().last().map_or(0, |id| id.index))
    }

    /// From now on nothing is written any more, as if the process had died before the writer came to it, unless
    /// [`LogStore::go_on`] lets it go on.
    #[cfg(test)]
    pub(in crate::raft) fn stand_still(&self) {
        self.inner.queue.lose();
    }

    /// The writer goes on after [`LogStore::stand_still`].
    #[cfg(test)]
    fn go_on(&self) {
        self.inner.queue.find();
    }

    /// A view for guards and metrics.
    pub fn handle(&self) -> LogHandle {
        let (queue, metrics) = (Arc::clone(&self.inner.queue), self.inner.metrics.clone());
        LogHandle { queue, metrics, committed_at_open: self.inner.committed_at_open }
    }
}

impl LogHandle {
    /// How many requests were submitted and finished.
    pub fn progress(&self) -> Progress {
        self.queue.progress()
    }

    /// The last index that was known to be committed when the log was opened: entries up to it may have been applied before.
    pub fn committed_at_open(&self) -> u64 {
        self.committed_at_open
    }

    /// Waits until every truncation that was submitted is on disk. Costs a look where none is on its way.
    ///
    /// # Errors
    /// Where the log is closing.
    pub async fn truncations_synced(&self) -> io::Result<()> {
        if !self.queue.truncates() {
            return Ok(());
        }
        self.metrics.queued.inc();
        self.queue.ask(Request::Sync).await
    }

    /// For how long the writer has finished nothing although something waits; `None` while nothing waits.
    pub fn stalled_for(&self) -> Option<Duration> {
        self.queue.stalled_for()
    }

    /// The log's metrics.
    pub fn metrics(&self) -> &LogMetrics {
        &self.metrics
    }
}

impl Inner {
    fn submit(&self, request: Request) {
        self.metrics.queued.inc();
        self.queue.push(request);
    }

    async fn ask(&self, request: impl FnOnce(Done) -> Request) -> Result<(), io::Error> {
        self.metrics.queued.inc();
        self.queue.ask(request).await
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.queue.close();
        for thread in self.threads.get_mut().drain(..) {
            // A panic there is a bug that was already reported; the log is as good as its last synced batch.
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
        self.inner.ask(|done| Request::Vote { vote, done }).await?;
        *self.inner.vote.lock() = Some(vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        *self.inner.committed.lock() = committed;
        self.inner.queue.note_committed(committed);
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
        // The core waits here when the disk does not follow: what it would take on meanwhile would only gather.
        self.inner.queue.room().await;
        let entries: Vec<Entry> = entries.into_iter().collect();
        let mut encoded = EncodedEntries::default();
        entries.iter().for_each(|entry| encoded.push(entry));
        let commands = entries.iter().map(commands_of).sum();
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

/// Commands in one entry.
fn commands_of(entry: &Entry) -> u64 {
    match &entry.payload {
        EntryPayload::Normal(payload) => Frame::count(payload.bytes()).unwrap_or_default() as u64,
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    }
}
