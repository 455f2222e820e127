//! The hash chain that links every log entry on disk to the head row, the metadata row that records where the log ends.
//!
//! The entries written in one batch form a *group*, which is stored as one row. A group's chain value is the hash of
//! the previous value and the group's bytes, and the head row holds the last value. If hashing the rows from the anchor
//! onward gives the head's value, every entry is present, in order and unchanged. A row that was lost, resurrected or
//! modified gives a different value.
//!
//! ```text
//! anchor ──> g@5 ──> g@9 ──> g@10 ──> head.chain          truncate: the last kept group is rewritten, the rest dropped
//!   └ moved up by purge                                   purge past the end: a new anchor, no group
//! ```
//!
//! [`Chain`] is the writer's in-memory index of these rows. [`BatchBuilder`] collects the changes from one drain of the
//! queue into one write batch.
//!
//! # Invariants
//! * Groups are contiguous, and the first group contains or directly follows the last purged index. A log that was
//!   never purged may begin at any index.
//! * Every batch writes the head row with the next batch number, so a lost batch shows up as a lower number.

use std::collections::VecDeque;

use bytes::{Buf, Bytes};
use rocksdb::{DB, WriteBatch};

use super::encoding::{DecodeError, entry_size, put_entry, put_log_id, take_entry};
use super::row;
use super::row::HeadRow;
use crate::raft::types::{Entry, LogId};

/// The size of the header of a database row that holds a group of log entries. The header has the format version and
/// the running hash of the log.
const GROUP_HEADER_BYTES: usize = 1 + 16;

/// A running hash of the log's entries: the first 128 bits of a BLAKE3 hash. It detects accidental corruption, not
/// tampering.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct ChainHash(pub(super) u128);

impl ChainHash {
    /// Returns the running hash of the log after a further group of entries, encoded as `bytes`, has been appended.
    pub(super) fn extend(self, bytes: &[u8]) -> ChainHash {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&self.0.to_le_bytes());
        hasher.update(bytes);
        let hash = hasher.finalize();
        let half = hash.as_bytes().first_chunk().expect("a BLAKE3 hash has 32 bytes");
        ChainHash(u128::from_le_bytes(*half))
    }
}

/// The point from which the log's running hash is verified. It moves forward when entries are purged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct ChainStart {
    /// The index of the first entry in the oldest stored group of entries. Rows below this index are not part of the
    /// log.
    pub(super) first: u64,
    /// The running hash of the log before its oldest stored group of entries.
    pub(super) chain: ChainHash,
}

/// The index range and running hash of a group of log entries that were written together and share one database row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct EntryGroup {
    /// The index of the group's first entry, which is also the key of its row.
    pub(super) first: u64,
    /// The index of the group's last entry.
    pub(super) last: u64,
    /// The running hash of the log, up to and including this group of entries.
    pub(super) chain: ChainHash,
}

/// A buffer of encoded log entries, with the offset of each one.
#[derive(Debug, Default)]
pub(super) struct EncodedEntries {
    bytes: Vec<u8>,
    entries: Vec<(LogId, usize)>,
}

impl EncodedEntries {
    /// Encodes `entry` and appends it to the buffer.
    pub(super) fn push(&mut self, entry: &Entry) {
        self.entries.push((entry.log_id, self.bytes.len()));
        self.bytes.reserve(entry_size(entry));
        put_entry(&mut self.bytes, entry);
    }

    /// Returns the number of entries.
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns the total size of the encoded entries in bytes.
    pub(super) fn size(&self) -> usize {
        self.bytes.len()
    }

    fn first(&self) -> Option<u64> {
        self.entries.first().map(|(id, _)| id.index)
    }

    /// Returns the id of the last entry, or `None` if the buffer is empty.
    pub(super) fn last(&self) -> Option<&LogId> {
        self.entries.last().map(|(id, _)| id)
    }

    fn append(&mut self, mut other: EncodedEntries) {
        let shift = self.bytes.len();
        self.bytes.append(&mut other.bytes);
        self.entries.extend(other.entries.into_iter().map(|(id, offset)| (id, offset + shift)));
    }

