//! An in-memory cache of the newest log entries, from which replication and the state machine read.
//!
//! Each entry is read about three times soon after it is appended (for two followers and the state machine), and none
//! of these reads should touch the database. The tail reflects `append`, `truncate` and `purge` immediately, before the
//! writer thread sees them, so an entry can be read as soon as `append` returns. The oldest entries are evicted once
//! they are on disk and the tail exceeds its size limit. Older entries are read from the group rows.
//!
//! ```text
//! purged │ only on disk  │ tail: in memory, maybe also on disk │ next append
//!        └ start         └ first                               └ last + 1
//! ```
//!
//! # Invariants
//! * An entry is evicted only after RocksDB has the batch that contains it.
//! * `generation` increases with every truncation. An entry read from disk under an older generation may since have
//!   been dropped.

use std::collections::VecDeque;
use std::ops::Range;

use super::encoding::entry_size;
use super::sizes::LogSizes;
use crate::raft::types::{Entry, LogId};

/// The result of looking up a range of log entries in the cache: the cached entries, and the indices that must be read
/// from disk.
#[derive(Debug)]
pub(super) struct TailLookup {
    /// The indices of the range that only the database holds. They come before `entries`.
    pub(super) cold: Range<u64>,
    /// The cached entries of the range, up to the size limit.
    pub(super) entries: Vec<Entry>,
    /// The number of log truncations before the lookup. If it has changed since, entries read from disk may be
    /// obsolete.
    pub(super) generation: u64,
}

/// The newest log entries, cached in memory.
#[derive(Debug)]
pub(super) struct Tail {
    entries: VecDeque<Entry>,
    /// The index of the first entry in memory, or of the next entry to be appended if there is none.
    first: u64,
    /// The index of the first entry in the log, on disk or in memory. Equals `first` if the log is empty.
    start: u64,
    bytes: usize,
    limit: usize,
    purged: Option<LogId>,
    last: Option<LogId>,
    generation: u64,
    /// The sizes of all entries, including the evicted ones.
    pub(super) sizes: LogSizes,
}

impl Tail {
    /// Creates the entry cache for an empty log that has been purged up to `purged`. It keeps about `limit` bytes of
    /// written entries.
    pub(super) fn new(purged: Option<LogId>, limit: usize) -> Tail {
        let first = purged.map_or(0, |id| id.index + 1);
        let entries = VecDeque::new();
        let sizes = LogSizes::default();
        Tail { entries, first, start: first, bytes: 0, limit, purged, last: purged, generation: 0, sizes }
    }

    /// Returns the id of the last purged entry.
    pub(super) fn purged(&self) -> Option<LogId> {
        self.purged
    }

    /// Returns the id of the last entry, or of the last purged entry if the log is empty.
    pub(super) fn last(&self) -> Option<LogId> {
        self.last
    }

    /// Returns the number of truncations so far.
    pub(super) fn generation(&self) -> u64 {
        self.generation
    }

    /// Appends `entry`, which must directly follow the last entry. An empty log that was never purged may begin at any
    /// index.
    pub(super) fn push(&mut self, entry: Entry) {
        let index = entry.log_id.index;
        if self.last.is_none() {
            (self.first, self.start) = (index, index);
        }
        let next = self.first + self.entries.len() as u64;
        assert!(index == next, "appended entries must be contiguous: {} after {:?}", entry.log_id, self.last);
        self.last = Some(entry.log_id);
        let bytes = entry_size(&entry);
        self.bytes += bytes;
        self.sizes.push(index, bytes as u64);
        self.entries.push_back(entry);
        self.debug_assert_invariants();
    }

    /// Drops all entries after `keep`. Returns the new last id, or `None` if there was nothing to drop.
    pub(super) fn truncate(&mut self, keep: Option<LogId>) -> Option<Option<LogId>> {
        let last = if keep.is_none_or(|id| id.index < self.start) { self.purged } else { keep };
        if self.last.map(|id| id.index) <= last.map(|id| id.index) {
            return None;
        }
        let from = last.map_or(0, |id| id.index + 1).max(self.start);
        while self.entries.back().is_some_and(|entry| entry.log_id.index >= from) {
            let entry = self.entries.pop_back().expect("the loop's condition found a last entry");
            self.bytes -= entry_size(&entry);
        }
        self.sizes.truncate(from);
        self.first = self.first.min(from);
        self.last = last;
        self.generation += 1;
        self.debug_assert_invariants();
        Some(last)
    }

    /// Drops all entries up to and including `upto`. Returns `false` if they were already purged.
    pub(super) fn purge(&mut self, upto: LogId) -> bool {
        if self.purged.is_some_and(|purged| purged.index >= upto.index) {
            return false;
        }
        while self.entries.front().is_some_and(|entry| entry.log_id.index <= upto.index) {
            self.pop_front();
        }
        self.sizes.purge(upto.index);
        self.purged = Some(upto);
        self.start = self.start.max(upto.index + 1);
        if self.last.is_none_or(|last| last.index <= upto.index) {
            self.last = Some(upto);
            self.first = upto.index + 1;
        }
        self.debug_assert_invariants();
        true
    }

    /// Evicts the oldest entries, up to the index `written`, while the cache exceeds its size limit.
    pub(super) fn evict(&mut self, written: u64) {
        while self.bytes > self.limit && self.entries.front().is_some_and(|entry| entry.log_id.index <= written) {
            self.pop_front();
        }
        self.debug_assert_invariants();
    }

