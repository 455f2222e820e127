//! What the state machine shares with readers: the registry in memory, the open database, how far both are.
//!
//! Invariants
//! * `applied` is moved after memory holds the entry, and rows are read only after what memory has was written: so a
//!   caller that waited for a revision finds it in either.
//! * Only the state machine changes the registry.
//! * Batches reach the database in the order in which they were taken, each with the entry that it ends at.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock, RwLockWriteGuard};
use remuda_registry::{Changes, Digest, Revision, State};
use tokio::sync::{Notify, mpsc, watch};

use super::database::Database;
use super::folder::Folder;
use super::manifest::{self, SnapshotDir};
use super::record::AppliedRecord;
use super::rows::{RowReader, Rows};
use crate::failpoint;
use crate::raft::log::Progress;
use crate::raft::metrics::RaftMetrics;
use crate::raft::types::{Identity, LogId, Membership};
use crate::raft::view::Sink;
use crate::raft_runtime::run_blocking;

/// How far this replica has applied.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Applied {
    /// The last entry applied; zero before any.
    pub revision: Revision,
    /// Its term.
    pub term: u64,
}

/// The digest of this replica at a mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mark {
    /// The entry that is the mark.
    pub revision: Revision,
    /// The state's digest after it.
    pub digest: Digest,
}

mod limits {
    use std::ops::RangeInclusive;
    use std::time::Duration;

    /// How many changed rows are buffered under load before they are written: a few MB at least, tens of MB at most. If busy
    /// replicas buffer few, they write rows that soon change again or go, and all do so at the same moment.
    pub(super) const CHANGES: RangeInclusive<usize> = 16_384..=100_000;
    /// Within these bounds, as many are kept as can be taken in this time: apply and reads wait meanwhile. Rows of a million workers
    /// take longer than those of a few thousand, most of which are in the processor's cache.
    pub(super) const TAKING: Duration = Duration::from_millis(10);
    /// For how long: most requests' outcomes are forgotten by then, and most short returns are over. What is not written is
    /// applied again after a crash, which takes less than the time for which it was kept.
    pub(super) const KEPT: Duration = Duration::from_secs(1);
}

/// How far the database is.
pub(super) struct DatabaseProgress {
    /// The last entry whose rows it has.
    last: Option<LogId>,
    /// A batch was lost: no later one may follow it.
    failed: bool,
    /// Memory for the changes after the next.
    spare: Changes,
}

/// The state of one replica.
pub struct Shared {
    pub(super) folder: Folder,
    pub(super) identity: Identity,
    pub(super) hot: RwLock<State>,
    /// What `hot` stands at; changed only under its lock. Its digest is set when it is written.
    pub(super) record: Mutex<AppliedRecord>,
    /// Held while rows go from `hot` to the database.
    pub(super) written: Mutex<DatabaseProgress>,
    /// When rows were taken for the database last.
    taken_at: Mutex<Instant>,
    /// Changes of rows kept from the database.
    kept: AtomicUsize,
    /// Writes of rows that have begun.
    writes_begun: AtomicU64,
    /// Those that have succeeded.
    writes_done: AtomicU64,
    pub(super) open: RwLock<Open>,
    pub(super) applied: watch::Sender<Applied>,
    pub(crate) sink: Arc<dyn Sink>,
    pub(super) marks: mpsc::UnboundedSender<Mark>,
    /// Held while a snapshot is built or installed.
    pub(super) snapshots: tokio::sync::Mutex<()>,
    /// The newest complete snapshot on disk.
    pub(crate) newest: Mutex<Option<SnapshotDir>>,
    /// Since when a snapshot has been being installed, if one is.
    pub(crate) installing: Mutex<Option<Instant>>,
    /// Notified when the newest snapshot is of no use, or one was refused: another must be built.
    pub(crate) rebuild: Arc<Notify>,
    /// The next snapshot is built also while the disk is low: no follower could be caught up without it.
    pub(crate) snapshot_needed: AtomicBool,
    /// One was refused because the disk is low.
    pub(crate) snapshot_refused: AtomicBool,
    /// Held while a snapshot is received: one at a time, each may be as large as the disk has room for.
    pub(crate) receiving: tokio::sync::Mutex<()>,
    /// Below the disk reserve.
    pub(crate) disk_is_low: AtomicBool,
    /// Each entry is published with the registry's digest after it, not only digest marks.
    pub(crate) entry_digests: AtomicBool,
    /// Numbers the folders of snapshots in the making, within this run of the process.
    pub(super) attempts: AtomicU64,
    pub(super) metrics: RaftMetrics,
}

