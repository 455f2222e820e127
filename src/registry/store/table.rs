//! An in-memory table whose rows are looked up by hash and iterated in key order.
//!
//! ```text
//!   key ──hash──> places ──> slots[at] <── order <── range
//! ```
//!
//! Keys are strings, and a search in the ordered map reads about thirty of them from scattered memory. That search is
//! therefore done only when a row is added or removed, while commands find their rows by hash.
//!
//! # Invariants
//!
//! * `places` and `order` refer to exactly the occupied slots.
//! * Key hashes differ between processes, so no decision may depend on them.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, Hash};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use hashbrown::{DefaultHashBuilder, HashTable};
use serde::Serialize;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

use crate::id::{AccountId, AgentId, ClientId, PoolId, RequestId, Revision, WaiterId, WorkerId};
use crate::model::failure_policy::JobKeyId;
use crate::model::inheritance::Heir;
use crate::store::changes::Changes;
use crate::store::row::{RowKeyWriter, Table as Tag};
use crate::store::slots::{Slot, Slots};

/// The hash of one row. The hashes of all rows add up to the state's checksum (digest). Zero means that there is no
/// row.
pub(crate) type RowHash = u128;

/// A table key that can be encoded for durable storage.
pub(crate) trait RowKey: Ord + Hash + Clone {
    /// Appends this key's parts to a storage key that already has the table's tag.
    fn write<'a>(&self, key: RowKeyWriter<'a>) -> RowKeyWriter<'a>;
}

/// A hash table entry that points to a row's slot. It caches the key's hash, so that growing the table reads no keys.
#[derive(Debug, Clone, Copy)]
struct SlotRef {
    hash: u32,
    at: u32,
}

/// The rows of one table, with lookup by key but no ordering.
#[derive(Debug, Clone)]
pub(crate) struct Rows<K, V> {
    slots: Slots<K, V>,
    places: HashTable<SlotRef>,
    hasher: DefaultHashBuilder,
    /// The slot of the most recently changed row, which lookups try first.
    last: u32,
}

/// The rows of one table, with lookup by key and iteration in key order.
#[derive(Debug, Clone)]
pub(crate) struct Table<K, V> {
    rows: Rows<K, V>,
    order: BTreeMap<K, u32>,
}

impl SlotRef {
    /// Widens a hash to 64 bits by repeating it, because `HashTable` uses both the high and the low bits.
    fn widen_hash(hash: u32) -> u64 {
        u64::from(hash) << 32 | u64::from(hash)
    }
}

impl<K, V> Deref for Table<K, V> {
    type Target = Rows<K, V>;

    fn deref(&self) -> &Rows<K, V> {
        &self.rows
    }
}

impl<K, V> DerefMut for Table<K, V> {
    fn deref_mut(&mut self) -> &mut Rows<K, V> {
        &mut self.rows
    }
}

impl<K: RowKey, V: Serialize> Table<K, V> {
    /// The memory used by one row, excluding its heap allocations and the spare capacity of the collections.
    #[cfg(test)]
    pub(crate) const ROW_BYTES: usize = size_of::<Slot<K, V>>() + size_of::<SlotRef>() + size_of::<(K, u32)>();

    pub(crate) fn new(tag: Tag) -> Self {
        Self { rows: Rows::new(tag), order: BTreeMap::new() }
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = (&K, &V)> {
        self.order.iter().map(|(key, at)| (key, self.value(*at)))
    }

    pub(crate) fn range<R: std::ops::RangeBounds<K>>(&self, range: R) -> impl DoubleEndedIterator<Item = (&K, &V)> {
        self.order.range(range).map(|(key, at)| (key, self.value(*at)))
    }

    /// Returns all rows in key order, each with the index of the storage slot that holds it.
    pub(crate) fn iter_slots(&self) -> impl Iterator<Item = (u32, &K, &V)> {
        self.order.iter().map(|(key, at)| (*at, key, self.value(*at)))
    }

    fn value(&self, at: u32) -> &V {
        &self.slots.get(at).expect("the index only refers to occupied slots").value
    }

    /// Inserts or replaces a row.
    pub(crate) fn put(&mut self, key: K, value: V) {
        if let Some(old) = self.rows.edit(&key) {
            *old = value;
            return;
        }
        self.order.insert(key.clone(), self.rows.add(key, value));
    }

    /// Builds the sorted index of keys, once all stored rows have been loaded. The rows arrive nearly sorted, so a bulk
    /// build is much faster than inserting each.
    pub(crate) fn finish_loading(&mut self) {
        self.order = self.rows.slots.iter().map(|(at, slot)| (slot.key.clone(), at)).collect();
    }

    /// Removes and returns a row.
    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        let value = self.rows.remove(key)?;
        self.order.remove(key);
        Some(value)
    }
}

impl<K: RowKey, V: Serialize> Rows<K, V> {
    fn new(tag: Tag) -> Self {
        Self { slots: Slots::new(tag), places: HashTable::new(), hasher: DefaultHashBuilder::default(), last: 0 }
    }

