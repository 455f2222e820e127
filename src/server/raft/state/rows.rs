//! Reads of the durable copy as it stood at one revision: for lists, old events, and what is not in memory.
//!
//! A RocksDB snapshot borrows its database, so one thread per open database owns both: it holds every snapshot that is
//! in use, and runs their reads one after another. A page of rows is short work, and Tokio's workers never wait for a disk.
//!
//! Invariants
//! * All reads of one [`Rows`] see the same revision, and `revision()` names it.
//! * A snapshot lives no longer than the call or the [`Rows`] that it was taken for.
//! * When the last handle to a replaced database is gone its thread ends, and its folder with it.
//!
//! Never here: what rows mean; which pages are kept, for how long (the services).

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use remuda_registry::Revision;
use rocksdb::{DB, Direction, IteratorMode, ReadOptions, Snapshot};
use tokio::sync::oneshot;

use super::database::{Database, storage};
use super::record::{APPLIED_KEY, AppliedRecord};

/// A row: key and value.
pub type Row = (Vec<u8>, Vec<u8>);

enum RowRequest {
    /// Take a snapshot under this number and say which revision it is of.
    Take(u64, oneshot::Sender<io::Result<Revision>>),
    Get(u64, Vec<u8>, oneshot::Sender<io::Result<Option<Vec<u8>>>>),
    Scan(u64, Range, oneshot::Sender<io::Result<Vec<Row>>>),
    Release(u64),
}

struct Range {
    from: Vec<u8>,
    until: Vec<u8>,
    limit: usize,
}

/// How many threads of this process still have their database.
static RUNNING: Mutex<usize> = Mutex::new(0);
static ENDED: Condvar = Condvar::new();

/// One of them, until this is dropped.
struct Running;

impl Running {
    fn begin() -> Self {
        *RUNNING.lock() += 1;
        Self
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        *RUNNING.lock() -= 1;
        ENDED.notify_all();
    }
}

/// Waits until all these threads have let go of their databases, for this long at most. Such a thread is mostly the last to have
/// one, and closes it after all tasks have ended. RocksDB aborts a process that ends meanwhile.
pub fn wait_until_closed(limit: Duration) {
    ENDED.wait_while_for(&mut RUNNING.lock(), |running| *running > 0, limit);
}

/// Takes snapshots of one open database.
#[derive(Clone)]
pub struct RowReader {
    requests: mpsc::Sender<RowRequest>,
    next: Arc<AtomicU64>,
}

impl RowReader {
    /// Starts the thread that reads `database`.
    ///
    /// # Errors
    /// When no thread can be started.
    pub fn start(database: Arc<Database>) -> io::Result<RowReader> {
        let (requests, queue) = mpsc::channel();
        let running = Running::begin();
        std::thread::Builder::new().name("rows".to_owned()).spawn(move || {
            serve(&database, &queue);
            drop(database);
            drop(running);
        })?;
        Ok(RowReader { requests, next: Arc::new(AtomicU64::new(1)) })
    }

    /// A view of all rows as they are now.
    ///
    /// # Errors
    /// What RocksDB says.
    pub async fn take(&self) -> io::Result<Rows> {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        // Made before it is asked for: a caller that gives up waiting, or gets an error, releases what was taken meanwhile.
        let held = Held { number, requests: self.requests.clone() };
        let revision = ask(&self.requests, |reply| RowRequest::Take(number, reply)).await?;
        Ok(Rows { held: Arc::new(held), revision })
    }
}

/// The rows at one revision. Cheap to clone; keeps disk space that compaction would free, so keep it for long only on
/// purpose.
#[derive(Clone)]
pub struct Rows {
    held: Arc<Held>,
    revision: Revision,
}

/// A snapshot that the thread holds, or will once it comes to it; released when this is dropped.
struct Held {
    number: u64,
    requests: mpsc::Sender<RowRequest>,
}

