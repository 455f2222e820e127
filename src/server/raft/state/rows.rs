//! Consistent reads of the state database at one revision, for listings, past events and other data that is not in
//! memory.
//!
//! A RocksDB snapshot borrows its database, so one thread per open database owns both. It holds every snapshot that is
//! in use and runs their reads one at a time. Reading a page of rows is quick, and Tokio's workers never wait for the
//! disk.
//!
//! # Invariants
//! * All reads through one [`Rows`] see the revision that `revision()` returns.
//! * A snapshot lives no longer than the call or the [`Rows`] that it was taken for.
//! * When the last handle to a replaced database is dropped, its thread exits and its directory is deleted.

use std::collections::HashMap;
use std::io;
use std::mem::DropGuard;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use remuda_registry::Revision;
use rocksdb::{DB, Direction, IteratorMode, ReadOptions, Snapshot};
use tokio::sync::oneshot;

use super::database::{Database, storage};
use super::record::{APPLIED_KEY, AppliedRecord};

/// A row: key and value.
pub type Row = (Vec<u8>, Vec<u8>);

/// The values of several keys, with `None` for each key that does not exist.
type OptionalRowValues = Vec<Option<Vec<u8>>>;

enum RowRequest {
    /// Takes a RocksDB snapshot with this id and replies with its revision.
    Take(u64, oneshot::Sender<io::Result<Revision>>),
    Get(u64, Vec<Vec<u8>>, oneshot::Sender<io::Result<OptionalRowValues>>),
    Scan(u64, ScanRange, oneshot::Sender<io::Result<Vec<Row>>>),
    Release(u64),
    /// Stops the reader thread and RocksDB's background work. The database cannot be used afterward.
    Stop,
}

struct ScanRange {
    from: Vec<u8>,
    until: Vec<u8>,
    limit: usize,
    direction: Direction,
}

/// The number of reader threads in this process that still hold their database.
static READER_THREADS: Mutex<usize> = Mutex::new(0);
static READER_EXITED: Condvar = Condvar::new();
/// The request queues of the reader threads in this process.
static READER_QUEUES: Mutex<Vec<Weak<mpsc::Sender<RowRequest>>>> = Mutex::new(Vec::new());

/// Stops all reader threads before the process exits, and waits up to `limit` for them to release their databases.
///
/// RocksDB aborts a process that exits while a database is being closed or compacted. A reader thread that holds the
/// last handle closes its database. The parts of a replica refer to each other and so keep a handle, in which case the
/// thread only ends the database's background work.
pub fn wait_until_closed(limit: Duration) {
    for requests in READER_QUEUES.lock().iter().filter_map(Weak::upgrade) {
        // The thread may already have exited.
        let _ = requests.send(RowRequest::Stop);
    }
    READER_EXITED.wait_while_for(&mut READER_THREADS.lock(), |running| *running > 0, limit);
}

/// Waits until the reader threads that have no handle left have released their databases.
#[cfg(test)]
pub(in crate::raft) fn wait_for_unused_readers() {
    let used = READER_QUEUES.lock().iter().filter(|queue| queue.strong_count() > 0).count();
    READER_EXITED.wait_while(&mut READER_THREADS.lock(), |running| *running > used);
}

/// A handle to the thread that takes and reads snapshots of one open database.
#[derive(Clone)]
pub(crate) struct RowReader {
    requests: Arc<mpsc::Sender<RowRequest>>,
    next: Arc<AtomicU64>,
}

impl RowReader {
    /// Starts the thread that reads `database`.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub(crate) fn start(database: Arc<Database>) -> io::Result<RowReader> {
        let (requests, queue) = mpsc::channel();
        *READER_THREADS.lock() += 1;
        let running = DropGuard::new((), |()| {
            *READER_THREADS.lock() -= 1;
            READER_EXITED.notify_all();
        });
        std::thread::Builder::new().name("rows".to_owned()).spawn(move || {
            serve(&database, &queue);
            drop(database);
            drop(running);
        })?;