/// The database that counts.
pub(super) struct Open {
    pub(super) number: u64,
    pub(super) database: Arc<Database>,
    pub(super) reader: RowReader,
}

impl Open {
    pub(super) fn new(number: u64, database: Arc<Database>) -> io::Result<Open> {
        Ok(Open { number, reader: RowReader::start(Arc::clone(&database))?, database })
    }
}

impl Shared {
    /// Opens the state in `folder`: loads the database that counts, checks its digest, sweeps litter.
    ///
    /// # Errors
    /// Where the folder is not that of `identity`, or does not hold what it should.
    pub fn open(
        folder: Folder,
        identity: Identity,
        sink: Arc<dyn Sink>,
        marks: mpsc::UnboundedSender<Mark>,
    ) -> io::Result<Arc<Shared>> {
        let invalid = |text: String| io::Error::new(io::ErrorKind::InvalidData, text);
        let number = folder.current()?.ok_or_else(|| invalid("the state folder names no database".to_owned()))?;
        folder.sweep(number)?;
        let database = Arc::new(Database::open(&folder.database(number), false)?);
        match database.identity()? {
            Some(found) if found == identity => {}
            found => return Err(invalid(format!("the state belongs to {found:?}, the folder to {identity:?}"))),
        }
        let (state, record) = database.load()?;
        let applied = Applied {
            revision: Revision(record.revision()),
            term: record.last_applied.as_ref().map_or(0, crate::raft::types::term_of),
        };
        let newest = manifest::newest(&folder)?;
        let metrics = RaftMetrics::default();
        newest.iter().for_each(|newest| metrics.newest_snapshot(newest));
        sink.jumped(applied.revision);
        let shared = Shared {
            folder,
            identity,
            hot: RwLock::new(state),
            written: Mutex::new(DatabaseProgress {
                last: record.last_applied,
                failed: false,
                spare: Changes::default(),
            }),
            taken_at: Mutex::new(Instant::now()),
            kept: AtomicUsize::new(*limits::CHANGES.start()),
            writes_begun: AtomicU64::new(0),
            writes_done: AtomicU64::new(0),
            record: Mutex::new(record),
            open: RwLock::new(Open::new(number, database)?),
            applied: watch::Sender::new(applied),
            sink,
            marks,
            snapshots: tokio::sync::Mutex::new(()),
            newest: Mutex::new(newest),
            installing: Mutex::new(None),
            rebuild: Arc::default(),
            snapshot_needed: AtomicBool::new(false),
            snapshot_refused: AtomicBool::new(false),
            receiving: tokio::sync::Mutex::new(()),
            disk_is_low: AtomicBool::new(false),
            entry_digests: AtomicBool::new(false),
            attempts: AtomicU64::new(1),
            metrics,
        };
        Ok(Arc::new(shared))
    }