impl Rows {
    /// The revision that all reads see.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// The value of one row.
    ///
    /// # Errors
    /// What RocksDB says.
    pub async fn get(&self, key: Vec<u8>) -> io::Result<Option<Vec<u8>>> {
        ask(&self.held.requests, |reply| RowRequest::Get(self.held.number, key, reply)).await
    }

    /// At most `limit` rows with `from <= key < until`, in the order of their keys.
    ///
    /// # Errors
    /// What RocksDB says.
    pub async fn scan(&self, from: Vec<u8>, until: Vec<u8>, limit: usize) -> io::Result<Vec<Row>> {
        ask(&self.held.requests, |reply| RowRequest::Scan(self.held.number, Range { from, until, limit }, reply)).await
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        // The thread may have ended with its process; nothing is held then.
        let _ = self.requests.send(RowRequest::Release(self.number));
    }
}

async fn ask<T>(
    requests: &mpsc::Sender<RowRequest>,
    request: impl FnOnce(oneshot::Sender<io::Result<T>>) -> RowRequest,
) -> io::Result<T> {
    let (reply, answer) = oneshot::channel();
    let gone = || io::Error::other("the reader of the state database has ended");
    requests.send(request(reply)).map_err(|_| gone())?;
    answer.await.map_err(|_| gone())?
}

fn serve(database: &Database, queue: &mpsc::Receiver<RowRequest>) {
    let db = database.db();
    let mut held: HashMap<u64, Snapshot<'_>> = HashMap::new();
    // A reader that was dropped meanwhile does not hear its answer; that is fine.
    for request in queue {
        match request {
            RowRequest::Take(number, reply) => {
                let snapshot = db.snapshot();
                let _ = reply.send(revision_of(&snapshot));
                held.insert(number, snapshot);
            }
            RowRequest::Get(number, key, reply) => {
                let value = held.get(&number).map_or(Ok(None), |snapshot| snapshot.get(key).map_err(storage));
                let _ = reply.send(value);
            }
            RowRequest::Scan(number, range, reply) => {
                let rows = held.get(&number).map_or_else(|| Ok(Vec::new()), |snapshot| scan(snapshot, range));
                let _ = reply.send(rows);
            }
            RowRequest::Release(number) => drop(held.remove(&number)),
        }
    }
}

fn revision_of(snapshot: &Snapshot<'_>) -> io::Result<Revision> {
    let row = snapshot.get(APPLIED_KEY).map_err(storage)?;
    let record = row.map_or_else(|| Ok(AppliedRecord::default()), |bytes| AppliedRecord::decode(&bytes))?;
    Ok(Revision(record.revision()))
}

fn scan(snapshot: &rocksdb::SnapshotWithThreadMode<'_, DB>, range: Range) -> io::Result<Vec<Row>> {
    let mut options = ReadOptions::default();
    options.set_iterate_upper_bound(range.until);
    let rows = snapshot.iterator_opt(IteratorMode::From(&range.from, Direction::Forward), options);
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
        let later = reader.take().await.unwrap();
        assert_eq!((later.revision(), later.get(b"a2".to_vec()).await.unwrap()), (Revision(6), None));
    }

    #[tokio::test]
    async fn a_call_that_is_given_up_leaves_no_snapshot() {
        let temporary = tempfile::tempdir().unwrap();
        let database = Arc::new(Database::open(temporary.path(), true).unwrap());
        let reader = RowReader::start(Arc::clone(&database)).unwrap();
        let held = || database.db().property_int_value("rocksdb.num-snapshots").unwrap().unwrap();
        for _ in 0..20 {
            let mut take = Box::pin(reader.take());
            // Asked for; an answer is never looked at.
            let _ = futures_util::poll!(&mut take);
            drop(take);
        }
        let rows = reader.take().await.unwrap();
        assert_eq!(held(), 1, "requests are done in order: the others were released before");
        drop(rows);
        // Another request's answer comes after the release.
        drop(reader.take().await.unwrap());
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(10);
        while held() > 0 {
            assert!(std::time::Instant::now() < deadline, "a snapshot stays");
            tokio::task::yield_now().await;
        }
    }
}
