//! An index of the deadlines of workers and of stored responses, keyed by the slot number of each row.
//!
//! Most deadlines are moved or removed long before they are due. A deadline that is more than a few seconds away is
//! therefore only queued at first, and enters the sorted index once it has stayed unchanged for a few seconds.
//!
//! # Invariants
//!
//! * The sorted index contains every deadline that is less than [`DEADLINE_INDEXING_DELAY`] away.
//! * One log entry defers at most [`MAX_DEFERRED_DEADLINES_PER_ENTRY`] deadlines, which bounds the work that it leaves
//!   for a later entry.

use std::collections::{BTreeSet, VecDeque};

use crate::limits;
use crate::time::{LogTime, Millis};

/// How long a deadline must stay unchanged before it is added to the sorted index. Deadlines due within twice this time
/// are added immediately.
const DEADLINE_INDEXING_DELAY: Millis = Millis::secs(5);
/// The maximum number of deadlines per log entry whose insertion into the sorted index is postponed. Any further ones
/// are inserted immediately.
///
/// This is enough for an entry full of requests to acquire or return workers. An entry that opens agent sessions may
/// set more.
const MAX_DEFERRED_DEADLINES_PER_ENTRY: usize = limits::FRAME_COMMANDS_MAX;

/// A deadline that is waiting to enter the sorted index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct DeferredDeadline {
    since: LogTime,
    end: LogTime,
    slot: u32,
}

/// The deadlines of the rows in a table whose keys have type `K`.
#[derive(Debug, Clone)]
pub(crate) struct DeadlineIndex<K> {
    /// The deadline of each slot, or [`LogTime::MAX`] if it has none.
    ends: Vec<LogTime>,
    /// Whether each slot's deadline is in the sorted index.
    ordered: Vec<bool>,
    order: BTreeSet<(LogTime, K)>,
    deferred: VecDeque<DeferredDeadline>,
    /// The number of deadlines whose insertion into the sorted index the current log entry has deferred.
    deferred_in_entry: usize,
}

impl<K: Ord> DeadlineIndex<K> {
    /// The memory used per slot, whether or not it has a deadline.
    #[cfg(test)]
    pub(crate) const SLOT_BYTES: usize = size_of::<LogTime>() + size_of::<bool>();

    pub(crate) const fn new() -> Self {
        Self {
            ends: Vec::new(),
            ordered: Vec::new(),
            order: BTreeSet::new(),
            deferred: VecDeque::new(),
            deferred_in_entry: 0,
        }
    }

    /// Builds the index from all deadlines at once, which is faster than inserting them one by one.
    pub(crate) fn from_deadlines(all: impl Iterator<Item = (u32, K, LogTime)>) -> Self {
        let mut ends = Self::new();
        let mut order = Vec::new();
        for (slot, key, end) in all.filter(|(.., end)| *end < LogTime::MAX) {
            let slot = ends.ensure_slot(slot);
            (ends.ends[slot], ends.ordered[slot]) = (end, true);
            order.push((end, key));
        }
        ends.order = order.into_iter().collect();
        ends
    }

    fn ensure_slot(&mut self, slot: u32) -> usize {
        let slot = slot as usize;
        if self.ends.len() <= slot {
            self.ends.resize(slot + 1, LogTime::MAX);
            self.ordered.resize(slot + 1, false);
        }
        slot
    }

    /// Returns the deadline of a slot, or [`LogTime::MAX`] if it has none.
    pub(crate) fn get(&self, slot: u32) -> LogTime {
        self.ends.get(slot as usize).copied().unwrap_or(LogTime::MAX)
    }

    /// Sets the deadline of a slot. `row_key` returns the key of the row in that slot.
    pub(crate) fn set(&mut self, slot: u32, row_key: impl Fn() -> K, end: LogTime, now: LogTime) {
        let at = self.ensure_slot(slot);
        let before = std::mem::replace(&mut self.ends[at], end);
        if before == end {
            return;
        }
        if std::mem::take(&mut self.ordered[at]) {
            self.order.remove(&(before, row_key()));
        }
        if end == LogTime::MAX {
            return;
        }
        if end > now + DEADLINE_INDEXING_DELAY + DEADLINE_INDEXING_DELAY
            && self.deferred_in_entry < MAX_DEFERRED_DEADLINES_PER_ENTRY
        {
            self.deferred_in_entry += 1;
            self.deferred.push_back(DeferredDeadline { since: now, end, slot });
        } else {
            self.ordered[at] = self.order.insert((end, row_key()));
        }
    }

    /// Inserts into the sorted index the postponed deadlines that have not changed for `DEADLINE_INDEXING_DELAY`.
    /// `row_key` returns the key of the row in a slot. Must be called at the start of each log entry.
    pub(crate) fn index_deferred_deadlines(&mut self, now: LogTime, row_key: impl Fn(u32) -> Option<K>) {
        self.deferred_in_entry = 0;
        while let Some(deferred) =
            self.deferred.pop_front_if(|deferred| deferred.since + DEADLINE_INDEXING_DELAY <= now)
        {
            let at = deferred.slot as usize;
            // The slot may have a different deadline by now, or may have been given the same one twice.
            if self.ends[at] == deferred.end
                && !self.ordered[at]
                && let Some(row_key) = row_key(deferred.slot)
            {
                self.ordered[at] = self.order.insert((deferred.end, row_key));
            }
        }
    }

