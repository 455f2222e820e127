//! Implements pagination for list calls.
//!
//! A list reads from one snapshot of the rows, which is kept for a minute after each page. The opaque page token
//! identifies the replica and its process, the snapshot, a hash of the query and the last key. A token from another
//! replica or process, or one whose snapshot is gone, is rejected with `PAGE_EXPIRED`.
//!
//! A page ends when it reaches the requested size, the message size limit or the limit on rows read.
//!
//! # Invariants
//! * All pages of one list show the same revision. A list that uses an index may omit rows that have been deleted
//!   since.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use parking_lot::Mutex;
use prost::Message;
use remuda_registry::queue::Wanting;
use remuda_registry::row::Table;
use remuda_registry::{AccountId, ReplicaId, Revision, WaiterId};
use remuda_wire::convert::Violations;
use remuda_wire::reasons;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::access::{self, ReadTurn};
use crate::failure::Failure;
use crate::raft::Rows;
use crate::util::message_budget::MessageBudget;
use crate::util::ticks;

/// Limits on pages and on the snapshots that they read from.
mod limits {
    use std::time::Duration;

    /// How long a snapshot is kept while waiting for the next page request. A snapshot holds disk space that compaction
    /// would otherwise free.
    pub(super) const SNAPSHOT_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
    /// The maximum lifetime of a snapshot, however many pages its list has.
    pub(super) const MAX_SNAPSHOT_LIFETIME: Duration = Duration::from_secs(600);
    /// The interval at which expired snapshots are dropped.
    pub(super) const SNAPSHOT_SWEEP_INTERVAL: Duration = Duration::from_secs(1);
    /// The maximum number of database snapshots kept for paginated lists.
    pub(super) const MAX_SNAPSHOTS: usize = 256;
    /// The number of queued acquires that count as one snapshot toward [`MAX_SNAPSHOTS`]. A paginated list of acquires
    /// keeps a copy of them in memory, and this many take about 400 kB.
    pub(super) const WAITERS_PER_SNAPSHOT: usize = 2_000;
    /// The maximum number of database rows read for one page, so that a label selector with few matches cannot make a
    /// call slow.
    pub(super) const MAX_ROWS_READ_PER_PAGE: usize = 20_000;
    /// The maximum length of a page token, in bytes.
    pub(super) const MAX_TOKEN_BYTES: usize = 1_024;
}

/// Holds the snapshots of paginated lists that are in progress.
pub struct Pages {
    issuer: TokenIssuer,
    snapshots: Mutex<HashMap<u64, RetainedSnapshot>>,
    /// Limits the work on long queues to half of the CPUs, which leaves the rest to other calls.
    pub(crate) queue_threads: Semaphore,
}

/// Identifies the replica process that issued a page token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct TokenIssuer {
    cluster: String,
    replica: u64,
    /// A random number that is chosen each time the process starts, so that page tokens from before a restart are
    /// recognized.
    run: u64,
}

/// The queued acquires that a list shows. They are copied from memory, because their rows are not sorted by pool.
#[derive(Clone)]
pub(crate) struct QueueCopy {
    pub(crate) revision: Revision,
    /// The ids of the acquires, in the order in which the registry returns them.
    pub(crate) ids: Arc<[WaiterId]>,
    /// The acquires, sorted by pool and then by queue position.
    pub(crate) waiting: Arc<Vec<Wanting>>,
}

struct RetainedSnapshot {
    account: AccountId,
    queue: Option<Arc<QueueCopy>>,
    since: Instant,
    /// The time at which a token for this snapshot was last issued.
    last_used: Instant,
    rows: Rows,
}

impl RetainedSnapshot {
    /// Returns how many snapshots this one counts as toward [`limits::MAX_SNAPSHOTS`]. That is one, or more if it also
    /// holds a large copy of the queued acquires.
    fn weight(&self) -> usize {
        1 + self.queue.as_ref().map_or(0, |queue| queue.waiting.len() / limits::WAITERS_PER_SNAPSHOT)
    }

    fn is_expired(&self) -> bool {
        self.last_used.elapsed() >= limits::SNAPSHOT_IDLE_TIMEOUT
            || self.since.elapsed() >= limits::MAX_SNAPSHOT_LIFETIME
    }
}

/// The decoded contents of a page token.
#[derive(Debug, Serialize, Deserialize)]
pub struct PageToken {
    issuer: TokenIssuer,
    snapshot: u64,
    query: u64,
    after: Vec<u8>,
}

