//! Stores the rows of one table in numbered slots, and tracks each row's hash for the state digest. The caller keeps
//! the mapping from keys to slots.
//!
//! A row's first change marks it as dirty, separately for the digest and for durable storage, since the digest is
//! needed far more often. A row is therefore hashed or written once however often it changed, and not at all if it was
//! created and deleted in between.
//!
//! # Invariants
//!
//! * After [`Slots::hash_changed_rows`], the digest contains exactly the hashes of the existing rows.
//! * A row that is dirty for the digest is also dirty for storage.
//! * Slot numbers differ between replicas, so no decision may depend on them.

use serde::Serialize;

use crate::store::changes::{Changes, hash_row};
use crate::store::chunks::ChunkedVec;
use crate::store::row::Table as Tag;
use crate::store::table::{RowHash, RowKey};

/// A row in memory. Its hash is stored as bytes, because a `u128` would force 16-byte alignment on every row.
#[derive(Debug, Clone)]
pub(crate) struct Slot<K, V> {
    pub(crate) key: K,
    pub(crate) value: V,
    /// The hash that the state digest currently includes for this row, or zero if none.
    hash: [u8; 16],
    /// Whether the row has changed since it was last hashed.
    changed: bool,
    /// Whether the row has changed since it was last written.
    unwritten: bool,
    /// Whether durable storage has a row with this key.
    stored: bool,
}

/// The rows of one table, addressed by slot number.
#[derive(Debug, Clone)]
pub(crate) struct Slots<K, V> {
    tag: Tag,
    slots: ChunkedVec<Option<Slot<K, V>>>,
    /// The empty slots.
    free: Vec<u32>,
    /// The slots whose rows have changed since they were last hashed. Some may have been emptied since.
    changed: Vec<u32>,
    /// The slots whose rows have changed since they were last written. Some may have been emptied since.
    unwritten: Vec<u32>,
    /// The keys of stored rows that were removed. New rows with the same keys may have been added since.
    removed: Vec<K>,
    /// The change in the state digest from rows removed since it was last updated.
    digest_delta: u128,
}