        let requests = Arc::new(requests);
        let mut queues = READER_QUEUES.lock();
        queues.retain(|queue| queue.strong_count() > 0);
        queues.push(Arc::downgrade(&requests));
        Ok(RowReader { requests, next: Arc::new(AtomicU64::new(1)) })
    }

    /// Returns a consistent view of all current rows.
    ///
    /// # Errors
    /// Returns any RocksDB error.
    pub(crate) async fn take(&self) -> io::Result<Rows> {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        // Create the guard before sending the request, so that the snapshot is released even if the caller is cancelled
        // or gets an error.
        let held = SnapshotGuard { number, requests: self.requests.clone() };
        let revision = send_request(&self.requests, |reply| RowRequest::Take(number, reply)).await?;
        Ok(Rows { held: Arc::new(held), revision })
    }
}

/// A view of the database's rows at one revision. It is cheap to clone, but prevents compaction from freeing disk
/// space, so avoid holding it longer than necessary.
#[derive(Clone)]
pub struct Rows {
    held: Arc<SnapshotGuard>,
    revision: Revision,
}

/// A guard that releases a snapshot on the reader thread when it is dropped.
struct SnapshotGuard {
    number: u64,
    requests: Arc<mpsc::Sender<RowRequest>>,
}

impl Rows {
    /// Returns the revision that all reads through this view see.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the value of the row `key`, or `None` if it does not exist.
    ///
    /// # Errors
    /// Returns any RocksDB error.
    pub async fn get(&self, key: Vec<u8>) -> io::Result<Option<Vec<u8>>> {
        Ok(self.get_many(vec![key]).await?.pop().flatten())
    }

    /// Returns the value of each of these rows, or `None` for one that does not exist.
    ///
    /// # Errors
    /// Returns any RocksDB error.
    pub(crate) async fn get_many(&self, keys: Vec<Vec<u8>>) -> io::Result<OptionalRowValues> {
        send_request(&self.held.requests, |reply| RowRequest::Get(self.held.number, keys, reply)).await
    }

    /// Returns up to `limit` rows with `from <= key < until`, in key order.
    ///
    /// # Errors
    /// Returns any RocksDB error.
    pub async fn scan(&self, from: Vec<u8>, until: Vec<u8>, limit: usize) -> io::Result<Vec<Row>> {
        self.scan_range(ScanRange { from, until, limit, direction: Direction::Forward }).await
    }

    /// Returns the last `limit` rows with `from <= key < until`, in reverse key order.
    ///
    /// # Errors
    /// Returns any RocksDB error.
    pub(crate) async fn scan_backward(&self, from: Vec<u8>, until: Vec<u8>, limit: usize) -> io::Result<Vec<Row>> {
        self.scan_range(ScanRange { from, until, limit, direction: Direction::Reverse }).await
    }

    async fn scan_range(&self, range: ScanRange) -> io::Result<Vec<Row>> {
        send_request(&self.held.requests, |reply| RowRequest::Scan(self.held.number, range, reply)).await
    }
}

impl Drop for SnapshotGuard {
    fn drop(&mut self) {
        // The send fails only if the thread has exited, in which case there is nothing to release.
        let _ = self.requests.send(RowRequest::Release(self.number));
    }
}

async fn send_request<T>(
    requests: &mpsc::Sender<RowRequest>,
    request: impl FnOnce(oneshot::Sender<io::Result<T>>) -> RowRequest,
) -> io::Result<T> {
    let (reply, answer) = oneshot::channel();
    let gone = || io::Error::other("the reader thread of the state database has exited");
    requests.send(request(reply)).map_err(|_| gone())?;
    answer.await.map_err(|_| gone())?
}

fn serve(database: &Database, queue: &mpsc::Receiver<RowRequest>) {
    let db = database.db();
    let mut held: HashMap<u64, Snapshot<'_>> = HashMap::new();
    let record_damage = |error: &io::Error| database.record_if_damaged(error);

    // Errors from sending replies are ignored, because they only mean that the caller has stopped waiting.
    for request in queue {
        match request {
            RowRequest::Take(number, reply) => {
                let snapshot = db.snapshot();
                let _ = reply.send(revision_of(&snapshot).inspect_err(record_damage));
                held.insert(number, snapshot);
            }
            RowRequest::Get(number, keys, reply) => {
                let values = match held.get(&number) {
                    Some(snapshot) => snapshot.multi_get(keys).into_iter().map(|it| it.map_err(storage)).collect(),
                    None => Ok(vec![None; keys.len()]),
                };
                let _ = reply.send(values.inspect_err(record_damage));
            }
            RowRequest::Scan(number, range, reply) => {
                let rows = held.get(&number).map_or_else(|| Ok(Vec::new()), |snapshot| scan(snapshot, range));
                let _ = reply.send(rows.inspect_err(record_damage));
            }
            RowRequest::Release(number) => drop(held.remove(&number)),
            RowRequest::Stop => return db.cancel_all_background_work(true),
        }
    }
}