/// The snapshot and starting position from which one page of a list is read.
pub struct Page {
    /// The snapshot of the rows, all at one revision.
    pub rows: Rows,
    /// The key after which this page begins. It is empty for the first page.
    pub after: Vec<u8>,
    /// The copy of the queue that all pages read from, if this is a list of waiting acquires. It is made for the first
    /// page.
    pub(crate) queue: Option<Arc<QueueCopy>>,
    snapshot: u64,
    query: u64,
    _turn: Option<ReadTurn>,
}

impl Page {
    /// Returns the position of the first page of a new list over the database snapshot `rows`. `query` is the hash of
    /// the request's fields, which requests for later pages must match.
    pub fn first(rows: Rows, query: u64) -> Self {
        Self { rows, after: Vec::new(), queue: None, snapshot: rand::random(), query, _turn: None }
    }

    /// Attaches the caller's permit for one expensive read, so that it is released when the page is dropped.
    pub(crate) fn during(self, turn: ReadTurn) -> Self {
        Self { _turn: Some(turn), ..self }
    }

    /// Reads up to `size` messages from `table`, restricted to keys that start with `prefix` if one is given. Also
    /// returns the key after which the next page begins, or `None` on the last page.
    ///
    /// `message` converts a row, or returns `None` to skip it. Rows are scanned `chunk` at a time.
    ///
    /// # Errors
    /// Fails if a row cannot be read.
    pub async fn collect<M: Message>(
        &self,
        table: Table,
        prefix: Option<Vec<u8>>,
        size: usize,
        chunk: usize,
        message: impl Fn(&[u8], &[u8]) -> Result<Option<M>, Failure>,
    ) -> Result<(Vec<M>, Option<Vec<u8>>), Failure> {
        let (from, until) = key_range(table, prefix);
        let mut builder = PageBuilder::new(size, self.after.clone());

        loop {
            let next = key_after(from.clone(), builder.last_key().to_vec());
            let rows = self.rows.scan(next, until.clone(), chunk).await.map_err(Failure::unreadable)?;
            let end = rows.len() < chunk;
            for (key, value) in rows {
                let message = message(&key, &value)?;
                if !builder.add(key, message) {
                    return Ok(builder.partial());
                }
            }

            if end {
                return Ok(builder.last());
            }
        }
    }

    /// Reads a page of up to `size` messages like [`collect`](Self::collect), but looks up the keys that `keys_after`
    /// supplies instead of scanning a table.
    ///
    /// `keys_after` returns the next few keys after the given one, in order, and none at the end of the list. Keys that
    /// the snapshot does not have are skipped.
    ///
    /// # Errors
    /// Fails if a row cannot be read.
    pub(crate) async fn collect_indexed<M: Message>(
        &self,
        size: usize,
        keys_after: impl Fn(&[u8]) -> Vec<Vec<u8>>,
        message: impl Fn(&[u8], &[u8]) -> Result<Option<M>, Failure>,
    ) -> Result<(Vec<M>, Option<Vec<u8>>), Failure> {
        let mut builder = PageBuilder::new(size, self.after.clone());
        loop {
            let keys = keys_after(builder.last_key());
            if keys.is_empty() {
                return Ok(builder.last());
            }
            let values = self.rows.get_many(keys.clone()).await.map_err(Failure::unreadable)?;
            for (key, value) in keys.into_iter().zip(values) {
                let message = value.map(|value| message(&key, &value)).transpose()?.flatten();
                if !builder.add(key, message) {
                    return Ok(builder.partial());
                }
            }
        }
    }
}

/// Collects the rows of a page.
pub(crate) struct PageBuilder<M> {
    messages: Vec<M>,
    size: usize,
    portion: MessageBudget,
    rows_read: usize,
    /// The last key that the page covers.
    last_key: Vec<u8>,
}

impl<M: Message> PageBuilder<M> {
    /// Starts a page of at most `size` rows that begins after the key `after`.
    pub(crate) fn new(size: usize, after: Vec<u8>) -> Self {
        Self { messages: Vec::new(), size, portion: MessageBudget::default(), rows_read: 0, last_key: after }
    }

    /// Returns the last key that the page covers, which is empty at the start of a list.
    pub(crate) fn last_key(&self) -> &[u8] {
        &self.last_key
    }

    /// Returns how many more messages the page may hold.
    pub(crate) fn room(&self) -> usize {
        self.size - self.messages.len()
    }

    /// Adds `message`, which represents the row at `key`, to the page. Pass `None` for a row that was filtered out.
    /// Returns `false` if the page is full, in which case the row may have been left for the next page.
    pub(crate) fn add(&mut self, key: Vec<u8>, message: Option<M>) -> bool {
        if let Some(message) = message {
            if self.messages.len() >= self.size || !self.portion.try_reserve(&message) {
                return false;
            }
            self.messages.push(message);
        }
        self.last_key = key;
        self.rows_read += 1;
        self.rows_read < limits::MAX_ROWS_READ_PER_PAGE
    }