    /// Drops all entries whose index is `from` or higher.
    fn truncate(&mut self, from: u64) {
        let keep = self.entries.partition_point(|(id, _)| id.index < from);
        if let Some((_, offset)) = self.entries.get(keep) {
            self.bytes.truncate(*offset);
            self.entries.truncate(keep);
        }
    }

    /// Drops the entries up to and including `upto`.
    fn purge(&mut self, upto: u64) {
        let drop = self.entries.partition_point(|(id, _)| id.index <= upto);
        let cut = self.entries.get(drop).map_or(self.bytes.len(), |(_, offset)| *offset);
        self.bytes.drain(..cut);
        self.entries.drain(..drop);
        self.entries.iter_mut().for_each(|(_, offset)| *offset -= cut);
    }
}

/// Encodes the database row for a group of log entries: a header with the log's running hash, followed by the encoded
/// entries.
pub(super) fn encode_group_row(chain: ChainHash, entries: &[u8]) -> Vec<u8> {
    let mut row = Vec::with_capacity(GROUP_HEADER_BYTES + entries.len());
    row.push(row::FORMAT_VERSION);
    row.extend_from_slice(&chain.0.to_le_bytes());
    row.extend_from_slice(entries);
    row
}

/// Splits the database row of a group of log entries into the log's running hash and the encoded entries.
pub(super) fn decode_group_row(mut row: Bytes) -> Result<(ChainHash, Bytes), DecodeError> {
    let format = super::encoding::take_u8(&mut row, "a group's format")?;
    if format != row::FORMAT_VERSION {
        return Err(DecodeError::Unknown { what: "group format", value: format.into() });
    }
    Ok((ChainHash(super::encoding::take_u128(&mut row, "a group's chain value")?), row))
}

/// An in-memory index of the log's rows, as of the last written batch.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Chain {
    /// The metadata row that records where the log starts and ends, and its final running hash.
    pub(super) head: HeadRow,
    /// The stored groups of entries, one per database row, oldest first.
    pub(super) groups: VecDeque<EntryGroup>,
}

/// Combines several queued changes to the Raft log into one RocksDB write batch.
pub(super) struct BatchBuilder<'a> {
    chain: &'a mut Chain,
    db: &'a DB,
    batch: WriteBatch,
    pending: EncodedEntries,
}

