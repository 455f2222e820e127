//! A ring buffer of what recent revisions brought: the hub's events, the ledger's entries, digests.
//!
//! Each of these has a ring of its own, since they differ in size: a digest is kept far longer than the commands of its entry.

use std::collections::VecDeque;

use remuda_registry::Revision;

/// Items in the order of their revisions. The oldest go when there are too many, or their sizes add up to too much.
pub(crate) struct Ring<T> {
    items: VecDeque<(Revision, usize, T)>,
    size: usize,
    items_max: usize,
    size_max: usize,
    floor: Revision,
}

impl<T> Ring<T> {
    pub(crate) fn new(items_max: usize, size_max: usize) -> Self {
        Self { items: VecDeque::new(), size: 0, items_max, size_max, floor: Revision(0) }
    }

    pub(crate) fn push(&mut self, revision: Revision, size: usize, item: T) {
        self.items.push_back((revision, size, item));
        self.size += size;
        while (self.items.len() > self.items_max || self.size > self.size_max)
            && let Some((oldest, size, _)) = self.items.pop_front()
        {
            (self.floor, self.size) = (oldest, self.size - size);
        }
    }

    /// Empties it: the state was loaded or replaced at `revision`.
    pub(crate) fn restart(&mut self, revision: Revision) {
        *self = Self { floor: revision, ..Self::new(self.items_max, self.size_max) };
    }

    /// Every item above this revision is kept.
    pub(crate) fn floor(&self) -> Revision {
        self.floor
    }

    /// The items that are kept from `next` on.
    pub(crate) fn since(&self, next: Revision) -> impl ExactSizeIterator<Item = (Revision, &T)> {
        let start = self.items.partition_point(|(revision, ..)| *revision < next);
        self.items.range(start..).map(|(revision, _, item)| (*revision, item))
    }
}