    fn hash(&self, key: &K) -> u32 {
        (self.hasher.hash_one(key) >> 32) as u32
    }

    /// Returns the index of the storage slot that holds the row with this key, or `None` if there is no such row.
    #[inline]
    pub(crate) fn find(&self, key: &K) -> Option<u32> {
        // Try the last changed row first. A command looks up the same row repeatedly, and many tables have only one
        // row.
        if self.last_changed_row(key).is_some() { Some(self.last) } else { self.search(key) }
    }

    /// Returns the most recently changed row if it has this key.
    #[inline]
    fn last_changed_row(&self, key: &K) -> Option<&Slot<K, V>> {
        self.slots.get(self.last).filter(|slot| slot.key == *key)
    }

    fn search(&self, key: &K) -> Option<u32> {
        let hash = self.hash(key);
        let is = |place: &SlotRef| place.hash == hash && self.slots.get(place.at).is_some_and(|slot| slot.key == *key);
        self.places.find(SlotRef::widen_hash(hash), is).map(|place| place.at)
    }

    #[inline]
    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        let slot = self.last_changed_row(key).or_else(|| self.slots.get(self.search(key)?));
        slot.map(|slot| &slot.value)
    }

    /// Returns the table's own copy of `key`, so that the caller can share its strings.
    pub(crate) fn stored_key(&self, key: &K) -> Option<&K> {
        self.slots.get(self.find(key)?).map(|slot| &slot.key)
    }

    /// Returns the table's own copy of `key`, so that the caller can share its strings. Also remembers the row, so that
    /// the next lookup tries it first.
    pub(crate) fn stored_key_cached(&mut self, key: &K) -> Option<&K> {
        self.last = self.find(key)?;
        self.slots.get(self.last).map(|slot| &slot.key)
    }

    pub(crate) fn len(&self) -> usize {
        self.places.len()
    }

    /// Returns a row for modification, and marks it as changed.
    pub(crate) fn edit(&mut self, key: &K) -> Option<&mut V> {
        self.last = self.find(key)?;
        self.slots.edit(self.last)
    }

    /// Returns a row for modification together with its slot.
    pub(crate) fn edit_slot(&mut self, key: &K) -> Option<(u32, &mut V)> {
        self.last = self.find(key)?;
        Some((self.last, self.slots.edit(self.last)?))
    }

    /// Returns the key of the row in a slot, or `None` if the slot is empty.
    pub(crate) fn key_in_slot(&self, slot: u32) -> Option<&K> {
        self.slots.get(slot).map(|slot| &slot.key)
    }

    /// Adds a row with a new key and returns its slot.
    fn add(&mut self, key: K, value: V) -> u32 {
        let hash = self.hash(&key);
        let at = self.slots.add(key, value);
        self.index_slot(hash, at);
        at
    }

    fn index_slot(&mut self, hash: u32, at: u32) {
        self.places
            .insert_unique(SlotRef::widen_hash(hash), SlotRef { hash, at }, |place| SlotRef::widen_hash(place.hash));
    }

    /// Adds a row that was read from disk, whose `hash` is already known, and returns the amount to add to the state's
    /// checksum. The row can be looked up immediately, but is iterated only after [`Table::finish_loading`].
    pub(crate) fn load(&mut self, key: K, value: V, hash: RowHash) -> u128 {
        let place = self.hash(&key);
        let before = self.find(&key);
        let (at, digest_delta) = self.slots.load(before, key, value, hash);
        if before.is_none() {
            self.index_slot(place, at);
        }
        digest_delta
    }

    /// Removes and returns a row.
    fn remove(&mut self, key: &K) -> Option<V> {
        let at = self.find(key)?;
        let place = self.places.find_entry(SlotRef::widen_hash(self.hash(key)), |place| place.at == at);
        place.expect("every row has an entry in the hash index").remove();
        self.slots.remove(at)
    }

    /// Rehashes the changed rows, and returns the amount to add to the state's checksum. See
    /// [`Slots::hash_changed_rows`].
    pub(crate) fn hash_changed_rows(&mut self, buffer: &mut Vec<u8>) -> u128 {
        self.slots.hash_changed_rows(buffer)
    }

    /// Adds the rows that changed since the last call to the write batch `changes`, and returns the amount to add to
    /// the state's checksum. See [`Slots::write`].
    pub(crate) fn write(&mut self, changes: &mut Changes) -> u128 {
        self.slots.write(changes)
    }

    /// Returns an upper bound on the number of rows that were changed or removed since the table was last written. See
    /// [`Slots::changes_count`].
    pub(crate) fn changes_count(&self) -> usize {
        self.slots.changes_count()
    }

    /// Returns the amount that rehashing the changed rows would add to the state's checksum, without modifying
    /// anything. See [`Slots::pending_digest_delta`].
    pub(crate) fn pending_digest_delta(&self) -> u128 {
        self.slots.pending_digest_delta()
    }

    /// Recomputes the sum of all row hashes from scratch.
    pub(crate) fn sum_row_hashes(&self) -> u128 {
        self.slots.sum_row_hashes()
    }
}