fn revision_of(snapshot: &Snapshot<'_>) -> io::Result<Revision> {
    let row = snapshot.get(APPLIED_KEY).map_err(storage)?;
    let record = row.map_or_else(|| Ok(AppliedRecord::default()), |bytes| AppliedRecord::decode(&bytes))?;
    Ok(Revision(record.revision()))
}

fn scan(snapshot: &rocksdb::SnapshotWithThreadMode<'_, DB>, range: ScanRange) -> io::Result<Vec<Row>> {
    let mut options = ReadOptions::default();
    options.set_iterate_upper_bound(range.until);
    let start = match range.direction {
        Direction::Forward => IteratorMode::From(&range.from, Direction::Forward),
        Direction::Reverse => {
            options.set_iterate_lower_bound(range.from);
            IteratorMode::End
        }
    };

    let rows = snapshot.iterator_opt(start, options);
    rows.take(range.limit).map(|row| row.map(|(key, value)| (key.into(), value.into())).map_err(storage)).collect()
}

#[cfg(test)]
mod tests {
    use remuda_registry::Changes;

    use super::*;
    use crate::raft::types::log_id;

    fn at(index: u64) -> AppliedRecord {
        AppliedRecord { last_applied: Some(log_id(1, index)), ..Default::default() }
    }

    #[tokio::test]
    async fn a_view_stays_at_its_revision() {
        let temporary = tempfile::tempdir().unwrap();
        let database = Arc::new(Database::open(temporary.path(), true).unwrap());
        let reader = RowReader::start(Arc::clone(&database)).unwrap();
        let put = |key: &str, value: &str| database.db().put(key, value).unwrap();
        [("a1", "x"), ("a2", "y"), ("b1", "z")].into_iter().for_each(|(key, value)| put(key, value));
        database.write(&Changes::default(), &at(5)).unwrap();
        let rows = reader.take().await.unwrap();
        put("a1", "new");
        database.db().delete("a2").unwrap();
        database.write(&Changes::default(), &at(6)).unwrap();
        assert_eq!(rows.revision(), Revision(5));
        assert_eq!(rows.get(b"a1".to_vec()).await.unwrap(), Some(b"x".to_vec()));
        let page = rows.scan(b"a".to_vec(), b"b".to_vec(), 10).await.unwrap();
        assert_eq!(page, [(b"a1".to_vec(), b"x".to_vec()), (b"a2".to_vec(), b"y".to_vec())]);
        assert_eq!(rows.scan(b"a".to_vec(), b"c".to_vec(), 1).await.unwrap().len(), 1);
        let backward = rows.scan_backward(b"a2".to_vec(), b"b1".to_vec(), 10).await.unwrap();
        assert_eq!(backward, [(b"a2".to_vec(), b"y".to_vec())]);
        let later = reader.take().await.unwrap();
        assert_eq!((later.revision(), later.get(b"a2".to_vec()).await.unwrap()), (Revision(6), None));
    }

    #[tokio::test]
    async fn cancelled_call_releases_its_snapshot() {
        let temporary = tempfile::tempdir().unwrap();
        let database = Arc::new(Database::open(temporary.path(), true).unwrap());
        let reader = RowReader::start(Arc::clone(&database)).unwrap();
        let held = || database.db().property_int_value("rocksdb.num-snapshots").unwrap().unwrap();
        for _ in 0..20 {
            let mut take = Box::pin(reader.take());
            // Poll once to send the request, then drop the future without reading the reply.
            let _ = futures_util::poll!(&mut take);
            drop(take);
        }
        let rows = reader.take().await.unwrap();
        assert_eq!(held(), 1, "requests run in order, so the other snapshots must have been released");
        drop(rows);
        // The reply to another request arrives only after the release has been processed.
        drop(reader.take().await.unwrap());
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(10);
        while held() > 0 {
            assert!(std::time::Instant::now() < deadline, "a snapshot was not released");
            tokio::task::yield_now().await;
        }
    }
}