impl<K: RowKey, V: Serialize> Slots<K, V> {
    pub(crate) const fn new(tag: Tag) -> Self {
        Self {
            tag,
            slots: ChunkedVec::new(),
            free: Vec::new(),
            changed: Vec::new(),
            unwritten: Vec::new(),
            removed: Vec::new(),
            digest_delta: 0,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Returns the row in a slot, or `None` if the slot is empty.
    pub(crate) fn get(&self, at: u32) -> Option<&Slot<K, V>> {
        self.slots.get(at as usize)?.as_ref()
    }

    /// Returns all rows with their slots. The order differs between replicas, so no decision may depend on it.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u32, &Slot<K, V>)> {
        (0..).zip(self.slots.iter()).filter_map(|(at, slot)| Some((at, slot.as_ref()?)))
    }

    /// Returns the row in a slot for modification, and marks it as dirty.
    pub(crate) fn edit(&mut self, at: u32) -> Option<&mut V> {
        let slot = self.slots[at as usize].as_mut()?;
        if !slot.changed {
            slot.changed = true;
            self.changed.push(at);
            if !slot.unwritten {
                slot.unwritten = true;
                self.unwritten.push(at);
            }
        }
        Some(&mut slot.value)
    }

    /// Adds a row and returns its slot.
    pub(crate) fn add(&mut self, key: K, value: V) -> u32 {
        let at = self.allocate_slot(Slot { key, value, hash: [0; 16], changed: true, unwritten: true, stored: false });
        self.changed.push(at);
        self.unwritten.push(at);
        at
    }

    /// Inserts a row that was read from storage, replacing the row in `replaced_slot` if that is given. The caller
    /// passes the row's `hash`, so that it need not be encoded again. Returns the row's slot and the change in the
    /// state checksum.
    pub(crate) fn load(&mut self, replaced_slot: Option<u32>, key: K, value: V, hash: RowHash) -> (u32, u128) {
        let slot = Slot { key, value, hash: hash.to_le_bytes(), changed: false, unwritten: false, stored: true };
        match replaced_slot {
            Some(at) => {
                let before = self.slots[at as usize].replace(slot).map_or(0, |old| u128::from_le_bytes(old.hash));
                (at, hash.wrapping_sub(before))
            }
            None => (self.allocate_slot(slot), hash),
        }
    }

    fn allocate_slot(&mut self, slot: Slot<K, V>) -> u32 {
        if let Some(at) = self.free.pop() {
            self.slots[at as usize] = Some(slot);
            return at;
        }
        self.slots.push(Some(slot));
        u32::try_from(self.slots.len() - 1).expect("the number of rows fits in a u32")
    }

    /// Removes and returns the row in a slot.
    pub(crate) fn remove(&mut self, at: u32) -> Option<V> {
        let slot = self.slots[at as usize].take()?;
        self.free.push(at);
        self.digest_delta = self.digest_delta.wrapping_sub(u128::from_le_bytes(slot.hash));
        if slot.stored {
            self.removed.push(slot.key);
        }
        Some(slot.value)
    }

    /// Hashes the changed rows and returns the change in the state digest. `buffer` is scratch space for the encoding.
    pub(crate) fn hash_changed_rows(&mut self, buffer: &mut Vec<u8>) -> u128 {
        let tag = self.tag;
        let mut digest_delta = std::mem::take(&mut self.digest_delta);
        for at in self.changed.drain(..) {
            let Some(slot) = self.slots[at as usize].as_mut().filter(|slot| slot.changed) else { continue };
            let hash = hash_row(buffer, tag, |changes| slot.key.write(changes), &slot.value);
            digest_delta = digest_delta.wrapping_sub(u128::from_le_bytes(slot.hash)).wrapping_add(hash);
            (slot.hash, slot.changed) = (hash.to_le_bytes(), false);
        }
        digest_delta
    }

    /// Writes the rows that changed since the last call. It also hashes them, which is cheap once they are encoded, and
    /// returns the change in the state digest.
    pub(crate) fn write(&mut self, changes: &mut Changes) -> u128 {
        let tag = self.tag;
        let mut digest_delta = std::mem::take(&mut self.digest_delta);
        // Write deletions first, since a row with the same key may have been added afterward.
        for key in self.removed.drain(..) {
            changes.remove(tag, |changes| key.write(changes));
        }
        for at in self.unwritten.drain(..) {
            let Some(slot) = self.slots[at as usize].as_mut().filter(|slot| slot.unwritten) else { continue };
            changes.write_row(tag, |changes| slot.key.write(changes), &slot.value);
            if slot.changed {
                let hash = changes.last_hash();
                digest_delta = digest_delta.wrapping_sub(u128::from_le_bytes(slot.hash)).wrapping_add(hash);
                slot.hash = hash.to_le_bytes();
            }
            (slot.changed, slot.unwritten, slot.stored) = (false, false, true);
        }
        self.changed.clear();
        digest_delta
    }

    /// Returns an upper bound on the number of changes that [`Slots::write`] would write.
    pub(crate) fn changes_count(&self) -> usize {
        self.unwritten.len() + self.removed.len()
    }

    /// Returns the amount by which [`Slots::hash_changed_rows`] would change the state digest.
    pub(crate) fn pending_digest_delta(&self) -> u128 {
        let mut changed = self.changed.clone();
        // A slot that was emptied and reused may be listed twice.
        changed.sort_unstable();
        changed.dedup();
        let changed = changed.into_iter().filter_map(|at| self.get(at)).filter(|slot| slot.changed);
        let mut buffer = Vec::new();
        let digest_delta =
            changed.map(|slot| self.hash(slot, &mut buffer).wrapping_sub(u128::from_le_bytes(slot.hash)));
        digest_delta.fold(self.digest_delta, u128::wrapping_add)
    }

    /// Recomputes the sum of all row hashes from scratch.
    pub(crate) fn sum_row_hashes(&self) -> u128 {
        let mut buffer = Vec::new();
        self.iter().map(|(_, slot)| self.hash(slot, &mut buffer)).fold(0, u128::wrapping_add)
    }

    /// Computes the current hash of a row. `buffer` is scratch space for the encoding.
    fn hash(&self, slot: &Slot<K, V>, buffer: &mut Vec<u8>) -> RowHash {
        hash_row(buffer, self.tag, |changes| slot.key.write(changes), &slot.value)
    }
}