/// Hashes a row for the state digest. The hash only has to detect bugs and corruption, since a deliberate collision
/// would gain nothing. It must be fast, because it runs for every changed row and for every row at startup.
pub(crate) fn row_hash(key: &[u8], value: &[u8]) -> RowHash {
    // Seeding with the key makes a value hash differently under each key, so that swapping two values changes the
    // digest.
    xxh3_128_with_seed(value, xxh3_64(key))
}

impl RowKey for () {
    fn write<'a>(&self, key: RowKeyWriter<'a>) -> RowKeyWriter<'a> {
        key
    }
}

impl RowKey for PoolId {
    fn write<'a>(&self, key: RowKeyWriter<'a>) -> RowKeyWriter<'a> {
        key.text(self.as_str())
    }
}

impl RowKey for (PoolId, u64) {
    fn write<'a>(&self, key: RowKeyWriter<'a>) -> RowKeyWriter<'a> {
        key.text(self.0.as_str()).number(self.1)
    }
}

impl RowKey for (PoolId, u32) {
    fn write<'a>(&self, key: RowKeyWriter<'a>) -> RowKeyWriter<'a> {
        key.text(self.0.as_str()).ordinal(self.1)
    }
}

impl RowKey for JobKeyId {
    fn write<'a>(&self, key: RowKeyWriter<'a>) -> RowKeyWriter<'a> {
        key.text(self.0.as_str()).text(&self.1)
    }
}

impl RowKey for AccountId {
    fn write<'a>(&self, key: RowKeyWriter<'a>) -> RowKeyWriter<'a> {
        key.text(self.as_str())
    }
}

impl RowKey for AgentId {
    fn write<'a>(&self, key: RowKeyWriter<'a>) -> RowKeyWriter<'a> {
        key.text(self.as_str())
    }
}

impl RowKey for WorkerId {
    fn write<'a>(&self, key: RowKeyWriter<'a>) -> RowKeyWriter<'a> {
        key.worker(self)
    }
}

impl RowKey for WaiterId {
    fn write<'a>(&self, key: RowKeyWriter<'a>) -> RowKeyWriter<'a> {
        key.number(self.0)
    }
}

impl RowKey for Revision {
    fn write<'a>(&self, key: RowKeyWriter<'a>) -> RowKeyWriter<'a> {
        key.number(self.0)
    }
}

impl RowKey for ClientId {
    fn write<'a>(&self, key: RowKeyWriter<'a>) -> RowKeyWriter<'a> {
        key.text(self.as_str())
    }
}

impl RowKey for Heir {
    fn write<'a>(&self, key: RowKeyWriter<'a>) -> RowKeyWriter<'a> {
        match self {
            Self::Name(worker) => key.number(0).worker(worker),
            Self::Resource(resource) => key.number(1).text(resource),
        }
    }
}

impl RowKey for RequestId {
    fn write<'a>(&self, key: RowKeyWriter<'a>) -> RowKeyWriter<'a> {
        match self {
            Self::Numbered { client, seq } => key.number(0).text(client.as_str()).number(*seq),
            Self::Named(name) => key.number(1).text(name),
        }
    }
}

/// Decodes the parts of a row key in the order in which [`RowKeyWriter`] wrote them.
pub(crate) struct RowKeyReader<'a>(pub(crate) &'a [u8]);

impl RowKeyReader<'_> {
    pub(crate) fn heir(&mut self) -> Option<Heir> {
        match self.number()? {
            0 => self.worker().map(Heir::Name),
            1 => self.text().map(Heir::Resource),
            _ => None,
        }
    }

    pub(crate) fn text(&mut self) -> Option<Arc<str>> {
        let end = self.0.iter().position(|byte| *byte == 0)?;
        let text = std::str::from_utf8(&self.0[..end]).ok()?.into();
        self.0 = &self.0[end + 1..];
        Some(text)
    }

    pub(crate) fn number(&mut self) -> Option<u64> {
        let (number, rest) = self.0.split_first_chunk::<8>()?;
        self.0 = rest;
        Some(u64::from_be_bytes(*number))
    }

    pub(crate) fn ordinal(&mut self) -> Option<u32> {
        let (number, rest) = self.0.split_first_chunk::<4>()?;
        self.0 = rest;
        Some(u32::from_be_bytes(*number))
    }

    pub(crate) fn worker(&mut self) -> Option<WorkerId> {
        Some(WorkerId { pool: crate::id::PoolId(self.text()?), name: self.text()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn swapping_row_values_changes_the_digest() {
        let sum = |first: &[u8], second: &[u8]| row_hash(b"a", first).wrapping_add(row_hash(b"b", second));
        assert_ne!(sum(b"1", b"2"), sum(b"2", b"1"));
        assert_ne!(row_hash(b"", b""), 0, "a hash of zero is reserved for missing rows");
    }
}