    /// Closes a state that no other task uses, and waits until its files are closed.
    pub fn close(self: Arc<Self>) {
        let mut database = Arc::clone(&self.open.read().database);
        drop(self);
        // The thread that reads its rows has it too, and ends now.
        while let Err(used) = Arc::try_unwrap(database) {
            database = used;
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Looks at the registry. Apply waits meanwhile: look at single keys only.
    pub fn read<T>(&self, look: impl FnOnce(&State) -> T) -> T {
        look(&self.hot.read())
    }

    /// As [`Shared::read`], for tasks of Raft's runtime: while apply has the registry, its thread does other things.
    pub(crate) fn read_blocking<T>(&self, look: impl FnOnce(&State) -> T) -> T {
        let hot = self.hot.try_read().unwrap_or_else(|| run_blocking(|| self.hot.read()));
        look(&hot)
    }

    /// The registry, to be changed. While it is read, which takes long if the kernel has stopped the reader's thread, Raft's
    /// thread runs other tasks.
    pub(super) fn change(&self) -> RwLockWriteGuard<'_, State> {
        self.hot.try_write().unwrap_or_else(|| run_blocking(|| self.hot.write()))
    }

    /// The last entry applied to memory, and the registry's digest after it.
    pub fn standing(&self) -> (Revision, Digest) {
        let hot = self.hot.read();
        (Revision(self.record.lock().revision()), hot.digest())
    }

    /// Whether the state machine should have rows written now.
    pub(super) fn rows_are_due(&self) -> bool {
        self.taken_at.lock().elapsed() >= limits::KEPT
            || self.read_blocking(State::changes_count) >= self.kept.load(Ordering::Relaxed)
    }

    /// Writes to the database, in one batch, what changed in memory since the last call.
    ///
    /// # Errors
    /// What RocksDB says. The replica must then stop: the state machine, which writes at least as often, hears it too.
    pub(super) fn write_rows(&self) -> io::Result<()> {
        self.write_rows_and(|| ())
    }

    /// As [`Shared::write_rows`]. `go_on` is called when memory may change again.
    pub(super) fn write_rows_and(&self, go_on: impl FnOnce()) -> io::Result<()> {
        let mut written = self.written.lock();
        if written.failed {
            return Err(io::Error::other("an earlier write to the state database failed"));
        }
        let (changes, record, database) = {
            let mut hot = self.hot.write();
            let mut record = self.record.lock();
            if record.last_applied == written.last {
                return Ok(());
            }
            let (count, began) = (hot.changes_count(), Instant::now());
            let changes = hot.swap_changes(std::mem::take(&mut written.spare));
            *self.taken_at.lock() = Instant::now();
            self.kept.store(changes_to_keep(count, began.elapsed()), Ordering::Relaxed);
            record.digest = hot.digest();
            (changes, record.clone(), Arc::clone(&self.open.read().database))
        };
        go_on();
        self.writes_begun.fetch_add(1, Ordering::Relaxed);
        failpoint::hit("state.apply.before_write");
        let done = database.write(&changes, &record);
        failpoint::hit("state.apply.after_write");
        self.writes_done.fetch_add(u64::from(done.is_ok()), Ordering::Relaxed);
        *written = DatabaseProgress { last: record.last_applied, failed: done.is_err(), spare: changes.emptied() };
        done
    }

    /// Writes of rows, for the guard: where nothing is to be applied, the state machine does not notice that one hangs or has failed.
    pub(crate) fn row_writes(&self) -> Progress {
        let [submitted, done] = [&self.writes_begun, &self.writes_done].map(|count| count.load(Ordering::Relaxed));
        Progress { submitted, done }
    }

    /// Makes everything that was applied durable, so that the next start has nothing to apply again.
    ///
    /// # Errors
    /// What RocksDB says.
    pub fn save(&self) -> io::Result<()> {
        self.write_rows()?;
        let database = Arc::clone(&self.open.read().database);
        database.flush()
    }

    /// The last membership applied.
    pub fn membership(&self) -> Membership {
        self.record.lock().membership.membership().clone()
    }

    /// The rows as they are now.
    ///
    /// # Errors
    /// What RocksDB says.
    pub async fn rows(self: &Arc<Self>) -> io::Result<Rows> {
        let last = self.record.lock().last_applied;
        if self.written.try_lock().is_none_or(|written| written.last < last) {
            let shared = Arc::clone(self);
            // A disk that does not follow must not keep the runtime's threads.
            tokio::task::spawn_blocking(move || shared.write_rows()).await.map_err(io::Error::other)??;
        }
        let reader = self.open.read().reader.clone();
        reader.take().await
    }

    /// How far this replica has applied.
    pub fn applied(&self) -> watch::Receiver<Applied> {
        self.applied.subscribe()
    }

    /// Figures of replication.
    pub fn metrics(&self) -> &RaftMetrics {
        &self.metrics
    }

    /// The folder for the next snapshot to be received.
    pub fn next_incoming(&self) -> std::path::PathBuf {
        self.folder.incoming(self.next_attempt())
    }

    pub(super) fn next_attempt(&self) -> u64 {
        self.attempts.fetch_add(1, Ordering::Relaxed)
    }
}

/// How many changes to keep from the database after so many took so long to take.
fn changes_to_keep(taken: usize, took: Duration) -> usize {
    let in_time = taken as f64 * limits::TAKING.as_secs_f64() / took.as_secs_f64();
    (in_time as usize).clamp(*limits::CHANGES.start(), *limits::CHANGES.end())
}

/// The cluster's id; empty before bootstrap.
pub(in crate::raft) fn cluster_of(state: &State) -> String {
    state.cluster().map_or_else(String::new, |cluster| cluster.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::tests::machine::{blank, fresh};

    #[test]
    fn the_state_machine_waits_for_rows_only_when_it_is_time_for_the_next() {
        use openraft::storage::RaftStateMachine as _;
        let (_guard, _log, mut machine, shared) = fresh();
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let mut apply = |index| {
            let entry = futures_util::stream::iter([Ok((blank(1, index), None))]);
            runtime.block_on(async { tokio::time::timeout(limits::KEPT / 4, machine.apply(entry)).await })
        };
        let writing = shared.written.lock();
        *shared.taken_at.lock() = Instant::now();
        apply(1).expect("it is not time").unwrap();
        *shared.taken_at.lock() -= limits::KEPT;
        assert!(apply(2).is_err(), "a write that hangs would go unnoticed");
        drop(writing);
        apply(3).expect("the disk is well again").unwrap();
    }

    #[test]
    fn no_more_changes_are_kept_than_can_be_taken_in_time() {
        let kept = |taken, millis| changes_to_keep(taken, Duration::from_millis(millis));
        assert_eq!([kept(20_000, 5), kept(40_000, 20)], [40_000, 20_000]);
        assert_eq!([kept(100_000, 1), kept(16_384, 100), kept(0, 0)], [100_000, 16_384, 16_384]);
    }

    #[test]
    fn rows_are_due_when_as_many_have_changed_as_are_kept() {
        use openraft::storage::RaftStateMachine as _;
        let (_guard, _log, mut machine, shared) = fresh();
        let entry = futures_util::stream::iter([Ok((blank(1, 1), None))]);
        tokio::runtime::Runtime::new().unwrap().block_on(machine.apply(entry)).unwrap();
        *shared.taken_at.lock() = Instant::now();
        assert!(!shared.rows_are_due());
        shared.kept.store(0, Ordering::Relaxed);
        assert!(shared.rows_are_due());
        shared.write_rows().unwrap();
        assert!(!shared.rows_are_due(), "the next ones would be written one by one");
    }

    #[test]
    fn rafts_thread_goes_on_while_the_registry_is_taken() {
        let (_guard, _log, _machine, shared) = fresh();
        let raft = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        for writes in [false, true] {
            let (done, is_done) = std::sync::mpsc::channel();
            let taken = shared.hot.write();
            let waits = Arc::clone(&shared);
            let task = raft.spawn(async move {
                tokio::spawn(async move { done.send(()).unwrap() });
                if writes { drop(waits.change()) } else { waits.read_blocking(|_| ()) }
            });
            is_done.recv_timeout(std::time::Duration::from_secs(10)).expect("its only thread waits");
            drop(taken);
            raft.block_on(task).unwrap();
        }
    }

    #[tokio::test]
    async fn no_batch_follows_one_that_was_lost() {
        use openraft::storage::RaftStateMachine as _;
        let (_guard, _log, mut machine, shared) = fresh();
        let good = Arc::clone(&shared.open.read().database);
        shared.open.write().database = Arc::new(Database::frozen(good.path()).unwrap());
        // On a slow machine it is time for the state machine itself to write.
        drop(machine.apply(futures_util::stream::iter([Ok((blank(1, 1), None))])).await);
        shared.write_rows().unwrap_err();
        shared.open.write().database = Arc::clone(&good);
        drop(machine.apply(futures_util::stream::iter([Ok((blank(1, 2), None))])).await);
        shared.write_rows().unwrap_err();
        assert!(shared.rows().await.is_err(), "rows without those of the first entry");
        assert_eq!(shared.row_writes(), Progress { submitted: 1, done: 0 }, "an idle replica would go on");
        assert_eq!(good.applied().unwrap().revision(), 0);
    }
}