    fn debug_assert_invariants(&self) {
        let Some(last) = self.last else { return debug_assert!(self.entries.is_empty() && self.purged.is_none()) };
        debug_assert_eq!(self.first + self.entries.len() as u64, last.index + 1, "the cache ends where the log ends");
        debug_assert!(self.start <= self.first, "the cache holds only entries of the log");
        debug_assert!(self.purged.map(|id| id.index) < Some(self.start), "the log starts after the purged entries");
        debug_assert_eq!(self.entries.is_empty(), self.bytes == 0, "the cache's size matches its entries");
    }

    fn pop_front(&mut self) {
        if let Some(entry) = self.entries.pop_front() {
            self.bytes -= entry_size(&entry);
            self.first = entry.log_id.index + 1;
        }
    }

    /// Looks up the entries of `range`. Stops at about `max_bytes`, but includes at least one cached entry if there is
    /// one.
    pub(super) fn find(&self, range: Range<u64>, max_bytes: usize) -> TailLookup {
        let end = range.end.min(self.first + self.entries.len() as u64);
        let begin = range.start.max(self.start);
        let cold = begin..end.min(self.first).max(begin);
        let mut entries = Vec::new();
        let mut bytes = 0;
        let skip = begin.max(self.first) - self.first;
        let wanted = end.saturating_sub(begin.max(self.first));
        for entry in self.entries.iter().skip(skip as usize).take(wanted as usize) {
            bytes += entry_size(entry);
            if bytes > max_bytes && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }
        TailLookup { cold, entries, generation: self.generation }
    }
}

#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use super::*;
    use crate::raft::types::{EntryPayload, Payload, log_id};

    fn tail_of(range: Range<u64>, limit: usize) -> Tail {
        let mut tail = Tail::new(None, limit);
        for index in range {
            let payload = EntryPayload::Normal(Payload::from(vec![0; 79]));
            tail.push(Entry { log_id: log_id(1, index), payload });
        }
        tail
    }

    fn indices(found: &TailLookup) -> Vec<u64> {
        found.entries.iter().map(|entry| entry.log_id.index).collect()
    }

    #[test]
    fn finds_entries_by_range_and_size_limit() {
        let tail = tail_of(3..8, usize::MAX);
        assert_eq!(indices(&tail.find(0..100, usize::MAX)), [3, 4, 5, 6, 7]);
        assert_eq!(indices(&tail.find(4..6, usize::MAX)), [4, 5]);
        assert_eq!(indices(&tail.find(4..100, 250)), [4, 5], "entries of 100 bytes under a limit of 250");
        assert_eq!(indices(&tail.find(4..100, 1)), [4], "at least one entry must be returned");
        for nothing in [0..3, 5..5, 8..100] {
            let found = tail.find(nothing, usize::MAX);
            assert!(found.entries.is_empty() && found.cold.is_empty(), "{found:?}");
        }
    }

    #[test]
    fn evicts_only_written_entries() {
        let mut tail = tail_of(0..10, 500);
        tail.evict(2);
        assert_eq!(tail.find(0..100, usize::MAX).cold, 0..3);
        tail.evict(9);
        let found = tail.find(0..100, usize::MAX);
        assert_eq!((found.cold.clone(), indices(&found)), (0..5, vec![5, 6, 7, 8, 9]));
        let found = tail.find(1..4, usize::MAX);
        assert_eq!((found.cold.clone(), indices(&found)), (1..4, vec![]));
    }

    #[test]
    fn truncation_into_the_cold_part_keeps_it_readable() {
        let mut tail = tail_of(0..10, 500);
        tail.evict(9);
        assert_eq!(tail.truncate(Some(log_id(1, 2))), Some(Some(log_id(1, 2))));
        assert_eq!(tail.find(0..100, usize::MAX).cold, 0..3);
        tail.push(Entry { log_id: log_id(2, 3), payload: EntryPayload::Blank });
        let found = tail.find(0..100, usize::MAX);
        assert_eq!((found.cold.clone(), indices(&found)), (0..3, vec![3]));
        assert_eq!(tail.truncate(Some(log_id(2, 3))), None, "there are no later entries to truncate");
        assert_eq!(tail.truncate(None), Some(None));
        assert_eq!(tail.last(), None);
    }

    #[test]
    fn rejects_non_contiguous_entries() {
        let whole = || tail_of(3..8, usize::MAX);
        let mut purged = whole();
        let mut cut = whole();
        purged.purge(log_id(1, 20));
        cut.truncate(Some(log_id(1, 5)));
        // The tail must check this itself, because openraft does so only in debug builds.
        for (mut tail, next) in [(whole(), 8), (purged, 21), (cut, 6)] {
            for index in [next - 1, next + 1] {
                let entry = Entry { log_id: log_id(2, index), payload: EntryPayload::Blank };
                let taken = catch_unwind(AssertUnwindSafe(|| tail.push(entry)));
                assert!(taken.is_err(), "index {index} was accepted, but {next} is next");
            }
            tail.push(Entry { log_id: log_id(2, next), payload: EntryPayload::Blank });
            assert_eq!(tail.last(), Some(log_id(2, next)), "the rejected entries changed nothing");
        }
    }

    #[test]
    fn purge_may_pass_the_end() {
        let mut tail = tail_of(0..10, usize::MAX);
        assert!(tail.purge(log_id(1, 4)));
        assert!(!tail.purge(log_id(1, 4)), "the entry was already purged");
        assert_eq!(indices(&tail.find(0..100, usize::MAX)), [5, 6, 7, 8, 9]);
        assert!(tail.purge(log_id(3, 20)));
        assert_eq!((tail.purged(), tail.last()), (Some(log_id(3, 20)), Some(log_id(3, 20))));
        tail.push(Entry { log_id: log_id(3, 21), payload: EntryPayload::Blank });
        assert_eq!(indices(&tail.find(0..100, usize::MAX)), [21]);
    }
}