    /// Returns the indexed deadlines in order, which include all that are due soon.
    pub(crate) const fn sorted_deadlines(&self) -> &BTreeSet<(LogTime, K)> {
        &self.order
    }

    /// Returns `true` if no slot has a deadline, whether indexed or deferred.
    pub(crate) fn is_empty(&self) -> bool {
        let is_current = |deferred: &DeferredDeadline| self.ends[deferred.slot as usize] == deferred.end;
        self.order.is_empty() && !self.deferred.iter().rev().any(is_current)
    }

    /// Checks that the sorted index contains exactly the deadlines that it should. Takes time linear in the number of
    /// slots.
    pub(crate) fn check(&self, now: LogTime, row_key: impl Fn(u32) -> Option<K>) -> Result<(), String> {
        let deferred: BTreeSet<_> = self.deferred.iter().map(|deferred| (deferred.slot, deferred.end)).collect();
        for ((slot, end), ordered) in (0..).zip(&self.ends).zip(&self.ordered) {
            let right = match row_key(slot).filter(|_| *end < LogTime::MAX) {
                Some(row_key) if *ordered => self.order.contains(&(*end, row_key)),
                Some(_) => *end > now + DEADLINE_INDEXING_DELAY && deferred.contains(&(slot, *end)),
                None => !ordered && *end == LogTime::MAX,
            };
            if !right {
                return Err(format!("slot {slot} has the deadline {end} but is indexed incorrectly"));
            }
        }
        let ordered = self.ordered.iter().filter(|ordered| **ordered).count();
        if ordered == self.order.len() {
            Ok(())
        } else {
            Err("the index contains deadlines that belong to no slot".into())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_stable_deadlines_are_indexed() {
        let row_key = |slot: u32| move || format!("thing-{slot}");
        let named = |slot: u32| Some(row_key(slot)());
        let mut ends = DeadlineIndex::new();
        let start = LogTime(1_000);
        let far = LogTime(100_000);

        for slot in 0..4 {
            ends.set(slot, row_key(slot), far, start);
        }
        ends.set(4, row_key(4), LogTime(9_000), start);
        let order = |ends: &DeadlineIndex<String>| {
            ends.sorted_deadlines().iter().map(|(_, row_key)| row_key.clone()).collect::<Vec<_>>()
        };
        assert_eq!(order(&ends), ["thing-4"]);

        ends.set(4, row_key(4), LogTime::MAX, start);
        assert!(order(&ends).is_empty() && !ends.is_empty(), "distant deadlines must not be indexed yet");

        ends.set(0, row_key(0), LogTime::MAX, start);
        ends.set(1, row_key(1), LogTime(200_000), start);
        ends.set(1, row_key(1), far, start);
        ends.index_deferred_deadlines(start + DEADLINE_INDEXING_DELAY, named);
        assert_eq!(order(&ends), ["thing-1", "thing-2", "thing-3"], "each deadline must be indexed once");
        ends.check(start + DEADLINE_INDEXING_DELAY, |slot| (1..4).contains(&slot).then(|| row_key(slot)())).unwrap();

        ends.set(2, row_key(2), LogTime::MAX, start);
        assert_eq!(order(&ends), ["thing-1", "thing-3"]);
        assert!(ends.check(start, named).is_ok(), "an infinite deadline needs no index entry");
        [1, 3].into_iter().for_each(|slot| ends.set(slot, row_key(slot), LogTime::MAX, start));
        assert!(ends.is_empty());
    }

    #[test]
    fn entry_defers_a_bounded_number_of_deadlines() {
        let most = MAX_DEFERRED_DEADLINES_PER_ENTRY as u32;
        let far = LogTime(100_000);
        let mut ends = DeadlineIndex::new();
        let enter = |ends: &mut DeadlineIndex<u32>, slots: std::ops::Range<u32>, now: LogTime| {
            ends.index_deferred_deadlines(now, Some);
            slots.for_each(|slot| ends.set(slot, || slot, far, now));
            ends.sorted_deadlines().len()
        };
        assert_eq!(
            enter(&mut ends, 0..3 * most, LogTime(0)),
            2 * MAX_DEFERRED_DEADLINES_PER_ENTRY,
            "deadlines over the deferral limit must be indexed immediately"
        );
        assert_eq!(
            enter(&mut ends, 3 * most..4 * most, LogTime(1)),
            2 * MAX_DEFERRED_DEADLINES_PER_ENTRY,
            "the deferral limit must apply per entry"
        );
        assert_eq!(enter(&mut ends, 0..0, LogTime(0) + DEADLINE_INDEXING_DELAY), 3 * MAX_DEFERRED_DEADLINES_PER_ENTRY);
        ends.check(LogTime(0) + DEADLINE_INDEXING_DELAY, Some).unwrap();
    }
}
