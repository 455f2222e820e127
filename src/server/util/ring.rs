//! A ring buffer indexed by revision. The server uses it for recent events, recently applied log entries and recent
//! state checksums.
//!
//! Each of these has its own ring because they need different capacities. For example, a digest is kept far longer than
//! the commands of its entry.

use std::collections::VecDeque;

use remuda_registry::Revision;

/// A buffer of items in revision order. The oldest items are evicted when their count or total size exceeds its limit.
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

    /// Empties the buffer after the state was loaded or replaced at `revision`.
    pub(crate) fn restart(&mut self, revision: Revision) {
        *self = Self { floor: revision, ..Self::new(self.items_max, self.size_max) };
    }

    /// Returns the revision after which the buffer is complete. Items at or before it are no longer available.
    pub(crate) fn floor(&self) -> Revision {
        self.floor
    }

    /// Returns the buffered items from revision `next` onward.
    pub(crate) fn since(&self, next: Revision) -> impl ExactSizeIterator<Item = (Revision, &T)> {
        let start = self.items.partition_point(|(revision, ..)| *revision < next);
        self.items.range(start..).map(|(revision, _, item)| (*revision, item))
    }
}