    /// Finishes the final page of a list and returns its messages.
    pub(crate) fn last(self) -> (Vec<M>, Option<Vec<u8>>) {
        (self.messages, None)
    }

    /// Finishes a page that may not be the last. Returns its messages and the key after which the next page begins.
    pub(crate) fn partial(self) -> (Vec<M>, Option<Vec<u8>>) {
        (self.messages, Some(self.last_key))
    }
}

impl Pages {
    /// Creates an empty snapshot store for this replica.
    pub(crate) fn new(cluster: String, replica: ReplicaId) -> Arc<Self> {
        let issuer = TokenIssuer { cluster, replica: replica.0, run: rand::random() };
        let threads = std::thread::available_parallelism().map_or(1, |cpus| cpus.get().div_ceil(2));
        Arc::new(Self { issuer, snapshots: Mutex::default(), queue_threads: Semaphore::new(threads) })
    }

    /// Parses the page token of a request. Returns `None` for the first page or an invalid token.
    ///
    /// Adds an error to `violations` if the token is invalid, or if this process issued it for a different query.
    pub(crate) fn token_in(&self, violations: &mut Violations, text: &str, query: u64) -> Option<PageToken> {
        if text.is_empty() {
            return None;
        }
        let bytes = Some(text).filter(|text| text.len() <= limits::MAX_TOKEN_BYTES);
        let bytes = bytes.and_then(|text| URL_SAFE_NO_PAD.decode(text).ok());
        let token = bytes.and_then(|bytes| postcard::from_bytes::<PageToken>(&bytes).ok());
        let token = violations.take("page_token", token.ok_or("is not a valid page token"))?;
        let same = token.issuer != self.issuer || token.query == query;
        let other = "was issued for a different request; all other fields must stay the same on every page";
        violations.require(same, "page_token", other);
        Some(token)
    }

    /// Returns the page that `token` refers to.
    ///
    /// # Errors
    /// Fails with `PAGE_EXPIRED` if this replica does not have the token's snapshot.
    pub(crate) fn resume(&self, token: PageToken) -> Result<Page, Failure> {
        let expired = || Failure::new(reasons::PAGE_EXPIRED, "the page token has expired, or is from another replica");
        if token.issuer != self.issuer {
            return Err(expired());
        }
        let mut snapshots = self.snapshots.lock();
        snapshots.retain(|_, snapshot| !snapshot.is_expired());
        let RetainedSnapshot { rows, queue, .. } = snapshots.get(&token.snapshot).ok_or_else(expired)?;

        let PageToken { after, snapshot, query, .. } = token;
        Ok(Page { rows: rows.clone(), after, queue: queue.clone(), snapshot, query, _turn: None })
    }

    /// Returns the token with which a client requests the page after `page`, and keeps the database snapshot open for
    /// that request. `last` is the last key of `page`. If it is `None`, the list is complete and the token is empty.
    pub(crate) fn next_token(&self, page: &Page, last: Option<Vec<u8>>) -> String {
        let Some(after) = last else { return String::new() };
        let mut snapshots = self.snapshots.lock();
        snapshots.retain(|_, snapshot| !snapshot.is_expired());
        let now = Instant::now();
        if let Some(known) = snapshots.get_mut(&page.snapshot) {
            known.last_used = now;
        } else {
            let snapshot = RetainedSnapshot {
                account: access::caller().quota_account().clone(),
                queue: page.queue.clone(),
                since: now,
                last_used: now,
                rows: page.rows.clone(),
            };
            make_room(&mut snapshots, snapshot.weight());
            snapshots.insert(page.snapshot, snapshot);
        }

        let token = PageToken { issuer: self.issuer.clone(), snapshot: page.snapshot, query: page.query, after };
        URL_SAFE_NO_PAD.encode(postcard::to_vec(&token).expect("a token holds only plain fields"))
    }

    /// Returns the copy of another list in progress, if it has exactly the acquires `ids` that wait at `revision`.
    ///
    /// A client that polls an unchanged queue thus costs only one copy. A queued acquire never changes, so comparing
    /// the ids is enough.
    pub(crate) fn find_queue(&self, revision: Revision, ids: &[WaiterId]) -> Option<QueueCopy> {
        let snapshots = self.snapshots.lock();
        let copy =
            snapshots.values().filter_map(|snapshot| snapshot.queue.as_deref()).find(|copy| *copy.ids == *ids)?;
        Some(QueueCopy { revision, ..copy.clone() })
    }