impl<'a> BatchBuilder<'a> {
    /// Creates an empty batch builder. It updates `chain`, the in-memory index of the log's rows, as changes are added.
    /// The resulting batch must therefore be written, or the index would not match the disk.
    pub(super) fn new(chain: &'a mut Chain, db: &'a DB) -> BatchBuilder<'a> {
        BatchBuilder { chain, db, batch: WriteBatch::default(), pending: EncodedEntries::default() }
    }

    /// Adds a metadata row to the batch.
    pub(super) fn put(&mut self, key: &[u8], row: &[u8]) {
        self.batch.put(key, row);
    }

    /// Adds the encoded Raft vote to the batch, and records its checksum in the head row, so that a lost vote can be
    /// detected.
    pub(super) fn put_vote(&mut self, row: &[u8]) {
        self.batch.put(row::VOTE_KEY, row);
        self.chain.head.vote_checksum = row::vote_checksum(row);
    }

    /// Appends `entries` to the end of the log.
    pub(super) fn append(&mut self, entries: EncodedEntries) {
        let Some(first) = entries.first() else { return };
        let last = self.pending.last().map(|id| id.index).or_else(|| self.chain.groups.back().map(|group| group.last));
        assert!(
            last.is_none_or(|last| last + 1 == first),
            "appended entries must be contiguous: {first} after {last:?}"
        );
        self.pending.append(entries);
    }

    /// Drops all entries after `last`, which is the id of the last entry to keep or of the last purged entry.
    ///
    /// # Errors
    /// Fails if the group that straddles `last` cannot be read or decoded.
    pub(super) fn truncate(&mut self, last: Option<LogId>) -> Result<(), TruncateError> {
        let from = last.map_or(0, |id| id.index + 1);
        self.pending.truncate(from);
        if self.chain.groups.back().is_none_or(|group| group.last < from) {
            return Ok(());
        }
        while self.chain.groups.back().is_some_and(|group| group.first >= from) {
            self.chain.groups.pop_back();
        }
        self.batch.delete_range(&row::group_key(from)[..], row::GROUP_KEYS_END);
        if let Some(group) = self.chain.groups.back().copied().filter(|group| group.last >= from) {
            let kept = self.entries_kept_by_truncation(group, from)?;
            self.chain.groups.pop_back();
            let chain = self.last_chain_hash().extend(&kept);
            self.batch.put(row::group_key(group.first), encode_group_row(chain, &kept));
            self.chain.groups.push_back(EntryGroup { last: from - 1, chain, ..group });
        }
        self.chain.head.last = last;
        self.chain.head.chain = self.last_chain_hash();
        Ok(())
    }

    /// Returns the encoded entries of `group` whose index is below `from`.
    fn entries_kept_by_truncation(&self, group: EntryGroup, from: u64) -> Result<Bytes, TruncateError> {
        let row = self.db.get(row::group_key(group.first))?.ok_or(TruncateError::Missing(group.first))?;
        let (_, entries) = decode_group_row(Bytes::from(row))?;
        let mut rest = entries.clone();
        for _ in group.first..from {
            take_entry(&mut rest)?;
        }
        Ok(entries.slice(..entries.len() - rest.remaining()))
    }

    /// Drops all entries up to and including `upto`, which may be beyond the end of the log.
    pub(super) fn purge(&mut self, upto: LogId) {
        let mut anchor = self.chain.head.anchor;
        while let Some(group) = self.chain.groups.front().filter(|group| group.last <= upto.index) {
            anchor.chain = group.chain;
            self.chain.groups.pop_front();
        }
        self.pending.purge(upto.index);
        anchor.first = self.chain.groups.front().map_or(upto.index + 1, |group| group.first);
        if self.chain.groups.is_empty() {
            let mut bytes = Vec::new();
            put_log_id(&mut bytes, Some(&upto));
            anchor.chain = self.chain.head.chain.extend(&bytes);
            self.chain.head.chain = anchor.chain;
            self.chain.head.last = Some(upto);
        }
        self.batch.delete_range(row::GROUP_KEYS_START, &row::group_key(anchor.first)[..]);
        self.chain.head.anchor = anchor;
        self.chain.head.purged = Some(upto);
    }

    /// Returns the finished RocksDB batch, after adding one row for the appended entries and the updated head row,
    /// which records where the log ends.
    pub(super) fn finish(mut self) -> WriteBatch {
        if let (Some(first), Some(last)) = (self.pending.first(), self.pending.last().copied()) {
            let chain = self.last_chain_hash().extend(&self.pending.bytes);
            self.batch.put(row::group_key(first), encode_group_row(chain, &self.pending.bytes));
            self.chain.groups.push_back(EntryGroup { first, last: last.index, chain });
            self.chain.head.last = Some(last);
            self.chain.head.chain = chain;
        }
        debug_assert_eq!(self.chain.head.chain, self.last_chain_hash(), "the head row holds the last group's hash");
        self.chain.head.number += 1;
        self.batch.put(row::HEAD_KEY, self.chain.head.encode());
        debug_assert!(
            row::HeadRow::at_end_of(self.batch.data()).is_some(),
            "release 0.5.0 needs the head row at the end of a batch to detect a torn write"
        );
        self.batch
    }

    fn last_chain_hash(&self) -> ChainHash {
        self.chain.groups.back().map_or(self.chain.head.anchor.chain, |group| group.chain)
    }
}

/// An error from reading the stored row of entries that a log truncation has to split.
#[derive(Debug, thiserror::Error)]
pub(super) enum TruncateError {
    #[error(transparent)]
    Database(#[from] rocksdb::Error),
    #[error("the database row with the log entries from index {0} is missing")]
    Missing(u64),
    #[error(transparent)]
    Decode(#[from] DecodeError),
}