    /// Drops expired snapshots until the replica closes.
    pub(crate) async fn sweep(self: Arc<Self>, closing: CancellationToken) {
        let mut ticks = ticks::aligned_interval(limits::SNAPSHOT_SWEEP_INTERVAL);
        while !closing.is_cancelled() {
            self.snapshots.lock().retain(|_, snapshot| !snapshot.is_expired());
            tokio::select! {
                _ = ticks.tick() => {}
                () = closing.cancelled() => {}
            }
        }
    }
}

/// Evicts database snapshots of paginated lists until `weight` more fit within the limit.
///
/// Each eviction takes the least recently used snapshot of the account that uses the most room, so that its abandoned
/// lists do not make those of other accounts expire.
fn make_room(snapshots: &mut HashMap<u64, RetainedSnapshot>, weight: usize) {
    while snapshots.values().map(RetainedSnapshot::weight).sum::<usize>() + weight > limits::MAX_SNAPSHOTS {
        let mut used = HashMap::<&AccountId, usize>::new();
        for snapshot in snapshots.values() {
            *used.entry(&snapshot.account).or_default() += snapshot.weight();
        }

        let victim =
            snapshots.iter().min_by_key(|(_, snapshot)| (Reverse(used[&snapshot.account]), snapshot.last_used));
        let Some((&number, _)) = victim else { return };
        snapshots.remove(&number);
    }
}

/// Hashes the fields of a query, so that a page token can be tied to that query.
pub(crate) fn query_hash(parts: &[&str]) -> u64 {
    let hash = blake3::hash(parts.join("\u{0}").as_bytes());
    u64::from_be_bytes(*hash.as_bytes().first_chunk().expect("a 32-byte hash has an 8-byte prefix"))
}

/// Returns the start and exclusive end of a table's keys, or of the keys that start with `prefix`.
pub(crate) fn key_range(table: Table, prefix: Option<Vec<u8>>) -> (Vec<u8>, Vec<u8>) {
    let from = prefix.unwrap_or_else(|| vec![table as u8]);
    let mut until = from.clone();
    // The last byte of a prefix is zero or a table tag, so incrementing it cannot overflow.
    if let Some(last) = until.last_mut() {
        *last += 1;
    }
    (from, until)
}

/// Returns the key at which a page's scan starts: the first possible key after `after`, but at least `from`. The lower
/// bound keeps a client from reaching other pools' rows by altering the key in its page token.
pub(crate) fn key_after(from: Vec<u8>, after: Vec<u8>) -> Vec<u8> {
    if after.is_empty() || after < from {
        return from;
    }
    let mut next = after;
    next.push(0);
    next
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::message_budget::MAX_RESPONSE_BYTES;

    /// Paginates rows of the given lengths and returns the lengths on each page. A length of zero stands for a skipped
    /// row.
    fn pages(size: usize, lengths: &[usize]) -> Vec<Vec<usize>> {
        let mut pages = Vec::new();
        let mut after = Vec::new();
        loop {
            let mut page = PageBuilder::new(size, after);
            let first = page.last_key().first().map_or(0, |last| usize::from(*last) + 1);
            let mut rows = (0_u8..).zip(lengths).skip(first);
            let whole = rows.all(|(key, length)| {
                let message = (*length > 0).then(|| "x".repeat(*length));
                page.add(vec![key], message)
            });
            let (messages, next) = if whole { page.last() } else { page.partial() };
            pages.push(messages.iter().map(String::len).collect());
            match next {
                Some(next) => after = next,
                None => return pages,
            }
        }
    }

    #[test]
    fn a_page_never_starts_before_its_range() {
        assert_eq!(key_after(b"b\0".to_vec(), b"a\0w-1".to_vec()), b"b\0");
        assert_eq!(key_after(b"b\0".to_vec(), b"b\0w-1".to_vec()), b"b\0w-1\0");
    }

    #[test]
    fn pages_end_at_their_size_or_where_a_message_is_full_and_skip_nothing() {
        let large = MAX_RESPONSE_BYTES / 2 - 100;
        assert_eq!(pages(2, &[1, 2, 0, 3, 4, 5]), [vec![1, 2], vec![3, 4], vec![5]]);
        assert_eq!(pages(2, &[1, 2]), [[1, 2]], "no empty page follows");
        assert_eq!(pages(1_000, &[large, large, 0, large, 1]), [vec![large, large], vec![large, 1]]);
        assert_eq!(
            pages(1_000, &[1, 5 * MAX_RESPONSE_BYTES, 1]),
            [vec![1], vec![5 * MAX_RESPONSE_BYTES], vec![1]],
            "a row is never split"
        );
    }
}
